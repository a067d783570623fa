//! The tips for an unknown command. clap by itself suggests any name with similar letters, even a hidden or destructive
//! one.

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue};
use similar::{Algorithm, DiffOp, capture_diff_slices};

use super::Cli;

/// Commands that people know from other tools: the parent command, the words that they try, and the tip.
const TIPS: [(&str, &[&str], &str); 9] = [
    (
        "",
        &["restart"],
        "`systemctl restart hasup` restarts hasup on this machine, and `hasup postgres restart` restarts PostgreSQL",
    ),
    ("", &["stop", "shutdown"], "`systemctl stop hasup` stops this node, and keeps its data"),
    (
        "",
        &["reload"],
        "`hasup postgres set` applies PostgreSQL's settings, `systemctl reload hasup-root` loads declared.toml, and \
         `systemctl reload hasup` loads certificates",
    ),
    ("", &["failover"], "`hasup switchover` makes another node active"),
    ("", &["list", "members"], "`hasup nodes` lists the nodes"),
    ("", &["reinit"], "`hasup nodes rebuild` copies the database to a standby again"),
    (
        "",
        &["edit-config", "show-config"],
        "`hasup options` has the cluster's options, and `hasup postgres` has PostgreSQL's settings",
    ),
    ("", &["remove"], "`hasup nodes remove` removes a node from the cluster"),
    ("nodes", &["rm", "delete"], "`hasup nodes remove` removes a node from the cluster"),
];

/// The commands that can lose data or stop a node. They are suggested only for a misspelling of their name.
const DESTRUCTIVE_COMMANDS: [&str; 12] = [
    "delete", "destroy", "drop", "leave", "promote", "reboot", "rebuild", "recover", "rejoin", "remove", "replace",
    "revoke",
];

/// Replaces the tips of an error about an unknown command. Other errors are returned unchanged.
pub(super) fn with_safe_tips(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned() else { return error };
    // The error names the parent commands only in its usage line: `Usage: hasup nodes [OPTIONS] [COMMAND]`.
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let parents: Vec<&str> =
        usage.split_whitespace().skip(2).take_while(|word| word.starts_with(char::is_lowercase)).collect();
    let similar = error.remove(ContextKind::SuggestedSubcommand);

    let parent = parents.join(" ");
    if let Some((_, _, tip)) = TIPS.iter().find(|(of, words, _)| *of == parent && words.contains(&typed.as_str())) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*tip).into()]));
        return error;
    }

    let Some(ContextValue::Strings(mut names)) = similar else { return error };
    let root = Cli::command();
    let is_hidden = |name: &str| {
        let mut path = parents.iter().copied().chain([name]);
        path.try_fold(&root, |command, word| command.find_subcommand(word)).is_some_and(clap::Command::is_hide_set)
    };
    names.retain(|name| !is_hidden(name));
    names.retain(|name| !DESTRUCTIVE_COMMANDS.contains(&name.as_str()) || is_misspelling(&typed, name));
    if !names.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
    }
    error
}

/// Returns whether at least four fifths of the letters of `typed` and `name` match, in order.
fn is_misspelling(typed: &str, name: &str) -> bool {
    let changes = capture_diff_slices(Algorithm::Myers, typed.as_bytes(), name.as_bytes());
    let common: usize = changes.iter().map(|it| if let DiffOp::Equal { len, .. } = it { *len } else { 0 }).sum();
    2 * common * 5 >= (typed.len() + name.len()) * 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(line: &str) -> String {
        let words = ["hasup"].into_iter().chain(line.split(' '));
        with_safe_tips(crate::help::command_with_grouped_help().try_get_matches_from(words).unwrap_err()).to_string()
    }

    #[test]
    fn command_of_another_tool_gets_its_equivalent() {
        for (parent, words, tip) in TIPS {
            for word in words {
                let text = error_for(format!("{parent} {word}").trim());
                assert!(text.contains(&format!("tip: {tip}")) && !text.contains("similar"), "{text}");
            }
        }
        assert!(!error_for("backup restart").contains("systemctl"));
    }

    #[test]
    fn only_a_misspelling_suggests_a_destructive_command_and_nothing_a_hidden_one() {
        assert!(error_for("destory").contains("'destroy'"));
        assert!(error_for("statsu").contains("'status'"));
        for (typed, name) in
            [("restart", "'destroy'"), ("restarts", "'destroy'"), ("deploy", "'destroy'"), ("replay", "'relay'")]
        {
            assert!(!error_for(typed).contains(name), "{}", error_for(typed));
        }
    }
}
