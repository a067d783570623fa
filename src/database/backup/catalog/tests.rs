//! Tests of the catalog, including a seeded model of a cluster that fails over, rolls back and loses WAL.

use std::collections::{BTreeMap, BTreeSet};

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;
use crate::inventory::{ArchiveListing, Inventory};

const SEGMENT: u64 = 4;

/// A database in which each unit of WAL is one commit, with the archiver's view of it.
struct Model {
    history: WalHistory,
    /// The commit time of each unit of the current WAL.
    wal: Vec<u64>,
    now: u64,
    catalog: DatabaseCatalog,
    /// The archived segments by timeline and number.
    archive: BTreeMap<(Timeline, u64), Vec<u64>>,
    histories: BTreeMap<Timeline, WalHistory>,
    /// The WAL that each backup contains, by label.
    backups: BTreeMap<String, Vec<u64>>,
    /// The times at which commits were discarded, each with the WAL before that.
    discarded: Vec<(u64, Vec<u64>)>,
}

impl Model {
    fn new() -> Self {
        let history = WalHistory { timeline: Timeline(1), ancestors: Vec::new() };
        let mut catalog = DatabaseCatalog::new(15, SEGMENT);
        catalog.start_span(&history, Lsn(0), 0);
        let histories = BTreeMap::from([(Timeline(1), history.clone())]);
        let (archive, backups) = (BTreeMap::new(), BTreeMap::new());
        Self { history, wal: Vec::new(), now: 0, catalog, archive, histories, backups, discarded: Vec::new() }
    }

    fn end(&self) -> Lsn {
        Lsn(self.wal.len() as u64)
    }

    fn commit(&mut self) {
        self.now += 2;
        self.wal.push(self.now);
    }

    fn archive(&mut self) {
        let span = self.catalog.spans.last_mut().unwrap();
        while span.end.0 + SEGMENT <= self.wal.len() as u64 {
            let segment = self.wal[span.end.0 as usize..][..SEGMENT as usize].to_vec();
            span.until_ms = span.until_ms.max(segment[segment.len() - 1] - 1);
            let key = (self.history.timeline_before(Lsn(span.end.0 + SEGMENT)), span.end.0 / SEGMENT);
            assert!(self.archive.insert(key, segment.clone()).is_none_or(|old| old == segment));
            span.end.0 += SEGMENT;
        }
    }

    fn back_up(&mut self) {
        let (label, start_lsn) = (self.now.to_string(), self.end());
        self.backups.insert(label.clone(), self.wal.clone());
        self.commit();
        let mut backups = self.catalog.backups.clone();
        backups.push(DatabaseBackup {
            label,
            kind: BackupKind::Full,
            started_at_ms: self.now,
            finished_at_ms: self.now + 1,
            timeline: self.history.timeline,
            start_lsn,
            stop_lsn: self.end(),
            database_bytes: 0,
            stored_bytes: 0,
            has_page_errors: false,
            stanza: Stanza::default(),
            is_damaged: false,
        });
        // The two oldest of six backups expire.
        let expired = if backups.len() == 6 { 2 } else { 0 };
        self.catalog.set_backups(backups.split_off(expired));
    }

    /// Records a listing of the archive and of the backups that the model still has, and returns the new losses.
    fn inspect(&mut self, checksums: &ChecksumReport) -> Vec<String> {
        let key = |(timeline, number): &(Timeline, u64)| format!("15-1/0/{:08X}{number:016X}-0.zst", timeline.0);
        let keys = self.archive.keys().map(key).chain(["archive.info".to_owned()]);
        let keys: Vec<_> = keys.map(|key| format!("database/archive/hasup/{key}")).collect();
        let backups = self.catalog.backups.iter().filter(|backup| self.backups.contains_key(&backup.label));
        let inventory = Inventory {
            backups: backups.map(|backup| DatabaseBackup { is_damaged: false, ..backup.clone() }).collect(),
            archive: ArchiveListing::parse(keys.iter().map(String::as_str)),
            stanzas_without_info: Vec::new(),
        };
        let expiry = ExpectedExpiry { cutoff_ms: 0, has_just_run: false };
        let known = self.catalog.clone();
        record_inspection(&mut self.catalog, &known, &inventory, checksums, expiry)
    }

    /// Promotes a node that lacks the last `lost` units of WAL.
    fn promote(&mut self, lost: u64) {
        let fork = Lsn(self.end().0.saturating_sub(lost));
        if lost > 0 {
            self.discarded.push((self.now, self.wal.clone()));
        }
        self.wal.truncate(fork.0 as usize);
        let parent = self.history.timeline_before(fork);
        self.history.ancestors.retain(|(timeline, _)| *timeline < parent);
        self.history.ancestors.push((parent, fork));
        self.history.timeline = Timeline(self.history.timeline.0 + 1);
        self.histories.insert(self.history.timeline, self.history.clone());
        if !self.catalog.follow(&self.history, None) {
            self.catalog.start_span(&self.history, self.end(), self.now);
        }
        assert_eq!(self.catalog.next_segment(&self.history), self.catalog.spans.last().map(|span| span.end));
    }

