//! Directories that are the same on all nodes. The active node is the source, and the others are strict copies.
//!
//! ```text
//!  hasup root ──► keeper ──► mirror ◄── watch ◄── inotify, mounts, walks    told: what root says
//!                   │          │
//!                   │          ├── source: what differs, parts of files, has a majority this?
//!                   │          ├── copy, large ──► plan ──► write ──► disk
//!                   │          ├── open_files: hashes what is open or mapped for writing
//!                   │          ├── handover: a former source finds its last changes
//!                   │          └── settle: a new source first takes what is newer elsewhere
//!                   ▼
//!                 trunk ──► daemon ──► daemon of another node ──► trunk
//! ```
//!
//! Each change has a version: the generation of the active node's role, and a count. What a node knows of its tree is in memory with a sum over all
//! of it (`tree`), and on disk as notes. Two nodes compare sums, and so find what differs however it came about: there is no history to lose.
//!
//! A process of its own does this, started by `hasup root`: it reads and writes as root, below the declared directories alone. What it says to
//! other nodes is sealed: the daemons that carry it run as PostgreSQL's user, and whoever takes over the database can do what
//! that user can.

// Unit tests write fixtures and spawn what they like; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod access;
mod accounts;
mod aside;
mod ask;
mod compared;
mod copy;
mod cut;
mod deletion;
mod disk;
mod events;
mod flaw;
mod handover;
mod item;
mod keeper;
mod large;
mod left_out;
mod level;
mod mirror;
mod mounts;
mod names;
mod notes;
mod open_files;
mod pattern;
mod peers;
mod places;
mod plan;
mod renew;
mod seal;
mod settle;
mod source;
#[cfg(test)]
mod tests;
mod told;
mod tree;
mod trunk;
mod watch;
mod way;
mod write;

pub use keeper::{KeeperOptions, run, socket_in};
pub use told::{
    Aside, Directory, DirectoryRole, DirectoryStatus, Granted, JsonPath, LeftOut, LeftOutPath, NOT_DECLARED, Report,
    Safe, Told, WhyLeftOut, Wish,
};
pub use trunk::{Answers, Trunk, trunk};

/// Returns why patterns of what is left out cannot be read.
///
/// # Errors
/// The first that is wrong.
pub fn check_patterns(texts: &[String]) -> Result<(), String> {
    pattern::patterns(texts).map(drop)
}
