//! `hasup manual`: shows the user manual from `src/manual`. On a terminal, a page is rendered and sent through the
//! pager. Otherwise its Markdown is printed.

mod render;
mod search;

use std::io::{IsTerminal, Write};
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context;
use clap::builder::{PossibleValue, PossibleValuesParser};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::{PROCEDURE_CAUTIONS, ProblemCode, Procedure};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::CliError;
use crate::output::responses::OutputWriter;

/// A page of the manual.
#[derive(Debug, Serialize)]
struct ManualPage {
    /// The page's name on the command line, which is also its file name.
    page: &'static str,
    /// One or two questions that the manual page answers, shown in the list of pages.
    about: &'static str,
    /// The heading under which the page is listed.
    group: &'static str,
    /// The page's content in Markdown.
    #[serde(skip)]
    text: &'static str,
}

macro_rules! pages {
    ($($group:literal { $($name:literal: $about:literal,)* })*) => {
        /// Every page, by group. A test compares the README's index with this list.
        const PAGES: &[ManualPage] = &[
            $($(ManualPage {
                page: $name,
                about: $about,
                group: $group,
                text: include_str!(concat!("../../../manual/", $name, ".md")),
            },)*)*
        ];
    };
}

pages! {
    "Get started" {
        "start": "How do I install hasup? How many nodes do I need?",
        "install": "Is there an RPM, a tarball or a container image?",
        "how-it-works": "How is the active node chosen?",
        "production": "What should I check before going live?",
        "planning": "Where do I put the nodes? How far apart may they be?",
        "zones": "How do I survive the loss of a rack or a room?",
        "sites": "How do I survive the loss of a whole site?",
        "limits": "What can hasup not do? What is tested? How mature is it?",
        "security": "Who can connect? Which secrets are there? What runs as root?",
        "coming-from": "What replaces the commands that I know?",
    }
    "PostgreSQL" {
        "adopt": "How do I keep my database?",
        "patroni": "How do I move from Patroni?",
        "clients": "How do applications connect?",
        "applications": "How do I add databases and roles, and rotate a password?",
        "pool": "How do I switch over without errors?",
        "load-balancers": "How does a load balancer find the primary?",
        "replicas": "How do I add a node that only serves reads?",
        "postgres": "How do I configure PostgreSQL?",
        "upgrade-postgres": "How do I change the major version?",
    }
    "Services" {
        "no-postgres": "How do I run without PostgreSQL?",
        "services": "How do services and virtual IPs follow the active node?",
        "files": "How do I replicate a directory to all nodes?",
    }
    "Consul" {
        "consul": "Which Consul clients work? What is different?",
        "consul-migrate": "How do I move from Consul to hasup, and back?",
        "consul-cluster": "How do I run three Consul servers as hasup?",
        "consul-agents": "How do I run client agents?",
        "consul-config": "How do I configure `hasup agent`?",
        "consul-settings": "Which of Consul's settings apply?",
        "consul-access": "How do I secure Consul's API?",
        "consul-login": "How do programs log in with a JWT?",
        "consul-dns": "How do I find services by DNS or a prepared query?",
        "consul-snapshots": "How do I save and load Consul's snapshots?",
    }
    "Operate" {
        "operate": "How do I switch over, pause, or add and replace nodes?",
        "ui": "How do I use the web UI?",
        "monitoring": "What should I alert on? How do I set up Prometheus?",
        "notify": "How do I get mail or chat alerts?",
        "network": "How do I change addresses, or use host names or NAT?",
        "certificates": "How do I rotate the CA, or use my own?",
        "updates": "How do I update one machine at a time?",
        "upgrade": "How do I upgrade hasup and PostgreSQL?",
        "drill": "How do I test my own cluster?",
    }
    "Back up" {
        "backup": "How do I back up the cluster?",
        "backup-targets": "Where can backups go?",
        "backup-encryption": "How do I encrypt them?",
        "backup-tools": "How do I use pg_dump, pg_basebackup or Barman?",
    }
    "Recover" {
        "trouble": "Something is broken. What do I do? What can I lose?",
        "recovery": "How do I continue without a quorum, or repair a Raft log?",
        "problems": "What does a code mean?",
        "damage": "How is damaged data found and repaired?",
        "failures": "What happens when something fails? What can be lost?",
        "restore": "How do I bring back a table, and test the backups?",
        "restore-in-place": "How do I roll the whole database back?",
        "restore-cluster": "How do I restore on new machines?",
        "salvage": "How do I get back rows that only one node had?",
    }
    "Reference" {
        "settings": "Which settings and options are there?",
        "api": "Which routes and exit codes are there?",
        "benchmarks": "How fast is it? What does it cost?",
        "protocol": "What are the exact rules and guarantees?",
        "chaos": "How do I run a schedule of faults?",
        "develop": "How do I build, test and change hasup?",
    }
}

