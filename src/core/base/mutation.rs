//! Deliberate bugs that test builds can enable, to prove that the simulator and the chaos harness detect them. Release
//! builds have none.

use std::fmt;

/// A deliberate violation of one rule. The simulator or `hasup chaos` must detect each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// A peer suspects an unreachable active node without waiting for its lease promise to expire (L8).
    SkipLeaseWait,
    /// A peer keeps granting the lease of a generation that it has revoked (L2, L9).
    AcknowledgeAfterBar,
    /// The WAL receiver stays connected after a revocation (L9).
    LeaveReceiverOpen,
    /// A revocation takes effect before it is persisted (L9).
    BarNotDurable,
    /// The final WAL position is reported before the WAL receiver has stopped (L9).
    StateBeforeBar,
    /// After a restart, a node reports less WAL than it has (L10).
    UnderstateAfterRestart,
    /// The lease runs from the acknowledgement's arrival instead of the request's send time (L1).
    LeaseFromArrival,
    /// A replayed acknowledgement counts again (L1).
    CountReplayed,
    /// An acknowledgement counts although it echoes a heartbeat that this daemon never sent (L1).
    CountForged,
    /// A resignation is reported before it is persisted (L7).
    ResignationNotDurable,
    /// After a resignation, failover does not wait for revocations (L11).
    ResignationWithoutBars,
    /// After a resignation, failover does not wait for final WAL positions (L11).
    ResignationWithoutPositions,
    /// Failover requires a majority of voters but ignores whether the data is accounted for (L11).
    VotesWithoutData,
    /// The highest LSN wins regardless of its timeline (L12).
    RankLsnBeforeTimeline,
    /// A promotion takes the next timeline ID instead of the reserved one (L13).
    TimelinesCollide,
    /// A node reports its WAL position while it is being rebuilt (L12, L19).
    RebuildingAnswers,
    /// WAL is never fetched from a standby that cannot become active (L12).
    NeverFetch,
    /// WAL is fetched from a standby that has not revoked the generation (L12).
    FetchFromUnbarred,
    /// A node reports the target position of a WAL fetch before it has received that WAL (L12).
    StateBeforeFetched,
    /// A failover ignores the candidates' obstacles (L12).
    IgnoreObstacles,
    /// A failover waits without a limit for a ready node to fetch the WAL of one with an obstacle (L12).
    AwaitFetchForever,
    /// Obstacles of the active node move its role any number of times (L34).
    HandOverWithoutLimit,
    /// PostgreSQL is promoted without a lease of the new generation (L15).
    PromoteWithoutLease,
    /// A node keeps requesting the lease after its fence has started (L3).
    AskWhileFenced,
    /// A change of synchronous standbys drops the old set immediately (L18).
    DropOldCommitSet,
    /// Lost standbys stay in the synchronous standby set of a cluster with five voters (L18).
    KeepLostStandbys,
    /// The last standby leaves the synchronous standby set although more than two nodes hold data (L18).
    DropLastStandby,
    /// A removal takes the only usable standby out of the set while another data node is missing (L18).
    RemoveLastStandby,
    /// `synchronous_standby_names` is changed before the assignment contains the new set (L18).
    NamesBeforeRecord,
    /// The assignment is established before k synchronous standbys hold the WAL (L16).
    OpenTooEarly,
    /// A change of voters uses only the new set, without a joint phase (L22).
    SingleVoterSet,
    /// Standbys stream without replication slots, so one that reconnects counts twice (L11).
    StreamWithoutSlot,
    /// Commands of an older generation are executed (L5).
    AcceptStale,
    /// A node keeps serving although it has learned that its epoch is superseded (L26).
    ServeLeftBehind,
    /// A node keeps serving although it has learned of its removal (L29).
    ServeRemoved,
    /// A cluster stops for a recovery on a clone or on a removed node instead of overruling it (L26).
    NeverOverrule,
    /// A newly started daemon does not probe unreachable members for their epoch (L26).
    BeginWithoutAsking,
    /// A node whose epoch is superseded does not report that to peers that still contact it (L26).
    TellNobodyOfLife,
    /// A Raft leader that a majority cannot connect to stays the leader (L27).
    StayBlockedLeader,
    /// Raft leadership moves off the active node even to a voter that a majority cannot connect to (L27).
    TransferToBlockedVoter,
    /// Minority writes continue beyond their budget (L28).
    WriteBeyondLimit,
    /// A restarted daemon forgets that its node has already accepted minority writes after this generation (L28).
    ForgetWritingAlone,
    /// A node that was never promoted accepts minority writes on another node's timeline (L13, L28).
    WriteOnOthersTimeline,
    /// Minority writes continue although the node has regained quorum (L28).
    WriteOnWithMajority,
    /// A node reports its WAL position during minority writes (L28).
    StateWhileAlone,
    /// A node streams its WAL to others during minority writes (L28).
    LetLogOut,
    /// Without a database, a restarted daemon keeps the active role although its services have stopped (L31).
    KeepRoleWithoutServices,
    /// Without a database, a node keeps the active role after `hasup root` has ended it (L31).
    IgnoreEndedServices,
    /// Without a database, a failover does not prefer the node that changed files without quorum (L31).
    IgnoreMinorityFiles,
    /// A Raft pre-vote is granted without any checks.
    GrantPreVotesBlindly,
    /// A Raft vote is cast before it is persisted.
    VoteWithoutSync,

    /// A major upgrade is committed before all data nodes are ready (L35).
    CommitUpgradeEarly,
    /// A major upgrade goes on although another primary was promoted (L35).
    UpgradeAfterFailover,
    /// The node that keeps the former version no longer counts as a data node, so that L24 applies (L35).
    ForgetHeldBackNode,

    /// A site offers its term to the other while its primary may still run (L38).
    OfferBeforeStop,
    /// A site takes over without the WAL that the other has resigned with (L38).
    TakeOverWithoutWal,
    /// A site writes again although the other has not refused its offer (L38).
    WithdrawUnrefusedOffer,
    /// A writing site goes on although the other has a later term (L38).
    IgnoreLaterTerm,
    /// Both sites of a pair create odd and even timelines (L38).
    ShareTimelinesBetweenSites,
    /// A failover ranks WAL on a timeline that a forced promotion has abandoned (L38).
    CountAbandonedTimelines,

    // The following mutations show only with real processes. Each one exercises a checker of `hasup chaos`.
    /// Commits wait for no standby, regardless of the assignment (I1).
    CommitAlone,
    /// A compare-and-set on a key ignores the expected index.
    IgnoreExpected,
    /// A node serves its possibly stale local state as a consistent read.
    ReadWithoutLeader,
    /// A diverged database gets a new base backup although it could be rewound (L19).
    NeverRewind,
    /// A diverged database is neither rewound nor replaced.
    NeverRebuild,
    /// A rewind does not preserve the diverged WAL for salvage (L19).
    KeepNothingAside,
    /// A rewind loses the first block of each table.
    LoseBlocks,
    /// The active node periodically resigns without a reason.
    ResignUnasked,
    /// A promotion takes far longer than the stated bound.
    PromoteLate,
    /// A promotion is logged as an error.
    ComplainOfPromotion,
    /// A promotion makes a thread panic.
    PanicAtPromotion,
    /// The active node's services and addresses stay up after its role has ended.
    OutliveRole,
    /// The replica of a small file has only half of its contents.
    CopyHalf,
    /// The chaos harness leaves one of its networks behind on the machine.
    LeaveNetwork,
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The deliberate bug that a test build has enabled, if any. Without the `mutations` feature there is never one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Mutations {
    #[cfg(feature = "mutations")]
    enabled: Option<Mutation>,
}

