//! Output formatting of the CLI: tables and text for people, or one JSON document for programs.

use std::io::{ErrorKind, Write};

use anyhow::Context;
use hasup_api::history::{EventInfo, event_title, rule_for_operators};
use hasup_api::problem::ProblemCode;
pub(crate) use hasup_api::status::format_unix_time;
use hasup_api::status::{CheckStatus, NodeStatus, Status};
use hasup_api::verdict::{code_of_blocked_writes, describe_servers, shown_problems};
use hasup_api::writes_blocked::WritesBlockedReason;
use hasup_api::zones::{ZoneStatus, describe_nodes_without_zone};
use hasup_base::types::units::format_millis;
use hasup_base::types::{ByteSize, escape};
use hasup_ha::options::durability_name;
use hasup_ha::state::NodeState;
use hasup_services::{
    AddressState, AddressStatus, DeclarationKind, HookState, HookStatus, ServiceState, ServiceStatus,
};
use serde::Serialize;

use crate::CliError;

/// Writes a command's result to standard output, as text or as JSON.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputWriter {
    json: bool,
}

impl OutputWriter {
    pub(crate) fn new(json: bool) -> Self {
        Self { json }
    }

    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    /// Prints `value` as one JSON document in JSON mode, otherwise `text` with its control characters escaped.
    pub(crate) fn print(self, value: &impl Serialize, text: &str) -> Result<(), CliError> {
        self.print_unescaped(value, &escape::escape_multiline(text))
    }

    /// Like [`print`](Self::print), for the result of a command that can change something. The JSON object gets the
    /// field `changed`, unless the node has already reported it.
    pub(crate) fn print_outcome(self, changed: bool, value: &impl Serialize, text: &str) -> Result<(), CliError> {
        let mut value = serde_json::to_value(value).context("write the answer as JSON")?;
        if let Some(fields) = value.as_object_mut() {
            fields.entry("changed").or_insert(changed.into());
        }
        self.print(&value, text)
    }

    /// Prints `value` as one JSON document in JSON mode, otherwise `text` unescaped, for output that a program reads
    /// back.
    pub(crate) fn print_unescaped(self, value: &impl Serialize, text: &str) -> Result<(), CliError> {
        let text = if self.json {
            serde_json::to_string(value).context("write the answer as JSON")?
        } else {
            text.trim_end().to_owned()
        };
        self.write_bytes(format!("{text}\n").as_bytes())
    }

    /// Prints `bytes` unchanged. A closed pipe, for example by `head`, is not an error.
    pub(crate) fn write_bytes(self, bytes: &[u8]) -> Result<(), CliError> {
        let mut stdout = std::io::stdout().lock();
        match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                Err(CliError::Failed(anyhow::Error::new(error).context("write to standard output")))
            }
            _ => Ok(()),
        }
    }
}

/// Prints a message and a newline to standard error, with its control characters escaped.
pub(crate) fn print_escaped_to_stderr(text: &str) -> anyhow::Result<()> {
    writeln!(std::io::stderr(), "{}", escape::escape_multiline(text)).context("write to standard error")
}

/// Formats each item on its own line after `prefix`, with control characters escaped.
pub(crate) fn format_lines(prefix: &str, items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    items.into_iter().map(|item| format!("{prefix}{}\n", escape::escape_line(item.as_ref()))).collect()
}

/// Aligns rows in columns two spaces apart, without trailing spaces. Each cell is escaped, so that it stays on its
/// line.
pub(crate) fn format_table(header: &[&str], rows: &[Vec<String>]) -> String {
    let escaped = |row: &Vec<String>| row.iter().map(|cell| escape::escape_line(cell).into_owned()).collect();
    let rows: &[Vec<String>] = &rows.iter().map(escaped).collect::<Vec<_>>();
    let mut widths: Vec<usize> = header.iter().map(|cell| cell.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    let header = header.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&header).chain(rows) {
        let cells: Vec<_> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        text += cells.join("  ").trim_end();
        text.push('\n');
    }
    text
}

