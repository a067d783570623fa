//! Whether other nodes reach this node's PostgreSQL. A firewall may let hasup's ports pass and not that one, or the address that this node
//! tells may be wrong: as a standby it lacks nothing then, and as the active node nobody could follow it. It is told, and among equals such a node is made active last.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use hasup_services::AddressState;

use super::Shared;
use crate::ha::record::{Member, MemberKind};
use crate::ha::trouble::Trouble;
use crate::peer::{PeerRequest, PeerResponse};
use crate::postgres::PostgresFacts;
use crate::sys::rest::rest;
use crate::tls::config::MemberProtocol;

/// How often the others are asked: each time costs every one of them a connection, and PostgreSQL a process.
const EVERY: Duration = Duration::from_secs(30);
/// How soon they are asked again when nobody reached it.
const AGAIN: Duration = Duration::from_secs(5);
/// How often this node looks itself whether its PostgreSQL listens.
pub(super) const LISTENING_EVERY: Duration = Duration::from_secs(5);
/// How soon it looks once more before it says that PostgreSQL does not.
const LISTENING_AGAIN: Duration = Duration::from_secs(1);
/// How long a connection may take; the answer comes within a second more.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// So often in a row nobody must have reached it: a server that a thousand clients knock at keeps one waiting.
const FAILURES: u32 = 3;

/// Asks the other nodes with data again and again whether they reach this node's PostgreSQL. Ends with the node.
pub(super) async fn ask(shared: Arc<Shared>) {
    let mut failures = 0;
    loop {
        rest(if failures == 0 { EVERY } else { AGAIN }).await;
        let answers = if runs(&shared) { ask_all(&shared).await } else { Vec::new() };
        failures = count(failures, &answers);
        let is_unreached = failures >= FAILURES;
        if shared.network.is_unreached.swap(is_unreached, Ordering::Relaxed) != is_unreached {
            match is_unreached {
                true => tracing::error!("{}", Trouble::PostgresUnreached.of(shared.own.name.as_str())),
                false => tracing::info!("other nodes can reach this node's PostgreSQL again"),
            }
            shared.signals.news.notify_one();
        }
    }
}

/// Looks again and again whether this node's PostgreSQL takes connections where clients are sent, as long as one runs. Ends with the node.
pub(super) async fn look(shared: Arc<Shared>) {
    loop {
        rest(LISTENING_EVERY).await;
        let own = shared.store.state().members.get(&shared.own.me).cloned();
        if let Some(own) = own.filter(|_| shared.postgres_process().is_some()) {
            let has_addresses = shared.services.status().is_some_and(|status| !status.addresses.is_empty());
            if has_addresses
                && runs(&shared)
                && let Err(error) = shared.declarations.faults.listeners.refresh(own.postgres_port)
            {
                tracing::debug!(%error, "could not read at which addresses PostgreSQL listens, retrying");
            }
            let mut listens = shared.listens_everywhere(&own).await;
            if !listens {
                // it may just be starting
                rest(LISTENING_AGAIN).await;
                listens = shared.listens_everywhere(&own).await;
            }
            shared.network.is_deaf.store(!listens, Ordering::Relaxed);
        }
    }
}

/// Whether PostgreSQL answers on this machine: else nobody could reach it.
fn runs(shared: &Shared) -> bool {
    matches!(shared.postgres.last_observation().facts, PostgresFacts::Live(_))
}

/// Counts on: one who reaches it is enough to begin anew, and who does not answer says nothing.
fn count(failures: u32, answers: &[bool]) -> u32 {
    match (answers.contains(&true), answers.is_empty()) {
        (true, _) => 0,
        (false, true) => failures,
        (false, false) => failures.saturating_add(1),
    }
}

async fn ask_all(shared: &Shared) -> Vec<bool> {
    let state = shared.store.state();
    let others = state.members.values().filter(|member| member.id != shared.own.me && member.kind == MemberKind::Data);
    let limit = CONNECT_LIMIT + Duration::from_secs(1);
    let asked = others.map(|member| {
        // nobody's heartbeats wait for it
        let call = shared.network.peers.call(member.id, MemberProtocol::Bulk, PeerRequest::ReachPostgres, limit);
        async move {
            match call.await {
                Ok(PeerResponse::ReachesPostgres(reaches)) => Some(reaches),
                Ok(_) | Err(_) => None,
            }
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

impl Shared {
    /// Returns whether this node's PostgreSQL takes connections at its own address, and at each declared one that leads here.
    async fn listens_everywhere(&self, own: &Member) -> bool {
        let declared = self.services.status().map(|status| status.addresses).unwrap_or_default();
        let here = declared.iter().filter(|address| address.state == AddressState::Here);
        let tries = here.map(|address| TcpStream::connect(SocketAddr::new(address.ip, own.postgres_port)));
        let tries: Vec<_> = tries.map(|tried| timeout(CONNECT_LIMIT, tried)).collect();
        // one that is just being taken away is nobody's fault
        let is_refused = |tried: &Result<std::io::Result<TcpStream>, _>| matches!(tried, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused);
        !join_all(tries).await.iter().any(is_refused) && self.reaches_postgres(own).await
    }

    /// Returns whether the PostgreSQL of `member` takes connections from here, at the addresses that standbys follow it by.
    pub(super) async fn reaches_postgres(&self, member: &Member) -> bool {
        let (host, port) = (member.postgres_host.trim_matches(['[', ']']), member.postgres_port);
        let known = self.network.resolver.known(host);
        if known.is_empty() {
            return matches!(timeout(CONNECT_LIMIT, TcpStream::connect((host, port))).await, Ok(Ok(_)));
        }
        // a standby tries one after the other, and has the time
        let tries = known.iter().map(|ip| timeout(CONNECT_LIMIT, TcpStream::connect(SocketAddr::new(*ip, port))));
        join_all(tries).await.iter().any(|tried| matches!(tried, Ok(Ok(_))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_tried_in_vain_count_and_one_who_did_not_begins_anew() {
        let rounds: [&[bool]; 6] = [&[false], &[], &[false, false], &[true, false], &[], &[false]];
        let counted = rounds.iter().scan(0, |failures, answers| {
            *failures = count(*failures, answers);
            Some(*failures)
        });
        assert_eq!(counted.collect::<Vec<_>>(), [1, 1, 2, 0, 0, 1]);
    }
}
