//! The connection string for clients (`hasup dsn`). It names every data node, of both sites if there are two, and sets
//! timeouts that detect a dead server quickly.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::postgres::{Dsn, DsnChoice, user_timeout_ms_for_node_list};
use hasup_api::status::{DeclaredItemStatus, format_unix_time};
use hasup_base::sys::optional;
use hasup_base::types::percent;
use hasup_ha::record::Member;
use hasup_ha::timing::ProtocolTiming;
use hasup_postgres::config::settings::NO_FILE;
use hasup_postgres::config::settings::SUPERUSER;
use hasup_roles::logins::login_names;
use hasup_services::RootClient;
use hasup_store::tables::{ReplicatedState, addresses};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::declared_health::DeclaredItemHealthMonitor;
use super::pool::records::PoolSettings;
use super::relay::LocalRelayPorts;
use crate::cluster::Cluster;
use crate::database::LocalDatabase;
use crate::database::cluster_settings::join_with_and;
use crate::database::password::{APPLICATION_ROLE, AppPasswordSync, passfile_path};
use crate::database::roles_record::RolesRecord;
use crate::database::tls::has_client_ca;

/// Timeout for connecting to PostgreSQL at a declared virtual IP address.
const VIRTUAL_ADDRESS_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The connection timeout for clients of the local relay port, slightly longer than the time that the relay holds a
/// waiting client.
const LOCAL_PORT_TIMEOUT_PARAMS: &str = "connect_timeout=35";
/// The timeout for each pool in a list. A login waits during a switchover, and three of these outlast the longest pause.
const NETWORK_POOL_TIMEOUT_PARAMS: &str = "connect_timeout=5";

/// Returns the status note that clients with an outdated connection string cannot write. It is not a warning, as hasup
/// cannot know whether any exist.
pub(crate) fn outdated_dsn_note(state: &ReplicatedState, now: Duration) -> Option<String> {
    let former = addresses::outdated_client_addresses(state, u64::try_from(now.as_millis()).unwrap_or(u64::MAX))?;
    Some(format!(
        "clients whose connection string is from before {} cannot write: it names {}, and the active node is \
         another one now. Give them the string that `hasup dsn` prints. This warning is shown for a week after the \
         change",
        format_unix_time(former.until_ms / 1000),
        former.addresses.join(", ")
    ))
}

/// Returns a declared virtual IP address at which the primary accepts connections, if any. Clients that use it need
/// not try dead hosts first.
pub(crate) async fn probe_active_virtual_address(
    cluster: &Cluster,
    root: &RootClient,
    declared_health: &DeclaredItemHealthMonitor,
) -> Option<String> {
    let state = cluster.store.state();
    let active = state.members.get(&state.assignment.as_ref()?.value.node)?;
    // The address moves with the active role, so all data nodes must use the same port.
    let has_port = |member: &&Arc<Member>| member.postgres_port == active.postgres_port;
    if !state.members.values().filter(|member| member.capabilities().holds_data).all(|member| has_port(&member)) {
        return None;
    }
    let things = declared_health.declared_health_summary(&state).items;
    let is_held = |name: &str| {
        let is_it = |thing: &&DeclaredItemStatus| thing.kind == "address" && thing.name == name;
        things.iter().filter(is_it).any(|thing| thing.is_ok && thing.node == active.name.as_str())
    };
    for address in root.status()?.addresses {
        if address.role == "active" && !address.fixed && is_held(&address.name) {
            let place = SocketAddr::new(address.ip, active.postgres_port);
            if matches!(timeout(VIRTUAL_ADDRESS_CONNECT_TIMEOUT, TcpStream::connect(place)).await, Ok(Ok(_))) {
                return Some(place.to_string());
            }
        }
    }
    None
}

/// Returns the file with the CA certificates that verify every node's PostgreSQL.
pub(crate) fn ca_file_for_clients(cluster: &Cluster, database: &LocalDatabase) -> PathBuf {
    // A server with its own TLS settings may present a certificate from another CA.
    let of_servers = database.postgres.layout().servers_ca_file();
    // If the file cannot be examined, the client reports why, instead of trusting the wrong CA.
    if optional::exists(&of_servers).unwrap_or(true) { of_servers } else { cluster.local_node.ca_file.clone() }
}

/// The login and the database that connection strings name. Both are empty if an adopted cluster names none.
pub(crate) struct DsnClient {
    login: String,
    database: String,
    password_file: Option<PathBuf>,
    /// A known reason why the client cannot connect.
    warning: Option<String>,
}

