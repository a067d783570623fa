//! The commands of `hasup site` (L38), and the requests that a pairing rules out.

pub(super) mod service;

use std::time::Duration;

use hasup_api::backup::BackupRequest;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::major_upgrade::MajorUpgradeRequest;
use hasup_api::pool::PoolRequest;
use hasup_api::request::NodeRequest;
use hasup_api::response::ActionResponse;
use hasup_api::roles::RolesRequest;
use hasup_api::site::SiteRequest;
use hasup_base::types::WalPosition;
use hasup_ha::record::{Assignment, DecisionExplanation, EventKind};
use hasup_ha::site::{Site, SitePhase};
use hasup_ha::state::NodeState;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{Instant, sleep};

use crate::backup::BackupParts;
use crate::backup::requests::archive_before_stopping;
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::operations::registry::running_operations;
use crate::cluster::site::messages::{Pairing, SiteCall};
use crate::cluster::site::poll::{ask_all_nodes, call_other_site};
use crate::cluster::site::{has_receiver, not_paired_error, require_unpaired, site_of};
use crate::cluster::{Cluster, OPERATOR_REQUEST_RULE, STORE_WRITE_TIMEOUT, member_name};
use crate::database::site::config_version;

/// The time for which a command waits for its result. It is below the API's timeout for these requests.
const RESULT_TIMEOUT: Duration = Duration::from_secs(100);
/// The time for which a switchover waits for the other site to be ready, which it may be again in a moment.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a switchover waits for the archive, while clients still write.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Fails if the pairing rules out `request` at this site.
pub(super) fn require_allowed(state: &ReplicatedState, request: &NodeRequest) -> Result<(), ApiError> {
    match request {
        NodeRequest::PostgresTlsSet(_) => require_unpaired(state, "A change of PostgreSQL's certificates"),
        // Whoever knew the former secret would keep the pairing secret, which opens the database.
        NodeRequest::SecretRotate { .. } => require_unpaired(state, "A rotation of the cluster secret"),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::Start(_)) => require_unpaired(state, "A major upgrade"),
        NodeRequest::Backup(BackupRequest::RestoreInPlace(_)) => require_unpaired(state, "A restore in place"),
        NodeRequest::PostgresSet { .. }
        | NodeRequest::AccessAdd { .. }
        | NodeRequest::AccessRemove { .. }
        | NodeRequest::PasswordSet { .. }
        | NodeRequest::Roles(
            RolesRequest::Apply(_)
            | RolesRequest::SetPassword(_)
            | RolesRequest::Rotate(_)
            | RolesRequest::FinishRotation(_),
        ) if site_of(state).is_some_and(|site| site.phase != SitePhase::Writing) => Err(refusal_error(
            "This site does not write, and takes its settings, access rules, roles and passwords from the writing site. \
             Nothing was changed. Run the command there",
        )),
        NodeRequest::Backup(
            BackupRequest::Now { .. } | BackupRequest::Flush | BackupRequest::CopyPlan(_) | BackupRequest::CopyStart(_),
        ) if has_receiver(state) => Err(refusal_error(
            "This site does not write, so it neither makes backups nor restores into its database. Nothing was done. Run \
             the command at the writing site",
        )),
        NodeRequest::Pool(PoolRequest::Enable(_) | PoolRequest::Disable) if has_receiver(state) => Err(refusal_error(
            "A site's pool runs only while the site writes, and this one does not. Nothing was changed. Run the command \
             when it writes",
        )),
        _ => Ok(()),
    }
}

pub(super) async fn handle(cluster: &Cluster, backup: &BackupParts, request: SiteRequest) -> ApiResult {
    let state = cluster.store.read().await?;
    let Some(site) = site_of(&state) else {
        return match request {
            SiteRequest::Unpair => {
                Ok(ActionResponse::unchanged("This cluster has no second site. Nothing was changed"))
            }
            SiteRequest::Switchover | SiteRequest::Promote | SiteRequest::Resume => Err(not_paired_error()),
        };
    };
    match request {
        SiteRequest::Switchover if site.phase == SitePhase::Following => take_over(cluster, site.term).await,
        SiteRequest::Switchover => hand_over(cluster, backup, site.term).await,
        SiteRequest::Promote => promote(cluster, site).await,
        SiteRequest::Resume => resume(cluster, site).await,
        SiteRequest::Unpair => unpair(cluster, site).await,
    }
}

