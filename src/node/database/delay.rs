//! The replay of a delayed replica (L37): its delay, a hold, and an advance to a time.
//!
//! A hold is the greatest delay. That needs no restart, keeps the WAL receiver running, and outlasts a crash. An advance
//! needs a recovery target to be exact. PostgreSQL is restarted with it, exits there, and is then started under a hold.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::replica::ReplayOrder;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::sys::optional;
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::NodeWaitReason;
use hasup_ha::record::DataMember;
use hasup_ha::replica::{DelayReport, DelayState};
use hasup_postgres::guard::StopMode;
use hasup_postgres::replay_delay::{self, MAX_APPLY_DELAY, ReplayPoint, ReplayRest};
use hasup_postgres::{PgError, Postgres};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::guard_link::GuardLink;
use super::replay_blockers::{STANDBY_STOP_TIMEOUT, stop_postgres};
use super::{LocalDatabase, SHORT_QUERY_TIMEOUT};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of runs that must end at a target before a start without it replays that far. An exit records the end of
/// replay only if it has no restartpoint to make, and the second run has none.
const RUNS_TO_TARGET: usize = 2;

/// The contents of `replay-order.json`. A new copy of the database is not delayed until this file names it, as it must
/// first become consistent and stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct SavedOrder {
    data: DataMember,
    order: ReplayOrder,
}

/// The latest observation of replay.
#[derive(Debug, Clone, Default)]
struct Observed {
    /// `None` while PostgreSQL does not respond.
    point: Option<ReplayPoint>,
    /// The time of the data, which is kept while PostgreSQL does not respond.
    time_ms: Option<u64>,
    is_time_of_commit: bool,
    has_advanced: bool,
}

/// Applies the delay and the operator's orders. It is idle on a node that is no delayed replica.
pub(crate) struct DelayedReplay {
    postgres: Arc<Postgres>,
    /// The saved order, or `Err` if its file is unreadable. The lock also orders the changes of the settings.
    saved: Mutex<Result<Option<SavedOrder>, ()>>,
    observed: Mutex<Observed>,
    /// The runs of PostgreSQL that have reached the order's target, each identified by its start in the server log.
    runs_to_target: Mutex<BTreeSet<u64>>,
    /// The target of the last advance, if it was reached.
    reached_target_ms: Mutex<Option<u64>>,
    /// The order at this daemon's last start of PostgreSQL.
    started_under: Mutex<Option<ReplayOrder>>,
    order_changed: Notify,
    /// The operator's latest order, which may not have been accepted yet or may have changed nothing.
    requested: Mutex<Option<ReplayOrder>>,
}

impl DelayedReplay {
    pub(super) fn load(postgres: Arc<Postgres>) -> Self {
        let saved = optional::read_json(order_file(&postgres)).map_err(|error| {
            tracing::warn!(%error, "could not read whether this delayed replica is held, so it is held");
        });
        Self {
            postgres,
            saved: Mutex::new(saved),
            observed: Mutex::default(),
            runs_to_target: Mutex::default(),
            reached_target_ms: Mutex::default(),
            started_under: Mutex::default(),
            order_changed: Notify::new(),
            requested: Mutex::default(),
        }
    }

    /// Returns the order that applies to this node's database, or `None` if its replay is not delayed.
    pub(crate) fn order(&self, cluster: &Cluster) -> Option<ReplayOrder> {
        order_of(*self.saved.lock(), cluster)
    }

    /// Records that an operator has asked for `order`, which replaces any order that is still being checked.
    pub(crate) fn record_request(&self, order: ReplayOrder) {
        *self.requested.lock() = Some(order);
    }

    /// Returns whether `order` is the latest one that an operator has asked for.
    pub(crate) fn is_latest_request(&self, order: ReplayOrder) -> bool {
        *self.requested.lock() == Some(order)
    }

    /// Saves `order`, and changes the delay. [`Self::run`] restarts PostgreSQL if the order needs that.
    pub(crate) fn set_order(&self, cluster: &Cluster, order: ReplayOrder) -> Result<(), PgError> {
        let mut saved = self.saved.lock();
        let new = SavedOrder { data: own_data(cluster), order };
        let set_delay = || replay_delay::set_delay(&self.postgres, delay_for(Some(order), cluster));
        // If a write fails, the replica may be held without saying so, but never the reverse.
        if order != ReplayOrder::Resume {
            set_delay()?;
        }
        self.postgres.layout().write_json(&order_file(&self.postgres), &new)?;

        *saved = Ok(Some(new));
        self.runs_to_target.lock().clear();
        if order != ReplayOrder::Hold {
            *self.reached_target_ms.lock() = None;
        }
        self.order_changed.notify_one();
        if order == ReplayOrder::Resume { set_delay() } else { Ok(()) }
    }

