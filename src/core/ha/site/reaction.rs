//! The changes of a site's state that follow from the other site's report (L38). Any node may propose them, each as a
//! compare-and-set on the assignment.

use std::time::Duration;

use hasup_base::mutation::Mutation;
use hasup_base::types::WalPosition;

use super::{OtherSite, Site, SitePhase, SiteReport};
use crate::heartbeat::PeerView;
use crate::persistent_state::DataState;
use crate::quorum::majority_of;
use crate::record::{Assignment, AssignmentReason, DecisionExplanation};
use crate::view::{AppliedAssignment, NodeView};

/// The time in which a site must get the WAL of an offered term. It then refuses, and the other site writes again.
pub const OFFER_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which a stopped site waits to hear from the other before it makes its offer. It then writes again.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// A change of the site's state that a node proposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteChange {
    /// The Raft log index of the assignment's last change.
    pub expected: u64,
    pub assignment: Assignment,
    /// The entry for the history, or `None` for bookkeeping.
    pub why: Option<DecisionExplanation>,
}

/// Returns the next change of this site's state, if any.
pub fn next_change(view: &NodeView) -> Option<SiteChange> {
    let record = view.record.as_ref()?;
    let site = record.assignment.site.as_deref()?;
    let planner = SitePlanner { view, record, a: &record.assignment, site };

    let of_report = |other: OtherSite| {
        let report = &other.report;
        planner
            .compare_terms(report)
            .or_else(|| planner.follow_timeline(report))
            .or_else(|| planner.answer(&other))
            .or_else(|| planner.write_again(report))
            .or_else(|| planner.record_facts(report))
    };
    let other = view.other_site.filter(|other| other.report.parity != site.parity);
    other
        .and_then(of_report)
        .or_else(|| planner.offer())
        .or_else(|| planner.give_up_term())
        .or_else(|| planner.establish())
}

/// Returns the WAL position of the other site's offer, if this site has not answered it yet.
pub(crate) fn open_offer(view: &NodeView, site: &Site) -> Option<WalPosition> {
    let report = view.other_site?.report;
    let SitePhase::Resigned { position } = report.phase else { return None };
    is_unanswered(site, &report).then_some(position)
}

/// Returns whether this node or a reachable data node has a complete database, and could therefore be promoted.
pub(crate) fn has_complete_database(view: &NodeView) -> bool {
    view.persistent.data == DataState::Intact || complete_standby_count(view) > 0
}

/// Returns the number of other data nodes that are reachable and have a complete database.
fn complete_standby_count(view: &NodeView) -> usize {
    let is_complete = |peer: &&PeerView| {
        let has_data = peer.report.replica.is_none() && peer.report.data.is_some_and(|data| data.is_intact);
        has_data && peer.is_recently_reachable(view.now)
    };
    view.heartbeats.peers.values().filter(is_complete).count()
}

/// Returns whether this site follows the term of `report`, and has not refused the next one.
fn is_unanswered(site: &Site, report: &SiteReport) -> bool {
    site.phase == SitePhase::Following
        && report.owns_term()
        && report.term == site.term
        && site.refused_term <= site.term
}

struct SitePlanner<'a> {
    view: &'a NodeView,
    record: &'a AppliedAssignment,
    a: &'a Assignment,
    site: &'a Site,
}

