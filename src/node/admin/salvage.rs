//! `hasup salvage`: listing, showing and deleting data that a node had committed but that the cluster continued
//! without.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::error::ApiError;
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_api::salvage::{FILES_ID_PREFIX, SalvageEntryInfo, SalvageFiles, SalvageList, SalvageRow, SalvageRows};
use hasup_base::gate::Gate;
use hasup_base::sys::optional;
use hasup_base::types::NodeId;
use hasup_files::{DirectoryRole, PreservedFiles};
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::salvage::preserved::{self, DataDirDisposition, DataDirLock, SalvageAttemptReport};
use hasup_postgres::salvage::rows::storage::{self, LostRowsSummary};
use hasup_postgres::salvage::rows::{LostRows, export_script};
use hasup_postgres::{PgError, PostgresLayout};
use hasup_services::{DEFAULT_STATE_DIR, RootClient};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::{Cluster, with_member_names};
use crate::database::LocalDatabase;
use crate::database::restored_copy::SwitchJournalFile;
use crate::links::files::MirrorProcessLink;
use crate::recovery::preservation::Preservation;
use crate::recovery::store_repair::list_salvaged_stores;

const PEER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for counting this node's preserved files. It leaves time to respond to a peer.
const PRESERVED_FILES_TIMEOUT: Duration = Duration::from_secs(4);

fn salvage_access_error(error: &PgError) -> ApiError {
    refusal_error(format!("The salvaged data on this node cannot be read or deleted: {}", format_error_chain(error)))
}

/// Lists the salvaged data of all nodes.
pub(super) async fn list_cluster_salvage(
    cluster: &Cluster,
    database: &LocalDatabase,
    root: &RootClient,
    mirror: &MirrorProcessLink,
) -> ApiResult {
    let state = cluster.store.state();
    let holds_database = |member: &&std::sync::Arc<_>| -> bool {
        let member: &hasup_ha::record::Member = member;
        member.capabilities().holds_database && member.id != cluster.local_node.me && member.supports(Gate::Salvage)
    };
    let asked = state.members.values().filter(holds_database).map(async |member| {
        let asked =
            cluster.network.peers.call(member.id, MemberProtocol::Bulk, PeerRequest::Salvage, PEER_RESPONSE_TIMEOUT);
        let response = match asked.await {
            Ok(PeerResponse::Salvage(json)) => serde_json::from_slice(&json).map_err(|error| error.to_string()),
            Ok(other) => Err(other.error_message()),
            Err(error) => Err(with_member_names(&state, || format_error_chain(&error))),
        };
        (member.name.to_string(), response)
    });
    let (own, others) = tokio::join!(list_node_salvage(cluster, database, root, mirror), join_all(asked));

    let mut all = own.map_err(|error| salvage_access_error(&error))?;
    let mut without_files = Vec::new();
    for (node, response) in others {
        match response {
            Ok(PeerSalvage::WithFiles(SalvageList { found, missing, files })) => {
                all.found.extend(found);
                all.missing.extend(missing);
                all.files.extend(files);
                continue;
            }
            Ok(PeerSalvage::WithoutFiles(found)) => all.found.extend(found),
            Err(why) => all.missing.push(format!("{node} did not report its salvaged data: {why}")),
        }
        without_files.push(node);
    }
    add_files_known_to_source(&mut all, &without_files, root, mirror).await;

    all.found.sort_by(|one, other| (&one.node, &one.id).cmp(&(&other.node, &other.id)));
    all.files.sort_by(|one, other| (&one.id, &one.node).cmp(&(&other.id, &other.node)));
    Ok(ApiResponse::Salvage(all))
}

/// The JSON response to [`PeerRequest::Salvage`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum PeerSalvage {
    /// The form that releases before 0.24.0 send and expect.
    WithoutFiles(Vec<SalvageEntryInfo>),
    WithFiles(SalvageList),
}

