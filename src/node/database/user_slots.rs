//! Synchronizes user replication slots, such as those of backup tools, across all nodes. Standbys request the slots
//! from the active node and mirror them in their own PostgreSQL ([`hasup_postgres::slots::user`]). If a WAL receiver
//! still cannot continue, every node reports what the operator has to do.
//!
//! PostgreSQL 17 and later synchronize logical slots themselves ([`hasup_postgres::slots::logical_sync`]). The
//! prerequisites are set up here and in [`slots`](super::slots).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::codec;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, NodeId, WalPosition};
use hasup_ha::record::{AssignmentReason, ResignReason};
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::server_log::WalStreamRefusal;
use hasup_postgres::slots::logical_handover::DrainedLogicalSlot;
use hasup_postgres::slots::user::{LocalUserSlots, UserSlot};
use hasup_postgres::slots::{logical_handover, logical_sync};
use hasup_postgres::wal::position::segment_name;
use hasup_postgres::{PgError, PostgresCondition, slots};
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::releases::all_members_support;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::slot_incidents::{LostSlot, SlotIncidents};
use super::{LocalDatabase, SHORT_QUERY_TIMEOUT};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::problem_source::{LastCheck, Observation, ProblemSource};
use crate::cluster::site::is_following;
use crate::cluster::{Cluster, member_name};

/// Interval between synchronizations of user slots. Standbys synchronize once more before a switchover.
const SLOT_SYNC_INTERVAL: Duration = Duration::from_secs(3);
/// Time that a standby may lack a synchronized logical slot before a warning. After a standby returns, it lacks the
/// slot until the consumer confirms more changes.
const LOGICAL_SYNC_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The same time for a slot without a connected consumer, whose copy may never be made.
const IDLE_SLOT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Timeout for requesting the drained logical slots from the former active node. Clients wait meanwhile.
const DRAINED_SLOTS_TIMEOUT: Duration = Duration::from_millis(300);
/// The same timeout if that node is known to have logical slots, which are lost without its response. It is far below
/// the time that a promotion may take.
const KNOWN_DRAINED_SLOTS_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time by which work for logical replication consumers may delay a switchover, on either node.
const SLOT_HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a switchover waits for standbys to synchronize logical slots.
const LOGICAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a standby's report of missing logical slots stays valid.
const MISSING_SLOT_REPORT_TTL: Duration = Duration::from_secs(15);
/// The time for which the active node warns about a replication slot that was lost in a change of the active node,
/// unless a slot with its name is created.
const MISSING_SLOT_WARNING_DURATION: Duration = Duration::from_secs(24 * 3600);
/// The time for which a report of the slots waits for the store. A standby waits [`SHORT_QUERY_TIMEOUT`] for the report.
const INCIDENT_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Synchronizes user replication slots between this node's PostgreSQL and the active node's.
pub(crate) struct UserSlotSync {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    /// The lock that is held while user replication slots are synchronized on this node.
    sync_lock: tokio::sync::Mutex<()>,
    /// Held while slot ownership is written, because requests from several standbys can run concurrently.
    ownership_lock: Mutex<()>,
    /// The active node's warnings about its slots.
    warnings: Mutex<Vec<Problem>>,
    last_check: LastCheck,
    /// Whether the active node's latest report lists any logical slot.
    has_reported_logical_slot: AtomicBool,
    /// The active node's slots that this node could not mirror as a standby, each with the time of the failure and
    /// whether it is logical.
    missing: Mutex<BTreeMap<String, (BootTime, bool)>>,
    /// The logical slots that standbys report as missing, with the times of the first and the latest report.
    missing_on_standbys: Mutex<BTreeMap<(NodeId, String), (BootTime, BootTime)>>,
    /// The logical slots whose consumers had received all changes when PostgreSQL last stopped here as the primary.
    drained_slots: Mutex<Vec<DrainedLogicalSlot>>,
    /// Whether client writes are blocked until the former active node's logical slots are recreated here.
    blocks_writes: AtomicBool,
    /// The lock that is held while client writes are blocked for this node's shutdown as the primary.
    drain_lock: tokio::sync::Mutex<()>,
    /// The logical slots whose consumers were already disconnected once so that `failover` can be enabled on the slot.
    interrupted: Mutex<BTreeSet<String>>,
    /// Whether the local PostgreSQL synchronizes logical slots, or would do so as a standby.
    syncs_logical_slots: AtomicBool,
    /// Whether the active node has a slot that this standby can stream through.
    has_streaming_slot: AtomicBool,
}

