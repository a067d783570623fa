//! Schedules for clusters without a database (L31).
//!
//! The random ones number a quarter of `HASUP_SIM_SEEDS`, and a quarter of `HASUP_SIM_OUTSIDER_SEEDS` for those with
//! clones and removed nodes. `HASUP_SIM_NO_DATABASE_SEED=n` runs one seed and prints its trace.

use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::record::{ClusterOptions, MemberKind, MinorityPolicy, MinorityWriteBudget};

use crate::faults::{Fault, FaultTrigger, NEVER, NodeSelector, PartitionDirection, Schedule, TriggeredFault};
use crate::parallel::find_lowest_seed;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::root::RoleStart;
use crate::run::{RunOutcome, collect_outcomes, env_number, run_schedule};
use crate::world::World;
use crate::{generate, handlers, invariants, non_members};

/// The number of seeds with which each fixed schedule is run.
const SEEDS_PER_SCHEDULE: u64 = 6;
/// The time of the first fault in a fixed schedule, when the cluster has settled.
const START: Time = 4 * SECOND;

const THREE_DATA_NODES: [MemberKind; 3] = [MemberKind::Data; 3];
const WITH_WITNESS: [MemberKind; 3] = [MemberKind::Data, MemberKind::Data, MemberKind::Witness];

/// Generates a schedule like those of clusters with a database, with more of the faults that matter without one.
fn random_schedule(seed: u64) -> Schedule {
    let mut rng = Rng::new(seed ^ 0x0DB0_0000);
    let mut schedule = without_database(generate::random_schedule(seed), &mut rng);
    let count = schedule.kinds.len();
    if schedule.kinds == THREE_DATA_NODES && rng.chance(250) {
        schedule.kinds = WITH_WITNESS.to_vec();
    }
    if rng.chance(350) {
        schedule.options.minority.policy = MinorityPolicy::Active;
        let at = rng.millis(3_000, 20_000);
        for node in 0..count {
            schedule.faults.push((at + rng.millis(0, 300), isolate(node, rng.millis(5_000, 9_000))));
        }
        let before = match rng.between(0, 4) {
            0 => Some(Fault::Switchover { to: None }),
            1 => Some(Fault::Ineligible { target: NodeSelector::Active, lasts: SECOND }),
            2 => Some(Fault::Power { target: NodeSelector::Active, lasts: rng.millis(500, 3_000) }),
            _ => None,
        };
        schedule.faults.extend(before.map(|fault| (at - rng.millis(0, 2_500) + 200 * MS, fault)));
    }
    if schedule.members == count && count == 3 && rng.chance(200) {
        // A standby is replaced, and the role may move while the voters change.
        let at = rng.millis(3_000, 20_000);
        schedule.kinds.push(MemberKind::Data);
        schedule.faults.push((at, Fault::Join { node: count }));
        schedule.faults.push((at + rng.millis(0, 3_000), Fault::Remove { target: NodeSelector::Standby(0) }));
        let fault = Fault::Switchover { to: None };
        let armed =
            TriggeredFault { trigger: FaultTrigger::VotersChange, delay: (0, 20 * MS), fault, from: at, times: 1 };
        schedule.armed.push(armed);
        schedule.faults.extend(rng.chance(500).then_some((at, Fault::Switchover { to: None })));
    }
    schedule
}

/// Adapts `schedule` to a cluster without a database, and gives the members random priorities.
fn without_database(mut schedule: Schedule, rng: &mut Rng) -> Schedule {
    schedule.has_database = false;
    schedule.priorities = (0..schedule.members).map(|_| rng.pick(&[50, 100, 100, 150])).collect();
    if let MinorityWriteBudget::Commits(_) = schedule.options.minority.budget {
        schedule.options.minority.budget = MinorityWriteBudget::Time(Duration::from_secs(6));
    }
    let armed = schedule.armed.iter_mut().map(|armed| &mut armed.fault);
    for fault in schedule.faults.iter_mut().map(|(_, fault)| fault).chain(armed) {
        if let Fault::Postgres { target } = *fault {
            // The daemon may return just as `hasup root` sees the lease expire.
            *fault = Fault::Daemon { target, back: rng.millis(1_500, 2_100) };
        }
    }
    schedule
}

fn outsider_schedule(seed: u64) -> Schedule {
    without_database(non_members::random_schedule(seed), &mut Rng::new(seed ^ 0x0DB1_0000))
}