    /// Recovers as PostgreSQL would, and returns the commits. Panics if a segment is missing before the target.
    fn restore(&self, plan: &RestorePlan, at: u64) -> Vec<u64> {
        let mut wal = self.backups[&plan.backup.label].clone();
        loop {
            let (next, history) = (wal.len() as u64, &self.histories[&plan.timeline]);
            let number = next / SEGMENT;
            let segment = self.archive.get(&(history.timeline_before(Lsn((number + 1) * SEGMENT)), number));
            let segment =
                segment.unwrap_or_else(|| panic!("segment {number} is missing for {plan:?}: {:?}", self.catalog));
            match segment[(next % SEGMENT) as usize] {
                commit if commit > at => return wal,
                commit => wal.push(commit),
            }
        }
    }
}

#[test]
fn every_listed_time_restores_a_state_that_existed_then() {
    let mut restored = 0;
    for seed in 0..150 {
        let (mut random, mut model) = (Xoshiro256PlusPlus::seed_from_u64(seed), Model::new());
        for _ in 0..150 {
            match random.next_u64() % 40 {
                0 | 1 => model.back_up(),
                2 | 3 => model.promote(0),
                4 => model.promote(random.next_u64() % 30),
                5 if random.next_u64() % 3 == 0 => {
                    let (history, end) = (model.history.clone(), model.end());
                    model.catalog.start_span(&history, end, model.now);
                }
                6..=14 => model.archive(),
                _ => model.commit(),
            }
        }
        let ranges = model.catalog.ranges();
        for at in 0..model.now {
            let plan = model.catalog.plan_restore(Some(at));
            let is_listed = ranges.iter().any(|range| (range.from_ms..=range.until_ms).contains(&at));
            assert_eq!(plan.is_ok(), is_listed, "seed {seed} at {at}");
            let Ok(plan) = plan else { continue };
            // Commits that a later promotion discarded may be missing, if they were never archived.
            let later = model.discarded.iter().filter(|(when, _)| *when >= at).map(|(_, wal)| wal).chain([&model.wal]);
            let states: BTreeSet<Vec<u64>> =
                later.map(|wal| wal.iter().copied().filter(|commit| *commit <= at).collect()).collect();
            assert!(states.contains(&model.restore(&plan, at)), "seed {seed} at {at}");
            restored += 1;
        }
    }
    assert!(restored > 5000, "only {restored} times were restorable");
}

#[test]
fn failovers_leave_one_range_and_lost_wal_leaves_two() {
    let mut model = Model::new();
    let work = |model: &mut Model| {
        (0..9).for_each(|_| model.commit());
        model.archive();
    };
    assert_eq!(model.catalog.plan_restore(None), Err(PlanError::NoBackup));
    model.back_up();
    for lost in [0, 1, 7, 0] {
        work(&mut model);
        model.promote(lost);
    }
    work(&mut model);
    let [first] = model.catalog.ranges()[..] else { panic!("{:?}", model.catalog.ranges()) };

    work(&mut model);
    let (history, end) = (model.history.clone(), Lsn(model.end().0 + SEGMENT));
    (0..SEGMENT).for_each(|_| model.commit());
    model.catalog.start_span(&history, end, model.now);
    assert_eq!(model.catalog.current_backups().count(), 0, "a full backup is needed");
    model.back_up();
    work(&mut model);
    let [before, after] = model.catalog.ranges()[..] else { panic!("{:?}", model.catalog.ranges()) };
    let error = |at| model.catalog.plan_restore(Some(at)).unwrap_err();
    assert_eq!(error(first.from_ms - 1), PlanError::TooEarly { earliest_ms: first.from_ms });
    assert_eq!(error(after.from_ms - 1), PlanError::InGap { before_ms: before.until_ms, after_ms: after.from_ms });
    assert_eq!(error(after.until_ms + 1), PlanError::NotArchived { latest_ms: after.until_ms });
}

/// Returns a model with three backups, and archived commits after each.
fn with_three_backups() -> Model {
    let mut model = Model::new();
    for _ in 0..3 {
        model.back_up();
        (0..15).for_each(|_| model.commit());
    }
    model.archive();
    model
}

