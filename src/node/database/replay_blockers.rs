//! Background tasks that unblock a standby's WAL replay.
//!
//! A query that blocks replay is ended when the active role moves. Replay that an operator has paused, or stopped with a
//! signal, is resumed only once this standby fetches WAL to take over, or a new active node needs it. If replay hangs
//! in the latter case, PostgreSQL is restarted.
//!
//! Replay also pauses if a setting such as `max_connections` is lower than on the primary. The standby then neither
//! replays nor can be promoted, so it is restarted. A paused standby still confirms commits, which would block if all
//! standbys restarted at once. Each therefore has a time slot, and skips it while another standby is down.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::heartbeat::HeartbeatView;
use hasup_ha::timing::ProtocolTiming;
use hasup_postgres::config::required_settings;
use hasup_postgres::guard::StopMode;
use hasup_postgres::startup_process::StartupProcess;
use hasup_postgres::{PostgresCondition, replay_progress, switchover, wal};
use hasup_store::tables::ReplicatedState;

use super::LocalDatabase;
use super::guard_link::GuardLink;
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;

/// Timeout for the queries of a check of unreplayed WAL, which a failover waits for.
const WAL_CHECK_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The most unreplayed WAL that a standby checks before it reports its final position. Reading it takes milliseconds.
const EARLY_WAL_CHECK_BYTES: u64 = 16 << 20;
/// The interval for checking whether the cluster is waiting for this standby's replay.
const UNBLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for checking whether replay has paused because of too low settings.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a standby watches its replay catch up when the active role moves.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(8);
/// The length of the time slot in which one standby with paused replay may restart. The slots of the standbys follow
/// one another.
const RESTART_SLOT_DURATION: Duration = Duration::from_secs(20);
/// The part of its slot in which a standby may begin its restart. It spans two checks, so that no slot is missed. The
/// remaining 10 s exceed the offset between the checks of two standbys that paused together.
const RESTART_WINDOW: Duration = Duration::from_secs(10);
/// Timeout for waiting on other standbys that are down. A base backup may take hours, and this standby cannot be
/// promoted meanwhile.
const OTHER_STANDBY_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for the standby's clean shutdown. A killed server has more WAL to replay at its next start.
pub(super) const STANDBY_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The time without any activity after which a startup process that a new active node waits for counts as hung. Without
/// a WAL receiver, a working one replays, or tries to start a receiver ten times a second.
const HUNG_STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for which the other processes of a PostgreSQL with a hung startup process may exit by themselves.
const HUNG_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A standby's view of the other standbys, for deciding whether it is its turn to restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OtherStandbys {
    /// The number of other standbys whose turn to restart comes before this standby's.
    before: u32,
    /// The total number of other standbys.
    count: u32,
    /// Whether another standby is alive but not streaming, so that commits may depend on this one alone.
    is_any_down: bool,
}

impl OtherStandbys {
    /// Summarizes the standbys other than `me` as of `now`.
    fn observe(me: NodeId, state: &ReplicatedState, pulse: &HeartbeatView, now: BootTime) -> Self {
        let active = state.assignment.as_ref().map(|record| record.value.node);
        let timing = ProtocolTiming::from_options(&state.options);
        let heard = |node: NodeId| pulse.peers.get(&node).filter(|peer| peer.is_fresh(now, &timing));
        let counts = |node: NodeId| node != me && Some(node) != active;
        let data = state.members.values().filter(|member| member.capabilities().holds_data);
        let others: Vec<NodeId> = data.map(|member| member.id).filter(|node| counts(*node)).collect();
        // Without an active node no commit is waiting, and a promotable standby is needed soon.
        let streaming =
            active.and_then(heard).and_then(|peer| peer.report.active.as_ref()).map(|active| &active.streaming);
        let is_away = |node: NodeId| {
            heard(node).is_some()
                && streaming.is_some_and(|streaming| !streaming.iter().any(|member| member.node == node))
        };
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            before: number(others.iter().filter(|node| **node < me).count()),
            count: number(others.len()),
            is_any_down: others.iter().any(|node| is_away(*node)),
        }
    }
}

