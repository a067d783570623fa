//! Generation of random fault schedules from a seed, biased towards the time windows in which the protocol's rules
//! matter.

use std::time::Duration;

use hasup_ha::condition::NodeCondition;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind, MinorityPolicy, MinorityWriteBudget};

use crate::clock::MAX_TOLERATED_DRIFT_PPM;
use crate::faults::{Fault, FaultTrigger, NodeSelector, PartitionDirection, Schedule, TriggeredFault};
use crate::rng::{MS, Rng, SECOND, Time};

/// Generates the random cluster layout and fault schedule of `seed`.
pub fn random_schedule(seed: u64) -> Schedule {
    use MemberKind::{Data, Witness};
    let mut rng = Rng::new(seed);
    let (kinds, members, durability) = match rng.between(0, 99) {
        0..=57 => (vec![Data; 3], 3, Durability::TwoNodes),
        58..=61 => (vec![Data; 5], 3, Durability::TwoNodes),
        62..=74 => (vec![Data, Data, Witness], 3, Durability::TwoNodes),
        75..=77 => (vec![Data; 5], 5, Durability::TwoNodes),
        78..=79 => (vec![Data, Data, Data, Data, Witness], 5, Durability::TwoNodes),
        80..=89 => (vec![Data; 3], 1, Durability::TwoNodes),
        90 => (vec![Data; 3], 1, Durability::OneNode),
        91 => (vec![Data; 5], 5, Durability::OneNode),
        92..=93 => (vec![Data; 3], 3, Durability::BestEffort),
        94 => (vec![Data; 5], 5, Durability::BestEffort),
        95..=96 => (vec![Data; 2], 2, Durability::TwoNodes),
        97..=98 => (vec![Data; 3], 3, Durability::OneNode),
        _ => (vec![Data; 1], 1, Durability::TwoNodes),
    };
    let count = kinds.len();
    let mut schedule = Schedule {
        kinds,
        members,
        options: ClusterOptions { durability, ..ClusterOptions::default() },
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults: Vec::new(),
        armed: Vec::new(),
        heal_at: 32 * SECOND,
        end: 60 * SECOND,
    };
    for node in members..count {
        let at = rng.millis(2_000, 9_000);
        schedule.faults.push((at, Fault::Join { node }));
    }
    let mut at = rng.millis(2_000, 5_000);
    for _ in 0..rng.between(1, 8) {
        let fault = random_fault(&mut rng, count);
        schedule.faults.push((at, fault));
        at += if rng.chance(400) { rng.millis(10, 2_500) } else { rng.millis(1_000, 7_000) };
        if at > schedule.heal_at - SECOND {
            break;
        }
    }
    if rng.chance(250) {
        schedule.faults.extend(random_double_failover(&mut rng));
    }
    if count > 2 && rng.chance(if count > 3 { 400 } else { 60 }) {
        // Remove standbys one after another, or two at once, so that the synchronous standby set shrinks while all
        // still stream.
        let at = rng.millis(3_000, 25_000);
        let gap = if rng.chance(600) { rng.millis(0, 30) } else { rng.millis(100, 5_000) };
        schedule.faults.push((at, Fault::Remove { target: NodeSelector::Standby(0) }));
        if count > 3 {
            schedule.faults.push((at + gap, Fault::Remove { target: NodeSelector::Standby(1) }));
        }
    }
    for _ in 0..rng.between(0, 3) {
        let trigger = rng.pick(&[
            FaultTrigger::Revoked,
            FaultTrigger::Assigned,
            FaultTrigger::Assigned,
            FaultTrigger::Established,
            FaultTrigger::VotersChange,
            FaultTrigger::SetsChange,
        ]);
        let fault = if trigger == FaultTrigger::Revoked {
            Fault::Daemon { target: NodeSelector::Node(0), back: rng.millis(50, 800) }
        } else if trigger == FaultTrigger::VotersChange && rng.chance(600) {
            Fault::Stall { target: NodeSelector::Active, lasts: rng.millis(800, 3_500) }
        } else if trigger == FaultTrigger::SetsChange && rng.chance(300) {
            Fault::Daemon { target: NodeSelector::Active, back: rng.millis(60, 600) }
        } else {
            random_fault(&mut rng, count)
        };
        let delay = if rng.chance(500) { (0, 10 * MS) } else { (0, 700 * MS) };
        let from = rng.millis(1_500, 12_000);
        let times = if trigger == FaultTrigger::Revoked { 2 } else { 1 };
        schedule.armed.push(TriggeredFault { trigger, delay, fault, from, times });
    }
    if members < count && members > 1 && rng.chance(600) {
        // The active node and one of its supporters learn of the new voters late, and are partitioned from the others.
        let with = vec![rng.between(0, count as u64 - 1) as usize, rng.between(0, count as u64 - 1) as usize];
        let from = rng.millis(2_000, 8_000);
        let mut arm = |delay, fault| {
            schedule.armed.push(TriggeredFault { trigger: FaultTrigger::VotersChange, delay, fault, from, times: 1 });
        };
        for target in [NodeSelector::Active, NodeSelector::Node(with[0]), NodeSelector::Node(with[1])] {
            arm((0, 0), Fault::SlowApply { target, lasts: rng.millis(2_500, 6_000) });
        }
        let (early, lasts) = (rng.millis(50, 600), rng.millis(3_000, 6_000));
        arm((early, early + 100 * MS), Fault::Split { target: NodeSelector::Active, with, lasts });
    }
    if rng.chance(400) {
        for _ in 0..rng.between(1, 6) {
            let at = rng.millis(2_500, 31_000);
            schedule.faults.push((at, Fault::Replay { count: rng.between(1, 60) }));
        }
    }
    if members > 2 && rng.chance(100) {
        schedule.nofailover = Some(rng.between(1, members as u64 - 1) as usize);
    }
    if rng.chance(80) {
        for _ in 0..rng.between(1, 3) {
            let durability = rng.pick(&[Durability::OneNode, Durability::TwoNodes, Durability::BestEffort]);
            schedule.faults.push((rng.millis(2_500, 28_000), Fault::Durability { durability }));
        }
    }
    if rng.chance(200) {
        // Lengthen or shorten the lease, possibly again before the first change has reached all nodes.
        for _ in 0..rng.between(1, 3) {
            let at = rng.millis(2_500, 28_000);
            let thousandths = rng.pick(&[500, 1_000, 2_000, 3_000]);
            schedule.faults.push((at, Fault::Multiplier { thousandths }));
            if rng.chance(500) {
                let fault = Fault::Isolate {
                    target: NodeSelector::Active,
                    way: PartitionDirection::Both,
                    lasts: rng.millis(2_000, 7_000),
                };
                schedule.faults.push((at + rng.millis(0, 400), fault));
            }
        }
    }
    if members > 2 && rng.chance(200) {
        schedule.faults.extend(random_ineligible_nodes(&mut rng, count));
    }
    schedule.faults.extend(random_clock_faults_and_forgeries(seed, count));
    schedule.faults.extend(random_disk_refusals(seed, count));
    schedule.faults.extend(random_pauses(seed));
    schedule.faults.extend(random_obstacles(seed, count));
    if Rng::new(seed ^ 0xA10E_0000).chance(120) {
        schedule.options.minority.policy = MinorityPolicy::Active;
        let budget = [
            MinorityWriteBudget::default(),
            MinorityWriteBudget::Time(Duration::from_secs(3)),
            MinorityWriteBudget::Commits(40),
        ];
        schedule.options.minority.budget = Rng::new(seed ^ 0xB0D6_0000).pick(&budget);
    }
    let recoveries = random_recoveries(seed, members);
    if !recoveries.is_empty() {
        // Leave time for all excluded nodes to rejoin.
        schedule.end += 20 * SECOND;
        schedule.faults.extend(recoveries);
    }
    schedule
}

