//! This node's PostgreSQL as the control loop knows it.
//!
//! It is observed beside the loop, as PostgreSQL may hang. An observation counts only if it began after the last step that changed PostgreSQL had
//! ended: [`Memory::is_current`]. So whatever such a step and the observations both change is under the one lock of [`Memory`], each part with an
//! owner of its own. Only that owner changes its fields:
//!
//! | Owner | What it knows |
//! |---|---|
//! | [`source`] | which node PostgreSQL follows, and a fetch of WAL from another standby |
//! | [`role`] | standby or primary, the clean stop, the end of the WAL of a server that accepts no connections |
//! | [`commits`] | what commits wait for, and the steps after a promotion |
//! | [`history`] | whether the data diverged from the primary's, and from which primary it was rebuilt |
//! | [`by_hand`] | the timeline of a promotion that the cluster did not ask for |
//! | [`long_job`] | the long job under way, and the pause after one that failed |
//! | [`replay`], [`health`], [`startup`] | whether replay gets on, PostgreSQL answers and takes writes, and can start from its data |
//!
//! Measurements and warnings are for people. They need no such care and have locks of their own.

mod by_hand;
mod commits;
mod failure;
mod health;
mod history;
mod long_job;
mod measurements;
mod needs;
mod observation;
mod offline_wal_end;
mod replay;
mod role;
mod server_log;
mod settings;
mod source;
mod startup;
mod upkeep;
mod warnings;

pub(super) use failure::Fails;
pub(super) use history::{ForkPoint, Rebuilt};
pub(super) use long_job::JobPlace;
pub(super) use measurements::InterruptedCopy;
pub(super) use observation::{Observation, parse_member};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::by_hand::ByHand;
use self::commits::Commits;
use self::failure::Failing;
use self::health::Health;
use self::history::DataHistory;
use self::long_job::LongJob;
use self::measurements::Measurements;
use self::needs::Parts;
use self::observation::{Observer, standbys, wal_end};
use self::replay::ReplayActivity;
use self::role::PostgresRole;
use self::settings::StartSettings;
use self::source::ReplicationSource;
use self::startup::Startup;
use self::warnings::Warnings;
use crate::guard::PostgresProcess;
use crate::ha::rules::{Mutation, Rules};
use crate::ha::view::{CleanStop, GuardView, Job, NamesInEffect, PostgresView, SyncNames};
use crate::postgres::{PgError, Postgres, PostgresFacts, SyncNames as PostgresNames};
use crate::sys::clock::boot_now;
use crate::types::{BootTime, Generation, Lsn, NodeName, Timeline, WalPosition};

/// How long PostgreSQL may take to answer an observation.
const OBSERVE_LIMIT: Duration = Duration::from_secs(1);
/// The same after it gave no answer: on a busy machine a new connection alone may take longer than the usual limit, and an observation that is
/// given up needs a new one each time. Whatever matters ends this wait.
const OBSERVE_AGAIN_LIMIT: Duration = Duration::from_secs(5);
/// How long a query beside the control loop may take.
const SQL_LIMIT: Duration = Duration::from_secs(5);
/// How long a checkpoint for another node may take.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(300);

/// What the node remembers about its PostgreSQL between observations.
#[derive(Debug, Default)]
struct Memory {
    /// When a step last changed PostgreSQL.
    changed_at: BootTime,
    source: ReplicationSource,
    role: PostgresRole,
    commits: Commits,
    history: DataHistory,
    job: LongJob,
    replay: ReplayActivity,
    health: Health,
    startup: Startup,
    by_hand: Option<ByHand>,
}

impl Memory {
    /// Returns whether `observation` shows PostgreSQL as the last step left it.
    fn is_current(&self, observation: &Observation) -> bool {
        observation.began >= self.changed_at
    }

    /// Forgets, as PostgreSQL is started `now`, what was known of the last postmaster.
    fn restart(&mut self, now: BootTime, server_log_start: u64) {
        self.changed_at = now;
        self.source.reset();
        self.role = PostgresRole::default();
        self.commits = Commits::default();
        self.history.reset_rewinds();
        self.replay = ReplayActivity::default();
        self.health = Health::default();
        self.startup.begin(now, server_log_start);
    }
}

