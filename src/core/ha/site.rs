//! A pair of sites (L38): the state that each keeps, the reports that they exchange, and the operators' commands.
//!
//! Each site is a cluster of its own. One writes, and the other follows it asynchronously. A site's state is a part of
//! its assignment, so that one compare-and-set orders every change of that state against every promotion.
//!
//! [`reaction`] decides what a site does about the other's report.

pub mod reaction;

use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{BootTime, Timeline, WalPosition};
use serde::{Deserialize, Serialize};

use super::plan::NodePlan;
use super::view::NodeView;

/// The time without a lease holder after which a writing site asks the other before it writes again. An operator needs
/// longer than this to decide that a site is lost.
pub const UNATTENDED_LIMIT: Duration = Duration::from_secs(60);
/// The maximum age of a report for which the other site counts as responding. Nodes get one at least every second.
pub const REPORT_MAX_AGE: Duration = Duration::from_secs(3);

/// Which of the terms and timelines belong to a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Parity {
    Odd,
    Even,
}

impl Parity {
    pub fn of(number: u64) -> Self {
        if number.is_multiple_of(2) { Self::Even } else { Self::Odd }
    }

    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::Odd => Self::Even,
            Self::Even => Self::Odd,
        }
    }

    /// Returns the lowest number of this parity above `number`.
    pub(crate) fn next_above(self, number: u64) -> u64 {
        if Self::of(number) == self { number + 2 } else { number + 1 }
    }
}

/// What a site does in its current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SitePhase {
    /// The term is this site's, and its assignments promote.
    Writing,
    /// A site switchover has begun. The primary stops, and no further assignment promotes.
    HandingOver,
    /// This site offers the next term to the other, which needs the WAL up to `position` for it.
    Resigned {
        position: WalPosition,
    },
    /// The term is this site's, but it writes only once the other has confirmed that it has not taken over.
    Asking,
    Following,
    /// Both sites were promoted by force without knowing of each other, and an operator must choose.
    Conflict,
}

/// A site's replicated state in its pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub parity: Parity,
    /// The newest term that this site has started or follows. Its parity names the writing site.
    pub term: u64,
    pub phase: SitePhase,
    /// Whether the assignment makes its node a receiver, which is never promoted.
    pub receives: bool,
    /// The newest term in which the other site is known to have written.
    pub other_term: u64,
    /// After a forced promotion, `other_term` at that time, until the other site is seen to follow.
    pub forced_over: Option<u64>,
    /// The newest term that this site has promised never to take.
    pub refused_term: u64,
    /// The term whose writer is on the assignment's timeline, or 0 if the assignment follows no writer.
    pub followed_term: u64,
    /// The highest timeline that either site is known to have reserved.
    pub highest_timeline: Timeline,
    /// The newest timeline of the other site that is known to be part of this site's history.
    pub base_timeline: Timeline,
    /// The first timeline that this site has created since it last followed. `None` once the receiver is on the other
    /// site's history, when this site's commits are all there or in salvage.
    pub first_own_timeline: Option<Timeline>,
    /// The WAL that a node needs in order to be promoted, until an assignment of this term is established.
    pub required_wal: Option<WalPosition>,
}

impl Site {
    /// Returns the state of a site that writes `timeline` when it is paired.
    pub fn first(timeline: Timeline) -> Self {
        let parity = Parity::of(timeline.0.into());
        Self {
            parity,
            term: parity.next_above(0),
            phase: SitePhase::Writing,
            receives: false,
            other_term: 0,
            forced_over: None,
            refused_term: 0,
            followed_term: 0,
            highest_timeline: timeline,
            base_timeline: timeline,
            first_own_timeline: Some(Timeline(0)),
            required_wal: None,
        }
    }

    /// Returns the state of a new site that follows the one of `report`, which writes `timeline`.
    pub fn second(report: &SiteReport, timeline: Timeline) -> Self {
        Self {
            parity: report.parity.other(),
            term: report.term,
            phase: SitePhase::Following,
            receives: true,
            other_term: report.term,
            followed_term: report.term,
            highest_timeline: report.highest_timeline.max(timeline),
            first_own_timeline: None,
            ..Self::first(timeline)
        }
    }

    /// Returns whether the assignment's timeline is that of the other site, which writes.
    pub fn follows_writer(&self) -> bool {
        self.phase == SitePhase::Following && self.receives && self.followed_term == self.term
    }

    /// Returns this site's report. `source` is set only on the assigned node, by [`source_position`].
    pub fn report(&self, source: Option<WalPosition>) -> SiteReport {
        SiteReport {
            parity: self.parity,
            term: self.term,
            phase: self.phase,
            forced_over: self.forced_over,
            refused_term: self.refused_term,
            highest_timeline: self.highest_timeline,
            source,
        }
    }

    /// Returns this site's next timeline above `highest` and above all that it knows of either site.
    pub(crate) fn next_timeline(&self, highest: Timeline, mutations: Mutations) -> Timeline {
        let highest = highest.max(self.highest_timeline);
        if mutations.is_active(Mutation::ShareTimelinesBetweenSites) {
            return highest.next();
        }
        Timeline(u32::try_from(self.parity.next_above(highest.0.into())).unwrap_or(u32::MAX))
    }

