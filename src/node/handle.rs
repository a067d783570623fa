//! The one way in: everybody outside the node talks to it through a [`Handle`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_consul::AclMode;
use hasup_files::{DirectoryStatus, LeftOut, Safe};
use serde::{Deserialize, Serialize, Serializer};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::error::{ErrorCode, HandleError};
use super::keys::{KvChanged, KvEntries};
use super::left_behind::LifeWord;
use super::progress::span;
use super::recovery::RecoveryInfo;
use super::salvage::{Salvage, SalvageRows};
use super::status::Status;
use crate::config::{Secret, SharedReport};
use crate::ha::record::Event;
use crate::ha::why::{LogLine, Why};
use crate::types::Mode;

/// A member that has been unreachable for so long is gone for good, unless somebody says otherwise: restarts and repairs mostly take less.
pub const TERMINATED_AFTER: Duration = Duration::from_secs(3600);

/// What a node can be asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Make another node active, in order.
    Switchover {
        /// The node; any fit one where absent.
        to: Option<String>,
        /// Even where what is declared for the active node could not run.
        force: bool,
    },
    /// Make another node active, in order, at a moment to come; replaces what was planned before.
    SwitchoverPlan {
        /// The node; any fit one where absent.
        to: Option<String>,
        /// The moment, as a wall-clock second.
        at: u64,
    },
    /// Cancel the switchover that is planned.
    SwitchoverCancel,
    /// Have all stay as it is while somebody works by hand.
    Pause {
        /// For how long; until somebody ends it where absent.
        lasts: Option<Duration>,
    },
    /// End that.
    Resume,
    /// Make a node active although nobody resigned in order.
    Promote {
        /// The node.
        node: String,
        /// Even where acknowledged commits may be lost.
        force: bool,
    },
    /// Change how a node is treated; what is absent stays.
    NodesSet {
        /// The node.
        name: String,
        /// Its new priority.
        priority: Option<u32>,
        /// Whether it is never made active by itself.
        nofailover: Option<bool>,
    },
    /// Change how the asked node takes part; the active role follows that.
    ModeSet {
        /// Its new mode.
        mode: Mode,
    },
    /// Remove a node that is not active.
    NodesRemove {
        /// The node.
        name: String,
    },
    /// Have a standby copy the database anew, although its data may look sound. Answered once it does.
    NodesRebuild {
        /// The node.
        name: String,
    },
    /// Keep the place of a lost node for another machine, which joins under its name.
    NodesReplace {
        /// The lost node.
        name: String,
    },
    /// Give the asked node the new addresses of members whose machines were moved. Needs no quorum.
    NodesMoved {
        /// `host` or `host:port` of the peer port, by node name.
        addresses: BTreeMap<String, String>,
    },
    /// Take the vote of a node away that has lost its Raft log, so that it may begin a new one.
    LogLost {
        /// The node.
        name: String,
    },
    /// Replace the asked node's diverged replicated state by that of another member.
    RepairStore {
        /// The member whose state is kept.
        from: String,
    },
    /// Return the members that are gone for good.
    TerminatedList {
        /// Only those that have been unreachable for at least so long.
        silent_for: Duration,
    },
    /// Remove the members that are gone for good.
    TerminatedRemove {
        /// Only those that have been unreachable for at least so long.
        silent_for: Duration,
        /// Only these; all of them where empty.
        only: Vec<String>,
    },
    /// Take the asked node out of the cluster.
    Leave,
    /// Return the options.
    OptionsList,
    /// Change options: all of these or none.
    OptionsSet {
        /// Names and values as written.
        changes: BTreeMap<String, String>,
    },
    /// Return the PostgreSQL settings and access rows of all nodes.
    PostgresList,
    /// Change PostgreSQL settings for all nodes: all of these or none.
    PostgresSet {
        /// Names and values; without a value, the setting is removed.
        changes: BTreeMap<String, Option<String>>,
    },
    /// Add an access row for all nodes.
    AccessAdd {
        /// The row, as in `pg_hba.conf`.
        row: String,
        /// Its number among the rows, from 1; the last one where absent.
        at: Option<usize>,
    },
    /// Remove an access row.
    AccessRemove {
        /// Its number, or its text.
        row: String,
    },
    /// Restart PostgreSQL on one node after the other.
    PostgresRestart {
        /// Also where no setting waits for it.
        all: bool,
    },
    /// Make a join token.
    TokenCreate {
        /// How long it admits.
        ttl: Duration,
    },
    /// Return the join tokens, without their secrets.
    TokenList,
    /// End a join token.
    TokenRevoke {
        /// Its public part.
        id: String,
    },
    /// Return whether Consul's clients need tokens.
    Acl {
        /// Have it so on all nodes first; as it is where absent.
        mode: Option<AclMode>,
        /// Make a new token that may everything. The first one is made with the first `mode`.
        makes_token: bool,
    },
    /// Return the newest events, oldest first.
    History {
        /// At most so many.
        limit: u32,
    },
    /// Explain why the active role is where it is.
    Why {
        /// The wall-clock second to answer for; the present where absent.
        at: Option<u64>,
    },
    /// Return the logs of all nodes as one.
    Logs {
        /// The wall-clock second to begin with.
        since: u64,
    },
    /// Return what all nodes had committed and the cluster went on without.
    Salvage,
    /// Return the rows of that.
    SalvageRows {
        /// Which, as `Salvage` names it.
        id: String,
    },
    /// Delete what was put aside.
    SalvageDrop {
        /// Which, as `Salvage` names it.
        id: String,
    },
    /// Return the cluster's authority with its key, for a backup.
    CaExport,
    /// Replace the cluster's authority by one exported before.
    CaImport {
        /// What `CaExport` gave.
        bundle: Secret,
    },
    /// Return how clients connect to PostgreSQL.
    Dsn,
    /// Give the application's role a new password, on all nodes.
    PasswordSet {
        /// The password; one is drawn where absent.
        password: Option<Secret>,
    },
    /// Return what root has declared on a node.
    Declared {
        /// The node; the active one where absent.
        from: Option<String>,
    },
    /// Return how the mirrored directories are on all nodes.
    Files,
    /// Answer once a majority of the nodes has a file or folder on disk.
    FilesWait {
        /// Its full path on the active node.
        path: PathBuf,
        /// How long to wait.
        within: Duration,
    },
    /// Return what it would mean to go on with the asked node alone.
    RecoverLook {
        /// Whether to judge the recovery as a forced one.
        force: bool,
    },
    /// Confirm that the machines of overruled recoveries are off.
    RecoverAcknowledge,
    /// Go on with the asked node alone, as the others are lost for good.
    Recover {
        /// The nodes that are off, by the word of a person.
        off: Vec<String>,
        /// Whether to recover although the node was removed, is a clone or is superseded, or other nodes still run.
        force: bool,
    },
    /// Join the cluster that was recovered without the asked node.
    Rejoin {
        /// Whether its former database is deleted, instead of put aside.
        drops_data: bool,
    },
    /// Return which life of the cluster the asked node knows of, and take the asker's word of it.
    Life {
        /// The asker's.
        word: Option<LifeWord>,
    },
    /// End the daemon in order.
    Shutdown {
        /// Whether to hand the active role over first; without it, PostgreSQL goes on under the guard.
        handover: bool,
    },
}

