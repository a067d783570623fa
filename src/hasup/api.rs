//! The request, response, status and error types of the HTTP API, by topic. They have no behaviour beyond formatting
//! and simple accessors, and import nothing from the node, the server or the command line.

pub mod backup;
pub mod bodies;
pub mod credentials;
pub mod declared;
pub mod error;
pub mod history;
pub mod kv;
pub mod members;
pub mod notify;
pub mod operations;
pub mod pool;
pub mod postgres;
pub mod problem;
pub mod progress;
pub mod recovery;
pub mod request;
pub mod response;
pub mod restore_copy;
pub mod restored;
pub mod salvage;
pub mod schemas;
pub mod status;
pub mod takeover;
pub mod ui;
pub mod updates;
pub(crate) mod verdict;
pub mod writes_blocked;