    /// Returns the state after a recovery (L26) that reserves timelines up to `skipped`. The survivor may have missed a
    /// handover, so it does not write before the other site has answered.
    #[must_use]
    pub(crate) fn after_recovery(&self, skipped: Timeline) -> Self {
        let phase = match self.phase {
            SitePhase::Writing | SitePhase::HandingOver | SitePhase::Asking => SitePhase::Asking,
            SitePhase::Resigned { .. } | SitePhase::Following | SitePhase::Conflict => self.phase,
        };
        let highest_timeline = self.highest_timeline.max(skipped);
        Self { phase, receives: true, highest_timeline, required_wal: None, ..self.clone() }
    }
}

/// What one site tells the other. A report may be outdated, so the other site relies only on facts that stay true.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteReport {
    pub parity: Parity,
    pub term: u64,
    pub phase: SitePhase,
    pub forced_over: Option<u64>,
    pub refused_term: u64,
    pub highest_timeline: Timeline,
    /// The end of the reporting node's WAL, if the other site may stream from that node.
    pub source: Option<WalPosition>,
}

impl SiteReport {
    /// Returns whether the reported term belongs to the reporting site.
    pub fn owns_term(&self) -> bool {
        Parity::of(self.term) == self.parity
    }

    /// Returns whether the reporting site writes, or a writer will emerge without an operator.
    pub fn is_writer(&self) -> bool {
        match self.phase {
            SitePhase::Writing | SitePhase::HandingOver | SitePhase::Resigned { .. } | SitePhase::Asking => true,
            SitePhase::Following | SitePhase::Conflict => false,
        }
    }

    /// Returns whether `other` is of the same term but says less: its node has not applied the offer yet, or is not the
    /// current source.
    fn says_more_than(&self, other: &Self) -> bool {
        let has_missed_offer = matches!(self.phase, SitePhase::Resigned { .. })
            && matches!(other.phase, SitePhase::Writing | SitePhase::HandingOver);
        let timeline = |report: &Self| report.source.map(|source| source.timeline);
        let lacks_source = timeline(other) < timeline(self) && *self == Self { source: self.source, ..*other };
        self.term == other.term && (has_missed_offer || lacks_source)
    }
}

/// The latest report that a node has from the other site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OtherSite {
    pub report: SiteReport,
    /// When the report arrived.
    pub heard_at: BootTime,
    /// When this node first saw the report's term and phase.
    pub phase_since: BootTime,
}

impl OtherSite {
    /// Returns what a node knows after `report` has arrived at `now`. A report of an older term changes nothing.
    ///
    /// All nodes of the other site send reports, and only one is the source. A report that says less therefore replaces
    /// the known one only after half of [`REPORT_MAX_AGE`], which is in time for the site to count as responding.
    pub fn update(known: Option<Self>, report: SiteReport, now: BootTime) -> Self {
        match known {
            Some(known) if known.report.term > report.term && known.is_fresh(now) => known,
            Some(known) if known.report.says_more_than(&report) && now.since(known.heard_at) < REPORT_MAX_AGE / 2 => {
                known
            }
            Some(known) if (known.report.term, known.report.phase) == (report.term, report.phase) => {
                Self { report, heard_at: now, ..known }
            }
            Some(_) | None => Self { report, heard_at: now, phase_since: now },
        }
    }

    pub fn is_fresh(&self, now: BootTime) -> bool {
        now.since(self.heard_at) <= REPORT_MAX_AGE
    }
}

/// Returns the end of this node's WAL if the other site may stream from it: it is the established primary, or the
/// receiver of a site that has resigned.
pub fn source_position(view: &NodeView, plan: &NodePlan) -> Option<WalPosition> {
    let assignment = &view.record.as_ref()?.assignment;
    let site = assignment.site.as_deref()?;
    let is_source = match site.phase {
        SitePhase::Writing | SitePhase::HandingOver => !site.receives && assignment.opened,
        SitePhase::Resigned { .. } => site.receives,
        SitePhase::Asking | SitePhase::Following | SitePhase::Conflict => false,
    };
    let is_ready = plan.lease_intent.report.active.as_ref().is_some_and(|active| active.is_primary);
    view.postgres.position.filter(|position| is_source && is_ready && position.timeline == assignment.timeline)
}

/// Remembers when a node last saw any node hold the lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct LeaseSighting {
    last_seen: Option<BootTime>,
}

impl LeaseSighting {
    /// Call this in every round of the control loop.
    pub fn observe(&mut self, view: &NodeView) {
        let is_own = view.heartbeats.lease.is_some_and(|(_, end)| end > view.now);
        let is_peers = view.heartbeats.peers.values().any(|peer| {
            let has_lease = peer.report.active.as_ref().is_some_and(|active| active.leased >= peer.report.record);
            has_lease && peer.is_fresh(view.now, &view.timing)
        });
        if is_own || is_peers {
            self.last_seen = Some(view.now);
        }
    }

    /// Returns whether the site may have been without a lease holder for longer than [`UNATTENDED_LIMIT`].
    pub fn was_unattended(&self, now: BootTime) -> bool {
        self.last_seen.is_none_or(|seen| now.since(seen) > UNATTENDED_LIMIT)
    }
}
