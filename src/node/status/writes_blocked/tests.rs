//! Tests of the blocked-writes diagnosis with synthetic reports. `raft-tests/process/blocked_writes.rs` follows the advice on
//! real nodes.

use hasup_api::site::{SiteRole, example_site};
use hasup_api::status::{CheckStatus, PauseStatus};
use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
use hasup_ha::condition::NodeCondition;
use hasup_ha::heartbeat::{ActiveNodeReport, DataReport, FinalWalPosition};
use hasup_ha::record::{AssignmentReason, DataMember, Durability, SyncStandbySet};
use hasup_ha::site::{Site, SitePhase};

use super::*;
use crate::status::publish::tests::standby_status;

const GENERATION: Generation = Generation(2);
const POSITION: WalPosition = WalPosition { timeline: Timeline(2), lsn: Lsn(100) };

/// A test fixture: node n2's view of a three-node cluster in which n1 was made active.
struct ClusterFixture {
    status: Status,
    assignment: Option<Assignment>,
    reports: BTreeMap<NodeId, NodeReport>,
    exclusion: ExclusionCause,
    divergence: Option<String>,
    has_stale_assignment: bool,
    needs_operator: bool,
    is_stalled: bool,
    upgrade: Option<MajorUpgrade>,
}

impl ClusterFixture {
    fn healthy() -> Self {
        let standbys = [2, 3].map(|node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) });
        let assignment = Assignment {
            generation: GENERATION,
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: GENERATION,
            timeline: POSITION.timeline,
            start: POSITION,
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            commit_sets: vec![SyncStandbySet { members: standbys.into(), k: 1 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let mut status = Status::starting("n2");
        status.nodes = (1..=3).map(standby_status).collect();
        status.nodes[0].state = Some(NodeState::Active);
        (status.active, status.cluster.majority) = (Some("n1".to_owned()), true);
        let data = DataReport {
            incarnation: DataIncarnation(1),
            is_intact: true,
            position: None,
            stated: None,
            replayed: None,
        };
        let report = NodeReport { data: Some(data), grants: GENERATION, ..NodeReport::default() };
        let reports = (1..=3).map(|node| (NodeId(node), report.clone())).collect();
        let mut cluster = Self {
            status,
            assignment: Some(assignment),
            reports,
            exclusion: ExclusionCause::Removed,
            divergence: None,
            has_stale_assignment: false,
            needs_operator: false,
            is_stalled: false,
            upgrade: None,
        };
        cluster.report(1).active = Some(ActiveNodeReport {
            generation: GENERATION,
            record: 7,
            leased: GENERATION,
            is_primary: true,
            may_open: true,
            settled: None,
            streaming: standbys.into(),
        });
        cluster
    }

    fn report(&mut self, node: u64) -> &mut NodeReport {
        self.reports.get_mut(&NodeId(node)).unwrap()
    }

    fn node(&mut self, node: u64) -> &mut NodeStatus {
        self.status.nodes.iter_mut().find(|known| known.id == NodeId(node)).unwrap()
    }

    fn lose(&mut self, nodes: &[u64]) -> &mut Self {
        for node in nodes {
            self.reports.remove(&NodeId(*node));
            (self.node(*node).is_reachable, self.node(*node).state) = (false, None);
        }
        self.status.cluster.majority = self.reports.len() > 1;
        self
    }

    /// Loses the active node; the standbys revoke its generation and report their final WAL positions.
    fn lose_active(&mut self) -> &mut Self {
        for report in self.lose(&[1]).reports.values_mut() {
            report.barred = GENERATION;
            report.data.as_mut().unwrap().stated = Some(FinalWalPosition { under: GENERATION, position: POSITION });
        }
        self
    }

    fn stop_streaming(&mut self) -> &mut Self {
        self.report(1).active.as_mut().unwrap().streaming.clear();
        self
    }

    fn break_postgres(&mut self, node: u64) -> &mut Self {
        self.node(node).postgres_failure = Some("PostgreSQL does not start".to_owned());
        self.report(node).data.as_mut().unwrap().stated = None;
        self
    }

    /// Stops the primary for the conversion of a major upgrade.
    fn convert(&mut self) -> &mut Self {
        let order = UpgradeOrder {
            from: 15,
            to: 18,
            is_check: false,
            max_pause: Duration::from_secs(30),
            needs_backup: false,
            trusts_owners: false,
            source: NodeId(1),
            promoted: GENERATION,
            system_identifier: 1,
        };
        let upgrade = MajorUpgrade::begin(None, 1, order, &[1, 2, 3].map(NodeId), Some(NodeId(3)));
        self.upgrade = Some(MajorUpgrade { phase: UpgradePhase::Converting, ..upgrade });

        self.node(1).state = Some(NodeState::Standby);
        self.report(1).active = None;
        self.report(1).resigned = GENERATION;
        self
    }

    /// Holds n3 back on the former major version.
    fn hold_back(&mut self) -> &mut Self {
        self.node(3).held_back_on = Some(15);
        self.report(3).data = None;
        self
    }

    /// Pairs the cluster with the site `west`, which has `other_role`, and makes n1 the receiver in `phase`.
    fn receive(&mut self, phase: SitePhase, role: SiteRole, other_role: Option<SiteRole>) -> &mut Self {
        let assignment = self.assignment.as_mut().unwrap();
        assignment.site = Some(Box::new(Site { phase, receives: true, ..Site::first(POSITION.timeline) }));
        assignment.commit_sets = vec![SyncStandbySet::none()];

        let mut site = example_site(role);
        site.other.role = other_role;
        (self.status.site, self.status.active) = (Some(site), None);
        self.node(1).state = Some(NodeState::Standby);
        self
    }

    fn exclude(&mut self, exclusion: ExclusionCause) -> &mut Self {
        (self.exclusion, self.status.not_a_member) = (exclusion, Some("the notice".to_owned()));
        self
    }

    fn change(&mut self, change: impl FnOnce(&mut Self)) -> &mut Self {
        change(self);
        self
    }

    fn detect(&self, detector: &mut WritesBlockedDetector, now: BootTime) -> Option<WritesBlocked> {
        let facts = BlockedWritesDiagnosisInputs {
            is_agent: false,
            peers_file_wait: None,
            is_retired: false,
            upgrade: self.upgrade.as_ref(),
            now,
            assignment: self.assignment.as_ref(),
            reports: self.reports.iter().map(|(node, report)| (*node, report)).collect(),
            exclusion: self.exclusion,
            divergence: self.divergence.clone(),
            has_stale_assignment: self.has_stale_assignment,
            needs_operator: self.needs_operator,
            is_stalled: self.is_stalled,
        };
        detector.detect(&self.status, &facts)
    }

    /// Returns the diagnosis when a healthy cluster enters this state, and after the grace period.
    fn diagnoses(&self) -> [Option<WritesBlocked>; 2] {
        let mut detector = WritesBlockedDetector::default();
        Self::healthy().detect(&mut detector, BootTime(1));
        [BootTime(1), BootTime(1) + GRACE_PERIOD].map(|now| self.detect(&mut detector, now))
    }
}

type Scenario = fn(&mut ClusterFixture) -> &mut ClusterFixture;

fn diagnose_scenario(cause: Scenario) -> [Option<WritesBlocked>; 2] {
    cause(&mut ClusterFixture::healthy()).diagnoses()
}

#[test]
fn each_blocked_state_has_its_reason_and_its_next_step() {
    fn no_leader(cluster: &mut ClusterFixture) {
        let detail = String::new();
        let check = CheckStatus { is_passing: false, detail, interval_ms: 0, ttl_ms: 0, moves_role: false };
        cluster.node(2).checks.insert(CONSENSUS_CHECK.to_owned(), check);
    }
    fn pause(cluster: &mut ClusterFixture) {
        cluster.status.cluster.paused = Some(PauseStatus { since: 0, by: "n1".to_owned(), until: None });
    }
    let states: [(Scenario, WritesBlockedReason, &str); 23] = [
        (|it| it.exclude(ExclusionCause::Removed), WritesBlockedReason::Removed, "the notice"),
        (|it| it.exclude(ExclusionCause::Recovery), WritesBlockedReason::ExcludedByRecovery, "the notice"),
        (|it| it.exclude(ExclusionCause::EpochConflict), WritesBlockedReason::EpochConflict, "the notice"),
        (|it| it.exclude(ExclusionCause::Cloned), WritesBlockedReason::Cloned, "the notice"),
        (|it| it.change(|it| it.assignment = None), WritesBlockedReason::Starting, "`hasup logs`"),
        (|it| it.lose(&[1, 3]), WritesBlockedReason::NoQuorum, "`hasup recover` on n2"),
        (|it| it.lose(&[1, 3]), WritesBlockedReason::NoQuorum, "`hasup nodes moved n1=ADDRESS n3=ADDRESS`"),
        (
            |it| it.lose(&[1, 3]).change(|it| it.report(2).data = None),
            WritesBlockedReason::NoQuorum,
            "restore a backup",
        ),
        (
            |it| it.lose(&[1, 3]).change(|it| it.status.is_elsewhere = true),
            WritesBlockedReason::AddressChanged,
            "nodes moved",
        ),
        (
            |it| it.lose(&[1, 3]).change(|it| it.divergence = Some("repair".to_owned())),
            WritesBlockedReason::StoreDiverged,
            "repair",
        ),
        (|it| it.lose_active().change(pause), WritesBlockedReason::Paused, "`hasup resume`"),
        (
            |it| it.lose_active().change(|it| it.needs_operator = true),
            WritesBlockedReason::FailoverLimit,
            "`hasup promote n3`",
        ),
        (|it| it.lose_active().change(no_leader), WritesBlockedReason::NoRaftLeader, "peer port"),
        (
            |it| it.lose_active().break_postgres(2).break_postgres(3),
            WritesBlockedReason::PostgresDown,
            "n3: PostgreSQL does not",
        ),
        (
            |it| it.lose_active().break_postgres(3),
            WritesBlockedReason::CommitsUnavailable,
            "on n3 and run `hasup recover` on n2",
        ),
        (
            |it| it.lose_active().change(|it| it.status.nodes.iter_mut().for_each(|node| node.nofailover = true)),
            WritesBlockedReason::NoCandidate,
            "`hasup nodes set n3 nofailover=false`",
        ),
        (|it| it.lose_active(), WritesBlockedReason::Failover, "`hasup why`"),
        // A long lease has not expired yet.
        (|it| it.lose(&[1]), WritesBlockedReason::Failover, "`hasup why`"),
        (|it| it.stop_streaming().lose(&[3]), WritesBlockedReason::NoSynchronousStandby, "Start n3"),
        (
            |it| it.stop_streaming().break_postgres(3),
            WritesBlockedReason::NoSynchronousStandby,
            "n3: PostgreSQL does not start",
        ),
        (
            |it| it.stop_streaming().change(|it| it.node(3).state = Some(NodeState::Paused)),
            WritesBlockedReason::NoSynchronousStandby,
            "`hasup resume`",
        ),
        (
            |it| it.change(|it| it.report(1).troubles = [NodeCondition::DiskFull].into()),
            WritesBlockedReason::PrimaryStalled,
            "free some",
        ),
        (
            |it| it.change(|it| (it.is_stalled, it.status.me) = (true, "n1".to_owned())),
            WritesBlockedReason::PrimaryStalled,
            "`hasup logs`",
        ),
    ];
    for (cause, reason, next) in states {
        let [_, lasting] = diagnose_scenario(cause);
        let found = lasting.unwrap_or_else(|| panic!("{reason:?} is not reported"));
        assert!(found.reason == reason && found.next.contains(next), "{reason:?}, {next}: {found:?}");
        assert!(found.summary.starts_with("Writes are blocked"), "{found:?}");
    }
}

#[test]
fn nothing_is_reported_while_a_node_accepts_writes() {
    let states: [(&str, Scenario); 5] = [
        ("healthy", |it| it),
        ("one standby is lost", |it| it.lose(&[3])),
        ("only n3 reaches n1", |it| it.lose(&[1]).change(|it| it.report(3).hears = [NodeId(1)].into())),
        ("hasup restarts on n1", |it| it.change(|it| it.node(1).state = Some(NodeState::Promoting))),
        ("minority writes", |it| it.lose(&[1, 3]).change(|it| it.node(2).state = Some(NodeState::ActiveMinority))),
    ];
    for (what, cause) in states {
        assert_eq!(diagnose_scenario(cause), [None, None], "{what}");
    }
}

#[test]
fn conversion_is_no_failover_however_long_it_lasts() {
    let reasons = diagnose_scenario(|it| it.convert()).map(|found| found.map(|found| found.reason));
    assert_eq!(reasons, [Some(WritesBlockedReason::MajorUpgrade); 2]);
}

#[test]
fn commits_that_wait_while_a_node_is_held_back_name_the_end_of_the_upgrade() {
    let [_, found] = diagnose_scenario(|it| it.hold_back().stop_streaming());
    let next = found.unwrap().next;
    assert!(next.contains("`hasup postgres upgrade --finish`: n3") && !next.contains("`hasup status` on n3"), "{next}");
}

#[test]
fn drastic_advice_waits_until_the_state_has_lasted() {
    let reasons = |cause| diagnose_scenario(cause).map(|found| found.map(|found| found.reason));
    assert_eq!(reasons(|it| it.stop_streaming()), [None, Some(WritesBlockedReason::NoSynchronousStandby)]);
    let uncovered = reasons(|it| it.lose_active().break_postgres(3));
    assert_eq!(uncovered, [Some(WritesBlockedReason::Failover), Some(WritesBlockedReason::CommitsUnavailable)]);
    let [_, replaying] =
        diagnose_scenario(|it| it.lose_active().change(|it| it.report(3).data.as_mut().unwrap().stated = None));
    assert!(!replaying.unwrap().next.contains("recover"), "a standby that still replays WAL will answer");
}

#[test]
fn waiting_commits_are_reported_at_once_unless_writes_were_just_possible() {
    let earlier_states: [&[Scenario]; 3] = [
        &[],
        &[|it| it, |it| it.lose(&[1, 3])],
        &[|it| it, |it| it.lose(&[1]).change(|it| it.report(3).hears = [NodeId(1)].into())],
    ];
    for earlier in earlier_states {
        let (mut detector, mut now) = (WritesBlockedDetector::default(), BootTime(1));
        for state in earlier {
            now = now + GRACE_PERIOD;
            state(&mut ClusterFixture::healthy()).detect(&mut detector, now);
        }
        let found = ClusterFixture::healthy().stop_streaming().detect(&mut detector, now).unwrap();
        assert_eq!(found.reason, WritesBlockedReason::NoSynchronousStandby);
        assert!(!found.next.contains("durability"), "{found:?}");
    }
}

#[test]
fn node_with_a_stale_assignment_reports_blocked_writes_unless_an_active_node_can_commit() {
    let mut cluster = ClusterFixture::healthy();
    cluster.has_stale_assignment = true;
    let reasons = |cluster: &ClusterFixture| cluster.diagnoses().map(|found| found.map(|found| found.reason));
    let former = cluster.report(1).active.take();
    cluster.lose(&[1]);
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::Starting); 2], "no node is active");
    cluster.status.cluster.majority = false;
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::NoQuorum); 2]);
    cluster.status.cluster.majority = true;

    cluster.node(3).state = Some(NodeState::Active);
    cluster.report(3).active = former;
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::Starting); 2], "commits on n3 wait");
    cluster.status.cluster.durability = Durability::OneNode;
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::Starting); 2], "the option may be outdated");

    let members = [DataMember { node: NodeId(2), incarnation: DataIncarnation(1) }].into();
    cluster.report(3).active.as_mut().unwrap().settled = Some(SyncStandbySet { members, k: 1 });
    assert_eq!(reasons(&cluster), [None, None]);

    cluster.report(3).troubles = [NodeCondition::DiskFull].into();
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::PrimaryStalled); 2]);
    cluster.report(3).troubles.clear();

    let (node, trouble) = ("n3".to_owned(), Some("n1 has newer files".to_owned()));
    cluster.status.mirrored =
        vec![DirectoryStatus { node, role: DirectoryRole::Waiting, trouble, ..Default::default() }];
    assert_eq!(reasons(&cluster), [None, None], "PostgreSQL does not wait for files");
    cluster.status.cluster.no_database = true;
    assert_eq!(reasons(&cluster), [Some(WritesBlockedReason::FilesUnavailable); 2]);
}

