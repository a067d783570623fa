//! How clients connect: a string that names every node, and by which they notice when the one they talk to has died.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Shared;
use super::handle::Dsn;
use super::password::{APPLICATION, passfile};
use super::status::{DeclaredStatus, moment};
use crate::ha::record::{Member, MemberKind};
use crate::ha::timing::Timing;
use crate::postgres::settings::NO_FILE;
use crate::tables::State;

/// How long PostgreSQL may take to answer at a declared address.
const ADDRESS_LIMIT: Duration = Duration::from_millis(500);
/// How long clients wait at the local port: some more than that lets them.
const LOCAL_LIMITS: &str = "connect_timeout=35";

impl Dsn {
    /// Names other files in the connection string: those that whoever asked can read. Without a file with the password, clients ask for it.
    pub fn name_files(&mut self, ca_file: &Path, passfile: Option<&Path>) {
        let named = |name: &str, path: &Path| format!("{name}={}", encoded(&path.to_string_lossy()));
        for uri in [Some(&mut self.uri), self.local_uri.as_mut()].into_iter().flatten() {
            let Some((place, parameters)) = uri.split_once('?') else { continue };
            let parameters = parameters.split('&').filter_map(|parameter| match parameter.split_once('=') {
                Some(("sslrootcert", _)) => Some(named("sslrootcert", ca_file)),
                Some(("passfile", _)) => passfile.map(|path| named("passfile", path)),
                _ => Some(parameter.to_owned()),
            });
            *uri = format!("{place}?{}", parameters.collect::<Vec<_>>().join("&"));
        }
    }
}

/// Returns the note that clients with an earlier connection string cannot write. It is no warning, as hasup cannot know whether any exist.
pub(super) fn outdated(state: &State, now: Duration) -> Option<String> {
    let former = state.lost_clients(u64::try_from(now.as_millis()).unwrap_or(u64::MAX))?;
    Some(format!(
        "clients whose connection string is from before {} cannot write: it names {}, and the active node is another one now. Give \
         them the string that `hasup dsn` prints. This is told for a week after the change",
        moment(former.until_ms / 1000),
        former.addresses.join(", ")
    ))
}

impl Shared {
    /// Returns a declared address where the PostgreSQL that takes writes answers: who connects there need not try dead hosts first.
    pub(super) async fn leading_address(&self) -> Option<String> {
        let state = self.store.state();
        let active = state.members.get(&state.assignment.as_ref()?.value.node)?;
        // it moves with the role, and its port does not change
        let has_port = |member: &&Arc<Member>| member.postgres_port == active.postgres_port;
        if !state.members.values().filter(|member| member.kind == MemberKind::Data).all(|member| has_port(&member)) {
            return None;
        }
        let things = self.told_of_declared(&state).things;
        let is_held = |name: &str| {
            let is_it = |thing: &&DeclaredStatus| thing.kind == "address" && thing.name == name;
            things.iter().filter(is_it).any(|thing| thing.is_ok && thing.node == active.name.as_str())
        };
        for address in self.services.status()?.addresses {
            if address.role == "active" && !address.fixed && is_held(&address.name) {
                let place = SocketAddr::new(address.ip, active.postgres_port);
                if matches!(timeout(ADDRESS_LIMIT, TcpStream::connect(place)).await, Ok(Ok(_))) {
                    return Some(place.to_string());
                }
            }
        }
        None
    }

