//! Archives the primary's WAL to the backup target.
//!
//! The daemon does this itself instead of through `archive_command`, which leaves gaps: a standby marks the segments
//! that it receives as archived, minority writes run with archiving off, and a new setting reaches the nodes at
//! different times. It would also let a dead target delay a switchover, as PostgreSQL waits for its archiver when it
//! stops. Here, every node [keeps](super::retention) the WAL from the catalog's end on, and the node that holds the
//! lease archives the segments of its own history from there.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use hasup_backup::catalog::{DatabaseCatalog, WalHistory, format_utc};
use hasup_backup::engine::EngineError;
use hasup_backup::schedule::Failure;
use hasup_base::sys::optional;
use hasup_base::types::{Lsn, Timeline};
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_postgres::wal::archive::{self, PrimaryWal, WalMark};
use hasup_postgres::wal::position::segment_name;
use hasup_postgres::wal::timeline_history::history_file_name;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::catalog::CatalogWriter;
use super::peer::{self, BackupPeerRequest};
use super::records::BackupResults;
use super::target::OpenTarget;
use super::{now_ms, probe, retention};
use crate::api::error::{ApiError, ErrorCode};
use crate::node::cluster::Cluster;
use crate::node::cluster::errors::{format_error_chain, refusal_error};
use crate::node::cluster::in_place::InPlaceRestore;
use crate::node::database::LocalDatabase;

/// The interval at which complete segments are looked for.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for a query. Switching to a new segment writes up to a whole one.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of segments that are archived at once, which hides the latency of a remote target.
const PARALLEL_PUSHES: usize = 3;
/// The number of segments after which the catalog is updated during a long backlog.
const SEGMENTS_PER_UPDATE: u64 = 32;
/// The number of failed rounds in a row from which the failure is reported. One may be due to a switchover.
const FAILURES_REPORTED: u32 = 2;

/// The outcome of the latest round that began after a number of flush requests.
#[derive(Debug, Clone)]
struct FlushOutcome {
    requests: u64,
    result: Result<(), String>,
}

/// The WAL archiver of this node. It works only while the node is active.
pub(crate) struct WalArchiver {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    flush_requests: watch::Sender<u64>,
    flushed: watch::Sender<FlushOutcome>,
}

