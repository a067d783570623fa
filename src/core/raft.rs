//! openraft over sled: the group that agrees on the store.
//!
//! ```text
//! node ──► Consensus ──► openraft ──► LogStore (sled, one writer thread) · StateMachine (kv::State, snapshots as files)
//!                            └──────► network ──► RaftTransport (the peer port, or a test)
//! ```
//!
//! Absent on purpose: forwarding to the leader (the peer module carries proposals), addresses of members (the store holds them;
//! Raft knows numbers alone), and any notion of who is active: Raft leadership is not the active role.
//!
//! Decisions and their price:
//! - A record is durable when one fdatasync of sled's file has returned; sled's own flush is not enough on Linux (why: [`log_writer`]). Appends,
//!   votes and the committed index that arrive together share one.
//! - The committed index is durable before an entry is applied, so that what a node has applied (and promised on) never goes
//!   back when it restarts. It costs one shared fdatasync more for each batch of commits. Entries of clients' own data alone
//!   ([`is_data`](crate::tables::Command::is_data)) do not wait for that: nobody promises anything on them. A node that crashed may know
//!   less of these until it hears the leader.
//! - A damaged log is never opened in part and never set aside by itself: an empty one under the same number would forget its
//!   vote. The node refuses to start and says how to rejoin.
//! - A log that lacks what its member had confirmed, as on a disk that was put back, is filled up again by who leads, and told
//!   (`confirmed`). The price: until then that member may vote for one that lacks it too, so a second failure in that time can lose
//!   entries. To refuse it would leave one machine less to every later failure until a person comes.
//! - If a majority of the disks was rolled back, Raft commits other entries under indexes that were used before. Members compare their
//!   states to detect that (`audit`). The price: one more round trip at the first contact with a member, and a periodic pass over all keys.
//! - openraft runs on a thread of its own: what holds the node's runtime up does not hold up an election. Its clock ticks only while
//!   something may come of it (`ticks`).
//! - `histogram/`, a package of its own, stands in for a dependency of openraft's (why: there).

mod aloof;
mod audit;
mod capture;
mod confirmed;
pub mod consensus;
mod log_error;
pub mod log_store;
mod log_view;
mod log_writer;
pub mod members;
mod memory_log;
pub mod network;
mod records;
mod recovery;
mod reset;
pub mod runtime;
mod serve;
pub mod state_machine;
mod ticks;
pub mod types;

pub use aloof::Aloof;
pub use audit::{Findings, Participation, Verdict};
pub use confirmed::PutBack;
pub use consensus::{
    Compaction, Consensus, Foundation, Leadership, LogHandle, LogMark, OpenError, ProposeError, RaftTiming, ReadError,
};
pub use memory_log::MemoryLog;
pub use network::{Lane, RaftRpc, RaftTransport, TransportError};
pub use records::Records;
pub use recovery::begin_anew;
pub use reset::{empty_log_with_vote, kept_vote};
pub use state_machine::Applied;
