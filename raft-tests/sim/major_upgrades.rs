//! Random schedules with major upgrades (L35): their cancellation, finish and roll-back, the operations that follow
//! them, recoveries, and faults between any two steps. Every invariant must hold, and one version must serve in the end.
//!
//! `HASUP_SIM_UPGRADE_SEEDS=n` sets the number of schedules to run. `HASUP_SIM_UPGRADE_SEED=n` runs one and prints its
//! trace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::operations::major_upgrade::{MajorUpgrade, UpgradePhase};
use hasup_ha::record::{ClusterOptions, Durability, MemberKind, MinorityPolicy};

use crate::event::Event;
use crate::faults::{Fault, FaultTrigger, NEVER, NodeSelector, Schedule, TriggeredFault};
use crate::generate::random_fault;
use crate::handlers::{self, operations::running};
use crate::invariants::{self, i10_writes_resume::health_problem};
use crate::operation_state::OperationKind;
use crate::parallel::find_lowest_seed;
use crate::raft::ClusterState;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::run::{RunOutcome, collect_outcomes, env_number};
use crate::world::World;

const DEFAULT_SEED_COUNT: u64 = 500;
const HEAL_AT: Time = 26 * SECOND;
/// The time by which every operation must have ended.
const DEADLINE: Time = 120 * SECOND;
const TRIGGERS: [FaultTrigger; 4] = [
    FaultTrigger::ConversionStarts,
    FaultTrigger::NodeConverted,
    FaultTrigger::VersionSwitched,
    FaultTrigger::VersionSwitched,
];

/// The kind of trouble in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// Faults that end.
    Transient,
    /// One node is lost forever, and nothing else fails.
    LostNode,
    /// All nodes but one lose power, and the cluster is recovered on that one.
    Recovery,
}

/// A course of events that the schedules must reach, or else the test proves nothing about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Checked,
    AbortedWhilePreparing,
    AbortedWhileConverting,
    AbortedAfterConversion,
    Upgraded,
    FailedOverWhileHeldBack,
    Finished,
    FinishedWithoutLostNode,
    RolledBack,
    RolledBackBeforeServing,
    SwitchedAgain,
    RestoredAfterwards,
    RecoveredWithNewVersion,
    RecoveredWithFormerVersion,
}

impl Outcome {
    const COUNT: usize = Self::RecoveredWithFormerVersion as usize + 1;
}

fn random_cluster(rng: &mut Rng) -> Schedule {
    use MemberKind::{Data, Witness};
    let kinds = match rng.between(0, 19) {
        0 => vec![Data],
        1..=3 => vec![Data, Data, Witness],
        4..=14 => vec![Data; 3],
        15 | 16 => vec![Data; 4],
        17 => vec![Data, Data, Data, Data, Witness],
        _ => vec![Data; 5],
    };

    let mut options = ClusterOptions::default();
    if rng.chance(250) {
        options.durability = rng.pick(&[Durability::OneNode, Durability::BestEffort]);
    }
    if rng.chance(200) {
        options.minority.policy = MinorityPolicy::Active;
    }

    Schedule {
        members: kinds.len(),
        kinds,
        options,
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults: Vec::new(),
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: DEADLINE,
    }
}

/// Adds faults at random times, and others that follow a step of an upgrade closely.
fn add_transient_faults(rng: &mut Rng, schedule: &mut Schedule) {
    let members = schedule.members;
    for _ in 0..rng.between(0, 3) {
        let target = NodeSelector::Node(rng.between(0, members as u64 - 1) as usize);
        let fault = match rng.between(0, 19) {
            0 => Fault::Pause { lasts: rng.millis(500, 6_000) },
            1 => Fault::Nofailover { target, lasts: rng.millis(500, 12_000) },
            _ => random_fault(rng, members),
        };
        schedule.faults.push((rng.millis(3_000, 24_000), fault));
    }

    for _ in 0..rng.between(0, 3) {
        let trigger = rng.pick(&TRIGGERS);
        let delay = (0, rng.pick(&[10 * MS, 300 * MS, 1_500 * MS]));
        let from = if rng.chance(300) { rng.millis(5_000, 15_000) } else { 0 };
        schedule.armed.push(TriggeredFault { trigger, delay, fault: random_fault(rng, members), from, times: 1 });
    }
}

/// Adds the loss of all nodes but one, and the recovery of the cluster on that node.
fn add_recovery(rng: &mut Rng, schedule: &mut Schedule) {
    let survivor = rng.between(0, schedule.members as u64 - 1) as usize;
    let trigger = rng.pick(&TRIGGERS);
    let from = rng.pick(&[0, 0, 8 * SECOND]);
    let lost_after = rng.pick(&[0, 20 * MS, 300 * MS, 3 * SECOND, 8 * SECOND]);
    let mut arm =
        |after, fault| schedule.armed.push(TriggeredFault { trigger, delay: (after, after), fault, from, times: 1 });

    for node in (0..schedule.members).filter(|node| *node != survivor) {
        arm(lost_after, Fault::Power { target: NodeSelector::Node(node), lasts: rng.millis(6_000, 15_000) });
    }
    arm(lost_after + rng.millis(1_500, 4_000), Fault::Recover { target: NodeSelector::Node(survivor) });
}

