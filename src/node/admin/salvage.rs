//! `hasup salvage`: what nodes had committed and the cluster went on without.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_files::DirectoryRole;

use super::{Outcome, refused};
use crate::ha::record::MemberKind;
use crate::node::Shared;
use crate::node::act::chain;
use crate::node::error::HandleError;
use crate::node::handle::{Answer, Done};
use crate::node::names::named;
use crate::node::salvage::{FILES, Salvage, SalvageFiles, SalvageInfo, SalvageRow, SalvageRows};
use crate::peer::{PeerRequest, PeerResponse};
use crate::postgres::PgError;
use crate::postgres::lost::Lost;
use crate::postgres::lost::kept::{self, Summary};
use crate::tls::config::MemberProtocol;

/// The first release that puts rows aside.
const KEEPS: [u32; 3] = [0, 9, 0];
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

fn unread(error: &PgError) -> HandleError {
    refused(format!("What was put aside here cannot be read or deleted: {}", chain(error)))
}

impl Shared {
    /// Returns what all nodes have put aside.
    pub(super) async fn salvage(&self) -> Outcome {
        let state = self.store.state();
        let holds_data = |member: &&std::sync::Arc<_>| -> bool {
            let member: &crate::ha::record::Member = member;
            member.kind == MemberKind::Data && member.id != self.own.me && member.runs(KEEPS)
        };
        let asked = state.members.values().filter(holds_data).map(async |member| {
            let asked = self.network.peers.call(member.id, MemberProtocol::Bulk, PeerRequest::Salvage, ANSWER_LIMIT);
            let why = match asked.await {
                Ok(PeerResponse::Salvage(found)) => match serde_json::from_slice::<Vec<SalvageInfo>>(&found) {
                    Ok(found) => return Ok(found),
                    Err(error) => error.to_string(),
                },
                Ok(other) => other.why_not(),
                Err(error) => named(&state, || chain(&error)),
            };
            Err(format!("{} does not tell what it has put aside: {why}", member.name))
        });
        let (own, others, files) = tokio::join!(self.own_salvage(), join_all(asked), self.files_aside());
        let mut all = Salvage { found: own.map_err(|error| unread(&error))?, ..files };
        for answer in others {
            match answer {
                Ok(found) => all.found.extend(found),
                Err(why) => all.missing.push(why),
            }
        }
        all.found.sort_by(|one, other| (&one.node, &one.id).cmp(&(&other.node, &other.id)));
        Ok(Answer::Salvage(all))
    }

    /// Returns the files that nodes have put aside of mirrored directories, and who does not tell.
    async fn files_aside(&self) -> Salvage {
        let mut all = Salvage::default();
        if self.services.status().is_none_or(|status| status.files.is_empty()) {
            return all;
        }
        let statuses = self.file_statuses().await.unwrap_or_else(|why| {
            all.missing.push(format!("which mirrored files were put aside: {why}"));
            Vec::new()
        });
        for one in statuses {
            if one.aside > 0 {
                let id = format!("{FILES}{}", one.name);
                all.files.push(SalvageFiles { id, node: one.node, path: one.path, count: one.aside });
            } else if let (DirectoryRole::Waiting, Some(why)) = (one.role, one.trouble) {
                all.missing.push(format!("which files of {} were put aside on {}: {why}", one.name, one.node));
            }
        }
        all
    }

    /// Returns what this node has put aside of its database.
    pub(in crate::node) async fn own_salvage(&self) -> Result<Vec<SalvageInfo>, PgError> {
        let node = self.own.name.to_string();
        let list = self.postgres.postgres.beside(move |layout| {
            let rows = kept::list(layout)?.into_iter().map(|aside| info(&node, aside.id, aside.rows));
            let former = kept::former_databases(layout)?.into_iter().map(|(id, path)| {
                let whole = format!("the database from before `hasup rejoin`, as a whole, in {}", path.display());
                SalvageInfo { besides: vec![whole], ..info(&node, id, None) }
            });
            Ok(rows.chain(former).collect())
        });
        list.await
    }

    /// Makes sure that something was put aside under `id`. Returns where it is, if it is a former database.
    async fn find_aside(&self, id: &str) -> Result<Option<PathBuf>, HandleError> {
        let all = self.postgres.postgres.beside(|layout| Ok((kept::list(layout)?, kept::former_databases(layout)?)));
        let (rows, former) = all.await.map_err(|error| unread(&error))?;
        let former = former.into_iter().find(|(name, _)| name == id).map(|(_, path)| path);
        if former.is_none() && !rows.iter().any(|aside| aside.id == id) {
            return Err(refused(format!(
                "{} has put nothing aside under `{id}`. `hasup salvage` lists what there is, and on which node",
                self.own.name
            )));
        }
        Ok(former)
    }

    /// Returns the rows that this node has put aside under `id`.
    pub(super) async fn salvage_rows(&self, id: String) -> Outcome {
        if let Some(path) = self.find_aside(&id).await? {
            return Err(refused(format!(
                "`{id}` is a whole database, in {}: no rows were read from it. `hasup manual failures` shows how to look into it",
                path.display()
            )));
        }
        let (node, name) = (self.own.name.to_string(), id.clone());
        let read = self.postgres.postgres.beside(move |layout| {
            Ok(kept::rows(layout, &name).map(|lost| SalvageRows {
                info: info(&node, name, Some(lost.summary())),
                rows: rows(&lost),
                script: lost.script(&node),
            }))
        });
        match read.await.map_err(|error| unread(&error))? {
            Some(rows) => Ok(Answer::SalvageRows(Box::new(rows))),
            None => Err(refused(format!(
                "Only the log was put aside under `{id}`: no committed rows were read from it. It lies in the folder salvage/{id} of the node's \
                 data directory"
            ))),
        }
    }

    /// Deletes what this node has put aside under `id`.
    pub(super) async fn drop_salvage(&self, id: String) -> Outcome {
        let (former, name) = (self.find_aside(&id).await?, id.clone());
        let dropped = self.postgres.postgres.beside(move |layout| match former {
            Some(pgdata) => kept::drop_former(&pgdata),
            None => kept::drop_rows(layout, &name),
        });
        dropped.await.map_err(|error| unread(&error))?;
        Ok(Done::answer(format!("What {} had put aside under {id} is deleted", self.own.name)))
    }
}

fn info(node: &str, id: String, rows: Option<Summary>) -> SalvageInfo {
    let node = node.to_owned();
    match rows {
        Some(Summary { first, last, transactions, tables, besides, .. }) => {
            SalvageInfo { id, node, first, last, transactions, tables, besides }
        }
        None => SalvageInfo { id, node, ..SalvageInfo::default() },
    }
}

fn rows(lost: &Lost) -> Vec<SalvageRow> {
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