impl Request {
    /// Returns how long an answer is worth waiting for.
    pub fn time_limit(&self) -> Duration {
        match self {
            // more than its parts take, so that the node's own word comes first
            Self::Switchover { .. } | Self::Promote { .. } => Duration::from_secs(90),
            Self::ModeSet { .. } => Duration::from_secs(90),
            Self::Shutdown { .. } => Duration::from_secs(60),
            Self::NodesRemove { .. } | Self::NodesRebuild { .. } | Self::LogLost { .. } | Self::Leave => {
                Duration::from_secs(60)
            }
            // one after the other
            Self::TerminatedRemove { .. } => Duration::from_secs(300),
            Self::PostgresSet { .. } | Self::AccessAdd { .. } | Self::AccessRemove { .. } => Duration::from_secs(30),
            // some seconds a node, minutes where a server has much to replay
            Self::PostgresRestart { .. } => Duration::from_secs(1200),
            Self::PasswordSet { .. } => Duration::from_secs(40),
            Self::NodesMoved { .. } => Duration::from_secs(20),
            // up to a million rows, or a whole database
            Self::SalvageRows { .. } | Self::SalvageDrop { .. } => Duration::from_secs(300),
            Self::FilesWait { within, .. } => *within + Duration::from_secs(10),
            _ => Duration::from_secs(10),
        }
    }

