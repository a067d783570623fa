//! Tests of client agents.
