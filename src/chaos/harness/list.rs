//! `hasup chaos list`: prints the schedule language, the clients, the checkers, and the prerequisites that this machine
//! lacks.

use std::fmt::Write;

use hasup_chaos_schedule::kinds::{FAULT_SPECS, FaultSpec, MachineCapability};
use hasup_chaos_schedule::{STATEMENTS, TARGET_KEYWORDS};
use serde_json::json;

use super::capabilities::MachineCapabilities;
use super::checkers::CHECKERS;
use super::checkers::consul::CONSUL_CHECKERS;
use super::clients::consul::CONSUL_CLIENTS;

/// The name and description of every client of a run. Those on a host's network are neither frozen nor killed with
/// the host.
pub const CLIENTS: &[(&str, &str)] = &[
    (
        "w0",
        "outside the hosts: inserts a unique row on the primary every 5 ms, or at the `pace`; with `no-postgres`, \
         queries `beacon-NODE` instead",
    ),
    ("w-NODE", "local to each host: writes only to that node, to detect one that accepts writes while partitioned"),
    ("poller", "polls every node's role endpoint every 20 ms, like a load balancer"),
    ("iN-NODE", "writes the rows of an `insert` step"),
    ("cN-NODE", "commits rows and cancels the wait for a standby, for a `cancel` step"),
    ("hN-NODE", "holds the connections of a `connections` step; retries 5 s after a refusal"),
    ("lists", "runs 20 serializable transactions per second that append unique numbers to lists and read others"),
    ("readers", "one per node: reads the newest of those lists there, four times per second"),
    ("kv", "reads, writes and compare-and-sets keys of the key-value store on all nodes, 20 times per second"),
    ("locks", "two clients compete for a lock built on compare-and-set; the key's index is the fencing token"),
    ("beacon-NODE", "a service that `hasup root` runs on the active node; records when it is running"),
    ("front", "queries that service at a virtual IP address every 20 ms; not with `addresses ipv6`"),
    ("uploads", "writes ten files per second to a mirrored directory, and a row for each once a majority has it"),
    ("application", "with a `break` step: uses on the active node, once per second, everything that these steps break"),
    ("p-NODE", "with `pool`: inserts ten rows per second through that node's pool"),
    ("aN", "inserts the rows that a `revert` step abandons, while the other clients are suspended"),
];

/// List the faults, clients and checkers, and what this machine lacks for them
#[derive(Debug, Clone, clap::Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Prints the output of `hasup chaos list`. The exit status is 0 even if the machine lacks prerequisites.
pub fn run(args: &ListArgs) -> u8 {
    let machine = MachineCapabilities::detect();
    if args.json {
        println!("{}", as_json(&machine))
    } else {
        print!("{}", as_text(&machine))
    }
    0
}

fn missing_prerequisite<'a>(machine: &'a MachineCapabilities, row: &FaultSpec) -> Option<&'a str> {
    machine.lacks(row.needs)
}

/// Returns the suffix of a fault's description that names its default host, or an empty string if a host is required.
fn default_host(row: &FaultSpec) -> String {
    row.default_victim.map_or_else(String::new, |host| format!(" (without a host: `{host}`)"))
}

fn as_json(machine: &MachineCapabilities) -> serde_json::Value {
    let faults = FAULT_SPECS.iter().map(|row| {
        json!({
            "fault": row.keyword,
            "form": format!("{} {}", row.keyword, row.argument.syntax()),
            "example": row.example,
            "does": row.description,
            "proof": row.proof,
            "default_host": row.default_victim,
            "undone_by": row.undone_by,
            "lacks": missing_prerequisite(machine, row),
        })
    });
    let pairs = |name: &str, table: &[(&str, &str)]| {
        table.iter().map(|(word, does)| json!({name: word, "does": does})).collect::<Vec<_>>()
    };
    json!({
        "lacks": machine.lacks(MachineCapability::ALWAYS_REQUIRED).or(machine.lacks(&[MachineCapability::Postgres])),
        "faults": faults.collect::<Vec<_>>(),
        "hosts": pairs("host", TARGET_KEYWORDS),
        "statements": pairs("statement", STATEMENTS),
        "clients": pairs("client", CLIENTS),
        "checkers": pairs("checker", CHECKERS),
        "consul_clients": pairs("client", CONSUL_CLIENTS),
        "consul_checkers": pairs("checker", CONSUL_CHECKERS),
    })
}

