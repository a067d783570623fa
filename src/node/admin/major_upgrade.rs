//! `hasup postgres upgrade`: the requests that start, cancel, finish and roll back a major upgrade (L35).
//!
//! Each only writes the [record](MajorUpgrade). The Raft leader and the data nodes do the rest.

pub(crate) mod report;

use std::cmp::Reverse;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode, bad_request};
use hasup_api::major_upgrade::{
    DEFAULT_MAX_PAUSE, MAX_PAUSE_RANGE, MajorUpgradeBody, MajorUpgradePhase, MajorUpgradeRequest, MajorUpgradeStatus,
    UpgradeFinding,
};
use hasup_api::response::ApiResponse;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::operations::Operation;
use hasup_ha::operations::major_upgrade::{MajorUpgrade, UpgradeOrder};
use hasup_ha::readiness::Obstacle;
use hasup_ha::record::{Durability, Member};
use hasup_store::tables::releases::member_too_old_for;
use hasup_store::tables::restore_hold::is_on_hold;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{Instant, sleep};

use self::report::{ask_active_node, copy_obstacle, data_nodes, is_roll_back_pending, report};
use crate::backup::records::BackupSettings;
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::major_upgrade::{blocks_commits_after_loss, describe_upgrade, upgrade_event};
use crate::cluster::operations::{latest_upgrade, next_switch_id, require_admission, start_operation};
use crate::cluster::pause::require_not_paused;
use crate::cluster::zones::zones_of;
use crate::cluster::{Cluster, member_name};
use crate::database::LocalDatabase;

/// The time for which a request waits for the nodes to be ready. A standby may be just about to stream again.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// With fewer data nodes, holding one back would leave the new primary without a standby.
const DATA_NODES_FOR_WAY_BACK: usize = 3;
const REQUEST: Operation = Operation::MajorUpgrade { is_committed: false, held_back: None };
const NO_WAY_BACK: &str = "there would be no way back, as the cluster has fewer than three data nodes and no backups. \
    Run `hasup backup enable` first, or accept that with --no-way-back";

/// The means by which the operator can return to the former version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WayBack {
    Node(NodeId),
    Backup,
    /// The operator wants none.
    Waived,
    /// None is possible, and the operator has not accepted that.
    Missing,
}

impl WayBack {
    fn choose(
        data_nodes: &[&Member],
        source: NodeId,
        is_dispensable: impl Fn(NodeId) -> bool,
        has_backups: bool,
        is_waived: bool,
    ) -> Self {
        // The standby that is least likely to become active is missed least.
        let standbys = data_nodes.iter().filter(|member| member.id != source && is_dispensable(member.id));
        let standby = standbys.max_by_key(|member| (member.nofailover, Reverse(member.priority), member.id));

        match standby {
            _ if is_waived => Self::Waived,
            Some(member) if data_nodes.len() >= DATA_NODES_FOR_WAY_BACK => Self::Node(member.id),
            _ if has_backups => Self::Backup,
            _ => Self::Missing,
        }
    }

    fn node(self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(node),
            Self::Backup | Self::Waived | Self::Missing => None,
        }
    }
}

pub(super) async fn handle(cluster: &Cluster, database: &LocalDatabase, request: MajorUpgradeRequest) -> ApiResult {
    let respond = |status| Ok(ApiResponse::MajorUpgrade(Box::new(status)));
    let changed = match request {
        MajorUpgradeRequest::Status => false,
        MajorUpgradeRequest::Start(body) => return respond(start(cluster, database, &body).await?),
        MajorUpgradeRequest::Cancel => cancel(cluster).await?,
        MajorUpgradeRequest::Finish => finish(cluster).await?,
        MajorUpgradeRequest::RollBack => roll_back(cluster).await?,
    };
    respond(MajorUpgradeStatus { changed, ..report(cluster, database).await? })
}

