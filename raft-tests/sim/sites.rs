//! Tests of two sites (L38, I14): random schedules of site switchovers, forced promotions and faults at both.
//!
//! `HASUP_SIM_SITE_SEEDS=n` sets the number of schedules. `HASUP_SIM_SITE_SEED=n` runs one and prints its trace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{BootTime, Lsn, Timeline, WalPosition};
use hasup_ha::condition::NodeCondition;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind};
use hasup_ha::site::{OtherSite, REPORT_MAX_AGE, SitePhase, SiteReport};

use crate::event::{Event, Repair};
use crate::faults::{Fault, NEVER, NodeSelector, PartitionDirection, Schedule};
use crate::generate::random_fault;
use crate::handlers::{self, sites};
use crate::invariants::i14_one_site_writes as i14;
use crate::pair::SiteSelector::{Follower, Site, Writer};
use crate::pair::{Milestone, SiteAction, SiteCommand, SiteSelector, TriggeredAction};
use crate::parallel::find_lowest_seed;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::run::{RunOutcome, collect_outcomes, env_number};
use crate::world::World;

/// The number of schedules to run if `HASUP_SIM_SITE_SEEDS` is not set.
const DEFAULT_SEED_COUNT: u64 = 250;
/// The deadline for both sites to settle after the final repair. It allows for faults that outlast the repair, a
/// refused offer, and a rebuild of each node in turn.
const SETTLE_DEADLINE: Time = 90 * SECOND;
/// The time for which no site claims the writes before the operator promotes one.
const OPERATOR_PATIENCE: Time = 4 * SECOND;

/// The plan of a run with two sites. Its times count from the pairing.
struct PairSchedule {
    rng: Rng,
    /// The members of each site.
    layouts: [Vec<MemberKind>; 2],
    durability: Durability,
    /// Whether the second site starts with all members and their data.
    has_copies: bool,
    actions: Vec<(Time, SiteSelector, SiteAction)>,
    armed: Vec<TriggeredAction>,
    /// The start of the next episode and, once all are planned, the time of the final repair.
    at: Time,
}

impl PairSchedule {
    /// Chooses the sites' members and options, and lets the second site form.
    fn without_faults(seed: u64) -> Self {
        use MemberKind::{Data, Witness};
        let mut rng = Rng::new(seed ^ 0x517E_0000);
        let layouts = [(); 2].map(|()| match rng.between(0, 9) {
            0..=2 => vec![Data],
            3..=4 => vec![Data, Data, Witness],
            _ => vec![Data; 3],
        });
        let durability = match rng.between(0, 19) {
            0 => Durability::OneNode,
            1 => Durability::BestEffort,
            _ => Durability::TwoNodes,
        };
        let has_copies = rng.chance(850);
        let mut plan = Self { rng, layouts, durability, has_copies, actions: Vec::new(), armed: Vec::new(), at: 0 };

        if !has_copies {
            let first = plan.layouts[0].len();
            for node in first + 1..first + plan.layouts[1].len() {
                plan.add((500, 3_000), Site(1), SiteAction::Local(Fault::Join { node }));
            }
            plan.wait(2_000, 6_000);
        }
        plan.wait(500, 1_500);
        plan
    }

    /// Generates a few episodes that may overlap, and unrelated faults during them.
    fn random(seed: u64) -> Self {
        let mut plan = Self::without_faults(seed);
        if Rng::new(seed ^ 0x1A7E_0000).chance(80) {
            plan.promotion_without_reports();
        }
        for _ in 0..plan.rng.between(1, 3) {
            match plan.rng.between(0, 99) {
                0..=34 => plan.switchover(),
                35..=37 => plan.switchover_without_wal(),
                38..=55 => plan.forced_promotion(),
                56..=67 => plan.promotion_during_return(),
                68..=77 => plan.interrupted_switchover(),
                78..=86 => plan.outage_of_writer(),
                87..=93 => plan.abandoned_timeline(),
                _ => plan.recovery(),
            }
        }

        let end = plan.at;
        for _ in 0..plan.rng.between(0, 4) {
            let at = plan.rng.between(0, end);
            let site = plan.rng.pick(&[Writer, Follower]);
            let action = plan.random_action();
            plan.actions.push((at, site, action));
        }
        plan
    }

    /// Adds `action` at a random number of milliseconds within `after` from now.
    fn add(&mut self, after: (u64, u64), site: SiteSelector, action: SiteAction) {
        let at = self.at + self.rng.millis(after.0, after.1);
        self.actions.push((at, site, action));
    }

    fn wait(&mut self, low: u64, high: u64) {
        self.at += self.rng.millis(low, high);
    }