/// Replaces the assignment by the result of `change`, which runs again after a conflict.
async fn change_assignment(
    cluster: &Cluster,
    fact: &str,
    step: &str,
    change: impl Fn(&ReplicatedState, &Assignment) -> Result<Assignment, ApiError>,
) -> Result<(), ApiError> {
    let command = |state: &ReplicatedState| {
        let current = state.assignment.as_ref().ok_or_else(not_paired_error)?;
        let assignment = change(state, &current.value)?;
        let why = DecisionExplanation {
            facts: vec![fact.to_owned()],
            rule: OPERATOR_REQUEST_RULE.to_owned(),
            step: step.to_owned(),
        };
        let event = cluster.new_history_event(EventKind::Site, assignment.generation, why);
        Ok::<_, ApiError>((Command::SetAssignment { expected: current.index, assignment }, Some(event), ()))
    };
    cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await?;
    cluster.store.read().await?;
    Ok(())
}

/// Waits until `check` has a result.
async fn wait_for<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        let result = check();
        if result.is_some() || Instant::now() >= deadline {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn unfinished_error(what: &str) -> ApiError {
    let message =
        format!("{what} has begun, but is not finished. It continues by itself. `hasup site` shows its state");
    ApiError::new(ErrorCode::Unknown, message)
}

/// Returns the name of this site's active node, once that accepts writes.
fn writing_node(cluster: &Cluster) -> Option<String> {
    let state = cluster.store.state();
    let assignment = state.assignment.as_ref().filter(|it| !it.receives() && it.opened)?;
    let is_writer = assignment.site_phase().is_none_or(|phase| phase == SitePhase::Writing);
    let report = cluster.current_heartbeat_report(assignment.node)?;
    (is_writer && report.state == NodeState::Active && report.record >= assignment.promoted)
        .then(|| member_name(assignment.node, &state))
}

/// Returns why the other site could not take over now without loss.
fn takeover_obstacle(cluster: &Cluster) -> Option<String> {
    let state = cluster.store.state();
    if let Some(obstacle) = cluster.site.status(&state)?.takeover_obstacle {
        return Some(obstacle);
    }
    let other = cluster.site.fresh_state();
    let has_config = other.as_ref().and_then(|it| it.progress.as_ref()?.applied_config) == Some(config_version(&state));
    let has_term = other.is_some_and(|it| site_of(&state).is_some_and(|site| it.report.refused_term <= site.term));
    (!has_config || !has_term).then(|| "it has not applied the latest settings of this site".to_owned())
}

/// Starts the switchover from this site, which writes in `term`. Succeeds if that has started already.
pub(super) async fn begin_handover(cluster: &Cluster, backup: &BackupParts, term: u64) -> Result<(), ApiError> {
    let has_begun =
        |site: &Site| site.term == term && matches!(site.phase, SitePhase::HandingOver | SitePhase::Resigned { .. });
    if site_of(&*cluster.store.read().await?).is_some_and(has_begun) {
        return Ok(());
    }
    archive_before_stopping(backup, ARCHIVE_TIMEOUT).await;
    wait_for(READINESS_TIMEOUT, || takeover_obstacle(cluster).is_none().then_some(())).await;

    let change = |state: &ReplicatedState, current: &Assignment| {
        let refuse = |why: String| refusal_error(format!("{why}. Nothing was changed"));
        let is_current = site_of(state).is_some_and(|site| site.term == term);
        let Some(next) = current.handing_over().filter(|_| is_current) else {
            return Err(refuse("The writing site has no established primary now; see `hasup site`".to_owned()));
        };
        if state.goals.pause.is_some() {
            return Err(refuse("The writing site is paused; `hasup resume` there ends that".to_owned()));
        }
        if let Some(operation) = running_operations(state).iter().find(|it| it.kind != "ca_rotation") {
            return Err(refuse(format!("The writing site is busy: {operation}")));
        }
        match takeover_obstacle(cluster) {
            Some(obstacle) => Err(refuse(format!("The following site cannot take over: {obstacle}"))),
            None => Ok(next),
        }
    };
    change_assignment(cluster, "an operator ordered a site switchover", "this site hands over", change).await
}

fn not_taken_over_error(cluster: &Cluster) -> ApiError {
    let name = cluster.local_node.name.as_str();
    refusal_error(format!(
        "The switchover was given up, and the same site writes again. No commit was lost. `hasup history` on {name} and \
         at the other site says why"
    ))
}

async fn hand_over(cluster: &Cluster, backup: &BackupParts, term: u64) -> ApiResult {
    begin_handover(cluster, backup, term).await?;
    let outcome = || {
        let state = cluster.store.state();
        match site_of(&state).map(|site| site.phase) {
            Some(SitePhase::Following) => {
                cluster.site.fresh_state().filter(|other| other.report.source.is_some()).map(Ok)
            }
            Some(SitePhase::HandingOver | SitePhase::Resigned { .. }) => None,
            Some(SitePhase::Writing | SitePhase::Asking | SitePhase::Conflict) | None => {
                Some(Err(not_taken_over_error(cluster)))
            }
        }
    };
    let other = wait_for(RESULT_TIMEOUT, outcome).await.ok_or_else(|| unfinished_error("The switchover"))??;
    Ok(ActionResponse::response(format!(
        "The site {} writes now, on {}, and this site follows it. No commit was lost",
        other.site.name, other.node
    )))
}

async fn take_over(cluster: &Cluster, term: u64) -> ApiResult {
    let limit = ARCHIVE_TIMEOUT + READINESS_TIMEOUT + STORE_WRITE_TIMEOUT * 2;
    call_other_site::<()>(cluster, &SiteCall::Switchover { term }, limit).await.map_err(|error| match error.code {
        ErrorCode::Unavailable => ApiError {
            message: format!(
                "A switchover needs the writing site, but {}. See `hasup site`. If that site is lost, run \
                 `hasup site promote --accept-loss`",
                error.message
            ),
            ..error
        },
        _ => error,
    })?;

    // The writing site has committed the handover, but an earlier report may still be on its way.
    let mut has_seen_handover = false;
    let outcome = || {
        let other = cluster.site.fresh_state().map(|other| other.report);
        has_seen_handover |= other.is_some_and(|other| other.phase != SitePhase::Writing || other.term > term);
        let is_given_up = has_seen_handover && other.is_some_and(|other| other.phase == SitePhase::Writing);
        writing_node(cluster).map(Ok).or_else(|| is_given_up.then(|| Err(not_taken_over_error(cluster))))
    };
    let node = wait_for(RESULT_TIMEOUT - limit, outcome).await.ok_or_else(|| unfinished_error("The switchover"))??;
    Ok(ActionResponse::response(format!(
        "This site writes now, on {node}, and the other follows it. No commit was lost"
    )))
}

/// Returns the most WAL that a running data node of this site has, or `None` if none has a complete database.
fn most_wal(cluster: &Cluster, state: &ReplicatedState, assignment: &Assignment) -> Option<WalPosition> {
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    let reports = data_nodes.filter_map(|member| cluster.current_heartbeat_report(member.id)?.data);
    let positions = reports.filter(|data| data.is_intact).filter_map(|data| data.position);
    positions.max_by_key(|position| (assignment.counts_timeline(position.timeline), *position))
}

async fn promote(cluster: &Cluster, site: &Site) -> ApiResult {
    if site.phase == SitePhase::Asking {
        return Err(refusal_error(
            "This site is the writing one, and only waits for the other's confirmation. Nothing was changed. If the other \
             site is lost, run `hasup site resume`",
        ));
    }
    let is_writer = matches!(site.phase, SitePhase::Writing | SitePhase::HandingOver);
    if is_writer && site.required_wal.is_none() {
        return Ok(ActionResponse::unchanged("This site is the writing one already. Nothing was changed"));
    }

    // A node without a quorum accepts no writes, whatever it reports.
    let responses = ask_all_nodes(cluster).await?;
    if let Some(writer) = responses.iter().find(|other| other.report.is_writer() && other.has_quorum) {
        return Err(refusal_error(format!(
            "The other site responds as the writer, on {}. Nothing was changed. `hasup site switchover` moves the writes \
             without loss. If that site cannot hand over, stop hasup on all of its nodes first",
            writer.node
        )));
    }

    let change = |state: &ReplicatedState, current: &Assignment| {
        let Some(position) = most_wal(cluster, state, current) else {
            return Err(refusal_error(
                "No running node of this site has a complete database. Nothing was changed. See `hasup status`",
            ));
        };
        if state.goals.pause.is_some() {
            return Err(refusal_error("This site is paused. Nothing was changed. Run `hasup resume` first"));
        }
        let required = current.counts_timeline(position.timeline).then_some(position);
        current.promoted_by_force(required).ok_or_else(|| {
            ApiError::new(ErrorCode::Conflict, "The state of this site has just changed. See `hasup site`")
        })
    };
    let fact = "an operator accepted the loss of the commits that have not arrived";
    change_assignment(cluster, fact, "this site is promoted by force", change).await?;

    let node =
        wait_for(RESULT_TIMEOUT, || writing_node(cluster)).await.ok_or_else(|| unfinished_error("The promotion"))?;
    Ok(ActionResponse::response(format!(
        "This site writes now, on {node}. If the other site still runs, it may accept writes until it reaches this one. \
         It then stops, offers the rows that it had not sent with `hasup salvage`, and follows"
    )))
}

async fn resume(cluster: &Cluster, site: &Site) -> ApiResult {
    match site.phase {
        SitePhase::Asking => {}
        SitePhase::Writing => {
            return Ok(ActionResponse::unchanged("This site does not wait for the other. Nothing was changed"));
        }
        SitePhase::HandingOver | SitePhase::Resigned { .. } | SitePhase::Following | SitePhase::Conflict => {
            return Err(refusal_error(
                "This site is not the writing one, or has resigned. Nothing was changed. If the other site is lost, run \
                 `hasup site promote --accept-loss`",
            ));
        }
    }
    let node = write_without_confirmation(cluster).await?;
    Ok(ActionResponse::response(format!(
        "This site writes again, on {node}. If the other site was promoted meanwhile, both write until they reach each \
         other. This one then stops, and offers its rows with `hasup salvage`"
    )))
}

/// Ends this site's wait for the other's answer, and returns the node that then accepts writes.
async fn write_without_confirmation(cluster: &Cluster) -> Result<String, ApiError> {
    let change = |_: &ReplicatedState, current: &Assignment| {
        let changed =
            || ApiError::new(ErrorCode::Conflict, "The state of this site has just changed. See `hasup site`");
        current.resumed().ok_or_else(changed)
    };
    let fact = "an operator decided not to wait for the other site";
    change_assignment(cluster, fact, "this site writes again", change).await?;
    wait_for(RESULT_TIMEOUT, || writing_node(cluster)).await.ok_or_else(|| unfinished_error("The promotion"))
}

async fn unpair(cluster: &Cluster, site: &Site) -> ApiResult {
    if site.phase == SitePhase::Asking {
        write_without_confirmation(cluster).await?;
    }
    let change = |_: &ReplicatedState, current: &Assignment| {
        if current.site_phase() == Some(SitePhase::Writing) && !current.receives() && current.opened {
            return Ok(Assignment { site: None, ..current.clone() });
        }
        Err(refusal_error(
            "Only a site that writes can be unpaired, and this one does not. Nothing was changed. Unpair the writing \
             site. To keep this site as a cluster of its own, then run `hasup site promote --accept-loss` and this \
             command here",
        ))
    };
    change_assignment(cluster, "an operator ended the pairing", "this cluster has no second site any more", change)
        .await?;

    // The record counts for nothing now, and a new pairing replaces it.
    if let Err(error) = cluster.update_record::<Pairing>(|_| Ok(None), None).await {
        tracing::debug!(%error, "could not delete the record of the other site");
    }
    Ok(ActionResponse::response(
        "This cluster has no second site any more, and rejects that site's nodes. They keep their copy of the database, \
         until `hasup destroy` there deletes it",
    ))
}