/// Starts an upgrade or a check. Changes nothing if the same one is running, or the cluster already runs that version.
async fn start(
    cluster: &Cluster,
    database: &LocalDatabase,
    body: &MajorUpgradeBody,
) -> Result<MajorUpgradeStatus, ApiError> {
    let max_pause = body.max_pause_ms.map_or(DEFAULT_MAX_PAUSE, Duration::from_millis);
    if !MAX_PAUSE_RANGE.contains(&max_pause) {
        return Err(bad_request("the longest pause must be from 5 seconds to 10 minutes"));
    }

    let state = cluster.store.read().await?;
    if let Some(old) = member_too_old_for(&state, Gate::MajorUpgrade) {
        return Err(refusal_error(format!(
            "{} runs hasup {}, which cannot upgrade PostgreSQL. Nothing was done. Install hasup {} or later on all \
             members first",
            old.name,
            old.version,
            Gate::MajorUpgrade.release()
        )));
    }

    let mut changed = false;
    if !is_requested(&state, body)? {
        let from = ask_active_node(cluster, database, &state).await.map(|facts| facts.major);
        if from == Some(body.to) {
            return report_no_change(cluster, database, body.to).await;
        }

        match begin(cluster, body, from, max_pause).await {
            Ok(()) => changed = true,
            // The same request has arrived twice at once.
            Err(error) if error.code == ErrorCode::Refused && is_requested(&cluster.store.state(), body)? => {}
            Err(error) => return Err(error),
        }
    }

    let mut status = MajorUpgradeStatus { changed, ..report(cluster, database).await? };
    if let Some(check) = latest_upgrade(&cluster.store.state())?.filter(|it| it.order.is_check) {
        // The record of a check does not keep the way back.
        let way_back = choose_way_back(&state, check.order.source, body)?;
        let missing = UpgradeFinding { nodes: Vec::new(), text: NO_WAY_BACK.to_owned() };
        status.way_back = way_back.node().map(|node| member_name(node, &state));
        status.way_back_is_backup = way_back == WayBack::Backup;
        status.next_loss_blocks_commits = way_back.node().is_some() && blocks_commits_after_loss(&state);
        status.obstacles.extend((way_back == WayBack::Missing).then_some(missing));
    }
    Ok(status)
}

/// Returns whether the upgrade or check that `body` requests is running, or waits for `--finish`.
fn is_requested(state: &ReplicatedState, body: &MajorUpgradeBody) -> Result<bool, ApiError> {
    let running = latest_upgrade(state)?.filter(|it| it.operation().is_some());
    let Some(upgrade) = running.filter(|it| !it.is_rolled_back() && !is_roll_back_pending(it)) else {
        return Ok(false);
    };
    Ok(upgrade.order.to == body.to && (upgrade.order.is_check == body.check || upgrade.is_upgraded()))
}

/// Reports that the cluster runs the version `major`, with the upgrade that has led to it if that is the latest.
async fn report_no_change(
    cluster: &Cluster,
    database: &LocalDatabase,
    major: u32,
) -> Result<MajorUpgradeStatus, ApiError> {
    let status = report(cluster, database).await?;
    if status.is_running() {
        return Err(refusal_error(format!(
            "Nothing was done, because {}. `hasup postgres upgrade` shows its state",
            status.detail
        )));
    }
    if status.to == Some(major) && status.phase == Some(MajorUpgradePhase::Done) && !status.is_rolled_back {
        return Ok(status);
    }

    Ok(MajorUpgradeStatus {
        current: Some(major),
        from: Some(major),
        to: Some(major),
        phase: Some(MajorUpgradePhase::Done),
        detail: format!("the cluster already runs PostgreSQL {major}"),
        current_copies: status.current_copies,
        data_nodes: status.data_nodes,
        ..MajorUpgradeStatus::default()
    })
}

/// Writes the record of a new upgrade or check. `from` is the active node's version, if it has responded.
async fn begin(
    cluster: &Cluster,
    body: &MajorUpgradeBody,
    from: Option<u32>,
    max_pause: Duration,
) -> Result<(), ApiError> {
    let state = cluster.store.state();
    let to = body.to;
    if let Some(from) = from.filter(|from| *from > to) {
        let has_way_back = latest_upgrade(&state)?.is_some_and(|it| it.held_back().is_some() && it.order.from == to);
        let advice = match has_way_back {
            true => "To go back, run `hasup postgres upgrade --roll-back`".to_owned(),
            false => format!("Name a version above {from}"),
        };
        return Err(refusal_error(format!(
            "The cluster runs PostgreSQL {from}, so {to} is no upgrade. Nothing was done. {advice}"
        )));
    }

    require_admission(cluster, &state, REQUEST)?;
    let deadline = Instant::now() + READINESS_TIMEOUT;
    while require_ready_nodes(cluster, &cluster.store.state()).is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }

    let command = |state: &ReplicatedState| {
        let upgrade = new_record(cluster, state, body, from, max_pause)?;
        Ok(Command::set_record(state, Some(&upgrade)))
    };
    // A check changes nothing, so the history does not list it.
    let event = from.filter(|_| !body.check).map(|from| {
        let step = format!("an upgrade of PostgreSQL from {from} to {to} is prepared");
        upgrade_event(cluster, step, vec![requested_here(cluster)])
    });
    start_operation(cluster, REQUEST, event, command).await
}

