//! `hasup salvage`: how its answers look.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hasup_files::{Granted, Wish};

use super::CliError;
use super::args::Cli;
use super::files::ask_root;
use super::show::{Out, table};
use crate::node::handle::Request;
use crate::node::salvage::{FILES, Salvage, SalvageRow, SalvageRows};

/// `hasup salvage`.
#[derive(Debug, Subcommand)]
pub enum SalvageCommand {
    /// List what all nodes have put aside
    List,
    /// Show the rows or the files that were put aside on this node
    Show(Which),
    /// Print SQL for psql that writes the rows once more
    Export(Which),
    /// Delete what was put aside on this node
    Drop(Which),
}

/// What a command is about.
#[derive(Debug, Args)]
pub struct Which {
    /// The id, as `hasup salvage list` prints it
    id: String,
    /// Directory of the sockets of `hasup root`
    #[arg(long, value_name = "DIR", default_value = hasup_services::FOLDER, hide = true)]
    services_dir: PathBuf,
}

impl SalvageCommand {
    /// Returns the mirrored directory whose files it is about, if any, and where root's process is.
    fn of_files(&self) -> Option<(&str, &Which)> {
        let (Self::Show(which) | Self::Export(which) | Self::Drop(which)) = self else { return None };
        Some((which.id.strip_prefix(FILES)?, which))
    }

    /// Returns whether it is about files: those are root's, and the daemon has no part in it.
    pub(super) fn is_of_files(&self) -> bool {
        self.of_files().is_some()
    }
}

pub(super) fn request(command: Option<&SalvageCommand>) -> Request {
    match command {
        None | Some(SalvageCommand::List) => Request::Salvage,
        Some(SalvageCommand::Show(which) | SalvageCommand::Export(which)) => {
            Request::SalvageRows { id: which.id.clone() }
        }
        Some(SalvageCommand::Drop(which)) => Request::SalvageDrop { id: which.id.clone() },
    }
}

/// Shows or deletes files that were put aside on this machine.
pub(super) async fn files(cli: &Cli, command: &SalvageCommand, out: Out) -> Result<(), CliError> {
    let Some((name, Which { id, services_dir })) = command.of_files() else { return Ok(()) };
    let refused =
        |why: String| CliError::Refused(format!("{why}. `hasup salvage` lists what there is, and on which node"));
    if !cli.reach.target.is_empty() {
        return Err(refused(
            "Nothing was done: files are shown and deleted on their own node, without --target".to_owned(),
        ));
    }
    let drops = matches!(command, SalvageCommand::Drop(_));
    let found = match ask_root(&Wish::Aside { name: name.to_owned(), drops }, services_dir).await {
        Ok(Granted::Aside(found)) if found.count > 0 => found,
        Ok(_) => return Err(refused(format!("This node has put nothing aside under `{id}`"))),
        Err(why) => return Err(refused(format!("The files under `{id}` cannot be read or deleted: {why}"))),
    };
    let folder = found.folder.display();
    let text = match command {
        SalvageCommand::Drop(_) => format!("What this node had put aside under {id} is deleted"),
        SalvageCommand::Export(_) => {
            return Err(CliError::Refused(format!(
                "`{id}` are files, so there is no SQL for them. They are in {folder}: copy those that you need to the active node"
            )));
        }
        SalvageCommand::List | SalvageCommand::Show(_) => {
            let more = found.count - found.paths.len() as u64;
            let paths = found.paths.iter().map(|path| format!("{folder}/{path}"));
            paths.chain((more > 0).then(|| format!("and {more} more"))).collect::<Vec<_>>().join("\n")
        }
    };
    out.answer(&found, &text)
}

/// Returns a line of text, whatever a name or a value has in it.
fn line(text: &str) -> String {
    text.chars().flat_map(|c| if c.is_control() { c.escape_default().collect::<Vec<_>>() } else { vec![c] }).collect()
}

