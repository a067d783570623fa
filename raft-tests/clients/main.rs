//! Tests that unmodified third-party Consul clients work against hasup, so that users can replace Consul with it.
//!
//! | client | what is tested |
//! |---|---|
//! | py-consul | keys, locks, sessions, services and checks, plus its own test suite with a list of known differences |
//! | npm's `consul` | watching services and keys, and taking a lock |
//! | Ansible | setting, reading, locking and deleting keys |
//! | VictoriaMetrics | discovering a service, scraping it, and noticing its removal |
//! | Patroni | a three-node cluster with switchover, failover and reinitialization of a member, also on a hasup cluster |
//!
//! Each client is installed into a directory under `target` that later runs reuse. Requires `HASUP_TEST_FULL=1`, which
//! `scripts/test --full` sets.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agent;
mod ansible;
#[allow(dead_code, reason = "the tests that use it follow")]
mod cluster;
#[allow(dead_code, reason = "the tests that use it follow")]
mod install;
mod metrics;
#[allow(dead_code, reason = "shared with the process tests, which use more of it")]
#[path = "../process/node.rs"]
mod node;
mod npm;
mod patroni;
mod py_consul;