#[test]
fn times_during_the_switch_of_a_rollback_are_a_gap() {
    let mut model = with_three_backups();
    let before_ms = model.catalog.spans[0].until_ms;
    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(model.catalog.follow(&history, Some(before_ms + 50)));
    model.catalog.spans[1].until_ms += 10;
    assert_eq!(model.catalog.plan_restore(Some(before_ms)).unwrap().timeline, Timeline(1));
    assert_eq!(
        model.catalog.plan_restore(Some(before_ms + 1)),
        Err(PlanError::InGap { before_ms, after_ms: before_ms + 50 })
    );
}

#[test]
fn no_listed_time_needs_a_segment_that_has_vanished() {
    for number in 0..12 {
        let mut model = with_three_backups();
        model.archive.remove(&(Timeline(1), number));
        assert_eq!(model.inspect(&ChecksumReport::default()).len(), 1);
        assert_eq!(model.inspect(&ChecksumReport::default()), [""; 0], "a loss is reported once");
        assert_eq!(model.catalog.spans[0].holes, [(Lsn(number * SEGMENT), Lsn((number + 1) * SEGMENT))]);
        let times: Vec<u64> = model.catalog.ranges().iter().flat_map(|range| range.from_ms..range.until_ms).collect();
        assert!(times.len() > 20, "segment {number}");
        for at in times {
            let restored = model.restore(&model.catalog.plan_restore(Some(at)).unwrap(), at);
            assert_eq!(restored.last(), model.wal.iter().rfind(|commit| **commit <= at));
        }
    }
}

#[test]
fn damage_leaves_times_out_only_while_it_lasts() {
    let mut model = with_three_backups();
    let (intact, oldest) = (model.catalog.ranges(), model.catalog.backups[0].label.clone());
    let contents = model.backups.remove(&oldest).unwrap();
    assert_eq!(model.inspect(&ChecksumReport::default()).len(), 1);
    assert_eq!(model.catalog.ranges()[0].from_ms, model.catalog.backups[1].finished_at_ms);
    model.backups.insert(oldest, contents);

    let mut checksums = ChecksumReport::default();
    checksums.add_segment(Stanza(0), Timeline(1), Lsn(10 * SEGMENT), Lsn(11 * SEGMENT));
    assert_eq!(model.inspect(&checksums).len(), 1);
    assert_eq!(model.catalog.current_backups().count(), 0, "no backup leads past the damaged segment");
    assert_eq!(plan_expiry(&model.catalog, 1, 9 * DAY_MS, None), None);

    assert_eq!(model.inspect(&ChecksumReport::default()), [""; 0]);
    assert_eq!(model.catalog.ranges(), intact);
}

const DAY_MS: u64 = 86_400_000;

#[test]
fn expiry_keeps_what_the_retention_needs_and_the_last_backup_that_restored() {
    let mut catalog = with_three_backups().catalog;
    for (backup, day) in catalog.backups.iter_mut().zip([1, 5, 9]) {
        backup.finished_at_ms = day * DAY_MS;
    }
    let now = 10 * DAY_MS;
    catalog.spans[0].until_ms = now;
    let days = |catalog: &DatabaseCatalog, kept| plan_expiry(catalog, 3, now, kept).unwrap().retention_days;
    assert_eq!(days(&catalog, None), 3, "the first backup expires");
    assert_eq!(days(&catalog, Some(&catalog.backups[0])), 6);
    let mut damaged = catalog.clone();
    damaged.backups[1].is_damaged = true;
    assert_eq!(days(&damaged, None), 6);

    let history = catalog.spans[0].history.clone();
    catalog.start_span_in(Stanza(1), &history, Lsn(0), now);
    assert_eq!(plan_expiry(&catalog, 3, 99 * DAY_MS, None), None, "the new stanza has no backup yet");
    catalog.spans[1].end = catalog.spans[0].end;
    catalog.backups.push(DatabaseBackup { stanza: Stanza(1), finished_at_ms: now, ..catalog.backups[0].clone() });
    let stanzas = |day: u64| plan_expiry(&catalog, 3, day * DAY_MS, None).unwrap().stanzas;
    assert_eq!([stanzas(13), stanzas(14)], [vec![], vec![Stanza(0)]]);
}

/// Returns the indexes in the catalog of the backups that a restore tries in turn if each one is damaged.
fn tried_backups(
    catalog: &DatabaseCatalog,
    at_ms: Option<u64>,
    choice: &RestoreChoice,
) -> Result<Vec<usize>, PlanError> {
    let fault = RestoreFault::DamagedBackup { label: String::new(), message: String::new() };
    let first = RestorePlan::choose(catalog, at_ms, choice)?;
    let plans = std::iter::successors(Some(first), |plan| Some(plan.fall_back(&fault)?.0));
    Ok(plans.map(|plan| catalog.backups.iter().position(|it| *it == plan.backup).unwrap()).collect())
}