fn as_text(machine: &MachineCapabilities) -> String {
    let head = |title: &str| (format!("\n{title}"), String::new());
    let mut lines = vec![("Faults, written after `at TIME` in a schedule:".to_owned(), String::new())];
    for row in FAULT_SPECS {
        lines.push((
            format!("  {} {}", row.keyword, row.argument.syntax()),
            format!("{}{}", row.description, default_host(row)),
        ));
        if let Some(why) = missing_prerequisite(machine, row) {
            lines.push((String::new(), format!("THIS MACHINE CANNOT: {why}")));
        }
    }
    lines.push(head("Evidence that a fault took effect, without which a run is inconclusive:"));
    lines.extend(FAULT_SPECS.iter().map(|row| (format!("  {}", row.keyword), row.proof.to_owned())));
    for (title, table) in [
        ("Hosts that a fault can target:", TARGET_KEYWORDS),
        ("Other statements of a schedule:", STATEMENTS),
        ("Clients:", CLIENTS),
        ("Checkers:", CHECKERS),
        ("Clients with `consul`, on each host:", CONSUL_CLIENTS),
        ("Checkers with `consul`:", CONSUL_CHECKERS),
    ] {
        lines.push(head(title));
        lines.extend(table.iter().map(|(word, does)| (format!("  {word}"), (*does).to_owned())));
    }
    lines.push(head("This machine:"));
    let whole = machine.lacks(MachineCapability::ALWAYS_REQUIRED).map_or_else(
        || "has what `hasup chaos run` needs for its hosts".to_owned(),
        |why| format!("cannot play a schedule: {why}"),
    );
    lines.push((format!("  {whole}"), String::new()));
    let postgres = machine.lacks(&[MachineCapability::Postgres]);
    lines.extend(postgres.map(|why| (format!("  runs only schedules with `no-postgres`: {why}"), String::new())));
    let services = machine
        .lacks(&[MachineCapability::Services])
        .map(|why| format!("  does not judge where services run, nor mirrored files: {why}"));
    lines.extend(services.map(|why| (why, String::new())));
    let mut text = String::new();
    for (words, does) in lines {
        let _ = if does.is_empty() { writeln!(text, "{words}") } else { writeln!(text, "{words:<36}  {does}") };
    }
    text
}

#[cfg(test)]
mod tests {
    use hasup_chaos_schedule::{Schedule, hosts_needed};

    use super::*;

    const MANUAL_PAGE: &str = include_str!("../../manual/chaos.md");

    #[test]
    fn list_shows_every_fault_client_checker_and_missing_prerequisite() {
        let machine = MachineCapabilities::without(MachineCapability::PacketFilter, "no nft");
        let text = as_text(&machine);
        let has_line = |name: &str, description: &str| {
            text.lines().any(|line| line.starts_with(&format!("  {name} ")) && line.contains(description))
        };
        for row in FAULT_SPECS {
            assert!(has_line(row.keyword, row.description) && has_line(row.keyword, row.proof), "{row:?}\n{text}");
        }
        for (name, description) in [TARGET_KEYWORDS, STATEMENTS, CLIENTS, CHECKERS].concat() {
            assert!(has_line(name, description), "{name}\n{text}");
        }
        assert_eq!(text.matches("THIS MACHINE CANNOT: no nft").count(), 6, "{text}");
        assert!(text.contains("except a power loss (without a host: `all`)"), "{text}");
        let told = as_json(&machine);
        assert_eq!(told["faults"].as_array().map(Vec::len), Some(FAULT_SPECS.len()));
        assert_eq!((&told["lacks"], &told["faults"][4]["lacks"]), (&serde_json::Value::Null, &json!("no nft")));
        assert!(
            as_text(&MachineCapabilities::without(MachineCapability::Root, "be root"))
                .contains("cannot play a schedule: be root")
        );
    }

    #[test]
    fn every_checker_is_listed() {
        let sources = [
            include_str!("checkers.rs"),
            include_str!("checkers/address_follows.rs"),
            include_str!("checkers/append_order.rs"),
            include_str!("checkers/backups_restore.rs"),
            include_str!("checkers/declared_first.rs"),
            include_str!("checkers/features.rs"),
            include_str!("checkers/status_true.rs"),
            include_str!("checkers/expected_lines.rs"),
            include_str!("checkers/files_kept.rs"),
            include_str!("checkers/kv_linearizable.rs"),
            include_str!("checkers/lock_exclusive.rs"),
            include_str!("checkers/replicas_passive.rs"),
            include_str!("checkers/service_alone.rs"),
            include_str!("checkers/successor_serves.rs"),
            include_str!("checkers/within_bound.rs"),
            include_str!("testbed/judge.rs"),
        ];
        let shipped = sources.iter().filter_map(|source| source.split("mod tests").next());
        let names =
            |text: &'static str| text.split("Verdict::new(\"").skip(1).filter_map(|rest| rest.split('"').next());
        let mut named: Vec<&str> = shipped.flat_map(names).collect();
        named.sort_unstable();
        let mut listed: Vec<&str> = CHECKERS.iter().map(|(name, _)| *name).collect();
        listed.sort_unstable();
        assert_eq!(named, listed);
    }

    #[test]
    fn manual_examples_are_valid_schedules() {
        let examples = MANUAL_PAGE.split("```chaos\n").skip(1).filter_map(|rest| rest.split("```").next());
        let hosts = ["n1", "n2", "n3", "n4"];
        let parse = |text| Schedule::parse(text, &hosts[..hosts_needed(text).into()]);
        let examples: Vec<_> = examples.map(parse).collect();
        assert!(examples.len() > 1 && examples.iter().all(Result::is_ok), "{examples:?}");
    }
}