/// The restart schedule of a standby whose replay has paused.
#[derive(Debug, Default)]
struct RestartSchedule {
    since: Option<BootTime>,
    /// Since when another standby has been down without interruption.
    away_since: Option<BootTime>,
    /// When this standby last waited for another. That one may come back paused too, and both then count their slots
    /// from this time.
    waited_at: Option<BootTime>,
}

impl RestartSchedule {
    /// Returns whether a standby whose replay is paused should restart at `now`. Called every [`PAUSE_CHECK_INTERVAL`].
    fn should_restart(&mut self, now: BootTime, others: OtherStandbys) -> bool {
        let since = *self.since.get_or_insert(now);
        if !others.is_any_down {
            self.away_since = None;
        } else if now.since(*self.away_since.get_or_insert(now)) < OTHER_STANDBY_TIMEOUT {
            self.waited_at = Some(now);
            return false;
        }
        let begun = self.waited_at.unwrap_or(since);
        let cycle = RESTART_SLOT_DURATION.saturating_mul(others.count.saturating_add(1));
        let into_cycle = now.since(begun).as_millis() % cycle.as_millis();
        let own = RESTART_SLOT_DURATION.saturating_mul(others.before).as_millis();
        (own..own + RESTART_WINDOW.as_millis()).contains(&into_cycle)
    }
}

/// Resumes this standby's WAL replay when its own WAL fetch or a new active node is waiting for it. Runs until the node
/// stops.
///
/// A standby requests WAL from the new active node only after replaying its own, and that node serves no clients until
/// a standby holds the WAL up to its promotion.
pub(crate) async fn unblock_replay(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    loop {
        sleep_at_least(UNBLOCK_CHECK_INTERVAL).await;

        // A WAL fetch starts only after the local WAL has been replayed.
        let is_interrupted = database.alarms.replay.condition() == Some(NodeCondition::ReplayInterrupted);
        let blocks_fetch = is_interrupted && database.source.is_fetching_wal();
        let new_active =
            cluster.store.state().assignment.as_ref().filter(|it| !it.value.opened).map(|it| it.value.node);
        // No node waits for a replica, and resuming replay at a delayed one's target would promote it.
        if cluster.local_node.is_replica() || (new_active.is_none() && !blocks_fetch) {
            continue;
        }

        // A stopped startup process neither connects to the new active node nor completes a promotion.
        if replay_progress::continue_stopped_startup_process(&database.postgres) {
            tracing::warn!(
                "the active role is moving, but a signal had stopped PostgreSQL's startup process, which \
                 replays the WAL. The process was resumed"
            );
        }

        let blocks_active = new_active.is_some_and(|node| database.source.is_replay_blocked(node));
        if !blocks_active && !blocks_fetch {
            continue;
        }

        let reason = if blocks_active { "the new active node needs this standby" } else { "this standby fetches WAL" };
        match database.postgres.unblock_replay(QUERY_TIMEOUT).await {
            Ok(true) => tracing::warn!(
                "{reason}, but WAL replay was paused here, or blocked by client \
                 sessions. Replay was resumed, and those sessions were ended"
            ),
            Ok(false) => {}
            Err(error) => tracing::debug!(error = %format_error_chain(&error), "WAL replay may still be blocked"),
        }
    }
}

