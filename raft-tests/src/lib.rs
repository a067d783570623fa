//! Code shared by hasup's integration test suites. Each sibling directory is a test target.

pub mod dev_agent;
pub mod http;
pub mod program;
pub mod wait;
