//! Which rule a test build breaks on purpose, to prove that simulator and harness would notice. Always none in what is shipped.

use std::fmt;

/// A rule left out. Each is found by the simulator or by `hasup chaos`, or they are not worth their time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// A peer suspects whom it does not hear, without waiting for the end of its promise (L8).
    SkipLeaseWait,
    /// A peer goes on acknowledging the generation that it barred (L2, L9).
    AcknowledgeAfterBar,
    /// The WAL receiver stays connected at the bar (L9).
    LeaveReceiverOpen,
    /// The bar is not on disk before it counts (L9).
    BarNotDurable,
    /// The position is stated before the receiver is gone (L9).
    StateBeforeBar,
    /// After a restart the position is understated (L10).
    UnderstateAfterRestart,
    /// The lease counts from the acknowledgement's arrival (L1).
    LeaseFromArrival,
    /// An acknowledgement counts again when replayed (L1).
    CountReplayed,
    /// An acknowledgement counts that echoes what this start never sent (L1).
    CountForged,
    /// A resignation is not on disk before it is said (L7).
    ResignationNotDurable,
    /// A resignation spares the bars (L11).
    ResignationWithoutBars,
    /// A resignation spares the positions (L11).
    ResignationWithoutPositions,
    /// Votes count, data does not (L11).
    VotesWithoutData,
    /// The longest log wins whatever its timeline (L12).
    RankLsnBeforeTimeline,
    /// A promotion takes the next timeline number instead of the reserved one (L13).
    TimelinesCollide,
    /// A node that is being rebuilt answers (L12, L19).
    RebuildingAnswers,
    /// No log is fetched from a standby that cannot become active (L12).
    NeverFetch,
    /// Log is fetched from a standby that is not barred (L12).
    FetchFromUnbarred,
    /// What is to be fetched is stated before it is there (L12).
    StateBeforeFetched,
    /// PostgreSQL is promoted without a lease of the new generation (L15).
    PromoteWithoutLease,
    /// A node goes on asking after its fence has begun (L3).
    AskWhileFenced,
    /// A change drops the old commit set at once (L18).
    DropOldCommitSet,
    /// The names are set before the record holds their set (L18).
    NamesBeforeRecord,
    /// The record is opened before k of the set hold the log (L16).
    OpenTooEarly,
    /// Voters change with the new set alone (L22).
    SingleVoterSet,
    /// Standbys stream through no slots, so that one that connects anew counts twice (L11).
    StreamWithoutSlot,
    /// Orders of an older generation are carried out (L5).
    AcceptStale,
    /// A node serves on though it has heard that the cluster goes on without it (L26).
    ServeLeftBehind,
    /// A node keeps serving although it has learned of its removal (L29).
    ServeRemoved,
    /// A cluster stops for a recovery on a clone or on a removed node instead of overruling it (L26).
    NeverOverrule,
    /// A daemon that has begun does not ask whom it does not hear (L26).
    BeginWithoutAsking,
    /// A node that has heard that the cluster goes on without it does not tell those that still speak to it (L26).
    TellNobodyOfLife,
    /// Who writes alone goes on beyond its limit (L28).
    WriteBeyondLimit,
    /// A daemon that has begun does not know that its node has written alone after this role already (L28).
    ForgetWritingAlone,
    /// Who never promoted writes alone on the timeline of another node (L13, L28).
    WriteOnOthersTimeline,
    /// Who writes alone goes on though it hears a majority (L28).
    WriteOnWithMajority,
    /// Who writes alone says where its log ends (L28).
    StateWhileAlone,
    /// Who writes alone lets others have its log (L28).
    LetLogOut,
    /// A pre-vote is granted blindly.
    GrantPreVotesBlindly,
    /// A vote is cast before it is on disk.
    VoteWithoutSync,

    // What only real processes can show, each for the sake of a verdict of `hasup chaos`.
    /// Commits wait for nobody, whatever the record says (I1).
    CommitAlone,
    /// A key is changed though it is not at the index that its writer expected.
    IgnoreExpected,
    /// A node reads what it has, and calls it the present state.
    ReadWithoutLeader,
    /// A parted database is copied though it could be rewound (L19).
    NeverRewind,
    /// A parted database is neither rewound nor copied.
    NeverRebuild,
    /// What a rewound node alone had is not put aside (L19).
    KeepNothingAside,
    /// A rewind loses the first block of each table.
    LoseBlocks,
    /// The active node gives its role up now and then, and nothing is wrong.
    ResignUnasked,
    /// A promotion takes far longer than it was said to.
    PromoteLate,
    /// A promotion is told as an error.
    ComplainOfPromotion,
    /// A promotion makes a thread panic.
    PanicAtPromotion,
    /// Services and addresses of the active node stay where the role has ended.
    OutliveRole,
    /// A copy of a small file has half of it.
    CopyHalf,
    /// The harness itself leaves a network on the machine.
    LeaveNetwork,
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The rules in force: all of them, unless a test build leaves one out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rules {
    #[cfg(feature = "mutations")]
    left_out: Option<Mutation>,
}

/// The one that every rule of this process is in force without.
#[cfg(feature = "mutations")]
static LEFT_OUT: std::sync::OnceLock<Mutation> = std::sync::OnceLock::new();

impl Mutation {
    /// Those that real processes alone show.
    #[cfg(feature = "mutations")]
    const OF_PROCESSES: [Self; 15] = [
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
    ];
}

impl Rules {
    /// Returns the rules that this process acts by: all of them, but for what [`leave_out`](Self::leave_out) took.
    #[must_use]
    pub fn in_force() -> Self {
        #[cfg(feature = "mutations")]
        return Self { left_out: LEFT_OUT.get().copied() };
        #[cfg(not(feature = "mutations"))]
        Self {}
    }

    /// Makes this process break the rule of that name from now on, as the only one.
    ///
    /// # Errors
    /// No rule that a process can break has that name; says which do.
    #[cfg(feature = "mutations")]
    pub fn leave_out(name: &str) -> Result<(), String> {
        let known = Mutation::OF_PROCESSES;
        let found = known.into_iter().find(|mutation| mutation.to_string() == name);
        let mutation =
            found.ok_or_else(|| format!("`{name}` is no rule that a process can leave out; these are: {known:?}"))?;
        LEFT_OUT.set(mutation).map_err(|before| format!("{before} is left out already"))
    }

    /// Returns the rules without one of them.
    #[cfg(feature = "mutations")]
    pub fn without(mutation: Mutation) -> Self {
        Self { left_out: Some(mutation) }
    }

    /// Returns whether `mutation` is to be committed. Constantly false unless built with the feature `mutations`.
    #[inline]
    pub fn broken(self, mutation: Mutation) -> bool {
        #[cfg(feature = "mutations")]
        return self.left_out == Some(mutation);
        #[cfg(not(feature = "mutations"))]
        {
            let _ = mutation;
            false
        }
    }
}