impl SitePlanner<'_> {
    fn change(&self, site: Site, fact: String, step: &str) -> SiteChange {
        let why = DecisionExplanation { facts: vec![fact], rule: "L38".to_owned(), step: step.to_owned() };
        SiteChange { expected: self.record.index, assignment: self.a.with_site(site), why: Some(why) }
    }

    fn silent_change(&self, assignment: Assignment) -> SiteChange {
        SiteChange { expected: self.record.index, assignment, why: None }
    }

    /// Returns this site's state with the timelines that the other site has reserved.
    fn informed_by(&self, report: &SiteReport) -> Site {
        Site { highest_timeline: self.site.highest_timeline.max(report.highest_timeline), ..self.site.clone() }
    }

    /// Stops this site if the other has a later term, or if both were promoted by force.
    fn compare_terms(&self, report: &SiteReport) -> Option<SiteChange> {
        let site = self.informed_by(report);
        let term = report.term;

        let both_were_forced = site.forced_over.is_some_and(|known| known < term)
            && report.forced_over.is_some_and(|known| known < site.term)
            && report.owns_term();
        if both_were_forced {
            let stopped = Site { phase: SitePhase::Conflict, other_term: site.other_term.max(term), ..site };
            let fact = "both sites were promoted by force since their last contact".to_owned();
            return (stopped != *self.site).then(|| self.change(stopped, fact, "this site stops writing"));
        }
        if term <= site.term
            || self.view.mutations.is_active(Mutation::IgnoreLaterTerm) && site.phase == SitePhase::Writing
        {
            return None;
        }

        let later = Site { term, forced_over: None, required_wal: None, ..site };
        if report.owns_term() {
            let following = Site { phase: SitePhase::Following, other_term: term, ..later };
            return Some(match self.site.phase {
                SitePhase::Following => self.silent_change(self.a.with_site(following)),
                _ => self.change(following, format!("the other site writes in term {term}"), "this site follows"),
            });
        }

        // A site that did not know that it was the writer lacks that term's data, so an operator must choose.
        let phase = match self.site.phase {
            SitePhase::Writing | SitePhase::HandingOver | SitePhase::Asking => SitePhase::Asking,
            SitePhase::Resigned { .. } | SitePhase::Following | SitePhase::Conflict => SitePhase::Following,
        };
        let fact = format!("the other site follows term {term}, which this site has lost in a recovery");
        Some(self.change(Site { phase, ..later }, fact, "this site does not write yet"))
    }

    /// Moves the receiver to the writer's timeline. The new generation makes every node compare its history again.
    fn follow_timeline(&self, report: &SiteReport) -> Option<SiteChange> {
        let is_writers = self.site.phase == SitePhase::Following && report.term == self.site.term && report.owns_term();
        let timeline = report.source.filter(|_| is_writers && self.site.receives)?.timeline;
        if self.site.follows_writer() && timeline <= self.a.timeline {
            return None;
        }

        let mut site = Site { followed_term: report.term, ..self.informed_by(report) };
        if site.first_own_timeline.is_none() {
            site.base_timeline = timeline;
        }
        if timeline == self.a.timeline {
            return Some(self.silent_change(self.a.with_site(site)));
        }
        let step = format!("{} follows that timeline", self.a.node.display_name());
        let mut change = self.change(site, format!("the other site writes timeline {timeline}"), &step);
        let generation = self.a.generation.next();
        change.assignment = Assignment {
            generation,
            promoted: generation,
            timeline,
            why: AssignmentReason::Renewed,
            ..change.assignment
        };
        Some(change)
    }

    /// Takes or refuses the next term, if the other site offers it or asks.
    fn answer(&self, other: &OtherSite) -> Option<SiteChange> {
        let report = &other.report;
        if !is_unanswered(self.site, report) {
            return None;
        }
        let next = report.term + 1;
        let refused = Site { refused_term: next, ..self.informed_by(report) };

        match report.phase {
            SitePhase::Asking => Some(self.silent_change(self.a.with_site(refused))),
            SitePhase::Resigned { position } if self.can_take_over_at(position) => {
                let required_wal = self.requires_offered_wal().then_some(position);
                let site = Site { term: next, phase: SitePhase::Writing, required_wal, ..self.informed_by(report) };
                let fact = format!("the other site has resigned at {position}, and this site has that WAL");
                Some(self.change(site, fact, &format!("this site writes in term {next}")))
            }
            SitePhase::Resigned { position } if self.view.now.since(other.phase_since) > OFFER_TIMEOUT => {
                let fact =
                    format!("the other site has resigned at {position}, but this site could not take over in time");
                Some(self.change(refused, fact, "this site refuses the switchover"))
            }
            SitePhase::Resigned { .. }
            | SitePhase::Writing
            | SitePhase::HandingOver
            | SitePhase::Following
            | SitePhase::Conflict => None,
        }
    }

    /// Returns whether this node is the receiver, and it and enough standbys have flushed the WAL up to `position`.
    fn can_take_over_at(&self, position: WalPosition) -> bool {
        let view = self.view;
        let is_ready =
            self.a.node == view.me && self.a.opened && self.site.follows_writer() && view.goals.pause.is_none();
        if !is_ready || !self.requires_offered_wal() {
            return is_ready;
        }
        let has_wal = view.persistent.data == DataState::Intact
            && position.timeline == self.a.timeline
            && view.postgres.position.is_some_and(|own| own.timeline == position.timeline && own.lsn >= position.lsn);

        let holders = view.postgres.standbys.values().filter(|flushed| **flushed >= position.lsn).count();
        has_wal && 1 + holders >= majority_of(1 + complete_standby_count(view))
    }

    /// Returns whether a takeover needs all WAL of the other site. Always true unless a test enables a deliberate bug.
    fn requires_offered_wal(&self) -> bool {
        !self.view.mutations.is_active(Mutation::TakeOverWithoutWal)
    }

    /// Lets this site write in a new term once the other has refused the one in between.
    fn write_again(&self, report: &SiteReport) -> Option<SiteChange> {
        let term = self.site.term;
        let is_refused = report.term == term && report.refused_term == term + 1;
        let site = Site { term: term + 2, phase: SitePhase::Writing, forced_over: None, ..self.informed_by(report) };
        match self.site.phase {
            SitePhase::Resigned { .. } if is_refused || self.withdraws_unrefused_offer() => Some(self.change(
                site,
                "the other site has refused the switchover".to_owned(),
                "this site writes again",
            )),
            SitePhase::Asking if is_refused => {
                Some(self.change(site, "the other site still follows this one".to_owned(), "this site writes again"))
            }
            // The site has resumed without the answer. Its next offer needs a term that is not refused yet.
            SitePhase::Writing if is_refused => Some(self.silent_change(self.a.with_site(site))),
            SitePhase::Writing
            | SitePhase::HandingOver
            | SitePhase::Resigned { .. }
            | SitePhase::Asking
            | SitePhase::Following
            | SitePhase::Conflict => None,
        }
    }

    /// Returns whether an offer is withdrawn without a refusal. Always false unless a test enables a deliberate bug.
    fn withdraws_unrefused_offer(&self) -> bool {
        self.view.mutations.is_active(Mutation::WithdrawUnrefusedOffer)
            && self.view.now.since(self.record.applied_at) > CONTACT_TIMEOUT
    }

    fn record_facts(&self, report: &SiteReport) -> Option<SiteChange> {
        let mut site = self.informed_by(report);
        if report.term == site.term && report.phase == SitePhase::Following && site.phase != SitePhase::Conflict {
            site.forced_over = None;
        }
        (site != *self.site).then(|| self.silent_change(self.a.with_site(site)))
    }

    /// Resigns the site once its assignment is a receiver's. That node was chosen under L11, so its WAL has every
    /// acknowledged commit, and the former primary can acknowledge no more.
    fn offer(&self) -> Option<SiteChange> {
        let view = self.view;
        let has_stopped = self.site.receives || view.mutations.is_active(Mutation::OfferBeforeStop);
        if self.site.phase != SitePhase::HandingOver || !has_stopped {
            return None;
        }

        // An offer cannot be withdrawn without an answer, so none is made to a site that is silent already.
        let is_in_contact = view.other_site.is_some_and(|other| other.is_fresh(view.now));
        if is_in_contact {
            // Only the deliberate bug makes an offer while there is a primary.
            let position = if self.site.receives { self.a.start } else { view.postgres.position? };
            let site = Site { phase: SitePhase::Resigned { position }, ..self.site.clone() };
            return Some(self.change(site, format!("the writes have ended at {position}"), "this site resigns"));
        }
        (view.now.since(self.record.applied_at) > CONTACT_TIMEOUT).then(|| {
            let site = Site { phase: SitePhase::Writing, ..self.site.clone() };
            self.change(site, "the other site does not respond".to_owned(), "the switchover is given up")
        })
    }

    /// On the receiver, gives up a term that the site has taken by force without a complete database. The other site has
    /// stopped for that term, so no rebuild could finish, and it could not be promoted while this one claims to write.
    fn give_up_term(&self) -> Option<SiteChange> {
        let view = self.view;
        let is_receiver = self.a.node == view.me && self.site.receives && view.persistent.resigned < self.a.generation;
        // A daemon that has just started has not heard from its peers yet.
        let knows_peers = view.now.since(self.record.applied_at) > CONTACT_TIMEOUT;
        if self.site.phase != SitePhase::Writing || !is_receiver || !knows_peers || has_complete_database(view) {
            return None;
        }

        let site = Site { phase: SitePhase::Following, forced_over: None, required_wal: None, ..self.site.clone() };
        let fact = "no reachable node of this site has a complete database".to_owned();
        Some(self.change(site, fact, "this site does not write, and an operator must promote one"))
    }

    /// On the receiver, establishes the assignment once no commit depends on this site's earlier ones. Only then may the
    /// standbys be rebuilt.
    fn establish(&self) -> Option<SiteChange> {
        let view = self.view;
        let has_lease = view.heartbeats.lease.is_some_and(|(generation, _)| generation == self.a.generation);
        let is_receiver = self.a.node == view.me && self.site.receives && view.persistent.resigned < self.a.generation;
        if self.a.opened || !is_receiver || !has_lease || view.persistent.data != DataState::Intact {
            return None;
        }

        // To get there, the receiver has either streamed past its own WAL or extracted the rest for salvage.
        let is_on_writers_timeline =
            self.site.follows_writer() && view.postgres.position.is_some_and(|own| own.timeline == self.a.timeline);
        let site = match self.site.first_own_timeline {
            None => self.site.clone(),
            Some(_) if is_on_writers_timeline => {
                Site { first_own_timeline: None, base_timeline: self.a.timeline, ..self.site.clone() }
            }
            Some(_) => return None,
        };
        Some(self.silent_change(Assignment {
            opened: true,
            since_opened: Vec::new(),
            incarnation: view.persistent.incarnation,
            ..self.a.with_site(site)
        }))
    }
}
