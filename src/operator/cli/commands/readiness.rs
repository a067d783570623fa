//! Waits for the node to come up after `start` or `join`, and prints the next steps.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::ProblemCode;
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::{NodeStatus, RaftRole, Status};
use hasup_base::config::NodeConfig;
use hasup_data_dir::init_request::InitRequest;
use hasup_ha::state::NodeState;
use hasup_http::client::{ApiClient, ApiTarget};
use hasup_net::peer::join::JoinTokenText;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{cluster, declared, site, start_from};
use crate::CliError;
use crate::output::progress::ProgressLine;
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

/// Interval for polling the status of a node that is starting.
pub(crate) const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Validity period of the join token that `hasup start` prints.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// Timeout of `hasup start` for PostgreSQL to accept writes. It covers initdb and the first start on a slow disk.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Time after which a joining node treats an unreachable member as down.
pub(super) const UNREACHABLE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a joining node must report that it is not a member before it counts as removed.
const NOT_A_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Waits until the node is up and prints the next steps. `folder` is the directory of root's declarations.
pub(crate) async fn wait_for_node_and_print_next_steps(
    config: &NodeConfig,
    begin: &InitRequest,
    folder: Option<&Path>,
    out: OutputWriter,
) -> Result<(), CliError> {
    let client =
        ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None).context("prepare to ask the node")?;
    let is_start = matches!(begin, InitRequest::Start { .. });
    let is_follower = matches!(begin, InitRequest::Start { follow: Some(_), .. });
    let began = Instant::now();
    let (mut told, mut progress) = (Vec::new(), ProgressLine::default());
    let (mut removed_since, mut silent_since) = (None, None);
    let (mut warned, mut said) = (BTreeSet::new(), BTreeSet::new());
    let status = loop {
        if let Ok(status) = client.status().await {
            // Right after starting, a node does not know of its own admission yet.
            match &status.not_a_member {
                Some(why) if removed_since.get_or_insert_with(Instant::now).elapsed() > NOT_A_MEMBER_GRACE_PERIOD => {
                    return Err(CliError::Refused(format!("{why}. The node did not join")));
                }
                Some(_) => {}
                None => removed_since = None,
            }
            // A node that is still taking its base backup does not vote, and the next node waits for it.
            let is_one_silent = status.voting_nodes().any(|node| !node.is_reachable || is_joining(&status, node));
            // A node that has just started has not received heartbeats from all members yet.
            let since = *silent_since.get_or_insert_with(Instant::now);
            silent_since = is_one_silent.then_some(since);
            let is_one_gone = is_one_silent && since.elapsed() > UNREACHABLE_GRACE_PERIOD;
            let has_started = status.active_ready || is_follower && is_receiving(&status);
            if if is_start { has_started } else { has_joined(&status, is_one_gone) } {
                break status;
            }
            if status.waiting_on != told {
                told.clone_from(&status.waiting_on);
                progress.finish()?;
                for line in told.iter().filter(|line| said.insert((*line).clone())) {
                    print_escaped_to_stderr(&format!("{}, waiting for {line}", status.state))?;
                }
            }
            let own = format!("{}: ", status.me);
            for warning in status.cluster.warnings.iter().filter(|warning| warning.starts_with(&own)) {
                if warned.insert(warning.clone()) {
                    progress.finish()?;
                    print_escaped_to_stderr(&format!("warning: {warning}"))?;
                }
            }
            progress.update(status.progress.as_ref())?;
        }
        // A join and a second site copy the whole database, so they have no timeout.
        if is_start && !is_follower && began.elapsed() > START_TIMEOUT {
            let what = if config.has_database { "PostgreSQL does not accept writes" } else { "The node is not active" };
            let text = format!("{what} yet. The node keeps trying. Look at `hasup status` and the log");
            return Err(ApiError::new(ErrorCode::Unknown, text).into());
        }
        sleep(STATUS_POLL_INTERVAL).await;
    };
    progress.finish()?;
    let name = config.node_name.as_str();
    if !is_start {
        let raft = status.node(&status.me).map_or(RaftRole::Unknown, |node| node.raft);
        let role = raft.as_str();
        let warnings = status.postgres.warnings.clone().unwrap_or_default();
        let is_replica = status.node(&status.me).is_some_and(|node| node.capabilities().is_replica());
        let state = if is_replica { "replica" } else { status.state.as_str() };
        let mut text = format!("{name} has joined: {state}, Raft {role}");
        if status.node(&status.me).is_some_and(|node| node.capabilities().is_delayed()) {
            text += "\nIt replays commits after its delay, and no read port uses it. See `hasup manual replicas`";
        } else if is_replica {
            text += "\nIt serves reads, also through the read ports of the other nodes. See `hasup manual replicas`";
        } else if raft == RaftRole::Learner {
            let nodes = status.voting_nodes().count();
            let fewer = nodes.saturating_sub(1);
            let late = status.voting_nodes().find(|node| is_joining(&status, node));
            text += &match status.voting_nodes().find(|node| !node.is_reachable) {
                None if late.is_some() => {
                    let name = late.map_or("", |node| node.name.as_str());
                    format!("\nIt does not vote yet. It becomes a voter once {name} has joined")
                }
                Some(silent) => format!(
                    "\nIt does not vote yet, because it cannot reach {}. `hasup status` shows what to do",
                    silent.name
                ),
                None => {
                    format!(
                        "\nIt does not vote: {nodes} voters survive no more failures than {fewer}. Add one more node"
                    )
                }
            };
        }
        if status.state == NodeState::Standby && config.has_database && !is_replica {
            let address = status.node(&status.me).map_or("", |node| node.postgres_address.as_str());
            text += &format!(
                "\nClients find it only if their connection string names {address}: `hasup dsn` prints the new one"
            );
        }
        warnings.iter().for_each(|warning| text += &format!("\nwarning: {warning}"));
        return out.print_outcome(
            true,
            &json!({"node": name, "state": status.state, "raft": role, "warnings": warnings}),
            &text,
        );
    }
    let other = || ApiError::new(ErrorCode::Internal, "The node sent an unexpected response");
    let mut dsn = None;
    if config.has_database {
        let ApiResponse::Dsn(found) = client.request(&NodeRequest::Dsn).await? else { return Err(other().into()) };
        dsn = Some(found);
    }
    let ApiResponse::Token(mut token) = client.request(&NodeRequest::TokenCreate { ttl: TOKEN_TTL }).await? else {
        return Err(other().into());
    };
    let peer = config.peer.advertise.first().map(ToString::to_string).unwrap_or_default();
    let authority = token.join_token.expose().parse::<JoinTokenText>().context("read the join token")?.fingerprint();
    token.join_token = declared::append_root_part_to_join_token(folder, &token.join_token, true)?;
    let (mut value, mut text) = cluster::format_cluster_started_output(name, &peer, dsn.as_ref(), &token, authority);
    if let Some(pair) = status.following_site() {
        text = site::describe_pairing(name, pair) + &cluster::format_next_steps(&peer, dsn.as_ref(), &token, authority);
        value["site"] = json!(pair);
    }
    if let Some(restored) = &status.cluster.restored {
        let password_file = dsn.as_ref().and_then(|dsn| dsn.password_file.as_deref()).map(Path::new);
        text = format!("{}\n{text}", start_from::describe_restore(&restored.origin, password_file));
        value["restored"] = json!(restored);
    }
    out.print_outcome(true, &value, &text)
}