    fn arm(&mut self, after: Milestone, max_delay: u64, is_at_same_site: bool, action: SiteAction) {
        let delay = self.rng.millis(0, max_delay);
        self.armed.push(TriggeredAction { after, from: self.at, delay, is_at_same_site, action });
    }

    /// Arms up to two random faults, each at one of `milestones`.
    fn arm_faults(&mut self, milestones: &[Milestone]) {
        for _ in 0..self.rng.between(0, 2) {
            let after = self.rng.pick(milestones);
            let max_delay = self.rng.pick(&[10, 100, 700]);
            let is_at_same_site = self.rng.chance(650);
            let action = self.random_action();
            self.arm(after, max_delay, is_at_same_site, action);
        }
    }

    fn random_action(&mut self) -> SiteAction {
        use PartitionDirection::{Both, In, Out};
        let rng = &mut self.rng;
        let lasts = rng.millis(300, 9_000);
        let target = rng.pick(&[NodeSelector::Active, NodeSelector::Standby(0), NodeSelector::Standby(1)]);
        SiteAction::Local(match rng.between(0, 99) {
            0..=13 => {
                let (way, per_mille) = (rng.pick(&[In, Out, Both, Both]), rng.pick(&[500, 1_000, 1_000]));
                return SiteAction::CutLinks { way, per_mille, lasts };
            }
            14..=18 => return SiteAction::DelayReports { min: 0, max: rng.millis(200, 8_000), lasts },
            19..=21 => return SiteAction::BlockWal { lasts },
            22..=24 => return command(rng.pick(&[SiteCommand::Switchover, SiteCommand::Promote]), 2),
            25..=30 => Fault::PowerAll { lasts },
            31..=38 => Fault::Power { target, lasts },
            39..=43 => Fault::Power { target, lasts: NEVER },
            44..=45 => Fault::Nofailover { target, lasts },
            46..=47 => Fault::Pause { lasts },
            48..=49 => Fault::DiskRefuses { target, why: NodeCondition::DiskFull, lasts },
            50..=51 => Fault::Obstacle { target, condition: NodeCondition::ReplayStuck, lasts },
            _ => random_fault(rng, 3),
        })
    }

    fn switchover(&mut self) {
        use Milestone::*;
        self.arm_faults(&[
            HandoverBegan,
            ReceiverAssigned,
            Resigned,
            FirstSiteTookOver,
            SecondSiteTookOver,
            PrimaryAssigned,
            BeganToFollow,
            FollowedNewTimeline,
        ]);
        if self.rng.chance(100) {
            let lasts = self.rng.millis(4_000, 11_000);
            self.add((0, 0), Writer, cut_all(lasts));
            self.wait(0, 4_000);
        }
        self.add((0, 300), Writer, command(SiteCommand::Switchover, 4));
        self.wait(1_000, 5_000);
    }

    /// The other site hears the offer, but gets its WAL only around the time at which it refuses.
    fn switchover_without_wal(&mut self) {
        let lasts = self.rng.millis(20_000, 23_000);
        self.add((0, 0), Writer, SiteAction::BlockWal { lasts });
        self.add((200, 600), Writer, command(SiteCommand::Switchover, 4));
        self.wait(19_000, 20_500);
        for _ in 0..self.rng.between(0, 2) {
            let site = self.rng.pick(&[Writer, Follower]);
            let action = self.random_action();
            self.add((0, 2_000), site, action);
        }
        self.wait(3_000, 5_000);
    }

    /// The writing site is cut off or loses power, and returns after the other was promoted by force.
    fn forced_promotion(&mut self) {
        use Milestone::*;
        self.arm_faults(&[Forced, PrimaryAssigned, BeganToFollow, ReceiverAssigned, FollowedNewTimeline]);
        self.arm_faults(&[ReceiverRebuilds]);
        let lasts = self.rng.millis(3_500, 8_000);
        if self.rng.chance(600) {
            self.add((0, 0), Writer, cut_all(lasts));
        } else {
            self.add((0, 0), Writer, SiteAction::BlockWal { lasts: SECOND });
            self.add((0, 500), Writer, SiteAction::Local(Fault::PowerAll { lasts }));
        }
        self.add((3_000, 3_500), Follower, command(SiteCommand::Promote, 6));
        self.at += lasts;
        self.wait(0, 5_000);
    }