/// This node's PostgreSQL. Shared by the loop, its jobs and the peer service.
pub(super) struct Database {
    pub(super) postgres: Arc<Postgres>,
    /// When this daemon began to observe it.
    began_at: BootTime,
    memory: Mutex<Memory>,
    observer: Observer,
    measurements: Measurements,
    warnings: Warnings,
    failing: Failing,
    /// Whether the next orderly stop of this primary is to take lower settings into effect.
    lowers_at_stop: AtomicBool,
    start_settings: StartSettings,
    parts: Parts,
    /// Notified whenever the control loop should look.
    news: Arc<Notify>,
}

impl Database {
    /// Returns the database; `news` is notified whenever the control loop should look.
    pub(super) fn new(postgres: Arc<Postgres>, news: Arc<Notify>) -> Self {
        let database = Self {
            postgres,
            began_at: boot_now(),
            memory: Mutex::default(),
            observer: Observer::default(),
            measurements: Measurements::default(),
            warnings: Warnings::default(),
            failing: Failing::default(),
            lowers_at_stop: AtomicBool::new(false),
            start_settings: StartSettings::default(),
            parts: Parts::default(),
            news,
        };
        database.settle_standby_signal();
        let (followed, rebuilt) = (database.read_followed(), database.read_rebuilt());
        let by_hand = database.read_by_hand();
        {
            let mut memory = database.memory.lock();
            // lines from before this start may be about another source; PostgreSQL repeats those that still hold
            memory.source.set(followed, database.server_log_bytes());
            memory.history = DataHistory::restored(rebuilt);
            memory.by_hand = by_hand;
        }
        database
    }

    /// Puts the signal in its present form where an earlier release has left one, as PostgreSQL may run on for months: base backups would take it
    /// along.
    fn settle_standby_signal(&self) {
        let is_file = std::fs::symlink_metadata(self.postgres.layout().standby_signal()).is_ok_and(|it| it.is_file());
        if is_file
            && crate::postgres::rewind::pending(self.postgres.layout()).is_none()
            && let Err(error) = self.postgres.layout().put_standby_signal()
        {
            tracing::debug!(%error, "base backups of this node contain standby.signal");
        }
    }

    /// Observes PostgreSQL again and again; `process` says which postmaster the guard runs. Ends with the node.
    pub(super) async fn watch_postgres(
        self: Arc<Self>,
        process: impl Fn() -> Option<PostgresProcess> + Send + Sync + 'static,
    ) {
        loop {
            let began = boot_now();
            let running = process();
            let was_silent = matches!(self.last_observation().facts, PostgresFacts::Silent { .. });
            let facts = match running {
                // it accepts no connections, and each try would only slow it down
                Some(_) if self.memory.lock().job.is(&Job::StoppingCleanly) => PostgresFacts::NotReady,
                Some(_) if was_silent && !self.observer.is_hot() => tokio::select! {
                    facts = self.postgres.observe_anywhere(OBSERVE_AGAIN_LIMIT) => facts,
                    () = self.observer.woken() => continue,
                },
                Some(_) => self.postgres.observe(OBSERVE_LIMIT).await,
                None => PostgresFacts::Stopped,
            };
            self.take(Observation { began, process: running, facts });
            let is_promoting = self.memory.lock().job.is(&Job::Promoting);
            if is_promoting {
                self.note_replay_work();
            }
            // a promotion observes PostgreSQL itself, and its end wakes this
            self.observer.pause(self.observer.is_hot() && !is_promoting).await;
        }
    }

    /// Notes the processor time that replay has used, as one WAL record may take long.
    fn note_replay_work(&self) {
        if let Some(ticks) = self.postgres.recovery_ticks() {
            self.memory.lock().replay.note_processor_ticks(ticks, boot_now());
        }
    }

    /// Takes an observation in, and wakes the control loop if it shows something new.
    fn take(&self, observation: Observation) {
        let mut locked = self.memory.lock();
        let memory = &mut *locked;
        memory.health.note(&observation);
        let (mut is_news, mut must_restore_source) = (false, false);
        if let Some(live) = observation.live() {
            if let Some(process) = observation.process {
                let in_recovery = memory.role.note_recovery(process, live.in_recovery);
                memory.replay.note_position(live.replay_lsn, observation.began);
                if !in_recovery && memory.role.promoted_timeline() != Some(live.timeline) {
                    memory.role.note_found_primary(self.promotion_to(live.timeline));
                    memory.health.note_found_primary(observation.began);
                }
            }
            is_news = memory.source.note_fetched(&observation);
            if memory.job.is_none() && memory.is_current(&observation) {
                memory.commits.check_sync_names(live);
                must_restore_source =
                    live.in_recovery && memory.source.must_be_restored(live, observation.began, memory.changed_at);
            }
        }
        let changed_at = memory.changed_at;
        // never two locks at once: the observer has one of its own
        drop(locked);
        if must_restore_source {
            self.restore_source();
        }
        if self.observer.publish(observation, changed_at) || is_news {
            self.news.notify_one();
        }
    }