/// Returns the first record of the upgrade that `body` requests, or the reason why it cannot start in `state`.
fn new_record(
    cluster: &Cluster,
    state: &ReplicatedState,
    body: &MajorUpgradeBody,
    from: Option<u32>,
    max_pause: Duration,
) -> Result<MajorUpgrade, ApiError> {
    require_not_paused(state)?;
    if is_on_hold(state) {
        return Err(refusal_error(
            "This cluster was restored from a backup, and is on hold. Nothing was done. Once the original cluster is \
             gone, run `hasup restore --confirm-original-gone`",
        ));
    }

    let not_serving = |why: &str| {
        refusal_error(format!("{why}. Nothing was done. Try again when `hasup status` shows that the cluster serves"))
    };
    let assignment = state.assignment.as_ref().filter(|assignment| assignment.opened);
    let assignment = assignment.ok_or_else(|| not_serving("No node accepts writes yet"))?;
    let system_identifier = state.identity.as_ref().and_then(|identity| identity.system_identifier);
    let system_identifier =
        system_identifier.ok_or_else(|| not_serving("The cluster has not recorded its database's identifier yet"))?;
    require_ready_nodes(cluster, state)?;
    let from = from.ok_or_else(|| not_serving("The active node has not reported its version of PostgreSQL"))?;

    let way_back = choose_way_back(state, assignment.node, body)?;
    if way_back == WayBack::Missing && !body.check {
        return Err(refusal_error(format!("Nothing was done, because {NO_WAY_BACK}")));
    }

    let order = UpgradeOrder {
        from,
        to: body.to,
        is_check: body.check,
        max_pause,
        needs_backup: way_back == WayBack::Backup,
        trusts_owners: body.trust_owners,
        source: assignment.node,
        promoted: assignment.promoted,
        system_identifier,
    };
    let nodes: Vec<NodeId> = data_nodes(state).iter().map(|member| member.id).collect();
    Ok(MajorUpgrade::begin(latest_upgrade(state)?.as_ref(), next_switch_id(state)?, order, &nodes, way_back.node()))
}

fn choose_way_back(state: &ReplicatedState, source: NodeId, body: &MajorUpgradeBody) -> Result<WayBack, ApiError> {
    let has_backups = BackupSettings::enabled_in(state)?.is_some();
    let (nodes, zones) = (data_nodes(state), zones_of(state));
    // With `two_zones`, the converted nodes must be able to commit without the one that is held back.
    let is_dispensable = |node| {
        let others = nodes.iter().map(|member| member.id).filter(|other| *other != node);
        state.options.durability != Durability::TwoZones || zones.span_two(others)
    };
    Ok(WayBack::choose(&nodes, source, is_dispensable, has_backups, body.no_way_back))
}

/// Fails unless every data node has a current copy of the database, and can be reached.
fn require_ready_nodes(cluster: &Cluster, state: &ReplicatedState) -> Result<(), ApiError> {
    for Member { id, name, .. } in data_nodes(state) {
        let blocked_port = || cluster.readiness_of(*id).obstacles().find(|it| *it == Obstacle::PeerPortBlocked);
        let Some(obstacle) = copy_obstacle(cluster, *id).or_else(blocked_port) else { continue };

        let advice = match obstacle {
            Obstacle::Unreachable => format!("Start hasup there, or run `hasup nodes remove {name}` if it is lost"),
            Obstacle::DataIncomplete | Obstacle::NotStreaming | Obstacle::NotRunning => {
                "Try again when `hasup status` shows it as a standby that has caught up".to_owned()
            }
            Obstacle::PeerPortBlocked | Obstacle::Reported(_) => format!("`hasup check` on {name} names the remedy"),
        };
        return Err(refusal_error(format!(
            "{name} {}, and an upgrade needs every data node. Nothing was done. {advice}",
            obstacle.phrase()
        )));
    }
    Ok(())
}

fn requested_here(cluster: &Cluster) -> String {
    format!("an operator requested it on {}", cluster.local_node.name)
}

/// Replaces the record by the one that `change` returns, and adds its step to the history. Returns whether there was one.
async fn update(
    cluster: &Cluster,
    change: impl Fn(&ReplicatedState, &MajorUpgrade) -> Result<Option<(MajorUpgrade, String)>, ApiError>,
) -> Result<bool, ApiError> {
    // A refusal must not rest on an outdated replica.
    cluster.store.read().await?;

    let write = |state: &ReplicatedState| {
        let Some(upgrade) = latest_upgrade(state)? else {
            return Err(refusal_error("No upgrade of PostgreSQL was ever requested. Nothing was done"));
        };
        Ok(match change(state, &upgrade)? {
            Some((next, step)) => {
                let event = upgrade_event(cluster, step, vec![requested_here(cluster)]);
                (Command::set_record(state, Some(&next)), Some(event), ())
            }
            None => (Command::set_record(state, Some(&upgrade)), None, ()),
        })
    };
    Ok(cluster.write_if_changed(write).await?.0)
}