/// Lists this node's salvaged data for the member `requester`, in the form that its release can read.
pub(super) async fn list_salvage_for_peer(
    requester: NodeId,
    cluster: &Cluster,
    database: &LocalDatabase,
    root: &RootClient,
    mirror: &MirrorProcessLink,
) -> Result<PeerSalvage, PgError> {
    let expects_files =
        cluster.store.state().members.get(&requester).is_some_and(|it| it.supports(Gate::SalvagedFiles));
    if expects_files {
        list_node_salvage(cluster, database, root, mirror).await.map(PeerSalvage::WithFiles)
    } else {
        list_local_salvage(cluster, database).await.map(PeerSalvage::WithoutFiles)
    }
}

/// Lists all salvaged data of this node, including its preserved files.
async fn list_node_salvage(
    cluster: &Cluster,
    database: &LocalDatabase,
    root: &RootClient,
    mirror: &MirrorProcessLink,
) -> Result<SalvageList, PgError> {
    let node = cluster.local_node.name.as_str();
    let (found, files) = tokio::join!(list_local_salvage(cluster, database), list_preserved_files(node, root, mirror));
    Ok(SalvageList { found: found?, ..files })
}

/// Lists the files that this node has preserved, whether or not their directories are still declared.
async fn list_preserved_files(node: &str, root: &RootClient, mirror: &MirrorProcessLink) -> SalvageList {
    let mut all = SalvageList::default();
    let unknown = |why: &str| format!("which mirrored files were preserved for salvage on {node}: {why}");
    let Some(status) = root.status() else {
        // Many nodes never run `hasup root`, which creates this directory.
        if root.has_socket() || optional::exists(Path::new(DEFAULT_STATE_DIR)).unwrap_or(true) {
            all.missing.push(unknown("hasup-root does not run there. `systemctl start hasup-root` starts it"));
        }
        return all;
    };
    if status.files.is_empty() && !status.keeps_only_preserved_files {
        return all;
    }

    let counted = timeout(PRESERVED_FILES_TIMEOUT, mirror.query_preserved_files()).await;
    match counted.unwrap_or_else(|_| Err("the process that mirrors files does not respond".to_owned())) {
        Ok(directories) => {
            for PreservedFiles { name, folder, count } in directories {
                let path = status.files.iter().find(|one| one.name == name).map_or(folder, |one| one.path.clone());
                all.files.push(salvage_files(&name, node, path, count));
            }
        }
        Err(why) => {
            // A `hasup root` before 0.24.0 reports only the declared directories.
            let declared = status.files.into_iter().filter(|one| one.aside > 0);
            all.files.extend(declared.map(|one| salvage_files(&one.name, node, one.path, one.aside)));
            all.missing.push(unknown(&format!("{why}. If this lasts, run `systemctl restart hasup-root` there")));
        }
    }
    all
}

fn salvage_files(name: &str, node: &str, path: PathBuf, count: u64) -> SalvageFiles {
    SalvageFiles { id: format!("{FILES_ID_PREFIX}{name}"), node: node.to_owned(), path, count }
}

/// Adds the preserved files of `nodes`, which did not list them, as far as they have reported them to the source.
async fn add_files_known_to_source(
    all: &mut SalvageList,
    nodes: &[String],
    root: &RootClient,
    mirror: &MirrorProcessLink,
) {
    if nodes.is_empty() || root.status().is_none_or(|status| status.files.is_empty()) {
        return;
    }
    let statuses = mirror.query_mirrored_directory_statuses().await.unwrap_or_else(|why| {
        all.missing.push(format!("which mirrored files were preserved for salvage: {why}"));
        Vec::new()
    });
    for one in statuses.into_iter().filter(|one| nodes.contains(&one.node)) {
        if one.aside > 0 {
            all.files.push(salvage_files(&one.name, &one.node, one.path, one.aside));
        } else if let (DirectoryRole::Waiting, Some(why)) = (one.role, one.trouble) {
            all.missing.push(format!("which files of {} were preserved for salvage on {}: {why}", one.name, one.node));
        }
    }
}

/// Lists this node's salvage entries: preserved rows, former databases and diverged replicated stores.
async fn list_local_salvage(cluster: &Cluster, database: &LocalDatabase) -> Result<Vec<SalvageEntryInfo>, PgError> {
    let node = cluster.local_node.name.to_string();
    let all = database.postgres.run_blocking(move |layout| {
        Ok([list_salvage_entries(layout, &node)?, list_salvaged_stores(&layout.data_dir, &node)?].concat())
    });
    all.await
}