/// Formats the output of `hasup nodes list`. `notice` comes first and explains why another node responded.
pub(crate) fn format_nodes(status: &Status, notice: Option<&str>) -> String {
    let mut text = format_notice(notice);
    if let Some(not_a_member) = &status.not_a_member {
        text += &format!("{not_a_member}\n");
    }
    text + &node_table(status)
}

/// Formats the output of `hasup services`: the services, addresses and hooks of the node that reported `status`.
pub(crate) fn format_services(status: &Status, notice: Option<&str>) -> String {
    let text = format_notice(notice);
    let lacks = |kind: DeclarationKind, name: &str| {
        let found = status.hindrances.iter().find(|one| one.kind == kind && one.name == name);
        found.map(|one| one.why.as_str())
    };
    let mut tables = Vec::new();
    if !status.services.is_empty() {
        let rows: Vec<_> =
            status.services.iter().map(|one| service_row(one, lacks(DeclarationKind::Service, &one.name))).collect();
        tables.push(format_table(&["SERVICE", "RUNS", "STATE", "LAST FAILURE"], &rows));
    }
    if !status.addresses.is_empty() {
        let rows: Vec<_> =
            status.addresses.iter().map(|one| address_row(one, lacks(DeclarationKind::Address, &one.name))).collect();
        tables.push(format_table(&["ADDRESS", "IP", "FOR", "STATE"], &rows));
    }
    if !status.hooks.is_empty() {
        let rows: Vec<_> =
            status.hooks.iter().map(|one| hook_row(one, lacks(DeclarationKind::Hook, &one.name))).collect();
        tables.push(format_table(&["HOOK", "ON", "LAST RUN", "TOOK"], &rows));
    }
    if !status.mistakes.is_empty() {
        let cost = if tables.is_empty() { "nothing of it runs" } else { "what was declared before still holds" };
        tables.push(format!(
            "The declarations on {} have mistakes, so {cost}:\n{}\nCorrect the file, then run `systemctl reload hasup-root`\n",
            status.me,
            status.mistakes.join("\n")
        ));
    }
    if tables.is_empty() {
        return text
            + &format!(
                "No services are declared on {}, or hasup-root.service does not run there. `hasup manual services` shows how \
                 to declare them\n",
                status.me
            );
    }
    text + &tables.join("\n")
}

fn service_row(service: &ServiceStatus, lacks: Option<&str>) -> Vec<String> {
    let state = match service.state {
        ServiceState::Stopped if service.held => "stopped by hand",
        ServiceState::Running if service.done => "done",
        ServiceState::Stopped => "stopped",
        ServiceState::Waiting => "waiting for others",
        ServiceState::Starting => "starting",
        ServiceState::Running => "running",
        ServiceState::Stopping => "stopping",
        ServiceState::Failed => "failed, is started again",
    };
    let ahead = lacks.map(|why| format!("could not start: {why}"));
    let failure = service.failure.clone().or(ahead).unwrap_or_default();
    vec![service.name.clone(), service.runs.clone(), state.to_owned(), failure]
}

fn address_row(address: &AddressStatus, lacks: Option<&str>) -> Vec<String> {
    let state = match address.state {
        AddressState::Absent => {
            lacks.map_or_else(|| "not here".to_owned(), |why| format!("not here, could not move here: {why}"))
        }
        AddressState::Taking => "being taken".to_owned(),
        AddressState::Here => "here".to_owned(),
        AddressState::Refused => {
            format!("should be here, but {}", address.failure.as_deref().unwrap_or("the kernel refuses it"))
        }
    };
    vec![address.name.clone(), address.ip.to_string(), address.role.clone(), state]
}

