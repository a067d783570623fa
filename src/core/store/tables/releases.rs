//! Applies the release gates to the members: which data may be written to the Raft log.

use hasup_base::codec::EncodingFormat;
use hasup_base::config::RaisableLimit;
use hasup_base::gate::Gate;
use hasup_ha::record::{ClusterOptions, ConsulNames, Durability, Member};

use super::command::CommandRejection;
use super::state::ReplicatedState;

/// The kinds in the ACL table for Consul's client agents, logins and prepared queries, each with its gate.
const GATED_KINDS: [(&str, Gate); 3] =
    [("agent-key", Gate::ClientAgents), ("auth-method", Gate::AuthMethods), ("query", Gate::PreparedQueries)];

/// Returns whether every member's release supports `gate`. An older release drops unknown fields from the records that
/// it stores, so a field must keep its default until all members support it.
pub fn all_members_support(state: &ReplicatedState, gate: Gate) -> bool {
    !state.members.is_empty() && state.members.values().all(|member| member.supports(gate))
}

/// Returns the newest encoding format that all members can read.
pub fn encoding_format(state: &ReplicatedState) -> EncodingFormat {
    if all_members_support(state, Gate::EncodingFormat2) { EncodingFormat::Two } else { EncodingFormat::One }
}

/// Returns the members whose release does not support `gate`.
pub fn members_too_old_for(state: &ReplicatedState, gate: Gate) -> Vec<&Member> {
    state.members.values().map(AsRef::as_ref).filter(|member| !member.supports(gate)).collect()
}

/// Returns the first of [`members_too_old_for`], for a refusal that names one member.
pub fn member_too_old_for(state: &ReplicatedState, gate: Gate) -> Option<&Member> {
    members_too_old_for(state, gate).first().copied()
}

/// Returns a member that would drop a part of `options`, which therefore must not be written.
pub fn member_too_old_for_options<'a>(state: &'a ReplicatedState, options: &ClusterOptions) -> Option<&'a Member> {
    state.members.values().map(AsRef::as_ref).find(|member| !can_read_options(member, options))
}

fn can_read_options(member: &Member, options: &ClusterOptions) -> bool {
    (options.consul == ConsulNames::default() || member.supports(Gate::ConsulNames))
        && (!options.admits_unlisted_servers || member.supports(Gate::UnlistedServers))
        && (options.cluster_name.is_none() || member.supports(Gate::ClusterName))
        && (options.durability != Durability::TwoZones || member.supports(Gate::Zones))
        && (options.max_read_lag.is_none() || member.supports(Gate::ReadLag))
}

/// The named records that an older member must not ignore. It would let the operator's CA open hasup's roles, or leave
/// the sessions of a disabled login open.
const DATABASE_SERVICE_RECORDS: [&str; 2] = ["postgres.tls", "postgres.roles"];