    /// Only WAL passes between the sites. The following site receives timelines that its assignment does not know, and
    /// is promoted by force. The outdated reports arrive later.
    fn promotion_without_reports(&mut self) {
        self.arm_faults(&[Milestone::Forced, Milestone::PrimaryAssigned, Milestone::BeganToFollow]);
        let lasts = self.rng.millis(4_000, 7_000);
        let max = self.rng.pick(&[lasts, 20 * SECOND]);
        self.add((0, 0), Writer, SiteAction::DelayReports { min: lasts, max, lasts });
        for _ in 0..self.rng.between(1, 3) {
            let fault = match self.rng.chance(600) {
                true => Fault::Switchover { to: None },
                false => Fault::Postgres { target: NodeSelector::Active },
            };
            self.add((0, 3_500), Writer, SiteAction::Local(fault));
        }
        self.add((3_000, 3_500), Follower, command(SiteCommand::Promote, 4));
        self.at += lasts;
        self.wait(0, 5_000);
    }

    /// A site returns after a forced promotion of the other, and is promoted by force before it has caught up.
    fn promotion_during_return(&mut self) {
        use Milestone::*;
        let after = self.rng.pick(&[BeganToFollow, FollowedNewTimeline, ReceiverRebuilds, ReceiverRebuilds]);
        let max_delay = self.rng.pick(&[30, 500, 3_000]);
        let lasts = self.rng.millis(4_000, 7_000);
        self.arm(after, max_delay, true, cut_all(lasts));
        self.arm(after, 3_000, true, command(SiteCommand::Promote, 10));
        if self.rng.chance(400) {
            let target = self.rng.pick(&[NodeSelector::Active, NodeSelector::Standby(0)]);
            let lasts = self.rng.pick(&[2 * SECOND, 4 * SECOND, NEVER]);
            self.arm(after, max_delay, true, SiteAction::Local(Fault::Power { target, lasts }));
        }
        self.forced_promotion();
        self.wait(4_000, 9_000);
    }

    /// The link fails just after an offer, and operators promote one site or both.
    fn interrupted_switchover(&mut self) {
        let lasts = self.rng.millis(4_000, 8_000);
        let (after, max_delay) = self.rng.pick(&[(Milestone::Resigned, 20), (Milestone::ReceiverAssigned, 5)]);
        self.arm(after, max_delay, true, cut_all(lasts));
        for is_at_same_site in [true, false] {
            if self.rng.chance(800) {
                self.arm(Milestone::Resigned, 3_000, is_at_same_site, command(SiteCommand::Promote, 8));
            }
        }
        self.arm_faults(&[Milestone::Forced, Milestone::Conflict]);
        self.add((0, 300), Writer, command(SiteCommand::Switchover, 4));
        self.at += lasts;
        self.wait(500, 4_000);
        if self.rng.chance(500) {
            let site = self.rng.pick(&[Writer, Follower]);
            self.add((0, 0), site, command(SiteCommand::Promote, 4));
            self.wait(500, 3_000);
        }
    }

    /// The writing site restarts and asks the other, which may be unreachable or promoted by then.
    fn outage_of_writer(&mut self) {
        self.arm_faults(&[Milestone::Asked, Milestone::Resumed, Milestone::Confirmed]);
        let lasts = self.rng.millis(200, 2_000);
        self.add((0, 0), Writer, SiteAction::Local(Fault::PowerAll { lasts }));
        if self.rng.chance(700) {
            let lasts = self.rng.millis(5_000, 10_000);
            self.add((0, 0), Writer, cut_all(lasts));
            self.arm(Milestone::Asked, 1_500, true, command(SiteCommand::Resume, 2));
        }
        if self.rng.chance(400) {
            self.add((3_000, 6_000), Follower, command(SiteCommand::Promote, 4));
        }
        self.wait(5_000, 11_000);
    }

    /// A cut-off site creates timelines above those of the promoted one. One of its nodes keeps them, as it is off
    /// until the writes move back.
    fn abandoned_timeline(&mut self) {
        let lasts = self.rng.millis(4_500, 6_000);
        self.add((0, 0), Writer, cut_all(lasts));
        self.add((0, 500), Writer, SiteAction::Local(Fault::Switchover { to: None }));
        let target = self.rng.pick(&[NodeSelector::Active, NodeSelector::Standby(0), NodeSelector::Standby(1)]);
        self.add((2_000, 3_000), Writer, SiteAction::Local(Fault::Power { target, lasts: NEVER }));
        self.add((3_000, 3_500), Follower, command(SiteCommand::Promote, 4));
        self.at += lasts;
        self.wait(4_000, 8_000);

        self.arm(Milestone::HandoverBegan, 300, false, SiteAction::PowerOn);
        self.add((0, 0), Writer, command(SiteCommand::Switchover, 4));
        self.wait(2_000, 4_000);
    }

