//! The timings of this node's last takeover of the active role, phase by phase. They show where the time of an outage
//! went.

use hasup_api::takeover::TakeoverTimings;
use hasup_base::types::Generation;
use hasup_ha::heartbeat::PeerView;
use hasup_ha::plan::NodePlan;
use hasup_ha::view::NodeView;

/// Records the time of each phase of a takeover, from the rounds of the control loop.
#[derive(Debug, Default)]
pub(crate) struct TakeoverTimer {
    /// The times at which this node saw the current active node, another node, fail and its generation revoked. They
    /// become the first phases of a takeover.
    ending: TakeoverTimings,
    last: Option<TakeoverTimings>,
}

/// The state of the active role in one round of the control loop, for timing a takeover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TakeoverPhaseSample {
    generation: Generation,
    /// The generation under which the assigned node was promoted.
    promoted: Generation,
    opened: bool,
    is_mine: bool,
    /// Whether the active node is suspected or has resigned.
    is_ending: bool,
    is_barred: bool,
    is_primary: bool,
    is_streamed_from: bool,
}

impl TakeoverPhaseSample {
    /// Extracts the role's state from `view` and `plan`. Returns `None` if there is no assignment.
    pub(crate) fn from_round(view: &NodeView, plan: &NodePlan) -> Option<Self> {
        let record = &view.record.as_ref()?.assignment;
        let report = &plan.lease_intent.report;
        let has_resigned = |peer: &PeerView| peer.report.resigned >= record.generation;
        Some(Self {
            generation: record.generation,
            promoted: record.promoted,
            opened: record.opened,
            is_mine: record.node == view.me && !record.receives(),
            is_ending: report.suspects >= record.generation
                || view.heartbeats.peers.get(&record.node).is_some_and(has_resigned),
            is_barred: view.persistent.barred >= record.generation,
            is_primary: view.postgres.in_recovery == Some(false) || plan.held_role.is_some(),
            is_streamed_from: report.active.as_ref().is_some_and(|active| !active.streaming.is_empty()),
        })
    }
}

impl TakeoverTimer {
    /// Records one round of the control loop at wall-clock time `now_ms`. Returns the timings of this node's last
    /// takeover since the daemon started, if any.
    pub(crate) fn record_takeover_phases(
        &mut self,
        seen: Option<TakeoverPhaseSample>,
        now_ms: u64,
    ) -> Option<TakeoverTimings> {
        let seen = seen?;
        if !seen.is_mine {
            self.record_predecessor_phase(seen, now_ms);
            return self.last;
        }
        let is_new = self.last.is_none_or(|last| last.generation < seen.generation);
        // Neither a renewal nor a role from before the daemon's start counts as a takeover.
        if seen.promoted == seen.generation && is_new && !(seen.opened && self.last.is_none()) {
            let ended = std::mem::take(&mut self.ending);
            self.last = Some(TakeoverTimings { generation: seen.generation, assigned_at_ms: Some(now_ms), ..ended });
        }
        if let Some(last) = self.last.as_mut().filter(|last| last.generation == seen.generation) {
            let parts = [
                (seen.is_primary, &mut last.promoted_at_ms),
                (seen.is_streamed_from, &mut last.streaming_at_ms),
                (seen.opened, &mut last.opened_at_ms),
            ];
            for (_, at) in parts.into_iter().filter(|(is_over, _)| *is_over) {
                at.get_or_insert(now_ms);
            }
        }
        self.last
    }

    fn record_predecessor_phase(&mut self, seen: TakeoverPhaseSample, now_ms: u64) {
        if self.ending.generation != seen.generation {
            self.ending = TakeoverTimings { generation: seen.generation, ..TakeoverTimings::default() };
        }
        if seen.is_ending || seen.is_barred {
            self.ending.detected_at_ms.get_or_insert(now_ms);
        } else {
            // The active node is reachable again.
            self.ending.detected_at_ms = None;
        }
        if seen.is_barred {
            self.ending.barred_at_ms.get_or_insert(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot_at_generation(generation: u64) -> TakeoverPhaseSample {
        TakeoverPhaseSample {
            generation: Generation(generation),
            promoted: Generation(generation),
            ..TakeoverPhaseSample::default()
        }
    }

    #[test]
    fn each_phase_has_the_time_of_the_round_that_first_saw_it() {
        let mut watch = TakeoverTimer::default();
        let other = TakeoverPhaseSample { opened: true, ..snapshot_at_generation(5) };
        let mine = TakeoverPhaseSample { is_mine: true, ..snapshot_at_generation(6) };
        let rounds = [
            (other, 10),
            (TakeoverPhaseSample { is_ending: true, ..other }, 20),
            // The active node is reachable again, and then lost for good.
            (other, 30),
            (TakeoverPhaseSample { is_ending: true, ..other }, 40),
            (TakeoverPhaseSample { is_ending: true, is_barred: true, ..other }, 50),
            (mine, 60),
            (TakeoverPhaseSample { is_primary: true, ..mine }, 70),
            (TakeoverPhaseSample { is_primary: true, is_streamed_from: true, ..mine }, 80),
            (TakeoverPhaseSample { is_primary: true, is_streamed_from: true, opened: true, ..mine }, 90),
        ];
        let told: Vec<Option<TakeoverTimings>> =
            rounds.into_iter().map(|(seen, at)| watch.record_takeover_phases(Some(seen), at)).collect();
        assert_eq!(told[4], None, "it is not active yet");
        let expected = TakeoverTimings {
            generation: Generation(6),
            detected_at_ms: Some(40),
            barred_at_ms: Some(50),
            assigned_at_ms: Some(60),
            promoted_at_ms: Some(70),
            streaming_at_ms: Some(80),
            opened_at_ms: Some(90),
        };
        assert_eq!(told[8], Some(expected));
        let renewed = TakeoverPhaseSample {
            generation: Generation(7),
            is_primary: true,
            is_streamed_from: true,
            opened: true,
            ..mine
        };
        assert_eq!(watch.record_takeover_phases(Some(renewed), 100), Some(expected), "a renewal is not a takeover");
    }

    #[test]
    fn role_from_before_the_daemon_start_is_not_a_takeover() {
        let had = TakeoverPhaseSample { is_mine: true, is_primary: true, opened: true, ..snapshot_at_generation(5) };
        assert_eq!(TakeoverTimer::default().record_takeover_phases(Some(had), 10), None);
    }
}
