//! The state of a run with two sites (L38).
//!
//! Each site is a cluster with its own Raft group, which the world keeps as a cluster epoch without a parent. Both
//! number their nodes from 1. They share the network, so WAL streams between them like any other.

use std::collections::{BTreeMap, BTreeSet};

use hasup_ha::record::Assignment;
use hasup_ha::site::{LeaseSighting, OtherSite, SiteReport};

use crate::faults::{Fault, PartitionDirection};
use crate::rng::Time;
use crate::wal::Wal;

/// The site that an action affects, resolved when the action starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteSelector {
    /// The site that owns the highest term.
    Writer,
    /// The other site.
    Follower,
    /// The site with this index.
    Site(usize),
}

/// A fault or an operator's command at one site.
#[derive(Debug, Clone)]
pub enum SiteAction {
    /// A fault within the site.
    Local(Fault),
    /// `per_mille` thousandths of the links between this site's nodes and the other's fail.
    CutLinks { way: PartitionDirection, per_mille: u64, lasts: Time },
    /// Reports between the sites are delayed by `min` to `max`, which reorders them. WAL is not delayed.
    DelayReports { min: Time, max: Time, lasts: Time },
    /// Reports pass between the sites, but no WAL does.
    BlockWal { lasts: Time },
    /// The site's members that are off get their power back.
    PowerOn,
    /// An operator gives a command, and repeats it up to `retries` times while it is refused.
    Command { command: SiteCommand, retries: u32 },
}

/// The subcommands of `hasup site` that change a site's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteCommand {
    Switchover,
    Promote,
    Resume,
}

/// A notable event of a run with two sites. Faults can wait for one, and the test counts them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Milestone {
    HandoverBegan,
    HandoverGivenUp,
    Resigned,
    SecondSiteTookOver,
    FirstSiteTookOver,
    OfferRefused,
    PrimaryAssigned,
    ReceiverAssigned,
    BeganToFollow,
    FollowedNewTimeline,
    Asked,
    Confirmed,
    Resumed,
    Forced,
    /// A site was promoted by force without a complete database.
    TermGivenUp,
    Conflict,
    Recovered,
    ReceiverRebuilds,
    StandbyRebuilds,
    /// An acknowledged write is only in salvage at the end of the run.
    WritesSalvaged,
    /// No site wrote after the final repair, until an operator chose one.
    OperatorChose,
}

impl Milestone {
    pub const COUNT: usize = Self::OperatorChose as usize + 1;
}

/// An action that starts after a milestone, rather than at a fixed time.
#[derive(Debug, Clone)]
pub struct TriggeredAction {
    pub after: Milestone,
    /// The earliest virtual time at which the milestone counts.
    pub from: Time,
    pub delay: Time,
    /// Whether the action affects the site that has reached the milestone, or the other one.
    pub is_at_same_site: bool,
    pub action: SiteAction,
}

/// A request or a response between nodes of different sites.
#[derive(Debug, Clone)]
pub struct SiteMessage {
    pub from: usize,
    pub report: SiteReport,
    /// The node that the sender's assignment names.
    pub assigned: usize,
    pub kind: MessageKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    Request,
    /// A request that has arrived, and whose response waits for a linearizable read.
    AwaitsRead,
    Response,
}

/// What a daemon keeps in memory about the pair.
#[derive(Debug, Clone, Default)]
pub struct DaemonSiteState {
    pub other: Option<OtherSite>,
    /// The report of the control loop's latest decision.
    pub own: Option<SiteReport>,
    /// The node of the other site that last reported a source.
    pub source: Option<usize>,
    /// The node to which the next request goes. It is forgotten unless a response arrives.
    pub partner: Option<usize>,
    pub sighting: LeaseSighting,
    /// The time before which no further change of the site's state is proposed.
    pub proposing_until: Time,
}

/// The place of a primary in the history of both sites.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tenure {
    /// Primaries of one branch must not lose each other's commits. A forced promotion or a recovery starts a new
    /// branch, and a site switchover passes it on.
    pub branch: u32,
    pub term: u64,
}

/// The WAL that a receiver has extracted before a rebuild.
#[derive(Debug, Clone)]
pub struct Salvage {
    pub wal: Wal,
    /// The LSN up to which nothing was extracted, because the source had that WAL.
    pub fork: u64,
}

/// The state of a run that concerns both sites.
#[derive(Debug, Default)]
pub struct Pair {
    /// The epoch that operators address at the site that the world has not entered.
    pub other_operator_epoch: usize,
    /// The minimum and maximum delay of reports.
    pub report_delay: (Time, Time),
    pub reports_delayed_until: Time,
    pub wal_blocked_until: Time,
    pub armed: Vec<TriggeredAction>,
    /// The assignments that operators have proposed.
    pub commands: Vec<(SiteCommand, Assignment)>,
    pub milestones: BTreeSet<Milestone>,
    /// The branch that each site is on.
    pub branches: [u32; 2],
    /// The branch that was offered at the end of each term.
    pub offered_branches: BTreeMap<u64, u32>,
    /// The tenure of each promotion since the pairing, by cluster epoch and generation.
    pub tenures: BTreeMap<(usize, u64), Tenure>,
    pub salvage: Vec<Salvage>,
    /// The number of primary instances at the last recovery, which may have lost their commits (L26).
    pub instances_before_recovery: usize,
}

impl Pair {
    pub fn start_branch(&mut self, site: usize) {
        let highest = self.offered_branches.values().chain(&self.branches).copied();
        let highest = highest.chain(self.tenures.values().map(|tenure| tenure.branch)).max();
        self.branches[site] = highest.unwrap_or(0) + 1;
    }
}
