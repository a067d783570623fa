//! `hasup salvage`: its subcommands and the formatting of their output.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hasup_api::request::NodeRequest;
use hasup_api::salvage::{FILES_ID_PREFIX, SalvageEntryInfo, SalvageList, SalvageRow, SalvageRows};
use hasup_base::gate::Gate;
use hasup_base::types::escape::escape_line;
use hasup_files::{LocalMirrorRequest, LocalMirrorResponse};
use hasup_postgres::salvage::rows::OnConflict;

use super::files::send_request_to_mirror_process;
use super::kept_database::ClientArgs;
use crate::CliError;
use crate::args::Cli;
use crate::host::prompt;
use crate::output::responses::{OutputWriter, format_table};

/// Subcommands of `hasup salvage`.
#[derive(Debug, Subcommand)]
pub enum SalvageCommand {
    /// List the data that all nodes have preserved
    List,
    /// Show the rows or files preserved on this node
    Show(SalvageSelector),
    /// Print SQL for psql that applies the rows to the cluster
    ///
    /// Load it on the active node as the superuser. The load first looks for conflicts: rows that both sides changed,
    /// keys that both sides used, and foreign keys that would break. By default it prints them and writes nothing.
    Export(SalvageExportArgs),
    /// Open psql on a database preserved on this node
    ///
    /// The database is started read-only on a private socket, and stopped when psql exits. Example: hasup salvage shell
    /// 1798000621 shop
    Shell(ClientArgs),
    /// Print a dump of a database that is kept on this node
    ///
    /// With only an id, pg_dumpall prints all databases and roles. Otherwise pg_dump prints one database. Example:
    /// hasup salvage dump 1798000621 shop -- --table orders > orders.sql
    Dump(ClientArgs),
    /// Delete data preserved on this node
    ///
    /// At a terminal, the command asks for confirmation.
    Drop(DropArgs),
}

/// Arguments of `hasup salvage drop`.
#[derive(Debug, Args)]
pub struct DropArgs {
    #[command(flatten)]
    which: SalvageSelector,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The arguments that select one entry of `hasup salvage list`.
#[derive(Debug, Args)]
pub struct SalvageSelector {
    /// The id, as `hasup salvage list` prints it
    id: String,
    /// Directory of the sockets of `hasup root`
    #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR, hide = true)]
    services_dir: PathBuf,
}

/// The arguments of `hasup salvage export`.
#[derive(Debug, Args)]
pub struct SalvageExportArgs {
    #[command(flatten)]
    which: SalvageSelector,
    /// What the load does with rows that conflict with the cluster's [default: stop]
    #[arg(long, value_name = "ACTION")]
    on_conflict: Option<OnConflict>,
}

impl SalvageExportArgs {
    /// Returns the SQL `script` of a salvage export with the `--on-conflict` choice applied.
    pub(crate) fn script(&self, script: &str) -> Result<String, CliError> {
        let Some(choice) = self.on_conflict else { return Ok(script.to_owned()) };
        choice.apply(script).ok_or_else(|| {
            CliError::Refused(format!(
                "Nothing was exported: the node runs a release whose export does not detect conflicts. Upgrade the \
                 node to {} or later, and export again",
                Gate::SalvageConflicts.release()
            ))
        })
    }
}

impl SalvageCommand {
    /// Returns the name of the mirrored directory and the selecting arguments, if the command targets preserved files.
    fn file_target(&self) -> Option<(&str, &SalvageSelector)> {
        let (Self::Show(which) | Self::Export(SalvageExportArgs { which, .. }) | Self::Drop(DropArgs { which, .. })) =
            self
        else {
            return None;
        };
        Some((which.id.strip_prefix(FILES_ID_PREFIX)?, which))
    }

