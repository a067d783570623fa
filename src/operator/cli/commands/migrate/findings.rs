//! Decides from observations of a Consul datacenter what stands in the way of moving it to hasup.

use hasup_base::types::NodeName;
use hasup_consul::TableSizeLimits;
use hasup_consul::snapshot::SnapshotReport;
use hasup_consul_cli::AgentReadError;
use serde::Serialize;
use serde_json::Value;

use super::formation::FormationSettings;
use super::health_checks::{CheckTrial, FailedCheck};

/// The oldest release of Consul whose snapshots hasup is tested with.
const OLDEST_RELEASE: [u32; 2] = [1, 7];
/// The statuses of a Serf member that is running, and of one that has left for good.
const MEMBER_ALIVE: u64 = 1;
const MEMBER_LEFT: u64 = 3;
/// The advice if the running agent has settings that the inspected configuration lacks.
const HINT: &str = "Name all of the agent's files, and give the other flags of its command line after `--`";
/// The maximum number of names in one finding.
const NAMES_SHOWN: usize = 20;

/// The result of reading an agent's configuration files as `hasup agent` does.
pub(super) enum AgentFiles {
    Unreadable(String),
    /// `hasup agent` would not start, for these reasons.
    Refused(Vec<String>),
    Accepted {
        node: String,
        datacenter: String,
        has_acls: bool,
        /// `None` for a client agent.
        formation: Option<FormationSettings>,
        /// Whether ACLs deny by default, and the agent starts without a token for its node.
        lacks_node_token: bool,
        ignored: Vec<String>,
        warnings: Vec<String>,
    },
}

/// The reason why there is no report on Consul's data.
pub(super) enum SnapshotFailure {
    Unreadable(String),
    TooLarge,
}

/// The configuration of a Consul agent, and its responses.
pub(super) struct Observations {
    pub(super) files: AgentFiles,
    /// The response to `/v1/agent/self`.
    pub(super) agent: Result<Value, AgentReadError>,
    pub(super) members: Result<Vec<Value>, AgentReadError>,
    pub(super) datacenters: Result<Vec<String>, AgentReadError>,
    pub(super) snapshot: Result<SnapshotReport, SnapshotFailure>,
    pub(super) checks: Result<CheckTrial, String>,
}

/// The severity of a finding, lowest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    /// The move works, but the operator must know this.
    Note,
    /// The check could not be made.
    Unknown,
    Blocker,
}

impl Level {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Note => "NOTE",
            Self::Unknown => "UNKNOWN",
            Self::Blocker => "BLOCKER",
        }
    }
}

/// One result of `hasup migrate consul --check`.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) topic: &'static str,
    pub(super) level: Level,
    pub(super) message: String,
}

/// The findings on one topic, or the reason why it could not be checked.
type TopicResult = Result<Vec<(Level, String)>, String>;

/// Returns the findings, with at least one for each topic.
pub(super) fn evaluate(observed: &Observations) -> Vec<Finding> {
    let topics = [
        ("configuration", check_files(observed)),
        ("release", check_release(observed)),
        ("federation", check_federation(observed)),
        ("members", check_members(observed)),
        ("formation", check_formation(observed)),
        ("node names", check_node_names(observed)),
        ("health checks", check_health_checks(observed)),
        ("service mesh", check_mesh(observed)),
        ("data", check_data(observed)),
    ];
    let findings = topics.into_iter().flat_map(|(topic, result)| {
        let results = result.unwrap_or_else(|why| vec![(Level::Unknown, format!("not checked: {why}"))]);
        results.into_iter().map(move |(level, message)| Finding { topic, level, message })
    });
    findings.collect()
}