#[test]
fn restore_falls_back_only_to_backups_that_lead_to_the_same_state() {
    let mut catalog = with_three_backups().catalog;
    let [_, second, third] = <[DatabaseBackup; 3]>::try_from(catalog.backups.clone()).unwrap();
    let (any, end) = (RestoreChoice::default(), catalog.spans[0].end);
    let lsn = |lsn| RestoreChoice { point: Some(WalPoint::Lsn(lsn)), ..RestoreChoice::default() };
    let only = |label: &str| RestoreChoice { backup: Some(label.to_owned()), ..RestoreChoice::default() };
    assert_eq!(tried_backups(&catalog, None, &any), Ok(vec![2, 1, 0]));
    assert_eq!(tried_backups(&catalog, Some(second.finished_at_ms), &any), Ok(vec![1, 0]));
    assert_eq!(tried_backups(&catalog, None, &lsn(third.start_lsn)), Ok(vec![1, 0]));
    assert_eq!(tried_backups(&catalog, None, &lsn(end)), Err(PlanError::LsnNotArchived { end }));
    assert_eq!(tried_backups(&catalog, None, &lsn(Lsn(0))), Err(PlanError::LsnNotCovered));
    let named = RestoreChoice { point: Some(WalPoint::RestorePoint("a".to_owned())), ..RestoreChoice::default() };
    assert_eq!(tried_backups(&catalog, Some(9), &named), Err(PlanError::TwoStops));
    assert_eq!(tried_backups(&catalog, None, &only(&second.label)), Ok(vec![1]));
    let too_new = tried_backups(&catalog, Some(second.finished_at_ms), &only(&third.label));
    assert_eq!(too_new, Err(PlanError::UnusableBackup { label: third.label.clone() }));
    assert!(matches!(tried_backups(&catalog, None, &only("x")), Err(PlanError::UnknownBackup { .. })));
    let unnamed = RestoreChoice { point: Some(WalPoint::RestorePoint(String::new())), ..RestoreChoice::default() };
    assert_eq!(tried_backups(&catalog, None, &unnamed), Err(PlanError::InvalidRestorePoint));
    assert_eq!(catalog.plan_restore(None).unwrap().fallbacks, [], "a test restore shows damage");

    let plan = RestorePlan::choose(&catalog, None, &any).unwrap();
    let damage = |start| RestoreFault::UnusableWal { name: String::new(), start, is_missing: false };
    assert_eq!(plan.fall_back(&damage(third.start_lsn)), None);
    assert_eq!(plan.fall_back_before_damage(&damage(third.start_lsn)).unwrap().0.backup, second);
    assert_eq!(plan.fall_back_before_damage(&damage(third.stop_lsn)), None);

    catalog.spans[0].holes = vec![(Lsn(8), Lsn(12))];
    assert_eq!(tried_backups(&catalog, None, &any), Ok(vec![2, 1]));
    catalog.spans[0].holes.push((Lsn(40), Lsn(44)));
    assert_eq!(tried_backups(&catalog, None, &any), Err(PlanError::DamagedEnd { start: Lsn(40) }));
    let accepting = RestoreChoice { accepts_damaged_wal: true, ..RestoreChoice::default() };
    assert_eq!(tried_backups(&catalog, None, &accepting), Ok(vec![2, 1, 0]));
}

#[test]
fn end_of_the_archive_is_not_in_a_history_of_which_nothing_is_archived() {
    let mut model = with_three_backups();
    model.promote(6);
    assert_eq!(model.catalog.plan_restore(None).unwrap().timeline, Timeline(1));
    (0..9).for_each(|_| model.commit());
    model.archive();
    assert_eq!(model.catalog.plan_restore(None).unwrap().timeline, Timeline(2));
}

/// Returns a catalog whose three backups ended on the days 1, 2 and 3, and whose archive reaches day 4.
fn daily_catalog() -> DatabaseCatalog {
    let mut catalog = with_three_backups().catalog;
    catalog.backups.iter_mut().zip(1..).for_each(|(backup, day)| backup.finished_at_ms = day * DAY_MS);
    catalog.spans[0].until_ms = 4 * DAY_MS;
    catalog
}

