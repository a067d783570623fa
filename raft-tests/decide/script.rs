//! The test bench for scenario scripts: a few simulated nodes whose facts a test edits directly, and a transcript of
//! their decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::mutation::Mutations;
use hasup_base::types::{BootTime, DataIncarnation, Generation, Lsn, NodeId, Timeline, WalPosition};
use hasup_ha::assign::{AssignmentChange, assign};
use hasup_ha::decide::decide;
use hasup_ha::heartbeat::{HeartbeatView, PeerView};
use hasup_ha::links::LinkReports;
use hasup_ha::persistent_state::{DataState, PersistentState};
use hasup_ha::plan::NodePlan;
use hasup_ha::record::{
    Assignment, AssignmentReason, DataMember, Durability, MemberKind, MinorityPolicy, OperatorGoals, SyncStandbySet,
};
use hasup_ha::suitability::FinalPositionTimes;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{
    AppliedAssignment, ClusterView, GuardView, MemberView, NodeView, PostgresView, ReplicationSource,
};

/// Returns the data member for `node` with data incarnation `life`.
pub fn data_member(node: u64, life: u64) -> DataMember {
    DataMember { node: NodeId(node), incarnation: DataIncarnation(life) }
}

/// Returns the synchronous standby set that waits for `k` of `nodes`, each in its first data incarnation.
pub fn sync_set(nodes: &[u64], k: u32) -> SyncStandbySet {
    SyncStandbySet { members: nodes.iter().map(|node| data_member(*node, 1)).collect(), k }
}

/// Returns the WAL position at `lsn` on `timeline`.
pub fn wal_position(timeline: u32, lsn: u64) -> WalPosition {
    WalPosition { timeline: Timeline(timeline), lsn: Lsn(lsn) }
}

/// Returns the time `millis` after the script's start. All nodes share one clock.
pub fn script_time(millis: u64) -> BootTime {
    BootTime::from_millis(1_000_000 + millis)
}

/// A test scenario: the state of each simulated node and of the Raft leader, and a transcript of their decisions.
pub struct Script {
    name: &'static str,
    text: String,
    now: u64,
    /// Each node's view, by node id. Tests modify these directly.
    pub nodes: BTreeMap<u64, NodeView>,
    /// Each node's latest plan.
    pub plans: BTreeMap<u64, NodePlan>,
    /// The committed assignment and its log index.
    pub assignment: (Assignment, u64),
    /// The operators' pending requests.
    pub goals: OperatorGoals,
    /// Raft's voters.
    pub raft_voters: Vec<BTreeSet<NodeId>>,
    /// The cluster's `durability` option.
    pub durability: Durability,
    /// Whether the leader's attempt to transfer leadership has failed.
    pub has_failed_to_hand_over: bool,
    /// The time since the leader last received a heartbeat from the assigned node.
    pub unheard_for: Duration,
    /// The time since the leader learned that the assigned node resigned.
    pub resigned_for: Duration,
    /// The priorities of members that differ from the default of 100.
    pub priorities: BTreeMap<u64, u32>,
    /// The number of role changes in the last hour that were caused by a failure-induced resignation.
    pub role_changes: u32,
    /// The number of role changes in the last hour that no operator requested.
    pub role_moves: u32,
    /// The members marked nofailover.
    pub nofailover: BTreeSet<NodeId>,
    /// The members that the leader knows to run a release before 0.24.0.
    pub earlier_releases: BTreeSet<NodeId>,
    /// For each standby that is not streaming, the time at which the leader noticed.
    pub not_streaming_since: BTreeMap<NodeId, BootTime>,
    /// The members' reports on their connections, as the leader has them.
    pub links: LinkReports,
    /// The minority policy that the leader of a cluster with a database applies, if not the default.
    pub minority: Option<MinorityPolicy>,
    final_positions: FinalPositionTimes,
}