async fn cancel(cluster: &Cluster) -> Result<bool, ApiError> {
    if latest_upgrade(&*cluster.store.read().await?)?.is_none() {
        return Ok(false);
    }

    update(cluster, |state, upgrade| {
        if upgrade.is_uncommitted() {
            let aborted = upgrade.aborted(format!("an operator cancelled it on {}", cluster.local_node.name));
            let step = describe_upgrade(&aborted, state);
            return Ok(Some((aborted, step)));
        }
        if upgrade.operation().is_none() && !upgrade.is_upgraded() {
            return Ok(None);
        }

        let advice = match upgrade.held_back() {
            Some(_) => "`hasup postgres upgrade --roll-back` goes back, and discards the writes since",
            None => "`hasup postgres upgrade` shows its state",
        };
        Err(refusal_error(format!("The upgrade is committed, so it cannot be cancelled. Nothing was done. {advice}")))
    })
    .await
}

async fn finish(cluster: &Cluster) -> Result<bool, ApiError> {
    update(cluster, |state, upgrade| {
        let Some(node) = upgrade.held_back() else {
            // A later check replaces the record of a finished upgrade.
            let has_upgraded = upgrade.committed.as_ref().is_some_and(|it| !it.is_roll_back);
            if upgrade.is_upgraded() || (has_upgraded && upgrade.order.is_check) {
                return Ok(None);
            }
            let detail = describe_upgrade(upgrade, state);
            return Err(refusal_error(format!("There is nothing to finish: {detail}. Nothing was done")));
        };

        let UpgradeOrder { from, to, .. } = upgrade.order;
        let finished = upgrade.finished().ok_or_else(|| {
            refusal_error(format!(
                "No node has started PostgreSQL {to} yet, so the way back is still needed. Nothing was done. `hasup \
                 status` shows what the cluster waits for"
            ))
        })?;
        let name = member_name(node, state);
        let step = format!("the upgrade to PostgreSQL {to} is finished, and {name} replaces its database of {from}");
        Ok(Some((finished, step)))
    })
    .await
}

async fn roll_back(cluster: &Cluster) -> Result<bool, ApiError> {
    update(cluster, |state, upgrade| {
        if upgrade.is_rolled_back() || is_roll_back_pending(upgrade) {
            return Ok(None);
        }
        let Some((node, next)) = upgrade.held_back().zip(upgrade.with_roll_back(next_switch_id(state)?)) else {
            let advice = match upgrade.is_uncommitted() {
                true => "`hasup postgres upgrade --cancel` ends the upgrade, which is not committed yet",
                false => "`hasup manual upgrade-postgres` describes the way back through a backup",
            };
            return Err(refusal_error(format!("No node is held back on a former version. Nothing was done. {advice}")));
        };
        require_not_paused(state)?;

        // A fault of the database is no reason to refuse: the node verifies it again, and it may have been repaired.
        let name = member_name(node, state);
        if cluster.current_heartbeat_report(node).is_none() {
            return Err(refusal_error(format!(
                "{name} is unreachable, and only it has the database of PostgreSQL {}. Nothing was done. Start hasup there",
                upgrade.order.from
            )));
        }
        let step = format!("a roll-back to PostgreSQL {} is prepared on {name}", upgrade.order.from);
        Ok(Some((next, step)))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::member;

    #[test]
    fn way_back_is_the_least_useful_standby_or_else_a_backup() {
        let data_node = |id, priority, nofailover| Member { priority, ..member(id, nofailover) };
        let source = data_node(1, 1, false);
        let low = data_node(2, 10, false);
        let high = data_node(3, 90, false);
        let marked = data_node(4, 99, true);

        let rows: [(&[&Member], bool, bool, WayBack); 7] = [
            (&[&source, &low, &high], true, false, WayBack::Node(low.id)),
            (&[&source, &low, &high, &marked], false, false, WayBack::Node(marked.id)),
            (&[&source, &low, &high], true, true, WayBack::Waived),
            (&[&source, &low], true, false, WayBack::Backup),
            (&[&source, &low], true, true, WayBack::Waived),
            (&[&source, &low], false, false, WayBack::Missing),
            (&[&source], false, false, WayBack::Missing),
        ];
        for (nodes, has_backups, is_waived, expected) in rows {
            assert_eq!(WayBack::choose(nodes, source.id, |_| true, has_backups, is_waived), expected);
        }

        let choice = WayBack::choose(&[&source, &low, &high], source.id, |node| node != low.id, false, false);
        assert_eq!(choice, WayBack::Node(high.id), "commits need the other standby");
    }
}
