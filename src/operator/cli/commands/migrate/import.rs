//! `hasup migrate consul --import`: gives a server the snapshot that its new cluster starts with.
//!
//! Only Consul's last leader is sure to have applied every acknowledged write, and only once it has lost its quorum can
//! no further write be acknowledged. The command therefore starts on the leader, and watches the others stop.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::fs::{ensure_dir, write_durably};
use hasup_base::sys::unprivileged::run_unprivileged;
use hasup_consul::snapshot::{SnapshotReport, inspect_snapshot};
use hasup_consul_cli::{AgentReadError, AgentReader};
use hasup_consul_config::AgentOptions;
use hasup_data_dir::agent_server::{ServerDirectory, StagedImport};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::formation::FormationSettings;
use crate::CliError;
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for connecting to another server, after which it counts as stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one request to Consul, which may be for a snapshot of hundreds of megabytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const CONSUL_MUST_RUN: &str = "Run this on Consul's leader, while Consul runs there. If hasup has replaced it too early, put \
    Consul back on all servers and start over";

/// The source and the terms of an import.
pub(super) struct ImportRequest<'a> {
    /// The snapshot file, or `None` to take the snapshot from the running Consul.
    pub(super) file: Option<&'a Path>,
    pub(super) http_addr: Option<&'a str>,
    pub(super) accepts_loss: bool,
    /// The server's configuration.
    pub(super) options: &'a AgentOptions,
}

pub(super) async fn run(
    directory: &ServerDirectory,
    request: ImportRequest<'_>,
    out: OutputWriter,
) -> Result<(), CliError> {
    if request.options.role.cluster().is_none_or(|cluster| cluster.bootstrap_expect.is_none()) {
        return Err(CliError::Refused(
            "only a server with `retry_join` and `bootstrap_expect` imports, as it founds the cluster. Nothing was \
             changed. Run this on Consul's leader, and give it these settings; a single server lists its own address"
                .to_owned(),
        ));
    }
    if run_unprivileged(|| directory.is_active_member())? {
        return Err(CliError::Refused(format!(
            "this server is a member of a hasup cluster, and only a new cluster imports. Nothing was changed. To \
             replace the cluster's data, run `consul snapshot restore`. If that cluster is no longer in use, move {} \
             away on each server",
            directory.cluster_dir().display()
        )));
    }
    run_unprivileged(|| ensure_dir(&directory.own_dir(), 0o700))
        .with_context(|| format!("create {}. Nothing was changed", directory.own_dir().display()))?;
    let snapshot = match request.file {
        Some(file) => std::fs::read(file).with_context(|| format!("read {}. Nothing was changed", file.display()))?,
        None => capture(directory, &request).await?,
    };
    let report = require_importable(&snapshot, &request)?;
    if let Some(warning) = report.dropped_fields_warning() {
        print_escaped_to_stderr(&format!("warning: {warning}"))?;
    }
    let at_ms = wall_now().as_millis() as u64;
    let staged = StagedImport {
        last_index: report.last_index,
        at_ms,
        accepts_loss: request.accepts_loss,
        is_from_last_leader: request.file.is_none(),
    };
    run_unprivileged(|| {
        directory.withdraw_import()?;
        let path = directory.import_path();
        write_durably(&path, &snapshot, 0o600).with_context(|| format!("write {}", path.display()))?;
        directory.stage_import(&staged)
    })?;
    let caveat = if request.file.is_some() { "Whatever was written after it was taken will be lost. " } else { "" };
    let text = format!(
        "The snapshot at index {} is ready for import ({}). {caveat}Now start hasup in place of Consul here, and \
         on the client agents",
        report.last_index, report.counts
    );
    out.print_outcome(true, &json!({ "snapshot": report, "path": directory.import_path() }), &text)
}

fn require_importable(snapshot: &[u8], request: &ImportRequest<'_>) -> Result<SnapshotReport, CliError> {
    let refuse = |why: String| CliError::Refused(format!("{why}. Nothing was imported"));
    let report = inspect_snapshot(snapshot).map_err(|error| refuse(error.to_string()))?;
    let own = &request.options.datacenter;
    if !report.datacenter.is_empty() && !own.eq_ignore_ascii_case(&report.datacenter) {
        return Err(refuse(format!(
            "the snapshot is of the datacenter {}, but this server is in {own}",
            report.datacenter
        )));
    }
    if !report.losses.is_empty() && !request.accepts_loss {
        let losses = &report.losses;
        return Err(refuse(format!("hasup cannot hold: {losses}. To move without these, add --accept-loss")));
    }
    Ok(report)
}

/// The Raft state of a Consul server.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RaftProgress {
    is_leader: bool,
    /// The address of the leader that the server knows, or an empty string.
    leader: String,
    term: u64,
    last_log_term: u64,
    commit_index: u64,
    /// Whether all committed entries are in the server's tables.
    has_applied_all: bool,
    peers: u64,
}

impl RaftProgress {
    /// Parses the response to `/v1/agent/self`. Returns `None` if it is not that of a Consul server.
    fn parse(agent: &Value) -> Option<Self> {
        let raft = &agent["Stats"]["raft"];
        let number = |name: &str| raft[name].as_str()?.parse::<u64>().ok();
        Some(Self {
            is_leader: raft["state"] == "Leader",
            leader: agent["Stats"]["consul"]["leader_addr"].as_str()?.to_owned(),
            term: number("term")?,
            last_log_term: number("last_log_term")?,
            commit_index: number("commit_index")?,
            has_applied_all: number("applied_index")? >= number("commit_index")? && number("fsm_pending")? == 0,
            peers: number("num_peers")?,
        })
    }
}

