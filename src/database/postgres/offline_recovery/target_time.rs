//! Makes a recovery to a time stop just after the last commit at or before that time.
//!
//! PostgreSQL stops just before the next commit. By then it has replayed what that transaction did outside transaction
//! control: `DROP DATABASE` has marked the database invalid and removed its files, and `DROP TABLESPACE` its directory.
//!
//! So the archive is [searched](super::clock_survey) first, which also refuses a time that a wrong clock has made
//! ambiguous. In recovery's own copy of the WAL, the record after the last commit is then replaced by an abort with a
//! later time. PostgreSQL stops before that record, and never applies it. An LSN as the target would be simpler, but
//! with the time as the target, PostgreSQL still checks every commit that the search has skipped.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::clock::wall_now;
use hasup_base::sys::exec::{ExecError, ExternalCommand};
use hasup_base::types::{Lsn, Timeline};

use super::ArchiveFacts;
use super::clock_survey::{
    ClockCheck, ClockSurvey, Commit, EPOCH_MICROS, OtherHistory, SegmentTimes, SurveyInput, Unresolved,
};
use crate::layout::{exists, remove_dir};
use crate::node_local_files::list_entries;
use crate::temporary_server::{SEARCH_PATH, TemporaryServer, run_on_new_thread};
use crate::wal::changes::main_data;
use crate::wal::end::{RawWalRecord, WalSegmentReader};
use crate::wal::position::{parse_segment_name, segment_name};
use crate::wal::tablespace_record::CopyWal;
use crate::wal::timeline_history::{TimelineHistory, history_file_name, read_history};
use crate::{ControlData, PgError, file_error};

/// The directory in the data directory with the segments that the search has fetched.
const SEARCH_DIR: &str = "hasup_searched_wal";
const FETCH_TIMEOUT: Duration = Duration::from_secs(3600);
/// The number of fetched segments that are kept on each side of the one being read.
const CACHED_SEGMENTS: u64 = 4;
/// Resource managers, and the operations of their records.
const XLOG: u8 = 0;
const SHUTDOWN_CHECKPOINT: u8 = 0x00;
const SWITCH: u8 = 0x40;
const BACKUP_END: u8 = 0x50;
const END_OF_RECOVERY: u8 = 0x90;
const TRANSACTION: u8 = 1;
const COMMIT: u8 = 0x00;
const PREPARE: u8 = 0x10;
const ABORT: u8 = 0x20;
const COMMIT_PREPARED: u8 = 0x30;
const ABORT_PREPARED: u8 = 0x40;

/// Parses a time such as `2026-03-01 14:05:00.250+00` into microseconds since PostgreSQL's epoch.
pub(super) fn parse_time(text: &str) -> Option<i64> {
    let text = format!("{}Z", text.strip_suffix("+00")?.replacen(' ', "T", 1));
    let time = time::OffsetDateTime::parse(&text, &time::format_description::well_known::Rfc3339).ok()?;
    Some(i64::try_from(time.unix_timestamp_nanos() / 1000).ok()? - EPOCH_MICROS)
}

/// The place at which a recovery to a time must end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stop {
    pub(super) lsn: Lsn,
    /// The time of the last transaction before it, in Unix milliseconds.
    pub(super) last_commit_ms: Option<u64>,
}

/// Converts microseconds since PostgreSQL's epoch to Unix milliseconds.
pub(super) fn to_unix_ms(micros: i64) -> Option<u64> {
    u64::try_from(micros.checked_add(EPOCH_MICROS)? / 1000).ok()
}