/// Returns the operator's commands with their times.
fn random_orders(rng: &mut Rng, trouble: Trouble) -> Vec<(Time, OperationKind)> {
    use OperationKind::{
        CancelUpgrade, FinishUpgrade, InPlaceRestore, MajorUpgrade, Rebuild, Removal, RollBack, Switchover,
    };
    let mut orders = vec![(rng.millis(2_500, 3_500), MajorUpgrade)];
    if trouble == Trouble::LostNode {
        return orders;
    }

    let mut order = |per_mille, from_ms, until_ms, kinds: &[OperationKind]| {
        if rng.chance(per_mille) {
            orders.push((rng.millis(from_ms, until_ms), rng.pick(kinds)));
        }
    };
    order(100, 3_000, 7_000, &[CancelUpgrade]);
    order(800, 4_000, 15_000, &[FinishUpgrade, RollBack]);
    order(150, 4_000, 15_000, &[FinishUpgrade, RollBack]);
    order(300, 2_500, 15_000, &[Switchover, Switchover, Rebuild, Removal]);
    order(700, 8_000, 18_000, &[MajorUpgrade, MajorUpgrade, InPlaceRestore]);
    order(500, 16_000, 24_000, &[FinishUpgrade, RollBack, InPlaceRestore]);
    orders
}

fn create_world(seed: u64, rules: Mutations, is_traced: bool) -> (World, Trouble) {
    let mut rng = Rng::new(seed ^ 0x3A10_2000);
    let mut schedule = random_cluster(&mut rng);
    let members = schedule.members;
    let tolerates_loss = schedule.options.durability == Durability::TwoNodes
        && schedule.kinds.iter().filter(|kind| **kind == MemberKind::Data).count() >= 3;
    let trouble = match rng.between(0, 9) {
        0 if tolerates_loss => Trouble::LostNode,
        1 | 2 if members >= 3 => Trouble::Recovery,
        _ => Trouble::Transient,
    };

    match trouble {
        Trouble::Transient => add_transient_faults(&mut rng, &mut schedule),
        Trouble::Recovery => add_recovery(&mut rng, &mut schedule),
        Trouble::LostNode => {
            let target = NodeSelector::Node(rng.between(0, members as u64 - 1) as usize);
            let fault = Fault::Power { target, lasts: NEVER };
            let delay = (0, rng.pick(&[10 * MS, 300 * MS, 3 * SECOND]));
            schedule.armed.push(TriggeredFault { trigger: rng.pick(&TRIGGERS), delay, fault, from: 0, times: 1 });
            // The final repair would bring the node back.
            schedule.heal_at = NEVER;
        }
    }

    let mut world = World::new(&schedule, rules, seed, is_traced);
    if trouble == Trouble::Transient {
        world.operations.crashes_per_mille = rng.pick(&[0, 0, 30, 100, 300]);
    }
    for (at, kind) in random_orders(&mut rng, trouble) {
        let node = rng.between(0, members as u64 - 1) as usize;
        world.schedule_after(at, Event::Order { node, kind, target: rng.between(0, 3) as usize, tries: 0 });
    }
    (0..members).for_each(|node| world.schedule_after(2 * SECOND, Event::OperationTimer { node }));
    (world, trouble)
}

/// Lets the operator finish an upgrade, and remove a node that is lost.
///
/// Unless a node is lost, the cluster must serve before that: the finish could otherwise hide that it is stuck.
fn clean_up(world: &mut World) {
    let members: Vec<usize> = world.raft.newest().members.keys().map(|member| world.index_of(*member)).collect();
    let lost = members.iter().copied().find(|node| !world.nodes[*node].is_powered);
    let is_serving = world.now - world.last_acknowledged < SECOND;

    if let Some(node) = world.raft.leader.filter(|_| is_serving || lost.is_some()) {
        world.schedule_after(0, Event::Order { node, kind: OperationKind::FinishUpgrade, target: 0, tries: u32::MAX });
    }
    if let Some(node) = lost.filter(|_| is_serving) {
        world.schedule_after(SECOND, Event::Fault { fault: Fault::Remove { target: NodeSelector::Node(node) } });
    }
}

