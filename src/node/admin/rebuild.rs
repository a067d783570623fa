//! `hasup nodes rebuild`: a new base backup for a standby that looks healthy. Corruption is invisible until PostgreSQL
//! reads it.

use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::page_check::DamagedFile;
use hasup_api::response::ActionResponse;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::operations::Operation;
use hasup_ha::readiness::Obstacle;
use hasup_ha::record::{DataMember, EventKind, OperatorGoals};
use hasup_store::tables::{ReplicatedState, releases};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::major_upgrade::require_not_held_back;
use crate::cluster::operations::start_member_change;
use crate::cluster::pause::require_not_paused;
use crate::cluster::removal::require_enough_remaining_replicas;
use crate::cluster::version::require_all_versions_support_rebuild;
use crate::cluster::{Cluster, find_member, member_name};
use crate::database::LocalDatabase;
use crate::database::copy_source::{
    NamedSources, describe_invalid_page, find_sound_standby, is_bad_database, obstacle_as_source,
};
use crate::database::damage::is_damaged;
use crate::database::damage::peer::find_short_files;

/// Timeout for a standby to leave the synchronous standby set and start its rebuild.
const REBUILD_START_TIMEOUT: Duration = Duration::from_secs(40);
/// The time by which the standby's report of its start may follow the Raft leader's removal of the order.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The time for which a failed comparison of files is repeated. A node that has just stopped is left out of it by then.
const COMPARISON_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const COMPARISON_RETRY_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Requests that a standby be rebuilt from a new base backup. The Raft leader first removes it from the synchronous
/// standby set (L19).
pub(super) async fn request_standby_rebuild(
    cluster: &Cluster,
    database: &LocalDatabase,
    name: &str,
    from: Option<&str>,
) -> ApiResult {
    let state = cluster.store.state();
    let member = find_member(&state, name)?;
    let id = member.id;
    let is_active = |state: &ReplicatedState| state.assignment.as_ref().is_some_and(|record| record.value.node == id);
    if !member.capabilities().holds_database {
        return Err(refusal_error(format!("{name} is a witness and holds no database. Nothing was done")));
    }
    let require_standby = |state: &ReplicatedState| match is_active(state) {
        true => Err(refusal_error(format!(
            "{name} is active: the other nodes copy from it. Nothing was done. Run `hasup switchover` first, then repeat this"
        ))),
        false => Ok(()),
    };
    require_not_held_back(&state, id, "it is not rebuilt")?;
    require_standby(&state)?;
    require_all_versions_support_rebuild(&state)?;
    require_not_paused(&state)?;
    let Some(report) = cluster.current_heartbeat_report(id) else {
        return Err(refusal_error(format!(
            "{name} is unreachable, so it can copy nothing. Nothing was done. Start hasup there. If the machine is lost, run \
                 `hasup nodes replace {name}`"
        )));
    };
    let Some(data) = report.data.filter(|data| data.is_intact) else {
        return Err(refusal_error(format!(
            "The database of {name} is being copied or rewound already. Nothing was done. `hasup status` on {name} shows how \
                 far it is"
        )));
    };
    let data = DataMember { node: id, incarnation: data.incarnation };

    let SourceChoice { source, reason, warning } = match from {
        Some(from) => require_sound_source(cluster, database, id, from).await?,
        None => avoid_damaged_active_node(cluster, database, id).await?,
    };
    // The source is stored first, as the target acts on the order at once. Without an order, the target discards it.
    // An entry of an earlier, cancelled request must not apply to this one.
    if source.is_some() || state.record::<NamedSources>()?.is_some() {
        let change = |known: Option<NamedSources>| Ok(Some(known.unwrap_or_default().with(data, source)));
        cluster.update_record(change, None).await?;
    }

    let fact = format!("an operator ordered a new copy of the database of {name}");
    let step = format!("{name} copies the database once no commit waits for it");
    let facts = std::iter::once(fact).chain(reason.clone()).collect();
    let event = cluster.setting_change_event(EventKind::MemberChanged, facts, step);
    let ordered = |state: &ReplicatedState| {
        require_standby(state)?;
        require_enough_remaining_replicas(cluster, state, id, "Nothing was done")?;
        let mut goals = OperatorGoals::clone(&state.goals);
        goals.rebuilding.insert(data);
        Ok(goals)
    };
    start_member_change(cluster, || Operation::Rebuild(id), event, ordered).await?;

    let reason = reason.map(|reason| format!(". {reason}")).unwrap_or_default();
    let warning = warning.map(|warning| format!(". Warning: {warning}")).unwrap_or_default();
    match timeout(REBUILD_START_TIMEOUT, wait_for_outcome(cluster, data)).await {
        Ok(Outcome::Begun) => Ok(ActionResponse::response(format!(
            "{name} rebuilds its database. Its former data stay until the copy is complete, if the disk has space \
             for both{reason}{warning}"
        ))),
        Ok(Outcome::BecameActive) => Err(refusal_error(format!(
            "{name} has become active before it could copy anything. Its database is as it was. Run `hasup switchover`, then \
                 repeat this"
        ))),
        Ok(Outcome::Cancelled) => {
            Err(refusal_error(format!("The rebuild of {name} was cancelled. `hasup history` says why")))
        }
        Err(_) => Err(ApiError::new(
            ErrorCode::Unknown,
            format!(
                "{name} has not started yet, as commits still wait for it. It copies the database as soon as they \
                 do not. `hasup status` shows which nodes stream{reason}{warning}"
            ),
        )),
    }
}