/// Returns whether the reporting node is the receiver of a following site, streams from the other site, and admits readers.
fn is_receiving(status: &Status) -> bool {
    let is_receiver = status.following_site().is_some() && status.receiver() == Some(&status.me);
    is_receiver && status.state == NodeState::Standby && status.postgres.is_streaming && status.postgres.is_accepting
}

/// Returns whether `node` is still joining and is not the node that reported `status`.
fn is_joining(status: &Status, node: &NodeStatus) -> bool {
    node.name != status.me && node.state == Some(NodeState::Joining)
}

/// Returns whether a joining node is streaming and has its final Raft role. It may stay a learner if the number of
/// members is even, or if `one_is_gone` because another member is down or still joining.
pub(super) fn has_joined(status: &Status, one_is_gone: bool) -> bool {
    let Some(me) = status.node(&status.me) else { return false };
    let serves = match status.state {
        NodeState::Witness | NodeState::Active => true,
        NodeState::Standby if is_receiving(status) => true,
        // Wait for the comparison of collations with the active node, whose warnings are part of the output.
        NodeState::Standby => {
            status.cluster.no_database || status.postgres.is_streaming && status.postgres.warnings.is_some()
        }
        _ => false,
    };
    // Raft has the new voters a moment before the lease stops depending on the old ones.
    let is_changing = !one_is_gone && status.problems.iter().any(|problem| problem.code == ProblemCode::TooFewVoters);
    let is_voter = matches!(me.raft, RaftRole::Leader | RaftRole::Follower) && !is_changing;
    // A witness has no database to wait for, and gets here before it has heard from any peer.
    let hears_all = status.voting_nodes().all(|node| node.is_reachable);
    let is_spare = hears_all && status.voting_nodes().count().is_multiple_of(2);
    let may_stay_learner = me.raft == RaftRole::Learner && (one_is_gone || is_spare || !me.capabilities().votes);
    serves && !status.postgres.rejects_clients && (is_voter || may_stay_learner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::responses::tests::example_status;

    #[test]
    fn joined_means_streaming_with_the_final_raft_role() {
        let mut status = example_status();
        status.me = "n2".to_owned();
        status.state = NodeState::Standby;
        assert!(!has_joined(&status, false), "it does not stream");
        status.postgres.is_streaming = true;
        assert!(!has_joined(&status, false), "its collations were not compared yet");
        status.postgres.warnings = Some(Vec::new());
        assert!(has_joined(&status, false));
        status.problems.push(hasup_api::problem::Problem::new(ProblemCode::TooFewVoters, "n2 cannot vote yet"));
        assert!(!has_joined(&status, false), "a failover still needs the former voter");
        status.nodes[1].raft = RaftRole::Learner;
        assert!(has_joined(&status, true), "votes are shared out once n3 is back, or removed");
        assert!(!has_joined(&status, false), "the third of three becomes a voter");
        status.nodes.truncate(2);
        assert!(has_joined(&status, false), "the second of two stays a learner");
        (status.state, status.nodes[0].is_reachable) = (NodeState::Witness, false);
        assert!(
            !has_joined(&status, false),
            "it has not heard from the other node yet, which does not mean that it is down"
        );
    }
}
