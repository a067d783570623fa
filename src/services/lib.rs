//! What follows the role of a node: services, addresses and hooks as root has declared them on a machine, and the process that runs them.
//!
//! ```text
//!  declared.toml ──► declared ──┐                           ┌► keep: one task a service ──► command, unit
//!                               ▼                           │
//!  daemon ──► client ──► server ──► root ──► board ─────────┼► addresses: one task an address ──► network
//!                 protocol          │                       │
//!                                   ▼                       ├► hooks: one task a kind of change ──► command
//!  renewals ───────────────────► fence ──► watchdog         └► files ──► the process that mirrors directories, of the crate `hasup-files`
//!                                 orders
//! ```
//!
//! The board says what is so: the role, and how each entry is. Each task reconciles its own entry to it, again and again.
//!
//! The daemon runs as PostgreSQL's superuser does, so root takes nothing from it but the role with its generation and deadline, the
//! names and addresses of the nodes, names of interrupted work, and the times of timers' last runs:
//! never a command, a path or a user. Those are in a file that only root can write.
//!
//! At the deadline of the lease, what may run on the active node alone is killed. The fence does that, on a thread that nothing holds up: all
//! else here may wait for a disk. The watchdog is a process that does the same where the fence hangs or `hasup root` has died.

// Unit tests write fixtures and spawn what they like; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod addresses;
mod ahead;
mod board;
mod client;
mod command;
mod declared;
mod fence;
mod files;
mod hooks;
mod keep;
mod members;
mod netlink;
mod network;
mod orders;
mod protocol;
mod root;
mod server;
mod supervision;
mod systemd;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_of_addresses;
#[cfg(test)]
mod tests_of_fence;
#[cfg(test)]
mod tests_of_units;
mod timers;
mod told;
mod unit;
mod watchdog;

pub use client::{Renewals, RootLink};
pub use declared::{Address, Change, Check, Declared, Files, Hook, Look, Program, Runs, Service, What, Wrong, parse};
pub use protocol::{
    AddressState, AddressStatus, Hindrance, HookState, HookStatus, JobName, Kind, News, Order, Reason, RootStatus,
    ServiceState, ServiceStatus,
};
pub use root::forget_role;
pub use server::{RootError, RootOptions, run};

pub use systemd::Systemd;
pub use timers::{LastRuns, TimerStamps, read_timer_stamps};
pub use told::order;
pub use unit::release_units;
pub use watchdog::watch_over;

/// Where root declares what hasup may run.
pub const DECLARED: &str = "/etc/hasup/declared.toml";
/// Where `hasup root` keeps what outlives the machine's stop: what is known of mirrored files, and those that were put aside.
pub const STATE: &str = "/var/lib/hasup-root";
/// Where `hasup root` has its sockets.
pub const FOLDER: &str = "/run/hasup-root";