    /// Returns whether it changes nothing, so that asking twice does no harm.
    pub fn is_read(&self) -> bool {
        match self {
            Self::TerminatedList { .. }
            | Self::Acl { mode: None, makes_token: false }
            | Self::OptionsList
            | Self::PostgresList
            | Self::TokenList
            | Self::History { .. }
            | Self::Why { .. }
            | Self::Logs { .. }
            | Self::Salvage
            | Self::SalvageRows { .. }
            | Self::CaExport
            | Self::Dsn
            | Self::Files
            | Self::FilesWait { .. }
            | Self::RecoverLook { .. }
            | Self::Life { .. }
            | Self::Declared { .. } => true,
            Self::Switchover { .. }
            | Self::SwitchoverPlan { .. }
            | Self::SwitchoverCancel
            | Self::Pause { .. }
            | Self::Resume
            | Self::Promote { .. }
            | Self::NodesSet { .. }
            | Self::ModeSet { .. }
            | Self::NodesRemove { .. }
            | Self::NodesRebuild { .. }
            | Self::NodesReplace { .. }
            | Self::NodesMoved { .. }
            | Self::LogLost { .. }
            | Self::RepairStore { .. }
            | Self::TerminatedRemove { .. }
            | Self::Leave
            | Self::OptionsSet { .. }
            | Self::PostgresSet { .. }
            | Self::AccessAdd { .. }
            | Self::AccessRemove { .. }
            | Self::PostgresRestart { .. }
            | Self::TokenCreate { .. }
            | Self::TokenRevoke { .. }
            | Self::Acl { .. }
            | Self::CaImport { .. }
            | Self::PasswordSet { .. }
            | Self::SalvageDrop { .. }
            | Self::Recover { .. }
            | Self::RecoverAcknowledge
            | Self::Rejoin { .. }
            | Self::Shutdown { .. } => false,
        }
    }
}

/// What a node answers. The variant follows from the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Answer {
    /// It was done: to `Switchover`, `SwitchoverPlan`, `SwitchoverCancel`, `Pause`, `Resume`, `Promote`, `NodesSet`, `ModeSet`, `NodesRemove`,
    /// `NodesRebuild`, `NodesReplace`, `LogLost`, `TerminatedRemove`, `Leave`, `TokenRevoke`, `CaImport`, `PostgresRestart`, `PasswordSet`,
    /// `SalvageDrop`, `Recover`, `Shutdown`.
    Done(Done),
    /// To `TerminatedList`.
    Terminated(Terminated),
    /// To `OptionsList` and `OptionsSet`: every option with its value.
    Options(BTreeMap<String, String>),
    /// To `PostgresList`, `PostgresSet`, `AccessAdd` and `AccessRemove`.
    Postgres(PostgresInfo),
    /// To `TokenCreate`.
    Token(NewToken),
    /// To `TokenList`.
    Tokens(Vec<TokenInfo>),
    /// To `Acl`.
    Acl(AclInfo),
    /// To `History`.
    History(Vec<EventInfo>),
    /// To `Why`.
    Why(Box<Why>),
    /// To `Logs`.
    Logs(Logs),
    /// To `Salvage`.
    Salvage(Salvage),
    /// To `SalvageRows`.
    SalvageRows(Box<SalvageRows>),
    /// To a change of keys.
    KvChanged(KvChanged),
    /// To a question for keys.
    Kv(KvEntries),
    /// To `CaExport`.
    Ca(CaBundle),
    /// To `Dsn`.
    Dsn(Dsn),
    /// To `Declared`.
    Declared(DeclaredThere),
    /// To `Files`.
    Files(FilesInfo),
    /// To `FilesWait`.
    Safe(Safe),
    /// To `RecoverLook`.
    Recovery(RecoveryInfo),
    /// To `Life`.
    Life(LifeWord),
    /// To `Rejoin`.
    Rejoining(Rejoining),
}

/// The logs of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Logs {
    /// Their lines by time, as each node's own clock tells it.
    pub lines: Vec<NodeLine>,
    /// The nodes whose log is not among them, with why.
    pub missing: Vec<String>,
}