/// Makes the recovery of the unstarted backup of `server` stop after the last commit at or before `target_micros`, by
/// writing segments to the directory `edited`. Returns where replay must then end, or `None` if the time is
/// before the end of the backup, which PostgreSQL reports. Refuses an ambiguous time.
pub(super) async fn mark_stop(
    server: &TemporaryServer,
    restore_command: &str,
    (timeline, target_micros): (Timeline, i64),
    facts: &ArchiveFacts,
    edited: &Path,
    mut on_check: impl FnMut(ClockCheck),
) -> Result<Option<Stop>, PgError> {
    let control = ControlData::read(&server.programs, &server.layout).await?;
    let (segment_bytes, page_bytes) = (control.wal_segment_bytes, control.wal_block_bytes);
    let (dir, backup_start) = (server.layout.pgdata.join(SEARCH_DIR), read_backup_start(&server.layout.pgdata)?);
    remove_dir(&dir)?;
    server.layout.make_dir(&dir)?;
    let history = TimelineHistory { timeline, ancestors: Vec::new(), is_placeholder: false };
    let mut archive = Archive { server, restore_command, dir: dir.clone(), segment_bytes, history, is_probing: false };
    if timeline != Timeline(1) {
        archive.fetch_file(&history_file_name(timeline)).await?;
    }
    // Like PostgreSQL, take the file in `pg_wal` if the archive has none.
    let found = read_history(&dir, timeline)?.or(read_history(&server.layout.wal_dir(), timeline)?);
    archive.history = found.unwrap_or(archive.history);

    archive.is_probing = true;
    let now_micros = i64::try_from(wall_now().as_micros()).unwrap_or(i64::MAX) - EPOCH_MICROS;
    let archived = facts.start.map_or(backup_start, |start| start.0)..facts.end.0;
    let ordered = facts.ordered.iter().map(|(start, end)| start.0.div_ceil(segment_bytes)..end.0 / segment_bytes);
    let input =
        SurveyInput { target_micros, now_micros, backup_start, archived, segment_bytes, ordered: ordered.collect() };
    let early_commit = archive.survey(input, &mut on_check).await?;
    archive.is_probing = false;

    let from = early_commit.unwrap_or(backup_start);
    let (scan, later) = archive.scan(Scan::new(from, target_micros, backup_start)).await?;
    if let (Some((last, _)), Some(at)) = (scan.included, scan.first_excluded) {
        let record = abort_record(last, later);
        // The record may continue on the next page.
        for byte in [at, at + record.len() as u64 - 1] {
            archive.fetch_segment(byte / segment_bytes, at / segment_bytes).await?;
        }
        let wal = CopyWal { fetched: &dir, edited, segment_bytes, page_bytes };
        wal.replace_record(Lsn(at), record).map_err(file_error("mark the end of recovery in", edited))?;
    }
    if let Some((_, stop)) = scan.included {
        archive.check_other_histories(&facts.other_histories, target_micros, Lsn(stop), on_check).await?;
    }
    remove_dir(&dir)?;
    Ok(scan.included.map(|(_, end)| Stop { lsn: Lsn(end), last_commit_ms: scan.last_micros.and_then(to_unix_ms) }))
}

fn read_backup_start(pgdata: &Path) -> Result<u64, PgError> {
    let path = pgdata.join("backup_label");
    let label = fs::read(&path).map_err(file_error("read", &path))?;
    let parse = |line: &str| line.strip_prefix("START WAL LOCATION: ")?.split(' ').next()?.parse::<Lsn>().ok();
    let start = String::from_utf8_lossy(&label).lines().find_map(parse).map(|lsn| lsn.0);
    start.ok_or_else(|| PgError::Malformed { path, what: "backup label", detail: "its start is missing".to_owned() })
}

/// The end of a transaction, or of its first phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TransactionEnd {
    xid: [u8; 4],
    micros: i64,
}

impl TransactionEnd {
    fn parse(record: &[u8]) -> Option<Self> {
        let offset = match (*record.get(17)?, record.get(16)? & 0x70) {
            (TRANSACTION, COMMIT | ABORT | COMMIT_PREPARED | ABORT_PREPARED) => 0,
            (TRANSACTION, PREPARE) => 16,
            _ => return None,
        };
        let micros = i64::from_ne_bytes(main_data(record)?.get(offset..offset + 8)?.try_into().ok()?);
        Some(Self { xid: record.get(4..8)?.try_into().ok()?, micros })
    }
}

/// Returns the time that a recovery compares with its target, in Unix milliseconds, if `record` ends a transaction.
pub(crate) fn transaction_end_ms(record: &[u8]) -> Option<u64> {
    TransactionEnd::parse(record).map(|end| to_unix_ms(end.micros).unwrap_or(0))
}

/// Returns an abort record, without its checksum, that follows the record at `previous`.
fn abort_record(previous: u64, end: TransactionEnd) -> Vec<u8> {
    let header =
        [&34_u32.to_ne_bytes()[..], &end.xid, &previous.to_ne_bytes(), &[ABORT, TRANSACTION], &[0; 6]].concat();
    [&header[..], &[255, 8], &end.micros.to_ne_bytes()].concat()
}

