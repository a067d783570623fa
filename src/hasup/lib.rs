//! The `hasup` binary: the running node, its HTTP API, the daemon that assembles all components, and the command line.
//!
//! hasup is a high-availability supervisor for PostgreSQL. The manual has the architecture and the map of the crates
//! in `src/manual/develop.md`, and the rules L1 to L33 and guarantees I1 to I13 that comments cite in
//! `src/manual/protocol.md`. `hasup manual develop` and `hasup manual protocol` show them.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod telemetry;

pub mod node;

pub mod http;

pub mod daemon;

pub mod cli;

#[cfg(test)]
mod format_tests;