    /// Has PostgreSQL observed all the time, or only now and then.
    pub(super) fn set_hot(&self, is_hot: bool) {
        self.observer.set_hot(is_hot);
    }

    /// Notes that a step changed PostgreSQL: observations that began before say nothing about it.
    pub(super) fn note_change(&self) {
        self.change(|_| ());
    }

    /// The same, and has `change` applied to the memory at the same instant.
    fn change(&self, change: impl FnOnce(&mut Memory)) {
        {
            let mut memory = self.memory.lock();
            change(&mut memory);
            memory.changed_at = boot_now();
        }
        self.observer.wake();
        self.news.notify_one();
    }

    pub(super) fn last_observation(&self) -> Arc<Observation> {
        self.observer.latest()
    }

    /// Returns what is known for the failover logic; `process` is the postmaster that runs now.
    pub(super) fn view(&self, guard: &GuardView, process: Option<PostgresProcess>) -> PostgresView {
        let observation = self.last_observation();
        let memory = self.memory.lock();
        let is_current = memory.is_current(&observation) && observation.process == process;
        let live = observation.live().filter(|_| is_current);
        let primary = live.filter(|live| !live.in_recovery);
        let follows = memory.source.followed();
        let clean_stop = memory.role.clean_stop().filter(|_| !guard.has_processes);
        let promoted_at = memory.role.promoted_at(process);
        PostgresView {
            in_recovery: memory.role.in_recovery(process),
            follows,
            // the control loop compares it with the record
            has_source_moved: false,
            // Without a source, the receiver was seen to end before that was noted. A `primary_conninfo` that hasup did not write may start another.
            has_receiver: match live {
                Some(live) => live.receiver.is_some() || (follows.is_none() && !live.follows_nobody),
                None => guard.has_processes && follows.is_some(),
            },
            is_streaming: is_current && observation.is_streaming(),
            position: live
                .and_then(|live| wal_end(live, follows.is_some()))
                .or(clean_stop.map(|(_, position)| position))
                .or_else(|| memory.role.offline_wal_end(&observation)),
            replayed: live.filter(|live| live.in_recovery).and_then(|live| live.replay_lsn),
            fetch_moved_at: memory.source.fetch_moved_at(),
            fetch_ended_at: memory.source.fetch_ended_at(),
            rebuilt_at: memory.history.rebuilt_at().unwrap_or(self.began_at),
            replay_moved_at: memory.replay.moved_at(),
            has_standby_signal: self.postgres.has_standby_signal(),
            timeline: primary.map(|live| live.timeline),
            promoted_at,
            names: memory.commits.sync_names(promoted_at),
            standbys: live.map(standbys).unwrap_or_default(),
            stalled_for: match (promoted_at, memory.role.in_recovery(process), guard.armed) {
                (Some(_), ..) => memory.health.stalled_for(boot_now()),
                // it may have been promoted before this daemon began to observe it
                (None, None, Some(_)) => boot_now().since(memory.health.answered_at().unwrap_or(self.began_at)),
                _ => Duration::ZERO,
            },
            current: primary.map(|live| live.lsn),
            has_written: memory.commits.has_written(),
            checkpointed_for: memory.commits.checkpointed_for(),
            cleanly_stopped: clean_stop.map(|(stop, _)| stop),
            // the control loop looks for it
            is_started_by_hand: false,
        }
    }

    // ---- what steps leave behind ----

    /// Forgets which `synchronous_standby_names` are in effect: others are about to be.
    pub(super) fn forget_sync_names(&self) {
        self.memory.lock().commits.forget_sync_names();
    }

    /// Returns whether the commits of this primary were seen to wait for a standby, by a checkpoint since its promotion.
    pub(super) fn do_commits_wait(&self) -> bool {
        self.memory.lock().commits.do_wait()
    }

    /// Notes which `synchronous_standby_names` are in effect now.
    pub(super) fn note_sync_names(&self, names: NamesInEffect) {
        let mut memory = self.memory.lock();
        memory.commits.note_sync_names(names);
        // an observation that began before shows the names before
        memory.changed_at = boot_now();
    }