async fn fetch(read: impl Future<Output = Result<Vec<u8>, AgentReadError>>) -> Result<Vec<u8>, CliError> {
    let read = timeout(REQUEST_TIMEOUT, read).await.unwrap_or_else(|_| Err(AgentReadError("no response".to_owned())));
    read.map_err(|AgentReadError(why)| {
        CliError::Failed(anyhow::anyhow!(
            "could not read from Consul: {why}. Nothing was imported. With ACLs, CONSUL_HTTP_TOKEN_FILE must name a \
             management token. {CONSUL_MUST_RUN}"
        ))
    })
}

async fn fetch_progress(reader: &AgentReader) -> Result<(RaftProgress, Value), CliError> {
    let agent: Value = serde_json::from_slice(&fetch(reader.get("agent/self")).await?).unwrap_or_default();
    let progress = RaftProgress::parse(&agent).ok_or_else(|| {
        CliError::Refused(format!("the agent is not a Consul server. Nothing was changed. {CONSUL_MUST_RUN}"))
    })?;
    Ok((progress, agent))
}

/// Waits on Consul's leader until the other servers have stopped, and returns a snapshot with every acknowledged write.
async fn capture(directory: &ServerDirectory, request: &ImportRequest<'_>) -> Result<Vec<u8>, CliError> {
    let reader = AgentReader::new(request.http_addr).map_err(|AgentReadError(why)| CliError::Usage(why))?;
    let (mut led, agent) = fetch_progress(&reader).await?;
    if !led.is_leader {
        return Err(CliError::Refused(match led.leader.as_str() {
            "" => {
                "Consul has no leader, so this server may lack writes. Nothing was changed. Start Consul on the other \
                   servers again, and run this on the leader"
                    .to_owned()
            }
            leader => format!("this server is not Consul's leader. Nothing was changed. Run this on {leader}"),
        }));
    }
    if agent["DebugConfig"]["DataDir"]
        .as_str()
        .map(Path::new)
        .is_some_and(|dir| dir.is_absolute() && dir != directory.data_dir())
    {
        return Err(CliError::Refused(format!(
            "the Consul that responds is not the one of {}. Nothing was changed. Run this on the leader's machine",
            directory.data_dir().display()
        )));
    }
    // Whatever would fail later fails now, while Consul still serves.
    require_importable(&fetch(reader.get("snapshot")).await?, request)?;
    run_unprivileged(|| directory.withdraw_import())?;
    let peers: Vec<String> =
        serde_json::from_slice(&fetch(reader.get("status/peers")).await?).context("read Consul's servers")?;
    let others: Vec<&str> = peers.iter().map(String::as_str).filter(|peer| *peer != led.leader).collect();
    if others.is_empty() {
        return Err(CliError::Refused(
            "this is Consul's only server, so nothing ends its writes. Nothing was changed. Stop its clients, run \
             `consul snapshot save FILE`, stop Consul, and run `hasup migrate consul --import FILE`"
                .to_owned(),
        ));
    }
    let addresses: Vec<_> = peers.iter().filter_map(|peer| Some(peer.parse::<SocketAddr>().ok()?.ip())).collect();
    let problems = FormationSettings::from_options(request.options).await.unwrap_or_default().problems(&addresses);
    if !problems.is_empty() {
        return Err(CliError::Refused(format!(
            "the servers would not form a cluster as hasup. Nothing was imported. On each server, {}",
            problems.join("; ")
        )));
    }
    print_escaped_to_stderr(&format!(
        "Waiting for Consul to stop on {}. Switch them to hasup now",
        others.join(" and ")
    ))?;
    loop {
        sleep(POLL_INTERVAL).await;
        let (now, _) = fetch_progress(&reader).await?;
        if now.is_leader && now.peers == 0 {
            return Err(CliError::Refused(
                "the other servers have left Consul's cluster instead of stopping, so this one still accepts writes. \
                 Nothing was imported. Start Consul on them again, repeat this, and stop them with SIGKILL"
                    .to_owned(),
            ));
        }
        if now.is_leader {
            led = now;
            continue;
        }
        if !now.leader.is_empty() && now.leader != led.leader || now.last_log_term > led.term {
            return Err(CliError::Refused(
                "another server has become Consul's leader. Nothing was imported. Start Consul on all servers again, \
                 and run this on the leader"
                    .to_owned(),
            ));
        }
        if now.has_applied_all && !is_any_listening(&others).await {
            let snapshot = fetch(reader.get_stale("snapshot")).await?;
            let (after, _) = fetch_progress(&reader).await?;
            if !after.is_leader && after.commit_index == now.commit_index && !is_any_listening(&others).await {
                return Ok(snapshot);
            }
        }
    }
}

async fn is_any_listening(addresses: &[&str]) -> bool {
    let connections = addresses.iter().map(|address| timeout(CONNECT_TIMEOUT, TcpStream::connect(*address)));
    join_all(connections).await.iter().any(|connection| matches!(connection, Ok(Ok(_))))
}
