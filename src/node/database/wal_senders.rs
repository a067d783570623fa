//! Keeps other consumers of WAL from taking the WAL senders that the other members need on this node.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::config::RaisableLimit;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{Generation, NodeId};
use hasup_ha::state::NodeState;
use hasup_postgres::observe::ReplicationStatus;
use hasup_postgres::slots::capacity;
use tokio::time::{Instant, sleep};

use super::{LocalDatabase, SHORT_QUERY_TIMEOUT, parse_application_name};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::operations::held_back_node;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while consumers compete for the freed WAL senders. It is well below the 100 ms after which a standby
/// tries again, so that it finds one even if they reconnect at once.
const CONTESTED_INTERVAL: Duration = Duration::from_millis(20);
/// The time after a disconnection for which the WAL senders count as contested.
const CONTESTED_DURATION: Duration = Duration::from_secs(3);
/// A base backup uses one WAL sender for the files and one for the WAL.
const BASE_BACKUP_SENDERS: u64 = 2;
/// The time for which senders are freed for members that have begun to wait. A member that has not connected by then
/// waits for something else, such as a missing library.
const FIRST_OFFER_DURATION: Duration = Duration::from_secs(10);
/// After that, senders are freed for the first `REPEATED_OFFER_DURATION` of each `REPEATED_OFFER_INTERVAL`. A base backup
/// tries again every one or two seconds.
const REPEATED_OFFER_DURATION: Duration = Duration::from_secs(6);
const REPEATED_OFFER_INTERVAL: Duration = Duration::from_secs(30);
/// The additional senders that a repeated offer keeps free. A consumer holds a sender while it logs in, but cannot be seen
/// or disconnected until then. On a busy machine, such consumers can take all senders that the first offer frees.
const REPEATED_OFFER_EXTRA_SENDERS: u64 = 6;

/// A member that does not stream. A change in any field may mean that it is now ready to connect.
#[derive(Debug, PartialEq, Eq)]
struct WaitingMember {
    node: NodeId,
    state: NodeState,
    generation: Generation,
    knows_position: bool,
    senders: u64,
}

/// Returns whether to free senders for members that have been waiting, unchanged, for `waited`.
fn is_offer_open(waited: Duration) -> bool {
    waited < FIRST_OFFER_DURATION
        || waited.as_millis() % REPEATED_OFFER_INTERVAL.as_millis() < REPEATED_OFFER_DURATION.as_millis()
}

/// Frees WAL senders whenever another member waits for one. Runs until the node stops.
pub(crate) async fn keep_wal_senders_for_members(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let mut contested_until = Instant::now();
    let mut waiting = Vec::new();
    // The time of the first disconnection for the members in `waiting`.
    let mut first_offer_at: Option<Instant> = None;
    loop {
        let is_contested = Instant::now() < contested_until;
        if is_contested {
            sleep(CONTESTED_INTERVAL).await;
        } else {
            sleep_at_least(CHECK_INTERVAL).await;
        }

        let observation = database.last_observation();
        let Some(live) = observation.live_facts() else { continue };
        let now_waiting = waiting_members(&cluster, live);
        if now_waiting != waiting {
            waiting = now_waiting;
            first_offer_at = None;
        }

        let needed: u64 = waiting.iter().map(|member| member.senders).sum();
        let has_room = live.senders.len() as u64 + needed <= RaisableLimit::WAL_SENDERS.minimum / 2;
        let is_offered = first_offer_at.is_none_or(|at| is_offer_open(at.elapsed()));
        if needed == 0 || !is_offered || has_room && !is_contested {
            continue;
        }

        let is_repeated = first_offer_at.is_some_and(|at| at.elapsed() >= FIRST_OFFER_DURATION);
        let needed = needed + if is_repeated { REPEATED_OFFER_EXTRA_SENDERS } else { 0 };
        match capacity::free_wal_senders(&database.postgres, needed, SHORT_QUERY_TIMEOUT).await {
            Ok(None) => {}
            Ok(Some(limit)) => {
                if !is_contested {
                    tracing::warn!(limit, "all WAL senders are in use; disconnecting other consumers for a standby");
                }
                first_offer_at.get_or_insert_with(Instant::now);
                contested_until = Instant::now() + CONTESTED_DURATION;
                database.warnings.record_wal_sender_shortage(limit);
            }
            Err(error) => tracing::debug!(error = %format_error_chain(&error), "could not check for free WAL senders"),
        }
    }
}

/// Returns the running members that do not stream, with the number of WAL senders that each may need on this node.
fn waiting_members(cluster: &Cluster, live: &ReplicationStatus) -> Vec<WaitingMember> {
    let state = cluster.store.state();
    let active = state.assignment.as_ref().map(|record| record.value.node);
    let primary = active.and_then(|node| cluster.current_heartbeat_report(node)?.active).filter(|it| it.is_primary);

    let excluded = [Some(cluster.local_node.me), held_back_node(&state)];
    let mut waiting = Vec::new();
    for member in state.members.values().filter(|it| it.capabilities().holds_data && !excluded.contains(&Some(it.id))) {
        let Some(report) = cluster.current_heartbeat_report(member.id) else { continue };
        let mut connected = live.senders.iter().filter_map(|sender| parse_application_name(&sender.application_name));
        let mut streaming = primary.iter().filter(|_| live.in_recovery).flat_map(|primary| &primary.streaming);
        if connected.any(|it| it.node == member.id) || streaming.any(|it| it.node == member.id) {
            continue;
        }
        let senders = match report.data.is_some_and(|data| data.is_intact) {
            false => BASE_BACKUP_SENDERS,
            // A standby serves another standby only while there is no primary, for a WAL fetch (L12).
            true => u64::from(!live.in_recovery || primary.is_none()),
        };
        let knows_position = report.data.is_some_and(|data| data.position.is_some());
        waiting.push(WaitingMember {
            node: member.id,
            state: report.state,
            generation: report.record,
            knows_position,
            senders,
        });
    }
    waiting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_does_not_connect_disturbs_the_consumers_only_briefly() {
        let open: Vec<u64> = (0..70).filter(|second| is_offer_open(Duration::from_secs(*second))).collect();
        assert_eq!(open, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 30, 31, 32, 33, 34, 35, 60, 61, 62, 63, 64, 65]);
    }
}