/// A line of a node's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLine {
    /// The node's name.
    pub node: String,
    /// The line.
    #[serde(flatten)]
    pub line: LogLine,
}

/// The mirrored directories of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FilesInfo {
    /// Each directory on each node.
    pub files: Vec<DirectoryStatus>,
    /// What the active node has in the directories and does not mirror.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<LeftOut>,
    /// Whether no other node can hold a copy.
    #[serde(default)]
    pub is_alone: bool,
}

/// Something was done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// What, in one plain sentence.
    pub message: String,
}

impl Done {
    /// Returns the answer that says `message`.
    pub fn answer(message: impl Into<String>) -> Answer {
        Answer::Done(Self { message: message.into() })
    }
}

/// The members that do not answer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Terminated {
    /// Those that are gone for good and can be removed.
    pub terminated: Vec<SilentNode>,
    /// The others, which stay.
    pub kept: Vec<KeptNode>,
}

/// A member that is gone for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentNode {
    /// Its name.
    pub name: String,
    /// For how long it has been unreachable.
    pub silent_seconds: u64,
}

impl SilentNode {
    /// Returns for how long it has been unreachable, as a sentence without its name.
    pub fn silence(&self) -> String {
        format!("it has been unreachable for {}", span(self.silent_seconds))
    }
}

/// A member that does not answer and stays.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptNode {
    /// Its name.
    pub name: String,
    /// Why it stays, as the end of a sentence that begins with its name.
    pub because: String,
}

/// What all nodes set for their PostgreSQL, and what became of it on each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostgresInfo {
    /// What a change did; absent where nothing was changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The settings, by name.
    pub settings: BTreeMap<String, String>,
    /// The access rows, in their order.
    pub access: Vec<String>,
    /// What each node says of them, by its name.
    pub nodes: BTreeMap<String, SharedReport>,
    /// The nodes that did not answer.
    pub unreachable: Vec<String>,
}

/// A join token just made. The only time its secret is seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// Its public part.
    pub id: String,
    /// What the joining node is given.
    #[serde(serialize_with = "Secret::serialize_exposed")]
    pub join_token: Secret,
    /// Wall-clock second after which it admits nobody.
    pub expires_at: u64,
}

/// Whether Consul's clients need tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclInfo {
    /// `off`, else what may be done without a rule.
    pub mode: AclMode,
    /// A token that may everything, just made. The only time it is seen.
    #[serde(default, skip_serializing_if = "Option::is_none", serialize_with = "exposed")]
    pub management_token: Option<Secret>,
}

fn exposed<S: Serializer>(token: &Option<Secret>, serializer: S) -> Result<S::Ok, S::Error> {
    token.as_ref().map(Secret::expose).serialize(serializer)
}

/// A join token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Its public part.
    pub id: String,
    /// Wall-clock second after which it admits nobody.
    pub expires_at: u64,
}

/// An event with its number and its node's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventInfo {
    /// Its number in the history: the log index of its entry.
    pub id: u64,
    /// The name of the node that recorded it.
    pub node: String,
    /// What happened and why.
    #[serde(flatten)]
    pub event: Event,
}

/// The cluster's authority with its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaBundle {
    /// PEM of certificate and key: whoever holds it can make members.
    #[serde(serialize_with = "Secret::serialize_exposed")]
    pub bundle: Secret,
}

/// A node that was left behind is about to join again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejoining {
    /// The node.
    pub node: String,
    /// The member that admits it.
    pub member: String,
    /// Where its former database will be; absent where that is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aside: Option<PathBuf>,
}

/// How clients connect to PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dsn {
    /// A libpq URI that names every data node and finds the one that takes writes; holds no password, but the name of a file with it. A
    /// declared address that leads to the active node comes first.
    pub uri: String,
    /// That address, as `host:port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The same for programs on the node that answers: they have one address, which leads to whoever takes writes. Absent where the node
    /// has no such port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_uri: Option<String>,
    /// The user; empty where the cluster was adopted and has users of its own.
    pub user: String,
    /// The database; empty as the user is.
    pub database: String,
    /// The file on every node that holds the password; absent where the operator keeps it.
    pub password_file: Option<String>,
    /// The file on every node that holds the authority's certificate; absent without TLS.
    pub ca_file: Option<String>,
    /// Why clients cannot connect by it, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// What root has declared on a node, as its daemon reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredThere {
    /// The node's name.
    pub node: String,
    /// The text of the file; empty where there is none.
    pub text: String,
}