/// Returns this node's salvage entry `id`.
async fn find_salvage_entry(
    cluster: &Cluster,
    database: &LocalDatabase,
    id: &str,
) -> Result<SalvageEntryInfo, ApiError> {
    let all = list_local_salvage(cluster, database).await.map_err(|error| salvage_access_error(&error))?;
    all.into_iter().find(|info| info.id == id).ok_or_else(|| {
            refusal_error(format!(
                "{} has put nothing aside under `{id}`. `hasup salvage` lists what there is, and on which node. If hasup is \
                 stopped on that node, start it; only `hasup salvage shell` and `dump` work without it",
                cluster.local_node.name
            ))
        })
}

/// Returns the rows of this node's salvage entry `id`.
pub(super) async fn read_salvaged_rows(cluster: &Cluster, database: &LocalDatabase, id: String) -> ApiResult {
    let listed = find_salvage_entry(cluster, database, &id).await?;
    let refusal = explain_missing_rows(&listed);
    let (node, name) = (cluster.local_node.name.to_string(), id.clone());
    let read = database.postgres.run_blocking(move |layout| {
        Ok(storage::load_lost_rows(layout, &name)?.map(|lost| SalvageRows {
            info: listed,
            rows: to_salvage_rows(&lost),
            script: export_script::render(&lost, &node),
        }))
    });
    match read.await.map_err(|error| salvage_access_error(&error))? {
        Some(rows) => Ok(ApiResponse::SalvageRows(Box::new(rows))),
        None => Err(refusal_error(refusal)),
    }
}

/// Deletes this node's salvage entry `id`. If the node is waiting for disk space to preserve the entry's database, only
/// that database is given up, and the extracted rows are kept.
pub(super) async fn delete_salvage_entry(cluster: &Cluster, database: &LocalDatabase, id: String) -> ApiResult {
    let (listed, node) = (find_salvage_entry(cluster, database, &id).await?, &cluster.local_node.name);
    // Locking a database that cannot be inspected fails with the reason.
    let lock = match listed.database.as_ref().filter(|pgdata| optional::exists(pgdata).unwrap_or(true)) {
        Some(pgdata) => Some(DataDirLock::acquire(pgdata).await.map_err(|error| salvage_access_error(&error))?),
        None => None,
    };
    let is_waiting = listed.is_waiting;
    let dropped = database.postgres.run_blocking(move |layout| {
        let _lock = lock;
        remove_salvage_files(layout, &listed)
    });
    dropped.await.map_err(|error| salvage_access_error(&error))?;
    Ok(ActionResponse::response(match is_waiting {
        true => format!(
            "{node} gives up its database and becomes a standby. The rows that could be extracted stay under {id}"
        ),
        false => format!("The data that {node} had preserved under {id} is deleted"),
    }))
}

/// Lists the salvage entries in the data directory of the node called `node`.
fn list_salvage_entries(layout: &PostgresLayout, node: &str) -> Result<Vec<SalvageEntryInfo>, PgError> {
    let mut entries: BTreeMap<String, (Option<LostRowsSummary>, Option<SalvageAttemptReport>)> =
        storage::list_salvage_entries(layout)?.into_iter().map(|aside| (aside.id, (aside.rows, None))).collect();
    for (id, report) in SalvageAttemptReport::list(layout)? {
        entries.entry(id).or_default().1 = Some(report);
    }
    let entries = entries.into_iter().map(|(id, (rows, report))| build_salvage_info(layout, node, id, rows, report));
    let former = storage::former_databases(layout)?.into_iter().map(|(id, path)| SalvageEntryInfo {
        besides: vec![format!("the database from before `hasup rejoin`, as a whole, in {}", path.display())],
        database: Some(path),
        ..build_salvage_info(layout, node, id, None, None)
    });
    Ok(entries.chain(former).collect())
}

