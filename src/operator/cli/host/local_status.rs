//! Diagnoses why the local node does not respond, so that this is reported first when another member responds instead.

use std::io::{self, ErrorKind};
use std::path::Path;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::Status;
use hasup_api::verdict::{all_problems, prepend_problem};
use hasup_base::config::NodeConfig;
use hasup_base::sys::{optional, unprivileged};
use hasup_data_dir::agent_server::ServerDirectory;
use hasup_data_dir::identity::SavedNodeIdentity;
use hasup_data_dir::init_request::InitRequest;
use hasup_data_dir::last_exit::{DaemonExitReason, LastExit};
use hasup_data_dir::pool_directory;
use hasup_http::client::ApiTarget;

use super::local::{self, LocalSettings};
use super::{idle_unit, systemd};
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::output::responses::format_unix_time;

/// Message for a machine without a node, shown if no other member responds either.
pub(crate) const NO_NODE_MESSAGE: &str =
    "There is no hasup node on this machine. `hasup start` creates a cluster, `hasup join` joins one";

/// A node's status, with a notice if another member responded in place of the local node.
#[derive(Debug)]
pub(crate) struct StatusWithNotice {
    pub(crate) status: Status,
    /// Why the local node did not respond, if another member responded instead.
    pub(crate) notice: Option<String>,
    /// Whether this user lacks permission to connect to the local node, which may be healthy.
    pub(crate) is_access_denied: bool,
}

impl StatusWithNotice {
    /// Returns the status with all its problems, including that the local node does not respond.
    pub(crate) fn into_status_with_local_problem(mut self) -> Status {
        self.status.problems = all_problems(&self.status).into_owned();
        // A user without access to the local node has queried another node, which is no reason to warn.
        if let Some(notice) = self.notice.filter(|_| !self.is_access_denied) {
            prepend_problem(&mut self.status, Problem::new(ProblemCode::LocalNodeDown, notice));
        }
        self.status
    }
}

/// The reason why the local node does not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalNodeDiagnosis {
    /// The explanation of why the local node does not respond, with advice and without a final period.
    pub(crate) message: String,
    /// Whether this user lacks permission to connect to the node, which may be healthy.
    pub(crate) is_access_denied: bool,
    /// Whether the node was removed from its cluster, so that only its data remains.
    pub(crate) has_left: bool,
}

/// Fetches the status from the `--target` nodes, or else from the local node, falling back to the other members of its
/// cluster.
pub(crate) async fn fetch_status(cli: &Cli) -> Result<StatusWithNotice, CliError> {
    let client = local::client(cli)?;
    let own = client.targets().iter().find_map(|target| match target {
        ApiTarget::Admin(socket) => Some(socket.as_path()),
        ApiTarget::Tcp(_) => None,
    });
    match client.status_with_target().await {
        Ok((status, ApiTarget::Admin(_))) => {
            // Servers of `hasup agent` have no API port, and their user's home is the directory of their configuration.
            if !cli.reach.data_dir.as_ref().is_some_and(|dir| ServerDirectory::holds_cluster_of_agent(Path::new(dir))) {
                local::cache_member_api_addresses(&status);
            }
            Ok(StatusWithNotice { status, notice: None, is_access_denied: false })
        }
        Ok((status, ApiTarget::Tcp(_))) => {
            local::cache_member_api_addresses(&status);
            let found = diagnose_unresponsive_node_if_present(cli, own, Some(&status)).await;
            let is_closed = found.as_ref().is_some_and(|found| found.is_access_denied);
            let notice = found.map(|found| format!("{}. This answer is from {}", found.message, status.me));
            Ok(StatusWithNotice { status, notice, is_access_denied: is_closed })
        }
        Err(error) => Err(match (diagnose_unresponsive_node_if_present(cli, own, None).await, own) {
            (Some(own), _) => ApiError::new(error.code, format!("{}. {}", own.message, error.message)).into(),
            (None, Some(_)) => no_node_error(&error, client.targets()).into(),
            (None, None) => error.into(),
        }),
    }
}

/// Replaces the `error` of a command that reached no node, if the cause is that this machine has none and knows no
/// other.
pub(crate) async fn explain_missing_node(cli: &Cli, error: ApiError) -> ApiError {
    if error.code != ErrorCode::Unreachable {
        return error;
    }
    let Ok(client) = local::client(cli) else { return error };
    let [ApiTarget::Admin(socket)] = client.targets() else { return error };
    match diagnose_unresponsive_node_if_present(cli, Some(socket.as_path()), None).await {
        Some(_) => error,
        None => no_node_error(&error, client.targets()),
    }
}