impl UserSlotSync {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            sync_lock: tokio::sync::Mutex::default(),
            ownership_lock: Mutex::default(),
            warnings: Mutex::default(),
            last_check: LastCheck::default(),
            missing: Mutex::default(),
            missing_on_standbys: Mutex::default(),
            drained_slots: Mutex::default(),
            blocks_writes: AtomicBool::default(),
            drain_lock: tokio::sync::Mutex::default(),
            has_reported_logical_slot: AtomicBool::default(),
            interrupted: Mutex::default(),
            // Until the first check, consumers must keep waiting for the standbys as before the daemon's restart.
            syncs_logical_slots: AtomicBool::new(logical_sync::is_feedback_set(&database.postgres)),
            has_streaming_slot: AtomicBool::default(),
        }
    }

    /// Returns the warnings about user slots that need an operator's action.
    pub(crate) fn observation(&self) -> Observation {
        let warnings = self.warnings.lock().clone();
        self.last_check.observation(warnings)
    }

    /// Keeps the warnings of the active node's `report`, which was requested at `requested_at`.
    fn record_report(&self, report: &UserSlotsReport, requested_at: BootTime) {
        *self.warnings.lock() = report.problems();
        self.cluster.site.local.lock().has_user_slots = !report.slots.is_empty();
        let has_logical_slot = report.slots.iter().any(|slot| slot.logical.is_some());
        self.has_reported_logical_slot.store(has_logical_slot, Ordering::Relaxed);

        // The active node learns of a missing copy of a logical slot only from the standbys' earlier requests.
        let has_copies = !report.streams.is_empty() && has_logical_slot;
        if !report.awaits_copies {
            self.last_check.record_at(if has_copies {
                requested_at.before(MISSING_SLOT_REPORT_TTL)
            } else {
                requested_at
            });
        }
    }

    /// Returns whether this standby must stream through its own physical slot, which synchronization of logical slots
    /// requires.
    pub(crate) fn streams_through_slot(&self) -> bool {
        self.syncs_logical_slots.load(Ordering::Relaxed) && self.has_streaming_slot.load(Ordering::Relaxed)
    }

    /// Records which logical slots are missing on the standby `node`.
    pub(crate) fn record_slots_missing_on_standby(&self, node: NodeId, names: Vec<String>) {
        let (now, mut known) = (boot_now(), self.missing_on_standbys.lock());
        known.retain(|(of, name), _| *of != node || names.contains(name));
        for name in names {
            known.entry((node, name)).or_insert((now, now)).1 = now;
        }
    }

    /// Returns the logical slots that are missing on standbys, each with the time of the first report.
    fn missing_on_standbys(&self) -> Vec<(NodeId, String, BootTime)> {
        let (now, mut known) = (boot_now(), self.missing_on_standbys.lock());
        known.retain(|_, (_, said_at)| now.since(*said_at) < MISSING_SLOT_REPORT_TTL);
        known.iter().map(|((node, name), (since, _))| (*node, name.clone(), *since)).collect()
    }

    /// Returns the logical slots whose consumers had received all changes when PostgreSQL last stopped here as the
    /// primary.
    pub(crate) fn drained_slots(&self) -> Vec<DrainedLogicalSlot> {
        self.drained_slots.lock().clone()
    }

    /// Records that the logical slot `name` of the former active node is missing here.
    fn record_lost_slot(&self, name: String) {
        self.missing.lock().insert(name, (boot_now(), true));
    }

    fn missing_logical_slots(&self) -> Vec<String> {
        let lacking = self.missing.lock();
        lacking.iter().filter(|(_, (_, is_logical))| *is_logical).map(|(name, _)| name.clone()).collect()
    }

    /// Synchronizes user replication slots periodically. Runs until the node stops.
    pub(crate) async fn run_user_slot_sync(self: Arc<Self>) {
        loop {
            self.cluster.check_rounds.record(ProblemSource::UserSlots);
            sleep_at_least(SLOT_SYNC_INTERVAL).await;
            self.sync_user_slots().await;
        }
    }

    /// On a standby, mirrors the active node's user slots. On the active node, checks the slots and updates the
    /// warnings about them.
    pub(crate) async fn sync_user_slots(&self) {
        let _alone = self.sync_lock.lock().await;
        if let Err(error) = self.try_sync_user_slots().await {
            tracing::debug!(error, "could not synchronize user replication slots, retrying");
        }
    }

    async fn try_sync_user_slots(&self) -> Result<(), String> {
        let observation = self.database.last_observation();
        let PostgresCondition::Live(live) = &observation.facts else { return Ok(()) };
        let began = boot_now();
        if !self.blocks_writes.load(Ordering::Relaxed) {
            self.drop_unverified_slots().await;
        }
        if !live.in_recovery {
            // A failed shutdown, or a daemon that died during a handover, may have left writes blocked.
            if let Ok(_no_drain) = self.drain_lock.try_lock()
                && !self.blocks_writes.load(Ordering::Relaxed)
            {
                self.unblock_client_writes();
            }
            let report = self.inspect_and_report_user_slots().await.map_err(|error| format_error_chain(&error))?;
            self.record_report(&report, began);
            // The active node needs the setting as soon as it is a standby again.
            let copies = self.syncs_logical_slots.load(Ordering::Relaxed);
            return logical_sync::set_feedback(&self.database.postgres, copies)
                .map_err(|error| format_error_chain(&error));
        }
        let state = self.cluster.store.state();
        if is_following(&state) {
            return self.report_slots_at_following_site(began).await.map_err(|error| format_error_chain(&error));
        }
        let active = state.assignment.as_ref().and_then(|record| state.members.get(&record.value.node));
        let Some(active) =
            active.filter(|active| active.id != self.cluster.local_node.me && active.supports(Gate::UserSlots))
        else {
            self.warnings.lock().clear();
            return Ok(());
        };
        let of_active = self.request_user_slots(active.id).await?;
        self.record_report(&of_active, began);
        let has_stream = of_active.streams.contains(&self.cluster.local_node.me);
        self.has_streaming_slot.store(has_stream, Ordering::Relaxed);
        // LSNs are comparable only while this node streams from the active node and so shares its history.
        if !observation.is_streaming() {
            return Ok(());
        }
        let postgres = &self.database.postgres;
        let here =
            slots::user::list(postgres, SHORT_QUERY_TIMEOUT).await.map_err(|error| format_error_chain(&error))?;
        if here.in_recovery {
            // A replica never takes over, so it needs no copy of any slot.
            let is_replica = self.cluster.local_node.is_replica();
            let wanted = if is_replica { &[][..] } else { &of_active.slots };
            let lacking = slots::user::mirror(postgres, &here, wanted, SHORT_QUERY_TIMEOUT).await;
            let [physical, logical] = lacking.map_err(|error| format_error_chain(&error))?;
            let at = |is_logical| move |name| (name, (boot_now(), is_logical));
            *self.missing.lock() =
                physical.into_iter().map(at(false)).chain(logical.into_iter().map(at(true))).collect();
            let copies = self.update_logical_sync_need(&here, wanted);
            logical_sync::set_feedback(postgres, copies).map_err(|error| format_error_chain(&error))?;
            logical_sync::set_enabled(postgres, copies && has_stream).map_err(|error| format_error_chain(&error))?;
        }
        Ok(())
    }

    /// Warns of the slots that a node still has from the time when its site wrote. They are not dropped, as a consumer can
    /// continue from one if the writes return in time.
    async fn report_slots_at_following_site(&self, began: BootTime) -> Result<(), PgError> {
        let postgres = &self.database.postgres;
        self.syncs_logical_slots.store(false, Ordering::Relaxed);
        logical_sync::set_enabled(postgres, false)?;
        logical_sync::set_feedback(postgres, false)?;

        let node = &self.cluster.local_node.name;
        let warning = |slot: &UserSlot| {
            let name = &slot.name;
            let message = format!(
                "the replication slot {name} is unused, and keeps WAL on {node}. Slots do not follow the writes to the \
                 other site, so its consumer needs a new one there. Run `select pg_drop_replication_slot('{name}')` on \
                 {node}"
            );
            let mut problem = Problem::new(ProblemCode::ReplicationSlot, message).on_node(node);
            problem.subject.name = Some(name.clone());
            problem
        };
        let here = slots::user::list(postgres, SHORT_QUERY_TIMEOUT).await?;
        *self.warnings.lock() = here.slots.iter().filter(|slot| !slot.is_used && !slot.is_lost).map(warning).collect();
        self.last_check.record_at(began);
        Ok(())
    }

    /// Records and returns whether logical slots must be synchronized, given the slots `here` and on the `active` node.
    fn update_logical_sync_need(&self, here: &LocalUserSlots, active: &[UserSlot]) -> bool {
        let was_needed = self.syncs_logical_slots.load(Ordering::Relaxed);
        let is_needed = self.cluster.local_node.holds_data()
            && here.needs_logical_sync(self.database.postgres.programs().major, active, was_needed);
        self.syncs_logical_slots.store(is_needed, Ordering::Relaxed);
        is_needed
    }

    async fn request_user_slots(&self, active: NodeId) -> Result<UserSlotsReport, String> {
        let request = PeerRequest::UserSlots { lacking: self.missing_logical_slots() };
        let answer = self.cluster.network.peers.call(active, MemberProtocol::Bulk, request, SHORT_QUERY_TIMEOUT).await;
        match answer.map_err(|error| format_error_chain(&error))? {
            PeerResponse::UserSlots(bytes) => codec::decode(&bytes).map_err(|error| format_error_chain(&error)),
            other => Err(other.error_message()),
        }
    }

    /// Queries the active node for the names of its logical replication slots.
    ///
    /// # Errors
    /// Fails if there is no active node or it does not respond.
    pub(crate) async fn fetch_logical_slot_names(&self) -> Result<Vec<String>, String> {
        let active = self.cluster.store.state().assignment.as_ref().map(|record| record.value.node);
        let of_active = match active.ok_or_else(|| "there is no active node".to_owned())? {
            own if own == self.cluster.local_node.me => {
                self.inspect_and_report_user_slots().await.map_err(|error| format_error_chain(&error))?
            }
            other => self.request_user_slots(other).await?,
        };
        let logical = of_active.slots.into_iter().filter(|slot| slot.logical.is_some());
        Ok(logical.map(|slot| slot.name).collect())
    }

    /// Lists the logical slots that a primary's standbys are meant to copy, or the complete copies on a standby. The
    /// list is empty if this version of PostgreSQL does not synchronize slots.
    ///
    /// # Errors
    /// Fails if PostgreSQL does not respond.
    pub(crate) async fn list_synchronized_slots(&self) -> Result<Vec<UserSlot>, PgError> {
        let postgres = &self.database.postgres;
        if !logical_sync::is_supported(postgres) {
            return Ok(Vec::new());
        }

        let here = slots::user::list(postgres, SHORT_QUERY_TIMEOUT).await?;
        if here.in_recovery {
            return Ok(here.slots.into_iter().filter(UserSlot::is_complete_copy).collect());
        }
        let _alone = self.ownership_lock.lock();
        let shared = slots::user::share(postgres.layout(), &here)?;
        Ok(shared.into_iter().filter(|slot| slot.logical.is_some() && !slot.is_lost).collect())
    }

    /// Returns the result of [`Self::list_synchronized_slots`] on `node`, or `None` if it is unknown.
    pub(crate) async fn fetch_synchronized_slots(&self, node: NodeId) -> Option<Vec<UserSlot>> {
        if node == self.cluster.local_node.me {
            return self.list_synchronized_slots().await.ok();
        }

        // A request to an unreachable node would only time out.
        self.cluster.current_heartbeat_report(node)?;
        let request = PeerRequest::LogicalSlots;
        match self.cluster.network.peers.call(node, MemberProtocol::Bulk, request, SHORT_QUERY_TIMEOUT).await {
            Ok(PeerResponse::UserSlots(bytes)) => codec::decode(&bytes).ok(),
            Ok(_) | Err(_) => None,
        }
    }

    /// Returns whether the cluster's PostgreSQL can have logical slots that it synchronizes. Only a data node can rule
    /// that out.
    pub(crate) fn may_synchronize_slots(&self) -> bool {
        let postgres = &self.database.postgres;
        !self.cluster.local_node.holds_data()
            || logical_sync::decodes_on_demand(postgres)
            || logical_sync::is_supported(postgres) && self.has_logical_wal_level()
    }

    /// Lists the user replication slots on this node, which must be the active node, and returns the report for
    /// standbys. Also enables `failover` on logical slots if PostgreSQL can synchronize them.
    ///
    /// # Errors
    /// Fails if PostgreSQL is a standby or does not respond.
    pub(crate) async fn inspect_and_report_user_slots(&self) -> Result<UserSlotsReport, PgError> {
        let postgres = &self.database.postgres;
        let asked_at = boot_now();
        let mut here = slots::user::list(postgres, SHORT_QUERY_TIMEOUT).await?;
        if here.in_recovery {
            return Err(PgError::NotYet { why: "it is a standby" });
        }
        if here.has_lost_copy() && logical_sync::decodes_on_demand(postgres) {
            logical_sync::drop_obsolete_copies(postgres, SHORT_QUERY_TIMEOUT).await?;
            here = slots::user::list(postgres, SHORT_QUERY_TIMEOUT).await?;
        }

        let slots = {
            let _alone = self.ownership_lock.lock();
            slots::user::share(postgres.layout(), &here)?
        };
        let copies = self.update_logical_sync_need(&here, &here.slots);
        let SlotIncidents { lost, refused } = self.update_incidents(&here, asked_at).await;
        let lacking = lost.into_iter().map(|(name, lost)| (name, lost.is_logical)).collect();
        let mut warnings = slot_warnings(&here, &refused, &lacking);
        if copies {
            warnings.extend(self.enable_logical_slot_failover(&here).await);
        }

        let mut warned_standbys = vec![None; warnings.len()];
        let missing = if copies { self.missing_copies(&here).await } else { Vec::new() };
        let mut awaits_copies = false;
        for (node, slot, since) in missing {
            let has_consumer = here.slots.iter().any(|it| it.name == slot && it.is_used);
            let grace_period = if has_consumer { LOGICAL_SYNC_GRACE_PERIOD } else { IDLE_SLOT_GRACE_PERIOD };
            if boot_now().since(since) <= grace_period {
                awaits_copies = true;
                continue;
            }
            let node = member_name(node, &self.cluster.store.state());
            warnings.push(missing_copy_warning(&node, slot));
            warned_standbys.push(Some(node));
        }

        let streams = if copies { here.streams() } else { BTreeSet::new() };
        let (warned_slots, told) = warnings.into_iter().unzip();
        Ok(UserSlotsReport { slots, told, streams, warned_slots, warned_standbys, awaits_copies })
    }

    /// Returns the incidents that still apply to the slots `here`, which were listed after `asked_at`, and stores them.
    async fn update_incidents(&self, here: &LocalUserSlots, asked_at: BootTime) -> SlotIncidents {
        let exists = |name: &str| here.slots.iter().any(|slot| slot.name == name);
        let is_idle = |name: &str| here.slots.iter().any(|slot| slot.name == name && !slot.is_used);
        let (state, now) = (self.cluster.store.state(), wall_now());
        let refused = self.database.server_log.refused_receivers(is_idle);
        let mut seen = SlotIncidents { lost: BTreeMap::new(), refused };
        self.missing.lock().retain(|name, (at, is_logical)| {
            // A slot that was dropped during the query is still in its result.
            let is_back = *at < asked_at && exists(name);
            let remaining = MISSING_SLOT_WARNING_DURATION.checked_sub(boot_now().since(*at)).filter(|_| !is_back);
            if let Some(remaining) = remaining {
                let lost = LostSlot { reported_until: (now + remaining).as_secs(), is_logical: *is_logical };
                seen.lost.insert(name.clone(), lost);
            }
            remaining.is_some()
        });
        let merged =
            |stored: Option<SlotIncidents>| stored.unwrap_or_default().merged(&seen, &here.slots, now.as_secs());
        // The status reports an unreadable record.
        let stored = state.record::<SlotIncidents>().ok().map(Option::unwrap_or_default);
        let incidents = merged(stored.clone());
        if stored.is_some_and(|stored| stored != incidents) && all_members_support(&state, Gate::SlotIncidents) {
            let change = |current| {
                // The slots of a former active node prove nothing about the incidents of its successor.
                let active = self.cluster.store.state().assignment.as_ref().map(|record| record.value.node);
                if active != Some(self.cluster.local_node.me) {
                    return Err(refusal_error("This node is no longer active"));
                }
                Ok(Some(merged(current)))
            };
            let write = self.cluster.update_record(change, None);
            if !matches!(timeout(INCIDENT_WRITE_TIMEOUT, write).await, Ok(Ok(()))) {
                tracing::debug!("could not store the warnings about replication slots, retrying");
            }
        }
        incidents
    }

    /// Enables `failover` on this active node's logical slots so that PostgreSQL synchronizes them to the standbys.
    /// Returns warnings about slots that are not synchronized.
    async fn enable_logical_slot_failover(&self, here: &LocalUserSlots) -> Vec<SlotWarning> {
        let state = self.cluster.store.state();
        let postgres = &self.database.postgres;
        let mut told = Vec::new();
        self.interrupted.lock().retain(|name| here.slots.iter().any(|slot| slot.name == *name));
        let logical =
            here.slots.iter().filter(|slot| !slot.is_lost && slot.logical.is_some_and(|logical| !logical.fails_over));
        for slot in logical.filter(|_| state.members.len() > 1) {
            // Consumers must reconnect after a failover anyway. One disconnect is enough to find out whether the slot
            // can be altered.
            let is_first = !slot.is_used || self.interrupted.lock().insert(slot.name.clone());
            if !is_first {
                let message = format!(
                    "the logical replication slot {0} exists only on {1}, because it was created without \
                     `failover`. Stop its consumer for ten seconds: hasup then changes the slot so that it is \
                     synchronized to the standbys",
                    slot.name, self.cluster.local_node.name
                );
                told.push((slot.name.clone(), message));
            } else if let Err(error) =
                logical_sync::enable_slot_failover(postgres, &slot.name, SHORT_QUERY_TIMEOUT).await
            {
                tracing::info!(error = %format_error_chain(&error), slot = slot.name, "could not enable failover on a logical replication slot, retrying");
            }
        }
        told
    }

    /// Returns the logical slots among `here` that are missing on standbys, each with the time of the first report, and
    /// speeds up their synchronization.
    async fn missing_copies(&self, here: &LocalUserSlots) -> Vec<(NodeId, String, BootTime)> {
        let postgres = &self.database.postgres;
        let mut lacking = self.missing_on_standbys();
        lacking.retain(|(_, name, _)| here.slots.iter().any(|slot| slot.name == *name));
        if !lacking.is_empty()
            && let Err(error) = logical_sync::log_running_transactions(postgres, SHORT_QUERY_TIMEOUT).await
        {
            tracing::debug!(error = %format_error_chain(&error), "could not speed up the synchronization of logical slots");
        }
        lacking
    }

    /// Waits briefly before a switchover until standbys that have just returned have synchronized the logical slots.
    /// Clients are served meanwhile. A switchover that must not lose a slot has checked the copies before it was
    /// ordered, so this wait ends without a refusal.
    pub(crate) async fn wait_for_logical_slot_sync(&self) {
        let limit = boot_now() + LOGICAL_SYNC_TIMEOUT;
        let are_coming = || {
            let lacking = self.missing_on_standbys();
            lacking.iter().any(|(_, _, since)| boot_now().since(*since) < LOGICAL_SYNC_GRACE_PERIOD)
        };
        while self.syncs_logical_slots.load(Ordering::Relaxed) && boot_now() < limit && are_coming() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether there may be logical slots that cannot be synchronized to standbys, as in PostgreSQL 16 and
    /// earlier.
    fn needs_logical_slot_handover(&self) -> bool {
        !logical_sync::is_supported(&self.database.postgres) && self.has_logical_wal_level()
    }

    fn has_logical_wal_level(&self) -> bool {
        let of_cluster = self.cluster.store.state().postgres.is_logical();
        of_cluster.unwrap_or_else(|| logical_sync::defaults_to_logical_wal_level(&self.database.postgres))
    }

    /// Stops writes before a clean shutdown so that logical replication consumers can receive all changes. Returns
    /// `None` if there are no logical slots to hand over. Otherwise the caller must keep the result until PostgreSQL has
    /// stopped, or the next synchronization unblocks writes.
    pub(crate) async fn drain_logical_consumers(&self, has_pool: bool) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.drained_slots.lock().clear();
        if !self.needs_logical_slot_handover() {
            return None;
        }
        match self.has_logical_slots().await {
            Ok(false) => None,
            Ok(true) => {
                let drain = self.drain_lock.lock().await;
                if has_pool
                    && let Err(error) =
                        logical_handover::disconnect_pools(&self.database.postgres, SLOT_HANDOVER_TIMEOUT).await
                {
                    tracing::warn!(error = %format_error_chain(&error), "could not disconnect the pools; clients of one that has not paused may stay read-only");
                }
                if let Err(error) =
                    logical_handover::drain_consumers(&self.database.postgres, SLOT_HANDOVER_TIMEOUT).await
                {
                    tracing::info!(error = %format_error_chain(&error), "logical replication consumers may have to resynchronize after this switchover");
                }
                Some(drain)
            }
            Err(error) => {
                tracing::debug!(error = %format_error_chain(&error), "could not list the logical slots before the shutdown");
                None
            }
        }
    }

    async fn has_logical_slots(&self) -> Result<bool, PgError> {
        let here = slots::user::list(&self.database.postgres, SHORT_QUERY_TIMEOUT).await?;
        Ok(here.slots.iter().any(|slot| slot.logical.is_some()))
    }

    /// Records, for the next active node, which logical slots were fully consumed at a clean shutdown whose WAL ended
    /// at `end`.
    pub(crate) async fn record_drained_slots(&self, end: WalPosition) {
        let left = logical_handover::drained_slots(self.database.postgres.layout(), end, SLOT_HANDOVER_TIMEOUT).await;
        *self.drained_slots.lock() = left;
    }

    /// Fetches the former active node's drained logical slots before a switchover's promotion. If there are any, blocks
    /// client writes until they are recreated here.
    pub(crate) async fn fetch_drained_slots_and_block_writes(&self) -> Vec<DrainedLogicalSlot> {
        let state = self.cluster.store.state();
        let why = state.assignment.as_ref().map(|record| &record.value.why);
        let Some(AssignmentReason::Resigned { node, because: ResignReason::Switchover | ResignReason::Stopping }) = why
        else {
            return Vec::new();
        };
        let knows = state.members.get(node).is_some_and(|member| member.supports(Gate::UserSlots));
        if !knows || *node == self.cluster.local_node.me || !self.needs_logical_slot_handover() {
            return Vec::new();
        }

        let expects_slots = self.has_reported_logical_slot.load(Ordering::Relaxed);
        let limit = if expects_slots { KNOWN_DRAINED_SLOTS_TIMEOUT } else { DRAINED_SLOTS_TIMEOUT };
        let answer = self.cluster.network.peers.call(*node, MemberProtocol::Bulk, PeerRequest::LeftSlots, limit).await;
        let left: Vec<DrainedLogicalSlot> = match answer {
            Ok(PeerResponse::LeftSlots(bytes)) => codec::decode(&bytes).unwrap_or_default(),
            Err(error) if expects_slots => {
                tracing::warn!(%error, "the former active node did not hand over its logical replication slots");
                Vec::new()
            }
            Ok(_) | Err(_) => Vec::new(),
        };
        if left.is_empty() {
            return left;
        }
        self.blocks_writes.store(true, Ordering::Relaxed);
        if let Err(error) = logical_handover::set_default_read_only(&self.database.postgres, true) {
            tracing::warn!(error = %format_error_chain(&error), "could not block client writes; if a client writes immediately, logical slots are lost");
        }
        left
    }

    /// Recreates the handed-over logical slots after a promotion, drops those that would skip a change, and unblocks
    /// client writes.
    pub(crate) async fn recreate_logical_slots(&self, left: Vec<DrainedLogicalSlot>) {
        if left.is_empty() {
            return;
        }
        let lost: Vec<(String, String)> =
            match logical_handover::recreate_slots(&self.database.postgres, &left, SLOT_HANDOVER_TIMEOUT).await {
                Ok(lost) => lost.into_iter().map(|(name, why)| (name, format_error_chain(&why))).collect(),
                Err(error) => left.into_iter().map(|slot| (slot.name, format_error_chain(&error))).collect(),
            };
        for (slot, error) in lost {
            tracing::warn!(
                slot,
                error,
                "a logical replication consumer must resynchronize: its slot could not be recreated here"
            );
            self.record_lost_slot(slot);
        }
        self.drop_unverified_slots().await;
        self.unblock_client_writes();
    }

    /// Drops the recreated logical slots that may skip changes, and reports them as missing.
    async fn drop_unverified_slots(&self) {
        match logical_handover::drop_unverified_slots(&self.database.postgres, SLOT_HANDOVER_TIMEOUT).await {
            Ok(dropped) => dropped.into_iter().for_each(|name| self.record_lost_slot(name)),
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "could not drop a logical replication slot that may skip changes, retrying");
            }
        }
    }

    /// Resets `default_transaction_read_only`, which blocks client writes while logical slots are recreated after a
    /// switchover.
    pub(crate) fn unblock_client_writes(&self) {
        self.blocks_writes.store(false, Ordering::Relaxed);
        if let Err(error) = logical_handover::set_default_read_only(&self.database.postgres, false) {
            tracing::error!(error = %format_error_chain(&error), "clients cannot write: default_transaction_read_only could not be reset, retrying");
        }
    }

    /// Returns whether logical slots are synchronized to standbys, or will be once PostgreSQL has restarted.
    pub(crate) fn syncs_logical_slots(&self, state: &ReplicatedState) -> bool {
        let copies = self.syncs_logical_slots.load(Ordering::Relaxed) || state.postgres.is_logical() == Some(true);
        copies && logical_sync::is_supported(&self.database.postgres)
    }
}

