//! `hasup manual`: shows the user manual from `src/manual`. On a terminal, a page is rendered and sent through the
//! pager. Otherwise its Markdown is printed.

mod render;

use std::io::{IsTerminal, Write};
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context;
use clap::builder::{PossibleValue, PossibleValuesParser};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::CliError;
use crate::cli::output::responses::OutputWriter;

/// A page of the manual.
#[derive(Debug, Serialize)]
struct ManualPage {
    /// The page's name on the command line, which is also its file name.
    page: &'static str,
    /// One or two questions that the manual page answers, shown in the list of pages.
    about: &'static str,
    /// The page's content in Markdown.
    #[serde(skip)]
    text: &'static str,
}

macro_rules! pages {
    ($($name:literal: $about:literal,)*) => {
        /// Every page, in the order in which a new user needs them.
        const PAGES: &[ManualPage] = &[
            $(ManualPage { page: $name, about: $about, text: include_str!(concat!("../../../manual/", $name, ".md")) },)*
        ];
    };
}

pages! {
    "start": "How do I install hasup? How many nodes do I need?",
    "adopt": "How do I keep my database?",
    "patroni": "How do I move from Patroni?",
    "coming-from": "What replaces the commands that I know?",
    "no-postgres": "How do I run without PostgreSQL?",
    "how-it-works": "How is the active node chosen?",
    "clients": "How do applications connect?",
    "pool": "How do I switch over without errors?",
    "load-balancers": "How does a load balancer find the primary?",
    "operate": "How do I switch over, pause, or add and replace nodes?",
    "certificates": "How do I rotate the CA, or use my own?",
    "ui": "How do I use the web UI?",
    "monitoring": "What should I alert on? Why did the active role move?",
    "problems": "What does a code mean?",
    "alerts": "How do I set up Prometheus and Grafana?",
    "notify": "How do I get mail or chat alerts?",
    "postgres": "How do I configure PostgreSQL?",
    "backup": "How do I back up the cluster?",
    "backup-targets": "Where can backups go?",
    "backup-encryption": "How do I encrypt them?",
    "restore": "How do I bring back a table, and test the backups?",
    "restore-cluster": "How do I restore on new machines?",
    "restore-in-place": "How do I roll the whole database back?",
    "backup-tools": "How do I use pg_dump, pg_basebackup or Barman?",
    "failures": "What happens when something fails? What can be lost?",
    "recovery": "What do I do after losing quorum or a Raft log?",
    "salvage": "How do I get back rows that only one node had?",
    "updates": "How do I update one machine at a time?",
    "upgrade": "How do I upgrade hasup and PostgreSQL?",
    "upgrade-postgres": "How do I change the major version?",
    "network": "How do I change addresses, or use host names or NAT?",
    "services": "How do services and virtual IPs follow the active node?",
    "files": "How do I replicate a directory to all nodes?",
    "consul": "How do Consul clients use hasup? What is different?",
    "consul-config": "How do I configure `hasup agent`?",
    "consul-settings": "Which of Consul's settings apply?",
    "consul-access": "How do I secure Consul's API?",
    "consul-login": "How do programs log in with a JWT?",
    "consul-cluster": "How do I run three Consul servers as hasup?",
    "consul-migrate": "How do I move from Consul to hasup, and back?",
    "consul-snapshots": "How do I save and load Consul's snapshots?",
    "consul-agents": "How do I run client agents?",
    "consul-clients": "Which Consul clients are tested?",
    "consul-dns": "How do I find nodes and services by DNS?",
    "consul-queries": "How do I store a service lookup under a name?",
    "settings": "Which settings and options are there?",
    "api": "Which routes and exit codes are there?",
    "drill": "How do I test my own cluster?",
    "chaos": "How do I run a schedule of faults?",
    "benchmarks": "How fast is it? What does it cost?",
    "protocol": "What are the exact rules and guarantees?",
    "develop": "How do I build, test and change hasup?",
}

/// Shell command for the pager if `PAGER` is not set.
const DEFAULT_PAGER: &str = "command -v less >/dev/null || exec cat; exec less";
/// Exit status of a shell that cannot find the program.
const EXIT_COMMAND_NOT_FOUND: i32 = 127;
/// Maximum width of a rendered page, as longer lines are hard to read.
const WIDTH_MAX: u16 = 110;

/// Returns the parser for manual page names, used by the command line and by completions.
pub(crate) fn manual_page_name_parser() -> PossibleValuesParser {
    PAGES.iter().map(|page| PossibleValue::new(page.page).help(page.about)).collect::<Vec<_>>().into()
}

