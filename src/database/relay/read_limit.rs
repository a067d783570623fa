//! Enforces the limit on the age of the data behind the port for reads.
//!
//! The relay compares the daemon's instants with its own clock. The limit therefore also holds if the daemon hangs.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::protocol::ReadLimit;

/// The time until which each server may be read from.
#[derive(Debug, Default)]
pub(crate) struct ReadDeadlines {
    max_lag: watch::Sender<Option<Duration>>,
    /// The last known instant of each server. It outlasts instructions that lack it, such as the first ones of a new
    /// daemon, as a running server's data never goes back.
    current_as_of: Mutex<BTreeMap<SocketAddr, BootTime>>,
}

impl ReadDeadlines {
    pub(crate) fn update(&self, limit: Option<&ReadLimit>) {
        self.current_as_of.lock().extend(limit.iter().flat_map(|limit| &limit.current_as_of));

        let max_lag = limit.map(|limit| limit.max_lag);
        self.max_lag.send_if_modified(|known| std::mem::replace(known, max_lag) != max_lag);
    }

    /// Resolves once the data of the server at `address` may be older than the limit allows.
    pub(crate) async fn expired(&self, address: SocketAddr) {
        let mut max_lag = self.max_lag.subscribe();
        loop {
            let limit = *max_lag.borrow_and_update();
            let as_of = self.current_as_of.lock().get(&address).copied();
            let deadline = limit.map(|limit| as_of.map_or(BootTime(0), |as_of| as_of + limit));
            if deadline.is_some_and(|deadline| deadline <= boot_now()) {
                return;
            }

            // Thousands of connections may wait here, so they do not wake for each new instant.
            tokio::select! {
                _sender_is_alive = max_lag.changed() => {}
                () = wait_until(deadline.unwrap_or_default()), if deadline.is_some() => {}
            }
        }
    }
}

/// Waits until `deadline`. Each poll reads the boot-time clock, because timers stand still while the machine is suspended,
/// and may fire after the data that arrived with them has been forwarded.
async fn wait_until(deadline: BootTime) {
    let mut timer = pin!(sleep(deadline.since(boot_now())));
    poll_fn(|context| if deadline <= boot_now() { Poll::Ready(()) } else { timer.as_mut().poll(context) }).await;
}