/// Returns the outcome that the step from the state `old` to the state `new` of one epoch completes, if any.
fn outcome_of_step(old: &ClusterState, new: &ClusterState) -> Option<Outcome> {
    let before = old.operations.upgrade.as_ref()?;
    let after = new.operations.upgrade.as_ref()?;
    let promoted = |state: &ClusterState| state.record.as_ref().map(|(assignment, _)| assignment.promoted);
    let restored = |state: &ClusterState| state.operations.restore.as_ref().map_or(0, |restore| restore.committed);

    if after.committed != before.committed {
        return Some(match after.is_rolled_back() {
            true if before.phase == UpgradePhase::Done => Outcome::RolledBack,
            true => Outcome::RolledBackBeforeServing,
            false if before.committed.is_some() => Outcome::SwitchedAgain,
            false => Outcome::Upgraded,
        });
    }

    let is_aborted = before.is_uncommitted() && matches!(after.phase, UpgradePhase::Aborted(_));
    let has_failed_over = before.phase == UpgradePhase::Done && promoted(new) > promoted(old);
    let outcomes = [
        (after.phase == UpgradePhase::Checked, Outcome::Checked, before.is_uncommitted()),
        (is_aborted, Outcome::AbortedAfterConversion, before.converted.is_some()),
        (is_aborted, Outcome::AbortedWhileConverting, before.phase == UpgradePhase::Converting),
        (is_aborted, Outcome::AbortedWhilePreparing, true),
        (before.held_back().is_some(), Outcome::Finished, after.held_back().is_none()),
        (before.held_back().is_some(), Outcome::FailedOverWhileHeldBack, has_failed_over),
        (before.committed.is_some(), Outcome::RestoredAfterwards, restored(new) > restored(old)),
    ];
    outcomes.into_iter().find(|(one, _, other)| *one && *other).map(|(_, outcome, _)| outcome)
}

/// Returns the outcomes that the Raft logs of `world` show.
fn outcomes_of(world: &World, trouble: Trouble) -> BTreeSet<Outcome> {
    let steps = (0..world.epochs.len()).flat_map(|epoch| world.epoch_log(epoch).windows(2));
    let mut outcomes: BTreeSet<Outcome> = steps.filter_map(|step| outcome_of_step(&step[0], &step[1])).collect();

    if trouble == Trouble::LostNode && outcomes.contains(&Outcome::Finished) {
        outcomes.insert(Outcome::FinishedWithoutLostNode);
    }
    if world.epochs.len() > 1 && outcomes.contains(&Outcome::Upgraded) {
        let is_upgraded = world.epoch_log(1)[0].operations.upgrade.as_ref().is_some_and(MajorUpgrade::is_upgraded);
        outcomes.insert(if is_upgraded {
            Outcome::RecoveredWithNewVersion
        } else {
            Outcome::RecoveredWithFormerVersion
        });
    }
    outcomes
}

fn run_seed(seed: u64, rules: Mutations, is_traced: bool) -> (RunOutcome, BTreeSet<Outcome>) {
    let (mut world, trouble) = create_world(seed, rules, is_traced);

    // Faults that were scheduled before the repair may last beyond it.
    let mut end = HEAL_AT + 4 * SECOND;
    handlers::run_until(&mut world, HEAL_AT);
    let is_idle = |world: &World| running(world.raft.newest(), |_| true).is_empty();
    loop {
        clean_up(&mut world);
        handlers::run_until(&mut world, end);
        let is_united =
            world.nodes.iter().all(|host| host.cluster_epoch == world.operator_epoch || host.successor.is_some());
        let is_settled = is_idle(&world) && is_united && health_problem(&world).is_none();
        if is_settled || world.violation.is_some() || end >= DEADLINE {
            break;
        }
        end += 2 * SECOND;
    }

    if !is_idle(&world) {
        let upgrade = &world.raft.newest().operations.upgrade;
        let what = format!("{:?} never ended: {upgrade:?}", running(world.raft.newest(), |_| true));
        world.report_violation("stuck", what);
    }
    if world.violation.is_none() {
        invariants::on_run_end(&mut world);
    }

    let outcomes = outcomes_of(&world, trouble);
    (RunOutcome::from_world(seed, world), outcomes)
}

#[test]
fn major_upgrades_keep_every_invariant_and_end() {
    if let Some(seed) = env_number("HASUP_SIM_UPGRADE_SEED") {
        let (outcome, _) = run_seed(seed, Mutations::default(), true);
        println!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }

    let first = env_number("HASUP_SIM_FIRST").unwrap_or(0);
    let seeds = first..first + env_number("HASUP_SIM_UPGRADE_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let counts = Mutex::new(BTreeMap::<Outcome, u64>::new());
    let report = collect_outcomes(seeds, |seed| {
        let (run, outcomes) = run_seed(seed, Mutations::default(), false);
        for outcome in outcomes {
            *counts.lock().unwrap().entry(outcome).or_default() += 1;
        }
        run
    });

    let counts = counts.into_inner().unwrap();
    println!("{report}{counts:#?}");
    assert!(report.failures.is_empty(), "replay a seed with HASUP_SIM_UPGRADE_SEED");
    assert_eq!(counts.values().filter(|count| **count >= 3).count(), Outcome::COUNT, "some outcomes have become rare");
}

#[test]
fn mutations_of_the_upgrade_are_detected() {
    for (mutation, expected) in [
        (Mutation::CommitUpgradeEarly, "has no valid copy"),
        (Mutation::UpgradeAfterFailover, "after another primary"),
        (Mutation::ForgetHeldBackNode, "which no other node has"),
    ] {
        let violation_of = |seed| run_seed(seed, Mutations::with_mutation(mutation), false).0.violation;
        let found = find_lowest_seed(1_000, |seed| violation_of(seed).filter(|it| it.what.contains(expected)));
        println!("{mutation}: {found:?}");
        assert!(found.is_some(), "{mutation} is not detected");
    }
}
