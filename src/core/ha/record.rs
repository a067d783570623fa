//! The types of the cluster records in the replicated store: the assignment, members, options, goals, secrets and
//! events. They change only through Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_base::types::{ClusterEpoch, DataIncarnation, Generation, Lsn, NodeId, NodeName, Timeline, WalPosition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::capabilities::Capabilities;
use super::event_details::EventDetails;
use super::pause::Pause;
use super::planned_switchover::PlannedSwitchover;
use super::quorum::majority_of;
use super::site::{Parity, Site, SitePhase};

/// A type that the store keeps as a named record, in JSON. New fields need `#[serde(default)]`.
pub trait StoredRecord: Serialize + DeserializeOwned {
    /// The record's name in the store. It never changes.
    const NAME: &'static str;
}

/// A possible synchronous standby, identified by node and data incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DataMember {
    pub node: NodeId,
    /// The node's data incarnation. After a rewind or a new base backup, the node counts as a different member (L19).
    pub incarnation: DataIncarnation,
}

impl fmt::Display for DataMember {
    /// Formats the `application_name` of the standby's WAL receiver: `n<node>_i<incarnation>`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}_i{}", self.node, self.incarnation)
    }
}

/// A synchronous standby set: a commit is acknowledged once the primary and `k` of `members` hold it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SyncStandbySet {
    /// The standbys in the set (S in the protocol), without the active node.
    pub members: BTreeSet<DataMember>,
    /// The number of members that must hold a commit. With 0, commits wait for no standby.
    ///
    /// If `k` is 0 but there are members, `durability=one_node` is set: a majority of the members may fail over without
    /// the commits that only the primary holds (L11).
    pub k: u32,
}

impl SyncStandbySet {
    /// Returns the empty synchronous standby set, with which commits wait for no standby.
    pub fn none() -> Self {
        Self { members: BTreeSet::new(), k: 0 }
    }

    /// Returns the set with which no commit is acknowledged, as no standby may confirm one (L36).
    pub fn blocking() -> Self {
        Self { members: BTreeSet::new(), k: 1 }
    }

    /// Returns how many members must hold the WAL up to a change of sets before the change is complete. That WAL
    /// contains all previously acknowledged commits.
    pub fn required_member_count(&self) -> usize {
        if self.allows_data_loss() { majority_of(self.members.len()) } else { self.k as usize }
    }

    /// Returns whether this set allows a failover to lose commits that only the primary holds (`durability=one_node`).
    pub fn allows_data_loss(&self) -> bool {
        self.k == 0 && !self.members.is_empty()
    }
}

/// An earlier assignment whose commits a promotion must still account for (L11).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorAssignment {
    pub generation: Generation,
    /// The assignment's active node.
    pub node: NodeId,
    /// The active node's data incarnation.
    pub incarnation: DataIncarnation,
    /// The synchronous standby sets that the assignment had when it was replaced.
    pub commit_sets: Vec<SyncStandbySet>,
    /// Whether the assignment was established (L16).
    pub opened: bool,
}

/// The replicated record that names the active node, its generation, the voters and the synchronous standbys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The assignment's generation, which increases and is never reused.
    pub generation: Generation,
    /// The active node.
    pub node: NodeId,
    /// The active node's data incarnation when it was chosen.
    pub incarnation: DataIncarnation,
    /// The generation under which the primary was or will be promoted. After a renewal it is lower than `generation`,
    /// and only a primary that is still running may use the assignment (L14).
    pub promoted: Generation,
    /// The timeline reserved for the promotion (L13).
    pub timeline: Timeline,
    /// The active node's end of WAL when it was chosen. A standby on that timeline that is not past this position can
    /// replicate from it.
    pub start: WalPosition,
    /// The reason for this assignment.
    pub why: AssignmentReason,
    /// The voter set, or the old and the new set during a change (L22).
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The synchronous standby set, or several during a change, with the newest last (L18).
    pub commit_sets: Vec<SyncStandbySet>,
    /// Whether the assignment is established: k synchronous standbys have held all WAL up to the promotion, so earlier
    /// assignments are retired (L16).
    pub opened: bool,
    /// The earlier assignments, back to and including the last established one. Empty once this one is established.
    pub since_opened: Vec<PriorAssignment>,
    /// The cluster's state in a pair of sites (L38). Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Box<Site>>,
}

