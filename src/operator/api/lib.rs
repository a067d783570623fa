//! The request, response, status and error types of the HTTP API, by topic. They have no behaviour beyond formatting
//! and simple accessors.
//!
//! [`handle`], [`query`] and [`connection_limit`] are what the API's server and the web UI share.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod activity;
pub mod backup;
pub mod bodies;
pub mod connection_limit;
pub mod credentials;
pub mod declared;
pub mod error;
pub mod handle;
pub mod history;
pub mod kv;
pub mod major_upgrade;
pub mod members;
pub mod notify;
pub mod obstacles;
pub mod operations;
pub mod page_check;
pub mod pool;
pub mod postgres;
pub mod problem;
pub mod progress;
pub mod query;
pub mod recovery;
pub mod replica;
pub mod request;
pub mod response;
pub mod restore_copy;
pub mod restored;
pub mod roles;
pub mod salvage;
pub mod schemas;
pub mod site;
pub mod status;
pub mod takeover;
pub mod ui;
pub mod updates;
pub mod verdict;
pub mod writes_blocked;
pub mod zones;