fn build_salvage_info(
    layout: &PostgresLayout,
    node: &str,
    id: String,
    rows: Option<LostRowsSummary>,
    report: Option<SalvageAttemptReport>,
) -> SalvageEntryInfo {
    let mut info =
        SalvageEntryInfo { id, node: node.to_owned(), is_extracted: rows.is_some(), ..SalvageEntryInfo::default() };
    if let Some(LostRowsSummary { first, last, transactions, tables, besides, incomplete, .. }) = rows {
        info = SalvageEntryInfo { first, last, transactions, tables, besides, incomplete, ..info };
    }
    let mut loss = None;
    if let Some(report) = report {
        info.database = report.pgdata(layout, &info.id);
        info.is_waiting = report.database == DataDirDisposition::Waiting;
        let is_damaged = report.has_rows && !info.is_extracted;
        match report.failure.or_else(|| is_damaged.then(|| "their file cannot be read".to_owned())) {
            Some(failure) => info.incomplete.push(format!("any rows that could not be extracted: {failure}")),
            None => info.is_extracted = true,
        }
        if let DataDirDisposition::GivenUp(because) = report.database {
            loss = Some(format!("the database, which is lost: {because}"));
        }
    }
    // Earlier releases show only this field.
    let unnamed: Vec<_> = info.incomplete.iter().filter(|reason| !info.besides.contains(reason)).cloned().collect();
    info.besides.extend(unnamed.into_iter().chain(loss));
    info
}

/// Explains why a salvage entry has no rows to show.
fn explain_missing_rows(info: &SalvageEntryInfo) -> String {
    let id = &info.id;
    let why = match info.incomplete.is_empty() {
        true => String::new(),
        false => format!(" It lacks {}.", info.incomplete.join("; ")),
    };
    match &info.database {
        Some(path) => format!(
            "`{id}` is a whole database, in {}, with no extracted rows.{why} `hasup salvage shell {id}` opens it, and \
             `hasup salvage dump {id}` dumps it",
            path.display()
        ),
        None if info.is_extracted => format!("The WAL under `{id}` contains no committed rows"),
        None => format!(
            "No rows were extracted under `{id}`.{why} Only WAL is kept, in salvage/{id} of the node's data directory"
        ),
    }
}

/// Deletes the salvage entry `listed`, or gives up its database if the node is waiting for disk space. The caller holds
/// the database's lock.
fn remove_salvage_files(layout: &PostgresLayout, listed: &SalvageEntryInfo) -> Result<(), PgError> {
    let id = &listed.id;
    if let Some(pgdata) = listed.database.as_ref().filter(|_| id.starts_with(storage::FORMER_PGDATA_PREFIX)) {
        return storage::drop_former_database(pgdata);
    }
    if Preservation::is_salvage_entry_in_use(layout, id)?
        || SwitchJournalFile::is_salvage_entry_in_use(layout, id)?
        || preserved::find_preserved_pgdata(layout, id)? != listed.database
    {
        return Err(PgError::Refused("hasup is still saving it. Nothing was deleted. Try again later".to_owned()));
    }
    if listed.is_waiting {
        return preserved::set_disposition(
            layout,
            id,
            DataDirDisposition::GivenUp("an operator gave it up".to_owned()),
        );
    }
    // The report goes last, so that an interrupted deletion is still listed and can be repeated.
    preserved::remove_database(layout, id)?;
    storage::drop_salvage_entry(layout, id)
}

fn to_salvage_rows(lost: &LostRows) -> Vec<SalvageRow> {
    let mut rows = Vec::new();
    for table in &lost.tables {
        let row = |transaction: u32, what: &str| SalvageRow {
            at: lost.transactions.get(&transaction).cloned().unwrap_or_default(),
            transaction,
            database: table.database.clone(),
            table: table.name.clone(),
            what: what.to_owned(),
            ..SalvageRow::default()
        };
        rows.extend(table.written_rows().map(|(written, is_changed)| SalvageRow {
            key: Some(written.key.clone()),
            values: Some(format!("({}) = ({})", table.columns.join(", "), written.values)),
            ..row(written.transaction, if is_changed { "changed" } else { "added" })
        }));
        let deleted = table.removed.iter().filter(|removed| !removed.is_replaced);
        rows.extend(
            deleted.map(|removed| SalvageRow { key: removed.key.clone(), ..row(removed.transaction, "deleted") }),
        );
    }
    rows.sort_by(|one, other| (&one.at, one.transaction).cmp(&(&other.at, other.transaction)));
    rows
}
