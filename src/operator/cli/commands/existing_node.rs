//! `hasup start --if-needed` and `hasup join --if-needed` on a machine that has a node: confirms that the node is the
//! one that the command describes. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::Status;
use hasup_api::writes_blocked::WritesBlockedReason;
use hasup_base::config::{Address, NodeConfig};
use hasup_base::sys::unprivileged;
use hasup_data_dir::init_request::InitRequest;
use hasup_ha::options;
use hasup_ha::record::ClusterOptions;
use hasup_ha::state::NodeState;
use hasup_http::client::{ApiClient, ApiTarget};
use hasup_net::peer::join::{PeerCluster, identify_cluster};
use hasup_net::tls::NodeCredentials;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::readiness::{STATUS_POLL_INTERVAL, UNREACHABLE_GRACE_PERIOD, has_joined};
use super::startup::already_initialized_message;
use crate::CliError;
use crate::args::{Cli, Command, NodeFlags};
use crate::host::local::LocalSettings;
use crate::host::{local_status, systemd};
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

/// Timeout for the node to be ready. It outlasts a failover, and does not count the time of a base backup.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait after which the command says what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Returns whether an earlier `start` or `join` has created this machine's node. An interrupted one is continued.
pub(super) fn is_present(cli: &Cli, node: &NodeFlags) -> Result<bool, CliError> {
    let data_dir = LocalSettings::load_for_start_or_join(&cli.reach, node)?.config.data_dir;
    let request = InitRequest::load(&data_dir).context("read how this node was started")?;
    Ok(matches!(request, InitRequest::Run | InitRequest::Anew) && hasup_data_dir::is_member(&data_dir))
}

/// Succeeds once the node is ready, if it has the settings, the options and the cluster that the command gives.
pub(crate) async fn confirm(cli: &Cli, out: OutputWriter) -> Result<(), CliError> {
    let (Command::Start { node, begin, .. } | Command::Join { node, begin, .. }) = &cli.command else {
        return Err(anyhow!("only `start` and `join` confirm a node").into());
    };
    let wanted_options =
        options::parse_option_changes(&begin.options).map_err(|error| CliError::Usage(error.to_string()))?;
    let mut node = node.clone();
    if let Command::Start { adopt: Some(directory), .. } = &cli.command {
        node.postgres_data_dir = Some(directory.trim_end_matches('/').to_owned());
    }
    let wanted = LocalSettings::load_for_start_or_join(&cli.reach, &node)?;
    let is_under_systemd = !begin.foreground && systemd::manages_data_dir(&wanted.config.data_dir)?;
    let current = wanted.without_command_line(is_under_systemd)?;
    require_same_settings(&current, &wanted)?;

    let (config, socket) = (&current.config, current.config.admin_socket());
    let client =
        ApiClient::new(vec![ApiTarget::Admin(socket.clone())], None, None).context("prepare to ask the node")?;
    let Ok(mut status) = client.status().await else {
        let diagnosis = local_status::diagnose_unresponsive_node(config, &socket, None).await;
        return Err(CliError::Refused(already_initialized_message(&config.data_dir, Err(diagnosis))));
    };
    if !begin.no_wait {
        status = wait_until_ready(&client, status, out).await?;
    }
    if status.not_a_member.is_some() {
        return Err(CliError::Refused(already_initialized_message(&config.data_dir, Ok(status))));
    }
    match &cli.command {
        Command::Join { members, .. } => require_same_cluster(config, &status, members).await?,
        Command::Start { restore, .. } if restore.from.is_some() && status.cluster.restored.is_none() => {
            return Err(difference("was not restored from a backup", START_OVER));
        }
        // The site may have become the writer since, so its role proves nothing.
        Command::Start { follow, .. } if !follow.members.is_empty() && status.site.is_none() => {
            return Err(difference("is not paired with another site", START_OVER));
        }
        _ => {}
    }
    require_same_options(&client, &wanted_options).await?;
    let (name, state) = (&status.me, status.state);
    let text = format!("{name} already runs here, as {state} in cluster {}. Nothing was changed", status.cluster.name);
    out.print_outcome(false, &json!({"node": name, "state": state, "message": text}), &text)
}

const START_OVER: &str = "To start over on this machine, run `hasup leave`, then `hasup destroy --yes`";

fn difference(fact: &str, hint: &str) -> CliError {
    CliError::Refused(format!("this machine already has a node, which {fact}. Nothing was changed. {hint}"))
}

fn require_same_settings(current: &LocalSettings, wanted: &LocalSettings) -> Result<(), CliError> {
    let value = |settings: &LocalSettings, key| {
        let found = settings.effective.iter().find(|setting| setting.key == key);
        found.map_or("not set".to_owned(), |setting| setting.value.clone())
    };
    let keys: BTreeSet<&str> = current.effective.iter().chain(&wanted.effective).map(|setting| setting.key).collect();
    // The values may be secrets.
    let different: Vec<&str> = keys.into_iter().filter(|key| value(current, *key) != value(wanted, *key)).collect();
    if different.is_empty() || current.config == wanted.config {
        return Ok(());
    }
    let hint = "`hasup config check` shows its values. To change one, edit the node file and restart hasup";
    Err(difference(&format!("has another value of {}", different.join(", ")), hint))
}