/// Generates quorum loss followed by `hasup recover` on a remaining node, sometimes on two nodes or while the others
/// keep running. It uses a separate random stream.
fn random_recoveries(seed: u64, members: usize) -> Vec<(Time, Fault)> {
    let mut rng = Rng::new(seed ^ 0x11FE_0000);
    if members < 3 || !rng.chance(if members > 3 { 250 } else { 60 }) {
        return Vec::new();
    }
    let (mut faults, at) = (Vec::new(), rng.millis(3_000, 9_000));
    let node = |node: usize| NodeSelector::Node(node % members);
    let last = rng.between(0, members as u64 - 1) as usize;
    let until = rng.millis(5_000, 15_000);
    let is_by_one = rng.chance(500);
    let later = if is_by_one { 0 } else { 2_000 };
    let others = (1..members).map(|other| node(last + other));
    match rng.between(0, 2) {
        0 => {
            let mut off = |target| (at, Fault::Power { target, lasts: until + rng.millis(0, later) });
            faults.extend(others.map(&mut off));
        }
        1 => {
            // All nodes are partitioned from each other.
            let mut cut = |target| {
                (at, Fault::Isolate { target, way: PartitionDirection::Both, lasts: until + rng.millis(0, later) })
            };
            faults.extend(others.map(&mut cut));
            let second = Fault::Recover { target: node(last + 1) };
            faults.push((at + rng.millis(1_500, 5_000), second));
        }
        _ => faults.push((at, Fault::Isolate { target: node(last), way: PartitionDirection::Both, lasts: until })),
    }
    faults.push((at + rng.millis(1_500, 5_000), Fault::Recover { target: node(last) }));
    if is_by_one {
        // Only one of the others reaches the recovered node, and that one also reaches the rest.
        let far = (2..members).map(|other| node(last + other));
        faults.extend(
            far.map(|to| (at + until + MS, Fault::Link { from: node(last), to, is_both: true, lasts: 15 * SECOND })),
        );
    }
    if rng.chance(400) {
        let target = node(last + rng.between(1, members as u64 - 1) as usize);
        faults.push((at + until + rng.millis(500, 6_000), Fault::Rejoin { target }));
    }
    if rng.chance(400) {
        let target = node(rng.between(0, members as u64 - 1) as usize);
        faults.push((at + until + rng.millis(0, 4_000), Fault::Power { target, lasts: rng.millis(300, 4_000) }));
    }
    faults
}

