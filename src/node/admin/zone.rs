//! Sets the zone of a node, at an operator's request or from the node's `zone` setting.
//!
//! Like the mode, the setting is applied when it is new or has changed, so that an operator's later change persists.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::gate::Gate;
use hasup_base::sys::fs::write_durably;
use hasup_base::types::{NodeId, ZoneName};
use hasup_ha::record::{Durability, EventKind};
use hasup_ha::zones::Zones;
use hasup_store::tables::{Command, ReplicatedState, releases};
use tokio::time::sleep;

use crate::cluster::errors::refusal_error;
use crate::cluster::zones::{require_two_zones, wait_until_commits_span_zones, zones_of};
use crate::cluster::{Cluster, find_member};

/// The file in the data directory with the `zone` setting that was last applied.
const APPLIED_ZONE_FILE: &str = "zone";
/// The delay before the setting is applied again. A refusal may end too, as when another node returns.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Sets the zone of the node `name` to `text`, or removes it if `text` is empty. Returns whether the zone has changed,
/// and a sentence on the result.
pub(super) async fn set_zone(cluster: &Cluster, name: &str, text: &str) -> Result<(bool, String), ApiError> {
    let zone = Some(text).filter(|text| !text.is_empty()).map(str::parse::<ZoneName>).transpose();
    let zone = zone.map_err(|error| ApiError::new(ErrorCode::BadRequest, format!("{error}. Nothing was changed")))?;

    let (has_changed, message) = store_zone(cluster, name, zone.as_ref()).await?;
    if cluster.store.state().options.durability == Durability::TwoZones {
        wait_until_commits_span_zones(cluster, has_changed).await?;
    }
    Ok((has_changed, message))
}

async fn store_zone(cluster: &Cluster, name: &str, zone: Option<&ZoneName>) -> Result<(bool, String), ApiError> {
    if !cluster.local_node.has_database {
        return Err(refusal_error("Zones apply only to a cluster with a database. Nothing was changed"));
    }

    let describe = |zone: Option<&ZoneName>| zone.map_or_else(|| "no zone".to_owned(), |zone| format!("zone {zone}"));
    let command = |state: &ReplicatedState| {
        if let Some(old) = releases::member_too_old_for(state, Gate::Zones) {
            return Err(refusal_error(format!(
                "{} runs hasup {}, which knows no zones. Nothing was changed. Upgrade all nodes first",
                old.name, old.version
            )));
        }

        let member = find_member(state, name)?;
        let mut zones = state.record::<Zones>()?.unwrap_or_default();
        // The zone of a member that a recovery excluded stays until it has rejoined and has a zone again.
        let may_rejoin = |node: &NodeId| state.left_behind.get(node).is_some_and(|left| left.name != member.name);
        zones.members.retain(|node, _| state.members.contains_key(node) || may_rejoin(node));
        zones.refused.retain(|node, _| state.members.contains_key(node));
        let before = match zone {
            Some(zone) => zones.members.insert(member.id, zone.clone()),
            None => zones.members.remove(&member.id),
        };

        // A node's first zone can only add a standby that confirms commits.
        let is_moved = before.is_some() && before.as_ref() != zone && member.capabilities().holds_data;
        if is_moved && state.options.durability == Durability::TwoZones {
            require_two_zones(cluster, state, &zones)?;
        }

        let done = format!("{name} is in {}", describe(zone));
        let fact = (before.as_ref() != zone).then(|| format!("{done}, before it was in {}", describe(before.as_ref())));
        let step = format!("the zone of {name} changes");
        let event = cluster.setting_change_event(EventKind::MemberChanged, fact.into_iter().collect(), step);
        Ok((Command::set_record(state, Some(&zones)), event, done))
    };
    cluster.write_if_changed(command).await
}

/// Gives this node the `zone` of its settings, unless that was applied before and the node still has a zone. Retries
/// until the cluster accepts it, and has the status report a refusal meanwhile.
pub(crate) async fn apply_configured_zone(cluster: Arc<Cluster>, zone: Option<ZoneName>) {
    let me = cluster.local_node.me;
    if zone.is_none() && !zones_of(&cluster.store.state()).refused.contains_key(&me) {
        return;
    }

    let mut has_warned = false;
    while let Err(error) = apply_setting(&cluster, zone.as_ref()).await {
        if error.code == ErrorCode::Refused && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("the setting `zone` has no effect yet: {error}");
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn apply_setting(cluster: &Cluster, zone: Option<&ZoneName>) -> Result<(), ApiError> {
    // A replica that is still catching up may lack the zone that an operator has set.
    let state = cluster.store.read().await?;
    let zones = zones_of(&state);
    let current = zones.of(cluster.local_node.me);
    let path = cluster.local_node.data_dir.join(APPLIED_ZONE_FILE);
    let was_applied =
        zone.is_some_and(|zone| std::fs::read_to_string(&path).is_ok_and(|text| text == zone.to_string()));
    let Some(zone) = zone.filter(|_| !was_applied || current.is_none()) else {
        return record_refusal(cluster, None).await;
    };

    // A node that rejoins keeps the file but gets a new id. An operator may have changed the zone under its former id.
    let name = &cluster.local_node.name;
    let former_id = state.left_behind.values().filter(|left| left.name == *name).map(|left| left.id).max();
    let former_zone = former_id.and_then(|id| zones.of(id)).filter(|_| was_applied);

    let stored = store_zone(cluster, name.as_str(), former_zone.or(Some(zone))).await;
    let is_refused = stored.as_ref().is_err_and(|error| error.code == ErrorCode::Refused) && current.is_some();
    if stored.is_ok() || is_refused {
        record_refusal(cluster, is_refused.then_some(zone)).await?;
    }
    stored?;

    let text = zone.to_string();
    let written = tokio::task::spawn_blocking(move || write_durably(&path, text.as_bytes(), 0o600)).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::warn!("could not record that the node's zone was applied; the next start applies it again");
    }
    Ok(())
}

/// Records the setting of this node that the cluster refuses, or that there is none.
async fn record_refusal(cluster: &Cluster, zone: Option<&ZoneName>) -> Result<(), ApiError> {
    let me = cluster.local_node.me;
    if zones_of(&cluster.store.state()).refused.get(&me) == zone {
        return Ok(());
    }

    let change = |zones: Option<Zones>| {
        let mut zones = zones.unwrap_or_default();
        zones.refused.remove(&me);
        zones.refused.extend(zone.map(|zone| (me, zone.clone())));
        Ok(Some(zones))
    };
    cluster.update_record(change, None).await
}
