//! Predicts from a server's configuration whether Consul's servers would form a cluster as hasup.

use std::net::{IpAddr, ToSocketAddrs};

use hasup_consul_config::{AgentOptions, AgentRole};

/// The settings of a server that decide whether it forms a cluster with the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FormationSettings {
    /// Whether the server would run without peers.
    is_standalone: bool,
    expects: Option<u16>,
    /// The server's own address and those in `retry_join`, with `None` for a name that does not resolve.
    listed: Vec<Option<IpAddr>>,
    verifies_server_hostname: bool,
    pub(super) leaves_on_terminate: bool,
}

impl FormationSettings {
    /// Resolves the names in the agent's `retry_join`. Returns `None` for a client agent.
    pub(super) fn from_options(options: &AgentOptions) -> Option<Self> {
        let cluster = match &options.role {
            AgentRole::Client(_) => return None,
            AgentRole::Standalone => return Some(Self { is_standalone: true, ..Self::default() }),
            AgentRole::Server(cluster) => cluster,
        };
        let own: IpAddr = options.bind.parse().ok()?;
        let mut listed = vec![Some(own)];
        for entry in &cluster.retry_join {
            let found = entry.to_socket_addrs().into_iter().flatten().map(|address| address.ip());
            let found: Vec<IpAddr> = found.filter(|address| address.is_ipv4() == own.is_ipv4()).collect();
            listed.extend(found.is_empty().then_some(None));
            for address in found {
                listed.extend((!listed.contains(&Some(address))).then_some(Some(address)));
            }
        }
        Some(Self {
            is_standalone: false,
            expects: cluster.bootstrap_expect,
            listed,
            verifies_server_hostname: cluster.security.tls.verifies_server_hostname,
            leaves_on_terminate: cluster.leaves_on_terminate,
        })
    }

    /// Returns why this server could not found a cluster with the servers at `addresses`, which include itself.
    pub(super) fn problems(&self, addresses: &[IpAddr]) -> Vec<String> {
        if self.is_standalone {
            return vec!["set `retry_join` to the addresses of all servers, including this one".to_owned()];
        }
        let mut problems = Vec::new();
        if self.expects.is_none_or(|expects| usize::from(expects) > addresses.len()) {
            problems.push(format!("set `bootstrap_expect` to {}, as the servers form a new cluster", addresses.len()));
        }
        let unlisted = addresses.iter().filter(|address| !self.listed.contains(&Some(**address)));
        let unlisted: Vec<String> = unlisted.map(ToString::to_string).collect();
        if !unlisted.is_empty() && !self.verifies_server_hostname {
            problems
                .push(format!("add {} to `retry_join`, or hasup does not admit it as a server", unlisted.join(", ")));
        }
        if addresses.len() - unlisted.len() <= self.listed.len() / 2 {
            problems.push("remove from `retry_join` what is not a server, as a majority of it must respond".to_owned());
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_would_stall_the_cut_over_are_named() {
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let problems = |expects, listed: &[u8], verifies_server_hostname| {
            let listed = listed.iter().map(|last| Some(address(*last))).collect();
            let settings = FormationSettings { expects, listed, verifies_server_hostname, ..Default::default() };
            settings.problems(&[1, 2, 3].map(address)).join("; ")
        };
        assert_eq!(problems(Some(3), &[1, 2, 3], false), "");
        assert_eq!(problems(Some(3), &[1, 2], true), "");
        assert!(problems(Some(3), &[1, 2], false).starts_with("add 10.0.0.3 to"));
        assert!(problems(None, &[1, 2, 3], false).starts_with("set `bootstrap_expect` to 3"));
        assert!(problems(Some(3), &[1, 2, 3, 4, 5, 6], false).starts_with("remove from `retry_join`"));
    }
}