/// The names of released pages that were merged into another one, each with the page that now has its text.
const MERGED_PAGES: &[(&str, &str)] =
    &[("alerts", "monitoring"), ("consul-clients", "consul"), ("consul-queries", "consul-dns")];

/// Shell command for the pager if `PAGER` is not set.
const DEFAULT_PAGER: &str = "command -v less >/dev/null || exec cat; exec less";
/// Exit status of a shell that cannot find the program.
const EXIT_COMMAND_NOT_FOUND: i32 = 127;
/// Maximum width of a rendered page, as longer lines are hard to read.
const WIDTH_MAX: u16 = 110;

/// Returns the parser for the names of pages and for problem codes, used by the command line and by completions.
pub(crate) fn manual_page_name_parser() -> PossibleValuesParser {
    let current = PAGES.iter().map(|page| PossibleValue::new(page.page).help(page.about));
    let merged = MERGED_PAGES.iter().map(|&(former, _)| PossibleValue::new(former).hide(true));
    let codes = ProblemCode::ALL.iter().map(|code| PossibleValue::new(code.as_str()).hide(true));
    current.chain(merged).chain(codes).collect::<Vec<_>>().into()
}

/// Returns the page called `name`, or the page into which it was merged.
fn find_page(name: &str) -> Option<&'static ManualPage> {
    let name = MERGED_PAGES.iter().find(|&&(former, _)| former == name).map_or(name, |&(_, current)| current);
    PAGES.iter().find(|page| page.page == name)
}

/// Returns the pages of each group. No group is empty.
fn page_groups() -> impl Iterator<Item = &'static [ManualPage]> {
    PAGES.chunk_by(|a, b| a.group == b.group)
}

/// Returns the Markdown of the procedure for `code`, with the page that has it.
fn find_procedure(code: ProblemCode) -> Option<(&'static ManualPage, String)> {
    let page = find_page("trouble")?;
    let Procedure { title, text } = Procedure::find(page.text, code)?;

    // The reader sees only this section, so links within the page must name the command that shows their target.
    let mut text = format!("# {title}\n\n{text}\n\n{PROCEDURE_CAUTIONS}\n");
    for other in Procedure::all(page.text) {
        if let Some(code) = other.codes().next() {
            text = text.replace(&format!("]({})", other.anchor()), &format!("]({code}.md)"));
        }
    }
    Some((page, text.replace("](#", "](trouble.md#")))
}

/// Returns the Markdown that `hasup manual NAME` shows, with its page.
fn find_text(name: &str) -> Option<(&'static ManualPage, String)> {
    match ProblemCode::from_name(name) {
        Some(code) => find_procedure(code),
        None => find_page(name).map(|page| (page, page.text.to_owned())),
    }
}

/// Lists the pages with a section that contains all words of `arguments`.
pub(crate) fn search(arguments: &[String], out: OutputWriter) -> Result<ExitCode, CliError> {
    let words: Vec<&str> = arguments.iter().flat_map(|argument| argument.split_whitespace()).collect();
    if words.is_empty() {
        return Err(CliError::Usage("`--search` needs a word, as in `hasup manual --search quorum`".to_owned()));
    }

    let matches = search::search_pages(PAGES, &words);
    if matches.is_empty() {
        let message = format!(
            "No section of the manual contains `{}`. Try fewer or shorter words, or list the pages with `hasup manual`",
            words.join("` and `")
        );
        return Err(ApiError::new(ErrorCode::NotFound, message).into());
    }
    out.print(&matches, &search::format_matches(&matches))?;
    Ok(ExitCode::SUCCESS)
}

