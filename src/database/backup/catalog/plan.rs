//! Chooses the backup and the WAL for a restore, and the next backup if that one fails. Pure.

use std::fmt;

use hasup_base::gate::Gate;
use hasup_base::types::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use super::{ArchiveSpan, DatabaseBackup, DatabaseCatalog, WalHistory, format_utc};

/// The most older backups that a plan lists. It covers several full backups with their daily incremental ones, and
/// keeps the record of an in-place restore small.
const FALLBACKS_MAX: usize = 32;
/// The longest name of a restore point: PostgreSQL's `MAXFNAMELEN` without the terminator.
const RESTORE_POINT_BYTES_MAX: usize = 63;
/// The longest time without a commit that a restore does not mention. The archiver commits every 45 s by default.
const IDLE_MS_MAX: u64 = 120_000;

/// A place in the WAL, other than a time, at which recovery stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalPoint {
    /// Just before the first record that starts at or after this LSN.
    Lsn(Lsn),
    /// The first restore point of this name after the backup, as made by `pg_create_restore_point`.
    RestorePoint(String),
}

impl fmt::Display for WalPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lsn(lsn) => write!(f, "LSN {lsn}"),
            Self::RestorePoint(name) => write!(f, "the restore point `{name}`"),
        }
    }
}

/// An operator's choices for a restore, apart from the time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreChoice {
    /// The label of the only backup to use.
    pub backup: Option<String>,
    /// The place at which recovery stops, instead of a time. With an LSN, a time only selects the history.
    pub point: Option<WalPoint>,
    /// Whether a restore to the end of the archive may stop at a damaged or missing WAL segment. A request to a running
    /// cluster cannot set it, as it always says where to stop.
    #[serde(skip)]
    pub accepts_damaged_wal: bool,
}

impl RestoreChoice {
    /// Returns whether nothing is chosen.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the time of a request with this choice, whose `at_ms` is 0 if it names a point instead.
    pub fn requested_time(&self, at_ms: u64) -> Option<u64> {
        (at_ms != 0 || self.point.is_none()).then_some(at_ms)
    }

    /// Describes where a request with this choice and the time `at_ms` stops.
    pub fn describe_stop(&self, at_ms: u64) -> String {
        self.point.as_ref().map_or_else(|| format_utc(at_ms), ToString::to_string)
    }
}

/// The backup and the WAL from which the database is restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePlan {
    pub backup: DatabaseBackup,
    /// The timeline that recovery follows.
    pub timeline: Timeline,
    /// The time at which recovery stops, in Unix milliseconds. Without it and `point`, it stops at the archive's end.
    pub at_ms: Option<u64>,
    /// The LSN up to which the archive has WAL. A recovery to the end of the archive must reach it.
    pub archive_end: Lsn,
    /// The latest time that the archive is known to cover on this timeline, in Unix milliseconds.
    pub archived_until_ms: u64,
    /// The place at which recovery stops. It takes precedence over `at_ms`.
    #[serde(default)]
    pub point: Option<WalPoint>,
    /// The size of a WAL segment.
    #[serde(default = "default_segment_bytes")]
    pub segment_bytes: u64,
    /// The older backups that lead to the same result, oldest first.
    #[serde(default)]
    pub fallbacks: Vec<DatabaseBackup>,
    /// The catalog's part of the history of `timeline`, which replaces a damaged history file. Since 0.17.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestors: Option<Vec<(Timeline, Lsn)>>,
    /// The LSN from which the archive has WAL. The search for a time starts there, also across holes. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_start: Option<Lsn>,
    /// The [`ArchiveSpan::ordered`] runs of the span, which the search for a time need not read. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ordered: Vec<(Lsn, Lsn)>,
    /// The spans whose WAL the search for a time must read as well, as it may have that time too. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_spans: Vec<OtherSpan>,
    /// The major version of PostgreSQL that has written the backup. `None` stands for the node's own. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres_major: Option<u32>,
    /// The checkpoint with which the WAL ends, if the requested state is that of a shutdown for a major upgrade.
    /// Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_checkpoint: Option<Lsn>,
}

/// A span that a restore does not replay, and in which the catalog cannot rule out a step of the clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSpan {
    pub history: WalHistory,
    /// Whether the database followed this span after the one that is replayed.
    pub is_later: bool,
    /// The LSN from which the span shares no WAL with an earlier one, or with the one that is replayed.
    pub own_start: Lsn,
    /// The [`ArchiveSpan::until_ms`] of the span, with which an operator can select it.
    pub until_ms: u64,
    /// The start and the end of each part after `own_start` that is in no ordered run.
    pub unordered: Vec<(Lsn, Lsn)>,
}