/// Calls `visit` for each record that starts in `segment`. Returns `false` if one of them is invalid or incomplete.
fn visit_records(
    wal: &mut WalSegmentReader<'_>,
    (segment, segment_bytes): (u64, u64),
    mut visit: impl FnMut(&RawWalRecord),
) -> io::Result<bool> {
    let Some(mut position) = wal.first_record(segment * segment_bytes)? else { return Ok(false) };
    let mut previous = None;
    while position / segment_bytes == segment {
        let Some(record) = wal.next_record(position, previous)? else { return Ok(false) };
        visit(&record);
        previous = Some(record.at);
        position = record.next;
    }
    Ok(true)
}

/// Returns the times at which transactions end in the segment at `start`, in Unix milliseconds and in the order of the
/// WAL. These are the times that a recovery to a time compares. `timelines` are given newest first.
///
/// Returns `None` if a record cannot be read. The last one may continue in the next segment, and not be on disk yet.
///
/// # Errors
/// A file in `wal_dir` cannot be read.
pub fn read_commit_times(
    wal_dir: &Path,
    timelines: Vec<Timeline>,
    start: Lsn,
    segment_bytes: u64,
) -> io::Result<Option<Vec<u64>>> {
    let mut wal = WalSegmentReader::for_timelines(wal_dir, timelines, segment_bytes);
    let mut times_ms = Vec::new();
    let is_complete = visit_records(&mut wal, (start.0 / segment_bytes, segment_bytes), |record| {
        let at_ms = transaction_end_ms(&record.bytes);
        times_ms.extend(at_ms.filter(|at_ms| times_ms.last() != Some(at_ms)));
    })?;
    Ok(is_complete.then_some(times_ms))
}

/// The WAL segment in which a primary's shutdown checkpoint starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalSegment {
    /// The times at which transactions end before the checkpoint, as [`read_commit_times`] returns them.
    pub commit_times_ms: Vec<u64>,
    /// The end of the checkpoint's record.
    pub end: Lsn,
}

/// Reads the segment with the shutdown checkpoint at `checkpoint`, and ignores any later WAL. Returns `None` if the
/// records do not lead to that checkpoint.
///
/// # Errors
/// A file in `wal_dir` cannot be read.
pub fn read_final_segment(
    wal_dir: &Path,
    timeline: Timeline,
    checkpoint: Lsn,
    segment_bytes: u64,
) -> io::Result<Option<FinalSegment>> {
    let mut wal = WalSegmentReader::for_timelines(wal_dir, vec![timeline], segment_bytes);
    let mut commit_times_ms = Vec::new();
    let mut end = None;
    visit_records(&mut wal, (checkpoint.0 / segment_bytes, segment_bytes), |record| {
        if record.at < checkpoint.0 {
            commit_times_ms.extend(TransactionEnd::parse(&record.bytes).map(|it| to_unix_ms(it.micros).unwrap_or(0)));
        } else if record.at == checkpoint.0
            && (record.bytes[17], record.bytes[16] & 0xF0) == (XLOG, SHUTDOWN_CHECKPOINT)
        {
            end = Some(Lsn(record.next));
        }
    })?;
    Ok(end.map(|end| FinalSegment { commit_times_ms, end }))
}

/// Reads the times of the records that start in `segment`.
fn read_segment_times(
    wal: &mut WalSegmentReader<'_>,
    (segment, segment_bytes): (u64, u64),
    target_micros: i64,
) -> io::Result<SegmentTimes> {
    let mut times = SegmentTimes::default();
    let mut last_record_of = HashMap::new();
    let mut last_restart = 0;
    visit_records(wal, (segment, segment_bytes), |record| {
        let xid = &record.bytes[4..8];
        let xid = u32::from_ne_bytes([xid[0], xid[1], xid[2], xid[3]]);
        match (TransactionEnd::parse(&record.bytes), record.bytes[17], record.bytes[16] & 0xF0) {
            (Some(TransactionEnd { micros, .. }), ..) => {
                // A transaction reads the clock after it has written all its other records.
                let timed_after = last_record_of.remove(&xid).unwrap_or(0).max(last_restart);
                times.push(Commit { start: record.at, end: record.next, micros, timed_after }, target_micros);
            }
            (None, XLOG, BACKUP_END) => times.backup_ends.push(record.next),
            (None, XLOG, SHUTDOWN_CHECKPOINT | END_OF_RECOVERY) => last_restart = record.at,
            (None, ..) if xid != 0 => drop(last_record_of.insert(xid, record.at)),
            (None, ..) => {}
        }
    })?;
    Ok(times)
}

