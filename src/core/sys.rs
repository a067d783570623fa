//! The smallest edges to the operating system: clocks, durable file changes, child processes, precedence.

pub mod clock;
pub mod exec;
pub mod fs;
pub mod input;
pub mod journal;
pub mod lent;
pub mod log_tap;
pub mod priority;
pub mod program;
pub mod rest;
pub mod rotate;
pub mod tasks;
pub mod trusted;
