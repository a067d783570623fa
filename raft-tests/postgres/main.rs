//! Guard and PostgreSQL adapter on real PostgreSQL servers. Each test that finds none says so and is skipped.
#![allow(clippy::unwrap_used, reason = "tests")]

mod copy;
mod fetch;
mod fixture;
mod guard;
mod left_slots;
mod needs;
mod own_sessions;
mod rejoin;
mod required_settings;
mod roles;
mod salvage_rows;
mod slots;
mod switchover;
mod trial;
mod user_slots;