/// Returns the list of what was put aside.
pub(super) fn list(salvage: &Salvage) -> String {
    let mut rows = Vec::new();
    for info in &salvage.found {
        let head = [info.id.clone(), info.node.clone(), info.last.clone().unwrap_or_else(|| "-".to_owned())];
        for it in &info.tables {
            let counts = [it.added, it.changed, it.deleted].map(|count| count.to_string());
            let name = [line(&it.database), line(&it.table)];
            rows.push([head.to_vec(), name.to_vec(), counts.to_vec()].concat());
        }
        if info.tables.is_empty() && !info.besides.is_empty() {
            rows.push([head.to_vec(), vec!["-".to_owned(); 5]].concat());
        }
    }
    let files = salvage
        .files
        .iter()
        .map(|one| vec![one.id.clone(), one.node.clone(), line(&one.path.to_string_lossy()), one.count.to_string()]);
    let tables = [
        (&["ID", "NODE", "LAST COMMIT", "DATABASE", "TABLE", "ADDED", "CHANGED", "DELETED"][..], rows),
        (&["ID", "NODE", "DIRECTORY", "FILES"], files.collect()),
    ];
    let tables = tables.iter().filter(|(_, rows)| !rows.is_empty());
    let mut text = tables.map(|(head, rows)| table(head, rows)).collect::<Vec<_>>().join("\n");
    if text.is_empty() {
        let whose = if salvage.missing.is_empty() { "" } else { " on the nodes that answer" };
        text = format!("No rows and no files were put aside{whose}");
    }
    for info in &salvage.found {
        for what in &info.besides {
            text += &format!("\n{} on {}, not among the rows: {}", info.id, info.node, line(what));
        }
    }
    for nodes in salvage.found.chunk_by(|one, other| one.node == other.node) {
        let logs = nodes.iter().filter(|info| info.tables.is_empty() && info.besides.is_empty());
        let logs: Vec<&str> = logs.map(|info| info.id.as_str()).collect();
        if !logs.is_empty() {
            text += &format!(
                "\n{} also keeps log in which no committed rows were found: {}",
                nodes[0].node,
                logs.join(", ")
            );
        }
    }
    for why in &salvage.missing {
        text += &format!("\nnot known: {}", line(why));
    }
    text
}

/// Returns the rows, one to a line.
pub(super) fn rows(salvage: &SalvageRows) -> String {
    let row = |row: &SalvageRow| {
        let key =
            row.key.as_deref().unwrap_or("a row that the cluster has changed since, or that was not looked up yet");
        let what = row.values.as_deref().unwrap_or(key);
        format!("{} {} {} {}: {}", row.at, line(&row.database), row.what, line(&row.table), line(what))
    };
    let besides = salvage.info.besides.iter().map(|what| format!("not among the rows: {}", line(what)));
    salvage.rows.iter().map(row).chain(besides).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::salvage::SalvageInfo;
    use crate::postgres::lost::kept::Counted;

    #[test]
    fn each_table_and_each_row_has_a_line() {
        let of_table =
            Counted { database: "shop".to_owned(), table: "public.t".to_owned(), added: 3, changed: 2, deleted: 1 };
        let info = SalvageInfo {
            id: "17".to_owned(),
            node: "n1".to_owned(),
            last: Some("noon".to_owned()),
            tables: vec![of_table],
            besides: vec!["a sequence".to_owned()],
            ..SalvageInfo::default()
        };
        let log = SalvageInfo { id: "18".to_owned(), node: "n1".to_owned(), ..SalvageInfo::default() };
        let missing = vec!["n2 is away".to_owned()];
        let text = list(&Salvage { found: vec![info.clone(), log], missing, files: Vec::new() });
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["17", "n1", "noon", "shop", "public.t", "3", "2", "1"]);
        assert!(
            text.ends_with(
                "a sequence\nn1 also keeps log in which no committed rows were found: 18\nnot known: n2 is away"
            ),
            "{text}"
        );
        let row = SalvageRow {
            at: "noon".to_owned(),
            database: "shop".to_owned(),
            table: "public.t".to_owned(),
            what: "added".to_owned(),
            values: Some("(a) = ('x\ny')".to_owned()),
            ..SalvageRow::default()
        };
        let text = super::rows(&SalvageRows { info, rows: vec![row], script: String::new() });
        assert_eq!(text, "noon shop added public.t: (a) = ('x\\ny')\nnot among the rows: a sequence");
        assert!(list(&Salvage::default()).starts_with("No rows and no files"));
    }
}