/// A search for the first transaction that ended after a time.
#[derive(Debug, Clone, Copy)]
struct Scan {
    /// The LSN at which the next record starts.
    position: u64,
    previous: Option<u64>,
    limit_micros: i64,
    backup_start: u64,
    /// The start and the end of the last record that recovery must replay.
    included: Option<(u64, u64)>,
    /// The start of the record after that one.
    first_excluded: Option<u64>,
    /// The time of the last transaction that recovery must replay.
    last_micros: Option<i64>,
}

impl Scan {
    fn new(position: u64, limit_micros: i64, backup_start: u64) -> Self {
        Self {
            position,
            previous: None,
            limit_micros,
            backup_start,
            included: None,
            first_excluded: None,
            last_micros: None,
        }
    }

    /// Reads as far as `wal` goes, or up to the first transaction after the limit, which it returns.
    fn advance(&mut self, wal: &mut WalSegmentReader<'_>) -> io::Result<Option<TransactionEnd>> {
        loop {
            let Some(record) = wal.next_record(self.position, self.previous)? else { return Ok(None) };
            if let Some(later) = self.visit(&record) {
                return Ok(Some(later));
            }
        }
    }

    fn visit(&mut self, record: &RawWalRecord) -> Option<TransactionEnd> {
        (self.position, self.previous) = (record.next, Some(record.at));
        let end = TransactionEnd::parse(&record.bytes);
        let is_included = match (record.bytes[17], record.bytes[16] & 0xF0) {
            // No recovery can stop before the end of its backup.
            (XLOG, BACKUP_END) => main_data(&record.bytes) == Some(&self.backup_start.to_ne_bytes()[..]),
            // A switch changes nothing, and no valid page follows it on which a longer record could continue.
            (XLOG, SWITCH) => self.included.is_some() && self.first_excluded.is_none(),
            _ => end.is_some_and(|end| end.micros <= self.limit_micros),
        };
        if is_included {
            (self.included, self.first_excluded) = (Some((record.at, record.next)), None);
            self.last_micros = end.map(|end| end.micros).or(self.last_micros);
            return None;
        }
        self.first_excluded.get_or_insert(record.at);
        end
    }
}

/// The archived WAL of one timeline history, as `restore_command` provides it.
struct Archive<'a> {
    server: &'a TemporaryServer,
    restore_command: &'a str,
    dir: PathBuf,
    segment_bytes: u64,
    history: TimelineHistory,
    /// Whether the fetches are of segments that recovery may never need. The command learns that from `HASUP_WAL_PROBE`.
    is_probing: bool,
}

