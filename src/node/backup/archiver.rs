//! Archives the primary's WAL to the backup target.
//!
//! The daemon does this itself instead of through `archive_command`, which leaves gaps: a standby marks the segments
//! that it receives as archived, minority writes run with archiving off, and a new setting reaches the nodes at
//! different times. It would also let a dead target delay a switchover, as PostgreSQL waits for its archiver when it
//! stops. Here, every node [keeps](super::retention) the WAL from the catalog's end on, and the node that holds the
//! lease archives the segments of its own history from there.
//!
//! The archiver also reads the commit times in each segment, and the catalog records where they are in order. A restore
//! to a time would otherwise have to download the whole archive to rule out that a clock was set back. Watching the
//! clock itself would miss a short fault, and any while the archiver is not running.

pub(super) mod shutdown;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_backup::catalog::{DatabaseCatalog, Stanza, WalHistory, format_utc};
use hasup_backup::engine::{Engine, EngineError};
use hasup_backup::inventory::{self, ArchiveListing};
use hasup_backup::schedule::Failure;
use hasup_backup::storage::StorageError;
use hasup_backup::target::TargetMarker;
use hasup_base::gate::Gate;
use hasup_base::sys::optional;
use hasup_base::types::{Lsn, Timeline};
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_postgres::offline_recovery::read_commit_times;
use hasup_postgres::wal::archive::{self, PrimaryWal, WalMark};
use hasup_postgres::wal::position::segment_name;
use hasup_postgres::wal::timeline_history::history_file_name;
use hasup_restore::catalog::{RebuildError, rebuild};
use hasup_store::tables::{UnreadableRecord, releases};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::catalog::{CatalogCopies, CatalogError, CatalogWriter};
use super::continuity::{self, Break, Continuity, ContinuityError, OwnWal};
use super::peer::{self, BackupPeerRequest};
use super::records::{BackupResults, CatalogRecord, current_upgrade_id};
use super::target::OpenTarget;
use super::{now_ms, probe, requests, retention};
use crate::cluster::Cluster;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::latest_restore;
use crate::cluster::site::site_of;
use crate::database::LocalDatabase;

/// The interval at which complete segments are looked for.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for a query. Switching to a new segment writes up to a whole one.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time within which PostgreSQL writes an asynchronous commit to disk: three times the default `wal_writer_delay`.
const WAL_WRITER_DELAY: Duration = Duration::from_millis(600);
/// The number of segments that are archived at once, which hides the latency of a remote target.
const PARALLEL_PUSHES: usize = 3;
/// The number of segments after which the catalog is updated during a long backlog.
const SEGMENTS_PER_UPDATE: u64 = 32;
/// The number of failed rounds in a row from which the failure is reported. One may be due to a switchover.
const FAILURES_REPORTED: u32 = 2;
/// The time beyond the configured delay within which a running copy of this cluster would extend the archive.
const OTHER_WRITER_MARGIN_MS: u64 = 10_000;
/// The first format of a target with more than one stanza. Earlier releases would restore the abandoned one.
const STANZAS_FORMAT: u32 = 2;

/// The reason why the archiver cannot start to add the primary's WAL to the target.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Continuity(#[from] ContinuityError),
    #[error("the target has lost its catalog, which cannot be rebuilt")]
    Rebuild(#[from] RebuildError),
    #[error(transparent)]
    Record(#[from] UnreadableRecord),
    #[error("the target is not mounted, or is not this cluster's")]
    NoMarker,
    #[error(
        "{0}, and was extended a moment ago. If the machines were put back to snapshots, archiving continues by \
         itself. If a copy of this cluster is running, give the copy another target with `hasup backup enable`"
    )]
    OtherWriter(Break),
    #[error("{0}. Upgrade all nodes, so that the archive can continue beside it, or enable backups to a new target")]
    OldMember(Break),
}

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
    /// Whether the next round compares the archive with the primary again.
    must_recheck: AtomicBool,
}

impl WalArchiver {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            flush_requests: watch::Sender::new(0),
            flushed: watch::Sender::new(FlushOutcome { requests: 0, result: Ok(()) }),
            must_recheck: AtomicBool::new(false),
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