impl Assignment {
    /// Returns the parts of this assignment that a successor must keep to account for its commits.
    pub fn to_prior(&self) -> PriorAssignment {
        PriorAssignment {
            generation: self.generation,
            node: self.node,
            incarnation: self.incarnation,
            commit_sets: self.commit_sets.clone(),
            // A receiver acknowledges no commit.
            opened: self.opened && !self.receives(),
        }
    }

    /// Returns whether generation `from` lies between this assignment's promotion and its current generation, so that a
    /// switchover requested under `from` still applies.
    ///
    /// The same primary may have continued under a later generation, for example after a change of voters (L14, L22).
    pub fn covers_generation(&self, from: Generation) -> bool {
        self.promoted <= from && from <= self.generation
    }

    /// Returns whether the WAL that ends at `own` is known to be a prefix of the longer WAL that ends at `other` (L13).
    pub fn is_wal_prefix(&self, own: WalPosition, other: WalPosition) -> bool {
        let is_before_promotion = other.timeline == self.timeline && self.is_before_promotion(own);
        (own.timeline == other.timeline && own.lsn < other.lsn) || is_before_promotion
    }

    /// Returns whether WAL that ends at `position` is known to precede this assignment's timeline. A receiver's does not
    /// start where that node was chosen.
    pub fn is_before_promotion(&self, position: WalPosition) -> bool {
        !self.receives() && position.timeline == self.start.timeline && position.lsn <= self.start.lsn
    }

    /// Returns the node of the last established assignment, or of the cluster epoch's first one if none was
    /// established. Without a database, no other node has run services under a lease since (L31).
    pub fn last_established_node(&self) -> NodeId {
        self.since_opened.first().map_or(self.node, |prior| prior.node)
    }

    /// Returns whether this assignment makes its node a receiver: it holds the lease and feeds the standbys, but is not
    /// promoted.
    pub fn receives(&self) -> bool {
        self.site.as_ref().is_some_and(|site| site.receives)
    }

    pub fn site_phase(&self) -> Option<SitePhase> {
        self.site.as_ref().map(|site| site.phase)
    }

    /// Returns the highest timeline that a standby may reach by streaming. The other site may start a new timeline
    /// before this site learns of it.
    pub fn timeline_limit(&self) -> Timeline {
        if self.receives() { Timeline(u32::MAX) } else { self.timeline }
    }

    /// Returns whether WAL on `timeline` ranks by its position in a failover. A timeline that a forced promotion has
    /// abandoned may have a higher number than the history that has replaced it.
    pub fn counts_timeline(&self, timeline: Timeline) -> bool {
        let Some(site) = &self.site else { return true };
        if Parity::of(timeline.0.into()) == site.parity {
            site.first_own_timeline.is_some_and(|first| timeline >= first)
        } else {
            // Streaming may have reached a later timeline than the assignment knows. This site has abandoned it only
            // if it has since created one of its own.
            let is_followed = site.receives && site.followed_term > 0 && timeline >= self.timeline;
            timeline <= site.base_timeline || site.first_own_timeline.is_none() || is_followed
        }
    }

    /// Returns the position by which WAL that ends at `position` ranks in a failover.
    pub(crate) fn counted_position(&self, position: WalPosition) -> WalPosition {
        if self.counts_timeline(position.timeline) {
            position
        } else {
            WalPosition { timeline: Timeline(0), lsn: Lsn(0) }
        }
    }

    /// Returns whether WAL that ends at `position` is too short for a promotion at this site.
    pub fn lacks_required_wal(&self, position: WalPosition) -> bool {
        self.site.as_ref().and_then(|site| site.required_wal).is_some_and(|required| position < required)
    }

    #[must_use]
    pub fn with_site(&self, site: Site) -> Self {
        Self { site: Some(Box::new(site)), ..self.clone() }
    }

    /// Returns the assignment that starts a site switchover, or `None` unless this site has an established primary.
    pub fn handing_over(&self) -> Option<Self> {
        let site = self.site.as_deref().filter(|site| site.phase == SitePhase::Writing && !site.receives)?;
        self.opened.then(|| self.with_site(Site { phase: SitePhase::HandingOver, ..site.clone() }))
    }