/// Restarts PostgreSQL if its startup process hangs while a new active node is waiting for this standby. Runs until the
/// node stops.
///
/// Only that process starts a WAL receiver, so the standby would never follow, and commits would wait for it.
pub(crate) async fn restart_standby_on_hung_replay(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
) {
    // The process's ID and activity counter, and the time since which they have not changed.
    let mut idle: Option<((u32, u64), BootTime)> = None;
    loop {
        sleep_at_least(UNBLOCK_CHECK_INTERVAL).await;

        // A promotion has its own timeout. During a cluster pause, PostgreSQL would stay stopped.
        let state = cluster.store.state();
        let me = cluster.local_node.me;
        let is_waited_for = state.assignment.as_ref().is_some_and(|it| !it.value.opened && it.value.node != me)
            && !cluster.local_node.is_replica();
        let lacks_receiver =
            database.last_observation().live_facts().is_some_and(|live| live.in_recovery && live.receiver.is_none());
        if !is_waited_for || !lacks_receiver || state.goals.pause.is_some() {
            idle = None;
            continue;
        }

        let process = match StartupProcess::inspect(&database.postgres, QUERY_TIMEOUT).await {
            Ok(Some(process)) => process,
            Ok(None) => continue,
            Err(error) => {
                tracing::debug!(error = %format_error_chain(&error), "could not inspect the startup process");
                continue;
            }
        };
        let seen = (process.pid, process.activity);
        if idle.is_none_or(|(before, _)| before != seen) {
            idle = Some((seen, boot_now()));
        }

        let is_hung = idle.is_some_and(|(_, since)| boot_now().since(since) >= HUNG_STARTUP_TIMEOUT);
        if is_hung && database.settings.find_rejected_settings_uncached().await.is_empty() {
            tracing::warn!(
                "the new active node needs this standby, but its startup process hangs. Restarting PostgreSQL"
            );
            stop_postgres(&database, &guard, StopMode::Immediate { kill_after: HUNG_STOP_TIMEOUT }).await;
            idle = None;
        }
    }
}

/// Returns whether this standby has a little WAL left to replay, which it should check before it reports its position.
///
/// A check only before the promotion is safe, but the other standbys follow the chosen node by then, and overwrite
/// their last WAL segment with its corrupt one. More WAL is checked only then, as it would delay every failover.
pub(crate) fn has_small_backlog(database: &LocalDatabase) -> bool {
    let observation = database.last_observation();
    let standby = observation.live_facts().filter(|live| live.in_recovery);
    let backlog = standby.and_then(|live| Some(live.lsn.0.saturating_sub(live.replay_lsn?.0)));
    backlog.is_some_and(|bytes| (1..=EARLY_WAL_CHECK_BYTES).contains(&bytes))
}

/// Stops PostgreSQL if the WAL that it has yet to replay is corrupt. Returns whether it is, and so must not be promoted.
///
/// A running standby reports all WAL that it has received, but a promotion would discard everything from that record on.
/// After a restart it reports the end of its valid WAL (L10), so that a standby with more takes over.
pub(crate) async fn stop_if_wal_is_corrupt(database: &LocalDatabase, guard: &GuardLink) -> bool {
    let has_backlog = database.last_observation().live_facts().is_none_or(|live| live.replay_lsn != Some(live.lsn));
    if !has_backlog {
        return false;
    }

    let position = match wal::end::find_corrupt_record(&database.postgres, WAL_CHECK_QUERY_TIMEOUT).await {
        Ok(Some(position)) => position,
        Ok(None) => return false,
        // A standby that accepts no connections has reported the end of its valid WAL, from the files.
        Err(error) if error.is_not_ready() => return false,
        Err(error) => {
            tracing::warn!(error = %format_error_chain(&error), "could not check the WAL that is not replayed yet");
            return false;
        }
    };

    tracing::error!(
        %position,
        "a promotion would lose the commits after a corrupt WAL record, so this node restarts PostgreSQL and reports \
         only the WAL before it. Check this node's disk"
    );
    stop_postgres(database, guard, StopMode::Immediate { kill_after: HUNG_STOP_TIMEOUT }).await;
    true
}