    /// Notes that `process` is a primary now, before the next observation says so.
    pub(super) fn note_promoted(&self, process: Option<PostgresProcess>, timeline: Timeline) {
        let promotion = self.promotion_to(timeline);
        self.memory.lock().role.note_promoted(process, promotion);
        self.forget_by_hand();
    }

    /// Returns `timeline`, and where the timeline before it ended.
    fn promotion_to(&self, timeline: Timeline) -> Option<(Timeline, Lsn)> {
        let history = self.postgres.history(timeline).ok().flatten()?;
        history.ancestors.last().map(|(_, lsn)| (timeline, *lsn))
    }

    /// Notes that a write through the standbys has succeeded.
    pub(super) fn note_written(&self) {
        let mut memory = self.memory.lock();
        memory.commits.note_written();
        memory.health.note_written(boot_now());
    }

    /// Notes that a checkpoint has prepared the switchover of `generation`.
    pub(super) fn note_checkpointed(&self, generation: Generation) {
        self.memory.lock().commits.note_checkpointed(generation);
    }

    /// Says whether the next orderly stop of this primary is to take lower settings into effect.
    pub(super) fn set_lowers_at_stop(&self, lowers: bool) {
        self.lowers_at_stop.store(lowers, Ordering::Relaxed);
    }

    pub(super) fn lowers_at_stop(&self) -> bool {
        self.lowers_at_stop.load(Ordering::Relaxed)
    }

    /// Notes a clean stop, with how many standbys streamed when it began.
    pub(super) fn note_stopped(&self, generation: Generation, position: WalPosition, standbys: usize) {
        let stop = CleanStop { generation, at: boot_now(), standbys };
        self.memory.lock().role.note_clean_stop(stop, position);
    }

    // ---- for the peer service ----

    pub(super) async fn checkpoint(&self) -> Result<(), PgError> {
        self.postgres.checkpoint(CHECKPOINT_LIMIT).await
    }

    /// Returns the history file of `timeline`; none where there is none.
    pub(super) fn history_file(&self, timeline: Timeline) -> Result<Option<Vec<u8>>, PgError> {
        let path = self.postgres.layout().wal_dir().join(crate::postgres::history::file_name(timeline));
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(PgError::File { action: "read", path, source }),
        }
    }

    /// Returns the major version of PostgreSQL; none on a node without a database.
    pub(super) fn major_version(&self) -> Option<u32> {
        Some(self.postgres.programs().major).filter(|major| *major > 0)
    }

    /// Returns how many bytes the databases take; none while PostgreSQL does not say.
    pub(super) async fn database_bytes(&self) -> Option<u64> {
        let sql = "select sum(pg_database_size(oid))::bigint from pg_database";
        let rows = self.postgres.run_sql("tell its size", sql, SQL_LIMIT).await.ok()?;
        rows.into_iter().flatten().flatten().next()?.parse().ok()
    }

    /// Lets exactly these members stream and rewind from this node, by their certificates.
    pub(super) fn admit_members(&self, members: &BTreeSet<NodeName>) -> Result<(), PgError> {
        self.postgres.write_access_rules(members)?;
        self.postgres.reload();
        Ok(())
    }
}

/// Returns `names` as PostgreSQL's settings have them.
pub(super) fn to_postgres(names: &SyncNames) -> PostgresNames {
    match names {
        SyncNames::Set(_) if Rules::in_force().broken(Mutation::CommitAlone) => PostgresNames::Empty,
        SyncNames::Set(set) => PostgresNames::of(set),
        SyncNames::Nobody => PostgresNames::Nobody,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::postgres::{Layout, PostgresSetup, Programs, SslPaths, StaticSettings};

    /// A database in `folder`, as a start of the daemon finds it; no PostgreSQL runs.
    pub(in crate::node) fn database(folder: &std::path::Path) -> Database {
        let file = |name: &str| folder.join(name);
        let settings = StaticSettings {
            port: 1,
            listen_addresses: Vec::new(),
            logical: false,
            ssl: SslPaths { certificate: file("crt"), key: file("key"), ca: file("ca"), passfile: None },
            wal_keep_mib: 1,
            slot_keep_mib: 1,
            local_user: "nobody".to_owned(),
            extra: std::collections::BTreeMap::new(),
        };
        let layout = Layout::new(folder);
        layout.prepare().unwrap();
        let programs = Programs { bin_dir: file("bin"), major: 15 };
        Database::new(Arc::new(Postgres::new(PostgresSetup { layout, programs, settings })), Arc::default())
    }
}