    /// Returns the assignment with which this site writes by an operator's decision, with at least the WAL up to
    /// `required_wal`. Returns `None` if the term is this site's and it has offered no later one.
    pub fn promoted_by_force(&self, required_wal: Option<WalPosition>) -> Option<Self> {
        let site = self.site.as_deref()?;
        let term = match site.phase {
            SitePhase::Resigned { .. } | SitePhase::Following | SitePhase::Conflict => {
                site.parity.next_above(site.term.max(site.other_term).max(site.refused_term))
            }
            // The nodes that had the required WAL may be lost too.
            SitePhase::Writing if site.required_wal.is_some() => {
                return Some(self.with_site(Site { required_wal, ..site.clone() }));
            }
            SitePhase::Writing | SitePhase::HandingOver | SitePhase::Asking => return None,
        };
        let forced_over = Some(site.other_term);
        Some(self.with_site(Site { term, phase: SitePhase::Writing, forced_over, required_wal, ..site.clone() }))
    }

    /// Returns the assignment with which a site that waits for the other's answer writes without it.
    pub fn resumed(&self) -> Option<Self> {
        let site = self.site.as_deref().filter(|site| site.phase == SitePhase::Asking)?;
        Some(self.with_site(Site { phase: SitePhase::Writing, ..site.clone() }))
    }
}

/// The reason that the leader wrote a new assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentReason {
    /// The cluster's first assignment.
    Bootstrap,
    /// A majority lost contact with the previous active node.
    Silent {
        /// The node that became unreachable.
        node: NodeId,
    },
    /// The previous active node resigned.
    Resigned {
        node: NodeId,
        /// The reason that the node gave for resigning.
        because: ResignReason,
    },
    /// Peers revoked the generation, but its active node is alive and healthy and continues (L14).
    Renewed,
    /// Only the voter sets changed, and the same node stays active (L22).
    VotersChanged,
}

impl AssignmentReason {
    /// Returns whether the assignment is a routine event. Other assignments deserve an operator's attention.
    pub fn is_routine(&self) -> bool {
        match self {
            Self::Bootstrap | Self::VotersChanged => true,
            Self::Silent { .. } | Self::Renewed => false,
            Self::Resigned { because, .. } => because.is_requested(),
        }
    }
}

/// The reason that an active node resigned its role (L7).
///
/// Add new variants at the end, and to [`ResignReason::ALL`]. An assignment must not contain a variant until all
/// members run a release that knows it: see [`Self::to_reason_known_by_all_members`]. `hasup why` finds the `Display`
/// texts in the events of releases before 0.24.0, so they must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResignReason {
    /// The lease expired because no majority renewed it.
    LeaseOver,
    /// PostgreSQL could not write, or exited before it had taken over.
    PostgresFailed,
    /// A switchover to another node was requested.
    Switchover,
    /// hasup or the machine is shutting down cleanly.
    Stopping,
    /// The node was chosen but could not promote PostgreSQL in time.
    PromotionFailed,
    /// The daemon started, or ran again after the guard had fenced PostgreSQL, and found no running primary.
    Restarted,
    /// The node learned of a newer generation.
    Superseded,
    /// PostgreSQL crashed while it was serving, for example because one of its processes was killed. Since 0.4.0.
    PostgresCrashed,
    /// PostgreSQL was shut down outside hasup while it was serving, by `pg_ctl stop` or a signal. Since 0.11.0.
    PostgresShutDown,
    /// The daemon started and found that the services of its role had stopped. Only without a database; since 0.12.0.
    ServicesStopped,
    /// The node's disk is full or read-only. Only without a database; since 0.12.0.
    DiskFailed,
}

/// Deserializes a resignation reason from its variant number in a heartbeat or a file. A reason that only a later
/// release knows becomes `None`.
///
/// # Errors
/// The value is not a number.
pub fn deserialize_resign_reason<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ResignReason>, D::Error> {
    let number = Option::<u32>::deserialize(from)?;
    Ok(number.and_then(|number| ResignReason::ALL.get(usize::try_from(number).ok()?).cloned()))
}

impl ResignReason {
    /// All resignation reasons, in declaration order.
    pub const ALL: [Self; 11] = [
        Self::LeaseOver,
        Self::PostgresFailed,
        Self::Switchover,
        Self::Stopping,
        Self::PromotionFailed,
        Self::Restarted,
        Self::Superseded,
        Self::PostgresCrashed,
        Self::PostgresShutDown,
        Self::ServicesStopped,
        Self::DiskFailed,
    ];