/// The active node's report of its user replication slots, sent to standbys.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UserSlotsReport {
    pub(crate) slots: Vec<UserSlot>,
    told: Vec<String>,
    /// The standbys that have their own physical slot on the active node. Empty unless logical slots are synchronized.
    streams: BTreeSet<NodeId>,
    /// The name of the slot that each warning in `told` is about. Since 0.18.0.
    #[serde(default)]
    warned_slots: Vec<String>,
    /// The standby, if any, that each warning in `told` is about. Since 0.24.0.
    #[serde(default)]
    warned_standbys: Vec<Option<String>>,
    /// Whether a standby lacks a logical slot, but not yet for long enough for a warning. Since 0.24.0.
    #[serde(default)]
    awaits_copies: bool,
}

impl UserSlotsReport {
    fn problems(&self) -> Vec<Problem> {
        let problem = |(at, message): (usize, &String)| {
            let mut problem = Problem::new(ProblemCode::ReplicationSlot, message);
            problem.subject.name = self.warned_slots.get(at).cloned();
            problem.subject.node = self.warned_standbys.get(at).cloned().flatten();
            problem
        };
        self.told.iter().enumerate().map(problem).collect()
    }
}

/// The name of a slot, and a warning about it.
type SlotWarning = (String, String);

fn missing_copy_warning(node: &str, slot: String) -> SlotWarning {
    let message = format!(
        "{node} has no copy of the logical replication slot {slot} yet. If {node} became active now, the consumer would \
         have to resynchronize. The copy is made once the consumer has confirmed some more changes"
    );
    (slot, message)
}