impl Archive<'_> {
    /// Reads the segments that a survey asks for, and returns the result of [`ClockSurvey::resolve`].
    async fn survey(&self, input: SurveyInput, mut on_check: impl FnMut(ClockCheck)) -> Result<Option<u64>, PgError> {
        let target_micros = input.target_micros;
        let mut survey = ClockSurvey::new(input);
        loop {
            let (segments, check) = match survey.resolve() {
                Ok(early_commit) => return Ok(early_commit),
                Err(Unresolved::Ambiguous(ambiguity)) => return Err(PgError::Refused(ambiguity.to_string())),
                Err(Unresolved::Unread(segments, check)) => (segments, check),
            };
            for segment in segments {
                if survey.contains(segment) {
                    continue;
                }
                if let Some(check) = check {
                    on_check(ClockCheck { read: survey.segments_read(), ..check });
                }
                survey.insert(segment, self.read_times(segment, target_micros).await?);
            }
        }
    }

    /// Refuses the time, which stands for `stop` in the archive's own history, if one of `others` has it too.
    async fn check_other_histories(
        mut self,
        others: &[OtherHistory],
        target_micros: i64,
        stop: Lsn,
        mut on_check: impl FnMut(ClockCheck),
    ) -> Result<(), PgError> {
        let wanted: Vec<_> = others.iter().map(|other| other.segments_to_read(stop, self.segment_bytes)).collect();
        let mut check = ClockCheck { read: 0, total: wanted.iter().map(|it| it.len() as u64).sum(), lsn: stop };
        self.is_probing = true;
        for (other, segments) in others.iter().zip(wanted) {
            // The fetched segments are looked up by their numbers, which all histories share.
            remove_dir(&self.dir)?;
            self.server.layout.make_dir(&self.dir)?;
            self.history =
                TimelineHistory { timeline: other.timeline, ancestors: other.ancestors.clone(), is_placeholder: false };

            let mut times = Vec::new();
            for segment in segments {
                on_check(check);
                times.extend(self.read_times(segment, target_micros).await?);
                check.read += 1;
            }
            if let Some(refusal) = other.refusal(&times, target_micros, stop) {
                return Err(PgError::Refused(refusal));
            }
        }
        Ok(())
    }

    /// Reads the commit times in `segment`. Returns `None` if the archive does not provide it: the final scan reports a
    /// segment that recovery needs.
    async fn read_times(&self, segment: u64, target_micros: i64) -> Result<Option<SegmentTimes>, PgError> {
        if self.try_fetch_segment(segment, segment).await?.is_some() {
            return Ok(None);
        }
        let read = async || {
            let dir = self.dir.clone();
            let segment_bytes = self.segment_bytes;
            let timelines = self.timelines().map(|(timeline, ..)| timeline).collect();
            let read = move || {
                let mut wal = WalSegmentReader::for_timelines(&dir, timelines, segment_bytes);
                let times = read_segment_times(&mut wal, (segment, segment_bytes), target_micros)?;
                Ok((times, wal.missing_segment()))
            };
            run_on_new_thread(read).await.and_then(|result| result).map_err(file_error("read the WAL in", &self.dir))
        };
        let (times, missing) = read().await?;
        // The last record may continue in the next segment.
        if missing == Some(segment + 1) && self.try_fetch_segment(segment + 1, segment).await?.is_none() {
            return Ok(Some(read().await?.0));
        }
        Ok(Some(times))
    }

    /// Completes `scan`, and returns it with the first transaction after its limit.
    async fn scan(&self, mut scan: Scan) -> Result<(Scan, TransactionEnd), PgError> {
        loop {
            let (dir, segment_bytes) = (self.dir.clone(), self.segment_bytes);
            let timelines = self.timelines().map(|(timeline, ..)| timeline).collect();
            let advance = move || {
                let mut wal = WalSegmentReader::for_timelines(&dir, timelines, segment_bytes);
                scan.advance(&mut wal).map(|later| (scan, later, wal.missing_segment()))
            };
            let advanced = run_on_new_thread(advance).await.and_then(|result| result);
            let (advanced, later, missing) = advanced.map_err(file_error("read the WAL in", &self.dir))?;
            scan = advanced;
            let at = scan.position;
            match (later, missing) {
                (Some(later), _) => return Ok((scan, later)),
                (None, Some(segment)) => self.fetch_segment(segment, at / segment_bytes).await?,
                (None, None) => {
                    return Err(PgError::Replay(format!("the WAL is invalid at {}, before the target time", Lsn(at))));
                }
            }
        }
    }

    /// Returns each timeline of the history, newest first, with its first and last segment.
    fn timelines(&self) -> impl Iterator<Item = (Timeline, u64, u64)> {
        let (mut spans, mut first) = (Vec::new(), 0);
        for (timeline, end) in &self.history.ancestors {
            spans.push((*timeline, first, end.0 / self.segment_bytes));
            first = end.0 / self.segment_bytes;
        }
        spans.push((self.history.timeline, first, u64::MAX));
        spans.into_iter().rev()
    }

    /// Fetches `segment` as recovery would, and deletes the segments that are far from `current..=segment`.
    async fn fetch_segment(&self, segment: u64, current: u64) -> Result<(), PgError> {
        self.try_fetch_segment(segment, current).await?.map_or(Ok(()), |absence| Err(PgError::Replay(absence)))
    }

    /// Like [`Self::fetch_segment`], but returns the message if the archive lacks the segment. A failed fetch remains an
    /// error, as a survey would otherwise skip WAL that exists.
    async fn try_fetch_segment(&self, segment: u64, current: u64) -> Result<Option<String>, PgError> {
        let wanted = current.saturating_sub(CACHED_SEGMENTS)..=segment + CACHED_SEGMENTS;
        for (name, path) in list_entries(&self.dir)? {
            match parse_segment_name(&name, self.segment_bytes) {
                Some((_, number)) if number == segment => return Ok(None),
                Some((_, number)) if !wanted.contains(&number) => {
                    fs::remove_file(&path).map_err(file_error("remove", &path))?;
                }
                Some(_) | None => {}
            }
        }
        let mut absences = Vec::new();
        let timelines = self.timelines().filter(|(_, first, last)| (*first..=*last).contains(&segment));
        // An ancestor's copy may continue with an abandoned history, and a probed segment stays for the final scan.
        for (timeline, ..) in timelines.take(if self.is_probing { 1 } else { usize::MAX }) {
            let name = segment_name(timeline, Lsn(segment * self.segment_bytes), self.segment_bytes);
            let Some(output) = self.fetch_file(&name).await? else { return Ok(None) };
            absences.push(format!("the archive does not provide {name}, which the target time needs. {output}"));
        }
        Ok(Some(absences.first().map_or("", |text| text.trim_end()).to_owned()))
    }

    /// Runs `restore_command` for the file `name`. Returns its error output if the archive lacks the file.
    async fn fetch_file(&self, name: &str) -> Result<Option<String>, PgError> {
        let (relative, pgdata) = (format!("{SEARCH_DIR}/fetching"), &self.server.layout.pgdata);
        let parts = self.restore_command.split("%%").map(|part| part.replace("%f", name).replace("%p", &relative));
        let mut args = vec!["-i".to_owned(), format!("--chdir={}", pgdata.display()), format!("PATH={SEARCH_PATH}")];
        args.extend(self.is_probing.then(|| "HASUP_WAL_PROBE=1".to_owned()));
        args.extend(self.server.priority_prefix().iter().chain(&["/bin/sh", "-c"]).map(|word| (*word).to_owned()));
        args.push(parts.collect::<Vec<_>>().join("%"));
        let fetched = pgdata.join(&relative);
        match ExternalCommand::new("/usr/bin/env", args, FETCH_TIMEOUT).run().await {
            Ok(_) if !exists(&fetched)? => Ok(Some(String::new())),
            Ok(_) => fs::rename(&fetched, self.dir.join(name)).map(|()| None).map_err(file_error("rename", &fetched)),
            // PostgreSQL draws the same line between absence and failure.
            Err(ExecError::Failed { status, last_lines, .. }) if status.code().is_some_and(|code| code <= 125) => {
                Ok(Some(last_lines))
            }
            Err(ExecError::Failed { last_lines, .. }) => {
                Err(PgError::Replay(format!("could not restore file \"{name}\" from archive: {last_lines}")))
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the last record that a recovery to the time 5 replays.
    fn last_replayed(records: &[(u8, u8, i64)]) -> Option<u64> {
        scanned(records).included.map(|(at, _)| at)
    }

    fn scanned(records: &[(u8, u8, i64)]) -> Scan {
        let mut scan = Scan::new(0, 5, 77);
        let later = records.iter().zip(0..).find_map(|((manager, info, value), at)| {
            let padding = if (*manager, *info) == (TRANSACTION, PREPARE) { 16 } else { 0 };
            let data = [&[0; 16][..padding], &value.to_ne_bytes()].concat();
            let bytes = [&[0; 16][..], &[*info, *manager], &[0; 6], &[255, 0], &data].concat();
            scan.visit(&RawWalRecord { at, bytes, next: at + 1 })
        });
        assert!(later.is_some());
        scan
    }

    #[test]
    fn scan_keeps_the_time_of_the_last_replayed_commit() {
        let commit = |at| (TRANSACTION, COMMIT, at);
        assert_eq!(scanned(&[commit(2), commit(3), (XLOG, SWITCH, 0), commit(9)]).last_micros, Some(3));
        assert_eq!(scanned(&[(XLOG, BACKUP_END, 77), commit(9)]).last_micros, None);
    }

    #[test]
    fn replay_ends_with_the_last_record_that_is_known_to_precede_the_time() {
        let (drop_database, switch, commit) = ((4, 0x20, 0), (XLOG, SWITCH, 0), |at| (TRANSACTION, COMMIT, at));
        assert_eq!(last_replayed(&[commit(4), commit(5), drop_database, switch, commit(6), commit(5)]), Some(1));
        assert_eq!(last_replayed(&[(XLOG, BACKUP_END, 77), switch, drop_database, commit(6)]), Some(1));
        assert_eq!(last_replayed(&[commit(4), drop_database, (XLOG, BACKUP_END, 99), commit(6)]), Some(0));
        assert_eq!(last_replayed(&[commit(4), (TRANSACTION, PREPARE, 5), (TRANSACTION, PREPARE, 6)]), Some(1));
        assert_eq!(last_replayed(&[switch, commit(6)]), None);
    }

    #[test]
    fn times_are_parsed_in_utc_only() {
        let parsed = ["2000-01-01 00:00:01.250+00", "2000-01-01 00:01:00+00", "2000-01-01 00:00:00+01"].map(parse_time);
        assert_eq!(parsed, [Some(1_250_000), Some(60_000_000), None]);
    }
}