fn default_segment_bytes() -> u64 {
    16 << 20
}

/// The reason why no restore can be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "the target has no complete database backup yet. In the cluster that writes there, `hasup backup status` shows why"
    )]
    NoBackup,
    #[error(
        "that time is before the oldest backup. The earliest time that can be restored is {}",
        format_utc(.earliest_ms.div_ceil(1000) * 1000)
    )]
    TooEarly { earliest_ms: u64 },
    #[error(
        "the archive has a gap at that time. The nearest times that can be restored are {} and {}",
        format_utc(*.before_ms), format_utc(.after_ms.div_ceil(1000) * 1000)
    )]
    InGap { before_ms: u64, after_ms: u64 },
    #[error(
        "the archive does not reach that time. The latest time that can be restored is {}",
        format_utc(*.latest_ms)
    )]
    NotArchived { latest_ms: u64 },
    #[error("the archive does not reach that LSN. It ends at {end}")]
    LsnNotArchived { end: Lsn },
    #[error("that LSN is before the end of the oldest backup, or in a gap of the archive")]
    LsnNotCovered,
    #[error("the name of a restore point has 1 to {RESTORE_POINT_BYTES_MAX} bytes, and no control characters")]
    InvalidRestorePoint,
    #[error("a restore stops at a time or at a restore point, and not at both")]
    TwoStops,
    #[error(
        "that time is ambiguous, because a clock was wrong: two histories of the database may have it, from before \
         and after a rollback or a gap in the archive. Add `--backup {earlier}` for the earlier history{}. Without a \
         time, --lsn chooses the later one",
        .later.as_ref().map(|later| format!(", or `--backup {later}` for the later one")).unwrap_or_default()
    )]
    TwoHistories { earlier: String, later: Option<String> },
    #[error(
        "that time is ambiguous, because a clock was wrong: two histories of the database may have it, from before \
         and after a rollback or a gap in the archive. Add `--backup {later}` for the later history, which the \
         catalog lists for that time. For the earlier one, {}",
        describe_selection(.earlier.as_deref(), *.earlier_at_ms)
    )]
    HiddenInEarlierHistory { later: String, earlier: Option<String>, earlier_at_ms: u64 },
    #[error("the target has no database backup `{label}`. It has: {}", .known.join(", "))]
    UnknownBackup { label: String, known: Vec<String> },
    #[error(
        "the backup {label} cannot be used: it ends after the requested state, or the archive does not \
         continue it to there. Choose another one, or leave out --backup"
    )]
    UnusableBackup { label: String },
    #[error(
        "WAL is damaged or missing in the target from LSN {start} on, so the end of the archive cannot be reached. To \
         restore everything before it, add --accept-damaged-wal"
    )]
    DamagedEnd { start: Lsn },
}

/// Says how to select a history: by a `backup` of its own, or else by the time `at_ms` in it.
fn describe_selection(backup: Option<&str>, at_ms: u64) -> String {
    match backup {
        Some(label) => format!("add `--backup {label}`"),
        None => format!("give --at '{}' and a position with --lsn", format_utc(at_ms)),
    }
}

/// The reason why the contents of the target did not give what a plan promises.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreFault {
    #[error("pgBackRest could not restore the backup {label}, which is damaged or incomplete: {message}")]
    DamagedBackup { label: String, message: String },
    #[error(
        "the WAL segment {name} is {} the target, so nothing from LSN {start} on can be replayed. Put an intact copy \
         of it into the target, or restore an earlier state",
        if *.is_missing { "missing from" } else { "damaged in" }
    )]
    UnusableWal { name: String, start: Lsn, is_missing: bool },
    #[error(
        "the archived WAL is damaged: replay ended at LSN {reached}, but the archive reaches {promised}. Restore an \
         earlier state"
    )]
    EndedEarly { reached: Lsn, promised: Lsn },
    #[error("the archive has no restore point `{name}` after the backup {label}")]
    NoRestorePoint { name: String, label: String },
}

impl RestoreFault {
    /// Returns whether the target has lost something that the catalog lists.
    pub fn is_damage(&self) -> bool {
        !matches!(self, Self::NoRestorePoint { .. })
    }
}