impl Script {
    /// Creates a healthy cluster of `nodes` data nodes, with node 1 active in generation 5 on timeline 4.
    pub fn new(name: &'static str, nodes: u64) -> Self {
        let all: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
        let standbys: Vec<u64> = (2..=nodes).collect();
        let commit_set = if nodes == 1 {
            SyncStandbySet::none()
        } else {
            sync_set(&standbys, u32::try_from(nodes / 2).unwrap_or(1))
        };
        let record = Assignment {
            generation: Generation(5),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(5),
            timeline: Timeline(4),
            start: wal_position(3, 90),
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![all.clone()],
            commit_sets: vec![commit_set],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let mut script = Self {
            name,
            text: String::new(),
            now: 0,
            nodes: BTreeMap::new(),
            plans: BTreeMap::new(),
            assignment: (record, 10),
            goals: OperatorGoals::default(),
            raft_voters: vec![all],
            durability: Durability::TwoNodes,
            has_failed_to_hand_over: false,
            unheard_for: Duration::ZERO,
            resigned_for: Duration::ZERO,
            priorities: BTreeMap::new(),
            role_changes: 0,
            role_moves: 0,
            nofailover: BTreeSet::new(),
            earlier_releases: BTreeSet::new(),
            not_streaming_since: BTreeMap::new(),
            links: LinkReports::default(),
            minority: None,
            final_positions: FinalPositionTimes::default(),
        };
        for node in 1..=nodes {
            script.join(node);
            if node == 1 {
                script.make_primary(1, 5, 4, 90);
            } else {
                script.stream_from(node, 1, 4, 100);
            }
        }
        script.run_unrecorded_round();
        script.run_unrecorded_round();
        script
    }

    /// Adds a running node with intact data that has acknowledged the current assignment.
    pub fn join(&mut self, node: u64) {
        let now = self.time();
        let view = NodeView {
            services: None,
            now,
            me: NodeId(node),
            kind: MemberKind::Data,
            timing: ProtocolTiming::default(),
            mutations: Mutations::default(),
            record: None,
            goals: OperatorGoals::default(),
            persistent: PersistentState {
                acknowledged: self.assignment.0.generation,
                incarnation: DataIncarnation(1),
                data: DataState::Intact,
                ..PersistentState::default()
            },
            acted_under: Generation(0),
            resigning: None,
            lineage: None,
            diverged_at: BootTime(0),
            rebuilt_from: None,
            heartbeats: HeartbeatView {
                promise_end: now + ProtocolTiming::default().promise_duration(),
                ..HeartbeatView::default()
            },
            guard: GuardView { is_present: true, has_processes: true, ..GuardView::default() },
            postgres: PostgresView {
                in_recovery: Some(true),
                has_standby_signal: true,
                position: Some(wal_position(3, 90)),
                ..PostgresView::default()
            },
            job: None,
            is_stopping: false,
            superseded_by: None,
            is_probing_epoch: false,
            membership: Default::default(),
            is_store_in_repair: false,
            address_claim: Default::default(),
            nofailover_nodes: Default::default(),
            replica_source: None,
            other_site: None,
            updating_node: None,
            conditions: Default::default(),
            minority: Default::default(),
        };
        self.nodes.insert(node, view);
    }

    /// Returns the current simulated time.
    pub fn time(&self) -> BootTime {
        script_time(self.now)
    }

    /// Advances the simulated time.
    pub fn wait(&mut self, millis: u64) {
        self.now += millis;
    }

    /// Adds a narrative line to the transcript.
    pub fn narrate(&mut self, line: &str) {
        let _ = writeln!(self.text, "\n# {:>5} ms: {line}", self.now);
    }

    /// Makes `node` the primary of `generation`, with a lease and the assignment's synchronous standby names.
    pub fn make_primary(&mut self, node: u64, generation: u64, timeline: u32, from: u64) {
        let deadline = self.time() + ProtocolTiming::default().lease;
        let set = self.assignment.0.commit_sets.last().cloned().unwrap_or_else(SyncStandbySet::none);
        let standbys = set.members.iter().map(|member| (*member, Lsn(from + 10))).collect();
        let view = self.node(node);
        view.guard.armed = Some(Generation(generation));
        view.guard.deadline = deadline;
        view.acted_under = Generation(generation);
        view.heartbeats.lease = Some((Generation(generation), deadline));
        view.postgres = PostgresView {
            in_recovery: Some(false),
            has_standby_signal: true,
            position: Some(wal_position(timeline, from + 10)),
            timeline: Some(Timeline(timeline)),
            promoted_at: Some(Lsn(from)),
            names: Some(hasup_ha::view::EffectiveSyncStandbyNames {
                names: hasup_ha::view::SyncStandbyNames::Set(set),
                since: Lsn(from),
            }),
            standbys,
            current: Some(Lsn(from + 10)),
            has_written: true,
            ..PostgresView::default()
        };
    }

    /// Makes `node` stream from `source` and hold WAL up to `lsn`.
    pub fn stream_from(&mut self, node: u64, source: u64, timeline: u32, lsn: u64) {
        let generation = self.assignment.0.generation;
        let view = self.node(node);
        view.postgres.in_recovery = Some(true);
        view.postgres.follows = Some(ReplicationSource { node: NodeId(source), generation });
        view.postgres.has_receiver = true;
        view.postgres.is_streaming = true;
        view.postgres.position = Some(wal_position(timeline, lsn));
    }

    /// Simulates stopping the WAL receiver of `node`.
    pub fn stop_receiver(&mut self, node: u64) {
        let postgres = &mut self.node(node).postgres;
        postgres.follows = None;
        postgres.has_receiver = false;
        postgres.is_streaming = false;
    }

    /// Returns a node's view for modification.
    pub fn node(&mut self, node: u64) -> &mut NodeView {
        self.nodes.get_mut(&node).expect("the script refers only to its own nodes")
    }

    /// Delivers the latest reports of the nodes in `among` to each other, along with the current assignment.
    fn exchange_heartbeats(&mut self, among: &[u64]) {
        let now = self.time();
        let hears: BTreeSet<NodeId> = among.iter().map(|node| NodeId(*node)).collect();
        let words: Vec<(u64, PeerView)> = among
            .iter()
            .filter_map(|node| {
                let mut report = self.plans.get(node)?.lease_intent.report.clone();
                report.hears = hears.iter().copied().filter(|peer| peer.0 != *node).collect();
                Some((*node, PeerView { report, proved_at: now }))
            })
            .collect();
        let active = self.assignment.0.node.0;
        let end = now + ProtocolTiming::default().promise_duration();
        for node in among {
            if among.contains(&active) {
                // The active node requests the lease, and this node grants it.
                self.node(*node).heartbeats.promise_end = end;
            }
            let (record, index) = self.assignment.clone();
            let goals = self.goals.clone();
            let kept_back = self.nofailover.clone();
            let view = self.node(*node);
            let same = view.record.as_ref().filter(|known| known.assignment.generation == record.generation);
            let applied_at = same.map_or(now, |known| known.applied_at);
            view.record = Some(AppliedAssignment { assignment: record, index, applied_at });
            view.goals = goals;
            view.nofailover_nodes = kept_back;
            for (peer, word) in words.iter().filter(|(peer, _)| peer != node) {
                view.heartbeats.peers.insert(NodeId(*peer), word.clone());
            }
        }
    }

    /// Renews the active node's lease from the current time.
    pub fn renew_lease(&mut self) {
        let deadline = self.time() + ProtocolTiming::default().lease;
        let (active, generation) = (self.assignment.0.node.0, self.assignment.0.generation);
        let view = self.node(active);
        view.heartbeats.lease = Some((generation, deadline));
        view.guard.deadline = deadline;
    }

    fn run_unrecorded_round(&mut self) {
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        self.exchange_heartbeats(&all);
        for node in all {
            self.decide_silently(node);
        }
    }

    fn decide_silently(&mut self, node: u64) -> NodePlan {
        let now = self.time();
        let view = self.node(node);
        view.now = now;
        let plan = decide(view);
        view.resigning.clone_from(&plan.resigning);
        if let Some(services) = &mut view.services {
            services.held = plan.held_role;
        }
        self.plans.insert(node, plan.clone());
        plan
    }

    /// Exchanges heartbeats among the nodes in `among`, and adds each one's decision to the transcript.
    pub fn tick(&mut self, among: &[u64]) {
        self.exchange_heartbeats(among);
        for node in among {
            let plan = self.decide_silently(*node);
            self.print(*node, &plan);
        }
    }

    fn print(&mut self, node: u64, plan: &NodePlan) {
        let stance = &plan.lease_intent;
        let mut line = format!("node {node}: {}", plan.state);
        if let Some(generation) = stance.requests {
            let _ = write!(line, ", asks for {generation}");
        }
        if let Some((to, generation)) = stance.grants {
            let _ = write!(line, ", acknowledges node {to} under {generation}");
        }
        if stance.report.suspects.0 > 0 {
            let _ = write!(line, ", suspects {}", stance.report.suspects);
        }
        if let Some(stated) = plan.final_position {
            let _ = write!(line, ", states {stated}");
        }
        if plan.serves_until.is_some() {
            line.push_str(", serves");
        }
        let _ = writeln!(self.text, "{line}");
        for step in &plan.steps {
            let _ = writeln!(self.text, "    does {step:?}");
        }
        for what in &plan.waiting_on {
            let _ = writeln!(self.text, "    waits for {what}");
        }
    }

    /// Runs the assignment logic of `leader` on the reports from `among`, adds the result to the transcript, and
    /// applies it.
    pub fn run_leader(&mut self, leader: u64, among: &[u64]) {
        let now = self.time();
        let timing = ProtocolTiming::default();
        let view = self.node(leader).clone();
        let members = self.nodes.keys().map(|node| {
            let is_here = among.contains(node);
            let peer = view.heartbeats.peers.get(&NodeId(*node)).map(|peer| peer.report.clone());
            let own = self.plans.get(node).map(|plan| plan.lease_intent.report.clone());
            let report = if *node == leader || is_here { own.or(peer) } else { peer };
            let member = MemberView {
                kind: MemberKind::Data,
                priority: self.priorities.get(node).copied().unwrap_or(100),
                nofailover: self.nofailover.contains(&NodeId(*node)),
                is_leaving: self.goals.removing.contains(&NodeId(*node)),
                report,
                is_reachable: is_here,
                ranks_obstacles: !self.earlier_releases.contains(&NodeId(*node)),
            };
            (NodeId(*node), member)
        });
        let members: BTreeMap<NodeId, MemberView> = members.collect();
        let (assignment, index) = self.assignment.clone();
        let cluster = ClusterView {
            has_database: view.has_database(),
            allows_even_voters: false,
            was_unattended: false,
            now,
            me: NodeId(leader),
            timing: timing.clone(),
            mutations: Mutations::default(),
            goals: self.goals.clone(),
            final_position_since: self.final_positions.observe(now, assignment.generation, &members),
            updating_node: view.updating_node,
            members,
            durability: self.durability,
            zones: hasup_ha::zones::Zones::default(),
            raft_voters: self.raft_voters.clone(),
            raft_caught_up: among.iter().map(|node| NodeId(*node)).collect(),
            links: self.links.clone(),
            active_unreachable_for: self.unheard_for,
            has_leadership_transfer_failed: self.has_failed_to_hand_over,
            resigned_for: self.resigned_for,
            quorum_regained_for: None,
            role_changes: self.role_changes,
            role_moves: self.role_moves,
            role_changes_max: 6,
            minority: if view.has_database() { self.minority.unwrap_or_default() } else { view.minority.policy },
            failed_promotion: BTreeMap::new(),
            not_streaming_since: self.not_streaming_since.clone(),
            record: Some(AppliedAssignment { assignment, index, applied_at: now }),
        };
        let assigned = assign(&cluster);
        for what in &assigned.waiting_on {
            let _ = writeln!(self.text, "leader {leader} waits for {what}");
        }
        let Some(order) = assigned.change else {
            let _ = writeln!(self.text, "leader {leader} orders nothing");
            return;
        };
        let why = &assigned.why;
        let _ = writeln!(self.text, "leader {leader}: {} ({})", why.step, why.rule);
        for fact in &why.facts {
            let _ = writeln!(self.text, "    as {fact}");
        }
        match order {
            AssignmentChange::SetAssignment { expected, assignment } => {
                assert_eq!(expected, self.assignment.1);
                let _ = writeln!(self.text, "    {}", self.describe_assignment(&assignment));
                self.assignment = (*assignment, expected + 1);
            }
            AssignmentChange::ChangeRaftVoters(voters) => self.raft_voters = vec![voters],
            AssignmentChange::ClearSwitchover => self.goals.switchover = None,
            AssignmentChange::TransferLeadership(_) => {}
        }
    }

    fn describe_assignment(&self, new: &Assignment) -> String {
        let voters: Vec<String> = new
            .voter_sets
            .iter()
            .map(|set| set.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
            .collect();
        let sets: Vec<String> = new
            .commit_sets
            .iter()
            .map(|set| {
                let members: Vec<String> = set.members.iter().map(ToString::to_string).collect();
                format!("{} of [{}]", set.k, members.join(" "))
            })
            .collect();
        format!(
            "record {}: node {}, promoted under {} to timeline {}, voters [{}], commits wait for {}{}",
            new.generation,
            new.node,
            new.promoted,
            new.timeline,
            voters.join("] and ["),
            sets.join(" and "),
            if new.opened { ", opened" } else { "" }
        )
    }

    /// Compares the transcript with its golden file.
    pub fn assert_matches_golden(self) {
        assert_matches_golden(self.name, &self.text);
    }
}

/// Compares `text` with the golden file `name`, or overwrites that file if `HASUP_BLESS` is set.
pub fn assert_matches_golden(name: &str, text: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("decide/golden/{name}.txt"));
    if std::env::var_os("HASUP_BLESS").is_some() {
        std::fs::write(&path, text).expect("the golden file is written");
        return;
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        golden == text,
        "{} differs; look at it, and bless it with HASUP_BLESS=1 if it is right:\n{text}",
        path.display()
    );
}