    /// Returns how clients connect, by the members and the lease of the present; `warning` says why they cannot, and `address` leads to the
    /// active node.
    pub(super) fn dsn(&self, warning: Option<String>, address: Option<String>) -> Dsn {
        let state = self.store.state();
        let is_replaced = |member: &Member| matches!(state.goals.replacing.get(&member.id), Some(Some(_)));
        let data = state.members.values().filter(|member| member.kind == MemberKind::Data && !is_replaced(member));
        let of_nodes = data.map(|member| format!("{}:{}", bracketed(&member.postgres_host), member.postgres_port));
        let hosts: Vec<String> = address.iter().cloned().chain(of_nodes).collect();
        // with settings of TLS of its own, a server may show a certificate of another authority
        let of_servers = self.postgres.postgres.layout().servers_ca_file();
        let ca_file = if of_servers.exists() { &of_servers } else { &self.own.ca_file };
        // an adopted cluster has roles and databases of its own
        let is_adopted = self.postgres.postgres.layout().is_adopted();
        let (user, database) = if is_adopted { ("", "") } else { (APPLICATION, APPLICATION) };
        let at = if is_adopted { "" } else { "@" };
        let mut common = format!("sslmode=verify-ca&sslrootcert={}", encoded(&ca_file.to_string_lossy()));
        if !state.trust.as_ref().is_some_and(|trust| trust.nodes_use_password) {
            // libpq sends the certificate that its user has for other servers, unasked, and PostgreSQL ends the connection where it does not know
            // the authority. Told of a file that is not there, it sends none.
            common += &format!("&sslcert={NO_FILE}");
        }
        if !is_adopted {
            common += &format!("&passfile={}", encoded(&passfile(&self.own.password_file).to_string_lossy()));
        }
        let uri = |place: &str, limits: &str| {
            format!("postgresql://{user}{at}{place}/{database}?target_session_attrs=read-write&{limits}&{common}")
        };
        let limits = format!("connect_timeout=2&{}", noticing(Timing::from_options(&state.options).lease));
        // who connects while the role moves waits at the port, and is told by it when a server is lost
        let local = self.local.address().map(|address| uri(&address.to_string(), LOCAL_LIMITS));
        Dsn {
            uri: uri(&hosts.join(","), &limits),
            address,
            local_uri: local,
            user: user.to_owned(),
            database: database.to_owned(),
            password_file: (!is_adopted).then(|| self.own.password_file.display().to_string()),
            ca_file: Some(ca_file.display().to_string()),
            warning,
        }
    }
}

/// Returns the parameters by which a client notices that the machine it talks to has died. That says nothing, and by the system's own
/// limits the client would wait for its answer for a quarter of an hour, long after another node takes writes.
///
/// It gives up a second after the lease would have ended, when others take over: earlier, it would lose a connection that may go on.
/// While it has nothing to send, probes fill that time from its middle on, so that one that is lost is not the only one.
fn noticing(lease: Duration) -> String {
    let limit = lease + Duration::from_secs(1);
    let limit_s = limit.as_millis().div_ceil(1000);
    // at least 2: no lease is shorter than one second
    let idle_s = limit_s / 2;
    let count = limit_s - idle_s;
    let limit_ms = limit.as_millis();
    format!("tcp_user_timeout={limit_ms}&keepalives_idle={idle_s}&keepalives_interval=1&keepalives_count={count}")
}

/// Writes `text` for the value of a parameter, all but letters, digits and `-._~/` as `%XX`.
fn encoded(text: &str) -> String {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(byte);
    let one = |byte: u8| if plain(&byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    text.bytes().map(one).collect()
}

pub(super) fn bracketed(host: &str) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_any_name_stand_in_the_string_and_make_way_for_others() {
        assert_eq!(encoded("/R&D 100% (Köln's),a"), "/R%26D%20100%25%20%28K%C3%B6ln%27s%29%2Ca");
        let mut dsn = Dsn {
            uri: "postgresql://app@a:1/app?sslmode=verify-ca&sslrootcert=/d/ca&sslcert=/dev/null/none&passfile=/d/p"
                .to_owned(),
            address: None,
            local_uri: Some("postgresql://app@l:1/app?connect_timeout=35&sslrootcert=/d/ca&passfile=/d/p".to_owned()),
            user: String::new(),
            database: String::new(),
            password_file: None,
            ca_file: None,
            warning: None,
        };
        dsn.name_files(Path::new("/my ca"), Some(Path::new("/p&q")));
        let named = "postgresql://app@a:1/app?sslmode=verify-ca&sslrootcert=/my%20ca&sslcert=/dev/null/none";
        assert_eq!(dsn.uri, format!("{named}&passfile=/p%26q"));
        let local = "postgresql://app@l:1/app?connect_timeout=35&sslrootcert=/my%20ca&passfile=/p%26q";
        assert_eq!(dsn.local_uri.as_deref(), Some(local));
        dsn.name_files(Path::new("/my ca"), None);
        assert_eq!(dsn.uri, named);
    }

    #[test]
    fn clients_notice_a_dead_machine_a_second_after_its_lease() {
        let cases = [
            (1000, "tcp_user_timeout=2000&keepalives_idle=1&keepalives_interval=1&keepalives_count=1"),
            (1500, "tcp_user_timeout=2500&keepalives_idle=1&keepalives_interval=1&keepalives_count=2"),
            (2000, "tcp_user_timeout=3000&keepalives_idle=1&keepalives_interval=1&keepalives_count=2"),
            (60_000, "tcp_user_timeout=61000&keepalives_idle=30&keepalives_interval=1&keepalives_count=31"),
        ];
        for (lease_ms, expected) in cases {
            assert_eq!(noticing(Duration::from_millis(lease_ms)), expected);
        }
    }
}
