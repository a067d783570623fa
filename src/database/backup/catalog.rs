//! The catalog of a target's database backups and archived WAL, and what can be restored from them. Pure.
//!
//! The archive is described as spans. A span is an unbroken sequence of WAL segments along one timeline history, and
//! covers a period of time. A failover continues a span. A new one starts if WAL was lost before it was archived, or if
//! the database continues from an earlier point than the archive's end, as after an in-place restore. The earlier span
//! then stays restorable on its own timeline.
//!
//! If the database continues in a way whose WAL could have the names of archived WAL, as after all machines were put
//! back to snapshots, the archive continues in a new [`Stanza`]. So it does after a major upgrade and its roll-back.

mod expiry;
mod inspection;
mod plan;

use std::collections::BTreeSet;

use hasup_base::types::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

pub use self::expiry::{Expiry, plan_expiry, retention_cutoff_ms};
pub use self::inspection::{ChecksumReport, ExpectedExpiry, record_inspection};
pub use self::plan::{OtherSpan, PlanError, RestoreChoice, RestoreFault, RestorePlan, WalPoint};

/// The key of the catalog in the target, as JSON.
pub const CATALOG_KEY: &str = "database.json";

/// The smallest step back in the catalog's times that shows a wrong clock. The end of a backup is rounded up.
pub(crate) const CLOCK_STEP_MS_MIN: u64 = 2000;
/// The smallest step back between commit times that ends an ordered run. Concurrent commits may be out of order by less.
/// The search for a restore's time relies on this limit.
const DISORDER_MS: u64 = 10_000;
/// The most ordered runs that a span records, which keeps the store's records small. A restore reads the WAL of others.
const ORDERED_RUNS_MAX: usize = 64;

/// The database backups and the archived WAL in a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseCatalog {
    /// PostgreSQL's major version in the current stanza.
    pub postgres_major: u32,
    /// The size of a WAL segment.
    pub segment_bytes: u64,
    /// The completed backups, oldest first.
    pub backups: Vec<DatabaseBackup>,
    /// The spans of archived WAL, oldest first. The last one is being extended.
    pub spans: Vec<ArchiveSpan>,
    /// The number of times that the catalog was written. Releases before 0.16.0 reset it to 0.
    #[serde(default)]
    pub revision: u64,
    /// The time of the last complete listing of the target, in Unix milliseconds.
    #[serde(default)]
    pub listed_at_ms: Option<u64>,
    /// The damage that the backups and spans are marked with.
    #[serde(default)]
    pub checksums: ChecksumReport,
    /// The reason why a new full backup is needed, until one is complete.
    #[serde(default)]
    pub repair: Option<String>,
    /// The id of the latest major upgrade or roll-back before the start of the current stanza, or 0. Since 0.24.0, like
    /// the following field.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub upgrade_id: u64,
    /// PostgreSQL's major version in each stanza that has ended before the version last changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_majors: Vec<(Stanza, u32)>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Whether a backup stands alone or holds only the changes since the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupKind {
    Incremental,
    Full,
}

impl BackupKind {
    /// Returns the name that operators see.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Incremental => "incremental",
            Self::Full => "full",
        }
    }
}

/// A completed base backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseBackup {
    /// The engine's name for the backup.
    pub label: String,
    pub kind: BackupKind,
    /// The start, in Unix milliseconds.
    pub started_at_ms: u64,
    /// A time just after the end, in Unix milliseconds. The backup can be restored to this or a later time.
    pub finished_at_ms: u64,
    pub timeline: Timeline,
    /// The LSN from which the backup needs WAL.
    pub start_lsn: Lsn,
    /// The LSN up to which the backup needs WAL.
    pub stop_lsn: Lsn,
    /// The size of the restored database.
    pub database_bytes: u64,
    /// The bytes that this backup added to the target.
    pub stored_bytes: u64,
    /// Whether data pages with a wrong checksum were found.
    pub has_page_errors: bool,
    #[serde(default)]
    pub stanza: Stanza,
    /// Whether an inspection has found a file that the backup needs to be missing or damaged.
    #[serde(default)]
    pub is_damaged: bool,
}