/// Generates clock drift, a planned switchover with wall clock steps around its time, and forged acknowledgements. It
/// uses a separate random stream, so the seed's other faults do not depend on it.
fn random_clock_faults_and_forgeries(seed: u64, count: usize) -> Vec<(Time, Fault)> {
    let mut rng = Rng::new(seed ^ 0xC10C_0000);
    let mut faults = Vec::new();
    if rng.chance(150) {
        let rates = [
            -MAX_TOLERATED_DRIFT_PPM,
            -MAX_TOLERATED_DRIFT_PPM / 2,
            MAX_TOLERATED_DRIFT_PPM / 2,
            MAX_TOLERATED_DRIFT_PPM,
        ];
        faults.extend(
            (0..count).map(|node| (0, Fault::Drift { target: NodeSelector::Node(node), ppm: rng.pick(&rates) })),
        );
    }
    if rng.chance(60) {
        let at = rng.millis(3_000, 15_000);
        let to = rng.chance(500).then(|| random_target(&mut rng, count));
        faults.push((at, Fault::Plan { to, after: rng.millis(1_000, 12_000) }));
        for _ in 0..rng.between(1, 4) {
            let ahead_ms = rng.pick(&[-7_200_000, -8_000, -2_000, 2_000, 8_000, 7_200_000]);
            let target = if rng.chance(500) { NodeSelector::Leader } else { random_target(&mut rng, count) };
            faults.push((at + rng.millis(0, 12_000), Fault::Clock { target, ahead_ms }));
        }
    }
    if rng.chance(200) {
        for _ in 0..rng.between(1, 4) {
            let at = rng.millis(2_500, 28_000);
            faults.push((at, Fault::Forge { count: rng.between(1, 20) }));
        }
    }
    faults
}

/// Generates full or read-only disks, mostly on the active node. It uses a separate random stream.
fn random_disk_refusals(seed: u64, count: usize) -> Vec<(Time, Fault)> {
    let mut rng = Rng::new(seed ^ 0xD15C_0000);
    let disks = if rng.chance(80) { rng.between(1, 2) } else { 0 };
    let faults = (0..disks).map(|_| {
        let why = rng.pick(&[NodeCondition::DiskFull, NodeCondition::DiskReadOnly]);
        let (at, lasts) = (rng.millis(2_500, 25_000), rng.millis(300, 15_000));
        (at, Fault::DiskRefuses { target: random_target(&mut rng, count), why, lasts })
    });
    faults.collect()
}