/// Returns the error for a machine without a node. The client's own `error` is added only if other machines were among
/// its `targets`: that the local socket is missing says nothing new.
fn no_node_error(error: &ApiError, targets: &[ApiTarget]) -> ApiError {
    match targets {
        [ApiTarget::Admin(_)] => ApiError::new(error.code, NO_NODE_MESSAGE),
        _ => ApiError::new(error.code, format!("{NO_NODE_MESSAGE}. {}", error.message)),
    }
}

/// Explains why the local node behind `socket` does not respond. Returns `None` if this machine has no node. `others`
/// is the status from a member that responded instead.
pub(crate) async fn diagnose_unresponsive_node_if_present(
    cli: &Cli,
    socket: Option<&Path>,
    others: Option<&Status>,
) -> Option<LocalNodeDiagnosis> {
    let socket = socket?;
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default()).ok()?.config;
    if idle_unit::missing_data_dir().is_some_and(|missing| missing == config.data_dir) {
        let message = idle_unit::describe_missing_node(&config.data_dir);
        return Some(LocalNodeDiagnosis { message, is_access_denied: false, has_left: false });
    }
    if !has_local_node(&config, socket) {
        return None;
    }
    let mut found = diagnose_unresponsive_node(&config, socket, others).await;
    // Another member knows nothing about this node's pool, so its status omits that.
    let may_have_pool =
        || unprivileged::run_unprivileged(|| optional::exists(pool_directory(&config.data_dir)).unwrap_or(true));
    if others.is_some() && !found.is_access_denied && !found.has_left && may_have_pool() {
        let name = &config.node_name;
        found.message = format!("{}. Without hasup, the pool on {name} may refuse or delay clients", found.message);
    }
    Some(found)
}

/// Explains why the node of `config` does not respond on `socket`. `others` is the status from a member that responded
/// instead.
pub(crate) async fn diagnose_unresponsive_node(
    config: &NodeConfig,
    socket: &Path,
    others: Option<&Status>,
) -> LocalNodeDiagnosis {
    // A hung daemon refuses connections once its backlog is full.
    let connected = match unprivileged::connect_to(socket) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
        connected => connected.map(drop),
    };
    let is_closed = connected.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    // Files that this user cannot read are treated as absent.
    let ended = LastExit::load(&config.data_dir);
    let identity = SavedNodeIdentity::load(&config.data_dir).ok().flatten();
    let is_disowned = identity.is_some_and(|own| others.is_some_and(|others| proves_removal(others, &own)));
    let has_left = ended.as_ref().is_some_and(|ended| ended.why == DaemonExitReason::Left) || is_disowned;
    if connected.is_err() && !is_closed && has_left {
        return LocalNodeDiagnosis {
            message: removed_node_message(config, ended.as_ref()),
            is_access_denied: is_closed,
            has_left,
        };
    }
    let is_stopped_agent = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
            && ServerDirectory::holds_cluster_of_agent(&config.data_dir)
    };
    let told = match &connected {
        Err(error) if is_stopped_agent(error) => {
            "`hasup agent` is not running on this machine. Start its unit, usually with `systemctl start consul`"
                .to_owned()
        }
        _ => unresponsive_message(connected, socket, ended.as_ref(), systemd::has_unit()),
    };
    LocalNodeDiagnosis { message: told, is_access_denied: is_closed, has_left: false }
}

/// Returns whether the status `others` proves that the node `own` was removed. It must come from the same cluster, with
/// quorum.
fn proves_removal(others: &Status, own: &SavedNodeIdentity) -> bool {
    others.cluster.id == own.cluster_id
        && others.cluster.majority
        && others.nodes.iter().all(|node| node.id != own.node_id)
}

/// Builds the message for a stopped node that was removed from its cluster, with instructions for its remaining data.
fn removed_node_message(config: &NodeConfig, ended: Option<&LastExit>) -> String {
    let since = ended.map(|ended| format!(" since {}", format_unix_time(ended.at))).unwrap_or_default();
    format!(
        "{} was removed from the cluster, and hasup is stopped here{since}. Its data is still in {}. To join again, run \
         `hasup destroy --yes` here, then `hasup join`",
        config.node_name,
        config.data_dir.display()
    )
}