    /// Returns the reason's stable name in the details of history events.
    pub fn code(&self) -> &'static str {
        match self {
            Self::LeaseOver => "lease_expired",
            Self::PostgresFailed => "postgres_failed",
            Self::Switchover => "switchover",
            Self::Stopping => "stopping",
            Self::PromotionFailed => "promotion_failed",
            Self::Restarted => "restarted",
            Self::Superseded => "superseded",
            Self::PostgresCrashed => "postgres_crashed",
            Self::PostgresShutDown => "postgres_shut_down",
            Self::ServicesStopped => "services_stopped",
            Self::DiskFailed => "disk_failed",
        }
    }

    /// Returns the reason with this `code`, or `None` if only a later release knows it.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.code() == code)
    }

    /// Returns whether PostgreSQL served until it exited without a request from hasup. A crash and a shutdown from
    /// outside lead to the same decisions, and differ only in how they are reported.
    pub fn is_unexpected_exit(&self) -> bool {
        matches!(self, Self::PostgresCrashed | Self::PostgresShutDown)
    }

    /// Returns whether the node resigned because it is alive but cannot serve, a problem that may recur on the next
    /// node.
    ///
    /// A PostgreSQL crash does not count: the node served until then, so the next one will serve too.
    pub fn may_recur_on_next_node(&self) -> bool {
        match self {
            Self::PostgresFailed | Self::PromotionFailed | Self::DiskFailed => true,
            Self::LeaseOver
            | Self::Switchover
            | Self::Stopping
            | Self::Restarted
            | Self::Superseded
            | Self::PostgresCrashed
            | Self::PostgresShutDown
            | Self::ServicesStopped => false,
        }
    }

    /// Maps the resignation reason to one that all members can decode. Releases up to 0.3.0 have no variant for a
    /// crash.
    ///
    /// A shutdown from outside is never stored in the assignment, which stays readable for 0.10.0. The history has the
    /// exact reason.
    #[must_use]
    pub fn to_reason_known_by_all_members(self, know_crashes: bool) -> Self {
        match self {
            Self::PostgresCrashed if !know_crashes => Self::PostgresFailed,
            Self::PostgresShutDown => Self::PostgresFailed,
            known => known,
        }
    }

    /// Returns whether the resignation was requested. Other resignations deserve an operator's attention.
    pub fn is_requested(&self) -> bool {
        match self {
            Self::Switchover | Self::Stopping => true,
            Self::LeaseOver
            | Self::PostgresFailed
            | Self::PromotionFailed
            | Self::Restarted
            | Self::Superseded
            | Self::PostgresCrashed
            | Self::PostgresShutDown
            | Self::ServicesStopped
            | Self::DiskFailed => false,
        }
    }
}

impl fmt::Display for ResignReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaseOver => "no majority renewed its lease",
            Self::PostgresFailed => "its PostgreSQL crashed or could not write",
            Self::Switchover => "a switchover was ordered",
            Self::Stopping => "hasup was stopped there",
            Self::PromotionFailed => "it could not promote PostgreSQL in time",
            Self::Restarted => "hasup restarted or stalled there, and found no running primary",
            Self::Superseded => "a newer generation is active",
            Self::PostgresCrashed => "its PostgreSQL crashed",
            Self::PostgresShutDown => "its PostgreSQL was shut down outside hasup, by pg_ctl stop or a signal",
            Self::ServicesStopped => "hasup restarted there and found no running services",
            Self::DiskFailed => "its disk is full or read-only",
        })
    }
}

/// The kind of a cluster member: a data node, a witness or a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberKind {
    /// A member that holds the data and can become active. It also votes, unless it is left out to keep the number of
    /// voters odd.
    Data,
    /// A member that votes but runs no PostgreSQL.
    Witness,
    /// A member that only serves reads (L37). Since 0.24.0.
    Replica,
    /// A replica that replays commits after a delay, and so gets no reads (L37). Since 0.24.0.
    DelayedReplica,
}

/// The PostgreSQL port of every member of a cluster without PostgreSQL.
pub const NO_POSTGRES_PORT: u16 = 0;