impl WalArchiver {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            flush_requests: watch::Sender::new(0),
            flushed: watch::Sender::new(FlushOutcome { requests: 0, result: Ok(()) }),
        }
    }

    /// Has the active node archive all WAL written so far. On success, this node's store shows that in the catalog.
    pub(crate) async fn flush(&self, limit: Duration) -> Result<(), ApiError> {
        if super::records::BackupSettings::enabled_in(&self.cluster.store.state())?.is_none() {
            return Err(refusal_error("Backups are not enabled, so no WAL is archived"));
        }
        match peer::other_active_node(&self.cluster)? {
            None => self.flush_here(limit).await?,
            Some(active) => peer::call(&self.cluster, active, &BackupPeerRequest::Flush { limit }, limit).await?,
        }
        self.cluster.store.read().await?;
        Ok(())
    }

    /// Waits until this node's archiver has archived all WAL written so far.
    pub(super) async fn flush_here(&self, limit: Duration) -> Result<(), ApiError> {
        let (mut flushed, mut number) = (self.flushed.subscribe(), 0);
        self.flush_requests.send_modify(|requests| {
            *requests += 1;
            number = *requests;
        });
        let outcome =
            async { flushed.wait_for(|outcome| outcome.requests >= number).await.map(|it| it.result.clone()) };
        let why = match timeout(limit, outcome).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(why))) => why,
            Ok(Err(_)) | Err(_) => format!("that did not finish within {} s", limit.as_secs()),
        };
        Err(ApiError::new(ErrorCode::Unavailable, format!("could not archive the latest WAL: {why}")))
    }

    /// Archives WAL until the future is dropped, and keeps the store's record of a failure up to date.
    pub(super) async fn archive_continuously(&self, target: &OpenTarget, catalog: &CatalogWriter) {
        let mut session = ArchiveSession {
            archiver: self,
            target,
            catalog,
            followed: None,
            marks: VecDeque::new(),
            open_segment: None,
        };
        let (mut requests, mut failures) = (self.flush_requests.subscribe(), 0);
        loop {
            let number = *requests.borrow_and_update();
            let is_flush = number > self.flushed.borrow().requests;
            let mut result = session.archive_round(is_flush).await;
            if result.is_err() {
                // For an unmounted or unreachable target, this error is clearer than the engine's.
                result = probe::check_marker(&self.cluster, target).await.and(result);
            }
            failures = if result.is_ok() { 0 } else { failures + 1 };
            if failures == 0 || failures >= FAILURES_REPORTED {
                self.report(target, result.as_ref().err()).await;
            }
            self.flushed.send_replace(FlushOutcome { requests: number, result });
            let _elapsed =
                timeout(if failures < FAILURES_REPORTED { POLL_INTERVAL } else { RETRY_DELAY }, requests.changed())
                    .await;
        }
    }

    /// Records that archiving has started or stopped failing. A failed write is repeated after the next round.
    async fn report(&self, target: &OpenTarget, error: Option<&String>) {
        // An unreadable record cannot be updated, and has its own warning.
        let Ok(results) = BackupResults::of(&self.cluster.store.state(), &target.settings) else { return };
        let known = results.archive_failure;
        // Messages may differ in each attempt, so a changed one is written at most once a minute.
        let is_known = |known: &Failure| Some(&known.message) == error || now_ms().abs_diff(known.at_ms) < 60_000;
        if known.as_ref().map_or(error.is_none(), |known| error.is_some() && is_known(known)) {
            return;
        }
        match error {
            Some(error) => tracing::warn!(error, "WAL cannot be archived"),
            None => tracing::info!("WAL is archived again"),
        }
        let failure = error.map(|message| self.failure(message.clone()));
        let change = |results: &mut BackupResults| results.archive_failure.clone_from(&failure);
        let _retried = BackupResults::update(&self.cluster, &target.settings, None, change).await;
    }

    fn failure(&self, message: String) -> Failure {
        Failure { at_ms: now_ms(), node: self.cluster.local_node.name.to_string(), message }
    }
}

/// The archiver's state during one period as the active node.
struct ArchiveSession<'a> {
    archiver: &'a WalArchiver,
    target: &'a OpenTarget,
    catalog: &'a CatalogWriter,
    /// The primary's history, once its files are archived and the catalog follows it.
    followed: Option<WalHistory>,
    /// The commits of known time that are not archived yet, oldest first.
    marks: VecDeque<WalMark>,
    /// The number of the segment that is being written, and since when.
    open_segment: Option<(u64, Instant)>,
}

/// The reason why a segment was not archived.
enum PushError {
    /// PostgreSQL has removed the segment with this name.
    Missing(String),
    Failed(String),
}

