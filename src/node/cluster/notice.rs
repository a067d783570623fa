//! Notices between daemons. A notice only shortens a wait, so nothing depends on its arrival.

use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::gate::Gate;
use hasup_net::peer::PeerRequest;
use hasup_net::tls::config::MemberProtocol;
use hasup_services::ClientConnection;
use serde::{Deserialize, Serialize};

use super::Cluster;

/// Timeout for delivering a notice. A later one would be of no use.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(500);

/// A notice from one node to the other data nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerNotice {
    /// The TCP connections to the virtual IP addresses of the active role.
    AddressClients(Vec<ClientConnection>),
    /// A request to the active node for the statuses of its mirrored directories on all nodes, after a scan if
    /// `must_scan`. The response is their list in JSON. Releases before 0.24.0 refuse this notice.
    MirrorStatuses { must_scan: bool },
    /// The `pg_hba.conf` rules that an operator is about to set. The response is empty, or else the text of the error
    /// for which the node would reject all clients. Releases before 0.16.0 refuse this notice.
    ProposedAccessRules(Vec<String>),
    /// A request about the pages of the database, in the JSON of the database group. It needs [`Gate::Readiness`].
    Pages(String),
    /// A request to the active node for its stale collations. The response is their list in JSON, or `null` before the
    /// first check. It needs [`Gate::Readiness`].
    StaleCollations,
    /// A request about roles and databases, in the JSON of the links group. It needs [`Gate::DatabaseService`].
    Roles(String),
    /// A request for the activity of the node's database. The response is a `Result` of `DatabaseActivity` in JSON. It
    /// needs [`Gate::DatabaseService`].
    Activity { with_texts: bool },
    /// A request for PostgreSQL's log from a Unix time on. The response is a `Result` of `ClusterLogs` in JSON. It needs
    /// [`Gate::DatabaseService`].
    ServerLog { from_ms: u64 },
    /// A step of a change of the operator's certificates, in the JSON of the database group. It needs
    /// [`Gate::DatabaseService`].
    PostgresTls(String),
    /// A request for the bundle of the major upgrade `id` from a byte offset on. The response is a chunk, which is empty
    /// at the end. It needs [`Gate::MajorUpgrade`].
    UpgradeBundle { id: u64, offset: u64 },
    /// The question whether the node could copy a database of the version `major` that has `bytes`. The response is empty,
    /// or a refusal. It needs [`Gate::MajorUpgrade`].
    RollBackCheck { major: u32, bytes: u64 },
    /// A request for the major version and the next transaction ID of the node's database. The response is an `Option` of
    /// `DatabaseVersion` in JSON. It needs [`Gate::MajorUpgrade`].
    DatabaseVersion,
    /// An order to a delayed replica. The response is a `Result` of a flag for a change and a message, in JSON.
    Replay(hasup_api::replica::ReplayOrder),
    /// A delayed replica's request to the active node to read its WAL from `from` on, and to tell how a recovery to
    /// `until_ms` would end. The response is a `Result` of `StopPreview` in JSON.
    PreviewStop { from: hasup_base::types::Lsn, until_ms: u64 },
}

/// Sends `notice` to every other data node that understands it.
pub(crate) async fn send_notice_to_data_nodes(cluster: &Cluster, notice: &PeerNotice) {
    let json = serde_json::to_vec(notice).expect("a notice has no map with keys that JSON cannot represent");
    let state = cluster.store.state();
    let others = state.members.values().filter(|member| {
        member.id != cluster.local_node.me && member.capabilities().holds_data && member.supports(Gate::Notices)
    });
    let calls = others.map(|member| {
        cluster.network.peers.call(member.id, MemberProtocol::Bulk, PeerRequest::Notice(json.clone()), NOTICE_TIMEOUT)
    });
    // Heartbeats report a node that cannot be reached.
    join_all(calls).await;
}