impl RestorePlan {
    /// Chooses the backup, its fallbacks and the timeline for the database as of `at_ms`, as of the choice's point, or
    /// else as of the end of the archive.
    ///
    /// # Errors
    /// That state cannot be restored, or not from the chosen backup.
    pub fn choose(catalog: &DatabaseCatalog, at_ms: Option<u64>, choice: &RestoreChoice) -> Result<Self, PlanError> {
        match &choice.point {
            Some(WalPoint::RestorePoint(_)) if at_ms.is_some() => return Err(PlanError::TwoStops),
            Some(WalPoint::RestorePoint(name))
                if !(1..=RESTORE_POINT_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) =>
            {
                return Err(PlanError::InvalidRestorePoint);
            }
            Some(_) | None => {}
        }
        if let Some(label) = &choice.backup
            && catalog.backups.iter().all(|backup| backup.label != *label)
        {
            let known = catalog.backups.iter().map(|backup| backup.label.clone()).collect();
            return Err(PlanError::UnknownBackup { label: label.clone(), known });
        }
        // The operator may have repaired the named backup since it was inspected. The restore verifies it anyway.
        let mut catalog = catalog.clone();
        catalog.backups.iter_mut().for_each(|it| it.is_damaged &= choice.backup.as_ref() != Some(&it.label));
        let catalog = &catalog;
        let Some((span, plan)) = Self::find(catalog, at_ms, choice) else {
            let without_backup = RestoreChoice { backup: None, ..choice.clone() };
            return Err(match (&choice.backup, Self::find(catalog, at_ms, &without_backup)) {
                (Some(label), Some(_)) => PlanError::UnusableBackup { label: label.clone() },
                (None, _) | (_, None) => explain_refusal(catalog, at_ms, choice.point.as_ref()),
            });
        };
        if let (Some(at), None) = (at_ms, &choice.backup)
            && let Some(later) =
                catalog.spans.iter().rev().take_while(|it| *it != span).find(|it| catalog.may_hide(it, at))
        {
            let own = catalog.backups.iter().rfind(|it| later.continues(it) && !span.follows(it));
            return Err(PlanError::TwoHistories { earlier: plan.backup.label, later: own.map(|it| it.label.clone()) });
        }
        if let (Some(at), None) = (at_ms, &choice.backup) {
            check_earlier_spans(catalog, span, &plan.backup, at)?;
        }
        let hole = span.holes.iter().find(|(_, end)| plan.backup.start_lsn < *end);
        match hole.filter(|_| plan.is_to_end() && !choice.accepts_damaged_wal) {
            Some((start, _)) => Err(PlanError::DamagedEnd { start: *start }),
            None => Ok(plan),
        }
    }

    /// Returns the plan with the newest suitable backup and no fallback. See [`DatabaseCatalog::plan_restore`].
    pub(super) fn newest(catalog: &DatabaseCatalog, at_ms: Option<u64>) -> Result<Self, PlanError> {
        let found = Self::find(catalog, at_ms, &RestoreChoice::default());
        let (_, plan) = found.ok_or_else(|| explain_refusal(catalog, at_ms, None))?;
        Ok(Self { fallbacks: Vec::new(), ..plan })
    }