/// Completes the `choice` of a role and a database, and finds the role's current login.
pub(crate) async fn choose_client(
    cluster: &Cluster,
    database: &LocalDatabase,
    app_password: &AppPasswordSync,
    choice: &DsnChoice,
) -> Result<DsnClient, ApiError> {
    let record = RolesRecord::of(&cluster.store.state())?;
    let declared = &record.declaration;
    // An adopted cluster has its own roles and databases.
    let default = if database.postgres.layout().is_adopted() { "" } else { APPLICATION_ROLE };
    let owner = choice.database.as_ref().and_then(|name| declared.databases.get(name)).map(|it| it.owner.as_str());
    let role = choice.user.as_deref().or(owner).unwrap_or(default);

    if let Some(owner) = record.logins.keys().find(|owner| login_names(owner).iter().any(|name| name == role)) {
        let message =
            format!("{role} is a login of the role {owner}. With `--user {owner}`, hasup names the current login");
        return Err(ApiError::new(ErrorCode::BadRequest, message));
    }

    let name = match (&choice.database, declared.databases_of(role).as_slice()) {
        (Some(name), _) => name.clone(),
        (None, _) if role == default => default.to_owned(),
        (None, [only]) => (*only).clone(),
        (None, _) if declared.databases.get(role).is_some_and(|it| it.owner == role) => role.to_owned(),
        (None, found) => {
            let message = match found {
                [] if role == SUPERUSER => {
                    format!("To connect as the superuser, run `hasup psql --user {role}` on the active node")
                }
                [] => format!(
                    "No declared database admits a role {role}. Check the name with `hasup postgres export`, or name a \
                     database with --database"
                ),
                _ => format!("The role {role} has access to {}. Name a database with --database", join_with_and(found)),
            };
            return Err(ApiError::new(ErrorCode::BadRequest, message));
        }
    };

    let login = record.logins_of(role).current;
    let (password_file, warning) = match login.password_file(&database.postgres) {
        Some(file) => (Some(file), None),
        None if role.is_empty() => (None, None),
        None if login.name == default => {
            (Some(app_password.password_file.clone()), app_password.recheck_password_and_get_warning().await)
        }
        None => (None, Some(format!("hasup has no password for {role}, so the client must bring its own"))),
    };
    Ok(DsnClient { login: login.name, database: name, password_file, warning })
}

/// Builds the connection strings from the current members and lease duration. `address` is a virtual address of the
/// active node.
pub(crate) fn build_dsn(
    cluster: &Cluster,
    database: &LocalDatabase,
    local_ports: &LocalRelayPorts,
    choice: &DsnChoice,
    client: DsnClient,
    address: Option<String>,
) -> Dsn {
    let state = cluster.store.state();
    let is_replaced = |member: &Member| matches!(state.goals.replacing.get(&member.id), Some(Some(_)));
    let replicas = || {
        state.members.values().filter(|member| {
            let capabilities = member.capabilities();
            choice.read_only && capabilities.is_replica() && capabilities.serves_reads
        })
    };
    let data_nodes = || state.members.values().filter(|member| member.capabilities().holds_data);
    let data = || replicas().chain(data_nodes()).filter(|member| !is_replaced(member));
    let lease = ProtocolTiming::from_options(&state.options).lease;

    let ca_file = ca_file_for_clients(cluster, database);
    let mode = if choice.verify_full { "verify-full" } else { "verify-ca" };
    let mut common = format!("sslmode={mode}&sslrootcert={}", percent::encode(&ca_file.to_string_lossy()));
    if !has_client_ca(&state, database.postgres.layout().is_adopted()) {
        // By default libpq sends the user's client certificate for other servers, and PostgreSQL closes the
        // connection if it does not know that CA. Naming a file that does not exist makes libpq send none.
        common += &format!("&sslcert={NO_FILE}");
    }
    if let Some(file) = &client.password_file {
        common += &format!("&passfile={}", percent::encode(&passfile_path(file).to_string_lossy()));
    }
    let user = if client.login.is_empty() { String::new() } else { format!("{}@", percent::encode(&client.login)) };
    let uri = |place: &str, target: Option<&str>, limits: &str| {
        let target = target.map(|target| format!("target_session_attrs={target}&")).unwrap_or_default();
        format!("postgresql://{user}{place}/{}?{target}{limits}&{common}", percent::encode(&client.database))
    };

    // A port for reads chooses the server itself. A pool repeats what its first server connection reported about being
    // read-only, so a client must not ask it for the primary.
    let pool = PoolSettings::of(&state);
    let (list_target, local_target, pool_target, local, pool_port) = if choice.read_only {
        let pool_port = pool.as_ref().and_then(|pool| pool.read_port);
        ("prefer-standby", "any", Some("any"), local_ports.address_for_reads(), pool_port)
    } else {
        ("read-write", "read-write", None, local_ports.address(), pool.as_ref().map(|pool| pool.port))
    };

    let place = |member: &Member, port: u16| format!("{}:{port}", bracket_ipv6_host(&member.postgres_host));
    let mut hosts: Vec<String> = address.iter().cloned().chain(data().map(|it| place(it, it.postgres_port))).collect();
    let of_other_site = cluster.site.other_hosts(&state);
    hosts.extend(of_other_site.iter().map(|(host, port)| format!("{}:{port}", bracket_ipv6_host(host))));
    let limits = format!("connect_timeout=2&{}", keepalive_params(lease, address.is_some()));
    let loopback = local_ports.loopback_addresses().first().map(SocketAddr::ip);
    let local_pool = loopback.zip(pool_port).map(SocketAddr::from);
    let network_pool_uri = pool_port.filter(|_| pool.is_some_and(|pool| pool.is_on_network)).map(|port| {
        let hosts: Vec<_> = data().map(|member| place(member, port)).collect();
        uri(&hosts.join(","), pool_target, &format!("{NETWORK_POOL_TIMEOUT_PARAMS}&{}", keepalive_params(lease, false)))
    });
    Dsn {
        uri: uri(&hosts.join(","), Some(list_target), &limits),
        address,
        // The relay holds clients that connect during a failover, and disconnects them when a server is lost.
        local_uri: local.map(|address| uri(&address.to_string(), Some(local_target), LOCAL_PORT_TIMEOUT_PARAMS)),
        pool_uri: local_pool.map(|address| uri(&address.to_string(), pool_target, LOCAL_PORT_TIMEOUT_PARAMS)),
        network_pool_uri,
        user: client.login,
        database: client.database,
        password_file: client.password_file.map(|file| file.display().to_string()),
        ca_file: Some(ca_file.display().to_string()),
        warning: client.warning,
    }
}

