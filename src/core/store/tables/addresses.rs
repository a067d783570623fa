//! The history of the cluster's PostgreSQL addresses. Connection strings outlive the nodes that they name, and only an
//! operator can update them.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_ha::record::Member;
use serde::{Deserialize, Serialize};

use super::releases;
use super::state::ReplicatedState;

/// The number of address changes that are kept.
const ADDRESS_CHANGES_KEPT: usize = 50;
/// How long after an address change operators are warned about outdated connection strings. The warning has to expire,
/// because operators cannot report that they have updated their clients.
const WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);
/// The time for which an address list must have been current before clients are assumed to use it. During cluster setup
/// it changes every few seconds.
const MIN_STABLE_PERIOD: Duration = Duration::from_secs(3600);

/// The PostgreSQL addresses that connection strings contained during an earlier period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerAddresses {
    /// The `host:port` of each server. Empty before the cluster existed.
    pub addresses: Vec<String>,
    /// The start of the period, in milliseconds since the Unix epoch, or 0 if unknown.
    pub since_ms: u64,
    /// The end of the period, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

/// Returns the `host:port` of every PostgreSQL server that is advertised to clients.
pub fn client_addresses(state: &ReplicatedState) -> Vec<String> {
    // A member whose address was taken over by another has no address.
    let is_told = |member: &&Arc<Member>| {
        member.runs_postgres() && member.capabilities().holds_data && !member.postgres_host.is_empty()
    };
    let data = state.members.values().filter(is_told);
    data.map(|member| format!("{}:{}", member.postgres_host, member.postgres_port)).collect()
}

/// Records `before` as a former list of client addresses if it differs from the current one.
pub(super) fn record_change(state: &mut ReplicatedState, before: Vec<String>) {
    if before == client_addresses(state) || !releases::all_members_support(state, Gate::AddressHistory) {
        return;
    }
    let since_ms = state.former_addresses.back().map_or(0, |last| last.until_ms);
    state.former_addresses.push_back(FormerAddresses { addresses: before, since_ms, until_ms: state.clock_ms });
    while state.former_addresses.len() > ADDRESS_CHANGES_KEPT {
        state.former_addresses.pop_front();
    }
}

/// Returns the newest former address list that was replaced within the last week and with which clients cannot write,
/// because it lacks the active node or contains no current member.
pub fn outdated_client_addresses(state: &ReplicatedState, now_ms: u64) -> Option<&FormerAddresses> {
    let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let present = client_addresses(state);
    let active = state.assignment.as_ref().and_then(|record| state.members.get(&record.node));
    let active = active.map(|member| format!("{}:{}", member.postgres_host, member.postgres_port));
    state.former_addresses.iter().rev().find(|former| {
        let knows_nobody = !former.addresses.iter().any(|address| present.contains(address));
        let has_stood = former.until_ms.saturating_sub(former.since_ms) >= millis(MIN_STABLE_PERIOD);
        let lacks_active = active.as_ref().is_some_and(|active| !former.addresses.contains(active));
        let is_lost = knows_nobody || has_stood && lacks_active;
        !former.addresses.is_empty() && is_lost && now_ms.saturating_sub(former.until_ms) < millis(WARNING_PERIOD)
    })
}

#[cfg(test)]
mod tests {
    use hasup_base::types::NodeId;

    use super::outdated_client_addresses;
    use crate::tables::state::tests::{TestLog, new_member, test_assignment};
    use crate::tables::{Command, NewMember, Proposal};

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn outdated_connection_string_is_reported_for_a_week() {
        let mut log = TestLog::new();
        let mut at = |hour: u64, command: Command| {
            let id = u128::from(log.index) + 1;
            log.apply(Proposal::new(id, hour * HOUR_MS, command));
            let lost = |hour: u64| {
                outdated_client_addresses(&log.state, hour * HOUR_MS).map(|former| former.addresses.join(" "))
            };
            (lost(hour), lost(hour + 7 * 24))
        };
        let add = |id: u64| {
            let member = new_member(&format!("n{id}"), &format!("a{id}:7400"));
            let member = NewMember { postgres_host: format!("h{id}"), version: "0.4.0".into(), ..member };
            Command::AddMember { member, token: None }
        };
        let remove = |id| Command::RemoveMember { id: NodeId(id) };
        let activate = |expected, generation, node| {
            let mut assignment = test_assignment(generation, node);
            (assignment.voter_sets, assignment.commit_sets) = (Vec::new(), Vec::new());
            Command::SetAssignment { expected, assignment }
        };
        for id in 1..=3 {
            assert_eq!(at(100, add(id)), (None, None));
        }
        assert_eq!(at(100, activate(0, 1, 1)), (None, None));
        // Replace two machines.
        for command in [remove(2), add(4), remove(3), add(5)] {
            assert_eq!(at(200, command), (None, None));
        }
        let first = Some("h1:5432 h2:5432 h3:5432".to_owned());
        assert_eq!(at(201, activate(4, 2, 4)), (first, None), "the only remaining address is not the active node");
        assert_eq!(at(201, activate(9, 3, 1)), (None, None));
        at(202, activate(10, 4, 5));
        assert_eq!(at(202, remove(1)).0.as_deref(), Some("h1:5432 h3:5432"), "this list contains no current member");
    }
}
