//! A three-node cluster without PostgreSQL, for tests in which a client must survive the loss of the Raft leader.

use std::time::Duration;

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, uses_ipv6};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::agent::poll_until;
use crate::node::{TestNode, find_active, start_cluster};

/// Timeout for one request, which may wait for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A running cluster whose nodes serve Consul's API on port 8500, and DNS on port 8600, of their addresses.
pub(crate) struct ConsulCluster {
    pub(crate) nodes: [TestNode; 3],
    /// The management token, or empty without ACLs.
    pub(crate) token: String,
    /// A temporary directory for the clients' files.
    pub(crate) folder: TempDir,
    /// The index of the active node, from which Raft's leadership moves away. Clients use it, and it is never killed.
    survivor: usize,
}

impl ConsulCluster {
    /// Returns why a test with a cluster cannot run now, or `None` if it can.
    pub(crate) fn skip_reason() -> Option<String> {
        let shares_port = || uses_ipv6().then(|| NEEDS_IPV4.to_owned());
        postgres_skip_reason().or_else(shares_port)
    }

    /// Starts a cluster without ACLs at 127.0.0.`number` and the next two addresses.
    pub(crate) fn start(number: u8) -> Self {
        let nodes = start_cluster(number, &["--no-postgres", "--options", "check_ttl_multiplier=3"]);
        let mut cluster = Self { nodes, token: String::new(), folder: tempfile::tempdir().unwrap(), survivor: 0 };
        cluster.survivor = find_active(&cluster.nodes);
        let has_nodes = |nodes: &Value| nodes.as_array().is_some_and(|nodes| nodes.len() == 3);
        poll_until("the nodes in the catalog", || cluster.try_get("catalog/nodes").filter(has_nodes));
        cluster
    }

    /// Starts a cluster that denies requests without a token.
    pub(crate) fn start_with_acls(number: u8) -> Self {
        let mut cluster = Self::start(number);
        let enabled = cluster.nodes[0].json(&["acl", "enable"]);
        cluster.token = enabled["management_token"].as_str().unwrap().to_owned();
        poll_until("the management token", || cluster.try_get("acl/token/self"));
        cluster
    }

    /// Returns the address of Consul's API on the node that clients use.
    pub(crate) fn address(&self) -> String {
        format!("{}:8500", self.nodes[self.survivor].host)
    }

    /// Sends a request with the management token to `/v1/{path}`. Returns `None` if there is no response.
    pub(crate) fn send(&self, method: &str, path: &str, body: &str) -> Option<HttpResponse> {
        let request = HttpRequest::new(&self.address(), &format!("{method} /v1/{path}"));
        request.header("X-Consul-Token", &self.token).body(body).timeout(REQUEST_TIMEOUT).send().ok()
    }

    /// Returns the JSON at `/v1/{path}`, or `None` unless the status is 200.
    pub(crate) fn try_get(&self, path: &str) -> Option<Value> {
        self.send("GET", path, "").filter(|response| response.status == 200).map(|response| response.json())
    }

    /// Sends a `PUT` request, asserts that it succeeds, and returns the response as JSON, or null if it has no body.
    #[track_caller]
    pub(crate) fn put(&self, path: &str, body: &str) -> Value {
        let response = self.send("PUT", path, body).unwrap();
        assert_eq!(response.status, 200, "PUT {path}: {response:?}");
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// Creates the policy `name` with `rules` and a token that has it, and returns the token's secret.
    pub(crate) fn create_token(&self, name: &str, rules: &str) -> String {
        self.put("acl/policy", &json!({ "Name": name, "Rules": rules }).to_string());
        let token = self.put("acl/token", &json!({ "Policies": [{ "Name": name }] }).to_string());
        token["SecretID"].as_str().unwrap().to_owned()
    }

    /// Waits for a Raft leader, and returns its index.
    fn leader(&self) -> usize {
        poll_until("a Raft leader", || {
            let leader = self.try_get("status/leader")?;
            let (host, _) = leader.as_str()?.rsplit_once(':')?;
            self.nodes.iter().position(|node| node.host == host)
        })
    }

    /// Kills the Raft leader with SIGKILL, and returns its index without waiting for an election.
    pub(crate) fn kill_leader(&mut self) -> usize {
        let leader = poll_until("a leader on another node", || Some(self.leader()).filter(|it| *it != self.survivor));
        self.nodes[leader].kill();
        leader
    }

    /// Waits until the cluster accepts writes.
    pub(crate) fn wait_until_writable(&self) {
        poll_until("a write", || self.send("PUT", "kv/writable", "1").filter(|response| response.status == 200));
    }
}