fn response<T>(result: &Result<T, AgentReadError>) -> Result<&T, String> {
    result.as_ref().map_err(|AgentReadError(why)| why.clone())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list_names<'a>(members: impl IntoIterator<Item = &'a Value>) -> String {
    let names: Vec<&str> = members.into_iter().map(|member| text(&member["Name"])).collect();
    match names.split_at_checked(NAMES_SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Returns `findings`, preceded by an OK with `message` unless one of them is a blocker.
fn ok_unless_blocked(message: impl Into<String>, mut findings: Vec<(Level, String)>) -> Vec<(Level, String)> {
    if findings.iter().all(|(level, _)| *level != Level::Blocker) {
        findings.insert(0, (Level::Ok, message.into()));
    }
    findings
}

fn check_files(observed: &Observations) -> TopicResult {
    let (datacenter, has_acls, ignored, warnings) = match &observed.files {
        AgentFiles::Unreadable(why) => return Err(format!("{why}. Name Consul's files with --config-dir")),
        AgentFiles::Refused(reasons) => {
            return Ok(vec![(Level::Blocker, format!("hasup agent would not start: {}", reasons.join("; ")))]);
        }
        AgentFiles::Accepted { datacenter, has_acls, ignored, warnings, .. } => {
            (datacenter, has_acls, ignored, warnings)
        }
    };
    let mut findings: Vec<_> = warnings.iter().map(|warning| (Level::Note, warning.clone())).collect();
    if !ignored.is_empty() {
        findings.push((Level::Note, format!("these settings have no effect in hasup: {}", ignored.join(", "))));
    }
    if let Ok(agent) = &observed.agent {
        let running = text(&agent["Config"]["Datacenter"]);
        if !running.eq_ignore_ascii_case(datacenter) {
            let message = format!("the agent runs in datacenter {running}, but these files give {datacenter}. {HINT}");
            findings.push((Level::Blocker, message));
        }
        if agent["DebugConfig"]["ACLsEnabled"] == true && !has_acls {
            findings.push((Level::Blocker, format!("the agent enforces ACLs, but these files do not. {HINT}")));
        }
    }
    if matches!(observed.files, AgentFiles::Accepted { formation: None, lacks_node_token: true, .. }) {
        let message = "this client agent would restart without a token, so its node would fail and lose its locks. Set \
            acl.tokens.agent to a token that may write the node";
        findings.push((Level::Blocker, message.to_owned()));
    }
    Ok(ok_unless_blocked("hasup agent accepts these files. Check those of the other agents too", findings))
}

fn check_health_checks(observed: &Observations) -> TopicResult {
    let trial = observed.checks.as_ref().map_err(Clone::clone)?;
    let describe = |FailedCheck { id, output, is_listed }: &FailedCheck| {
        let output = output.replace(char::is_control, " ");
        if *is_listed {
            (Level::Blocker, format!("the check {id:?} passes under Consul, but would be critical: {output}"))
        } else {
            (Level::Unknown, format!("Consul does not list the check {id:?}, which would be critical: {output}"))
        }
    };
    let mut findings: Vec<_> = trial.failed.iter().map(describe).collect();

    if !trial.undefined.is_empty() {
        let why = trial.unreadable.as_deref().unwrap_or("they are neither in these files nor in the data directory");
        let ids = trial.undefined.join(", ");
        findings
            .push((Level::Unknown, format!("the definitions of {ids} were not found, so they were not run: {why}")));
    }
    Ok(ok_unless_blocked(format!("network checks of this agent that pass under hasup too: {}", trial.passed), findings))
}

fn check_release(observed: &Observations) -> TopicResult {
    let agent = response(&observed.agent)?;
    if agent["Stats"]["hasup"].is_object() {
        return Ok(vec![(Level::Blocker, "this agent is hasup already, not Consul".to_owned())]);
    }
    let version = text(&agent["Config"]["Version"]);
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let (Some(Some(major)), Some(Some(minor))) = (numbers.next(), numbers.next()) else {
        return Err(format!("the agent reports the version {version:?}"));
    };
    let mut findings = Vec::new();
    if [major, minor] < OLDEST_RELEASE {
        let [major, minor] = OLDEST_RELEASE;
        findings.push((Level::Blocker, format!("Consul {version} is too old: upgrade it to {major}.{minor} first")));
    }
    if version.contains("+ent") || agent["DebugConfig"]["VersionMetadata"] == "ent" {
        let message = "this is Consul Enterprise: hasup has no namespaces, partitions, segments, redundancy zones, \
            Sentinel policies or audit log";
        findings.push((Level::Note, message.to_owned()));
    }
    Ok(ok_unless_blocked(format!("Consul {version}"), findings))
}

fn check_federation(observed: &Observations) -> TopicResult {
    let datacenters = response(&observed.datacenters)?;
    if datacenters.len() > 1 {
        let message = format!("{} are federated over the WAN, but hasup serves one datacenter", datacenters.join(", "));
        return Ok(vec![(Level::Blocker, message)]);
    }
    let agent = response(&observed.agent)?;
    let (own, primary) = (text(&agent["Config"]["Datacenter"]), text(&agent["DebugConfig"]["PrimaryDatacenter"]));
    if !primary.is_empty() && !primary.eq_ignore_ascii_case(own) {
        return Ok(vec![(Level::Blocker, format!("{own} replicates its ACLs from {primary}, which hasup cannot do"))]);
    }
    Ok(vec![(Level::Ok, format!("{own} is not federated over the WAN"))])
}

/// Returns the members that have not left. Fails if the list is evidently incomplete, as Consul omits the nodes that
/// the token may not read.
fn current_members(observed: &Observations) -> Result<Vec<&Value>, String> {
    let members = response(&observed.members)?;
    let is_listed = |name: &String| members.iter().any(|member| text(&member["Name"]).eq_ignore_ascii_case(name));
    if members.is_empty() || observed.snapshot.as_ref().is_ok_and(|report| !report.servers.iter().all(is_listed)) {
        return Err("the agent does not list all members. Use a token that may read all nodes".to_owned());
    }
    Ok(members.iter().filter(|member| member["Status"] != MEMBER_LEFT).collect())
}

fn check_members(observed: &Observations) -> TopicResult {
    let members = current_members(observed)?;
    let is_server = |member: &Value| member["Tags"]["role"] == "consul";
    let mut findings = Vec::new();
    let mut report = |level, what: &str, is_affected: &dyn Fn(&Value) -> bool| {
        let names = list_names(members.iter().copied().filter(|member| is_affected(member)));
        if !names.is_empty() {
            findings.push((level, format!("{what}: {names}")));
        }
    };
    report(Level::Note, "these client agents must switch to hasup together with the servers", &|member| {
        !is_server(member)
    });
    report(Level::Note, "these members are down, and cannot return as Consul after the move", &|member| {
        member["Status"] != MEMBER_ALIVE
    });
    report(Level::Blocker, "hasup has no network segments or admin partitions, but these members use one", &|member| {
        ["segment", "ap"].iter().any(|tag| !matches!(text(&member["Tags"][tag]), "" | "default"))
    });
    Ok(ok_unless_blocked(
        format!("servers: {}", list_names(members.iter().copied().filter(|it| is_server(it)))),
        findings,
    ))
}

fn check_formation(observed: &Observations) -> TopicResult {
    let AgentFiles::Accepted { formation, .. } = &observed.files else {
        return Err("the configuration is not usable".to_owned());
    };
    let Some(formation) = formation else {
        return Ok(vec![(Level::Ok, "run this check on the servers too".to_owned())]);
    };
    let members = current_members(observed)?;
    let servers =
        members.iter().filter(|member| member["Tags"]["role"] == "consul" && member["Status"] == MEMBER_ALIVE);
    let addresses: Vec<_> = servers.filter_map(|server| text(&server["Addr"]).parse().ok()).collect();
    let mut findings: Vec<_> = formation.problems(&addresses).into_iter().map(|why| (Level::Blocker, why)).collect();
    if formation.leaves_on_terminate {
        findings.push((Level::Note, "this server leaves on SIGTERM: stop it with SIGKILL in the cut-over".to_owned()));
    }
    Ok(ok_unless_blocked("this server would form a cluster with the others", findings))
}

fn check_node_names(observed: &Observations) -> TopicResult {
    let AgentFiles::Accepted { node, .. } = &observed.files else {
        return Err("the configuration does not yield this agent's name".to_owned());
    };
    let running = text(&response(&observed.agent)?["Config"]["NodeName"]);
    let mut findings = Vec::new();
    if running != node {
        let message = format!(
            "the agent {running} would become {node}, and its sessions would lose their locks. Set node_name. {HINT}"
        );
        findings.push((Level::Blocker, message));
    }
    let is_unusual = |member: &&Value| {
        member["Tags"]["role"] == "consul" && text(&member["Name"]).to_ascii_lowercase().parse::<NodeName>().is_err()
    };
    let unusual = list_names(current_members(observed)?.into_iter().filter(is_unusual));
    if !unusual.is_empty() {
        let message = format!("these are not host names, so hasup's own commands show derived ones: {unusual}");
        findings.push((Level::Note, message));
    }
    Ok(ok_unless_blocked(format!("{node} keeps its name"), findings))
}

fn snapshot_report(observed: &Observations) -> Result<&SnapshotReport, String> {
    observed.snapshot.as_ref().map_err(|failure| match failure {
        SnapshotFailure::Unreadable(why) => format!(
            "no snapshot was taken: {why}. With ACLs, that needs a management token. Otherwise try on the leader"
        ),
        SnapshotFailure::TooLarge => "the snapshot is too large".to_owned(),
    })
}

fn check_mesh(observed: &Observations) -> TopicResult {
    Ok(vec![match snapshot_report(observed)?.counts.mesh_services {
        0 => (Level::Ok, "no service uses it".to_owned()),
        count => (
            Level::Blocker,
            format!(
                "proxies, gateways or Connect-native services are registered ({count}). hasup gives them neither \
                 certificates nor configuration"
            ),
        ),
    }])
}

fn check_data(observed: &Observations) -> TopicResult {
    let limits = TableSizeLimits::default();
    let (keys, catalog) = (limits.keys_bytes >> 20, limits.catalog_bytes >> 20);
    let too_large =
        (Level::Blocker, format!("hasup holds at most {keys} MiB of keys and {catalog} MiB of other records"));
    if matches!(observed.snapshot, Err(SnapshotFailure::TooLarge)) {
        return Ok(vec![too_large]);
    }
    let report = snapshot_report(observed)?;
    let losses = report.losses.0.iter().map(|(what, count)| {
        (Level::Blocker, format!("hasup cannot hold {what} ({count}). Remove them, or accept their loss in the move"))
    });
    // A snapshot slightly above the limits is restored, but the tables then refuse new records.
    let is_too_large = report.keys_bytes > limits.keys_bytes || report.catalog_bytes > limits.catalog_bytes;
    let mut findings: Vec<_> = losses.chain(is_too_large.then_some(too_large)).collect();
    findings.extend(report.dropped_fields_warning().map(|warning| (Level::Note, warning)));
    let level = if findings.is_empty() { Level::Ok } else { Level::Note };
    findings.insert(0, (level, format!("these would move: {}", report.counts)));
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn member(name: &str, role: &str) -> Value {
        json!({ "Name": name, "Status": 1, "Tags": { "role": role, "segment": "" } })
    }

    fn healthy() -> Observations {
        let config = json!({ "Datacenter": "east", "Version": "1.21.0", "NodeName": "n" });
        let debug = json!({ "PrimaryDatacenter": "east", "ACLsEnabled": true });
        Observations {
            files: files("east", true),
            agent: Ok(json!({ "Config": config, "DebugConfig": debug })),
            members: Ok(vec![member("S1.example.org", "consul")]),
            datacenters: Ok(vec!["east".to_owned()]),
            snapshot: Ok(SnapshotReport { servers: vec!["S1.example.org".to_owned()], ..SnapshotReport::default() }),
            checks: Ok(CheckTrial::default()),
        }
    }

    fn files(datacenter: &str, has_acls: bool) -> AgentFiles {
        AgentFiles::Accepted {
            node: "n".to_owned(),
            datacenter: datacenter.to_owned(),
            has_acls,
            formation: None,
            lacks_node_token: false,
            ignored: Vec::new(),
            warnings: Vec::new(),
        }
    }

    #[test]
    fn each_obstacle_and_each_failed_check_is_reported_under_its_topic() {
        fn agent(observed: &mut Observations) -> &mut Value {
            observed.agent.as_mut().unwrap()
        }
        fn members(observed: &mut Observations) -> &mut Vec<Value> {
            observed.members.as_mut().unwrap()
        }
        fn report(observed: &mut Observations) -> &mut SnapshotReport {
            observed.snapshot.as_mut().ok().unwrap()
        }
        type Case = (fn(&mut Observations), &'static str);
        let cases: &[Case] = &[
            (|_| {}, ""),
            (
                |it| it.files = AgentFiles::Unreadable(String::new()),
                "UNKNOWN configuration, UNKNOWN formation, UNKNOWN node names",
            ),
            (
                |it| it.files = AgentFiles::Refused(vec!["no".to_owned()]),
                "BLOCKER configuration, UNKNOWN formation, UNKNOWN node names",
            ),
            (|it| it.files = files("dc1", true), "BLOCKER configuration"),
            (|it| it.files = files("east", false), "BLOCKER configuration"),
            (
                |it| {
                    if let AgentFiles::Accepted { lacks_node_token, .. } = &mut it.files {
                        *lacks_node_token = true;
                    }
                },
                "BLOCKER configuration",
            ),
            (
                |it| it.agent = Err(AgentReadError(String::new())),
                "UNKNOWN release, UNKNOWN federation, UNKNOWN node names",
            ),
            (|it| agent(it)["Config"]["Version"] = json!("1.6.10"), "BLOCKER release"),
            (|it| agent(it)["Stats"] = json!({ "hasup": {} }), "BLOCKER release"),
            (|it| agent(it)["Config"]["Version"] = json!("2.0.1+ent"), "NOTE release"),
            (|it| agent(it)["DebugConfig"]["PrimaryDatacenter"] = json!("west"), "BLOCKER federation"),
            (|it| it.datacenters = Ok(vec!["east".to_owned(), "west".to_owned()]), "BLOCKER federation"),
            (|it| members(it).push(member("any_name", "node")), "NOTE members"),
            (|it| members(it)[0]["Status"] = json!(4), "NOTE members"),
            (|it| members(it)[0]["Tags"]["segment"] = json!("alpha"), "BLOCKER members"),
            (|it| members(it)[0] = member("c1", "node"), "UNKNOWN members, UNKNOWN node names"),
            (|it| members(it).push(member("s_2", "consul")), "NOTE node names"),
            (|it| agent(it)["Config"]["NodeName"] = json!("N"), "BLOCKER node names"),
            (|it| it.checks = Err(String::new()), "UNKNOWN health checks"),
            (|it| report(it).counts.mesh_services = 1, "BLOCKER service mesh"),
            (|it| report(it).losses.0 = [("peerings".to_owned(), 1)].into(), "NOTE data, BLOCKER data"),
            (|it| report(it).dropped_fields.0 = [("keys".to_owned(), 1)].into(), "NOTE data, NOTE data"),
            (|it| report(it).keys_bytes = 513 << 20, "NOTE data, BLOCKER data"),
            (|it| it.snapshot = Err(SnapshotFailure::TooLarge), "UNKNOWN service mesh, BLOCKER data"),
            (|it| it.snapshot = Err(SnapshotFailure::Unreadable(String::new())), "UNKNOWN service mesh, UNKNOWN data"),
        ];
        for (number, (change, expected)) in cases.iter().enumerate() {
            let mut observed = healthy();
            change(&mut observed);
            let findings = evaluate(&observed).into_iter().filter(|finding| finding.level != Level::Ok);
            let found: Vec<_> =
                findings.map(|finding| format!("{} {}", finding.level.label(), finding.topic)).collect();
            assert_eq!(found.join(", "), *expected, "case {number}");
        }
    }
}
