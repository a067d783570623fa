//! The signals that the daemon takes.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What the daemon is told by signals. One that comes while the node begins anew counts afterwards.
pub(super) struct Signals {
    pub(super) hangup: Signal,
    pub(super) terminate: Signal,
    pub(super) interrupt: Signal,
}

impl Signals {
    pub(super) fn take() -> anyhow::Result<Self> {
        let take = |kind| signal(kind).context("set up signal handling");
        Ok(Self {
            hangup: take(SignalKind::hangup())?,
            terminate: take(SignalKind::terminate())?,
            interrupt: take(SignalKind::interrupt())?,
        })
    }
}
