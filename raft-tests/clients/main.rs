//! Tests that unmodified third-party Consul clients work against hasup, so that users can replace Consul with it.
//!
//! | client | what is tested |
//! |---|---|
//! | py-consul | keys, locks, sessions, services and checks, plus its own test suite with a list of known differences |
//! | npm's `consul` | watching services and keys, and taking a lock |
//! | Ansible | setting, reading, locking and deleting keys |
//! | VictoriaMetrics | discovering a service, scraping it, and noticing its removal |
//! | Consul 1.7.3 | snapshots in both directions with its own command, and `hasup migrate consul --check` |
//! | Patroni | a three-node cluster with switchover, failover and reinitialization of a member, also on a hasup cluster |
//! | Vault | its storage, lock and registration while the Raft leader dies, a step-down, and its secrets engine |
//! | Nomad | workload identities with ACLs, and a template of NGINX that follows a lock, while the Raft leader dies |
//! | Terraform | the `consul` backend: the lock while the Raft leader dies, and a state in chunks |
//! | Traefik | routes from tags and from keys, before and after the Raft leader dies |
//! | the `consul` command | common commands before and after the Raft leader dies, and `lock` throughout |
//! | `consul lock` | one holder while its agent is cut off, and the same holder through an election |
//!
//! `scripts/setup-tools` installs the clients, and names their versions.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agent;
#[allow(dead_code, reason = "shared with the process tests, which use more of it")]
#[path = "../process/agent_network.rs"]
mod agent_network;
mod ansible;
mod cluster;
mod consul_command;
mod lock_partitions;
mod metrics;
mod migration;
#[allow(dead_code, reason = "shared with the process tests, which use more of it")]
#[path = "../process/network.rs"]
mod network;
#[allow(dead_code, reason = "shared with the process tests, which use more of it")]
#[path = "../process/node.rs"]
mod node;
mod nomad;
mod npm;
mod patroni;
mod py_consul;
mod snapshots;
mod terraform;
#[allow(dead_code, reason = "shared with the process tests, which use more of it")]
#[path = "../process/test_agent.rs"]
mod test_agent;
mod traefik;
mod vault;