/// Shows the page or the procedure that `name` stands for, or lists all pages.
pub(crate) fn run(name: Option<&str>, out: OutputWriter) -> Result<ExitCode, CliError> {
    let Some((page, markdown)) = name.and_then(find_text) else {
        out.print(&PAGES, &format_page_list())?;
        return Ok(ExitCode::SUCCESS);
    };
    if out.is_json() {
        // `page` repeats the requested name, also a code or the name of a merged page.
        let json = serde_json::json!({"page": name, "about": page.about, "group": page.group, "text": markdown});
        out.print(&json, "")?;
    } else if std::io::stdout().is_terminal() {
        let columns = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
        let columns = if columns == 0 { WIDTH_MAX } else { columns.min(WIDTH_MAX) };
        let text = render::render_markdown_for_terminal(&markdown, columns.into());
        if !show_in_pager(&text)? {
            out.write_bytes(text.as_bytes())?;
        }
    } else {
        out.write_bytes(markdown.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn format_page_list() -> String {
    let width = PAGES.iter().map(|page| page.page.len()).max().unwrap_or_default();
    let groups = page_groups().map(|pages| {
        let rows = pages.iter().map(|ManualPage { page, about, .. }| format!("  {page:<width$}  {about}\n"));
        format!("{}:\n{}\n", pages[0].group, rows.collect::<String>())
    });
    format!(
        "{}`hasup manual PAGE` shows a page, and `hasup manual --search WORD` finds one.",
        groups.collect::<String>()
    )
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
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."))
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
        let (_, index) = README.split_once("\n## Manual\n").unwrap();
        let rows: Vec<&str> = index.lines().filter(|line| line.starts_with("| **")).collect();
        let row = |pages: &[ManualPage]| {
            let links = pages.iter().map(|ManualPage { page, .. }| format!("[{page}](src/manual/{page}.md)"));
            format!("| **{}** | {} |", pages[0].group, links.collect::<Vec<_>>().join(", "))
        };
        assert_eq!(rows, page_groups().map(row).collect::<Vec<_>>());
    }

    #[test]
    fn names_of_merged_pages_lead_to_their_text() {
        for &(former, current) in MERGED_PAGES {
            assert!(PAGES.iter().all(|page| page.page != former), "{former} is still a page");
            assert_eq!(find_page(former).map(|page| page.page), Some(current));
        }
    }

    #[test]
    fn every_code_has_one_procedure_to_which_the_table_of_codes_links() {
        let trouble = find_page("trouble").unwrap().text;
        let mut listed: Vec<&str> = Procedure::all(trouble).flat_map(|procedure| procedure.codes()).collect();
        let mut known: Vec<&str> = ProblemCode::ALL.iter().map(|code| code.as_str()).collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
        assert!(trouble.replace('\n', " ").contains(PROCEDURE_CAUTIONS));

        let table = find_page("problems").unwrap().text;
        for code in ProblemCode::ALL {
            let name = code.as_str();
            let anchor = Procedure::find(trouble, *code).unwrap().anchor();
            assert!(table.contains(&format!("| [`{name}`](trouble.md{anchor}) |")), "{name}");
            assert!(find_page(name).is_none(), "the code {name} hides a page");
        }
    }

    #[test]
    fn every_link_of_a_single_procedure_names_a_page_or_a_code() {
        for code in ProblemCode::ALL {
            let (_, text) = find_procedure(*code).unwrap();
            for link in links(&text) {
                let name = link.split_once(".md").map(|(name, _)| name);
                assert!(name.and_then(find_text).is_some(), "{code:?}: {link}");
            }
        }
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