#[test]
fn times_that_a_wrong_clock_hides_are_left_to_the_search_of_the_wal() {
    let tried = |catalog: &DatabaseCatalog, at_ms| tried_backups(catalog, Some(at_ms), &RestoreChoice::default());
    let mut behind = daily_catalog();
    assert!(matches!(tried(&behind, 4 * DAY_MS + 1), Err(PlanError::NotArchived { .. })));
    behind.spans[0].extend_until(DAY_MS / 2);
    assert_eq!(tried(&behind, 4 * DAY_MS + 1), Ok(vec![2, 1, 0]));
    behind.spans[0].set_back_ms = None;
    assert_eq!(tried(&behind, 3 * DAY_MS + 1), Ok(vec![2, 1, 0]), "as an earlier release leaves the catalog");

    // All backups were made while the clock was ahead, and it has passed their times since.
    let mut ahead = daily_catalog();
    ahead.spans[0].extend_until(DAY_MS / 2);
    ahead.spans[0].extend_until(5 * DAY_MS);
    assert_eq!(tried(&ahead, DAY_MS - 1), Ok(vec![0]));
    assert!(matches!(tried(&ahead, DAY_MS / 4), Err(PlanError::TooEarly { .. })));
}

#[test]
fn plan_warns_of_an_early_stop() {
    let at_ms = 2 * DAY_MS + 300_000;
    let plan = daily_catalog().plan_restore(Some(at_ms)).unwrap();
    assert_eq!(plan.early_stop_warning(Some(at_ms - 45_000)), None);
    assert!(plan.early_stop_warning(Some(at_ms - 240_000)).unwrap().contains("that of 1970-01-03 00:01:00 UTC"));
    assert!(plan.early_stop_warning(None).unwrap().contains("that of 1970-01-03 00:00:00 UTC"));
    assert_eq!(RestorePlan { point: Some(WalPoint::Lsn(Lsn(9))), ..plan }.early_stop_warning(Some(0)), None);
}

#[test]
fn time_selects_the_history_of_an_lsn_unless_two_histories_may_have_it() {
    let mut catalog = daily_catalog();
    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(catalog.follow(&history, None));
    catalog.spans[1].end = Lsn(40);
    catalog.spans[1].extend_until(5 * DAY_MS);
    let lsn = RestoreChoice { point: Some(WalPoint::Lsn(Lsn(12))), ..RestoreChoice::default() };
    let timeline = |at_ms| RestorePlan::choose(&catalog, at_ms, &lsn).map(|plan| plan.timeline);
    assert_eq!([Some(3 * DAY_MS), None].map(timeline), [Ok(Timeline(1)), Ok(Timeline(2))]);

    let later = DatabaseBackup { label: "later".to_owned(), timeline: Timeline(2), ..catalog.backups[1].clone() };
    catalog.backups.push(later);
    catalog.spans[1].extend_until(3 * DAY_MS);
    let refused = RestorePlan::choose(&catalog, Some(3 * DAY_MS + 1), &RestoreChoice::default());
    assert!(matches!(refused, Err(PlanError::TwoHistories { .. })), "{refused:?}");
    let chosen = RestoreChoice { backup: Some("later".to_owned()), ..RestoreChoice::default() };
    assert_eq!(RestorePlan::choose(&catalog, Some(3 * DAY_MS + 1), &chosen).unwrap().timeline, Timeline(2));
}

#[test]
fn time_that_two_spans_share_is_refused_although_no_step_is_recorded() {
    let choose = |catalog: &DatabaseCatalog, at_ms, backup: Option<&str>| {
        let choice = RestoreChoice { backup: backup.map(str::to_owned), ..RestoreChoice::default() };
        RestorePlan::choose(catalog, Some(at_ms), &choice).map(|plan| plan.backup.label)
    };
    let earlier = daily_catalog().backups[2].label.clone();
    let at_ms = 3 * DAY_MS + 2000;

    // The clock went back by a day while WAL was lost. A rebuilt catalog lets the span start at the previous one's end.
    for from_ms in [3 * DAY_MS, 4 * DAY_MS] {
        let mut catalog = daily_catalog();
        let history = catalog.spans[0].history.clone();
        catalog.start_span(&history, Lsn(100), from_ms);
        catalog.spans[1].end = Lsn(200);
        catalog.spans[1].extend_until(5 * DAY_MS);
        catalog.backups.push(DatabaseBackup {
            label: "later".to_owned(),
            finished_at_ms: 3 * DAY_MS + 1000,
            start_lsn: Lsn(100),
            stop_lsn: Lsn(101),
            ..catalog.backups[0].clone()
        });

        let refusal = PlanError::TwoHistories { earlier: earlier.clone(), later: Some("later".to_owned()) };
        assert_eq!(choose(&catalog, at_ms, None), Err(refusal));
        for label in [earlier.as_str(), "later"] {
            assert_eq!(choose(&catalog, at_ms, Some(label)).as_deref(), Ok(label));
        }
        assert!(choose(&catalog, 2 * DAY_MS, None).is_ok() && choose(&catalog, 4 * DAY_MS + 1, None).is_ok());
    }
}