fn has_local_node(config: &NodeConfig, socket: &Path) -> bool {
    // A refused start leaves no node behind, while an interrupted one is resumed.
    let is_member = unprivileged::run_unprivileged(|| SavedNodeIdentity::path(&config.data_dir).try_exists());
    let is_begun = || InitRequest::load(&config.data_dir).is_ok_and(|begin| begin != InitRequest::Run);
    // A directory that this user cannot read may contain a node.
    unprivileged::run_unprivileged(|| optional::exists(socket).unwrap_or(false))
        || is_member.map_or_else(|_| config.data_dir.is_dir(), |is_member| is_member || is_begun())
}

fn unresponsive_message(connected: io::Result<()>, socket: &Path, ended: Option<&LastExit>, has_unit: bool) -> String {
    let start = if has_unit {
        "`systemctl start hasup` starts it, and `journalctl -u 'hasup*'` shows its log"
    } else {
        "`hasup run` starts it"
    };
    match connected {
        Ok(()) => "hasup is running on this machine but does not answer: look at its log".to_owned(),
        Err(error) if error.kind() == ErrorKind::WouldBlock => unresponsive_message(Ok(()), socket, ended, has_unit),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            format!("this user may not talk to the node on this machine (no access to {}): use sudo", socket.display())
        }
        Err(_) => {
            let because = match ended {
                None => format!(": {start}"),
                Some(LastExit { at, why: DaemonExitReason::Stopped | DaemonExitReason::Left }) => {
                    format!(": it was stopped at {}. {start}", format_unix_time(*at))
                }
                Some(LastExit { at, why: DaemonExitReason::Failed(error) }) => {
                    format!(": it ended with an error at {}. {start}. The error: {error}", format_unix_time(*at))
                }
            };
            format!("hasup is not running on this machine{because}")
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::config::Address;
    use hasup_base::types::NodeId;

    use super::*;
    use crate::output::responses::tests::example_status;

    #[test]
    fn stopped_node_is_distinguished_from_denied_access_and_hang() {
        let ended = |why| LastExit { at: 0, why };
        let told = |connected: io::Result<()>, ended: Option<&LastExit>, has_unit| {
            unresponsive_message(connected, Path::new("/run/hasup/n1.sock"), ended, has_unit)
        };
        for kind in [ErrorKind::NotFound, ErrorKind::ConnectionRefused] {
            let text = told(Err(kind.into()), None, true);
            assert!(text.contains("is not running on this machine: `systemctl start hasup`"), "{text}");
            assert!(told(Err(kind.into()), None, false).contains("`hasup run`"));
            let stopped = told(Err(kind.into()), Some(&ended(DaemonExitReason::Stopped)), true);
            assert!(stopped.contains(": it was stopped at 1970-01-01T00:00:00Z. `systemctl start hasup`"), "{stopped}");
            let failed = told(Err(kind.into()), Some(&ended(DaemonExitReason::Failed("no disk".to_owned()))), true);
            assert!(failed.ends_with("The error: no disk"), "{failed}");
        }
        let closed = told(Err(ErrorKind::PermissionDenied.into()), None, true);
        assert!(closed.contains("no access to /run/hasup/n1.sock") && !closed.contains("is not running"), "{closed}");
        assert!(told(Ok(()), None, true).contains("does not answer"));
    }

    #[test]
    fn only_own_cluster_with_quorum_proves_removal() {
        let mut others = example_status();
        let own = |node_id, cluster_id: &str| SavedNodeIdentity {
            node_id: NodeId(node_id),
            name: "n9".parse().unwrap(),
            cluster_id: cluster_id.to_owned(),
            cluster_generation: 1,
            peers: Vec::new(),
            postgres_major: None,
            no_postgres: false,
        };
        assert!(proves_removal(&others, &own(9, "c0ffee")));
        assert!(!proves_removal(&others, &own(2, "c0ffee")), "it is one");
        assert!(
            !proves_removal(&others, &own(9, "another")),
            "following the advice would delete a healthy member's data"
        );
        others.cluster.majority = false;
        assert!(!proves_removal(&others, &own(9, "c0ffee")), "it may have joined since");
    }

    #[test]
    fn machine_without_a_node_says_only_that_unless_others_were_tried() {
        let error = ApiError::new(ErrorCode::Unreachable, "No node could be reached");
        let mut targets = vec![ApiTarget::Admin("/run/hasup/n1.sock".into())];
        let alone = no_node_error(&error, &targets);
        assert_eq!((alone.code, alone.message.as_str()), (ErrorCode::Unreachable, NO_NODE_MESSAGE));

        targets.push(ApiTarget::Tcp(Address::parse("db2", 7401).unwrap()));
        assert_eq!(no_node_error(&error, &targets).message, format!("{NO_NODE_MESSAGE}. No node could be reached"));
    }
}