/// Stops this standby's PostgreSQL, which the control loop then starts again.
pub(super) async fn stop_postgres(database: &LocalDatabase, guard: &GuardLink, mode: StopMode) {
    let stopped = match guard.client() {
        Ok(client) => client.stop(mode).await.map(drop),
        Err(error) => Err(error),
    };
    if let Err(error) = stopped {
        tracing::warn!(error = %format_error_chain(&error), "could not stop PostgreSQL, retrying");
    }
    database.invalidate_observations();
}

/// Ends the queries that block this standby's replay as soon as it revokes a generation, so that the backlog is replayed
/// while the next active node is chosen. Runs until the node stops.
pub(crate) async fn end_conflicts_after_revocations(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    loop {
        database.revocations.notified().await;
        if cluster.local_node.is_delayed() {
            continue;
        }
        // Without a backlog, a new connection would only compete with the promotion for the CPU.
        let observation = database.last_observation();
        if observation.live_facts().is_none_or(|live| live.in_recovery && live.replay_lsn < live.receive_lsn) {
            finish_replay(&database).await;
        }
    }
}

/// Waits a limited time for this standby's replay, and ends the queries that block it.
pub(super) async fn finish_replay(database: &LocalDatabase) {
    match switchover::finish_replay(&database.postgres, REPLAY_TIMEOUT).await {
        Ok(0) => {}
        Ok(_) => tracing::warn!("ended client sessions that blocked WAL replay, because the active role is moving"),
        Err(error) => tracing::debug!(error = %format_error_chain(&error), "WAL replay may still be blocked"),
    }
}

