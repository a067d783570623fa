//! What nodes had committed and the cluster went on without, as an operator is told of it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::postgres::lost::kept::Counted;

/// What the id of files begins with; the name of their directory follows.
pub const FILES: &str = "files-";

/// What nodes had committed and the cluster went on without.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Salvage {
    /// What was put aside, by node, the oldest first.
    pub found: Vec<SalvageInfo>,
    /// The nodes that do not tell, with why.
    pub missing: Vec<String>,
    /// The files that were put aside.
    #[serde(default)]
    pub files: Vec<SalvageFiles>,
}

/// What one node has put aside of one stretch of its log, or as a whole former database.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SalvageInfo {
    /// What it is called on that node.
    pub id: String,
    /// The node's name.
    pub node: String,
    /// When the first of the lost transactions was committed, by the database; absent where only the log is there.
    pub first: Option<String>,
    /// When the last was.
    pub last: Option<String>,
    /// How many transactions there are.
    pub transactions: usize,
    /// What they did to tables.
    pub tables: Vec<Counted>,
    /// What is not among the rows, in plain words.
    pub besides: Vec<String>,
    /// Why the rows are not provably all that was lost. Empty if they are.
    #[serde(default)]
    pub incomplete: Vec<String>,
    /// Whether the WAL was read for rows to its end. If not, an empty `tables` does not mean that there were none.
    #[serde(default)]
    pub is_extracted: bool,
    /// The data directory that `hasup salvage shell` opens, if the whole database is kept.
    #[serde(default)]
    pub database: Option<PathBuf>,
    /// Whether the node waits for disk space, and `hasup salvage drop` would let it go on.
    #[serde(default)]
    pub is_waiting: bool,
}

/// The files that one node has put aside of a mirrored directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SalvageFiles {
    /// What they are called on that node.
    pub id: String,
    /// The node's name.
    pub node: String,
    /// The directory that they were in.
    pub path: PathBuf,
    /// How many there are.
    pub count: u64,
}

/// The rows that one node has put aside.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SalvageRows {
    /// Whose they are.
    #[serde(flatten)]
    pub info: SalvageInfo,
    /// The rows, by transaction.
    pub rows: Vec<SalvageRow>,
    /// Statements for `psql` that write them once more.
    pub script: String,
}

/// A row that was put aside.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SalvageRow {
    /// When it was committed, by the database.
    pub at: String,
    /// The transaction's number.
    pub transaction: u32,
    /// The database.
    pub database: String,
    /// The table, with its schema.
    pub table: String,
    /// `added`, `changed` or `deleted`.
    pub what: String,
    /// The SQL condition that identifies the row; absent where the cluster has changed it since.
    pub key: Option<String>,
    /// Columns and values, as SQL has them; absent for a deleted one.
    pub values: Option<String>,
}