/// Generates obstacles on some or all nodes, which may outlast the final repair, so that writes must resume despite them
/// (I10). Often the active node then fails while one standby lags. It uses a separate random stream.
fn random_obstacles(seed: u64, count: usize) -> Vec<(Time, Fault)> {
    use NodeCondition::{DataDamaged, DiskLow, PartsMissing, ReplayStuck, SettingsPending, Unchecked};
    let mut rng = Rng::new(seed ^ 0x0B57_0000);
    let mut faults = Vec::new();
    if !rng.chance(250) {
        return faults;
    }

    for node in 0..count {
        if rng.chance(600) {
            let condition = rng.pick(&[DataDamaged, DiskLow, PartsMissing, ReplayStuck, SettingsPending, Unchecked]);
            let lasts = if rng.chance(600) { 100 * SECOND } else { rng.millis(500, 20_000) };
            faults.push((rng.millis(0, 8_000), Fault::Obstacle { target: NodeSelector::Node(node), condition, lasts }));
        }
    }

    if rng.chance(500) {
        let at = rng.millis(6_000, 20_000);
        let target = NodeSelector::Active;
        let to = NodeSelector::Standby(rng.between(0, 3) as usize);
        faults.push((at, Fault::Slow { from: target, to, extra: 400 * MS, lasts: 5 * SECOND }));
        faults.push((at + rng.millis(900, 2_000), Fault::Power { target, lasts: rng.millis(3_000, 10_000) }));
    }
    faults
}

/// Generates `hasup pause` commands. It uses a separate random stream.
fn random_pauses(seed: u64) -> Vec<(Time, Fault)> {
    let mut rng = Rng::new(seed ^ 0x9A05_E000);
    let pauses = if rng.chance(80) { rng.between(1, 2) } else { 0 };
    (0..pauses).map(|_| (rng.millis(2_500, 25_000), Fault::Pause { lasts: rng.millis(500, 15_000) })).collect()
}

/// Generates nodes that are marked `nofailover` or are ineligible, including one that has more WAL than the eligible
/// nodes when the active node fails.
fn random_ineligible_nodes(rng: &mut Rng, count: usize) -> Vec<(Time, Fault)> {
    let mut faults = Vec::new();
    for _ in 0..rng.between(1, 3) {
        let (at, lasts, target) = (rng.millis(2_500, 25_000), rng.millis(500, 20_000), random_target(rng, count));
        let is_mark = rng.chance(600);
        let fault = if is_mark { Fault::Nofailover { target, lasts } } else { Fault::Ineligible { target, lasts } };
        faults.push((at, fault));
    }
    let at = rng.millis(4_000, 20_000);
    let ahead = rng.between(0, 1) as usize;
    let slow = |which| {
        let (from, to) = (NodeSelector::Active, NodeSelector::Standby(which));
        (at, Fault::Slow { from, to, extra: 400 * MS, lasts: 20 * SECOND })
    };
    faults.extend((0..count - 1).filter(|which| *which != ahead).map(slow));
    let lasts = rng.millis(3_000, 15_000);
    let target = NodeSelector::Standby(ahead);
    faults.push(if rng.chance(600) {
        (at.saturating_sub(500 * MS), Fault::Nofailover { target, lasts: lasts + SECOND })
    } else {
        (at, Fault::Ineligible { target, lasts })
    });
    let strike = match rng.between(0, 3) {
        0 | 1 => Fault::Power { target: NodeSelector::Active, lasts: rng.millis(3_000, 12_000) },
        2 => Fault::Isolate {
            target: NodeSelector::Active,
            way: PartitionDirection::Both,
            lasts: rng.millis(3_000, 9_000),
        },
        _ => Fault::Postgres { target: NodeSelector::Active },
    };
    let struck = at + rng.millis(900, 2_000);
    faults.push((struck, strike));
    if rng.chance(400) {
        // Another fault during or near the WAL fetch.
        faults.push((struck + rng.millis(1_800, 3_500), random_fault(rng, count)));
    }
    faults
}

/// Generates a failover followed soon by the loss of the successor while the first node is back. This exercises
/// diverged WAL, timelines and assignments that are not yet established.
fn random_double_failover(rng: &mut Rng) -> Vec<(Time, Fault)> {
    let first = rng.millis(3_000, 15_000);
    let back = rng.millis(1_500, 4_000);
    let strike = match rng.between(0, 3) {
        0 => Fault::Power { target: NodeSelector::Active, lasts: back },
        1 => Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: back },
        2 => Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Out, lasts: back },
        _ => Fault::Freeze {
            target: NodeSelector::Active,
            lasts: 2_100 * MS + rng.millis(0, 2_000),
            stops_clock: rng.chance(200),
        },
    };
    let second = first + rng.millis(2_200, 5_000);
    let again = match rng.between(0, 2) {
        0 => Fault::Power { target: NodeSelector::Active, lasts: rng.millis(4_000, 9_000) },
        1 => Fault::Isolate {
            target: NodeSelector::Active,
            way: PartitionDirection::Both,
            lasts: rng.millis(3_000, 8_000),
        },
        _ => Fault::Postgres { target: NodeSelector::Active },
    };
    vec![(first, strike), (second, again)]
}