/// A cluster member's record in the replicated store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's node ID, which is never reused.
    pub id: NodeId,
    /// The member's name, unique in the cluster.
    pub name: NodeName,
    pub kind: MemberKind,
    /// The `host:port` addresses for peer traffic and heartbeats, in the order to try. A host is an IPv4 address, a
    /// bracketed IPv6 address or a name.
    pub peer_addresses: Vec<String>,
    /// The `host:port` at which clients reach the member's API.
    pub api_address: String,
    /// The host at which clients and standbys reach the member's PostgreSQL.
    pub postgres_host: String,
    /// The port of the member's PostgreSQL, or [`NO_POSTGRES_PORT`] in a cluster without it.
    pub postgres_port: u16,
    /// The X25519 public key from which the heartbeat key of each pair of members is derived.
    pub pulse_key: [u8; 32],
    /// The tie-breaker among equally safe failover candidates. Higher wins.
    pub priority: u32,
    /// Whether the member is excluded from automatic failover.
    pub nofailover: bool,
    /// The hasup version with which the member last joined or started. See [`supports`](Self::supports).
    pub version: String,
}

impl Member {
    pub fn capabilities(&self) -> Capabilities {
        Capabilities::of(self.kind, self.nofailover)
    }

    /// Returns whether the member runs a PostgreSQL server.
    pub fn runs_postgres(&self) -> bool {
        self.capabilities().holds_database && self.postgres_port != NO_POSTGRES_PORT
    }

    /// Returns whether the member's release supports `gate`.
    pub fn supports(&self, gate: Gate) -> bool {
        gate.is_supported_by(&self.version)
    }
}

/// The cluster option that determines how many nodes must hold a commit before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// A commit is acknowledged when a majority of the data nodes hold it. Losing one node loses no acknowledged
    /// commit.
    #[default]
    TwoNodes,
    /// Commits wait for a majority of the data nodes while standbys are streaming. Without standbys, commits continue
    /// on the primary alone after a recorded change of the synchronous standby set.
    BestEffort,
    /// Commits wait for no standby.
    OneNode,
    /// Commits wait for standbys outside the active node's zone, and block if there is none (L36). Since 0.24.0.
    TwoZones,
}

impl Durability {
    /// Returns whether commits may do without a standby although the cluster has more than two data nodes.
    pub fn is_weak(self) -> bool {
        match self {
            Self::BestEffort | Self::OneNode => true,
            Self::TwoNodes | Self::TwoZones => false,
        }
    }

    /// Returns the durability of a cluster that begins again with one node, which could never commit in two zones.
    #[must_use]
    pub fn for_single_node(self) -> Self {
        if self == Self::TwoZones { Self::TwoNodes } else { self }
    }
}

/// A scaling factor stored in thousandths, so that it compares and encodes exactly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Multiplier {
    /// The factor times 1000.
    pub thousandths: u32,
}

impl Multiplier {
    /// The factor 1.
    pub const ONE: Self = Self { thousandths: 1000 };

    /// Returns the duration `span` multiplied by this factor.
    pub fn scale(self, span: Duration) -> Duration {
        span * self.thousandths / 1000
    }
}

impl fmt::Display for Multiplier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:03}", self.thousandths / 1000, self.thousandths % 1000);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// The cluster-wide options, which are replicated to all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Options")] // The codec's `FORMAT_1` table finds the struct by this name.
pub struct ClusterOptions {
    /// Scales the TTL of every check, including the lease: 0.5 to 30.
    pub check_ttl_multiplier: Multiplier,
    /// Whether a check fails on its first error instead of when its TTL expires.
    pub check_fail_fast: bool,
    /// Scales Raft's election and heartbeat timers: 1 to 10. Also accepted as `consul_raft_multiplier`.
    pub raft_multiplier: u32,
    /// The number of nodes that a commit waits for.
    pub durability: Durability,
    /// The number of role changes per hour, caused by running nodes that resigned due to a problem, after which an
    /// operator must choose the next active node. Failovers from a dead node are exempt.
    pub role_changes_per_hour: u32,
    #[serde(default)]
    pub limits: ClusterTimeouts,
    /// The behavior of a node without quorum. Since 0.9.0.
    #[serde(default)]
    pub minority: MinorityOptions,
    /// The names that Consul's clients see. Since 0.13.0.
    #[serde(default)]
    pub consul: ConsulNames,
    /// Whether the servers of `hasup agent` admit a server at any address. Since 0.18.0.
    #[serde(default)]
    pub admits_unlisted_servers: bool,
    /// The name that the operator chose for the cluster, in place of [`ClusterIdentity::name`]. Since 0.21.0.
    #[serde(default)]
    pub cluster_name: Option<String>,
    /// The limit on the age of the data behind the ports for reads. Since 0.24.0.
    #[serde(default)]
    pub max_read_lag: Option<Duration>,
}

