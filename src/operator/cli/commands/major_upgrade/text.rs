//! The texts of `hasup postgres upgrade`.

use hasup_api::major_upgrade::{MajorUpgradePhase, MajorUpgradeStatus, UpgradeFinding};

/// Returns `clause` with a capital first letter.
pub(super) fn capitalize(clause: &str) -> String {
    let mut letters = clause.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn version(major: Option<u32>) -> String {
    major.map_or_else(|| "of an unknown version".to_owned(), |major| major.to_string())
}

/// Formats the state of the latest upgrade or check, and what to do next.
pub(crate) fn format_state(status: &MajorUpgradeStatus) -> String {
    let mut lines = Vec::new();
    if status.is_outdated {
        lines.push("This node has no quorum, so the following may be outdated.".to_owned());
    }
    lines.push(format!("{}.\n", capitalize(&status.detail)));

    let current = status.current.map_or_else(|| "unknown".to_owned(), |major| major.to_string());
    lines.push(row("version", &current));
    lines.push(row("current copies", &format!("{} of {} data nodes", status.current_copies, status.data_nodes)));
    for node in &status.catching_up {
        let activity = node.stalled.as_ref().map(|why| format!("{why}, and takes a base backup once it runs again"));
        lines.push(row("", &format!("{} {}", node.node, activity.as_deref().unwrap_or("takes a base backup"))));
    }

    let is_done = status.phase == Some(MajorUpgradePhase::Done);
    let is_upgraded = is_done && status.id.is_some() && !status.is_rolled_back;
    if !is_done && !status.is_rolled_back {
        lines.extend(pause_row(status));
    }
    if is_upgraded || (status.is_running() && !status.is_check && !status.is_rolled_back) {
        lines.push(row("way back", &describe_way_back(status)));
    }
    if status.held_back().is_some() {
        lines.push(row("it would lose", &describe_loss(status)));
        lines.extend(status.reason.iter().map(|why| row("last roll-back", &format!("failed: {why}"))));
    }
    if is_upgraded && !status.has_statistics {
        lines.push(row("statistics", "being collected; queries may be slow until then"));
    }

    if !status.is_rolled_back {
        lines.extend(format_findings(status));
    }
    lines.extend(next_step(status).map(|advice| format!("\n{advice}")));
    lines.join("\n")
}

/// Formats the outcome of a check.
pub(super) fn format_check(check: &MajorUpgradeStatus) -> String {
    let subject = format!("The upgrade of PostgreSQL from {} to {}", version(check.from), version(check.to));
    let headline = match (check.phase, check.obstacles.as_slice()) {
        (Some(MajorUpgradePhase::Checked), []) => format!("{subject} was rehearsed on all data nodes, and can start"),
        (Some(MajorUpgradePhase::Checked), _) => format!("{subject} cannot start"),
        _ => capitalize(&check.detail),
    };

    let mut lines = vec![format!("{headline}.\n")];
    lines.extend(pause_row(check));
    if check.obstacles.is_empty() {
        lines.push(row("way back", &describe_way_back(check)));
        if check.next_loss_blocks_commits {
            lines.push(row("", "until --finish, the loss of another data node blocks commits"));
        }
    }
    lines.extend(format_findings(check));
    lines.join("\n")
}

/// Describes the consequences of `--finish`.
pub(super) fn finish_question(status: &MajorUpgradeStatus) -> String {
    format!(
        "{} deletes its database of PostgreSQL {}, and takes a base backup. A roll-back is then impossible.",
        status.way_back.as_deref().unwrap_or("The held-back node"),
        version(status.from)
    )
}

/// Describes the consequences of `--roll-back`.
pub(super) fn roll_back_question(status: &MajorUpgradeStatus) -> String {
    format!(
        "This returns to the database of PostgreSQL {} on {}, and discards {}.\n\
         The other data nodes keep the current database as salvage, and need the space for a base backup beside it.\n\
         Clients outside the pool are disconnected, and commits wait until the first base backup is complete.",
        version(status.from),
        status.way_back.as_deref().unwrap_or("the held-back node"),
        describe_loss(status)
    )
}

fn row(label: &str, value: &str) -> String {
    format!("{label:<16}{value}")
}

fn pause_row(status: &MajorUpgradeStatus) -> Option<String> {
    let seconds = |ms: u64| std::time::Duration::from_millis(ms).as_secs_f64();
    let expected = seconds(status.expected_pause_ms?);
    let limit = seconds(status.max_pause_ms?);
    Some(row("expected pause", &format!("about {expected:.1} s for reads and writes; the limit is {limit} s")))
}

fn describe_way_back(status: &MajorUpgradeStatus) -> String {
    let from = version(status.from);
    match (&status.way_back, &status.way_back_fault) {
        (Some(node), Some(fault)) => format!("none now: {node} is held back on PostgreSQL {from}, but {fault}"),
        (Some(node), None) if status.held_back().is_some() => {
            format!("{node} is held back on PostgreSQL {from}, and is reachable")
        }
        (Some(node), None) => format!("{node} will be held back on PostgreSQL {from}"),
        (None, _) if status.way_back_is_backup => {
            format!("a backup of PostgreSQL {from} from just before the conversion, as long as the target retains it")
        }
        (None, _) => "none".to_owned(),
    }
}

fn describe_loss(status: &MajorUpgradeStatus) -> String {
    match status.discarded_transactions {
        Some(count) => format!("all writes since the upgrade: at most {count} transactions, as ANALYZE counts too"),
        None => "all writes since the upgrade; their number is unknown, as no primary responds".to_owned(),
    }
}

/// Formats the obstacles and the warnings, each kind as one paragraph.
fn format_findings(status: &MajorUpgradeStatus) -> impl Iterator<Item = String> {
    let line = |finding: &UpgradeFinding| {
        let text = finding.text.trim_end().replace('\n', "\n    ");
        match finding.nodes.as_slice() {
            [] => format!("\n  {text}"),
            nodes => format!("\n  {}: {text}", nodes.join(", ")),
        }
    };

    let kinds = [("Obstacles", &status.obstacles), ("Warnings", &status.warnings)];
    let found = kinds.into_iter().filter(|(_, findings)| !findings.is_empty());
    found.map(move |(title, findings)| format!("\n{title}:{}", findings.iter().map(line).collect::<String>()))
}

fn next_step(status: &MajorUpgradeStatus) -> Option<String> {
    let from = version(status.from);
    let to = version(status.to);
    Some(match status.phase {
        None => "`hasup postgres upgrade MAJOR --check` rehearses one.".to_owned(),
        Some(MajorUpgradePhase::Preparing | MajorUpgradePhase::Converting) => {
            "`hasup postgres upgrade --cancel` ends it.".to_owned()
        }
        Some(MajorUpgradePhase::Aborted) => format!("The database is unchanged, and PostgreSQL {from} continues."),
        Some(MajorUpgradePhase::Checked) => return None,
        Some(MajorUpgradePhase::Switching | MajorUpgradePhase::Promoting) => {
            "`hasup status` shows what the cluster waits for.".to_owned()
        }
        Some(MajorUpgradePhase::Done) if status.is_rolled_back => format!(
            "`hasup salvage` lists the database of PostgreSQL {to} with the discarded writes. It takes disk space until \
             you drop it,\nand reading it needs the programs of that version."
        ),
        Some(MajorUpgradePhase::Done) if status.way_back.is_some() => format!(
            "Test your applications, and then run `hasup postgres upgrade --finish`. Until then, {}.\n{}",
            match status.next_loss_blocks_commits {
                true => "the loss of another data node blocks commits",
                false => "the cluster has one standby less",
            },
            match status.way_back_fault {
                None => format!("`hasup postgres upgrade --roll-back` returns to PostgreSQL {from}."),
                Some(_) => "`hasup postgres upgrade --roll-back` needs the held-back node.".to_owned(),
            }
        ),
        Some(MajorUpgradePhase::Done) if status.id.is_some() => {
            format!("Keep PostgreSQL {from} installed for as long as you may need a backup from before the upgrade.")
        }
        Some(MajorUpgradePhase::Done) => "Nothing was changed.".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_back() -> MajorUpgradeStatus {
        MajorUpgradeStatus {
            current: Some(18),
            id: Some(1),
            from: Some(15),
            to: Some(18),
            phase: Some(MajorUpgradePhase::Done),
            detail: "PostgreSQL 18 is in service".to_owned(),
            way_back: Some("db3".to_owned()),
            next_loss_blocks_commits: true,
            current_copies: 2,
            data_nodes: 3,
            discarded_transactions: Some(40),
            has_statistics: true,
            ..MajorUpgradeStatus::default()
        }
    }

    #[test]
    fn state_names_the_way_back_its_cost_and_the_risk() {
        let expected = "\
PostgreSQL 18 is in service.

version         18
current copies  2 of 3 data nodes
way back        db3 is held back on PostgreSQL 15, and is reachable
it would lose   all writes since the upgrade: at most 40 transactions, as ANALYZE counts too

Test your applications, and then run `hasup postgres upgrade --finish`. Until then, the loss of another data node blocks commits.
`hasup postgres upgrade --roll-back` returns to PostgreSQL 15.";
        assert_eq!(format_state(&held_back()), expected);
    }

    #[test]
    fn unreachable_node_is_no_way_back() {
        let text =
            format_state(&MajorUpgradeStatus { way_back_fault: Some("is unreachable".to_owned()), ..held_back() });
        assert!(text.contains("way back        none now: db3") && !text.contains("returns to"), "{text}");
    }
}