/// Stops this standby's PostgreSQL, when it is its turn, if replay has paused because settings are lower than on the
/// primary. The control loop then restarts it. Runs until the node stops.
pub(crate) async fn restart_standby_on_low_settings(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
) {
    let mut pause = RestartSchedule::default();
    loop {
        sleep_at_least(PAUSE_CHECK_INTERVAL).await;
        match &database.last_observation().facts {
            PostgresCondition::Live(live) if live.in_recovery => {}
            PostgresCondition::Live(_) => {
                pause = RestartSchedule::default();
                continue;
            }
            _ => continue,
        }
        let lacking = match required_settings::too_low_for_replay(&database.postgres, QUERY_TIMEOUT).await {
            Ok(lacking) if lacking.is_empty() => {
                pause = RestartSchedule::default();
                continue;
            }
            Ok(lacking) => lacking.join(", "),
            Err(error) => {
                tracing::debug!(error = %format_error_chain(&error), "could not check whether WAL replay is paused");
                continue;
            }
        };
        if cluster.store.state().goals.pause.is_some() {
            // During a cluster pause, PostgreSQL would stay stopped.
            continue;
        }
        let now = boot_now();
        if !pause.should_restart(
            now,
            OtherStandbys::observe(cluster.local_node.me, &cluster.store.state(), &cluster.heartbeats.view(), now),
        ) {
            continue;
        }
        if !database.settings.find_rejected_settings_uncached().await.is_empty() {
            // PostgreSQL would not start again, which is reported elsewhere.
            continue;
        }
        tracing::warn!(
            "WAL replay has paused, because this standby has lower values of {lacking} than the active node. \
             PostgreSQL is restarted here with the values of the active node. Set the same values on every node, on \
             the active one last"
        );
        // No role is at stake: PostgreSQL cannot be promoted in this state.
        stop_postgres(&database, &guard, StopMode::Fast { limit: STANDBY_STOP_TIMEOUT }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 500;

    fn boot_time_ms(ms: u64) -> BootTime {
        BootTime::from_millis(ms)
    }

    /// Returns the seconds, within ten minutes after its pause was detected, at which a standby with `others` would
    /// restart.
    fn restart_times(others: impl Fn(u64) -> OtherStandbys) -> Vec<u64> {
        let mut pause = RestartSchedule::default();
        let asks = (0..600).step_by(5);
        asks.filter(|second| pause.should_restart(boot_time_ms(1000 * (100 + second)), others(*second))).collect()
    }

    #[test]
    fn each_standby_has_a_slot_and_the_first_starts_immediately() {
        let firsts =
            |before, count| restart_times(|_| OtherStandbys { before, count, is_any_down: false })[..5].to_vec();
        assert_eq!(firsts(0, 0), [0, 5, 20, 25, 40], "the only one");
        assert_eq!(firsts(0, 1), [0, 5, 40, 45, 80]);
        assert_eq!(firsts(1, 1), [20, 25, 60, 65, 100]);
        assert_eq!(firsts(3, 3), [60, 65, 140, 145, 220]);
    }

    #[test]
    fn slot_is_skipped_while_another_standby_is_down_but_not_forever() {
        let away_until =
            |end: u64| restart_times(move |second| OtherStandbys { before: 1, count: 1, is_any_down: second < end })[0];
        assert_eq!(
            away_until(24),
            40,
            "20 s after the third was last seen away, so that two that wait for it do not begin together"
        );
        assert_eq!(away_until(30), 45);
        assert_eq!(away_until(u64::MAX), 105, "the first slot after the timeout");
    }

    #[test]
    fn the_time_of_an_earlier_pause_does_not_count() {
        let second = OtherStandbys { before: 1, count: 1, is_any_down: false };
        let mut pause = RestartSchedule::default();
        assert!(!pause.should_restart(boot_time_ms(0), second));
        assert!(pause.should_restart(boot_time_ms(20_000), second));
        pause = RestartSchedule::default();
        assert!(!pause.should_restart(boot_time_ms(25_000), second), "its turn comes after those before it once more");
        assert!(pause.should_restart(boot_time_ms(45_000), second));
    }

    /// Of standbys that pause together, no two are down at once, and all come back.
    ///
    /// Each checks at its own offset. A restart takes from half a second to more than a slot, and the active node
    /// reports the missing stream one step later. The last standby may already have been down for long when the others
    /// pause, and comes back paused.
    #[test]
    fn no_two_standbys_start_at_once() {
        for count in 2..=4_u32 {
            for start_ms in [STEP_MS, 3000, 12_000, 26_000] {
                for offsets in 0..5_u64.pow(count) {
                    for late_ms in [0, 14_000, 23_000, 61_000] {
                        simulate_restarts(count, start_ms, offsets, late_ms);
                    }
                }
            }
        }
    }

    fn simulate_restarts(count: u32, start_ms: u64, offsets: u64, late_ms: u64) {
        let mut pauses: Vec<RestartSchedule> = (0..count).map(|_| RestartSchedule::default()).collect();
        let mut begun_at: Vec<Option<u64>> = vec![None; count as usize];
        let told =
            format!("{count} standbys, starts of {start_ms} ms, offsets {offsets}, the last one away for {late_ms} ms");
        for now in (0..600_000).step_by(500) {
            for node in 0..count as usize {
                let offset = 1000 * (offsets / 5_u64.pow(node as u32) % 5);
                let is_late = |at: u64| at < late_ms;
                if now % 5000 != offset || begun_at[node].is_some() || node + 1 == count as usize && is_late(now) {
                    continue;
                }
                let starts = |at: u64| begun_at.iter().flatten().any(|begun| (*begun..begun + start_ms).contains(&at));
                let is_one_away = |at: u64| starts(at) || is_late(at);
                let is_one_told_away = now.checked_sub(STEP_MS).map_or(late_ms > 0, is_one_away);
                let others = OtherStandbys { before: node as u32, count: count - 1, is_any_down: is_one_told_away };
                if pauses[node].should_restart(boot_time_ms(now), others) {
                    assert!(!is_one_away(now), "two at once at {now} ms: {told}");
                    begun_at[node] = Some(now);
                }
            }
            if begun_at.iter().all(Option::is_some) {
                return;
            }
        }
        panic!("one never started: {told}");
    }
}