/// The datacenter and the DNS domain of a cluster's Consul API. `None` stands for the default, which is all that older
/// releases know.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ConsulNames {
    pub datacenter: Option<String>,
    /// The DNS domain in lower case, without a final dot.
    pub domain: Option<String>,
}

impl ClusterOptions {
    /// Returns the options of a new cluster, whose lease is half as long as that of `Default`. Existing clusters keep
    /// their options.
    pub fn for_new_cluster() -> Self {
        Self { check_ttl_multiplier: Multiplier { thousandths: 500 }, ..Self::default() }
    }
}

/// The options of a cluster that has never stored any.
impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            check_ttl_multiplier: Multiplier::ONE,
            check_fail_fast: true,
            raft_multiplier: 1,
            durability: Durability::TwoNodes,
            role_changes_per_hour: 6,
            limits: ClusterTimeouts::default(),
            minority: MinorityOptions::default(),
            consul: ConsulNames::default(),
            admits_unlisted_servers: false,
            cluster_name: None,
            max_read_lag: None,
        }
    }
}

/// The policy for PostgreSQL on a node that has no quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MinorityPolicy {
    /// A node without quorum keeps serving read-only queries.
    #[default]
    ReadOnly,
    /// A node without quorum stops PostgreSQL.
    Stop,
    /// A former active node without quorum accepts writes, which no other node receives.
    Active,
}

/// The limit on minority writes, as a duration or a number of commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MinorityWriteBudget {
    /// The maximum duration of minority writes.
    Time(Duration),
    /// The maximum number of writing transactions.
    Commits(u64),
}

impl Default for MinorityWriteBudget {
    fn default() -> Self {
        Self::Time(Duration::from_secs(60))
    }
}

/// The policy for nodes without quorum, with the budget for minority writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MinorityOptions {
    pub policy: MinorityPolicy,
    /// The limit on writes under [`MinorityPolicy::Active`].
    pub budget: MinorityWriteBudget,
}

/// The configurable timeouts after which the cluster reacts to a missing standby or a stalled primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTimeouts {
    /// How long a standby may be absent before commits stop waiting for it, if the cluster can do without it.
    pub degrade_after: Duration,
    /// How long a primary may fail to complete a durable write before it resigns the active role.
    pub write_stall_limit: Duration,
}

impl Default for ClusterTimeouts {
    fn default() -> Self {
        Self { degrade_after: Duration::from_secs(10), write_stall_limit: Duration::from_secs(30) }
    }
}

/// The operator requests that the cluster has not completed yet, such as switchovers, removals and rebuilds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename = "Goals")] // The codec's `FORMAT_1` table finds the struct by this name.
pub struct OperatorGoals {
    /// The requested switchover that is in progress.
    pub switchover: Option<SwitchoverGoal>,
    /// The nodes to take out of the voter and synchronous standby sets and then remove.
    pub removing: BTreeSet<NodeId>,
    /// A scheduled switchover, which has no effect before its time.
    #[serde(default)]
    pub planned: Option<PlannedSwitchover>,
    /// The cluster pause in effect, if any. It is written only once all members support pausing. Since 0.9.0.
    #[serde(default)]
    pub pause: Option<Pause>,
    /// The data incarnations to replace with a new base backup, even if they look intact. This and the following fields
    /// are written only once all members run 0.9.0.
    #[serde(default)]
    pub rebuilding: BTreeSet<DataMember>,
    /// The lost members that are being replaced, each with its replacement once that has joined.
    #[serde(default)]
    pub replacing: BTreeMap<NodeId, Option<NodeId>>,
    /// The members that have lost their Raft log and may have forgotten their votes. They leave the Raft group and
    /// rejoin it as learners.
    #[serde(default)]
    pub without_log: BTreeSet<NodeId>,
}

