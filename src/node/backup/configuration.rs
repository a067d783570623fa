//! The cluster's configuration apart from its options, PostgreSQL's settings and the receivers: the part that a restored
//! cluster gets back, and sentences that name the rest.
//!
//! The rest belongs to the original's machines, or would let them into the new cluster.

use hasup_backup::keys::FurtherConfiguration;
use hasup_ha::operations::update::UpdateRecord;
use hasup_ha::record::Durability;
use hasup_ha::zones::Zones;
use hasup_store::tables::{ReplicatedState, UnreadableRecord, agent_cluster};

use super::records::BackupSettings;
use crate::cluster::member_name;
use crate::cluster::peer_service::FIRST_NODE_PRIORITY;
use crate::cluster::zones::zones_of;
use crate::database::roles_record::RolesRecord;
use crate::links::pool::records::PoolSettings;

/// Returns the indexes of the last changes to the records that [`read`] uses.
pub(super) fn change_indexes(state: &ReplicatedState) -> [u64; 7] {
    [
        state.record_index::<PoolSettings>(),
        state.record_index::<BackupSettings>(),
        state.record_index::<UpdateRecord>(),
        state.record_index::<RolesRecord>(),
        state.record_index::<Zones>(),
        state.members_index,
        state.goals.index,
    ]
}

/// Reads the configuration for a backup. `admits_agents` says whether Consul client agents may attach.
pub(super) fn read(state: &ReplicatedState, admits_agents: bool) -> FurtherConfiguration {
    let mut not_restored = describe_members(state);
    // An unreadable record must not keep the keys from being backed up.
    let mut name_unreadable = |error: UnreadableRecord| not_restored.push(format!("an unreadable record: {error}"));
    let pool = state.record::<PoolSettings>().map_err(&mut name_unreadable).ok().flatten();
    let backups = state.record::<BackupSettings>().map_err(&mut name_unreadable).ok().flatten();
    let updates = state.record::<UpdateRecord>().map_err(&mut name_unreadable).ok().flatten();
    let roles = state.record::<RolesRecord>().map_err(&mut name_unreadable).ok().flatten();
    if let Err(error) = state.record::<Zones>() {
        name_unreadable(error);
    }

    if roles.as_ref().is_some_and(|roles| !roles.logins.is_empty()) {
        let text =
            "the password files of roles: the passwords of that time work, and `hasup password --user ROLE` sets one";
        not_restored.push(text.to_owned());
    }
    let updated = updates.iter().flat_map(|record| &record.enabled).filter(|node| state.members.contains_key(*node));
    let updated: Vec<_> = updated.map(|node| member_name(*node, state)).collect();
    if !updated.is_empty() {
        let names = updated.join(", ");
        not_restored.push(format!("system updates took turns on {names}: run `hasup updates enable` on each node"));
    }
    if state.goals.pause.is_some() {
        not_restored.push("the original was paused: `hasup pause`".to_owned());
    }
    if state.goals.planned.is_some() {
        not_restored.push("a switchover was scheduled: see `hasup switchover --help`".to_owned());
    }
    if agent_cluster::is_agent_cluster(state) {
        let text = "the original was a cluster of `hasup agent`: its gossip keys, its CA for auto_encrypt and its agents' \
                    files. See `hasup manual consul-cluster` to form such a cluster again";
        not_restored.push(text.to_owned());
    } else if admits_agents {
        let text = "Consul client agents could attach: run `hasup agents enable`, and give them the new key";
        not_restored.push(text.to_owned());
    }

    FurtherConfiguration {
        pool: pool.and_then(|settings| serde_json::to_value(settings).ok()),
        backup_policy: backups.map(|settings| settings.policy),
        roles: roles.and_then(|roles| serde_json::to_value(roles.for_backup()).ok()),
        not_restored,
    }
}

/// Names the witnesses, the zones, and the marks that nodes would not get by joining in the same order.
fn describe_members(state: &ReplicatedState) -> Vec<String> {
    let mut lines = Vec::new();
    let zones = zones_of(state);
    for (member, default_priority) in state.members.values().zip((0..=FIRST_NODE_PRIORITY).rev()) {
        let name = &member.name;
        if member.capabilities().is_delayed() {
            lines.push(format!("{name} was a delayed replica: join it with `--delay DURATION`"));
        } else if member.capabilities().is_replica() {
            lines.push(format!("{name} was a replica: join it with `--replica`"));
        } else if !member.capabilities().holds_data {
            lines.push(format!("{name} was a witness: join it with `--mode witness`"));
        } else if member.nofailover || member.priority != default_priority {
            let marks = format!("priority={} nofailover={}", member.priority, member.nofailover);
            lines.push(format!("the marks of {name}: `hasup nodes set {name} {marks}`"));
        }
        lines.extend(
            zones.of(member.id).map(|zone| format!("the zone of {name}: `hasup nodes set {name} zone={zone}`")),
        );
    }
    if state.options.durability == Durability::TwoZones {
        lines.push("the durability, which one node cannot keep: `hasup options set durability=two_zones`".to_owned());
    }
    lines
}