/// The source of a rebuild.
#[derive(Default)]
struct SourceChoice {
    /// The node to copy, or `None` for the active node.
    source: Option<NodeId>,
    /// The explanation of why a standby was chosen, if the operator has named none.
    reason: Option<String>,
    /// The reason why the copy may be damaged, with advice for the operator.
    warning: Option<String>,
}

impl SourceChoice {
    /// Returns the choice of `source`, which is called `name`, although its files could not be compared.
    fn unchecked(source: Option<NodeId>, name: &str, why: impl std::fmt::Display) -> Self {
        let warning = format!(
            "the files of {name} could not be compared with those of the other nodes ({why}), so the copy inherits any \
             file that is missing or too short there. Run `hasup postgres verify` after the rebuild"
        );
        Self { source, reason: None, warning: Some(warning) }
    }

    /// Returns the choice of the active node, which is called `name`, although it is damaged.
    fn damaged_active_node(name: &str) -> Self {
        let warning = format!(
            "the active node {name} has damaged data, and no standby can be copied instead, so the copy inherits the \
             damage. `hasup status` on {name} names the remedy"
        );
        Self { source: None, reason: None, warning: Some(warning) }
    }
}

/// Chooses the node called `from`, or refuses if `target` must not be copied from it.
async fn require_sound_source(
    cluster: &Cluster,
    database: &LocalDatabase,
    target: NodeId,
    from: &str,
) -> Result<SourceChoice, ApiError> {
    let state = cluster.store.state();
    let source = find_member(&state, from)?;
    if let Some(old) = releases::member_too_old_for(&state, Gate::Readiness) {
        return Err(refusal_error(format!(
            "{} runs hasup {}, which does not know `--from`. Nothing was done. Upgrade hasup on all nodes first",
            old.name, old.version
        )));
    }

    let refusal = |why: &str| {
        refusal_error(format!(
            "{from} {why}, so it cannot be the source. Nothing was done. Name another node, or omit `--from`"
        ))
    };
    if source.id == target {
        return Err(refusal("is the node to rebuild"));
    }
    if !source.capabilities().holds_data {
        return Err(refusal(if source.capabilities().is_replica() { "is a replica" } else { "is a witness" }));
    }

    // Naming the damaged active node accepts its damage, if there is no other way to repair the target.
    let is_active = state.assignment.as_ref().is_some_and(|assignment| assignment.node == source.id);
    if is_active
        && is_damaged(cluster, source.id)
        && has_bad_data(cluster, target)
        && find_sound_standby(cluster, database, source.id, target).await.is_none()
    {
        // The rebuild would stop the target's PostgreSQL, and then never end.
        if let Some(why) = find_copy_blocker(cluster, database, source.id).await {
            return Err(refusal_error(format!("{why}. Nothing was done")));
        }
        return Ok(SourceChoice::damaged_active_node(from));
    }

    // The active node is the default source, so only damage rules it out.
    let obstacle = obstacle_as_source(cluster, source.id);
    if let Some(obstacle) = obstacle.filter(|_| !is_active || is_damaged(cluster, source.id)) {
        return Err(refusal(obstacle.phrase()));
    }
    let chosen = obstacle.is_none().then_some(source.id);

    let compared = if is_active {
        find_short_files(cluster, database, source.id).await
    } else {
        compare_files(cluster, database, source.id, target).await
    };
    match compared.as_deref() {
        Ok([]) => Ok(SourceChoice { source: chosen, ..SourceChoice::default() }),
        Ok([damage, ..]) => Err(refusal(&format!("has damaged data: {damage}"))),
        // Naming the active node accepts the risk. A bad target may be the reason why the files cannot be compared.
        Err(error) if is_active || has_bad_data(cluster, target) => Ok(SourceChoice::unchecked(chosen, from, error)),
        Err(error) => Err(refusal(&format!("could not be checked ({error})"))),
    }
}