impl OperatorGoals {
    /// Returns a copy of these goals with `node` marked for removal.
    #[must_use]
    pub fn with_removal(&self, node: NodeId) -> Self {
        let mut goals = self.clone();
        goals.removing.insert(node);
        goals
    }

    /// Returns a copy of these goals without the removal, rebuild, replacement and lost-log entries of the departed
    /// `node`. Switchovers that name the node are kept.
    #[must_use]
    pub fn without_membership_goals_for(&self, node: NodeId) -> Self {
        let mut goals = self.without_removal(node);
        goals.rebuilding.retain(|data| data.node != node);
        goals.replacing.remove(&node);
        goals.without_log.remove(&node);
        goals
    }

    /// Returns the goals without the removal of `node`. If that member has lost its Raft log, it must still not vote.
    #[must_use]
    pub fn without_removal(&self, node: NodeId) -> Self {
        let mut goals = self.clone();
        goals.removing.remove(&node);
        goals
    }
}

/// A requested switchover that is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverGoal {
    /// The generation in which the switchover was requested. The request also applies to renewals of that assignment,
    /// and is void after the next promotion.
    pub from: Generation,
    /// The node that should become active, or `None` for any eligible node.
    pub to: Option<NodeId>,
}

/// The stored record of a join token. It holds a hash of the secret, never the secret itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The token's public ID, used by `token list` and `token revoke`.
    pub id: String,
    /// The BLAKE3 hash of the token's secret part.
    pub secret_hash: [u8; 32],
    /// The token's expiry, in Unix seconds.
    pub expires_at: u64,
}

/// The cluster's replicated secrets: its certificate authority and the application's password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Trust")] // The codec's `FORMAT_1` table finds the struct by this name.
pub struct ClusterSecrets {
    /// The CA certificates that peers accept, in PEM format, newest first.
    pub ca_certificates: Vec<String>,
    /// The newest CA's private key (PKCS#8), encrypted with the cluster secret. That secret is transferred only when a
    /// node joins.
    pub sealed_ca_key: Vec<u8>,
    /// The application's password, encrypted with the cluster secret. Empty while the password is the one derived from
    /// the cluster secret. Since 0.4.0.
    #[serde(default)]
    pub sealed_password: Vec<u8>,
    /// Whether nodes authenticate to each other's PostgreSQL with a password instead of certificates, because an
    /// adopted database or the operator has certificates of another CA. Once set, it stays. Since 0.4.0.
    #[serde(default)]
    pub nodes_use_password: bool,
}

/// The cluster's ID, name, epoch and PostgreSQL system identifier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The random ID that `hasup start` generates once.
    pub id: String,
    /// The cluster's generated name.
    pub name: String,
    /// The cluster epoch.
    pub generation: ClusterEpoch,
    /// PostgreSQL's system identifier, once there is a database.
    pub system_identifier: Option<u64>,
}

/// An entry in the cluster's history: an action that the cluster took or declined, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEvent {
    /// The time on the recording node, in Unix milliseconds. For display only.
    pub at_ms: u64,
    /// The node that recorded the event.
    pub by: NodeId,
    /// The generation that the event belongs to.
    pub generation: Generation,
    /// The event's stable name: an [`EventKind`], or a kind from another release.
    pub kind: String,
    /// The facts, rule and step that explain the event.
    pub why: DecisionExplanation,
    /// The typed facts of a change of the active role. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<EventDetails>>,
}

impl HistoryEvent {
    /// Returns whether the event is of the given kind.
    pub fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.as_str()
    }
}