/// A separate set of backups and archived WAL in the engine's repository, counted from 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stanza(pub u32);

impl Stanza {
    pub fn is_first(self) -> bool {
        self.0 == 0
    }

    /// Returns the engine's name for the stanza: `hasup`, `hasup-2`, `hasup-3` and so on.
    pub fn name(self) -> String {
        if self.is_first() { "hasup".to_owned() } else { format!("hasup-{}", u64::from(self.0) + 1) }
    }

    /// Returns the stanza with the engine's name `name`, or `None` if that is not one of hasup's.
    pub fn from_name(name: &str) -> Option<Self> {
        let number = name.strip_prefix("hasup-").map_or(Some(1), |number| number.parse::<u32>().ok())?;
        Some(Self(number.checked_sub(1)?)).filter(|stanza| stanza.name() == name)
    }
}

impl DatabaseBackup {
    /// Returns whether both values describe one backup, perhaps in different conditions.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.stanza, &self.label) == (other.stanza, &other.label)
    }
}

/// A PostgreSQL timeline with its ancestors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalHistory {
    pub timeline: Timeline,
    /// The ancestor timelines, oldest first, each with the LSN at which this history leaves it.
    pub ancestors: Vec<(Timeline, Lsn)>,
}

impl WalHistory {
    /// Returns the timeline that wrote the last byte before `lsn`.
    pub fn timeline_before(&self, lsn: Lsn) -> Timeline {
        self.ancestors.iter().find(|(_, end)| lsn <= *end).map_or(self.timeline, |(timeline, _)| *timeline)
    }

    fn ranges(&self) -> impl Iterator<Item = (Timeline, Lsn)> {
        self.ancestors.iter().copied().chain([(self.timeline, Lsn(u64::MAX))])
    }

    /// Returns the LSN up to which both histories have the same WAL. A timeline number is never used twice (L13).
    fn common_end(&self, other: &Self) -> Option<Lsn> {
        let shared = |(timeline, end): (Timeline, Lsn)| Some(other.ranges().find(|it| it.0 == timeline)?.1.min(end));
        self.ranges().filter_map(shared).max()
    }
}

/// An unbroken sequence of archived WAL segments along one history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveSpan {
    /// The history, without the ancestors that end before `start`.
    pub history: WalHistory,
    /// The start of the first segment.
    pub start: Lsn,
    /// The end of the last segment.
    pub end: Lsn,
    /// The time from which the database followed this history, in Unix milliseconds.
    pub from_ms: u64,
    /// The latest time after which the span is known to have a commit, in Unix milliseconds.
    pub until_ms: u64,
    /// The start and the end of each run of segments that are missing or damaged in the target, in order.
    #[serde(default)]
    pub holes: Vec<(Lsn, Lsn)>,
    #[serde(default)]
    pub stanza: Stanza,
    /// The lowest time to which the clock is known to have gone back, and the highest from which it has.
    /// Since 0.24.0. An earlier release drops it, and may then refuse times between the two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_back_ms: Option<(u64, u64)>,
    /// The start and the end of each run of segments in which the archiver has read all commit times, and has found no
    /// step back, nor a commit before `from_ms` that `set_back_ms` lacks. Nothing is known about the step from one
    /// run to the next.
    /// Since 0.24.0. An earlier release drops it, and a restore to a time then reads that WAL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ordered: Vec<(Lsn, Lsn)>,
    /// The highest commit time that the archiver has read since the last step back, in Unix milliseconds. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_commit_ms: Option<u64>,
    /// The shutdown for a major upgrade with which the span ends. It is recorded before its WAL is archived.
    /// Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<Shutdown>,
}