/// Fails if the state contains data that the release of `member` cannot read. Such a downgrade is not possible.
pub(super) fn check_member_can_read_state(state: &ReplicatedState, member: &Member) -> Result<(), CommandRejection> {
    let limits = [RaisableLimit::WAL_SENDERS, RaisableLimit::REPLICATION_SLOTS];
    let has_raised_limits = limits.iter().any(|limit| state.postgres.settings.contains_key(limit.name));
    let features = [
        (Gate::EncodingFormat2, encoding_format(state) == EncodingFormat::Two),
        (Gate::ClusterPostgresSettings, state.postgres.index > 0),
        (Gate::Transactions, state.catalog.indexes.any > 0),
        (Gate::Acls, !state.catalog.access.is_unused()),
        (Gate::Pause, state.goals.pause.is_some()),
        (Gate::Exclusions, !state.overruled.is_empty() || !state.shut_out.is_empty()),
        (Gate::IndexedRestore, state.table.restored_at() > 0),
        (Gate::NamedRecords, !state.records.is_empty()),
        (Gate::RaisedReplicationLimits, has_raised_limits),
        (
            Gate::Replicas,
            state.members.values().chain(state.left_behind.values()).any(|it| it.capabilities().is_replica()),
        ),
        (Gate::Sites, state.assignment.as_ref().is_some_and(|assignment| assignment.site.is_some())),
        (Gate::DatabaseService, DATABASE_SERVICE_RECORDS.iter().any(|name| state.records.contains_key(*name))),
    ];
    let kinds = GATED_KINDS.map(|(kind, gate)| (gate, state.catalog.access.all(kind).next().is_some()));

    let lacks_feature = features.into_iter().chain(kinds).any(|(gate, is_used)| is_used && !member.supports(gate));
    if lacks_feature || !can_read_options(member, &state.options) {
        return Err(CommandRejection::TooOld { name: member.name.clone(), version: member.version.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use hasup_base::config::ClusterPostgresConfig;
    use hasup_base::types::NodeId;
    use hasup_ha::pause::Pause;
    use hasup_ha::record::OperatorGoals;

    use super::*;
    use crate::tables::state::tests::{TestLog, add_member_command, new_member, unwrap_rejection};
    use crate::tables::{Command, CommandReply, NewMember, TransactionStep};

    #[test]
    fn consul_names_and_members_of_older_releases_exclude_each_other() {
        let mut log = TestLog::new();
        log.propose(add_member_command("n1", "n1:1"));
        let set_version = |log: &mut TestLog, version: &str| {
            let member = NewMember { version: version.to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
            log.propose(Command::ChangeMember { expected: log.state.members_index, member })
        };
        let consul = ConsulNames { datacenter: Some("east".to_owned()), domain: None };
        let named = ClusterOptions { consul, ..ClusterOptions::default() };
        set_version(&mut log, "0.12.0");
        assert!(member_too_old_for_options(&log.state, &named).is_some());
        assert!(member_too_old_for_options(&log.state, &ClusterOptions::default()).is_none());
        set_version(&mut log, "0.13.0");
        assert!(member_too_old_for_options(&log.state, &named).is_none());
        let renamed = ClusterOptions { cluster_name: Some("shop".to_owned()), ..ClusterOptions::default() };
        assert!(member_too_old_for_options(&log.state, &renamed).is_some());
        log.propose(Command::set_options(None, named));
        assert!(matches!(unwrap_rejection(set_version(&mut log, "0.12.0")), CommandRejection::TooOld { .. }));
    }

    #[test]
    fn member_cannot_return_to_a_release_without_agents_and_logins_while_they_are_in_use() {
        for (kind, _) in GATED_KINDS {
            let mut log = TestLog::new();
            log.propose(add_member_command("n1", "n1:1"));
            let set_version = |log: &mut TestLog, version: &str| {
                let member = NewMember { version: version.to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
                log.propose(Command::ChangeMember { expected: log.state.members_index, member })
            };
            let transact = |step| Command::Transact { steps: vec![step], reads: false };
            set_version(&mut log, "0.13.0");
            log.propose(transact(TransactionStep::PutAccess {
                kind: kind.into(),
                id: "a".into(),
                body: Default::default(),
            }));
            assert!(matches!(unwrap_rejection(set_version(&mut log, "0.12.0")), CommandRejection::TooOld { .. }));
            log.propose(transact(TransactionStep::RemoveAccess { kind: kind.into(), id: "a".into() }));
            assert!(matches!(set_version(&mut log, "0.12.0"), CommandReply::Applied { .. }), "{kind}");
        }
    }

    #[test]
    fn format_2_is_permanent_once_all_members_read_it() {
        let mut log = TestLog::new();
        assert_eq!(encoding_format(&log.state), EncodingFormat::One, "nobody is known yet");
        let member = |name: &str, id: u64, version: &str| {
            let new = NewMember { version: version.to_owned(), ..new_member(name, &format!("{name}:1")) };
            new.with_id(NodeId(id))
        };
        let mut formats = Vec::new();
        for name in ["n1", "n2"] {
            log.propose(add_member_command(name, &format!("{name}:1")));
        }
        let mut change = |id: u64, version: &str| {
            let member = member(&format!("n{id}"), id, version);
            let reply = log.propose(Command::ChangeMember { expected: log.state.members_index, member });
            formats.push(encoding_format(&log.state));
            reply
        };
        // Upgrade the members one by one, and downgrade the first one in between.
        for (id, version) in [(1, "0.3.0"), (1, "0.2.0"), (2, "0.10.0-rc1"), (1, "unknown"), (1, "0.3.0")] {
            assert!(matches!(change(id, version), CommandReply::Applied { .. }), "{version}");
        }
        let too_old = CommandRejection::TooOld { name: "n1".parse().unwrap(), version: "0.2.9".to_owned() };
        assert_eq!(unwrap_rejection(change(1, "0.2.9")), too_old);
        use EncodingFormat::{One, Two};
        assert_eq!(formats, [One, One, One, One, Two, Two]);
        assert!(
            matches!(unwrap_rejection(log.propose(add_member_command("n3", "c:1"))), CommandRejection::TooOld { .. }),
            "it runs 0.1.0"
        );
    }

    #[test]
    fn old_release_is_rejected_once_shared_settings_exist() {
        let mut log = TestLog::new();
        log.propose(add_member_command("n1", "n1:1"));
        let older = |log: &mut TestLog| {
            let member = NewMember { version: "0.3.0".to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
            log.propose(Command::ChangeMember { expected: log.state.members_index, member })
        };
        assert!(matches!(older(&mut log), CommandReply::Applied { .. }));
        let shared = ClusterPostgresConfig::default().with_hba_rule("host a b all md5", None).unwrap();
        assert!(matches!(
            log.propose(Command::SetSharedPostgres { expected: 0, shared }),
            CommandReply::Applied { .. }
        ));
        assert!(matches!(unwrap_rejection(older(&mut log)), CommandRejection::TooOld { .. }));
    }

    #[test]
    fn old_release_is_rejected_while_replication_limits_are_raised() {
        let mut log = TestLog::new();
        log.propose(add_member_command("n1", "n1:1"));
        let mut downgrade_with = |name: &str, value: &str| {
            let changes = [(name.to_owned(), Some(value.to_owned()))].into();
            let shared = ClusterPostgresConfig::default().with_settings(&changes).unwrap();
            let change = |log: &mut TestLog, version: &str| {
                let member = NewMember { version: version.to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
                log.propose(Command::ChangeMember { expected: log.state.members_index, member })
            };
            change(&mut log, "0.24.0");
            log.propose(Command::SetSharedPostgres { expected: log.state.postgres.index, shared });
            change(&mut log, "0.23.0")
        };
        for name in ["max_wal_senders", "max_replication_slots"] {
            assert!(matches!(unwrap_rejection(downgrade_with(name, "64")), CommandRejection::TooOld { .. }), "{name}");
        }
        assert!(matches!(downgrade_with("work_mem", "8MB"), CommandReply::Applied { .. }));
    }

    #[test]
    fn old_release_is_rejected_once_acls_exist() {
        let mut log = TestLog::new();
        log.propose(add_member_command("n1", "n1:1"));
        let change = |log: &mut TestLog, version: &str| {
            let member = NewMember { version: version.to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
            log.propose(Command::ChangeMember { expected: log.state.members_index, member })
        };
        change(&mut log, "0.8.0");
        assert!(!all_members_support(&log.state, Gate::Acls));
        change(&mut log, "0.9.0");
        assert!(all_members_support(&log.state, Gate::Acls));
        let steps = vec![TransactionStep::PutAccess { kind: "token".into(), id: "a".into(), body: "1".into() }];
        log.propose(Command::Transact { steps, reads: false });
        assert!(matches!(unwrap_rejection(change(&mut log, "0.8.0")), CommandRejection::TooOld { .. }));
    }

    #[test]
    fn release_without_pause_support_is_listed_and_rejected_during_pause() {
        let mut log = TestLog::new();
        let member =
            |version: &str| NewMember { version: version.to_owned(), ..new_member("n1", "n1:1") }.with_id(NodeId(1));
        log.propose(add_member_command("n1", "n1:1"));
        let change = |log: &mut TestLog, version| {
            log.propose(Command::ChangeMember { expected: log.state.members_index, member: member(version) })
        };
        change(&mut log, "0.8.0");
        assert_eq!(members_too_old_for(&log.state, Gate::Pause), [&member("0.8.0")]);
        change(&mut log, "0.9.0");
        assert!(members_too_old_for(&log.state, Gate::Pause).is_empty());
        let set = |log: &mut TestLog, pause| {
            log.propose(Command::set_goals(None, OperatorGoals { pause, ..OperatorGoals::default() }))
        };
        set(&mut log, Some(Pause { since: 1, by: NodeId(1), until: None }));
        assert!(matches!(unwrap_rejection(change(&mut log, "0.8.0")), CommandRejection::TooOld { .. }));
        set(&mut log, None);
        assert!(matches!(change(&mut log, "0.8.0"), CommandReply::Applied { .. }));
    }
}
