//! `hasup why` and `hasup logs`: their flags and output formatting.

use std::time::Duration;

use clap::Args;
use hasup_api::history::{ClusterLogs, NodeLogLine, assigns_receiver};
use hasup_api::request::NodeRequest;
use hasup_base::sys::clock::wall_now;
use hasup_ha::why::{Observation, RoleExplanation};

use crate::output::responses::{format_lines, format_unix_time as shown};
use crate::time_args::{self, parse_duration_flag};

/// Flags of `hasup why`.
#[derive(Debug, Clone, Args)]
pub struct WhyFlags {
    /// Explain an earlier point in time: the latest such time of day in UTC, or RFC 3339; example: 02:30 or
    /// 2026-03-01T02:30:00+01:00
    #[arg(long, value_name = "TIME", value_parser = time_args::parse_past_timestamp_or_time_of_day)]
    pub(crate) at: Option<u64>,
}

/// Flags of `hasup logs`.
#[derive(Debug, Clone, Args)]
pub struct LogsFlags {
    /// Show entries no older than this; example: 10m
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration_flag)]
    since: Duration,
    /// Include PostgreSQL's log, which can contain data and passwords; works only on a node
    #[arg(long)]
    postgres: bool,
}

impl WhyFlags {
    pub(crate) fn request(&self) -> NodeRequest {
        NodeRequest::Why { at: self.at }
    }
}

impl LogsFlags {
    pub(crate) fn request(&self) -> NodeRequest {
        let since = wall_now().saturating_sub(self.since).as_secs();
        if self.postgres { NodeRequest::LogsWithPostgres { since } } else { NodeRequest::Logs { since } }
    }
}

/// Formats a Unix time in milliseconds as RFC 3339 with millisecond precision.
fn format_timestamp_ms(at_ms: u64) -> String {
    shown(at_ms / 1000).replace('Z', &format!(".{:03}Z", at_ms % 1000))
}

fn format_facts(title: &str, facts: &[Observation]) -> String {
    let rows = format_lines(
        "  ",
        facts.iter().map(|it| format!("{} {}: {}", format_timestamp_ms(it.at_ms), it.node, it.text)),
    );
    if rows.is_empty() { rows } else { format!("\n{title}\n{rows}") }
}

/// Formats the output of `hasup why`.
pub(crate) fn format_role_explanation(why: &RoleExplanation) -> String {
    let mut text: String = why.writes_blocked.iter().map(|blocked| format!("{blocked}\n\n")).collect();
    text += &match (&why.active, why.since_ms) {
        (Some(active), Some(since)) => {
            let before = why.before.as_ref().filter(|before| *before != active);
            let before = before.map(|before| format!(", after {before}")).unwrap_or_default();
            let role = if assigns_receiver(&why.step) { "the receiver" } else { "active" };
            format!(
                "{active} became {role} at {}{before}, under generation {}\n",
                format_timestamp_ms(since),
                why.generation
            )
        }
        _ => String::new(),
    };
    let passed_over = why.describe_passed_over();
    let parts = [
        ("why", &why.cause),
        ("rule", &why.rule),
        ("passed over", &passed_over),
        ("done", &why.step),
        ("setting", &why.setting),
    ];
    for (name, part) in parts.into_iter().filter(|(_, part)| !part.is_empty()) {
        text += &format_lines("", [format!("{name}: {part}")]);
    }
    if !why.waiting_on.is_empty() {
        let waits = format_lines("  ", &why.waiting_on);
        text += &format!("\nno node takes writes now:\n{waits}");
    }
    if !why.operations.is_empty() {
        text += &format!("\nrunning now:\n{}", format_lines("  ", &why.operations));
    }
    text += &format_facts("what was seen:", &why.facts);
    text += &format_facts("what has happened since, and moved no role:", &why.later);
    text += &format_facts("what each node last said of itself:", &why.states);
    text += &format_facts("work that was interrupted:", &why.jobs);
    if !why.missing.is_empty() {
        let missing = format_lines("  ", &why.missing);
        text += &format!("\nnot known:\n{missing}");
    }
    text
}

/// Formats the output of `hasup logs`: the log lines of all nodes, ordered by time.
pub(crate) fn format_logs(logs: &ClusterLogs) -> String {
    let row = |NodeLogLine { node, line }: &NodeLogLine| {
        let fields: String = line.fields.iter().map(|(name, value)| format!(" {name}={value}")).collect();
        format!("{} {node} {:>5} {}{fields}", format_timestamp_ms(line.at_ms), line.level, line.text)
    };
    format_lines("", logs.lines.iter().map(row)) + &format_lines("# ", &logs.missing)
}

#[cfg(test)]
mod tests {
    use hasup_base::types::Generation;
    use hasup_ha::why::LogLine;

    use super::*;

    #[test]
    fn role_change_shows_cause_rule_step_and_setting() {
        let fact = |text: &str| Observation { at_ms: 1500, node: "n1".to_owned(), text: text.to_owned() };
        let told = format_role_explanation(&RoleExplanation {
            active: Some("n2".to_owned()),
            since_ms: Some(61_007),
            generation: Generation(3),
            before: Some("n1".to_owned()),
            cause: "n1: memory ran out".to_owned(),
            rule: "a rule".to_owned(),
            step: "n2 becomes active".to_owned(),
            setting: "none".to_owned(),
            facts: vec![fact("a fact")],
            missing: vec!["n3 does not answer".to_owned()],
            ..RoleExplanation::default()
        });
        let expected = "\
n2 became active at 1970-01-01T00:01:01.007Z, after n1, under generation 3
why: n1: memory ran out
rule: a rule
done: n2 becomes active
setting: none

what was seen:
  1970-01-01T00:00:01.500Z n1: a fact

not known:
  n3 does not answer
";
        assert_eq!(told, expected);
    }

    #[test]
    fn the_logs_of_all_nodes_are_one_line_each() {
        let line = LogLine {
            at_ms: 1,
            level: "WARN".to_owned(),
            text: "odd".to_owned(),
            fields: [("a".to_owned(), "1".to_owned())].into(),
            ..LogLine::default()
        };
        let lines = vec![NodeLogLine { node: "n2".to_owned(), line }];
        assert_eq!(
            format_logs(&ClusterLogs { lines, missing: vec!["n3 is away".to_owned()] }),
            "1970-01-01T00:00:00.001Z n2  WARN odd a=1\n# n3 is away\n"
        );
    }

    #[test]
    fn user_text_cannot_forge_lines_or_control_the_terminal() {
        let text = || "a\u{1b}[2J\nforged".to_owned();
        let facts = vec![Observation { at_ms: 0, node: "n1".to_owned(), text: text() }];
        let page = format_role_explanation(&RoleExplanation {
            cause: text(),
            waiting_on: vec![text()],
            facts,
            missing: vec![text()],
            ..RoleExplanation::default()
        });
        let line = LogLine { text: text(), fields: [("path".to_owned(), text())].into(), ..LogLine::default() };
        let log = format_logs(&ClusterLogs {
            lines: vec![NodeLogLine { node: "n1".to_owned(), line }],
            missing: vec![text()],
        });
        for (printed, count) in [(page, 4), (log, 3)] {
            assert_eq!(printed.matches(r"a\u{1b}[2J\nforged").count(), count, "{printed}");
        }
    }
}