    fn find<'a>(
        catalog: &'a DatabaseCatalog,
        at_ms: Option<u64>,
        choice: &RestoreChoice,
    ) -> Option<(&'a ArchiveSpan, Self)> {
        let plan = |span: &'a ArchiveSpan| {
            let may_hide_time = at_ms.is_some_and(|at| catalog.may_hide(span, at));
            if !may_hide_time && at_ms.is_some_and(|at| !catalog.covers(span, at)) {
                return None;
            }
            // A clock that was ahead has given a backup too late a time. The oldest one leads to most positions.
            let oldest = catalog.backups.iter().filter(|it| span.continues(it)).map(|it| it.start_lsn).min();
            let leads_there = |backup: &DatabaseBackup| match (&choice.point, at_ms) {
                (Some(WalPoint::Lsn(lsn)), _) => (backup.stop_lsn..span.end).contains(lsn),
                (_, Some(at)) => {
                    backup.finished_at_ms <= at
                        || (may_hide_time && (choice.backup.is_some() || oldest == Some(backup.start_lsn)))
                }
                // A span that has just forked lacks the segment with the fork, and so the commits before its time.
                (Some(WalPoint::RestorePoint(_)) | None, None) => {
                    span.from_ms < span.until_ms || span.from_ms <= backup.finished_at_ms
                }
            };
            let is_chosen = |backup: &DatabaseBackup| choice.backup.as_ref().is_none_or(|label| *label == backup.label);
            let mut usable: Vec<_> =
                catalog.backups.iter().filter(|it| is_chosen(it) && span.continues(it) && leads_there(it)).collect();
            usable.sort_by_key(|backup| backup.stop_lsn);
            let backup = usable.pop()?.clone();
            // A backup before a hole gets no further than the hole. A restore point may be before it.
            let may_stop_early = choice.accepts_damaged_wal || matches!(choice.point, Some(WalPoint::RestorePoint(_)));
            usable.retain(|older| {
                may_stop_early || span.holes.iter().all(|hole| hole.1 <= older.start_lsn || backup.stop_lsn <= hole.0)
            });
            // A point needs no search, and a named backup selects the history.
            let is_by_time_alone = at_ms.is_some() && choice.point.is_none() && choice.backup.is_none();
            let plan = Self {
                postgres_major: Some(catalog.major_of(backup.stanza)),
                shutdown_checkpoint: span.checkpoint_for(at_ms).filter(|_| choice.point.is_none()),
                backup,
                timeline: span.history.timeline,
                at_ms,
                archive_end: span.end,
                archived_until_ms: span.until_ms,
                point: choice.point.clone(),
                segment_bytes: catalog.segment_bytes,
                fallbacks: usable.drain(usable.len().saturating_sub(FALLBACKS_MAX)..).cloned().collect(),
                ancestors: Some(span.history.ancestors.clone()),
                archive_start: Some(span.start),
                ordered: span.ordered.clone(),
                other_spans: if is_by_time_alone { catalog.other_spans(span) } else { Vec::new() },
            };
            Some((span, plan))
        };
        // A time on the border of two spans belongs to the earlier one: it is the last moment before a rollback.
        // The spans that cover the time come first, as one commit far ahead lets a span hide all later times.
        match at_ms {
            Some(at) => catalog.spans.iter().filter(|it| catalog.covers(it, at)).chain(&catalog.spans).find_map(plan),
            None => catalog.spans.iter().rev().find_map(plan),
        }
    }

    /// Returns whether recovery continues to the end of the archive.
    pub fn is_to_end(&self) -> bool {
        self.at_ms.is_none() && self.point.is_none()
    }

    /// Returns a warning if the last commit that a restore to a time has replayed is well before that time. It is the
    /// only sign of a clock that has jumped ahead, if no step back is found.
    pub fn early_stop_warning(&self, last_commit_ms: Option<u64>) -> Option<String> {
        let at_ms = self.at_ms.filter(|_| self.point.is_none())?;
        let reached_ms = last_commit_ms.unwrap_or(self.backup.finished_at_ms);
        (at_ms.saturating_sub(reached_ms) > IDLE_MS_MAX).then(|| {
            format!(
                "the restored state is that of {}, as the WAL has no commit between then and {}. That is correct if \
                 the database was idle or down. If a clock jumped ahead instead, rows are missing: restore to the time \
                 that this clock showed",
                format_utc(reached_ms),
                format_utc(at_ms)
            )
        })
    }

    /// Returns a warning if the plan's time alone has selected the history, and `catalog` cannot rule out that a wrong
    /// clock has put that time into another stanza too. A restore reads the WAL of only its own stanza.
    pub fn other_stanza_warning(&self, catalog: &DatabaseCatalog, choice: &RestoreChoice) -> Option<String> {
        if self.at_ms.is_none() || self.point.is_some() || choice.backup.is_some() {
            return None;
        }

        let is_unchecked =
            |span: &&ArchiveSpan| span.stanza != self.backup.stanza && !span.unordered_from(span.start).is_empty();
        let other = catalog.spans.iter().rfind(is_unchecked)?;
        Some(format!(
            "this restore uses the stanza {own}, and does not check whether the history in the stanza {name} has that \
             time too. That matters only if a clock was wrong. To restore from {name} instead, give --at '{until}' \
             and a position with --lsn",
            own = self.backup.stanza.name(),
            name = other.stanza.name(),
            until = format_utc(other.until_ms),
        ))
    }

    /// Removes the facts about wrong clocks, which a member before 0.24.0 would drop from the plan.
    /// Returns a warning if another history then goes unchecked.
    pub fn drop_clock_facts(&mut self) -> Option<String> {
        self.archive_start = None;
        self.ordered.clear();
        let other = std::mem::take(&mut self.other_spans).pop()?;
        Some(format!(
            "a member runs a release before {}, so this restore does not check whether another history, from \
             before or after a rollback or a gap in the archive, has that time too. That matters only if a clock was \
             wrong. Upgrade all members for that check. To restore the newest unchecked history instead, {}",
            Gate::RestoreClockSetBack.release(),
            describe_selection(None, other.until_ms)
        ))
    }

    /// Returns the plan to try after this one has failed with `fault`, and a warning that says so. Returns `None` if no
    /// older backup can help.
    pub fn fall_back(&self, fault: &RestoreFault) -> Option<(Self, String)> {
        match fault {
            RestoreFault::DamagedBackup { .. } | RestoreFault::NoRestorePoint { .. } => self.next_older(fault),
            // An older backup needs the same WAL, unless the restore stops before it.
            RestoreFault::UnusableWal { .. } | RestoreFault::EndedEarly { .. } => None,
        }
    }

    /// Like [`Self::fall_back`], for a restore that may stop at damaged WAL. It can stop only after a backup's end.
    pub fn fall_back_before_damage(&self, fault: &RestoreFault) -> Option<(Self, String)> {
        let RestoreFault::UnusableWal { start, .. } = fault else { return self.fall_back(fault) };
        let fallbacks = self.fallbacks.iter().filter(|older| older.stop_lsn <= *start).cloned().collect();
        (*start < self.backup.stop_lsn).then(|| Self { fallbacks, ..self.clone() })?.next_older(fault)
    }

    fn next_older(&self, fault: &RestoreFault) -> Option<(Self, String)> {
        let mut plan = self.clone();
        plan.backup = plan.fallbacks.pop()?;
        let warning = format!("{fault}. The older backup {} is used instead", plan.backup.label);
        Some((plan, warning))
    }
}