/// Has `source` look for files that are missing or too short. Retries after an error, unless `target` has bad data and
/// is rebuilt in any case.
async fn compare_files(
    cluster: &Cluster,
    database: &LocalDatabase,
    source: NodeId,
    target: NodeId,
) -> Result<Vec<DamagedFile>, ApiError> {
    let mut compared = find_short_files(cluster, database, source).await;
    let deadline = Instant::now() + COMPARISON_RETRY_TIMEOUT;
    while compared.is_err() && !has_bad_data(cluster, target) && Instant::now() < deadline {
        sleep(COMPARISON_RETRY_DELAY).await;
        if let Ok(again) = timeout_at(deadline, find_short_files(cluster, database, source)).await {
            compared = again;
        }
    }
    compared
}

/// Chooses a standby if the active node is damaged or cannot be compared, and otherwise the active node. Refuses if that
/// could replace the last good copy of a page.
async fn avoid_damaged_active_node(
    cluster: &Cluster,
    database: &LocalDatabase,
    target: NodeId,
) -> Result<SourceChoice, ApiError> {
    let state = cluster.store.state();
    let Some(active) = state.assignment.as_ref().map(|assignment| assignment.node) else {
        return Ok(SourceChoice::default());
    };
    let active_name = member_name(active, &state);
    let is_supported = releases::all_members_support(&state, Gate::Readiness);

    // The target's files may be the only evidence against those of the active node, so compare them while they exist.
    let mut failure = None;
    if !is_damaged(cluster, active) {
        if !is_supported {
            return Ok(SourceChoice::unchecked(None, &active_name, "a node runs an earlier release of hasup"));
        }
        match compare_files(cluster, database, active, target).await {
            Ok(found) if found.is_empty() => return Ok(SourceChoice::default()),
            Ok(_) => {}
            Err(error) if has_bad_data(cluster, target) => {
                return Ok(SourceChoice::unchecked(None, &active_name, error));
            }
            Err(error) => failure = Some(error),
        }
    }

    if let Some(standby) = find_sound_standby(cluster, database, active, target).await {
        let defect = match &failure {
            Some(error) => format!("could not be compared with the other nodes ({error})"),
            None => "has damaged data".to_owned(),
        };
        let standby_name = member_name(standby, &state);
        let reason = format!("{standby_name} was chosen as the source, as the active node {active_name} {defect}");
        let choice = SourceChoice { source: Some(standby), reason: Some(reason), warning: None };
        return Ok(if is_supported { choice } else { SourceChoice::default() });
    }

    if let Some(error) = failure.filter(|_| !is_damaged(cluster, active)) {
        let target = member_name(target, &state);
        return Err(refusal_error(format!(
            "The files of the active node {active_name} could not be compared with those of the other nodes ({error}), \
             and no standby can be copied instead. {target} may have data that {active_name} has lost. Nothing was done. \
             Run `hasup postgres verify`, and repair what it reports. To copy {active_name} without the comparison, run \
             `hasup nodes rebuild {target} --from {active_name}`"
        )));
    }

    let readiness = cluster.readiness_of(target);
    if readiness.known_obstacles().any(is_missing_database) {
        return Ok(SourceChoice::damaged_active_node(&active_name));
    }

    let target = member_name(target, &state);
    if let Some(obstacle) = readiness.known_obstacles().find(|obstacle| is_bad_database(*obstacle)) {
        let advice = find_copy_blocker(cluster, database, active).await.unwrap_or_else(|| {
            format!(
                "To replace its data with the damaged data, run `hasup nodes rebuild {target} --from {active_name}`"
            )
        });
        return Err(refusal_error(format!(
            "The active node {active_name} has damaged data. {target} {}, but may have the only good copy of the pages \
             that are damaged on {active_name}. Nothing was done. Save what you need from {target} first. {advice}",
            obstacle.phrase()
        )));
    }
    Err(refusal_error(format!(
        "The active node {active_name} has damaged data, and {target} has the last healthy copy. Nothing was done. Run `hasup \
         switchover --to {target}`, and then `hasup nodes rebuild {active_name}`"
    )))
}