fn hook_row(hook: &HookStatus, lacks: Option<&str>) -> Vec<String> {
    let moment = hook.at_ms.map(|at_ms| format_unix_time(at_ms / 1000)).unwrap_or_default();
    let last = match hook.state {
        HookState::Idle => lacks.map_or_else(|| "never".to_owned(), |why| format!("never, could not run: {why}")),
        HookState::Running => format!("{moment}, runs"),
        HookState::Done => format!("{moment}, done"),
        HookState::Failed => {
            format!("{moment}, failed: {}", hook.failure.as_deref().unwrap_or("it ended"))
        }
    };
    let took = hook.took_ms.map(|took| format!("{took} ms")).unwrap_or_default();
    vec![hook.name.clone(), hook.on.clone(), last, took]
}

fn format_notice(notice: Option<&str>) -> String {
    notice.map(|notice| format!("{notice}\n\n")).unwrap_or_default()
}

/// Bytes by which replay must trail the received WAL before a standby's replay lag is shown.
const REPLAY_LAG_DISPLAY_THRESHOLD: u64 = 1 << 20;

fn node_table(status: &Status) -> String {
    let row = |node: &NodeStatus| {
        let lag = match (node.is_reachable, node.lag_bytes, node.heard_ms_ago) {
            (true, ..) if let Some(delay) = &node.delay => format!("as of {}", delay.describe_data_time()),
            (true, Some(bytes), _) => {
                match node.replay_lag_bytes.filter(|late| *late >= bytes + REPLAY_LAG_DISPLAY_THRESHOLD) {
                    Some(late) if bytes == 0 => format!("{} to replay", ByteSize(late)),
                    Some(late) => format!("{} to replay ({} to receive)", ByteSize(late), ByteSize(bytes)),
                    None => ByteSize(bytes).to_string(),
                }
            }
            (true, None, _) => "-".to_owned(),
            (false, _, Some(age)) => format!("silent {} s", age / 1000),
            (false, _, None) => "silent".to_owned(),
        };
        let is_excluded = node.nofailover || node.capabilities().is_replica();
        let priority = if is_excluded { "never".to_owned() } else { node.priority.to_string() };
        let raft = node.raft.as_str().to_owned();
        let source = match &node.streams_from {
            Some(source) => format!(" (from {source})"),
            None if node.delay.is_some() => " (not streaming)".to_owned(),
            None => String::new(),
        };
        vec![
            node.name.clone(),
            node.address.clone(),
            status.describe_state_of(node) + &source,
            raft,
            priority,
            lag,
            node.version.clone(),
            node.describe_readiness().unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let excluded = status.excluded.iter().filter(|_| status.not_a_member.is_none());
    let excluded_row = |node: &hasup_api::status::ExcludedNode| {
        let lag = if node.is_reachable { "-" } else { "silent" };
        [&node.name, &node.address, "excluded", "-", "-", lag, &node.version, "-"].map(str::to_owned).to_vec()
    };
    let rows: Vec<_> = status.nodes.iter().map(row).chain(excluded.clone().map(excluded_row)).collect();
    let mut text = if status.cluster.consul_servers {
        let states = status.nodes.iter().map(|node| if node.is_reachable { "alive" } else { "failed" });
        let of_server = |(row, state): (&Vec<String>, &str)| {
            [&row[0], &row[1], state, &row[3], &row[6]].map(str::to_owned).to_vec()
        };
        let rows: Vec<_> = rows.iter().zip(states.chain(std::iter::repeat("excluded"))).map(of_server).collect();
        format_table(&["NAME", "ADDRESS", "STATE", "RAFT", "VERSION"], &rows)
    } else {
        format_table(&["NAME", "ADDRESS", "STATE", "RAFT", "PRIORITY", "LAG", "VERSION", "READINESS"], &rows)
    };
    for node in excluded {
        let name = &node.name;
        let next = match node.is_reachable {
            true => "It is back, and waits for `hasup rejoin` there unless it can rejoin by itself",
            false => "It may rejoin when it is back",
        };
        let remove = match status.cluster.consul_servers {
            true => "`consul force-leave NAME` removes it".to_owned(),
            false => format!("`hasup nodes remove {name}` shuts it out"),
        };
        text += &format!("{name} was excluded by a recovery. {next}; {remove}.\n");
    }
    text += &zone_table(status);
    if let Some(age_ms) = status.stale_ms {
        text +=
            &format!("OLD: {} has not updated its status for {} s; this page is that old.\n", status.me, age_ms / 1000);
    }
    if status.state == NodeState::ActiveMinority {
        text += &format!(
            "MINORITY: {} takes writes alone; what it shows of other nodes may be old, and one of them may take writes, too.\n",
            status.me
        );
    } else if !status.cluster.majority && status.not_a_member.is_none() {
        text += "MINORITY: this node cannot reach a majority of the voters; what it shows of other nodes may be old.\n";
    }
    text
}

/// Returns the table of the zones after an empty line, or nothing if no node has a zone.
fn zone_table(status: &Status) -> String {
    let row = |zone: &ZoneStatus| vec![zone.name.clone(), zone.nodes.join(", "), zone.describe_loss()];
    let rows: Vec<_> = status.cluster.zones.iter().map(row).collect();
    if rows.is_empty() {
        return String::new();
    }

    let note = describe_nodes_without_zone(&status.nodes).map(|note| note + "\n").unwrap_or_default();
    format!("\n{}{note}", format_table(&["ZONE", "NODES", "ITS LOSS WOULD MEAN"], &rows))
}

/// Rewords a diagnosis for the output of `hasup status`, which must not advise running that same command. Checks and
/// notifications show the original.
fn without_self_reference(diagnosis: &str) -> String {
    diagnosis
        .replace("Run `hasup status` on", "Check the status on")
        .replace(". `hasup status`", ". The status")
        .replace("`hasup status`", "the status")
}

/// Formats the output of `hasup status`. `notice` comes first and explains why another node responded.
pub(crate) fn format_status(status: &Status, notice: Option<&str>) -> String {
    let mut text = format_notice(notice);
    if let Some(not_a_member) = &status.not_a_member {
        let others = status.nodes.iter().filter(|node| node.name != status.me);
        let others: Vec<_> = others.map(|node| format!("  {} {}\n", node.name, node.address)).collect();
        text += &format!("{not_a_member}\n");
        text.extend(status.writes_blocked.iter().map(|blocked| format!("{}\n", blocked.summary)));
        return if others.is_empty() { text } else { text + "\nlast known members:\n" + &others.concat() };
    }
    text.extend(status.writes_blocked.iter().map(|blocked| without_self_reference(&format!("{blocked}\n\n"))));
    let cluster = &status.cluster;
    let active = match &status.active {
        Some(name) => match status.node(name) {
            Some(node) if node.state != Some(NodeState::Active) => {
                format!("{name} was made active and {}", node.describe_inactive_state())
            }
            Some(_) | None => format!("{name} is active"),
        },
        None => match status.receiver().and_then(|name| status.node(name)) {
            Some(node) if node.can_receive() => format!("{} is the receiver", node.name),
            Some(node) => format!("{} was made the receiver and {}", node.name, node.describe_inactive_state()),
            None => "no node is active".to_owned(),
        },
    };
    let id = if cluster.id.is_empty() { "-" } else { &cluster.id };
    let name =
        if cluster.name.is_empty() || cluster.name == *id { id.to_owned() } else { format!("{} ({id})", cluster.name) };
    let durability = if cluster.no_database {
        String::new()
    } else {
        format!(", durability {}", durability_name(cluster.durability))
    };
    text += &match cluster.consul_servers {
        true => format!("cluster {name}: {}\n", describe_servers(status)),
        false => format!("cluster {name}, generation {}: {active}{durability}\n", cluster.generation),
    };
    if !cluster.failure_cost.is_empty() && status.writes_blocked.is_none() {
        text += &format!("{}\n", cluster.failure_cost);
    }
    // Without a quorum, the replicated records about sites, backups and pools may be outdated.
    text.extend(status.site.as_ref().filter(|_| cluster.majority).map(|site| format!("Site: {}\n", site.summary())));
    text.extend(status.backup.as_ref().filter(|_| cluster.majority).map(|backup| match status.receiver() {
        Some(_) if backup.enabled => "Backups: suspended until this site writes\n".to_owned(),
        _ => crate::commands::backup::format_summary(backup),
    }));
    text.extend(status.pool.as_ref().filter(|_| cluster.majority).map(|pool| pool.summary() + "\n"));
    if let Some(planned) = &cluster.planned_switchover {
        text += &format!("Planned: {planned}; `hasup switchover --cancel` cancels it\n");
    }
    text += &format!("\n{}", node_table(status));
    let list = |title: &str, items: &[String]| {
        if items.is_empty() { String::new() } else { format!("\n{title}\n{}", format_lines("  ", items)) }
    };
    let diagnosed = status.writes_blocked.as_ref().map(|blocked| code_of_blocked_writes(blocked.reason));
    let has_own_lines = |code: ProblemCode| {
        use ProblemCode::{CheckFailing, CommitsWaiting, NoActiveNode, NoQuorum};
        Some(code) == diagnosed || matches!(code, NoQuorum | NoActiveNode | CommitsWaiting | CheckFailing)
    };
    let warnings = shown_problems(status).into_iter().filter(|problem| !has_own_lines(problem.code));
    text += &list("warnings:", &warnings.map(|problem| problem.message).collect::<Vec<_>>());
    text += &list("notes:", &cluster.notes);
    let is_upgrading = status.writes_blocked.as_ref().is_some_and(|it| it.reason == WritesBlockedReason::MajorUpgrade);
    let failing: Vec<_> = status
        .nodes
        .iter()
        // A lost quorum explains the failing checks.
        .filter(|_| cluster.majority)
        .flat_map(|node| node.checks.iter().map(move |(name, check)| (node, name, check)))
        .filter(|(_, name, _)| !is_upgrading || !name.starts_with("postgres_"))
        // Failing service and address checks already appear as warnings and notes, with advice.
        .filter(|(_, name, check)| !check.is_passing && !name.starts_with("service_") && !name.starts_with("address_"))
        .map(|(node, name, check)| format!("{} {name}: {}", node.name, check.detail))
        .collect();
    text += &list("failing checks:", &failing);
    if cluster.consul_servers {
        // The waits concern the active role, which Consul's clients never see.
        return text;
    }
    let state = status.held_back_on().map_or_else(|| status.state.to_string(), |major| format!("held back on {major}"));
    let here = format!("{} ({state}) waits for:", status.me);
    let so_far = status.progress.iter().map(|progress| format!("so far: {}", progress.text));
    text += &list(&here, &status.shown_waits().cloned().chain(so_far).collect::<Vec<_>>());
    text
}

/// Formats the health checks of the node that reported `status`. Each node knows only its own.
pub(crate) fn format_health_checks(status: &Status, notice: Option<&str>) -> String {
    let yes_or_no = |truth: bool| if truth { "yes" } else { "no" }.to_owned();
    let row = |(name, check): (&String, &CheckStatus)| {
        vec![
            name.clone(),
            if check.is_passing { "passing" } else { "failing" }.to_owned(),
            format_millis(check.interval_ms),
            format_millis(check.ttl_ms),
            yes_or_no(check.moves_role),
            check.detail.clone(),
        ]
    };
    let rows: Vec<_> = status.node(&status.me).iter().flat_map(|node| node.checks.iter().map(row)).collect();
    let table = format_table(&["CHECK", "STATE", "INTERVAL", "TTL", "MOVES ROLE", "SEEN"], &rows);
    format!("{}checks of {}\n\n{table}", format_notice(notice), status.me)
}

/// Formats the output of `hasup history`: each event with its cause.
pub(crate) fn format_history(events: &[EventInfo]) -> String {
    let mut text = String::new();
    for info in events {
        let event = &info.event;
        let when = format_unix_time(event.at_ms / 1000);
        text += &format!("{} {when} generation {} {} {}", info.id, event.generation, info.node, event_title(event));
        if !event.why.step.is_empty() {
            text += &format!(": {}", escape::escape_line(&event.why.step));
        }
        if let Some(rule) = rule_for_operators(event) {
            text += &format!(" ({})", escape::escape_line(rule));
        }
        text.push('\n');
        text += &format_lines("    ", &event.why.facts);
    }
    text
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use hasup_api::progress::{ProgressKind, ProgressStatus};
    use hasup_api::status::RaftRole;
    use hasup_api::writes_blocked::{WritesBlocked, WritesBlockedReason};
    use hasup_base::types::{Generation, Lsn, NodeId, Timeline};
    use hasup_ha::condition::NodeCondition;
    use hasup_ha::plan::NodeWaitReason;
    use hasup_ha::readiness::Obstacle;
    use hasup_ha::record::{DecisionExplanation, HistoryEvent, MemberKind};

    use super::*;

    /// Returns the status of a three-node cluster: one node active, one lagging and one unreachable.
    pub(crate) fn example_status() -> Status {
        let node = |id: u64, state, raft, lag| NodeStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            address: format!("10.0.0.{id}:7400"),
            api_address: format!("10.0.0.{id}:7401"),
            postgres_address: format!("10.0.0.{id}:5432"),
            kind: MemberKind::Data,
            state,
            is_reachable: true,
            heard_ms_ago: Some(40),
            raft,
            is_spare: false,
            is_waited_for: true,
            priority: 100,
            nofailover: false,
            timeline: Some(Timeline(2)),
            lsn: Some(Lsn(0x300_0148)),
            lag_bytes: lag,
            replay_lag_bytes: lag,
            kept_log_bytes: None,
            version: "0.1.0".to_owned(),
            checks: BTreeMap::new(),
            troubles: Vec::new(),
            postgres_failure: None,
            obstacles: None,
            held_back_on: None,
            zone: None,
            streams_from: None,
            delay: None,
        };
        let mut status = Status::starting("n1");
        status.cluster.id = "c0ffee".to_owned();
        status.cluster.name = "prod".to_owned();
        status.cluster.generation = Generation(7);
        status.cluster.majority = true;
        status.cluster.lease_ms = 2000;
        status.cluster.failure_cost =
            "The failure of any one node would stop writes for about 2 s and lose nothing.".to_owned();
        status.state = NodeState::Active;
        status.active = Some("n1".to_owned());
        status.raft_leader = Some("n2".to_owned());
        status.waiting_on.clear();
        status.nodes = vec![
            node(1, Some(NodeState::Active), RaftRole::Follower, Some(0)),
            node(2, Some(NodeState::Standby), RaftRole::Leader, Some(20_000_000)),
            node(3, None, RaftRole::Unknown, None),
        ];
        status.nodes[1].nofailover = true;
        status.nodes[2].is_reachable = false;
        status.nodes[2].heard_ms_ago = Some(12_345);
        status
    }

    /// Returns the status of the active node n1 with two reachable standbys. Each node has its entry of `obstacles`.
    pub(crate) fn status_with_obstacles(obstacles: [Option<Obstacle>; 3]) -> Status {
        let mut status = example_status();
        status.nodes[2].state = Some(NodeState::Standby);
        status.nodes[2].is_reachable = true;
        for (node, obstacle) in status.nodes.iter_mut().zip(obstacles) {
            node.obstacles = Some(obstacle.into_iter().map(Into::into).collect());
        }
        status
    }

    #[test]
    fn nodes_list_keeps_its_columns() {
        let expected = "\
NAME  ADDRESS        STATE    RAFT      PRIORITY  LAG          VERSION  READINESS
n1    10.0.0.1:7400  active   follower  100       0 B          0.1.0    -
n2    10.0.0.2:7400  standby  leader    never     19 MB        0.1.0    unknown
n3    10.0.0.3:7400  unknown  unknown   100       silent 12 s  0.1.0    unknown
";
        assert_eq!(format_nodes(&example_status(), None), expected);
        let mut cut_off = example_status();
        cut_off.cluster.majority = false;
        assert!(format_nodes(&cut_off, None).contains("MINORITY: this node cannot"));
        cut_off.state = NodeState::ActiveMinority;
        assert!(format_nodes(&cut_off, None).contains("MINORITY: n1 takes writes alone"));
        cut_off.stale_ms = Some(12_345);
        assert!(format_nodes(&cut_off, None).contains("has not updated its status for 12 s"));
    }

    #[test]
    fn nodes_list_says_ready_or_names_the_obstacles() {
        let full = [NodeCondition::RaftStoppedDiskFull, NodeCondition::DiskFull].map(Obstacle::Reported);
        let mut status = example_status();
        status.nodes[0].obstacles = Some(Vec::new());
        status.nodes[1].obstacles = Some(Vec::new());
        status.nodes[2].obstacles = Some([Obstacle::NotStreaming].into_iter().chain(full).map(Into::into).collect());

        let text = format_nodes(&status, None);
        let shown: Vec<_> = text.lines().filter_map(|line| line.rsplit("  ").next()).collect();
        assert_eq!(shown, ["READINESS", "-", "ready", "does not stream from the active node; has a full disk"]);
    }

    #[test]
    fn checks_table_shows_intervals_and_ttls() {
        let mut status = example_status();
        let check = |is_passing, interval_ms, ttl_ms, moves_role, detail: &str| CheckStatus {
            is_passing,
            detail: detail.to_owned(),
            interval_ms,
            ttl_ms,
            moves_role,
        };
        status.nodes[0].checks = BTreeMap::from([
            ("disk_space".to_owned(), check(false, 2000, 6000, true, "n1's disk is nearly full")),
            ("postgres_role".to_owned(), check(true, 250, 1500, false, "it is the primary")),
        ]);
        let expected = "\
checks of n1

CHECK          STATE    INTERVAL  TTL    MOVES ROLE  SEEN
disk_space     failing  2 s       6 s    yes         n1's disk is nearly full
postgres_role  passing  250 ms    1.5 s  no          it is the primary
";
        assert_eq!(format_health_checks(&status, None), expected);
    }

    #[test]
    fn replay_lag_is_shown() {
        let mut status = example_status();
        (status.nodes[1].lag_bytes, status.nodes[1].replay_lag_bytes) = (Some(0), Some(74 << 20));
        assert!(format_nodes(&status, None).contains(" 74 MB to replay "), "{}", format_nodes(&status, None));
    }

    #[test]
    fn a_node_in_json_keeps_its_keys() {
        let json = serde_json::to_value(&example_status().nodes[1]).unwrap();
        let expected = serde_json::json!({
            "id": 2, "name": "n2", "address": "10.0.0.2:7400", "api_address": "10.0.0.2:7401",
            "postgres_address": "10.0.0.2:5432", "kind": "data", "state": "standby", "is_reachable": true,
            "heard_ms_ago": 40, "raft": "leader", "is_spare": false,
            "is_waited_for": true, "priority": 100, "nofailover": true, "timeline": 2, "lsn": "0/3000148",
            "lag_bytes": 20_000_000, "replay_lag_bytes": 20_000_000, "kept_log_bytes": null, "version": "0.1.0", "checks": {}, "troubles": [],
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn unreachable_node_state_round_trips_as_unknown() {
        let mut node = example_status().nodes[2].clone();
        for state in NodeState::ALL.map(Some).into_iter().chain([None]) {
            node.state = state;
            let json = serde_json::to_value(&node).unwrap();
            assert_eq!(json["state"], node.state_name());
            assert_eq!(serde_json::from_value::<NodeStatus>(json).unwrap(), node);
        }
        assert_eq!(node.state_name(), "unknown");
        let odd = serde_json::to_string(&node).unwrap().replace("unknown", "odd");
        assert!(serde_json::from_str::<NodeStatus>(&odd).is_err());
    }

    #[test]
    fn removed_node_shows_only_its_own_state() {
        let mut removed = example_status();
        removed.not_a_member = Some("n1 is no member of this cluster any more. To join again: do so".to_owned());
        removed.cluster.majority = false;
        removed.cluster.failure_cost = "No node takes writes".to_owned();
        let expected = "\
n1 is no member of this cluster any more. To join again: do so

last known members:
  n2 10.0.0.2:7400
  n3 10.0.0.3:7400
";
        assert_eq!(format_status(&removed, None), expected);
        assert!(
            format_nodes(&removed, None).starts_with("n1 is no member")
                && !format_nodes(&removed, None).contains("MINORITY")
        );
    }

    #[test]
    fn status_shows_active_node_and_failure_cost() {
        let mut cluster = example_status();
        cluster.cluster.warnings.push("n3 is silent".to_owned());
        let text = format_status(&cluster, None);
        assert!(
            text.starts_with("cluster prod (c0ffee), generation 7: n1 is active, durability two_nodes\nThe failure of"),
            "{text}"
        );
        assert!(text.ends_with("\nwarnings:\n  n3 is silent\n"), "{text}");
        cluster.waiting_on = vec!["the database to be copied from n2".to_owned()];
        cluster.progress = Some(ProgressStatus {
            work: ProgressKind::Copying,
            done_bytes: 1,
            total_bytes: 4,
            percent: 25,
            seconds_left: Some(9),
            still_seconds: 0,
            text: "copied 1 of 4".to_owned(),
        });
        let copying = format_status(&cluster, None);
        assert!(
            copying.ends_with("waits for:\n  the database to be copied from n2\n  so far: copied 1 of 4\n"),
            "{copying}"
        );
        (cluster.waiting_on, cluster.progress) = (Vec::new(), None);
        let behind = format_status(&cluster, Some("hasup does not run here"));
        assert_eq!(behind, format!("hasup does not run here\n\n{text}"), "the rest is another node's status");
        assert_eq!(format_unix_time(0), "1970-01-01T00:00:00Z");
    }

    #[test]
    fn status_without_quorum_neither_waits_for_a_majority_nor_advises_itself() {
        let mut status = example_status();
        let suspicion = NodeWaitReason::MajoritySuspects { node: NodeId(3) }.to_string();
        status.waiting_on = vec![suspicion.clone(), NodeWaitReason::WalReplay.to_string()];
        assert!(format_status(&status, None).contains(&suspicion));

        status.cluster.majority = false;
        status.writes_blocked = Some(WritesBlocked {
            reason: WritesBlockedReason::NoQuorum,
            summary: "Writes are blocked on n1: no quorum.".to_owned(),
            next: "Run `hasup status` on n2 and n3: the cluster may be accepting writes without n1.".to_owned(),
        });
        let text = format_status(&status, None);
        assert!(text.contains("\nNext: Check the status on n2 and n3: ") && !text.contains("`hasup status`"), "{text}");
        assert!(text.ends_with("waits for:\n  PostgreSQL to replay all WAL that it has\n"), "{text}");
    }

    #[test]
    fn history_shows_words_instead_of_stored_names_and_rule_numbers() {
        let info = |kind: &str, rule: &str| {
            let why = DecisionExplanation { facts: Vec::new(), rule: rule.to_owned(), step: "a step".to_owned() };
            let kind = kind.to_owned();
            let event = HistoryEvent { at_ms: 0, by: NodeId(1), generation: Generation(2), kind, why, details: None };
            EventInfo { id: 9, node: "n1".to_owned(), event }
        };
        let expected = "\
9 1970-01-01T00:00:00Z generation 2 n1 operator needed: a step (a rule)
9 1970-01-01T00:00:00Z generation 2 n1 cluster updated: a step
9 1970-01-01T00:00:00Z generation 2 n1 member joined: a step
";
        let events = [info("person_asked", "a rule"), info("record_changed", "L18"), info("member_joined", "")];
        assert_eq!(format_history(&events), expected);
    }
}