/// Refuses `at_ms` if a wrong clock may have put it into a span before `chosen`, which is restored from `backup`.
fn check_earlier_spans(
    catalog: &DatabaseCatalog,
    chosen: &ArchiveSpan,
    backup: &DatabaseBackup,
    at_ms: u64,
) -> Result<(), PlanError> {
    let hides_time = |span: &&ArchiveSpan| {
        catalog.may_hide(span, at_ms)
            && !catalog.covers(span, at_ms)
            && catalog.backups.iter().any(|it| span.continues(it))
    };
    let Some(earlier) = catalog.spans.iter().take_while(|it| *it != chosen).find(hides_time) else { return Ok(()) };

    let own = catalog.backups.iter().rfind(|it| earlier.continues(it) && !chosen.follows(it));
    // The time is printed in whole seconds. A span without a range hides the times from its end on.
    let earlier_at_ms = catalog.range_of(earlier).map_or(earlier.until_ms.div_ceil(1000) * 1000, |it| it.until_ms);
    Err(PlanError::HiddenInEarlierHistory {
        later: backup.label.clone(),
        earlier: own.map(|it| it.label.clone()),
        earlier_at_ms,
    })
}

/// Returns the reason why no backup leads to `point`, to `at_ms` or else to the end of the archive.
fn explain_refusal(catalog: &DatabaseCatalog, at_ms: Option<u64>, point: Option<&WalPoint>) -> PlanError {
    if let (Some(WalPoint::Lsn(lsn)), Some(last)) = (point, catalog.spans.last()) {
        return if last.end <= *lsn { PlanError::LsnNotArchived { end: last.end } } else { PlanError::LsnNotCovered };
    }
    let (at, ranges) = (at_ms.unwrap_or(u64::MAX), catalog.ranges());
    let before = ranges.iter().map(|range| range.until_ms).filter(|until| *until < at).max();
    let after = ranges.iter().map(|range| range.from_ms).filter(|from| *from > at).min();
    match (before, after) {
        (None, None) => PlanError::NoBackup,
        (None, Some(earliest_ms)) => PlanError::TooEarly { earliest_ms },
        (Some(latest_ms), None) => PlanError::NotArchived { latest_ms },
        (Some(before_ms), Some(after_ms)) => PlanError::InGap { before_ms, after_ms },
    }
}
