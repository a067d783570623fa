//! The relay: two local ports that forward to PostgreSQL, one to the active node and one to the standbys.
//!
//! ```text
//! application ──► localhost:6432 ─┐                       ┌──► PostgreSQL of the active node
//!                                 ├── hasup relay ────────┤
//! application ──► localhost:6433 ─┘        ▲              └──► PostgreSQL of a standby
//!                                          │ JSON lines
//!                                     hasup run
//! ```
//!
//! The relay is a separate process, so the daemon can be killed, restarted and upgraded without breaking connections.
//! It makes no cluster decisions: the daemon sends it the active node ([`RelayInstructions`]), and it reports the state
//! of its ports ([`RelayReport`]). Without a daemon it follows the last instructions, and exits after
//! [`RelayTiming::daemon_absence_timeout`].
//!
//! It forwards bytes without interpreting them, so TLS, passwords, cancel requests and anything else that client and
//! server negotiate work unchanged.
//!
//! # Design trade-offs
//!
//! - **Connections to a former active node are reset immediately**, so that clients do not wait for a response that
//!   never comes. Other failures, such as a standby's machine dying, are detected by TCP keepalive, and by a connection
//!   probe once the daemon stops receiving that node's heartbeats.
//! - **Reads go to the standbys in turn,** those in this node's zone first. A cancel request is therefore sent to all
//!   servers in use. An encrypted one cannot be recognized, and may reach a standby that does not run its statement.
//! - **No `TCP_USER_TIMEOUT`.** Linux also applies it if the peer is alive but not reading, so a bulk load that waits
//!   three seconds for a lock would break.
//! - **A port that another program used is bound only after it has been free for a while**, so a restarting PgBouncer
//!   gets its port back.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod connection;
mod forward;
mod ports;
mod process;
mod protocol;
mod read_limit;
mod routes;
mod supervisor;
mod tunnel;
mod workers;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod format_tests;

pub use process::{RelayOptions, RelayTiming, run};
pub use protocol::{ReadLimit, RelayInstructions, RelayPort, RelayReport, RelayTunnels, UpstreamServer};
pub use supervisor::{RelaySocketLocation, RelaySpawnConfig, stop_relays, supervise_relay};
pub use tunnel::certificate_fingerprint;