async fn require_same_options(client: &ApiClient, wanted: &BTreeMap<String, String>) -> Result<(), CliError> {
    let ApiResponse::Options(current) = client.request(&NodeRequest::OptionsList).await? else {
        return Err(anyhow!("the node sent an unexpected response").into());
    };
    let apply =
        |options, changes| options::apply_option_changes(options, changes).context("read the cluster's options");
    let defaults = ClusterOptions::default();
    let current = apply(&defaults, &current)?;
    let (before, after) = (options::list_options(&current), options::list_options(&apply(&current, wanted)?));
    let different = before.iter().filter(|(name, value)| after.get(*name) != Some(value));
    let different: Vec<String> = different.map(|(name, value)| format!("{name}={value}")).collect();
    if different.is_empty() {
        return Ok(());
    }
    let fact = format!("is in a cluster with {}", different.join(", "));
    Err(difference(&fact, "`hasup options set` changes the options"))
}

/// Fails if one of `members` answers for another cluster, or if none is known to belong to this node's.
async fn require_same_cluster(config: &NodeConfig, status: &Status, members: &[String]) -> Result<(), CliError> {
    let parse = |member: &String| Address::parse(member, 7400).map(|address| address.to_string());
    let addresses: Vec<String> =
        members.iter().map(parse).collect::<Result<_, _>>().map_err(|error| CliError::Usage(error.to_string()))?;
    let own = unprivileged::run_unprivileged(|| NodeCredentials::load(&config.data_dir).map(|it| it.ca_certificates));
    let cas = own.context("read this node's certificates")?;
    let found = join_all(addresses.iter().map(|address| identify_cluster(address, &cas, &status.cluster.id))).await;
    let mut has_member = false;
    for (address, found) in addresses.iter().zip(found) {
        has_member |= match found.context("prepare to ask the members")? {
            PeerCluster::Same => true,
            PeerCluster::Other => {
                let fact = format!("belongs to cluster {}, but {address} belongs to another", status.cluster.name);
                return Err(difference(&fact, START_OVER));
            }
            PeerCluster::Unknown => status.nodes.iter().any(|node| node.address == *address),
        };
    }
    if has_member {
        return Ok(());
    }
    let fact = format!("belongs to cluster {}, and no member answers at {}", status.cluster.name, addresses.join(", "));
    Err(difference(&fact, "`hasup nodes` lists the members"))
}

/// Waits as the first `start` or `join` did, which may have been interrupted. Returns the last status.
async fn wait_until_ready(client: &ApiClient, mut status: Status, out: OutputWriter) -> Result<Status, CliError> {
    let mut since = Instant::now();
    // With `--json`, a program reads the error from standard error.
    let mut owes_notice = !out.is_json();
    loop {
        let has_role =
            if status.state == NodeState::Active { status.active_ready } else { status.assigned().is_some() };
        let is_ready = has_role && has_joined(&status, since.elapsed() > UNREACHABLE_GRACE_PERIOD);
        // Right after starting, a node does not know of its own admission yet.
        if is_ready || status.not_a_member.is_some() && since.elapsed() > UNREACHABLE_GRACE_PERIOD {
            return Ok(status);
        }
        if status.state == NodeState::Joining && status.progress.is_some() {
            since = Instant::now();
        } else if since.elapsed() > READY_TIMEOUT {
            let text = format!(
                "{} exists, but is not ready: {}. Nothing was changed. `hasup status` shows more",
                status.me,
                describe_delay(&status, has_role)
            );
            return Err(ApiError::new(ErrorCode::Unavailable, text).into());
        } else if since.elapsed() > WAIT_NOTICE_DELAY && std::mem::take(&mut owes_notice) {
            let (name, delay) = (&status.me, describe_delay(&status, has_role));
            let limit = READY_TIMEOUT.as_secs();
            print_escaped_to_stderr(&format!("{name} is not ready yet: {delay}. Waiting for up to {limit} s"))?;
        }
        sleep(STATUS_POLL_INTERVAL).await;
        status = client.status().await?;
    }
}

fn describe_delay(status: &Status, has_role: bool) -> String {
    if status.writes_blocked.as_ref().is_some_and(|blocked| blocked.reason == WritesBlockedReason::NoQuorum) {
        return "it has no quorum".to_owned();
    }
    if let Some(reason) = status.waiting_on.first() {
        return format!("it is waiting for {reason}");
    }
    let reason = match status.state {
        _ if !has_role => "no node is active and accepts writes",
        _ if status.postgres.rejects_clients => "its PostgreSQL rejects clients",
        NodeState::Standby if status.cluster.no_database => "it does not vote yet",
        NodeState::Standby if !status.postgres.is_streaming && status.receiver().is_some() => "it does not stream",
        NodeState::Standby if !status.postgres.is_streaming => "it does not stream from the primary",
        NodeState::Standby if status.postgres.warnings.is_none() => "its collations were not compared yet",
        NodeState::Standby | NodeState::Active | NodeState::Witness => "it does not vote yet",
        state => return format!("its state is {state}"),
    };
    reason.to_owned()
}