    /// A site loses all nodes but one, which may have missed a site switchover, and which an operator recovers (L26).
    fn recovery(&mut self) {
        let site = self.rng.between(0, 1) as usize;
        let first = site * self.layouts[0].len();
        if self.layouts[site].len() < 3 || !self.has_copies {
            return self.switchover();
        }
        let survivor = first + self.rng.between(0, 1) as usize;
        let target = NodeSelector::Node(survivor);

        if self.rng.chance(600) {
            self.add((0, 0), Site(site), SiteAction::Local(Fault::SlowApply { target, lasts: 3 * SECOND }));
            self.add((0, 300), Writer, command(SiteCommand::Switchover, 0));
            self.wait(100, 2_500);
        }
        for lost in (first..first + 3).filter(|node| *node != survivor).map(NodeSelector::Node) {
            self.add((0, 0), Site(site), SiteAction::Local(Fault::Power { target: lost, lasts: NEVER }));
        }
        self.add((1_500, 3_000), Site(site), SiteAction::Local(Fault::Recover { target }));
        self.wait(4_000, 8_000);
    }
}

fn command(command: SiteCommand, retries: u32) -> SiteAction {
    SiteAction::Command { command, retries }
}

fn cut_all(lasts: Time) -> SiteAction {
    SiteAction::CutLinks { way: PartitionDirection::Both, per_mille: 1_000, lasts }
}

/// Starts the first site, pairs it once it is established, and schedules the actions of `plan`.
fn start_pair(seed: u64, plan: &PairSchedule, rules: Mutations, is_traced: bool) -> World {
    let first_site = Schedule {
        kinds: plan.layouts.concat(),
        members: plan.layouts[0].len(),
        options: ClusterOptions { durability: plan.durability, ..ClusterOptions::default() },
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults: Vec::new(),
        armed: Vec::new(),
        heal_at: NEVER,
        end: NEVER,
    };
    let mut world = World::new(&first_site, rules, seed, is_traced);
    world.add_trace(|| format!("the sites have {:?}, with {:?}", plan.layouts, plan.durability));

    world.is_steady = true;
    while world.violation.is_none() && !world.assignment_at(0).is_some_and(|(_, assignment)| assignment.opened) {
        let end = world.now + 100 * MS;
        handlers::run_until(&mut world, end);
    }
    world.is_steady = false;
    sites::pair(&mut world, plan.has_copies);

    for (at, site, action) in &plan.actions {
        world.schedule_after(*at, Event::SiteAction { site: *site, action: Box::new(action.clone()) });
    }
    let armed = plan.armed.iter().map(|armed| TriggeredAction { from: world.now + armed.from, ..armed.clone() });
    world.pair.as_mut().expect("the sites are paired").armed = armed.collect();
    for site in 0..2 {
        world.enter_site(site);
        world.schedule_after(plan.at, Event::Heal { heal: Repair::All });
        // By then, the nodes that a recovery has excluded run again.
        world.schedule_after(plan.at + SECOND, Event::Heal { heal: Repair::Epochs });
    }
    world
}

/// Runs the world after the final repair until both sites have settled. If no site claims the writes, an operator
/// promotes one.
fn settle(world: &mut World) {
    let deadline = world.now + SETTLE_DEADLINE;
    let mut claimed_at = world.now;
    while world.violation.is_none() {
        let Some(problem) = i14::convergence_problem(world, sites::writing_site(world)) else { return };
        if world.now > deadline {
            return world.report_violation("stuck", problem);
        }

        let is_idle = |site: usize| {
            world.site_state(site).is_some_and(|it| matches!(it.phase, SitePhase::Following | SitePhase::Conflict))
        };
        if !(is_idle(0) && is_idle(1)) {
            claimed_at = world.now;
        } else if world.now > claimed_at + OPERATOR_PATIENCE {
            let site = world.rng.pick(&[0, 1]);
            world.enter_site(site);
            if sites::run_command(world, SiteCommand::Promote) {
                sites::reach(world, Milestone::OperatorChose);
            }
        }
        let end = world.now + 500 * MS;
        handlers::run_until(world, end);
    }
}

fn run_seed(seed: u64, rules: Mutations, is_traced: bool) -> (RunOutcome, BTreeSet<Milestone>) {
    run_plan(seed, &PairSchedule::random(seed), rules, is_traced)
}