/// Returns the libpq parameters with which a client detects that its server's machine has died. With the system
/// defaults, it would wait a quarter of an hour, long after the failover.
///
/// A client never gives up before the lease has expired, as it could drop a connection that is still usable. On an idle
/// connection, keepalive probes begin after half of that time, and the kernel checks the limit at whole seconds.
fn keepalive_params(lease: Duration, has_virtual_address: bool) -> String {
    let by_address_ms = (lease + Duration::from_secs(1)).as_millis();
    let limit_ms = if has_virtual_address { by_address_ms } else { user_timeout_ms_for_node_list(by_address_ms) };
    // `limit_s` is at least 2, as no lease is shorter than one second.
    let limit_s = limit_ms.div_ceil(1000);
    let idle_s = limit_s / 2;
    let count = limit_s - idle_s;
    format!("tcp_user_timeout={limit_ms}&keepalives_idle={idle_s}&keepalives_interval=1&keepalives_count={count}")
}

pub(crate) fn bracket_ipv6_host(host: &str) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.to_owned() }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn file_paths_are_encoded_and_can_be_replaced() {
        assert_eq!(percent::encode("/R&D 100% (Köln's),a"), "/R%26D%20100%25%20%28K%C3%B6ln%27s%29%2Ca");
        let mut dsn = Dsn {
            uri: "postgresql://app@a:1/app?sslmode=verify-ca&sslrootcert=/d/ca&sslcert=/dev/null/none&passfile=/d/p"
                .to_owned(),
            address: None,
            local_uri: Some("postgresql://app@l:1/app?connect_timeout=35&sslrootcert=/d/ca&passfile=/d/p".to_owned()),
            pool_uri: None,
            network_pool_uri: None,
            user: String::new(),
            database: String::new(),
            password_file: None,
            ca_file: None,
            warning: None,
        };
        dsn.replace_file_paths(Path::new("/my ca"), Some(Path::new("/p&q")));
        let named = "postgresql://app@a:1/app?sslmode=verify-ca&sslrootcert=/my%20ca&sslcert=/dev/null/none";
        assert_eq!(dsn.uri, format!("{named}&passfile=/p%26q"));
        let local = "postgresql://app@l:1/app?connect_timeout=35&sslrootcert=/my%20ca&passfile=/p%26q";
        assert_eq!(dsn.local_uri.as_deref(), Some(local));
        dsn.replace_file_paths(Path::new("/my ca"), None);
        assert_eq!(dsn.uri, named);
    }

    #[test]
    fn clients_detect_a_dead_machine_soon_after_its_lease_expires() {
        let cases = [
            (1000, "tcp_user_timeout=1300&keepalives_idle=1&keepalives_interval=1&keepalives_count=1"),
            (1500, "tcp_user_timeout=2300&keepalives_idle=1&keepalives_interval=1&keepalives_count=2"),
            (2000, "tcp_user_timeout=2300&keepalives_idle=1&keepalives_interval=1&keepalives_count=2"),
            (60_000, "tcp_user_timeout=60300&keepalives_idle=30&keepalives_interval=1&keepalives_count=31"),
        ];
        for (lease_ms, expected) in cases {
            assert_eq!(keepalive_params(Duration::from_millis(lease_ms), false), expected);
        }
        let by_address = keepalive_params(Duration::from_secs(1), true);
        assert!(by_address.starts_with("tcp_user_timeout=2000&"), "{by_address}");
    }
}