/// The clean shutdown at the end of a span. The last segment is archived incomplete, with zeros after the checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// The start of the shutdown checkpoint's record.
    pub checkpoint: Lsn,
    /// The end of the last segment.
    pub segment_end: Lsn,
    /// The time of the last commit in Unix milliseconds, once that is known and archived.
    pub last_commit_ms: Option<u64>,
}

impl ArchiveSpan {
    /// Returns a span without WAL that begins at `start` and at the time `from_ms`.
    fn new(stanza: Stanza, history: &WalHistory, start: Lsn, from_ms: u64) -> Self {
        Self {
            history: history.clone(),
            start,
            end: start,
            from_ms,
            until_ms: from_ms,
            holes: Vec::new(),
            stanza,
            set_back_ms: None,
            ordered: Vec::new(),
            latest_commit_ms: None,
            shutdown: None,
        }
    }

    /// Appends the `segments` of `bytes` that lead to the span's [`Shutdown`], each as in [`Self::add_segment`]. The
    /// database had stopped by `stopped_ms`.
    pub fn add_final_segments(&mut self, bytes: u64, segments: &[Option<Vec<u64>>], stopped_ms: u64) {
        let start = self.end;
        for times in segments {
            self.add_segment(bytes, times.as_deref());
        }

        // Otherwise a commit may be later than the last known one, and a restore to the shutdown would pass its time.
        let is_last_commit_known = self.ordered.last().is_some_and(|run| run.0 < start && run.1 == self.end);
        if let Some(shutdown) = self.shutdown.as_mut().filter(|_| is_last_commit_known) {
            shutdown.last_commit_ms = self.latest_commit_ms;
            self.extend_until(stopped_ms);
        }
    }

    /// Returns the shutdown checkpoint if a restore to `at_ms`, or else to the span's end, must stop there. No commit
    /// follows at which it could stop.
    fn checkpoint_for(&self, at_ms: Option<u64>) -> Option<Lsn> {
        let shutdown = self.shutdown.filter(|shutdown| shutdown.segment_end <= self.end)?;
        let is_after_commits = |at_ms| shutdown.last_commit_ms.is_some_and(|last_ms| last_ms <= at_ms);
        at_ms.is_none_or(is_after_commits).then_some(shutdown.checkpoint)
    }

    /// Returns whether `history` has written more into the segment of the span's [`Shutdown`]. The archive may have that
    /// segment already, and cannot replace it.
    pub fn is_continued_after_shutdown(&self, history: &WalHistory) -> bool {
        self.shutdown.is_some_and(|shutdown| history.timeline_before(shutdown.segment_end) == self.history.timeline)
    }

    /// Records that the span has a commit just after `until_ms`, which is its last one of known time.
    pub fn extend_until(&mut self, until_ms: u64) {
        if until_ms.saturating_add(CLOCK_STEP_MS_MIN) < self.until_ms {
            self.record_step(self.until_ms, until_ms);
        }
        self.until_ms = until_ms;
    }

    /// Appends a segment of `bytes`. `commit_times_ms` are the times of all its commits in the order of the WAL, or
    /// `None` if they could not be read.
    pub fn add_segment(&mut self, bytes: u64, commit_times_ms: Option<&[u64]>) {
        let start = self.end;
        self.end.0 += bytes;
        let Some(commit_times_ms) = commit_times_ms else { return };

        let has_predecessor = self.latest_commit_ms.is_some();
        let mut is_ordered = true;
        for &at_ms in commit_times_ms {
            let latest_ms = self.latest_commit_ms.unwrap_or(at_ms);
            let is_step = at_ms.saturating_add(DISORDER_MS) <= latest_ms;
            // The first segment after a fork starts with the WAL of another span, and its steps are that span's.
            if is_step && has_predecessor {
                self.record_step(latest_ms, at_ms);
            }
            self.latest_commit_ms = Some(if is_step { at_ms } else { latest_ms.max(at_ms) });
            is_ordered &= !is_step && !self.is_unrecorded_early_time(at_ms);
        }

        match self.ordered.last_mut() {
            _ if !is_ordered || self.latest_commit_ms.is_none() => {}
            Some(last) if has_predecessor && last.1 == start => last.1 = self.end,
            _ => self.start_ordered_run(start),
        }
    }