#[test]
fn standbys_that_only_failed_to_follow_the_lost_primary_are_not_down() {
    let mut cluster = ClusterFixture::healthy();
    cluster.lose_active();
    for node in [2, 3] {
        cluster.node(node).postgres_failure = Some("PostgreSQL gets no WAL from the active node".to_owned());
        cluster.report(node).data.as_mut().unwrap().replayed = Some(POSITION.lsn);
    }
    let [_, lasting] = cluster.diagnoses();
    assert_eq!(lasting.unwrap().reason, WritesBlockedReason::Failover);
}

#[test]
fn a_reason_of_a_later_release_is_readable() {
    assert_eq!(serde_json::from_str::<WritesBlockedReason>("\"something_new\"").unwrap(), WritesBlockedReason::Unknown);
}

#[test]
fn site_without_a_primary_is_diagnosed_by_its_phase_and_the_time_in_it() {
    use WritesBlockedReason::{NoWritingSite, SiteConflict, SiteSwitchover, SiteSwitchoverStuck, SiteUnconfirmed};
    let resigned = SitePhase::Resigned { position: POSITION };

    // The last column has the reasons at once, after 10 s and after a minute.
    let rows = [
        (SitePhase::Following, SiteRole::Following, Some(SiteRole::Writing), [None; 3]),
        (SitePhase::Following, SiteRole::Following, None, [None; 3]),
        (
            SitePhase::Following,
            SiteRole::Following,
            Some(SiteRole::Following),
            [None, Some(NoWritingSite), Some(NoWritingSite)],
        ),
        (resigned, SiteRole::HandingOver, None, [SiteSwitchover, SiteSwitchover, SiteSwitchoverStuck].map(Some)),
        (SitePhase::Asking, SiteRole::Asking, None, [Some(SiteUnconfirmed); 3]),
        (SitePhase::Conflict, SiteRole::Conflict, Some(SiteRole::Conflict), [Some(SiteConflict); 3]),
    ];
    for (phase, role, other_role, expected) in rows {
        let mut cluster = ClusterFixture::healthy();
        cluster.receive(phase, role, other_role);

        let mut detector = WritesBlockedDetector::default();
        let found = [0, 10_000, 60_000].map(|ms| cluster.detect(&mut detector, BootTime::from_millis(ms)));
        assert_eq!(found.map(|found| found.map(|it| it.reason)), expected, "{phase:?}, {other_role:?}");
    }
}

#[test]
fn following_site_reports_a_lost_receiver_or_quorum_without_claiming_that_writes_are_blocked() {
    for (lost, reason) in [(&[1][..], WritesBlockedReason::Failover), (&[1, 3], WritesBlockedReason::NoQuorum)] {
        let mut cluster = ClusterFixture::healthy();
        cluster.receive(SitePhase::Following, SiteRole::Following, Some(SiteRole::Writing)).lose(lost);

        let found = cluster.detect(&mut WritesBlockedDetector::default(), BootTime(0)).unwrap();
        assert_eq!(found.reason, reason);
        assert!(found.summary.starts_with("Following is disrupted"), "{found}");
    }
}
