//! `hasup nodes hold`, `advance` and `resume`: the operator's orders to a delayed replica.

use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::replica::ReplayOrder;
use hasup_api::response::ActionResponse;
use hasup_backup::catalog::format_utc;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::Lsn;
use hasup_postgres::replay_delay::{ReplayPoint, ReplayRest};
use hasup_postgres::wal::stop_preview::{StopPreview, continue_preview, preview_stop};
use tokio::time::{Instant, sleep};

use super::database_view::ask_peer_within;
use crate::cluster::Cluster;
use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::notice::PeerNotice;
use crate::cluster::replicas::find_delayed_replica;
use crate::database::LocalDatabase;
use crate::database::delay::stays_behind;

/// The time for which an order waits for its effect. It stays in force after that.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(45);
const TRANSIT_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which an advance waits for a commit after its target. The active node commits several times within it.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(25);
const PREVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// Gives `order` to the delayed replica `name`.
pub(super) async fn give_order(
    cluster: &Cluster,
    database: &LocalDatabase,
    name: &str,
    order: ReplayOrder,
) -> ApiResult {
    let node = find_delayed_replica(&cluster.store.state(), name)?;
    let (changed, message) = if node == cluster.local_node.me {
        follow_order(cluster, database, order).await?
    } else {
        ask_peer_within(cluster, node, &PeerNotice::Replay(order), EFFECT_TIMEOUT + TRANSIT_TIME).await?
    };
    Ok(ActionResponse::outcome(changed, message))
}

/// Carries out `order` on this node. Returns whether that has changed anything, and the message for the operator.
pub(super) async fn follow_order(
    cluster: &Cluster,
    database: &LocalDatabase,
    order: ReplayOrder,
) -> Result<(bool, String), ApiError> {
    let deadline = Instant::now() + EFFECT_TIMEOUT;
    let (name, delay) = (cluster.local_node.name.as_str(), &database.delay);
    let before = delay.order(cluster).ok_or_else(|| {
        refusal_error(format!("{name} has no complete copy of the database yet. Nothing was changed"))
    })?;
    delay.record_request(order);
    let is_held = delay.observe().await.is_some_and(|point| delay.is_held_at(cluster, &point));
    let order = if order == ReplayOrder::Hold && is_held { before } else { order };

    if order != before {
        require_possible(cluster, delay.time_ms(), before, order)?;
        if let ReplayOrder::AdvanceTo(until_ms) = order {
            require_no_pending_drop(cluster, database, until_ms).await?;
            // The check may have taken seconds.
            delay.observe().await;
            if !delay.is_latest_request(order) {
                return Err(replaced_error(name));
            }
            require_possible(cluster, delay.time_ms(), before, order)?;
        }
        delay.set_order(cluster, order).map_err(|error| {
            let why = format_error_chain(&error);
            ApiError::new(ErrorCode::Unknown, format!("{name} may not follow this order: {why}. Run the command again"))
        })?;
        tracing::info!(?order, "an operator has changed the replay of this delayed replica");
    }

    loop {
        let point = delay.observe().await;
        let current = delay.order(cluster);
        let is_completed_advance = current == Some(ReplayOrder::Hold)
            && matches!(order, ReplayOrder::AdvanceTo(until_ms) if delay.has_advanced_to(until_ms));
        match &point {
            _ if current != Some(order) && !is_completed_advance => return Err(replaced_error(name)),
            Some(point) if order == ReplayOrder::Resume && point.has_target(None) => {
                return Ok((order != before, format!("{name} replays commits after its delay")));
            }
            Some(point) if delay.is_held_at(cluster, point) => {
                return Ok((order != before, describe_hold(name, order, point)));
            }
            _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            _ => {
                let state = if point.is_some() { "is still replaying" } else { "does not accept connections yet" };
                let text = format!("{name} keeps the order, but {state}. `hasup status` shows when it is held");
                return Err(ApiError::new(ErrorCode::Unknown, text));
            }
        }
    }
}

fn replaced_error(name: &str) -> ApiError {
    ApiError::new(ErrorCode::Conflict, format!("Another order to {name} has replaced this one"))
}