    /// Returns whether the command targets preserved files, which root's process handles without the daemon.
    pub(crate) fn selects_salvaged_files(&self) -> bool {
        self.file_target().is_some()
    }
}

pub(crate) fn request(command: Option<&SalvageCommand>) -> NodeRequest {
    match command {
        // `shell` and `dump` send no request to the daemon.
        None | Some(SalvageCommand::List | SalvageCommand::Shell(_) | SalvageCommand::Dump(_)) => NodeRequest::Salvage,
        Some(SalvageCommand::Show(which) | SalvageCommand::Export(SalvageExportArgs { which, .. })) => {
            NodeRequest::SalvageRows { id: which.id.clone() }
        }
        Some(SalvageCommand::Drop(DropArgs { which, .. })) => NodeRequest::SalvageDrop { id: which.id.clone() },
    }
}

/// Asks for confirmation of `hasup salvage drop` at a terminal. Scripts are not prompted.
pub(crate) fn confirm_salvage_drop(args: &DropArgs) -> Result<(), CliError> {
    let question =
        format!("The data kept under {} may exist nowhere else. Delete it permanently?", escape_line(&args.which.id));
    if args.yes || !prompt::is_interactive() || prompt::prompt_yes_no(&question)? {
        return Ok(());
    }
    Err(CliError::Refused("Nothing was deleted".to_owned()))
}

/// Shows or deletes files that were preserved for salvage on this machine.
pub(crate) async fn show_or_drop_salvaged_files(
    cli: &Cli,
    command: &SalvageCommand,
    out: OutputWriter,
) -> Result<(), CliError> {
    let Some((name, SalvageSelector { id, services_dir })) = command.file_target() else { return Ok(()) };
    let refused =
        |why: String| CliError::Refused(format!("{why}. `hasup salvage` lists what there is, and on which node"));
    if !cli.reach.target.is_empty() {
        return Err(refused(
            "Nothing was done: files are shown and deleted on their own node, without --target".to_owned(),
        ));
    }
    let drops = matches!(command, SalvageCommand::Drop(_));
    let found =
        match send_request_to_mirror_process(&LocalMirrorRequest::Aside { name: name.to_owned(), drops }, services_dir)
            .await
        {
            Ok(LocalMirrorResponse::Aside(found)) if found.count > 0 => found,
            Ok(_) => return Err(refused(format!("This node has put nothing aside under `{id}`"))),
            Err(why) => return Err(refused(format!("The files under `{id}` cannot be read or deleted: {why}"))),
        };
    let folder = found.folder.display();
    let text = match command {
        SalvageCommand::Drop(_) => format!("The files that this node had preserved under {id} were deleted"),
        SalvageCommand::Export(_) => {
            return Err(CliError::Refused(format!(
                "`{id}` are files, so there is no SQL for them. They are in {folder}: copy those that you need to the active node"
            )));
        }
        SalvageCommand::List | SalvageCommand::Show(_) | SalvageCommand::Shell(_) | SalvageCommand::Dump(_) => {
            let more = found.count - found.paths.len() as u64;
            let paths = found.paths.iter().map(|path| escape_line(&format!("{folder}/{path}")).into_owned());
            paths.chain((more > 0).then(|| format!("and {more} more"))).collect::<Vec<_>>().join("\n")
        }
    };
    if drops { out.print_outcome(true, &found, &text) } else { out.print(&found, &text) }
}

fn is_only_wal(info: &SalvageEntryInfo) -> bool {
    info.tables.is_empty() && info.besides.is_empty() && info.database.is_none()
}

/// Returns whether `info` is a preserved replicated state, which has keys but no rows.
fn is_only_store(info: &SalvageEntryInfo) -> bool {
    info.id.starts_with(hasup_data_dir::SALVAGED_STORE_PREFIX)
}

/// Returns advice on reading the preserved database of `info`, if there is one.
fn database_advice(info: &SalvageEntryInfo) -> Option<String> {
    let (id, path) = (&info.id, escape_line(&info.database.as_ref()?.to_string_lossy()).into_owned());
    let state = match info.is_waiting {
        true => format!("the node waits for disk space to keep its database; `hasup salvage drop {id}` gives it up"),
        false => format!("the whole database is kept in {path}"),
    };
    Some(format!("{state}. Read it there with `hasup salvage shell {id} [DATABASE]` or `hasup salvage dump {id}`"))
}

/// Formats the output of `hasup salvage list`.
pub(crate) fn format_list(salvage: &SalvageList) -> String {
    let mut rows = Vec::new();
    for info in &salvage.found {
        let head = [info.id.clone(), info.node.clone(), info.last.clone().unwrap_or_else(|| "-".to_owned())];
        for it in &info.tables {
            let counts = [it.added, it.changed, it.deleted].map(|count| count.to_string());
            let name = [it.database.clone(), it.table.clone()];
            rows.push([head.to_vec(), name.to_vec(), counts.to_vec()].concat());
        }
        if info.tables.is_empty() && !is_only_wal(info) && !is_only_store(info) {
            rows.push([head.to_vec(), vec!["-".to_owned(); 5]].concat());
        }
    }
    let files = salvage.files.iter().map(|one| {
        vec![one.id.clone(), one.node.clone(), one.path.to_string_lossy().into_owned(), one.count.to_string()]
    });
    let tables = [
        (&["ID", "NODE", "LAST COMMIT", "DATABASE", "TABLE", "ADDED", "CHANGED", "DELETED"][..], rows),
        (&["ID", "NODE", "DIRECTORY", "FILES"], files.collect()),
    ];
    let tables = tables.iter().filter(|(_, rows)| !rows.is_empty());
    let mut text = tables.map(|(head, rows)| format_table(head, rows)).collect::<Vec<_>>().join("\n");
    if text.is_empty() && !salvage.found.iter().any(is_only_store) {
        let whose = if salvage.missing.is_empty() { "" } else { " on the nodes that answer" };
        text = format!("Nothing was preserved for salvage{whose}");
    }
    for info in &salvage.found {
        for what in &info.besides {
            let note = if is_only_store(info) { "" } else { ", not among the rows" };
            text += &format!("\n{} on {}{note}: {}", info.id, info.node, escape_line(what));
        }
        if let Some(advice) = database_advice(info) {
            text += &format!("\n{} on {}: {advice}", info.id, info.node);
        }
    }
    for nodes in salvage.found.chunk_by(|one, other| one.node == other.node) {
        for (is_extracted, what) in
            [(true, "in which no committed rows were found"), (false, "that was not searched for rows")]
        {
            let logs = nodes.iter().filter(|info| is_only_wal(info) && info.is_extracted == is_extracted);
            let logs: Vec<&str> = logs.map(|info| info.id.as_str()).collect();
            if !logs.is_empty() {
                text += &format!("\n{} also keeps WAL {what}: {}", nodes[0].node, logs.join(", "));
            }
        }
    }
    for why in &salvage.missing {
        text += &format!("\nnot known: {}", escape_line(why));
    }
    text
}

/// Formats the salvaged rows for `hasup salvage show`, one per line.
pub(crate) fn format_salvaged_rows(salvage: &SalvageRows) -> String {
    let row = |row: &SalvageRow| {
        let key =
            row.key.as_deref().unwrap_or("a row that the cluster has changed since, or that was not looked up yet");
        let what = row.values.as_deref().unwrap_or(key);
        format!(
            "{} {} {} {}: {}",
            row.at,
            escape_line(&row.database),
            row.what,
            escape_line(&row.table),
            escape_line(what)
        )
    };
    let besides = salvage.info.besides.iter().map(|what| format!("not among the rows: {}", escape_line(what)));
    salvage.rows.iter().map(row).chain(besides).chain(database_advice(&salvage.info)).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use hasup_postgres::salvage::rows::storage::TableRowCounts;

    use super::*;

    #[test]
    fn each_table_and_each_row_has_a_line() {
        let of_table = TableRowCounts {
            database: "shop".to_owned(),
            table: "public.t".to_owned(),
            added: 3,
            changed: 2,
            deleted: 1,
        };
        let info = SalvageEntryInfo {
            id: "17".to_owned(),
            node: "n1".to_owned(),
            last: Some("noon".to_owned()),
            tables: vec![of_table],
            besides: vec!["a sequence".to_owned()],
            ..SalvageEntryInfo::default()
        };
        let log = SalvageEntryInfo {
            id: "18".to_owned(),
            node: "n1".to_owned(),
            is_extracted: true,
            ..SalvageEntryInfo::default()
        };
        let unread = format_list(&SalvageList {
            found: vec![SalvageEntryInfo { is_extracted: false, ..log.clone() }],
            ..SalvageList::default()
        });
        assert!(unread.ends_with("n1 also keeps WAL that was not searched for rows: 18"), "{unread}");
        let missing = vec!["n2 is away".to_owned()];
        let text = format_list(&SalvageList { found: vec![info.clone(), log], missing, files: Vec::new() });
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["17", "n1", "noon", "shop", "public.t", "3", "2", "1"]);
        assert!(
            text.ends_with(
                "a sequence\nn1 also keeps WAL in which no committed rows were found: 18\nnot known: n2 is away"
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
        let text = super::format_salvaged_rows(&SalvageRows { info, rows: vec![row], script: String::new() });
        assert_eq!(text, "noon shop added public.t: (a) = ('x\\ny')\nnot among the rows: a sequence");
        assert!(format_list(&SalvageList::default()).starts_with("Nothing was preserved"));
    }
}