    /// Returns whether a commit at `at_ms` is before the span's start, and no recorded step accounts for that.
    ///
    /// Such a commit is either from before the fork, or repeats a time of an earlier span. Only its LSN tells which, so
    /// its segment stays out of the ordered runs, and a restore reads it.
    fn is_unrecorded_early_time(&self, at_ms: u64) -> bool {
        let is_recorded = self.set_back_ms.is_some_and(|(low_ms, high_ms)| low_ms <= at_ms && self.from_ms <= high_ms);
        at_ms.saturating_add(DISORDER_MS) <= self.from_ms && !is_recorded
    }

    /// Records the run from `start` to the span's end. Forgets the shortest one if there are too many.
    fn start_ordered_run(&mut self, start: Lsn) {
        let shortest = self.ordered.iter().enumerate().min_by_key(|(_, (start, end))| end.0.saturating_sub(start.0));
        if let Some((index, _)) = shortest.filter(|_| self.ordered.len() >= ORDERED_RUNS_MAX) {
            self.ordered.remove(index);
        }
        self.ordered.push((start, self.end));
    }

    fn record_step(&mut self, high_ms: u64, low_ms: u64) {
        let (low, high) = self.set_back_ms.unwrap_or((u64::MAX, 0));
        self.set_back_ms = Some((low.min(low_ms), high.max(high_ms)));
    }

    /// Returns whether the span was archived with all the WAL that `backup` needs, whatever the target has lost since.
    fn follows(&self, backup: &DatabaseBackup) -> bool {
        self.stanza == backup.stanza
            && self.start <= backup.start_lsn
            && backup.stop_lsn <= self.end
            && self.history.timeline_before(backup.stop_lsn) == backup.timeline
    }

    /// Returns whether `backup` and the WAL that it needs are intact, and the span continues it.
    fn continues(&self, backup: &DatabaseBackup) -> bool {
        self.follows(backup)
            && !backup.is_damaged
            && self.holes.iter().all(|(start, end)| *end <= backup.start_lsn || backup.stop_lsn <= *start)
    }

    /// Returns whether all of the span's WAL is part of `history`.
    pub fn is_part_of(&self, history: &WalHistory) -> bool {
        self.end_on(history) == Some(self.end)
    }

    /// Returns the LSN up to which the span has the WAL of `history`, if it has any.
    fn end_on(&self, history: &WalHistory) -> Option<Lsn> {
        self.history.common_end(history).map(|common| common.min(self.end)).filter(|end| *end >= self.start)
    }

    /// Returns the parts of the span from `start` on that are in no ordered run.
    fn unordered_from(&self, mut start: Lsn) -> Vec<(Lsn, Lsn)> {
        let mut parts = Vec::new();
        for (run_start, run_end) in self.ordered.iter().copied().chain([(self.end, self.end)]) {
            if start < run_start {
                parts.push((start, run_start));
            }
            start = start.max(run_end);
        }
        parts
    }

    fn trim_history(&mut self) {
        self.history.ancestors.retain(|(_, end)| *end >= self.start);
    }
}

/// A period to any moment of which the database can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorableRange {
    /// The first moment, in Unix milliseconds.
    pub from_ms: u64,
    /// The last moment, in Unix milliseconds.
    pub until_ms: u64,
}