    /// Like [`Self::flush_here`], but first compares the archive with the primary again, and replaces what a backup
    /// needs besides WAL: the stanza and the history files.
    pub(super) async fn recheck_and_flush(&self, limit: Duration) -> Result<(), ApiError> {
        self.must_recheck.store(true, Ordering::SeqCst);
        self.flush_here(limit).await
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
        let mut session = ArchiveSession::new(self, target, catalog);
        let (mut requests, mut failures) = (self.flush_requests.subscribe(), 0);
        loop {
            let number = *requests.borrow_and_update();
            let is_flush = number > self.flushed.borrow().requests;
            let mut result = session.archive_round(is_flush).await;
            if result.is_err() {
                session.followed = None;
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

/// The times of all commits in a segment, in Unix milliseconds, or `None` if they could not be read.
type CommitTimes = Option<Vec<u64>>;

/// The reason why a segment was not archived.
enum PushError {
    /// PostgreSQL has removed the segment with this name.
    Missing(String),
    Failed(String),
}

impl<'a> ArchiveSession<'a> {
    fn new(archiver: &'a WalArchiver, target: &'a OpenTarget, catalog: &'a CatalogWriter) -> Self {
        Self { archiver, target, catalog, followed: None, marks: VecDeque::new(), open_segment: None }
    }

    /// Archives every complete segment. Completes the current one first if `is_flush` is set or it has become too old.
    async fn archive_round(&mut self, is_flush: bool) -> Result<(), String> {
        let postgres = &self.archiver.database.postgres;
        let primary_wal =
            async || archive::primary_wal(postgres, QUERY_TIMEOUT).await.map_err(|it| format_error_chain(&it));
        let mut wal = primary_wal().await?;
        if self.archiver.must_recheck.swap(false, Ordering::SeqCst) {
            self.followed = None;
        }
        let followed = self.follow(&wal).await;
        if followed.is_err() {
            let _retried = self.report_gap_without_target(&wal).await;
        }
        let history = followed?;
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

    /// Returns the primary's history, once the archive is ready for its WAL.
    async fn follow(&mut self, wal: &PrimaryWal) -> Result<WalHistory, String> {
        if let Some(history) = self.followed.as_ref().filter(|history| history.timeline == wal.timeline) {
            return Ok(history.clone());
        }
        let history = retention::read_history(&self.archiver.database.postgres, wal.timeline)?;
        self.prepare_archive(&history, wal).await.map_err(|error| format_error_chain(&error))?;
        Ok(self.followed.insert(history).clone())
    }

    /// Compares the archive with the primary, makes the catalog follow `history`, and archives its files.
    async fn prepare_archive(&self, history: &WalHistory, wal: &PrimaryWal) -> Result<(), FollowError> {
        let (OpenTarget { storage, engine, .. }, postgres) = (self.target, &self.archiver.database.postgres);
        let mut locked = self.catalog.lock().await;
        let listing = ArchiveListing::read(storage).await?;
        // This comes second, so that WAL of a successor in the listing is never taken for an abandoned history.
        let copies = locked.read_copies().await?;
        let major = postgres.programs().major;
        let upgrade_id = current_upgrade_id(&self.archiver.cluster.store.state())?;
        let mut catalog = match copies.newest() {
            Some(catalog) => catalog.clone(),
            None => rebuild(storage, engine, &listing, postgres.programs())
                .await?
                .unwrap_or_else(|| DatabaseCatalog { upgrade_id, ..DatabaseCatalog::new(major, wal.segment_bytes) }),
        };
        let own = OwnWal { history, end: wal, directory: &postgres.layout().wal_dir() };
        let mut continuity = if catalog.upgrade_id != upgrade_id || catalog.postgres_major != major {
            Continuity::Broken(Break::Upgraded(major))
        } else if self.has_followed_other_site_since(&catalog) {
            Continuity::Broken(Break::WrittenElsewhere)
        } else if catalog.spans.last().is_some_and(|span| span.is_continued_after_shutdown(history)) {
            Continuity::Broken(Break::ContinuedAfterShutdown)
        } else if self.is_restored_from_former_stanza(&catalog)? {
            Continuity::Broken(Break::RestoredFromFormerStanza)
        } else {
            continuity::check(self.target, &catalog, &copies, &listing, &own).await?
        };
        if continuity == Continuity::Empty {
            locked.set(Some(catalog.clone()));
            match self.create_stanza(catalog.stanza(), &listing).await {
                // Only the files were deleted, and the engine refuses their empty directories.
                Err(FollowError::Engine(EngineError::NotEmpty { .. })) => {
                    continuity = Continuity::Broken(Break::LostInfo);
                }
                created => created?,
            }
        }
        if let Continuity::Broken(found) = &continuity {
            locked.set(None);
            self.allow_new_stanza(found, &catalog, &copies).await?;
            let stanza = Stanza(listing.0.keys().fold(catalog.stanza(), |a, b| a.max(*b)).0 + 1);
            catalog.upgrade_id = upgrade_id;
            catalog.set_major(major);
            catalog.start_span_in(stanza, history, wal.flushed, now_ms());
            let reason = match found {
                Break::LostInfo
                | Break::RestoredFromFormerStanza
                | Break::Upgraded(_)
                | Break::WrittenElsewhere
                | Break::ContinuedAfterShutdown => found.to_string(),
                Break::LaterStanza
                | Break::LaterTimeline(_)
                | Break::OtherHistory(_)
                | Break::UnrecordedFork
                | Break::OtherSegment(_)
                | Break::UnknownSegment(_) => format!("{found}. The machines may have been put back to snapshots"),
            };
            // The schedule starts a full backup in any stanza without one. That is no repair if it was planned.
            let is_planned = matches!(found, Break::Upgraded(_) | Break::WrittenElsewhere);
            catalog.repair = (!is_planned).then(|| reason.clone());
            // Recorded before it is created, so that a failure from here on does not start yet another stanza.
            catalog = locked.write(catalog).await?;
            if is_planned {
                tracing::info!(stanza = stanza.name(), "{reason}");
                self.end_backup_retry_delay().await;
            } else {
                tracing::warn!(stanza = stanza.name(), "{reason}");
            }
            let step = format!("a full backup starts the stanza {}, and the former one stays", stanza.name());
            let rule = "the archive cannot be continued".to_owned();
            let why = DecisionExplanation { facts: vec![reason], rule, step };
            let cluster = &self.archiver.cluster;
            let event = cluster.new_history_event(EventKind::Backup, cluster.current_generation(), why);
            cluster.record_event(event, !is_planned);
        }
        // A full target fails the writes below, and must still be able to expire backups.
        locked.set(Some(catalog.clone()));
        let (stanza, engine) = (catalog.stanza(), engine.in_stanza(catalog.stanza()));
        if matches!(continuity, Continuity::Broken(_)) {
            self.create_stanza(stanza, &listing).await?;
        } else if continuity == Continuity::Empty && catalog.current_backups().next().is_some() {
            catalog.backups.iter_mut().filter(|it| it.stanza == stanza).for_each(|it| it.is_damaged = true);
            catalog.repair = Some("the target has lost all backups and WAL of the database".to_owned());
        }
        self.archive_history_files(&engine, history, |timeline| listing.has_history(stanza, timeline)).await?;
        let rolled_back_until_ms = self.rolled_back_until_ms(&catalog, &copies)?;
        if !catalog.follow(history, rolled_back_until_ms) {
            catalog.start_span(history, wal.flushed, now_ms());
        }
        locked.write(catalog).await?;
        Ok(())
    }

    /// Requests a full backup if the schedule would otherwise wait because the last one has failed.
    async fn end_backup_retry_delay(&self) {
        let cluster = &self.archiver.cluster;
        let settings = &self.target.settings;
        if BackupResults::of(&cluster.store.state(), settings).is_ok_and(|results| results.runs.failure.is_some()) {
            let _retried_by_the_schedule = requests::request_run(cluster, settings, true, None).await;
        }
    }

    /// Creates `stanza`, of which `listing` shows no WAL and which has no backups.
    async fn create_stanza(&self, stanza: Stanza, listing: &ArchiveListing) -> Result<(), FollowError> {
        self.read_marker().await?;
        if listing.0.get(&stanza).is_some_and(|archive| archive.has_info) {
            inventory::remove_archive_info(&self.target.storage, stanza).await?;
        }
        Ok(self.target.engine.in_stanza(stanza).prepare_target().await?)
    }

    /// Returns whether this site has followed the other of its pair since the end of the archive. It has kept no WAL for
    /// the archive meanwhile, and the archive may end on a timeline that a forced promotion has abandoned.
    fn has_followed_other_site_since(&self, catalog: &DatabaseCatalog) -> bool {
        let first_own = site_of(&self.archiver.cluster.store.state()).and_then(|site| site.first_own_timeline);
        first_own.zip(catalog.spans.last()).is_some_and(|(first_own, span)| span.history.timeline < first_own)
    }

    /// Returns whether an in-place restore has brought back another stanza's history since the current one began. Its
    /// timelines may have the numbers of the current one's, and the WAL that would tell them apart is not on this node.
    fn is_restored_from_former_stanza(&self, catalog: &DatabaseCatalog) -> Result<bool, UnreadableRecord> {
        let restore = latest_restore(&self.archiver.cluster.store.state())?.filter(|it| it.id == it.committed);
        let first = catalog.spans.iter().find(|span| span.stanza == catalog.stanza());
        Ok(restore.zip(first).is_some_and(|(restore, first)| {
            restore.plan.backup.stanza != first.stanza && restore.committed >= first.from_ms / 1000
        }))
    }

    async fn read_marker(&self) -> Result<TargetMarker, FollowError> {
        let marker = self.target.storage.read_marker().await?;
        marker.filter(|marker| probe::check_owner(&self.archiver.cluster, marker).is_ok()).ok_or(FollowError::NoMarker)
    }

    /// Fails unless the archive may leave the stanza in which `found` was found. Raises the target's format.
    async fn allow_new_stanza(
        &self,
        found: &Break,
        catalog: &DatabaseCatalog,
        copies: &CatalogCopies,
    ) -> Result<(), FollowError> {
        // Two copies of one cluster would take turns in starting stanzas.
        let quiet_ms = u64::from(self.target.settings.policy.wal_delay_seconds) * 1000 + OTHER_WRITER_MARGIN_MS;
        let is_fresh = catalog.spans.last().is_some_and(|span| now_ms().abs_diff(span.until_ms) < quiet_ms);
        if copies.target_lead() > 0 && is_fresh {
            return Err(FollowError::OtherWriter(found.clone()));
        }
        if !releases::all_members_support(&self.archiver.cluster.store.state(), Gate::BackupStanzas) {
            return Err(FollowError::OldMember(found.clone()));
        }
        let marker = self.read_marker().await?;
        let format = marker.format.max(STANZAS_FORMAT);
        Ok(self.target.storage.create_marker(&TargetMarker { format, ..marker }).await?)
    }

    /// Returns a time at which the primary's history was in effect, if it may lack commits that were acknowledged
    /// before that time.
    fn rolled_back_until_ms(
        &self,
        catalog: &DatabaseCatalog,
        copies: &CatalogCopies,
    ) -> Result<Option<u64>, UnreadableRecord> {
        let state = self.archiver.cluster.store.state();
        // The first event of a generation is its assignment, by which time the former database has stopped.
        let promoted = state.assignment.as_ref().map(|assignment| assignment.promoted);
        let assigned_at = state.events.iter().find(|it| Some(it.event.generation) == promoted).map(|it| it.event.at_ms);
        // The id of an in-place restore is the time of its request, in seconds.
        let restored_at = latest_restore(&state)?.map_or(0, |restore| restore.committed);
        let is_restored = catalog.spans.last().is_some_and(|span| restored_at >= span.from_ms / 1000);
        Ok((is_restored || copies.target_lead() > 0).then(|| assigned_at.unwrap_or_else(now_ms)))
    }

    /// Archives the history files that the archive lacks, and never replaces one. They include the placeholders for
    /// unused timeline numbers, without which a restore by hand would not find the latest timeline.
    async fn archive_history_files(
        &self,
        engine: &Engine,
        history: &WalHistory,
        is_archived: impl Fn(Timeline) -> bool,
    ) -> Result<(), EngineError> {
        let wal_dir = self.archiver.database.postgres.layout().wal_dir();
        for timeline in (2..=history.timeline.0).map(Timeline) {
            let path = wal_dir.join(history_file_name(timeline));
            // Archiving a file that cannot be inspected fails with the reason.
            if !is_archived(timeline) && optional::exists(&path).unwrap_or(true) {
                engine.archive(&path).await?;
            }
        }
        Ok(())
    }

    /// Archives the segments from the catalog's end up to the last complete one.
    async fn archive_segments(&mut self, history: &WalHistory, wal: &PrimaryWal) -> Result<(), String> {
        loop {
            let catalog = self.catalog.get().await.map_err(|error| error.to_string())?;
            let start = catalog.spans.last().map(|span| span.end).ok_or("the catalog has no WAL")?;
            let count = (wal.flushed.0.saturating_sub(start.0) / wal.segment_bytes).min(SEGMENTS_PER_UPDATE);
            if count == 0 {
                return Ok(());
            }
            let engine = self.target.engine.in_stanza(catalog.stanza());
            let (segments, error) = self.push_segments(&engine, history, start, count, wal.segment_bytes).await;
            let end = Lsn(start.0 + segments.len() as u64 * wal.segment_bytes);
            if end > start {
                let until_ms = self.marks.iter().filter(|mark| mark.lsn <= end).map(|mark| mark.at_ms).next_back();
                let extend = |catalog: &mut DatabaseCatalog| {
                    if let Some(span) = catalog.spans.last_mut().filter(|span| span.end == start) {
                        for times in &segments {
                            span.add_segment(wal.segment_bytes, times.as_deref());
                        }
                        span.extend_until(until_ms.unwrap_or(span.until_ms));
                    }
                };
                self.catalog.update(extend).await.map_err(|error| error.to_string())?;
                self.marks.retain(|mark| mark.lsn > end);
            }
            match error {
                None => {}
                Some(PushError::Failed(message)) => return Err(message),
                Some(PushError::Missing(name)) => return self.skip_gap(history, wal, &name).await,
            }
        }
    }

    /// Archives `count` segments from `start` on. Returns the commit times of those before the first failure.
    async fn push_segments(
        &self,
        engine: &Engine,
        history: &WalHistory,
        start: Lsn,
        count: u64,
        size: u64,
    ) -> (Vec<CommitTimes>, Option<PushError>) {
        let starts = (0..count).map(|number| Lsn(start.0 + number * size));
        let push = |at| async move {
            self.push_segment(engine, history, at, size).await?;
            Ok::<_, PushError>(self.commit_times(history, at, size).await)
        };
        let mut pushes = stream::iter(starts).map(push).buffered(PARALLEL_PUSHES);
        let mut segments = Vec::new();
        while let Some(pushed) = pushes.next().await {
            match pushed {
                Ok(times) => segments.push(times),
                Err(error) => return (segments, Some(error)),
            }
        }
        (segments, None)
    }

    /// Reads the commit times in the segment at `start`. A failure does not stop archiving, as a restore then reads
    /// that segment itself.
    async fn commit_times(&self, history: &WalHistory, start: Lsn, size: u64) -> CommitTimes {
        let read = || {
            let wal_dir = self.archiver.database.postgres.layout().wal_dir();
            let timelines = [2, 1].map(|count| history.timeline_before(Lsn(start.0 + count * size))).to_vec();
            tokio::task::spawn_blocking(move || read_commit_times(&wal_dir, timelines, start, size))
        };
        let mut result = read().await;
        // The last record may continue in the next segment, on a page that is not written yet.
        if matches!(result, Ok(Ok(None))) {
            sleep(WAL_WRITER_DELAY).await;
            result = read().await;
        }
        result.unwrap_or_else(|error| Err(error.into())).unwrap_or_else(|error| {
            tracing::warn!(%error, %start, "the commit times of an archived WAL segment cannot be read");
            None
        })
    }

    async fn push_segment(
        &self,
        engine: &Engine,
        history: &WalHistory,
        start: Lsn,
        size: u64,
    ) -> Result<(), PushError> {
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
        let pushed = engine.archive(&path).await;
        // If the slot was lost meanwhile, PostgreSQL may have recycled the file while it was read.
        require_file()?;
        match pushed {
            // The former primary archived this segment, as `continuity` has shown. A standby's copy can differ in its
            // unused tail.
            Err(EngineError::Duplicate { .. }) if timeline != history.timeline => Ok(()),
            pushed => pushed.map_err(|error| PushError::Failed(error.to_string())),
        }
    }

    /// Records that WAL was lost, and continues the archive at the current segment. The schedule then starts a full
    /// backup.
    async fn skip_gap(&mut self, history: &WalHistory, wal: &PrimaryWal, missing: &str) -> Result<(), String> {
        let until_ms = self.catalog.get().await.ok().and_then(|it| it.ranges().last().map(|range| range.until_ms));
        self.report_gap(until_ms, missing).await?;
        let started = self.catalog.update(|catalog| catalog.start_span(history, wal.flushed, now_ms())).await;
        started.map(drop).map_err(|error| error.to_string())
    }

    /// Reports a gap if the next segment to archive is gone, by the store's catalog, as the target may be down.
    async fn report_gap_without_target(&self, wal: &PrimaryWal) -> Result<(), String> {
        let (postgres, size) = (&self.archiver.database.postgres, wal.segment_bytes);
        let stored = CatalogRecord::of_current_database(&self.archiver.cluster.store.state(), &self.target.settings);
        let Some(catalog) = stored.map_err(|error| error.to_string())? else { return Ok(()) };
        let history = retention::read_history(postgres, wal.timeline)?;
        let Some(start) = catalog.next_segment(&history).filter(|it| it.0 + size <= wal.flushed.0) else {
            return Ok(());
        };
        let name = segment_name(history.timeline_before(Lsn(start.0 + size)), start, size);
        if optional::exists(postgres.layout().wal_dir().join(&name)).map_err(|error| error.to_string())? {
            return Ok(());
        }
        self.report_gap(catalog.ranges().last().map(|range| range.until_ms), &name).await
    }

    /// Records once that the segment `missing` is lost, and that the archive ends at `until_ms`.
    async fn report_gap(&self, until_ms: Option<u64>, missing: &str) -> Result<(), String> {
        let (cluster, settings) = (&self.archiver.cluster, &self.target.settings);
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
        Ok(())
    }
}