/// Refuses a change from the order `before` to `order` on a replica whose data are as of `data_time_ms`.
fn require_possible(
    cluster: &Cluster,
    data_time_ms: Option<u64>,
    before: ReplayOrder,
    order: ReplayOrder,
) -> Result<(), ApiError> {
    let name = &cluster.local_node.name;
    let needs_restart = [before, order].iter().any(|order| matches!(order, ReplayOrder::AdvanceTo(_)));
    let why = match (order, data_time_ms) {
        (ReplayOrder::AdvanceTo(until_ms), Some(data_ms)) if until_ms < data_ms => format!(
            "{name} already has the commits up to {}, and cannot go back. Nothing was changed. `hasup restore --at` \
             reaches earlier times from the backups",
            format_utc(data_ms)
        ),
        (ReplayOrder::AdvanceTo(until_ms), _) if Duration::from_millis(until_ms) > wall_now() + TRANSIT_TIME => {
            format!("That time is in the future on {name}. Nothing was changed")
        }
        _ if needs_restart && cluster.store.state().goals.pause.is_some() => format!(
            "This restarts PostgreSQL on {name}, which stays stopped while the cluster is paused. Nothing was changed. \
             Run `hasup resume` first"
        ),
        _ => return Ok(()),
    };
    Err(refusal_error(why))
}

/// Refuses an advance that would delete a database or tablespace whose drop it does not commit, or of which that is
/// unknown.
async fn require_no_pending_drop(cluster: &Cluster, database: &LocalDatabase, until_ms: u64) -> Result<(), ApiError> {
    let name = cluster.local_node.name.as_str();
    let deadline = Instant::now() + PREVIEW_TIMEOUT;
    loop {
        let local = preview_stop(&database.postgres, until_ms).await.map_err(|error| {
            refusal_error(format!(
                "{name} could not check its WAL: {}. Nothing was changed",
                format_error_chain(&error)
            ))
        })?;
        let has_all_wal = local.is_reached || stays_behind(cluster);
        let preview = if has_all_wal { Ok(local) } else { preview_on_active_node(cluster, local, until_ms).await };

        match preview {
            Ok(preview) if preview.has_pending_drop => {
                return Err(refusal_error(describe_pending_drop(name, has_all_wal)));
            }
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => sleep(PREVIEW_INTERVAL).await,
            Err(why) => {
                return Err(refusal_error(format!(
                    "{name} has not received a commit after that time, and the active node cannot show that the WAL up \
                     to it is safe to replay: {why}. Nothing was changed. Name an earlier time, or try again once the \
                     cluster takes writes"
                )));
            }
        }
    }
}

/// Continues the `local` preview in the WAL that this replica has yet to receive. The error is a part of a message.
async fn preview_on_active_node(cluster: &Cluster, local: StopPreview, until_ms: u64) -> Result<StopPreview, String> {
    let active = cluster.store.state().assignment.as_ref().map(|record| record.value.node);
    let request = PeerNotice::PreviewStop { from: local.read_to, until_ms };
    let active = active.ok_or("no node is active")?;
    let rest: StopPreview = ask_peer_within(cluster, active, &request, TRANSIT_TIME).await.map_err(|it| it.message)?;
    if !rest.is_reached {
        return Err("it has no later commit either".to_owned());
    }
    Ok(StopPreview { has_pending_drop: local.has_pending_drop || rest.has_pending_drop, ..rest })
}

/// Previews the advance of a delayed replica, whose WAL ends at `from`, in this node's WAL.
pub(super) async fn preview_for_replica(
    database: &LocalDatabase,
    from: Lsn,
    until_ms: u64,
) -> Result<StopPreview, ApiError> {
    let preview = continue_preview(&database.postgres, from, until_ms).await;
    preview.map_err(|error| ApiError::new(ErrorCode::Unavailable, format_error_chain(&error)))
}

fn describe_pending_drop(name: &str, has_all_wal: bool) -> String {
    let advice = if has_all_wal {
        format!(
            "`hasup restore --from-replica {name} --at TIME` reaches that time on a copy. To advance {name} itself, name \
             a time that is at least 10 s earlier"
        )
    } else {
        "Name a time that is at least 10 s earlier".to_owned()
    };
    format!(
        "A DROP DATABASE or DROP TABLESPACE begins before the next commit after that time, so {name} would lose its \
         files. Nothing was changed. {advice}"
    )
}

fn describe_hold(name: &str, order: ReplayOrder, point: &ReplayPoint) -> String {
    let lacks_wal = order != ReplayOrder::Hold && point.wait == Some(ReplayRest::Wal);
    let end = if lacks_wal { ", and has no later WAL" } else { "" };
    format!(
        "{name} is held with the data of {}{end}.\nTake a table with `hasup restore --from-replica {name} --database NAME \
         --table NAME`, and end the hold with `hasup nodes resume {name}`",
        format_utc(point.time_ms)
    )
}