fn run_plan(seed: u64, plan: &PairSchedule, rules: Mutations, is_traced: bool) -> (RunOutcome, BTreeSet<Milestone>) {
    let mut world = start_pair(seed, plan, rules, is_traced);
    let healed = world.now + plan.at + MS;
    handlers::run_until(&mut world, healed);
    settle(&mut world);

    let writer = sites::writing_site(&world);
    if world.violation.is_none() && i14::check_no_write_is_lost(&mut world, writer) {
        sites::reach(&mut world, Milestone::WritesSalvaged);
    }
    let milestones = world.pair.take().map(|pair| pair.milestones).unwrap_or_default();
    (RunOutcome::from_world(seed, world), milestones)
}

#[test]
fn two_sites_keep_every_invariant_and_settle() {
    if let Some(seed) = env_number("HASUP_SIM_SITE_SEED") {
        let (outcome, _) = run_seed(seed, Mutations::default(), true);
        println!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }

    let first = env_number("HASUP_SIM_FIRST").unwrap_or(0);
    let count = env_number("HASUP_SIM_SITE_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let counts = Mutex::new(BTreeMap::<Milestone, u64>::new());
    let report = collect_outcomes(first..first + count, |seed| {
        let (run, milestones) = run_seed(seed, Mutations::default(), false);
        for milestone in milestones {
            *counts.lock().unwrap().entry(milestone).or_default() += 1;
        }
        run
    });

    let counts = counts.into_inner().unwrap();
    println!("{report}schedules in which each occurred: {counts:#?}");
    assert!(report.failures.is_empty(), "replay a seed with HASUP_SIM_SITE_SEED");
    assert!(count < DEFAULT_SEED_COUNT || counts.len() == Milestone::COUNT, "some milestones have become rare");
}

#[test]
fn switchover_and_its_return_rebuild_no_node() {
    use Milestone::{FirstSiteTookOver, ReceiverRebuilds, SecondSiteTookOver, StandbyRebuilds};
    for seed in 0..10 {
        let mut plan = PairSchedule::without_faults(seed);
        for site in 0..2 {
            plan.add((0, 0), Site(site), command(SiteCommand::Switchover, 40));
        }
        plan.at += 20 * SECOND;

        let (outcome, mut milestones) = run_plan(seed, &plan, Mutations::default(), false);
        milestones.retain(|it| [SecondSiteTookOver, FirstSiteTookOver, ReceiverRebuilds, StandbyRebuilds].contains(it));
        assert_eq!((outcome.violation, milestones), (None, [SecondSiteTookOver, FirstSiteTookOver].into()), "{seed}");
    }
}

/// In each of these schedules, a site once kept the term of a forced promotion without ever promoting a node.
#[test]
fn forced_promotion_never_blocks_both_sites() {
    for (seed, situation) in [
        (77, "the site's first base backup is incomplete"),
        (1135, "two receivers in turn have begun a rebuild"),
        (6954, "all nodes have streamed onto a timeline that the assignment does not know"),
    ] {
        assert_eq!(run_seed(seed, Mutations::default(), false).0.violation, None, "{situation}");
    }
}

#[test]
fn report_of_a_standby_hides_neither_the_source_nor_the_offer() {
    let position = WalPosition { timeline: Timeline(2), lsn: Lsn(70) };
    let of_standby = hasup_ha::site::Site::first(Timeline(2)).report(None);
    let of_primary = SiteReport { source: Some(position), ..of_standby };
    let offer = SiteReport { phase: SitePhase::Resigned { position }, ..of_standby };

    for report in [of_primary, offer] {
        let known = OtherSite::update(None, report, BootTime(0));
        assert_eq!(OtherSite::update(Some(known), of_standby, BootTime::from_millis(1_000)), known);
        assert_eq!(OtherSite::update(Some(known), of_standby, BootTime(0) + REPORT_MAX_AGE / 2).report, of_standby);
    }
}

#[test]
#[ignore = "full"]
fn mutations_of_two_sites_are_detected() {
    let mut missed = Vec::new();
    for (mutation, rule) in [
        (Mutation::OfferBeforeStop, "I14"),
        (Mutation::TakeOverWithoutWal, "I14"),
        (Mutation::WithdrawUnrefusedOffer, "I14"),
        (Mutation::IgnoreLaterTerm, "stuck"),
        (Mutation::ShareTimelinesBetweenSites, "I7"),
        (Mutation::CountAbandonedTimelines, "I14"),
    ] {
        let violation_of = |seed| run_seed(seed, Mutations::with_mutation(mutation), false).0.violation;
        let found = find_lowest_seed(1_000, |seed| violation_of(seed).filter(|it| it.rule == rule));
        println!("{mutation}: {found:?}");
        missed.extend(found.is_none().then_some(mutation));
    }
    assert_eq!(missed, [], "these mutations are not detected");
}
