//! The active node's side of a switchover: pauses the pools of all nodes before PostgreSQL stops.
//!
//! Every planned move of the active role ends in the same two steps, a preparation and a clean stop, which call this.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{Generation, NodeId};
use hasup_pool::console::DRAIN_TIMEOUT;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::pause::PauseControl;
use super::peer::{self, PoolPeerRequest};
use super::records::PoolSettings;
use crate::cluster::{Cluster, member_name};
use crate::database::LocalDatabase;
use crate::links::planned_outage::planned_outage;

/// The time for which the other nodes' paused clients wait for the pool of a replica.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for a node to report that its pool has paused.
const PAUSE_TIMEOUT: Duration = DRAIN_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Timeout for a node to confirm that it resumes.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after a pause within which the stop must begin. It normally begins in the control loop's next round.
const STOP_START_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval for checking that a node whose response is awaited still sends heartbeats.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Pauses all pools for a handover, and resumes them if it does not begin.
pub(crate) struct HandoverPause {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    writes: Arc<PauseControl>,
    reads: Arc<PauseControl>,
    /// The primary for which the pools are paused while its stop has not begun. Locked while requests are in flight, so
    /// that a late `Resume` cannot end the next pause.
    prepared: Mutex<Option<Generation>>,
}

impl HandoverPause {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        writes: &Arc<PauseControl>,
        reads: &Arc<PauseControl>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            writes: Arc::clone(writes),
            reads: Arc::clone(reads),
            prepared: Mutex::default(),
        }
    }

    /// Pauses the pools while this node still serves, so that their running transactions can finish. They resume unless
    /// [`confirm`](Self::confirm) follows promptly.
    pub(crate) async fn prepare(self: &Arc<Self>) {
        let Some(promoted) = self.promotion() else { return };
        let mut prepared = self.prepared.lock().await;
        self.pause_all(promoted).await;
        *prepared = Some(promoted);
        let this = Arc::clone(self);
        self.cluster.tasks.spawn("pool handover", async move {
            sleep(STOP_START_TIMEOUT).await;
            let mut prepared = this.prepared.lock().await;
            if prepared.take_if(|prepared| *prepared == promoted).is_some() {
                tracing::info!("the handover has not begun, so the pools resume");
                // After a cancellation, the next switchover must again pause the pools while this node still serves.
                if !this.cluster.role.plan.borrow().is_handing_over {
                    this.database.forget_switchover_checkpoint();
                }
                this.resume_here(promoted);
                this.send_to_others(&PoolPeerRequest::Resume { promoted }, RESUME_TIMEOUT).await;
            }
        });
    }

    /// Keeps the pools paused for the stop that begins now. Pauses them again if they have resumed.
    pub(crate) async fn confirm(&self) {
        let Some(promoted) = self.promotion() else { return };
        let mut prepared = self.prepared.lock().await;
        if prepared.take() != Some(promoted) {
            self.pause_all(promoted).await;
        }
    }

    /// Returns the generation of this node's promotion, if it is the assigned node and there are pools to pause. In
    /// session mode, a pause would wait in vain for the clients to disconnect.
    fn promotion(&self) -> Option<Generation> {
        let state = self.cluster.store.state();
        let assignment = state.assignment.as_ref().filter(|it| it.node == self.cluster.local_node.me)?;
        PoolSettings::of(&state).filter(|settings| !settings.custom.is_session_mode()).map(|_| assignment.promoted)
    }

    /// Pauses this node's pool for the stop of the primary of `promoted`. The pool for reads pauses only for a major
    /// upgrade, which also stops the standbys.
    pub(super) async fn pause_here(&self, promoted: Generation) {
        if planned_outage(&self.cluster.store.state()).is_some() {
            tokio::join!(self.writes.pause(promoted), self.reads.pause(promoted));
        } else {
            self.writes.pause(promoted).await;
        }
    }

    /// Ends the pause of [`Self::pause_here`].
    pub(super) fn resume_here(&self, promoted: Generation) {
        self.writes.resume(promoted);
        self.reads.resume(promoted);
    }

    async fn pause_all(&self, promoted: Generation) {
        let request = PoolPeerRequest::Pause { promoted };
        let here = timeout(PAUSE_TIMEOUT, self.pause_here(promoted));
        let (_may_be_late, ()) = tokio::join!(here, self.send_to_others(&request, PAUSE_TIMEOUT));
    }

    /// Sends `request` to the other members, and waits for each only as long as it sends heartbeats.
    async fn send_to_others(&self, request: &PoolPeerRequest, limit: Duration) {
        let state = self.cluster.store.state();
        let others = state.members.keys().filter(|node| **node != self.cluster.local_node.me);
        let send = |node: NodeId| {
            let (name, is_replica) = (member_name(node, &state), crate::cluster::replicas::is_replica(&state, node));
            async move {
                tokio::select! {
                    biased;
                    () = self.wait_until_silent(node) => {}
                    () = tokio::time::sleep(REPLICA_TIMEOUT), if is_replica => {}
                    sent = peer::call::<()>(&self.cluster, node, request, limit) => if let Err(error) = sent {
                        tracing::warn!(%error, ?request, "the pool on {name} did not respond");
                    }
                }
            }
        };
        join_all(others.copied().map(send)).await;
    }

    async fn wait_until_silent(&self, node: NodeId) {
        let lease = self.cluster.lease_timing().lease;
        let is_heard = || {
            let heartbeats = self.cluster.heartbeats.view();
            heartbeats.peers.get(&node).is_some_and(|peer| boot_now().since(peer.proved_at) <= lease)
        };
        while is_heard() {
            sleep(HEARTBEAT_POLL_INTERVAL).await;
        }
    }
}