/// Formats Unix milliseconds as a time in UTC, rounded down to the second.
pub fn format_utc(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| format!("{at_ms} ms"), |at| at.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

impl DatabaseCatalog {
    /// Returns the catalog of an empty target.
    pub fn new(postgres_major: u32, segment_bytes: u64) -> Self {
        Self {
            postgres_major,
            segment_bytes,
            backups: Vec::new(),
            spans: Vec::new(),
            revision: 0,
            listed_at_ms: None,
            checksums: ChecksumReport::default(),
            repair: None,
            upgrade_id: 0,
            former_majors: Vec::new(),
        }
    }

    /// Returns PostgreSQL's major version in `stanza`.
    pub fn major_of(&self, stanza: Stanza) -> u32 {
        let former = self.former_majors.iter().find(|(former, _)| *former == stanza);
        former.map_or(self.postgres_major, |(_, major)| *major)
    }

    /// Sets PostgreSQL's major version for the stanzas that start from now on.
    pub fn set_major(&mut self, major: u32) {
        if major != self.postgres_major {
            let stanzas: BTreeSet<Stanza> = self.spans.iter().map(|span| span.stanza).chain(self.stanzas()).collect();
            self.former_majors = stanzas.into_iter().map(|stanza| (stanza, self.major_of(stanza))).collect();
            self.postgres_major = major;
        }
    }

    /// Returns the stanza that is being extended.
    pub fn stanza(&self) -> Stanza {
        self.spans.last().map(|span| span.stanza).unwrap_or_default()
    }

    /// Returns the stanzas with backups, and the current one.
    pub fn stanzas(&self) -> BTreeSet<Stanza> {
        self.backups.iter().map(|backup| backup.stanza).chain([self.stanza()]).collect()
    }

    /// Returns the LSN up to which each span of the current stanza has the WAL of `history`, with the span's index.
    fn ends_on<'a>(&'a self, history: &'a WalHistory) -> impl Iterator<Item = (Lsn, usize)> + 'a {
        let spans = self.spans.iter().enumerate().filter(|(_, span)| span.stanza == self.stanza());
        spans.filter_map(|(index, span)| Some((span.end_on(history)?, index)))
    }

    /// Chooses the newest backup and the timeline for the database as of `at_ms`, or as of the end of the archive. The
    /// plan has no fallback, so it shows damage. An operator's restore uses [`RestorePlan::choose`].
    ///
    /// # Errors
    /// The time cannot be restored.
    pub fn plan_restore(&self, at_ms: Option<u64>) -> Result<RestorePlan, PlanError> {
        RestorePlan::newest(self, at_ms)
    }

    /// Returns the start of the WAL segment that holds `lsn`.
    pub fn segment_start(&self, lsn: Lsn) -> Lsn {
        Lsn(lsn.0 - lsn.0 % self.segment_bytes.max(1))
    }

    /// Returns the start of the first segment of `history` that the archive lacks, or `None` if the archive has nothing
    /// of that history.
    pub fn next_segment(&self, history: &WalHistory) -> Option<Lsn> {
        self.ends_on(history).max().map(|(end, _)| self.segment_start(end))
    }

    /// Makes the last span follow `history`, and starts a new one if the archive has left that history. Returns `false`
    /// if the archive has nothing of it, so that [`Self::start_span`] is needed.
    ///
    /// After a failover, the new history has every acknowledged commit, so it covers the time since the archive's end.
    /// After a rollback it does not, and `rolled_back_until_ms` must be a time at which it was in effect.
    pub fn follow(&mut self, history: &WalHistory, rolled_back_until_ms: Option<u64>) -> bool {
        let Some((end, index)) = self.ends_on(history).max() else { return false };
        if index + 1 < self.spans.len() || end < self.spans[index].end {
            let from_ms =
                self.spans.iter().map(|span| span.until_ms).chain(rolled_back_until_ms).max().unwrap_or_default();
            let parent = &self.spans[index];
            let end = self.segment_start(end);
            let holes = parent.holes.iter().copied().filter(|(hole, _)| *hole < end).collect();
            let ordered = parent.ordered.iter().filter(|run| run.0 < end).map(|run| (run.0, run.1.min(end))).collect();
            let empty = ArchiveSpan::new(self.stanza(), history, parent.start, from_ms);
            self.spans.push(ArchiveSpan { end, holes, ordered, ..empty });
        }
        let last = self.spans.last_mut().expect("a span with this history was found");
        last.history = history.clone();
        last.shutdown = None;
        last.trim_history();
        true
    }

    /// Starts a span at the segment that holds `lsn`, without a connection to earlier WAL.
    pub fn start_span(&mut self, history: &WalHistory, lsn: Lsn, now_ms: u64) {
        self.start_span_in(self.stanza(), history, lsn, now_ms);
    }

    /// Like [`Self::start_span`], and makes `stanza` the current one.
    pub fn start_span_in(&mut self, stanza: Stanza, history: &WalHistory, lsn: Lsn, now_ms: u64) {
        // A span that follows no backup restores nothing.
        self.spans.pop_if(|span| !self.backups.iter().any(|backup| span.follows(backup)));
        let mut span = ArchiveSpan::new(stanza, history, self.segment_start(lsn), now_ms);
        span.trim_history();
        self.spans.push(span);
    }

    /// Replaces the list of backups, and forgets the spans and the WAL that have expired with earlier backups.
    fn set_backups(&mut self, backups: Vec<DatabaseBackup>) {
        self.backups = backups;
        let last = self.spans.len().saturating_sub(1);
        let mut spans = std::mem::take(&mut self.spans);
        for (index, mut span) in spans.drain(..).enumerate() {
            let oldest = self.backups.iter().filter(|backup| span.follows(backup)).map(|it| it.start_lsn).min();
            if let Some(oldest) = oldest {
                span.start = self.segment_start(oldest);
                span.ordered.retain(|(_, end)| *end > span.start);
                span.trim_history();
            }
            if oldest.is_some() || index == last {
                self.spans.push(span);
            }
        }
    }

    /// Returns the intact backups from which the archive leads to its end without a hole, oldest first.
    pub fn current_backups(&self) -> impl Iterator<Item = &DatabaseBackup> {
        let leads_to_end = |span: &ArchiveSpan, backup: &DatabaseBackup| {
            span.continues(backup) && span.holes.iter().all(|(_, end)| *end <= backup.start_lsn)
        };
        self.backups.iter().filter(move |backup| self.spans.last().is_some_and(|span| leads_to_end(span, backup)))
    }

    fn range_of(&self, span: &ArchiveSpan) -> Option<RestorableRange> {
        let first = self.backups.iter().filter(|backup| span.continues(backup)).map(|it| it.finished_at_ms).min()?;
        let range = RestorableRange { from_ms: first.max(span.from_ms), until_ms: span.until_ms };
        // A new span has no commit at which recovery could stop until it has been extended in time.
        (range.from_ms <= range.until_ms && span.from_ms < span.until_ms).then_some(range)
    }

    /// Returns whether `at_ms` is in the span's range.
    fn covers(&self, span: &ArchiveSpan, at_ms: u64) -> bool {
        self.range_of(span).is_some_and(|range| (range.from_ms..=range.until_ms).contains(&at_ms))
    }

    /// Returns whether a wrong clock may have put `at_ms` into the span, whatever its range says. Only its WAL can tell.
    fn may_hide(&self, span: &ArchiveSpan, at_ms: u64) -> bool {
        // Earlier releases do not record a step, but a backup that is later than the archive's end shows one.
        let backups = self.backups.iter().filter(|backup| span.follows(backup));
        let newest_ms = backups.map(|backup| backup.finished_at_ms).max().unwrap_or_default();
        let inferred =
            (span.until_ms.saturating_add(CLOCK_STEP_MS_MIN) < newest_ms).then_some((span.until_ms, newest_ms));
        span.set_back_ms.into_iter().chain(inferred).chain(self.overlap_ms(span)).any(|(low_ms, high_ms)| {
            // If the clock is still behind, the commits after its step may be later than any time that is known.
            let is_still_behind = span.until_ms < high_ms && self.spans.last() == Some(span);
            low_ms <= at_ms && (at_ms <= high_ms || is_still_behind)
        })
    }

    /// Returns the first and the last time that `span` may share with earlier spans, as the clock went back between
    /// them. No WAL shows such a step, but the start of the span or one of its own backups does.
    fn overlap_ms(&self, span: &ArchiveSpan) -> Option<(u64, u64)> {
        let earlier = || self.spans.iter().take_while(|other| *other != span);
        let high_ms = earlier().map(|other| other.until_ms).max()?;
        let own = self.backups.iter().filter(|it| span.follows(it) && !earlier().any(|other| other.follows(it)));
        let low_ms = own.map(|backup| backup.finished_at_ms).fold(span.from_ms, u64::min);
        (low_ms.saturating_add(CLOCK_STEP_MS_MIN) < high_ms).then_some((low_ms, high_ms))
    }

    /// Returns the other spans in the stanza of `chosen` that have WAL of their own with unknown commit times.
    fn other_spans(&self, chosen: &ArchiveSpan) -> Vec<OtherSpan> {
        let spans: Vec<_> = self.spans.iter().filter(|span| span.stanza == chosen.stanza).collect();
        let mut others = Vec::new();
        for (index, span) in spans.iter().enumerate().filter(|(_, span)| **span != chosen) {
            let sharing = spans[..index].iter().copied().chain([chosen]).filter(|other| other.start < span.end);
            let own_start = sharing.filter_map(|other| other.end_on(&span.history)).fold(span.start, Lsn::max);
            let unordered = span.unordered_from(own_start);
            if !unordered.is_empty() {
                others.push(OtherSpan {
                    history: span.history.clone(),
                    is_later: spans[..index].contains(&chosen),
                    own_start,
                    until_ms: span.until_ms,
                    unordered,
                });
            }
        }
        others
    }

    /// Returns the parts of the span's range that no hole affects. The time of a hole is not known, so everything
    /// between the backups around it is left out, although a restore to a time before it still works.
    fn intact_ranges_of(&self, span: &ArchiveSpan) -> Vec<RestorableRange> {
        let Some(RestorableRange { mut from_ms, until_ms }) = self.range_of(span) else { return Vec::new() };
        let backups = || self.backups.iter().filter(|backup| span.continues(backup));
        let mut ranges = Vec::new();
        for (start, end) in &span.holes {
            let before = backups().filter(|backup| backup.stop_lsn <= *start).map(|it| it.started_at_ms).max();
            ranges.extend(before.map(|before| RestorableRange { from_ms, until_ms: before.min(until_ms) }));
            let after = backups().filter(|backup| *end <= backup.start_lsn).map(|it| it.finished_at_ms).min();
            from_ms = from_ms.max(after.unwrap_or(u64::MAX));
        }
        ranges.push(RestorableRange { from_ms, until_ms });
        ranges.retain(|range| range.from_ms <= range.until_ms);
        ranges
    }

    /// Returns the periods that can be restored, oldest first. Adjoining ones are merged.
    pub fn ranges(&self) -> Vec<RestorableRange> {
        let mut ranges: Vec<RestorableRange> = Vec::new();
        for range in self.spans.iter().flat_map(|span| self.intact_ranges_of(span)) {
            match ranges.last_mut() {
                Some(last) if (last.from_ms..=last.until_ms).contains(&range.from_ms) => {
                    last.until_ms = last.until_ms.max(range.until_ms);
                }
                _ => ranges.push(range),
            }
        }
        ranges
    }

    /// Forgets the backups and the WAL of a stanza that has been deleted.
    pub fn forget_stanza(&mut self, stanza: Stanza) {
        self.backups.retain(|backup| backup.stanza != stanza);
        self.spans.retain(|span| span.stanza != stanza);
        self.former_majors.retain(|(former, _)| *former != stanza);
    }
}

#[cfg(test)]
mod tests;