/// Runs `generate`'s schedules for a quarter of the seeds that the environment variable `count` asks for.
fn assert_random_schedules_hold(generate: fn(u64) -> Schedule, count: &str, default_count: u64) {
    let run = |seed, is_traced| run_schedule(seed, &generate(seed), Mutations::default(), is_traced);
    if let Some(seed) = env_number("HASUP_SIM_NO_DATABASE_SEED") {
        let outcome = run(seed, true);
        println!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }
    let first = env_number("HASUP_SIM_FIRST").unwrap_or(0);
    let seeds = first..first + env_number(count).unwrap_or(default_count).div_ceil(4);
    let report = collect_outcomes(seeds, |seed| run(seed, false));
    println!("{report}");
    assert!(report.failures.is_empty(), "replay a seed with HASUP_SIM_NO_DATABASE_SEED");
}

#[test]
fn random_faults_break_no_guarantee() {
    assert_random_schedules_hold(random_schedule, "HASUP_SIM_SEEDS", 1_500);
}

#[test]
fn even_numbers_of_voters_break_no_guarantee() {
    let generate = |seed| {
        let mut schedule = Schedule { allows_even_voters: true, ..random_schedule(seed) };
        schedule.options.minority.policy = MinorityPolicy::default();
        schedule
    };
    assert_random_schedules_hold(generate, "HASUP_SIM_SEEDS", 1_500);
}

#[test]
fn recoveries_on_outsiders_leave_one_active_node() {
    assert_random_schedules_hold(outsider_schedule, "HASUP_SIM_OUTSIDER_SEEDS", 100);
}

#[test]
fn random_schedules_detect_missing_rules() {
    let mutations = [
        (Mutation::SkipLeaseWait, "I3"),
        (Mutation::PromoteWithoutLease, "I3"),
        (Mutation::ServeLeftBehind, "I11"),
        (Mutation::WriteOnWithMajority, "I12"),
        (Mutation::KeepRoleWithoutServices, "L31"),
        (Mutation::IgnoreMinorityFiles, "L31"),
    ];
    for (mutation, rule) in mutations {
        let rules = Mutations::with_mutation(mutation);
        let broken = |seed| run_schedule(seed, &random_schedule(seed), rules, false).violation;
        let found = find_lowest_seed(2_000, broken);
        assert_eq!(found.as_ref().map(|(_, violation)| violation.rule), Some(rule), "{mutation}: {found:?}");
    }
}

fn isolate(node: usize, lasts: Time) -> Fault {
    Fault::Isolate { target: NodeSelector::Node(node), way: PartitionDirection::Both, lasts }
}

fn fixed_schedule(kinds: [MemberKind; 3], faults: Vec<(Time, Fault)>) -> Schedule {
    Schedule {
        kinds: kinds.to_vec(),
        members: 3,
        has_database: false,
        allows_even_voters: false,
        priorities: Vec::new(),
        options: ClusterOptions::default(),
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: 18 * SECOND,
        end: 24 * SECOND,
    }
}

fn with_minority_services(mut schedule: Schedule) -> Schedule {
    schedule.options.minority.policy = MinorityPolicy::Active;
    schedule
}

/// A role that `hasup root` took on the node with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Active(usize),
    Minority(usize),
}

/// Asserts that `schedule` breaks no guarantee, that the nodes take exactly the roles `expected` after node 0 was first
/// active, and that the last of them starts before `deadline`.
fn assert_roles(schedule: &Schedule, expected: &[Role], deadline: Time) {
    for seed in 0..SEEDS_PER_SCHEDULE {
        let mut world = World::new(schedule, Mutations::default(), seed, true);
        world.is_steady = true;
        handlers::run_until(&mut world, schedule.end);
        invariants::on_run_end(&mut world);
        let role =
            |start: &RoleStart| if start.is_minority { Role::Minority(start.node) } else { Role::Active(start.node) };
        let roles: Vec<Role> = world.role_starts.iter().map(role).collect();
        let is_in_time = world.role_starts.last().is_some_and(|start| start.at < deadline);
        let RunOutcome { violation, trace, .. } = RunOutcome::from_world(seed, world);
        assert!(
            violation.is_none() && roles.split_first() == Some((&Role::Active(0), expected)) && is_in_time,
            "{}\nseed {seed}: {violation:?}, {roles:?}, in time: {is_in_time}",
            trace.join("\n")
        );
    }
}

