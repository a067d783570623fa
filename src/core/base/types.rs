//! Small value types that are used throughout hasup.
//!
//! Nothing here blocks, reads a clock or does I/O. Each type prevents a mix-up: neither a Raft term nor a PostgreSQL
//! timeline is a generation, and a boot-time clock reading is not a wall-clock time.

mod display_name;
pub mod escape;
mod health;
pub mod hex;
mod ids;
mod mode;
pub mod percent;
mod size;
pub mod text;
mod time;
pub mod units;
mod wal;
mod zone;

pub use display_name::with_node_names;
pub use health::Health;
pub use ids::{BootId, ClusterEpoch, DaemonIncarnation, DataIncarnation, Generation, NodeId, NodeName, NodeNameError};
pub use mode::{NodeMode, NodeModeError};
pub use size::ByteSize;
pub use time::BootTime;
pub use wal::{Lsn, LsnError, Timeline, WalPosition};
pub use zone::{ZoneName, ZoneNameError};
