//! The failover decision logic: which node may be active, what each node does next, and why.
//!
//! - [`decide`] turns one node's [`view`] into its [`plan`].
//! - [`assign`] is the Raft leader's part: it changes the assignment, one of the replicated records in [`record`].
//! - [`capabilities`] says what a member is meant for, and [`readiness`] whether it can do that now.
//! - [`suitability`] ranks failover candidates by their obstacles, and [`handover`] moves the role off a node with one.
//! - [`guards`] says which obstacles hold up planned work, and [`switchover`] whether a switchover can start.
//! - [`placement`] moves Raft leadership off a node that a majority cannot connect to, as [`links`] shows.
//! - [`heartbeat`] is the lease protocol, and [`quorum`] decides which nodes suffice.
//! - [`zones`] says which standbys count under `durability=two_zones`, and what the loss of a zone would cost.
//! - [`site`] decides which of two paired clusters writes.
//! - [`operations`] decides which of the operators' operations may overlap, and the steps of each.
//! - [`formation`] decides which of several empty servers founds a cluster.
//! - [`epoch`] and [`recovery`] cover a recovery after quorum loss, and [`why`] explains decisions to operators.
//!
//! Effects are deliberately absent: no clock, disk, network, randomness or logging. The real node and the simulator run
//! the same code. Comments cite rules as L1 to L38, which `src/manual/protocol.md` defines.
//!
//! A check for a deliberate bug ([`hasup_base::mutation`]) stands in a small function that is named after the real
//! rule. A release build has no such bugs, so some of these functions return a constant there.

pub mod capabilities;
pub mod condition;
pub mod options;
pub mod pause;
pub mod planned_switchover;
pub mod record;
pub mod timing;

pub mod epoch;
pub mod event_details;
pub mod formation;
pub mod freshness;
pub mod guards;
pub mod heartbeat;
pub mod links;
pub mod minority_writes;
pub mod operations;
pub mod persistent_state;
pub mod quorum;
pub mod readiness;
pub mod recovery;
pub mod replica;
pub mod site;
pub mod state;
pub mod suitability;
pub mod switchover;
pub mod view;
pub mod why;
pub mod zones;

pub mod assign;
pub mod decide;
pub mod handover;
pub mod placement;
pub mod plan;

#[cfg(test)]
mod format_tests;