/// The mutation that is enabled for this whole process.
#[cfg(feature = "mutations")]
static PROCESS_MUTATION: std::sync::OnceLock<Mutation> = std::sync::OnceLock::new();

impl Mutation {
    /// The deliberate bugs that can be enabled for a whole process, as `hasup chaos` does.
    #[cfg(feature = "mutations")]
    const FOR_REAL_PROCESSES: [Self; 16] = [
        Self::SkipLeaseWait,
        Self::CommitAlone,
        Self::IgnoreExpected,
        Self::ReadWithoutLeader,
        Self::NeverRewind,
        Self::NeverRebuild,
        Self::KeepNothingAside,
        Self::LoseBlocks,
        Self::ResignUnasked,
        Self::PromoteLate,
        Self::ComplainOfPromotion,
        Self::PanicAtPromotion,
        Self::OutliveRole,
        Self::CopyHalf,
        Self::LeaveNetwork,
        Self::IgnoreObstacles,
    ];
}

impl Mutations {
    /// Returns the mutations of this process: none, unless [`enable_for_process`](Self::enable_for_process) was called.
    #[must_use]
    pub fn of_this_process() -> Self {
        #[cfg(feature = "mutations")]
        return Self { enabled: PROCESS_MUTATION.get().copied() };
        #[cfg(not(feature = "mutations"))]
        Self {}
    }

    /// Enables the mutation called `name` for the rest of this process. Only one can be enabled.
    ///
    /// # Errors
    /// No mutation for real processes has that name (the error lists the valid ones), or one is already enabled.
    #[cfg(feature = "mutations")]
    pub fn enable_for_process(name: &str) -> Result<(), String> {
        let known = Mutation::FOR_REAL_PROCESSES;
        let found = known.into_iter().find(|mutation| mutation.to_string() == name);
        let mutation = found
            .ok_or_else(|| format!("`{name}` is not a mutation that a process can enable. Choose one of: {known:?}"))?;
        PROCESS_MUTATION.set(mutation).map_err(|before| format!("mutation {before} is already enabled"))
    }

    /// Refuses to enable a mutation.
    ///
    /// # Errors
    /// Always, as this build lacks the feature `mutations`.
    #[cfg(not(feature = "mutations"))]
    pub fn enable_for_process(name: &str) -> Result<(), String> {
        Err(format!("`{name}` needs a build with the feature `mutations`"))
    }

    /// Returns a value in which only `mutation` is enabled.
    #[cfg(feature = "mutations")]
    pub fn with_mutation(mutation: Mutation) -> Self {
        Self { enabled: Some(mutation) }
    }

    /// Returns whether `mutation` is enabled. Always `false` unless built with the `mutations` feature.
    #[inline]
    pub fn is_active(self, mutation: Mutation) -> bool {
        #[cfg(feature = "mutations")]
        return self.enabled == Some(mutation);
        #[cfg(not(feature = "mutations"))]
        {
            let _ = mutation;
            false
        }
    }
}