/// Advice for an operator whose WAL receiver cannot continue from its slot.
const NEW_BASE_BACKUP_ADVICE: &str = "empty the directory of its receiver, and take a new base backup";

/// Returns the advice that acknowledges the loss of the slot `name`.
fn dismissal_advice(name: &str) -> String {
    format!(
        "If you no longer need the slot, run `select pg_create_physical_replication_slot('{name}')` on the active node, and drop it \
         when this warning has gone"
    )
}

/// Returns warnings about missing, lost and unusable slots, each with the steps that let the receiver or consumer
/// continue.
fn slot_warnings(
    here: &LocalUserSlots,
    refused: &BTreeMap<String, WalStreamRefusal>,
    lacking: &BTreeMap<String, bool>,
) -> Vec<SlotWarning> {
    let missing = lacking
        .iter()
        .map(|(name, is_logical)| {
            if *is_logical {
                return format!(
                    "the logical replication slot {name} of the former active node is missing on this one. Its \
                     consumer must resynchronize: create the slot again, and have the consumer copy its tables \
                     again. {}",
                    dismissal_advice(name)
                );
            }
            format!(
                "the replication slot {name} of the former active node is missing on this one, which lacked WAL that the slot kept. If you \
                 need it, create it again, {NEW_BASE_BACKUP_ADVICE}. {}",
                dismissal_advice(name)
            )
        });
    let existing = here.slots.iter().filter_map(|slot| {
        let name = &slot.name;
        let stuck = format!("the WAL receiver that uses the replication slot {name} cannot continue");
        // Under some line prefixes, a failed login can forge a refusal, and the advice for one destroys WAL.
        let logged = format!("according to PostgreSQL's log, {stuck}");
        let message = match (slot.logical.is_some(), slot.is_lost) {
            (true, false) => return None,
            (true, true) => format!(
                "the consumer of the logical replication slot {name} must resynchronize, because PostgreSQL has \
                 removed data that it still needs. Run `select pg_drop_replication_slot('{name}')`, create the \
                 slot again, and have the consumer copy its tables again"
            ),
            (false, true) => format!(
                "{stuck}: it was disconnected while more WAL was written than max_slot_wal_keep_size lets a slot \
                 retain. Run `select pg_drop_replication_slot('{name}')`, create the slot again, \
                 {NEW_BASE_BACKUP_ADVICE}"
            ),
            (false, false) => match refused.get(name)? {
                WalStreamRefusal::Ahead { timeline, fork } => {
                    let files = format!("{:08X}", timeline.0);
                    let from = fork.map(|fork| segment_name(*timeline, fork, here.segment_bytes));
                    let from = from.map(|from| format!(", from {from} on")).unwrap_or_default();
                    format!(
                        "{logged}: it has WAL that was lost with the former active node. If its own log agrees, delete \
                         the files in its directory whose names begin with {files}{from}, and start it again. It then \
                         fetches the missing WAL"
                    )
                }
                WalStreamRefusal::WalRemoved => format!(
                    "{logged}: the WAL that it needs next has been removed from this node. If its own log agrees, \
                     {NEW_BASE_BACKUP_ADVICE}"
                ),
            },
        };
        Some((name.clone(), message))
    });
    lacking.keys().cloned().zip(missing).chain(existing).collect()
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{Lsn, Timeline};

    use super::*;

    #[test]
    fn warning_names_the_next_step_for_a_stuck_wal_receiver() {
        let here = |slot: &str| {
            let text = format!(
                "{{\"in_recovery\": false, \"replayed\": null, \"checkpoint\": null, \"segment_bytes\": 4194304, \"limit\": 32, \"is_logical\": true, \"slots\": [{slot}], \"streams\": []}}"
            );
            serde_json::from_str::<LocalUserSlots>(&text).unwrap()
        };
        let barman = here(
            r#"{"name": "barman", "keeps_from": "0/5000000", "is_lost": false, "is_used": false, "logical": null}"#,
        );
        let say = |refused| {
            slot_warnings(&barman, &BTreeMap::from([("barman".to_owned(), refused)]), &BTreeMap::new()).remove(0).1
        };
        let ahead = say(WalStreamRefusal::Ahead { timeline: Timeline(2), fork: Some(Lsn(0x4FF_F0A8)) });
        assert!(ahead.contains("begin with 00000002, from 000000020000000000000013 on, and start"), "{ahead}");
        let none = say(WalStreamRefusal::Ahead { timeline: Timeline(3), fork: None });
        assert!(none.contains("begin with 00000003, and start"), "{none}");
        assert!(say(WalStreamRefusal::WalRemoved).contains("new base backup"));
        assert_eq!(slot_warnings(&barman, &BTreeMap::new(), &BTreeMap::new()), []);
        let lost =
            here(r#"{"name": "barman", "keeps_from": null, "is_lost": true, "is_used": false, "logical": null}"#);
        let lost = slot_warnings(&lost, &BTreeMap::new(), &[("other".to_owned(), false)].into());
        assert!(
            lost[0].1.contains("slot other of the former") && lost[1].1.contains("max_slot_wal_keep_size"),
            "{lost:?}"
        );
        assert_eq!([&lost[0].0, &lost[1].0], ["other", "barman"]);
    }
}