#[test]
fn time_that_one_commit_after_a_rollback_repeats_is_refused() {
    let mut catalog = daily_catalog();
    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(catalog.follow(&history, None));
    let choose = |catalog: &DatabaseCatalog| RestorePlan::choose(catalog, Some(3 * DAY_MS), &RestoreChoice::default());

    // This step is before the fork.
    catalog.spans[1].add_segment(SEGMENT, Some(&[4 * DAY_MS, DAY_MS, 5 * DAY_MS]));
    catalog.spans[1].extend_until(5 * DAY_MS);
    assert!(choose(&catalog).is_ok());

    catalog.spans[1].add_segment(SEGMENT, Some(&[2 * DAY_MS, 5 * DAY_MS]));
    let earlier = catalog.backups[2].label.clone();
    assert_eq!(choose(&catalog), Err(PlanError::TwoHistories { earlier, later: None }));
}

/// Returns the ordered runs of the last span, as numbers of segments.
fn ordered_segments(catalog: &DatabaseCatalog) -> Vec<(u64, u64)> {
    catalog.spans.last().unwrap().ordered.iter().map(|(start, end)| (start.0 / SEGMENT, end.0 / SEGMENT)).collect()
}

#[test]
fn ordered_runs_hold_only_segments_that_were_read_and_have_no_step() {
    let mut catalog = Model::new().catalog;
    let segments: [Option<&[u64]>; 11] = [
        Some(&[50_000, 41_000]),
        Some(&[]),
        Some(&[60_000]),
        // A step from the previous segment.
        Some(&[50_000]),
        Some(&[51_000]),
        // A step that is undone at once.
        Some(&[52_000, 1000, 53_000]),
        Some(&[54_000]),
        None,
        Some(&[70_000]),
        // Small steps add up.
        Some(&[64_000]),
        Some(&[58_000]),
    ];
    for times in segments {
        catalog.spans[0].add_segment(SEGMENT, times);
    }
    assert_eq!(ordered_segments(&catalog), [(0, 3), (4, 5), (6, 7), (8, 10)]);
    assert_eq!((catalog.spans[0].end, catalog.spans[0].set_back_ms), (Lsn(11 * SEGMENT), Some((1000, 70_000))));
}

#[test]
fn ordered_run_continues_after_a_failover_but_not_after_a_fork() {
    let mut catalog = Model::new().catalog;
    let add = |catalog: &mut DatabaseCatalog, at_ms| {
        catalog.spans.last_mut().unwrap().add_segment(SEGMENT, Some(&[at_ms]));
    };
    let fork = |timeline, lsn| WalHistory { timeline: Timeline(timeline), ancestors: vec![(Timeline(1), Lsn(lsn))] };
    for at_ms in [100_000, 200_000, 300_000] {
        add(&mut catalog, at_ms);
    }

    assert!(catalog.follow(&fork(2, 3 * SEGMENT + 1), None));
    add(&mut catalog, 400_000);
    assert_eq!(ordered_segments(&catalog), [(0, 4)]);

    assert!(catalog.follow(&fork(3, 2 * SEGMENT + 1), None));
    add(&mut catalog, 100_000);
    assert_eq!(ordered_segments(&catalog), [(0, 2), (2, 3)]);
}

#[test]
fn unsteady_clock_does_not_displace_a_long_ordered_run() {
    let mut catalog = Model::new().catalog;
    for at_ms in [1, 2, 3].into_iter().chain([50_000, 0, 1].repeat(100)) {
        catalog.spans[0].add_segment(SEGMENT, Some(&[at_ms]));
    }
    let runs = ordered_segments(&catalog);
    assert_eq!((runs.len(), runs[0]), (ORDERED_RUNS_MAX, (0, 4)));
}

#[test]
fn plan_lists_the_own_wal_of_other_spans_that_is_in_no_ordered_run() {
    // A rollback, its undoing, and a gap. The first span ends at 48.
    let mut catalog = daily_catalog();
    for (timeline, fork, end, day) in [(2, 10, 40, 5), (3, 46, 60, 6)] {
        let history = WalHistory { timeline: Timeline(timeline), ancestors: vec![(Timeline(1), Lsn(fork))] };
        assert!(catalog.follow(&history, None));
        let span = catalog.spans.last_mut().unwrap();
        span.end = Lsn(end);
        span.extend_until(day * DAY_MS);
    }
    let history = catalog.spans[2].history.clone();
    catalog.start_span(&history, Lsn(100), 7 * DAY_MS);
    catalog.spans[3].end = Lsn(120);
    catalog.spans[3].ordered = vec![(Lsn(100), Lsn(108)), (Lsn(112), Lsn(120))];

    let listed = |at_ms, choice: &RestoreChoice| -> Vec<(bool, u64, u64)> {
        let spans = RestorePlan::choose(&catalog, Some(at_ms), choice).unwrap().other_spans;
        spans.iter().flat_map(|span| span.unordered.iter().map(|part| (span.is_later, part.0.0, part.1.0))).collect()
    };
    let any = RestoreChoice::default();
    assert_eq!(listed(4 * DAY_MS, &any), [(true, 10, 40), (true, 46, 60), (true, 108, 112)]);
    assert_eq!(listed(5 * DAY_MS, &any), [(false, 10, 48), (true, 46, 60), (true, 108, 112)]);
    assert_eq!(listed(6 * DAY_MS, &any), [(false, 46, 48), (false, 10, 40), (true, 108, 112)]);
    let named = RestoreChoice { backup: Some(catalog.backups[0].label.clone()), ..RestoreChoice::default() };
    assert!(listed(4 * DAY_MS, &named).is_empty());
}