/// A request on its way, with the channel for its answer.
#[derive(Debug)]
pub struct Order {
    /// What is asked.
    pub request: Request,
    /// Where the answer goes; closed once nobody waits any more.
    pub reply: oneshot::Sender<Result<Answer, HandleError>>,
}

/// Talks to the running node. Cheap to clone.
///
/// Requests wait in a queue of bounded length; when it stays full for [`Handle::QUEUE_LIMIT`] they fail as `unavailable`,
/// and nothing was done.
#[derive(Debug, Clone)]
pub struct Handle {
    status: watch::Receiver<Arc<Status>>,
    orders: mpsc::Sender<Order>,
}

impl Handle {
    /// How long a request waits for room in the queue.
    pub const QUEUE_LIMIT: Duration = Duration::from_secs(2);

    /// Returns a handle that reads `status`, and the queue of `capacity` orders that the node has to work off.
    pub fn new(status: watch::Receiver<Arc<Status>>, capacity: usize) -> (Self, mpsc::Receiver<Order>) {
        let (orders, queue) = mpsc::channel(capacity);
        (Self { status, orders }, queue)
    }

    /// Returns what the node last published.
    pub fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status.borrow())
    }

    /// Returns the channel on which every new status arrives.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Status>> {
        self.status.clone()
    }

    /// Asks the node and waits for the answer, at the most for the request's own limit.
    ///
    /// Dropping the future before it ends leaves the fate of a change unknown.
    ///
    /// # Errors
    /// `unavailable` where the node is gone or busy and nothing was done; `unknown` where a change may have been done; else
    /// what the node answers.
    pub async fn request(&self, request: Request) -> Result<Answer, HandleError> {
        let limit = request.time_limit();
        self.request_within(request, Self::QUEUE_LIMIT, limit).await
    }

    async fn request_within(
        &self,
        request: Request,
        queue_limit: Duration,
        limit: Duration,
    ) -> Result<Answer, HandleError> {
        let deadline = Instant::now() + limit;
        let is_read = request.is_read();
        let (reply, answer) = oneshot::channel();
        match timeout(queue_limit, self.orders.send(Order { request, reply })).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(HandleError::new(ErrorCode::Unavailable, STOPPING)),
            Err(_) => {
                let text = "The node is busy and did not accept the request. Nothing was done. Try again";
                return Err(HandleError::new(ErrorCode::Unavailable, text));
            }
        }
        let lost = |text: &str| {
            let code = if is_read { ErrorCode::Unavailable } else { ErrorCode::Unknown };
            Err(HandleError::new(code, text))
        };
        match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => lost(
                "The node stopped before it answered. The request may or may not have been carried out. Look at \
                 `hasup status`",
            ),
            Err(_) => lost(
                "The node did not answer in time. The request may or may not have been carried out. Look at \
                    `hasup status`",
            ),
        }
    }
}

const STOPPING: &str =
    "The node is stopping. Nothing was done. Ask another node, or try again when this one has restarted";

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unanswered_change_is_unknown_and_an_unanswered_read_is_not() {
        let (_published, status) = watch::channel(Arc::new(Status::starting("n1")));
        let (handle, mut queue) = Handle::new(status, 1);
        let brief = Duration::from_millis(20);
        let ask = |request| handle.request_within(request, brief, brief);
        let (outcome, order) = tokio::join!(ask(Request::Switchover { to: None, force: false }), queue.recv());
        assert_eq!(outcome.unwrap_err().code, ErrorCode::Unknown);
        assert!(order.is_some_and(|order| order.reply.is_closed()));
        let (outcome, _order) = tokio::join!(ask(Request::Dsn), queue.recv());
        assert_eq!(outcome.unwrap_err().code, ErrorCode::Unavailable);
        // Nobody takes orders: one fills the queue, the next is refused.
        assert_eq!(ask(Request::Leave).await.unwrap_err().code, ErrorCode::Unknown);
        assert_eq!(ask(Request::Leave).await.unwrap_err().code, ErrorCode::Unavailable);
        drop(queue);
        assert_eq!(ask(Request::Leave).await.unwrap_err().code, ErrorCode::Unavailable);
    }
}