/// Returns why a base backup of `source` is expected to fail. Without data checksums, a base backup verifies no page.
async fn find_copy_blocker(cluster: &Cluster, database: &LocalDatabase, source: NodeId) -> Option<String> {
    let why = describe_invalid_page(cluster, database, source).await?;
    let lacks_checksums = database.postgres.control_data().await.is_ok_and(|control| !control.checksums);
    (!lacks_checksums).then_some(why)
}

fn has_bad_data(cluster: &Cluster, node: NodeId) -> bool {
    cluster.readiness_of(node).known_obstacles().any(is_bad_database)
}

/// Returns whether `obstacle` shows that a node's database is gone. One that lags or is damaged still has good pages.
fn is_missing_database(obstacle: Obstacle) -> bool {
    matches!(obstacle, Obstacle::Reported(NodeCondition::DatabaseMissing | NodeCondition::DatabaseForeign))
}

/// How the wait for the start of a rebuild ends.
enum Outcome {
    Begun,
    BecameActive,
    Cancelled,
}

async fn wait_for_outcome(cluster: &Cluster, ordered: DataMember) -> Outcome {
    // This replica may not have applied the order yet.
    let _unconfirmed = cluster.store.read().await;
    let mut last_seen_waiting = Instant::now();
    loop {
        let (state, report) = (cluster.store.state(), cluster.current_heartbeat_report(ordered.node));
        if report.and_then(|report| report.data).is_some_and(|now| now.incarnation > ordered.incarnation) {
            return Outcome::Begun;
        }
        if state.assignment.as_ref().is_some_and(|record| record.value.node == ordered.node) {
            return Outcome::BecameActive;
        }
        if state.goals.rebuilding.contains(&ordered) {
            last_seen_waiting = Instant::now();
        } else if last_seen_waiting.elapsed() > REPORT_DELAY {
            return Outcome::Cancelled;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_that_lags_or_is_damaged_may_have_the_last_good_page() {
        let obstacles = [
            Obstacle::NotStreaming,
            Obstacle::Reported(NodeCondition::ReplayStuck),
            Obstacle::Reported(NodeCondition::DataDamaged),
            Obstacle::Reported(NodeCondition::DatabaseMissing),
        ];
        assert_eq!(obstacles.map(is_missing_database), [false, false, false, true]);
    }
}