#[test]
fn restore_to_a_time_names_another_stanza_whose_commit_times_are_unknown() {
    let mut catalog = daily_catalog();
    let history = catalog.spans[0].history.clone();
    let warning = |catalog: &DatabaseCatalog, at_ms, choice: &RestoreChoice| {
        RestorePlan::choose(catalog, at_ms, choice).unwrap().other_stanza_warning(catalog, choice)
    };
    let at_ms = Some(3 * DAY_MS);
    let any = RestoreChoice::default();
    assert_eq!(warning(&catalog, at_ms, &any), None);

    catalog.start_span_in(Stanza(1), &history, Lsn(0), 5 * DAY_MS);
    catalog.spans[1].add_segment(SEGMENT, Some(&[5 * DAY_MS]));
    catalog.spans[1].extend_until(6 * DAY_MS);
    assert_eq!(warning(&catalog, at_ms, &any), None);

    // A rebuilt catalog, or one of an earlier release, has no ordered runs.
    catalog.spans[1].ordered.clear();
    let text = warning(&catalog, at_ms, &any).unwrap();
    assert!(text.contains("from hasup-2 instead, give --at '1970-01-07 00:00:00 UTC'"), "{text}");
    let named = RestoreChoice { backup: Some(catalog.backups[0].label.clone()), ..RestoreChoice::default() };
    assert_eq!(warning(&catalog, at_ms, &named), None);
    assert_eq!(warning(&catalog, None, &any), None);
}

#[test]
fn restore_reads_the_wal_after_a_fork_whose_ordered_commits_repeat_earlier_times() {
    let mut catalog = daily_catalog();
    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(catalog.follow(&history, None));

    // The clock goes back from day 4 to day 3 at the fork, and nothing is archived until day 5.
    for times_ms in [[DAY_MS, 3 * DAY_MS], [3 * DAY_MS + 1, 5 * DAY_MS], [5 * DAY_MS, 5 * DAY_MS + 1]] {
        catalog.spans[1].add_segment(SEGMENT, Some(&times_ms));
    }
    catalog.spans[1].extend_until(5 * DAY_MS);

    let plan = RestorePlan::choose(&catalog, Some(3 * DAY_MS + DAY_MS / 2), &RestoreChoice::default()).unwrap();
    let read: Vec<_> = plan.other_spans.into_iter().flat_map(|span| span.unordered).collect();
    assert_eq!(read, [(Lsn(10), Lsn(16))]);
}

#[test]
fn span_that_starts_with_a_clock_far_ahead_has_ordered_runs_once_the_step_is_recorded() {
    let mut catalog = Model::new().catalog;
    let history = catalog.spans[0].history.clone();
    catalog.start_span(&history, Lsn(0), 400 * DAY_MS);
    for day in 1..4 {
        catalog.spans[0].add_segment(SEGMENT, Some(&[day * DAY_MS]));
        catalog.spans[0].extend_until(day * DAY_MS);
    }
    assert_eq!(ordered_segments(&catalog), [(1, 3)]);
}

