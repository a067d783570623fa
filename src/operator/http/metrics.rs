//! `GET /metrics` for Prometheus, rendered from the node's status at scrape time.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::pool::PoolState;
use hasup_api::progress::ProgressStatus;
use hasup_api::site::{SiteRole, SiteStatus};
use hasup_api::status::{DiskUsage, Status};
use hasup_api::verdict::{all_problems, evaluate_status};
use hasup_base::sys::clock;
use hasup_base::types::BootTime;
use hasup_files::{DirectoryRole, DirectoryStatus};
use hasup_ha::state::NodeState;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use utoipa_axum::routes;

use super::Api;
use super::access::Access;
use super::route_table::RouteTable;

pub(super) fn register(table: &mut RouteTable) {
    table.add_plain(routes!(get_metrics)).allow(Access::Read);
}

/// Returns the node's metrics for Prometheus.
#[utoipa::path(
    get,
    path = "/metrics",
    responses((status = OK, body = String, content_type = "application/openmetrics-text"))
)]
async fn get_metrics(State(api): State<Api>) -> Result<Response, ApiError> {
    let (status, now) = (api.handle.status(), clock::boot_now());
    let text = render_metrics(&status.with_staleness_at(now), now)
        .map_err(|error| ApiError::new(ErrorCode::Internal, format!("The metrics cannot be written: {error}")))?;
    Ok(([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text).into_response())
}

type Labels = Vec<(&'static str, String)>;

/// A builder for the metrics response that registers gauges with fixed values.
struct MetricsPage(Registry);

impl MetricsPage {
    fn gauge(&mut self, name: &str, help: &str, value: Option<i64>) {
        if let Some(value) = value {
            let gauge: Gauge = Gauge::default();
            gauge.set(value);
            self.0.register(name, help, gauge);
        }
    }

    fn family(&mut self, name: &str, help: &str, values: impl Iterator<Item = (Labels, i64)>) {
        let family = Family::<Labels, Gauge>::default();
        for (labels, value) in values {
            family.get_or_create(&labels).set(value);
        }
        self.0.register(name, help, family);
    }
}

fn add_site_metrics(page: &mut MetricsPage, site: &SiteStatus, me: &str) {
    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let truth = |is_so: bool| Some(i64::from(is_so));
    let roles = SiteRole::ALL.map(|role| (vec![("role", role.as_str().to_owned())], i64::from(role == site.role)));
    page.family("site_role", "1 for this site's current role in its pair, 0 for the others", roles.into_iter());
    page.gauge("site_term", "Site term, which grows with each change of the writing site", Some(signed(site.term)));
    page.gauge(
        "site_receiver",
        "Whether this node is its site's receiver",
        truth(site.receiver.as_deref() == Some(me)),
    );
    page.gauge("site_other_reachable", "Whether the other site responds", truth(site.other.role.is_some()));

    let lag_seconds = site.lag_ms.map(|lag_ms| signed(lag_ms / 1000));
    page.gauge("site_lag_seconds", "Time by which the following site is behind", lag_seconds);
    page.gauge("site_lag_bytes", "WAL that the following site lacks", site.lag_bytes.map(signed));
    let is_ready = truth(site.takeover_obstacle.is_none());
    page.gauge("site_can_take_over", "Whether the following site could take over without loss", is_ready);
}

fn render_metrics(status: &Status, now: BootTime) -> Result<String, std::fmt::Error> {
    let mut page = MetricsPage(Registry::with_prefix("hasup"));
    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let truth = |is_so: bool| Some(i64::from(is_so));
    let is_held_back = status.state == NodeState::Rejoining && status.held_back_on().is_some();
    let states = NodeState::ALL.map(|state| (state.as_str(), status.state == state && !is_held_back));
    let states = states.into_iter().chain([("held_back", is_held_back)]);
    let states = states.map(|(state, is_current)| (vec![("state", state.to_owned())], i64::from(is_current)));
    page.family("node_state", "1 for the node's current state, 0 for the others", states);
    page.gauge("write_ready", "Whether this node accepts client writes", truth(status.is_active_at(now)));
    let stale = Some(signed(status.stale_ms.unwrap_or(0)));
    page.gauge("stale_milliseconds", "Time since the control loop last ran if it is stalled, otherwise 0", stale);
    page.gauge("majority", "Whether this node can reach a majority of the voters", truth(status.cluster.majority));
    let survived = i64::try_from(status.cluster.losses_survived).ok();
    page.gauge("losses_survived", "Number of further node failures that writes are guaranteed to survive", survived);
    let is_blocked = truth(status.writes_blocked.is_some());
    page.gauge("writes_blocked", "Whether this node has evidence that no node accepts writes", is_blocked);
    page.gauge("paused", "Whether automatic failover is paused", truth(status.cluster.paused.is_some()));
    let disks = |bytes: fn(&DiskUsage) -> u64| {
        status.disks.iter().map(move |disk| (vec![("path", disk.path.clone())], signed(bytes(disk))))
    };
    page.family("disk_size_bytes", "Size of the file system of a data directory", disks(|disk| disk.size_bytes));
    page.family(
        "disk_free_bytes",
        "Usable space on the file system of a data directory",
        disks(|disk| disk.free_bytes),
    );
    let level = Some(evaluate_status(status).0 as i64);
    page.gauge("check_level", "Exit status of `hasup check`: 0 ok, 1 warning, 2 critical", level);
    let problems = all_problems(status);
    // Of problems with the same labels, the last sets the value, so those that are shown come last.
    let (shown, hidden): (Vec<_>, Vec<_>) = problems.iter().partition(|problem| problem.caused_by.is_none());
    let problems = hidden.into_iter().chain(shown).map(|problem| {
        let labels = vec![
            ("code", problem.code.as_str().to_owned()),
            ("node", problem.subject.node.clone().unwrap_or_default()),
            ("name", problem.subject.name.clone().unwrap_or_default()),
            ("severity", problem.severity.as_str().to_owned()),
        ];
        (labels, i64::from(problem.caused_by.is_none()))
    });
    page.family("problem", "1 for each problem of `hasup check`, 0 for one that another problem explains", problems);
    let update_warnings = i64::try_from(status.updates.as_ref().map_or(0, |updates| updates.warnings.len())).ok();
    page.gauge("update_warnings", "Number of warnings about system updates", update_warnings);
    let holder = status.updates.as_ref().and_then(|updates| updates.lock.as_ref());
    let is_updating = truth(holder.is_some_and(|lock| lock.node == status.me));
    page.gauge("updating", "Whether this node holds the lock for a system update or a reboot", is_updating);
    let alone = status.written_alone.map(signed);
    page.gauge(
        "minority_transactions",
        "Transactions that only this node has, because it accepts writes in a minority",
        alone,
    );
    page.gauge(
        "raft_leader",
        "Whether this node is the Raft leader",
        truth(status.raft_leader.as_ref() == Some(&status.me)),
    );
    page.gauge("generation", "Generation of the newest assignment", Some(signed(status.cluster.generation.0)));
    page.gauge("lease_milliseconds", "Duration of a lease", Some(signed(status.cluster.lease_ms)));
    let remaining =
        status.active_until.map(|until| signed(u64::try_from(until.since(now).as_millis()).unwrap_or(u64::MAX)));
    page.gauge("lease_remaining_milliseconds", "Time until this node's lease expires", remaining);
    let has_database = !status.cluster.no_database;
    let of_database = |is_so: bool| truth(is_so).filter(|_| has_database);
    page.gauge(
        "postgres_accepting",
        "Whether PostgreSQL accepts connections",
        of_database(status.postgres.is_accepting),
    );
    page.gauge(
        "postgres_streaming",
        "Whether PostgreSQL's WAL receiver is streaming",
        of_database(status.postgres.is_streaming),
    );
    let connections = status.postgres.connections;
    let in_use = connections.map(|connections| signed(connections.in_use));
    page.gauge("postgres_connections", "PostgreSQL connections in use", in_use);
    let for_clients = connections.map(|connections| signed(connections.for_clients));
    page.gauge(
        "postgres_connections_for_clients",
        "PostgreSQL connections available to clients, excluding reserved ones",
        for_clients,
    );
    let weak = status.postgres.weak_commit_settings.as_ref().and_then(|found| i64::try_from(found.len()).ok());
    page.gauge("weak_commit_settings", "Roles, databases and subscriptions that set synchronous_commit below on", weak);
    page.gauge("certificate_days_left", "Days until the node's certificate expires", status.certificate_days_left);
    page.gauge(
        "warnings",
        "Number of warnings that need an operator's attention",
        i64::try_from(status.cluster.warnings.len()).ok(),
    );
    page.gauge(
        "notify_failing",
        "Whether deliveries to a receiver of notifications fail",
        truth(status.is_receiver_failing),
    );
    if let Some(pool) = status.pool.as_ref().filter(|pool| pool.enabled).and_then(|pool| pool.nodes.first()) {
        let is_ok = truth(pool.state.is_working() && pool.problem.is_none());
        page.gauge("pool_ok", "Whether this node's connection pool passes its test query and has no problem", is_ok);
        page.gauge(
            "pool_paused",
            "Whether the pool is paused for a switchover",
            truth(pool.state == PoolState::Paused),
        );
        page.gauge("pool_clients", "Client connections to the pool", Some(signed(pool.clients)));
        page.gauge("pool_waiting_clients", "Clients that wait for a server connection", Some(signed(pool.waiting)));
        page.gauge("pool_server_connections", "Connections from the pool to PostgreSQL", Some(signed(pool.servers)));
    }
    if let Some(site) = &status.site {
        add_site_metrics(&mut page, site, &status.me);
    }
    let backup = status.backup.as_ref();
    page.gauge("backup_enabled", "Whether backups are enabled", truth(backup.is_some_and(|backup| backup.enabled)));
    if let Some(backup) = backup.filter(|backup| backup.enabled) {
        page.gauge("backup_ok", "Whether there is no warning about backups", truth(backup.warnings.is_empty()));
        page.gauge("backup_failing", "Whether the last backup failed", truth(backup.failure.is_some()));
        let last = signed(backup.last_backup.as_ref().map_or(0, |last| last.finished_at));
        page.gauge("backup_last_success_timestamp_seconds", "End of the last complete backup, or 0", Some(last));
        let test = &backup.test;
        let is_tested = truth(test.failure.is_none() && !test.is_overdue);
        page.gauge("backup_test_ok", "Whether test restores neither fail nor are overdue", is_tested);
        let passed = Some(signed(test.last_passed_at.unwrap_or(0)));
        page.gauge("backup_test_last_success_timestamp_seconds", "End of the last passed test restore, or 0", passed);
        page.gauge(
            "backup_restore_seconds",
            "Time that the last passed test took to restore",
            test.restore_seconds.map(signed),
        );
        page.gauge("backup_archiving", "Whether WAL is archived within its delay", backup.is_archiving.and_then(truth));
        let until = has_database.then(|| signed(backup.restorable.last().map_or(0, |range| range.until)));
        page.gauge("backup_restorable_until_timestamp_seconds", "Latest time that can be restored, or 0", until);
    }
    let of_node = |name: &str| vec![("node", name.to_owned())];
    let lags = status.nodes.iter().filter_map(|node| Some((of_node(&node.name), signed(node.lag_bytes?))));
    page.family("node_lag_bytes", "Replication lag of a node behind the active node", lags);
    let late = status.nodes.iter().filter_map(|node| Some((of_node(&node.name), signed(node.replay_lag_bytes?))));
    page.family("node_replay_lag_bytes", "Replay lag of a standby behind the active node", late);
    let reachable = status.nodes.iter().map(|node| (of_node(&node.name), i64::from(node.is_reachable)));
    page.family("node_reachable", "Whether a node has sent a heartbeat recently", reachable);
    let checks = status.nodes.iter().flat_map(|node| {
        let labels = |check: &str| vec![("node", node.name.clone()), ("check", check.to_owned())];
        node.checks.iter().map(move |(name, check)| (labels(name), i64::from(check.is_passing)))
    });
    page.family("check_passing", "Whether a check of a node passes", checks);
    let declared = status.declared.iter().map(|one| {
        let labels = vec![("node", one.node.clone()), ("kind", one.kind.clone()), ("name", one.name.clone())];
        (labels, i64::from(one.is_ok))
    });
    page.family("declared_ok", "Whether a declared resource on a node is in its declared state", declared);
    // The active node is the source and has no replica.
    let copies =
        || status.mirrored.iter().filter(|one| !matches!(one.role, DirectoryRole::Source | DirectoryRole::Settling));
    let of_copy = |one: &DirectoryStatus| vec![("node", one.node.clone()), ("directory", one.name.clone())];
    let equal = copies().map(|one| (of_copy(one), i64::from(one.equal)));
    page.family("files_equal", "Whether a node's replica of a mirrored directory matches the active node", equal);
    let behind = copies().filter(|one| one.equal || one.lag_ms > 0);
    let behind = behind.map(|one| (of_copy(one), signed(if one.equal { 0 } else { one.lag_ms.div_ceil(1000) })));
    page.family("files_lag_seconds", "Time for which a replica has been out of date", behind);
    // A replica with no missing files may still have outdated contents.
    let waiting = copies().filter(|one| !one.unknown && (one.equal || one.missing_files > 0));
    let waiting = waiting.map(|one| (of_copy(one), signed(one.missing_files)));
    page.family("files_waiting", "Number of files that a replica still has to fetch", waiting);
    let progress = |bytes: fn(&ProgressStatus) -> u64| {
        let of_work = move |progress: &ProgressStatus| {
            (vec![("work", progress.work.as_str().to_owned())], signed(bytes(progress)))
        };
        status.progress.iter().map(of_work)
    };
    page.family(
        "progress_done_bytes",
        "Bytes completed of a long-running operation",
        progress(|progress| progress.done_bytes),
    );
    page.family(
        "progress_total_bytes",
        "Total bytes of a long-running operation",
        progress(|progress| progress.total_bytes),
    );
    let build = vec![("version", status.versions.hasup.clone()), ("node", status.me.clone())];
    page.family("build", "Version of hasup and name of the node", std::iter::once((build, 1)));
    let counter = |value: u64| {
        let counter: Counter = Counter::default();
        counter.inc_by(value);
        counter
    };
    page.0.register(
        "role_changes",
        "Changes of the active role seen since the daemon started",
        counter(status.role_changes),
    );
    let waits = counter(status.postgres.cancelled_waits);
    if has_database {
        page.0.register("cancelled_waits", "Commits whose wait for a standby was logged as cancelled", waits);
    }
    let mut text = String::new();
    encode(&mut text, &page.0)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use hasup_postgres::ConnectionUsage;

    use super::*;

    #[test]
    fn metrics_report_role_and_write_readiness() {
        let mut status = Status::starting("n1");
        status.state = NodeState::Active;
        status.active_ready = true;
        status.active_until = Some(BootTime::from_millis(1500));
        status.role_changes = 3;
        status.cluster.losses_survived = 1;
        status.postgres.connections = Some(ConnectionUsage { in_use: 100, for_clients: 97, all: 100 });
        status.postgres.weak_commit_settings = Some(vec!["ROLE app".to_owned()]);
        let copy = |node: &str, role, equal, lag_ms, missing_files| DirectoryStatus {
            name: "uploads".to_owned(),
            node: node.to_owned(),
            role,
            equal,
            lag_ms,
            missing_files,
            ..DirectoryStatus::default()
        };
        status.mirrored = vec![
            copy("n1", DirectoryRole::Source, true, 0, 0),
            copy("n2", DirectoryRole::Copy, true, 0, 0),
            copy("n3", DirectoryRole::Copy, false, 2001, 7),
            copy("n4", DirectoryRole::Waiting, false, 0, 0),
        ];
        let text = render_metrics(&status, BootTime::from_millis(1000)).unwrap();
        for line in [
            "hasup_node_state{state=\"active\"} 1",
            "hasup_node_state{state=\"standby\"} 0",
            "hasup_write_ready 1",
            "hasup_lease_remaining_milliseconds 500",
            "hasup_role_changes_total 3",
            "hasup_losses_survived 1",
            "hasup_postgres_connections 100",
            "hasup_postgres_connections_for_clients 97",
            "hasup_weak_commit_settings 1",
            "hasup_files_equal{node=\"n2\",directory=\"uploads\"} 1",
            "hasup_files_equal{node=\"n3\",directory=\"uploads\"} 0",
            "hasup_files_equal{node=\"n4\",directory=\"uploads\"} 0",
            "hasup_files_lag_seconds{node=\"n2\",directory=\"uploads\"} 0",
            "hasup_files_lag_seconds{node=\"n3\",directory=\"uploads\"} 3",
            "hasup_files_waiting{node=\"n3\",directory=\"uploads\"} 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
        // The active node has no replica, and the lag of n4 is unknown.
        assert_eq!(text.lines().filter(|line| line.starts_with("hasup_files_")).count(), 7, "{text}");
        assert!(render_metrics(&status, BootTime::from_millis(1500)).unwrap().contains("hasup_write_ready 0"));
    }
}
