//! Tests of the guard and the PostgreSQL adapter on real servers. If PostgreSQL is not installed, each test prints a
//! notice and is skipped.
#![allow(clippy::unwrap_used, reason = "tests")]

mod alarms;
mod copy;
mod fetch;
mod fixture;
mod guard;
mod left_slots;
mod needs;
mod offline_recovery;
mod own_sessions;
mod passwords;
mod rejoin;
mod required_settings;
mod roles;
mod salvage_rows;
mod slots;
mod switchover;
mod trial;
mod upgrade;
mod user_slots;
