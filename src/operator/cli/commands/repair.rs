//! `hasup repair`: restores a lost or damaged Raft log from the peers, keeping the node's database. With `--from`, a
//! running node replaces its diverged state by that of another member.

use std::time::Duration;

use anyhow::Context;
use hasup_api::error::ErrorCode;
use hasup_api::request::NodeRequest;
use hasup_api::status::RaftRole;
use hasup_base::config::NodeConfig;
use hasup_base::sys::unprivileged;
use hasup_data_dir::identity::SavedNodeIdentity;
use hasup_data_dir::lock::LockError;
use hasup_data_dir::raft_log_reset::RaftLogResetLock;
use hasup_data_dir::{peer_api_cache, store_repair_path};
use hasup_http::client::{ApiClient, ApiTarget};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::readiness::STATUS_POLL_INTERVAL;
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::local::{self, LocalSettings};
use crate::host::{local_status, systemd};
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

/// Timeout for locking the data directory between two start attempts of a failing daemon.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the request to the other members is retried while they have no quorum.
const REQUEST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long `hasup repair --from` waits for the repair, which continues after this timeout.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the local node replace its replicated state by that of the member `from`, and waits for completion.
pub(crate) async fn run_store_repair_from_member(cli: &Cli, from: &str, out: OutputWriter) -> Result<(), CliError> {
    if !cli.reach.target.is_empty() {
        return Err(CliError::Refused(
            "--from repairs the node on this machine and cannot be combined with --target. Nothing was done".to_owned(),
        ));
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let own =
        ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None).context("prepare to ask the node")?;
    // The node responds once the request is on disk, and deletes that file when the repair is done.
    own.request(&NodeRequest::RepairStore { from: from.to_owned() }).await?;
    let (name, deadline) = (config.node_name.as_str(), Instant::now() + REPAIR_TIMEOUT);
    while !matches!(unprivileged::run_unprivileged(|| store_repair_path(&config.data_dir).try_exists()), Ok(false)) {
        if Instant::now() > deadline {
            return Err(CliError::Failed(anyhow::anyhow!(
                "{name} has not received the state of {from} within {} s. The repair continues, and needs {from} to become \
                 the Raft leader. Run `hasup check` on {from}",
                REPAIR_TIMEOUT.as_secs()
            )));
        }
        sleep(STATUS_POLL_INTERVAL).await;
    }
    let text = format!("{name} has the replicated state of {from}. `hasup salvage` lists what only {name} had");
    out.print_outcome(true, &json!({"node": name, "from": from}), &text)
}

pub(crate) async fn run(cli: &Cli, out: OutputWriter) -> Result<(), CliError> {
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let Some(identity) = SavedNodeIdentity::load(&config.data_dir)? else {
        return Err(CliError::Refused(format!(
            "there is no hasup node in {}. Nothing was done",
            config.data_dir.display()
        )));
    };
    let name = identity.name.to_string();
    let lost = lock_data_dir(&config).await?;
    if !lost.has_promises_file()? {
        return Err(CliError::Refused(format!(
            "{name} has lost more than its Raft log: the file {} is missing, which holds its promises to the cluster. \
             Nothing was done. Run `hasup nodes replace {name}` on another member and `hasup destroy --yes` here, then \
             join again",
            config.data_dir.join("promises").display()
        )));
    }
    if peer_api_cache::load(&config.data_dir).is_empty() && identity.peers.is_empty() && cli.reach.target.is_empty() {
        return Err(CliError::Refused(format!(
            "no other member of the cluster is known here, and only the others have the Raft log that {name} needs. Nothing was \
             done. Name one with --target. If {name} is the only node, restore its files from a backup"
        )));
    }
    let client = local::client(cli)?;
    let mut told = String::new();
    while let Err(error) = client.request(&NodeRequest::LogLost { name: name.clone() }).await {
        let may_come = error.code.is_retryable() || error.code == ErrorCode::Unknown;
        if !may_come {
            return Err(error.into());
        }
        if told != error.message {
            told.clone_from(&error.message);
            print_escaped_to_stderr(&format!("waiting for a majority of the nodes without {name}: {told}"))?;
        }
        sleep(REQUEST_RETRY_DELAY).await;
    }
    let aside = lost.reset_log()?;
    drop(lost);
    let former = aside.as_ref().map_or_else(String::new, |aside| {
        format!(". The former one is in {}: delete it if nobody needs it", aside.display())
    });
    let is_started = systemd::manages_data_dir(&config.data_dir)? && systemd::has_unit();
    let text = if is_started {
        systemd::resume()?;
        wait_until_voting(&config).await?;
        format!("{name} has the Raft log of the other nodes, and its data as it was{former}")
    } else {
        format!("{name} begins a new Raft log, and keeps its data, once you start hasup here: `hasup run`{former}")
    };
    out.print_outcome(true, &json!({"node": name, "former_log": aside, "is_started": is_started}), &text)
}

/// Locks the data directory, which keeps the daemon from starting while its supervisor retries it.
async fn lock_data_dir(config: &NodeConfig) -> Result<RaftLogResetLock, CliError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match RaftLogResetLock::lock(&config.data_dir) {
            Ok(lost) => return Ok(lost),
            Err(LockError::AlreadyLocked { .. }) if Instant::now() < deadline => sleep(Duration::from_millis(5)).await,
            Err(error @ LockError::AlreadyLocked { .. }) => {
                let own = ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None)
                    .context("prepare to ask the node")?;
                let advice = match own.status().await {
                    Ok(_) => {
                        "Nothing was done. If `hasup check` reports a diverged state, run `hasup repair --from NODE`"
                            .to_owned()
                    }
                    Err(_) => {
                        local_status::diagnose_unresponsive_node(config, &config.admin_socket(), None).await.message
                    }
                };
                return Err(CliError::Refused(format!(
                    "{error}. This command is for a node that does not start, as its Raft log is lost or damaged. {advice}"
                )));
            }
            Err(error) => return Err(CliError::Failed(error.into())),
        }
    }
}

/// Waits until the local node is a voter again, or a learner that is the spare of an even-sized cluster.
async fn wait_until_voting(config: &NodeConfig) -> Result<(), CliError> {
    let own =
        ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None).context("prepare to ask the node")?;
    loop {
        if let Ok(status) = own.status().await
            && let Some(me) = status.node(&status.me)
        {
            let is_spare = me.raft == RaftRole::Learner
                && (!me.capabilities().votes || status.voting_nodes().count().is_multiple_of(2));
            if is_spare || matches!(me.raft, RaftRole::Leader | RaftRole::Follower) {
                return Ok(());
            }
        }
        sleep(STATUS_POLL_INTERVAL).await;
    }
}