impl ArchiveSession<'_> {
    /// Archives every complete segment. Completes the current one first if `is_flush` is set or it has become too old.
    async fn archive_round(&mut self, is_flush: bool) -> Result<(), String> {
        let postgres = &self.archiver.database.postgres;
        let primary_wal =
            async || archive::primary_wal(postgres, QUERY_TIMEOUT).await.map_err(|it| format_error_chain(&it));
        let mut wal = primary_wal().await?;
        if is_flush {
            // A backup follows, which is useless if a history file has vanished from the target.
            self.followed = None;
        }
        let history = self.follow(&wal).await?;
        // The backlog comes first, so that no mostly empty segments are added to it while the target is down.
        self.archive_segments(&history, &wal).await?;

        let segment = wal.flushed.0 / wal.segment_bytes;
        let opened_at = self.open_segment.filter(|(number, _)| *number == segment).map(|(_, since)| since);
        // A quarter of the delay is left for the upload.
        let age_max = Duration::from_secs(self.target.settings.policy.wal_delay_seconds.into()) * 3 / 4;
        let completes = is_flush || self.open_segment.is_none() || opened_at.is_some_and(|it| it.elapsed() >= age_max);
        if completes || opened_at.is_none() {
            let started = Instant::now();
            let mark = archive::write_mark(postgres, completes, QUERY_TIMEOUT).await;
            self.marks.push_back(mark.map_err(|error| format_error_chain(&error))?);
            wal = primary_wal().await?;
            self.open_segment = Some((wal.flushed.0 / wal.segment_bytes, started));
            self.archive_segments(&history, &wal).await?;
        }
        Ok(())
    }

    /// Archives the primary's timeline history and makes the catalog follow it, unless that is done.
    async fn follow(&mut self, wal: &PrimaryWal) -> Result<WalHistory, String> {
        if let Some(history) = self.followed.as_ref().filter(|history| history.timeline == wal.timeline) {
            return Ok(history.clone());
        }
        let postgres = &self.archiver.database.postgres;
        let (history, major) = (retention::read_history(postgres, wal.timeline)?, postgres.programs().major);
        self.catalog.load(DatabaseCatalog::new(major, wal.segment_bytes)).await?;
        self.archive_history_files(&history, major).await.map_err(|error| error.to_string())?;
        let state = self.archiver.cluster.store.state();
        // The first event of a generation is its assignment, by which time the former database has stopped.
        let promoted = state.assignment.as_ref().map(|assignment| assignment.promoted);
        let assigned_at = state.events.iter().find(|it| Some(it.event.generation) == promoted).map(|it| it.event.at_ms);
        // The id of an in-place restore is the time of its request, in seconds.
        let restored_at =
            InPlaceRestore::of(&state).map_err(|error| error.to_string())?.map_or(0, |restore| restore.committed);
        let follow = |catalog: &mut DatabaseCatalog| {
            let is_rollback = catalog.spans.last().is_some_and(|span| restored_at >= span.from_ms / 1000);
            if !catalog.follow(&history, is_rollback.then(|| assigned_at.unwrap_or_else(now_ms))) {
                catalog.start_span(&history, wal.flushed, now_ms());
            }
        };
        self.catalog.update(follow).await?;
        Ok(self.followed.insert(history).clone())
    }

    /// Archives the history files that the archive lacks. They include the placeholders for unused timeline numbers,
    /// without which a restore by hand would not find the latest timeline.
    async fn archive_history_files(&self, history: &WalHistory, major: u32) -> Result<(), EngineError> {
        let archived = self.target.engine.archived_histories(major).await?;
        let wal_dir = self.archiver.database.postgres.layout().wal_dir();
        let timelines = (2..=history.timeline.0).map(Timeline);
        // The current history is always compared, so that two databases with the same timeline number are noticed.
        let is_needed =
            |timeline: &Timeline| *timeline == history.timeline || !archived.contains(&history_file_name(*timeline));
        let paths: Vec<PathBuf> = timelines.filter(is_needed).map(|it| wal_dir.join(history_file_name(it))).collect();
        // Archiving a file that cannot be inspected fails with the reason.
        for path in paths.iter().filter(|path| optional::exists(path).unwrap_or(true)) {
            self.target.engine.archive(path).await?;
        }
        Ok(())
    }

    /// Archives the segments from the catalog's end up to the last complete one.
    async fn archive_segments(&mut self, history: &WalHistory, wal: &PrimaryWal) -> Result<(), String> {
        loop {
            let catalog = self.catalog.get().await;
            let start = catalog.and_then(|it| Some(it.spans.last()?.end)).ok_or("the catalog has no WAL")?;
            let count = (wal.flushed.0.saturating_sub(start.0) / wal.segment_bytes).min(SEGMENTS_PER_UPDATE);
            if count == 0 {
                return Ok(());
            }
            let (end, error) = self.push_segments(history, start, count, wal.segment_bytes).await;
            if end > start {
                let until_ms = self.marks.iter().filter(|mark| mark.lsn <= end).map(|mark| mark.at_ms).max();
                let extend = |catalog: &mut DatabaseCatalog| {
                    if let Some(span) = catalog.spans.last_mut() {
                        (span.end, span.until_ms) = (end, until_ms.unwrap_or(span.until_ms));
                    }
                };
                self.catalog.update(extend).await?;
                self.marks.retain(|mark| mark.lsn > end);
            }
            match error {
                None => {}
                Some(PushError::Failed(message)) => return Err(message),
                Some(PushError::Missing(name)) => return self.skip_gap(history, wal, &name).await,
            }
        }
    }

    /// Archives `count` segments from `start` on. Returns the end of those that were archived without a hole.
    async fn push_segments(&self, history: &WalHistory, start: Lsn, count: u64, size: u64) -> (Lsn, Option<PushError>) {
        let starts = (0..count).map(|number| Lsn(start.0 + number * size));
        let mut pushes = stream::iter(starts).map(|at| self.push_segment(history, at, size)).buffered(PARALLEL_PUSHES);
        let mut end = start;
        while let Some(pushed) = pushes.next().await {
            if let Err(error) = pushed {
                return (end, Some(error));
            }
            end.0 += size;
        }
        (end, None)
    }

    async fn push_segment(&self, history: &WalHistory, start: Lsn, size: u64) -> Result<(), PushError> {
        // The segment in which a timeline starts also has the WAL of its ancestors.
        let timeline = history.timeline_before(Lsn(start.0 + size));
        let name = segment_name(timeline, start, size);
        let path = self.archiver.database.postgres.layout().wal_dir().join(&name);
        let require_file = || match path.try_exists() {
            Ok(true) => Ok(()),
            Ok(false) => Err(PushError::Missing(name.clone())),
            Err(error) => Err(PushError::Failed(format!("{}: {error}", path.display()))),
        };
        require_file()?;
        let pushed = self.target.engine.archive(&path).await;
        // If the slot was lost meanwhile, PostgreSQL may have recycled the file while it was read.
        require_file()?;
        match pushed {
            // The former primary archived this segment. A standby's copy can differ in its unused tail.
            Err(EngineError::Duplicate { .. }) if timeline != history.timeline => Ok(()),
            pushed => pushed.map_err(|error| PushError::Failed(error.to_string())),
        }
    }

    /// Records that WAL was lost, and continues the archive at the current segment. The schedule then starts a full
    /// backup.
    async fn skip_gap(&mut self, history: &WalHistory, wal: &PrimaryWal, missing: &str) -> Result<(), String> {
        let (cluster, settings) = (&self.archiver.cluster, &self.target.settings);
        let until_ms = self.catalog.get().await.and_then(|it| it.ranges().last().map(|range| range.until_ms));
        let since = until_ms.map(|until_ms| format!(" after {}", format_utc(until_ms))).unwrap_or_default();
        let message = format!("the WAL archive has a gap{since}: WAL was removed before it could be archived");
        let known = BackupResults::of(&cluster.store.state(), settings).map_err(|error| error.to_string())?.gap;
        // Without an earlier backup, nothing is lost.
        if until_ms.is_some() && known.is_none_or(|known| known.message != message) {
            tracing::warn!(segment = missing, "{message}");
            let facts = vec![message.clone(), format!("{} no longer has {missing}", cluster.local_node.name)];
            let why = DecisionExplanation {
                facts,
                rule: "a gap in the archive".to_owned(),
                step: "a full backup starts".to_owned(),
            };
            let event = cluster.new_history_event(EventKind::Backup, cluster.current_generation(), why);
            let gap = self.archiver.failure(message);
            let record = |results: &mut BackupResults| results.gap = Some(gap.clone());
            BackupResults::update(cluster, settings, Some(event), record).await.map_err(|error| error.message)?;
        }
        self.catalog.update(|catalog| catalog.start_span(history, wal.flushed, now_ms())).await.map(drop)
    }
}