/// The kinds of history events that this release knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A node was made active.
    Assigned,
    /// Another node was made active because a running node resigned due to a problem.
    Reassigned,
    /// The active role was handed over on request.
    SwitchedOver,
    /// The active node continues under a new generation.
    Renewed,
    /// The assignment changed without a new generation, as when its synchronous standby sets change or it is
    /// established.
    AssignmentChanged,
    /// A node resigned the active role.
    Resigned,
    /// Nodes resigned so often that an operator must choose the active node.
    OperatorNeeded,
    /// An operator requested a switchover, or a scheduled one became due.
    SwitchoverOrdered,
    /// An operator scheduled a switchover.
    SwitchoverPlanned,
    /// A scheduled switchover was abandoned without being carried out.
    SwitchoverDropped,
    /// A standby fetched WAL from another standby (L12).
    WalFetched,
    /// A node's database was rewound or replaced with a new base backup.
    Rebuilt,
    /// A node joined.
    MemberJoined,
    /// A node's address changed.
    MemberMoved,
    /// A node was removed.
    MemberRemoved,
    /// Two machines run as the same node.
    NodeCloned,
    /// A node's disk was restored to an earlier state.
    NodeDiskRestored,
    /// An operator changed cluster options.
    OptionsChanged,
    /// An operator changed a member's settings.
    MemberChanged,
    /// An operator promoted PostgreSQL outside hasup, on a node that was not assigned.
    PromotedByHand,
    /// The active role is handed over because a service cannot run on the active node.
    ServiceFailed,
    /// The active role is handed over because an obstacle of the active node stops clients (L34).
    ObstacleHandover,
    /// A service was killed because it had not stopped in time.
    ServiceKilled,
    /// An operator recovered the cluster on one member after the others were lost.
    Recovered,
    /// An operator paused the cluster.
    Paused,
    /// The cluster pause ended.
    Resumed,
    /// The cluster overruled a recovery on a clone or on a removed node.
    RecoveryOverruled,
    /// The nodes in the epoch of an overruled recovery are known to have stopped.
    OverruledStopped,
    /// A node's replicated state differed from that of the other members, and was replaced.
    StoreRepaired,
    /// An operator enabled, changed, disabled or requested backups, or the WAL archive got a gap.
    Backup,
    /// Data was restored from a backup.
    Restored,
    /// A step of an upgrade to another major version of PostgreSQL.
    MajorUpgrade,
    /// The cluster was paired with another site or unpaired, or its part in the pair has changed.
    Site,
}

impl EventKind {
    /// Returns the name under which this kind of event is stored in the history.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Assigned => "assigned",
            Self::Reassigned => "reassigned",
            Self::SwitchedOver => "switched_over",
            Self::Renewed => "renewed",
            Self::AssignmentChanged => "record_changed",
            Self::Resigned => "resigned",
            Self::OperatorNeeded => "person_asked",
            Self::SwitchoverOrdered => "switchover_ordered",
            Self::SwitchoverPlanned => "switchover_planned",
            Self::SwitchoverDropped => "switchover_dropped",
            Self::WalFetched => "fetched",
            Self::Rebuilt => "rebuilt",
            Self::MemberJoined => "member_joined",
            Self::MemberMoved => "member_moved",
            Self::MemberRemoved => "member_removed",
            Self::NodeCloned => "node_copied",
            Self::NodeDiskRestored => "node_put_back",
            Self::OptionsChanged => "options_changed",
            Self::MemberChanged => "member_changed",
            Self::PromotedByHand => "promoted_by_hand",
            Self::ServiceFailed => "service_failed",
            Self::ObstacleHandover => "obstacle_handover",
            Self::ServiceKilled => "service_killed",
            Self::Recovered => "recovered",
            Self::Paused => "paused",
            Self::Resumed => "resumed",
            Self::RecoveryOverruled => "recovery_overruled",
            Self::OverruledStopped => "overruled_stopped",
            Self::StoreRepaired => "store_repaired",
            Self::Backup => "backup",
            Self::Restored => "restored",
            Self::MajorUpgrade => "major_upgrade",
            Self::Site => "site",
        }
    }
}

/// The explanation of a decision: the known facts, the rule that applied, and the resulting step.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DecisionExplanation {
    /// The facts behind the decision, one sentence each.
    pub facts: Vec<String>,
    /// The protocol rule, such as `L11`, or the origin of the request, such as `an operator's order`.
    pub rule: String,
    /// The action that the decision resulted in, as a phrase for operators.
    pub step: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_removal_keeps_a_node_without_its_log_from_voting() {
        let goals = OperatorGoals { without_log: [NodeId(2)].into(), ..OperatorGoals::default() };
        assert_eq!(goals.with_removal(NodeId(2)).without_removal(NodeId(2)), goals);
    }

    #[test]
    fn multiplier_formats_without_trailing_zeros_and_scales_exactly() {
        let half = Multiplier { thousandths: 500 };
        assert_eq!(half.to_string(), "0.5");
        assert_eq!(Multiplier::ONE.to_string(), "1");
        assert_eq!(half.scale(Duration::from_secs(2)), Duration::from_secs(1));
    }
}