    /// Returns whether the last order was an advance to `until_ms`, which has become a hold by reaching that time.
    pub(crate) fn has_advanced_to(&self, until_ms: u64) -> bool {
        *self.reached_target_ms.lock() == Some(until_ms)
    }

    /// Returns whether the last run of the stopped PostgreSQL has ended at a target, which is no failure. Turns a
    /// completed advance into a hold.
    pub(crate) fn record_exit(&self, cluster: &Cluster, database: &LocalDatabase) -> Result<bool, PgError> {
        let log_start = {
            let tracked = database.tracker.lock();
            tracked.startup.started_at().map(|_| tracked.startup.server_log_start())
        };
        let Some(log_start) = log_start.filter(|_| cluster.local_node.is_delayed()) else { return Ok(false) };
        if !replay_delay::has_reached_target(&database.server_log.tail(log_start)) {
            return Ok(false);
        }

        if let Some(until_ms) = target_of(self.order(cluster)) {
            self.runs_to_target.lock().insert(log_start);
            if self.runs_to_target.lock().len() >= RUNS_TO_TARGET {
                *self.reached_target_ms.lock() = Some(until_ms);
                self.set_order(cluster, ReplayOrder::Hold)?;
            }
        }
        Ok(true)
    }

    /// Returns whether replay stands still at `point` because of the order.
    pub(crate) fn is_held_at(&self, cluster: &Cluster, point: &ReplayPoint) -> bool {
        match self.order(cluster) {
            None | Some(ReplayOrder::Resume) => false,
            Some(ReplayOrder::Hold) => {
                point.has_target(None) && point.delay() == MAX_APPLY_DELAY && point.wait.is_some()
            }
            // The target is beyond the last WAL that this replica will ever have.
            Some(ReplayOrder::AdvanceTo(until_ms)) => {
                stays_behind(cluster) && point.has_target(Some(until_ms)) && point.wait == Some(ReplayRest::Wal)
            }
        }
    }

    /// Prepares a start of PostgreSQL, and returns its further arguments.
    pub(crate) fn prepare_start(&self, cluster: &Cluster) -> Result<Vec<String>, PgError> {
        let order = self.apply(cluster)?;
        *self.started_under.lock() = order;
        Ok(target_of(order).map(replay_delay::target_args).unwrap_or_default())
    }

    /// Writes the delay that the order calls for, and returns that order.
    fn apply(&self, cluster: &Cluster) -> Result<Option<ReplayOrder>, PgError> {
        let saved = self.saved.lock();
        let order = order_of(*saved, cluster);
        if *saved != Ok(None) {
            replay_delay::set_delay(&self.postgres, delay_for(order, cluster))?;
        }
        Ok(order)
    }

    /// Returns the time of the last replayed commit that this daemon has seen.
    pub(crate) fn time_ms(&self) -> Option<u64> {
        self.observed.lock().time_ms
    }

    /// Observes replay now. Returns `None` if PostgreSQL does not respond as a standby.
    pub(crate) async fn observe(&self) -> Option<ReplayPoint> {
        let point = ReplayPoint::query(&self.postgres, SHORT_QUERY_TIMEOUT).await.unwrap_or_else(|error| {
            tracing::debug!(error = %format_error_chain(&error), "could not observe the delayed replay");
            None
        });
        let mut observed = self.observed.lock();
        observed.has_advanced = point.as_ref().zip(observed.point.as_ref()).is_some_and(|(new, old)| new.lsn > old.lsn);
        if let Some(point) = &point {
            (observed.time_ms, observed.is_time_of_commit) = (Some(point.time_ms), point.is_time_of_commit);
        }
        observed.point.clone_from(&point);
        point
    }

    /// Returns what a delayed replica tells the other nodes.
    pub(crate) fn report(&self, cluster: &Cluster, stays_behind: bool) -> DelayReport {
        let order = self.order(cluster);
        let observed = self.observed.lock().clone();
        let wait = observed.point.as_ref().and_then(|point| point.wait);
        let is_held = observed.point.as_ref().is_some_and(|point| self.is_held_at(cluster, point));
        // `ALTER SYSTEM` overrides the delay of a hold.
        let ignores_hold =
            observed.point.as_ref().is_some_and(|it| it.has_target(None) && it.delay() != MAX_APPLY_DELAY);
        DelayReport {
            seconds: delay_for(Some(ReplayOrder::Resume), cluster).as_secs(),
            state: match order {
                None | Some(ReplayOrder::Resume) => DelayState::Delaying,
                Some(ReplayOrder::Hold) if ignores_hold => DelayState::Delaying,
                Some(ReplayOrder::AdvanceTo(_)) if !is_held => DelayState::Advancing,
                Some(ReplayOrder::AdvanceTo(_) | ReplayOrder::Hold) => DelayState::Held,
            },
            // The checkpoint of a promotion by hand has nothing to do with the age of the data.
            data_time_ms: observed.time_ms.filter(|_| observed.is_time_of_commit || !stays_behind),
            has_wal_to_replay: observed.has_advanced || matches!(wait, Some(ReplayRest::Delay | ReplayRest::Pause)),
            stays_behind,
        }
    }

