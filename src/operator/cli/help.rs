//! The top-level help, which lists the commands in groups. clap by itself lists them in one block.

use clap::{Command, CommandFactory};

use super::Cli;

/// The headings of the top-level help, each with its commands in the order shown.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Set up", &["start", "join", "token", "dsn", "psql", "password", "config", "ca", "secret", "completions"]),
    ("Inspect", &["status", "ui", "check", "why", "history", "logs", "notify", "files", "manual"]),
    (
        "Operate",
        &[
            "switchover",
            "site",
            "pause",
            "resume",
            "nodes",
            "options",
            "postgres",
            "services",
            "backup",
            "updates",
            "reboot",
            "pool",
            "leave",
            "destroy",
            "run",
            "guard",
            "root",
        ],
    ),
    ("Recover", &["promote", "repair", "recover", "rejoin", "salvage", "restore"]),
    ("Consul", &["consul", "kv", "acl", "agent", "agents", "migrate"]),
    ("Test", &["demo", "chaos"]),
];

/// Returns the command tree of `hasup`, with the grouped list of commands in its help.
pub(super) fn command_with_grouped_help() -> Command {
    let command = Cli::command();
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let (name, summary) = (subcommand.get_name(), subcommand.get_about().cloned().unwrap_or_default());
            template += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    template += "Run `hasup help COMMAND` for details, or `hasup demo` to try a cluster.\n";
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(arguments: &[&str]) -> String {
        let words = ["hasup"].iter().chain(arguments);
        command_with_grouped_help().try_get_matches_from(words).unwrap_err().to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn each_command_has_one_line_of_at_most_80_columns_under_its_heading() {
        let command = Cli::command();
        for text in [help(&["--help"]), help(&["-h"]), help(&["help"])] {
            for (heading, names) in GROUPS {
                let (_, rest) = text.split_once(&format!("\n{heading}:\n")).expect(heading);
                let lines: Vec<&str> = rest.lines().take_while(|line| !line.is_empty()).collect();
                assert_eq!(lines.len(), names.len(), "{text}");
                for (line, name) in lines.into_iter().zip(names) {
                    let summary = command.find_subcommand(name).unwrap().get_about().unwrap().to_string();
                    assert!(line.starts_with(&format!("  {name} ")) && line.ends_with(&summary), "{line}");
                    assert!(line.chars().count() <= 80, "{line}");
                }
            }
            assert!(text.contains("--target <ADDR>") && !text.contains("Commands:"), "{text}");
        }
    }

    #[test]
    fn help_of_a_command_shows_its_own_subcommands() {
        let text = help(&["help", "nodes"]);
        assert!(text.contains("Usage: hasup nodes") && text.contains("  rebuild "), "{text}");
        assert!(!text.contains("Set up:"), "{text}");
    }
}