fn random_target(rng: &mut Rng, count: usize) -> NodeSelector {
    match rng.between(0, 9) {
        0..=4 => NodeSelector::Active,
        5 => NodeSelector::Leader,
        6..=8 => NodeSelector::Standby(rng.between(0, 3) as usize),
        _ => NodeSelector::Node(rng.between(0, count as u64 - 1) as usize),
    }
}

pub fn random_fault(rng: &mut Rng, count: usize) -> Fault {
    let target = random_target(rng, count);
    let way = rng.pick(&[
        PartitionDirection::Out,
        PartitionDirection::In,
        PartitionDirection::Both,
        PartitionDirection::Both,
    ]);
    // About the lease plus its margin, so that a node returns just as the others take over.
    let around_lease = 2_000 * MS + rng.millis(0, 2_200);
    let lasts = match rng.between(0, 3) {
        0 => rng.millis(50, 1_500),
        1 | 2 => around_lease,
        _ => rng.millis(1_000, 9_000),
    };
    match rng.between(0, 99) {
        0..=9 => Fault::Power { target, lasts: rng.millis(200, 9_000) },
        10 => Fault::PowerAll { lasts: rng.millis(200, 3_000) },
        11..=18 => Fault::Daemon { target, back: rng.millis(80, 3_500) },
        19..=21 => Fault::Guard { target, back: rng.millis(20, 500) },
        22..=29 => Fault::Postgres { target },
        30..=43 => Fault::Freeze { target, lasts, stops_clock: rng.chance(200) },
        44..=49 => Fault::Stall { target, lasts: rng.millis(200, 4_500) },
        50..=61 => Fault::Isolate { target, way, lasts },
        62..=63 => {
            let with = vec![rng.between(0, count as u64 - 1) as usize];
            Fault::Split { target, with, lasts }
        }
        64..=68 => {
            let to = random_target(rng, count);
            Fault::Link { from: target, to, is_both: rng.chance(500), lasts }
        }
        69..=74 => {
            let to = random_target(rng, count);
            Fault::Slow { from: target, to, extra: rng.millis(20, 900), lasts: rng.millis(500, 6_000) }
        }
        75..=78 => Fault::Loss { per_mille: rng.between(50, 700), lasts: rng.millis(500, 6_000) },
        79..=83 => Fault::Leader { to: target },
        84..=86 => Fault::SlowCommit { lasts: rng.millis(1_000, 6_000) },
        87..=89 => Fault::SlowApply { target, lasts: rng.millis(1_000, 6_000) },
        90..=91 => Fault::SlowDisk { target, lasts: rng.millis(1_000, 6_000) },
        92..=96 => {
            let to = rng.chance(600).then(|| random_target(rng, count));
            Fault::Switchover { to }
        }
        _ => Fault::Stop { target, lasts: rng.millis(3_000, 9_000) },
    }
}

#[test]
fn some_schedules_enable_minority_writes() {
    let policies: Vec<MinorityPolicy> = (0..300).map(|seed| random_schedule(seed).options.minority.policy).collect();
    let active = policies.iter().filter(|policy| **policy == MinorityPolicy::Active).count();
    assert!((15..60).contains(&active), "{active} of 300");
}

#[test]
fn schedules_include_the_rare_kinds_of_fault() {
    let faults: Vec<Fault> = (0..300).flat_map(|seed| random_schedule(seed).faults).map(|(_, fault)| fault).collect();
    let has = |is_meant: fn(&Fault) -> bool| faults.iter().any(is_meant);
    assert!(has(|fault| matches!(fault, Fault::Drift { .. })), "no clock runs off");
    assert!(has(|fault| matches!(fault, Fault::Clock { .. })), "no wall clock is set");
    assert!(has(|fault| matches!(fault, Fault::Plan { .. })), "nothing is planned");
    assert!(has(|fault| matches!(fault, Fault::Forge { .. })), "nobody lies");
    assert!(has(|fault| matches!(fault, Fault::DiskRefuses { .. })), "no disk is full");
    assert!(has(|fault| matches!(fault, Fault::Obstacle { .. })), "no node has an obstacle");
    assert!(has(|fault| matches!(fault, Fault::Pause { .. })), "no schedule pauses the cluster");
    assert!(has(|fault| matches!(fault, Fault::Recover { .. })), "nobody goes on alone");
    assert!(has(|fault| matches!(fault, Fault::Rejoin { .. })), "nobody comes back");
}