    /// Starts to delay a new copy, and keeps PostgreSQL in line with the order. Runs until the node stops.
    pub(crate) async fn run(cluster: Arc<Cluster>, database: Arc<LocalDatabase>, guard: GuardLink) {
        let this = &database.delay;
        if !cluster.local_node.is_delayed() {
            // A recovery may have made a delayed replica a data node.
            if let Err(error) = this.apply(&cluster) {
                tracing::warn!(error = %format_error_chain(&error), "could not end the delay of this former replica");
            }
            return;
        }

        if cluster.local_node.delay.is_none() {
            tracing::warn!("this delayed replica has no setting `delay`, so it uses the greatest one");
        }
        loop {
            if let Err(error) = this.enforce(&cluster, &database, &guard).await {
                tracing::warn!(error = %format_error_chain(&error), "could not apply the replica's delay, retrying");
            }
            tokio::select! {
                () = this.order_changed.notified() => {}
                () = sleep_at_least(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn enforce(&self, cluster: &Cluster, database: &LocalDatabase, guard: &GuardLink) -> Result<(), PgError> {
        let (point, order) = (self.observe().await, self.order(cluster));
        let has_wrong_target = match &point {
            Some(point) => !point.has_target(target_of(order)),
            // It may accept no connections until it has advanced.
            None => guard.postgres_process().is_some() && target_of(*self.started_under.lock()) != target_of(order),
        };

        if has_wrong_target {
            // During a cluster pause, PostgreSQL would stay stopped.
            if cluster.store.state().goals.pause.is_none() {
                stop_postgres(database, guard, StopMode::Fast { limit: STANDBY_STOP_TIMEOUT }).await;
            }
        } else if order.is_none() && is_new_copy_streaming(cluster) {
            self.set_order(cluster, ReplayOrder::Resume)?;
        } else if target_of(order).is_none() && point.is_some_and(|point| point.delay() != delay_for(order, cluster)) {
            self.apply(cluster)?;
        }
        Ok(())
    }
}

/// Returns whether this delayed replica can no longer follow the cluster, and so receives no further WAL.
pub(crate) fn stays_behind(cluster: &Cluster) -> bool {
    cluster.role.plan.borrow().waiting_on.contains(&NodeWaitReason::RebuildOrder)
}

/// Returns whether this delayed replica has a complete database, which streams from the source that it will keep.
fn is_new_copy_streaming(cluster: &Cluster) -> bool {
    let plan = cluster.role.plan.borrow();
    let report = &plan.lease_intent.report;
    let is_streaming = report.replica.is_some_and(|replica| replica.source.is_some());
    cluster.local_node.is_delayed() && report.has_usable_data() && is_streaming && plan.steps.is_empty()
}

fn order_file(postgres: &Postgres) -> PathBuf {
    postgres.layout().config_dir().join("replay-order.json")
}

fn own_data(cluster: &Cluster) -> DataMember {
    DataMember { node: cluster.local_node.me, incarnation: cluster.persistent_state.get().incarnation }
}

fn order_of(saved: Result<Option<SavedOrder>, ()>, cluster: &Cluster) -> Option<ReplayOrder> {
    let order = match saved {
        Ok(saved) => saved.filter(|saved| saved.data == own_data(cluster))?.order,
        Err(()) => ReplayOrder::Hold,
    };
    (cluster.local_node.is_delayed() && cluster.persistent_state.get().data == DataState::Intact).then_some(order)
}

/// Returns the delay for the configuration files. The arguments of an advance override it.
fn delay_for(order: Option<ReplayOrder>, cluster: &Cluster) -> Duration {
    match order {
        None => Duration::ZERO,
        Some(ReplayOrder::Resume) => cluster.local_node.delay.unwrap_or(MAX_APPLY_DELAY),
        Some(ReplayOrder::Hold | ReplayOrder::AdvanceTo(_)) => MAX_APPLY_DELAY,
    }
}

fn target_of(order: Option<ReplayOrder>) -> Option<u64> {
    match order? {
        ReplayOrder::AdvanceTo(until_ms) => Some(until_ms),
        ReplayOrder::Hold | ReplayOrder::Resume => None,
    }
}
