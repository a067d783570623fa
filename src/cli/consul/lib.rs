//! The `consul` command: called by that name, hasup takes the flags and prints what Consul 1.10 takes and prints.
//!
//! ```text
//! words ──► commands: which one, and its flags ──► kv, lock, watch, … ──► client ──► the agent's HTTP API
//!                                                          └──► printed, shapes: as Consul lays it out
//! ```
//!
//! Each command asks an agent by its HTTP API alone, so that it works with Consul's own agents too, and nothing here knows hasup's nodes.
//! What is printed is the interface: scripts read it. Help is in words of our own, as people read that.
//!
//! Absent on purpose: `exec`, as no port of hasup lets others run programs; the service mesh.

// Unit tests write fixtures; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod acl;
mod agent;
mod catalog;
mod child;
mod client;
mod commands;
mod flags;
mod kv;
mod lock;
mod operator;
mod printed;
mod settings;
mod shapes;
mod snapshot;
mod tls;
mod validate;
mod watch;

use std::ffi::OsString;
use std::path::Path;

/// What a command ended with.
type Done = Result<u8, Stop>;

/// Why a command ended early.
#[derive(Debug, PartialEq, Eq)]
struct Stop {
    /// What is printed to standard error.
    text: String,
    /// Whether help follows.
    shows_help: bool,
}

impl Stop {
    fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), shows_help: false }
    }

    /// For words that the command cannot take.
    fn usage(text: impl Into<String>) -> Self {
        Self { text: text.into(), shows_help: true }
    }
}

/// Returns the words behind `consul`, where the program was called by that name or as `hasup consul`.
pub fn words(line: &[OsString]) -> Option<&[OsString]> {
    let (program, words) = line.split_first()?;
    if Path::new(program).file_name().is_some_and(|name| name == "consul") {
        return Some(words);
    }
    words.split_first().filter(|(first, _)| *first == "consul").map(|(_, words)| words)
}

/// Runs the command that `words` names, and returns its exit status.
pub async fn run(words: &[OsString]) -> u8 {
    commands::run(words).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_by_the_name_of_consul_is_recognised() {
        let line = |words: &[&str]| words.iter().map(OsString::from).collect::<Vec<_>>();
        let found = |words_: &[&str]| words(&line(words_)).map(|words| words.len());
        assert_eq!(found(&["/usr/local/bin/consul", "kv", "get"]), Some(2));
        assert_eq!(found(&["/usr/bin/hasup", "consul", "kv"]), Some(1));
        assert_eq!(found(&["consul"]), Some(0));
        assert_eq!(found(&["hasup", "kv", "get", "consul"]), None);
        assert_eq!(found(&["/opt/consul/hasup", "status"]), None);
    }
}