#[test]
fn commit_far_ahead_in_an_earlier_history_leaves_the_later_one_restorable() {
    let mut catalog = daily_catalog();
    catalog.spans[0].set_back_ms = Some((4 * DAY_MS, 400 * DAY_MS));
    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(catalog.follow(&history, None));
    catalog.spans[1].end = Lsn(40);
    catalog.spans[1].extend_until(6 * DAY_MS);
    let timeline = |catalog: &DatabaseCatalog, day: u64, backup: Option<&str>, lsn: Option<Lsn>| {
        let point = lsn.map(WalPoint::Lsn);
        let choice = RestoreChoice { backup: backup.map(str::to_owned), point, ..RestoreChoice::default() };
        RestorePlan::choose(catalog, Some(day * DAY_MS), &choice).map(|plan| plan.timeline.0)
    };
    let shared = catalog.backups[0].label.clone();
    let earlier = catalog.backups[2].label.clone();

    let refusal = timeline(&catalog, 5, None, None).unwrap_err().to_string();
    assert!(refusal.contains(&format!("`--backup {shared}` for the later history")), "{refusal}");
    assert!(refusal.contains(&format!("earlier one, add `--backup {earlier}`")), "{refusal}");
    assert_eq!(timeline(&catalog, 5, Some(&shared), None), Ok(2));
    assert_eq!(timeline(&catalog, 5, Some(&shared), Some(Lsn(12))), Ok(2));
    assert_eq!(timeline(&catalog, 5, Some(&earlier), None), Ok(1));

    // The earlier history has no backup of its own.
    catalog.backups.truncate(1);
    let refusal = timeline(&catalog, 5, None, None).unwrap_err().to_string();
    assert!(refusal.contains("earlier one, give --at '1970-01-05 00:00:00 UTC'"), "{refusal}");
    assert_eq!(timeline(&catalog, 4, None, Some(Lsn(12))), Ok(1));
}

#[test]
fn plan_for_an_earlier_release_warns_of_a_history_that_it_does_not_check() {
    let mut catalog = daily_catalog();
    let choose =
        |catalog: &DatabaseCatalog| RestorePlan::choose(catalog, Some(3 * DAY_MS), &RestoreChoice::default()).unwrap();
    assert_eq!(choose(&catalog).drop_clock_facts(), None);

    let history = WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(10))] };
    assert!(catalog.follow(&history, None));
    catalog.spans[1].end = Lsn(40);
    catalog.spans[1].extend_until(5 * DAY_MS);
    let mut plan = choose(&catalog);
    let warning = plan.drop_clock_facts().unwrap();
    assert!(warning.contains("give --at '1970-01-06 00:00:00 UTC'"), "{warning}");
    assert!(plan.other_spans.is_empty());
}

/// Returns a model that has stopped for an upgrade at the time 100, after the commits at 2, 4 and so on up to 12. The
/// archiver could read the `last_times` of the last segment.
fn stopped_for_upgrade(last_times: Option<Vec<u64>>) -> Model {
    let mut model = Model::new();
    model.back_up();
    for _ in 0..5 {
        model.commit();
    }

    let span = model.catalog.spans.last_mut().unwrap();
    span.add_segment(SEGMENT, Some(&[2, 4, 6, 8]));
    span.extend_until(7);
    span.shutdown = Some(Shutdown { checkpoint: Lsn(6), segment_end: Lsn(8), last_commit_ms: None });
    span.add_final_segments(SEGMENT, &[last_times], 100);
    model
}

#[test]
fn time_after_the_last_commit_is_restored_up_to_the_shutdown() {
    let catalog = stopped_for_upgrade(Some(vec![10, 12])).catalog;
    let stop = |at_ms| catalog.plan_restore(at_ms).ok().map(|plan| plan.shutdown_checkpoint);
    let at_shutdown = Some(Some(Lsn(6)));
    assert_eq!(
        [Some(11), Some(12), Some(100), Some(101), None].map(stop),
        [Some(None), at_shutdown, at_shutdown, None, at_shutdown]
    );

    let unread = stopped_for_upgrade(None).catalog;
    assert_eq!(unread.plan_restore(Some(8)), Err(PlanError::NotArchived { latest_ms: 7 }));
}

#[test]
fn aborted_upgrade_continues_the_stanza_unless_the_last_segment_was_filled() {
    let mut catalog = stopped_for_upgrade(Some(vec![10, 12])).catalog;
    let forked_at = |lsn| WalHistory { timeline: Timeline(2), ancestors: vec![(Timeline(1), Lsn(lsn))] };
    assert_eq!([7, 9].map(|lsn| catalog.spans[0].is_continued_after_shutdown(&forked_at(lsn))), [false, true]);

    assert!(catalog.follow(&forked_at(7), None));
    assert_eq!(catalog.spans.iter().map(|span| span.shutdown.is_some()).collect::<Vec<_>>(), [true, false]);
    assert_eq!(catalog.current_backups().count(), 1);
}

#[test]
fn each_stanza_keeps_its_major_version() {
    let Model { mut catalog, history, .. } = stopped_for_upgrade(Some(vec![10, 12]));
    for (stanza, major) in [(1, 18), (2, 15)] {
        catalog.set_major(major);
        catalog.start_span_in(Stanza(stanza), &history, Lsn(20), 200);
    }
    assert_eq!([0, 1, 2].map(|stanza| catalog.major_of(Stanza(stanza))), [15, 18, 15]);

    catalog.set_major(17);
    assert_eq!(catalog.plan_restore(Some(50)).unwrap().postgres_major, Some(15));
}