#[test]
fn standby_with_the_highest_priority_takes_over() {
    let faults = vec![(START, Fault::Power { target: NodeSelector::Active, lasts: 8 * SECOND })];
    let schedule = Schedule { priorities: vec![100, 100, 150], ..fixed_schedule(THREE_DATA_NODES, faults.clone()) };
    assert_roles(&schedule, &[Role::Active(2)], START + 3 * SECOND);
    assert_roles(&Schedule { kinds: WITH_WITNESS.to_vec(), ..schedule }, &[Role::Active(1)], START + 3 * SECOND);
}

#[test]
fn switchover_target_takes_over_without_waiting_for_the_lease() {
    for kinds in [THREE_DATA_NODES, WITH_WITNESS] {
        let faults = vec![(START, Fault::Switchover { to: Some(NodeSelector::Node(1)) })];
        let schedule = Schedule { priorities: vec![150, 50, 150], ..fixed_schedule(kinds, faults) };
        assert_roles(&schedule, &[Role::Active(1)], START + SECOND);
    }
}

#[test]
fn services_survive_a_daemon_restart_within_the_lease() {
    let faults = vec![(START, Fault::Daemon { target: NodeSelector::Active, back: 800 * MS })];
    assert_roles(&fixed_schedule(THREE_DATA_NODES, faults), &[], START);
}

#[test]
fn paused_cluster_keeps_the_role_on_its_node() {
    let power = Fault::Power { target: NodeSelector::Active, lasts: 6 * SECOND };
    let faults = vec![(START, Fault::Pause { lasts: NEVER }), (START + SECOND, power)];
    assert_roles(&fixed_schedule(THREE_DATA_NODES, faults), &[Role::Active(0)], START + 10 * SECOND);
}

/// The heartbeats of the active node renew its lease after `hasup root` has seen it expire, while its control loop is
/// stalled.
#[test]
fn role_moves_if_its_lease_is_renewed_too_late_for_the_services() {
    let faults = vec![
        (START - SECOND, Fault::Power { target: NodeSelector::Node(2), lasts: NEVER }),
        (START, isolate(0, 2_300 * MS)),
        (START + 1_500 * MS, Fault::Stall { target: NodeSelector::Active, lasts: 1_500 * MS }),
    ];
    let schedule = fixed_schedule(THREE_DATA_NODES, faults);
    assert_roles(&schedule, &[Role::Active(1)], START + 5 * SECOND);
    let rules = Mutations::with_mutation(Mutation::IgnoreEndedServices);
    let broken = find_lowest_seed(SEEDS_PER_SCHEDULE, |seed| run_schedule(seed, &schedule, rules, false).violation);
    assert_eq!(broken.map(|(_, violation)| violation.rule), Some("I10"));
}

/// All nodes are partitioned from each other, and the standbys meet again a second before the active node returns.
fn total_partition(at: Time) -> Vec<(Time, Fault)> {
    let link = Fault::Link { from: NodeSelector::Node(1), to: NodeSelector::Node(2), is_both: true, lasts: 7 * SECOND };
    vec![(at, isolate(0, 8 * SECOND)), (at, link)]
}

#[test]
fn minority_files_win_if_no_other_node_became_active() {
    for kinds in [THREE_DATA_NODES, WITH_WITNESS] {
        let schedule = Schedule { priorities: vec![50], ..fixed_schedule(kinds, total_partition(START)) };
        assert_roles(&with_minority_services(schedule), &[Role::Minority(0), Role::Active(0)], START + 10 * SECOND);
    }
}

#[test]
fn minority_files_win_after_a_clean_shutdown_without_quorum() {
    let mut faults = total_partition(START);
    faults.push((START + 100 * MS, Fault::Ineligible { target: NodeSelector::Active, lasts: SECOND }));
    let schedule = with_minority_services(fixed_schedule(THREE_DATA_NODES, faults));
    assert_roles(&schedule, &[Role::Minority(0), Role::Active(0)], START + 10 * SECOND);
}

#[test]
fn minority_files_lose_if_another_node_became_active() {
    let schedule = with_minority_services(fixed_schedule(WITH_WITNESS, vec![(START, isolate(0, 8 * SECOND))]));
    for seed in 0..SEEDS_PER_SCHEDULE {
        let mut world = World::new(&schedule, Mutations::default(), seed, false);
        handlers::run_until(&mut world, schedule.end);
        invariants::on_run_end(&mut world);
        // The two sides start their services at about the same time.
        let mut roles: Vec<_> = world.role_starts.iter().map(|start| (start.node, start.is_minority)).collect();
        roles.sort_unstable();
        assert_eq!((roles, world.violation), (vec![(0, false), (0, true), (1, false)], None), "seed {seed}");
    }
}
