//! Prepared queries: stored service lookups that clients run by name, over HTTP or DNS.

#[allow(dead_code, reason = "the handlers follow")]
pub(crate) mod record;