/// Shows the manual page `name`, or lists all pages.
pub(crate) fn run(name: Option<&str>, out: OutputWriter) -> Result<ExitCode, CliError> {
    let Some(page) = name.and_then(|name| PAGES.iter().find(|page| page.page == name)) else {
        out.print(&PAGES, &format_page_list())?;
        return Ok(ExitCode::SUCCESS);
    };
    if out.is_json() {
        out.print(&serde_json::json!({"page": page.page, "about": page.about, "text": page.text}), "")?;
    } else if std::io::stdout().is_terminal() {
        let columns = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
        let columns = if columns == 0 { WIDTH_MAX } else { columns.min(WIDTH_MAX) };
        let text = render::render_markdown_for_terminal(page.text, columns.into());
        if !show_in_pager(&text)? {
            out.write_bytes(text.as_bytes())?;
        }
    } else {
        out.write_bytes(page.text.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn format_page_list() -> String {
    let width = PAGES.iter().map(|page| page.page.len()).max().unwrap_or_default();
    let pages = PAGES.iter().map(|ManualPage { page, about, .. }| format!("{page:<width$}  {about}\n"));
    format!("{}\n`hasup manual PAGE` shows a page.", pages.collect::<String>())
}

/// Shows `text` in the user's pager. Returns `false` if no pager is available.
fn show_in_pager(text: &str) -> anyhow::Result<bool> {
    let pager = std::env::var("PAGER").unwrap_or_else(|_| DEFAULT_PAGER.to_owned());
    if pager.trim().is_empty() {
        return Ok(false);
    }
    // Leave Ctrl-C to the pager. If it killed this process, the pager would be orphaned on the terminal.
    let _heard = signal(SignalKind::interrupt()).context("await SIGINT")?;
    // By default, quit if the text fits on one screen, and leave it visible. Bold text requires -R.
    let options = std::env::var("LESS").unwrap_or_else(|_| "-FX".to_owned());
    let mut command = Command::new("sh");
    command.args(["-c", &pager]).env("LESS", format!("{options} -R")).stdin(Stdio::piped());
    let mut child = command.spawn().context("start the pager")?;
    if let Some(mut stdin) = child.stdin.take() {
        // The reader may quit the pager early, which is not an error.
        let _ = stdin.write_all(text.as_bytes());
    }
    let ended = child.wait().context("wait for the pager")?;
    Ok(ended.code() != Some(EXIT_COMMAND_NOT_FOUND))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    const README: &str = include_str!("../../../../README.md");

    fn root() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
    }

    /// Returns the link targets of a Markdown page, ignoring code.
    fn links(text: &str) -> Vec<String> {
        let prose = text.split("```").step_by(2).flat_map(|prose| prose.split('`').step_by(2));
        let ends = prose.flat_map(|prose| prose.split("](").skip(1).filter_map(|rest| rest.split(')').next()));
        ends.map(str::to_owned).collect()
    }

    /// Returns the link anchor of a Markdown heading.
    fn anchor(heading: &str) -> String {
        let kept = heading.trim_start_matches('#').trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    }

    #[test]
    fn every_file_of_the_manual_is_a_page_and_is_listed() {
        let files = fs::read_dir(root().join("src/manual"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let pages: BTreeSet<String> = PAGES.iter().map(|page| format!("{}.md", page.page)).collect();
        assert_eq!(files.collect::<BTreeSet<_>>(), pages);
        let listed = format_page_list();
        for page in PAGES {
            assert!(listed.contains(page.about) && page.text.starts_with("# "), "{}", page.page);
        }
    }

    #[test]
    fn the_readme_is_short_and_has_the_list_of_pages() {
        assert!(README.len() <= 8 << 10, "{} bytes: what is looked up belongs on a page", README.len());
        let rows = README.lines().filter(|line| line.starts_with('|') && line.contains("](src/manual/"));
        let rows: Vec<String> = rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let row = |ManualPage { page, about, .. }: &ManualPage| format!("| [{page}](src/manual/{page}.md) | {about} |");
        assert_eq!(rows, PAGES.iter().map(row).collect::<Vec<_>>());
    }

    #[test]
    fn manual_and_readme_links_resolve() {
        let pages = PAGES.iter().map(|page| (root().join(format!("src/manual/{}.md", page.page)), page.text));
        let mut found = 0;
        for (place, text) in pages.chain([(root().join("README.md"), README)]) {
            for link in links(text).iter().filter(|link| !link.starts_with("https://")) {
                let (file, heading) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { place.clone() } else { place.with_file_name(file) };
                assert!(target.exists(), "{}: nothing is at `{link}`", place.display());
                if !heading.is_empty() {
                    let text = fs::read_to_string(&target).unwrap();
                    let is_there = text.lines().any(|line| line.starts_with('#') && anchor(line) == heading);
                    assert!(is_there, "{}: no heading is `{link}`", place.display());
                }
                found += 1;
            }
        }
        assert!(found > 20, "{found} links");
    }
}
