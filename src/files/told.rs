//! What `hasup root` and the process that mirrors say to each other: a line of JSON each.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use hasup_core::role::{Standing, Taken};
use hasup_core::types::NodeName;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

/// Said where a node has no directory of a name: then it has no file of it that others lack.
pub const NOT_DECLARED: &str = "no such directory is declared there";

/// A directory that is the same on all nodes, as root has declared it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// Its name, unique on the machine.
    pub name: String,
    /// Where it is, on every node.
    pub path: PathBuf,
    /// Patterns of what is left out, as in `.gitignore`.
    pub exclude: Vec<String>,
    /// The most that a copy receives in a second; all that it can where absent.
    pub bytes_per_second: Option<u64>,
    /// Whether what root owns is mirrored, too.
    pub owned_by_root: bool,
}

/// All that the process is told; the newest line counts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Line", into = "Line")]
pub struct Told {
    /// Which cluster the node is in.
    pub cluster: String,
    /// Another word each time that the node has left a history of its own behind; empty where it never has.
    pub parted: String,
    /// The directories.
    pub directories: Vec<Directory>,
    /// What the node is: as the active one it is the source, and holds copies else.
    pub standing: Standing,
    /// The number under which the active node took its role.
    pub taken: Taken,
    /// Whether the active node before this one is well and was in order.
    pub in_order: bool,
    /// The active node, where that is known.
    pub source: Option<NodeName>,
    /// The other nodes that hold copies.
    pub others: Vec<NodeName>,
}

impl Told {
    /// Returns what makes a directory's work another one. Who is about to hand its role over goes on as the source.
    pub(crate) fn work(&self) -> Work {
        match self.standing {
            Standing::Active | Standing::Leaving => Work::Source { taken: self.taken, in_order: self.in_order },
            Standing::Standby => Work::Copy { of: self.source.clone(), taken: self.taken },
            // what others have is not known to who writes alone, and they want none of it
            Standing::Unknown | Standing::Ending | Standing::Alone => Work::None,
        }
    }

    /// Returns the node that this one copies from.
    pub(crate) fn copies_from(&self) -> Option<&NodeName> {
        self.source.as_ref().filter(|_| self.standing == Standing::Standby)
    }
}

/// What a node does with its directories. By these names since 0.6.0, in lines between processes of neighbouring releases.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum Work {
    /// Nothing: nobody has said what the node is, or its role is just ending.
    #[default]
    #[serde(rename = "Unknown")]
    None,
    /// The others copy from it.
    #[serde(rename = "Active")]
    Source {
        #[serde(rename = "generation")]
        taken: Taken,
        in_order: bool,
    },
    /// It copies.
    Copy {
        of: Option<NodeName>,
        #[serde(rename = "generation")]
        taken: Taken,
    },
}

/// [`Told`] as a line.
#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(default)]
    cluster: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    parted: String,
    directories: Vec<Directory>,
    standing: Work,
    others: Vec<NodeName>,
    /// Whether the active node is about to hand its role over, and waits until a majority has its files.
    #[serde(default)]
    leaves: bool,
    /// Whether the source of this copy got its role by a switchover. Since 0.11.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    after_switchover: bool,
}

impl From<Told> for Line {
    fn from(told: Told) -> Self {
        let (standing, leaves) = (told.work(), told.standing == Standing::Leaving);
        let after_switchover = told.in_order && told.standing == Standing::Standby;
        let Told { cluster, parted, directories, others, .. } = told;
        Self { cluster, parted, directories, standing, others, leaves, after_switchover }
    }
}

impl From<Line> for Told {
    fn from(line: Line) -> Self {
        let (standing, taken, in_order, source) = match line.standing {
            Work::None => (Standing::Unknown, Taken::default(), false, None),
            Work::Source { taken, in_order } => {
                (if line.leaves { Standing::Leaving } else { Standing::Active }, taken, in_order, None)
            }
            Work::Copy { of, taken } => (Standing::Standby, taken, line.after_switchover, of),
        };
        let Line { cluster, parted, directories, others, .. } = line;
        Self { cluster, parted, directories, standing, taken, in_order, source, others }
    }
}

/// What the process says.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// The directories of this node.
    pub directories: Vec<DirectoryStatus>,
    /// The role for which this node has all that was confirmed.
    pub settled: Option<Taken>,
    /// Whether the node leaves its role, and still waits until a majority has its files.
    #[serde(default)]
    pub is_unsent: bool,
    /// Whether the node leaves its role, and no longer waits for its files. Since 0.11.0.
    #[serde(default)]
    pub may_leave: bool,
}

/// What a node does with a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DirectoryRole {
    /// It waits to be told.
    #[default]
    Waiting,
    /// It is the source, and fetches first what is newer elsewhere.
    Settling,
    /// The others copy from it.
    Source,
    /// It copies.
    Copy,
}

/// A directory on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct DirectoryStatus {
    /// Its name.
    pub name: String,
    /// Where it is.
    pub path: PathBuf,
    /// The node, where several are told of.
    #[serde(default)]
    pub node: String,
    /// What the node does with it.
    pub role: DirectoryRole,
    /// How many files it has.
    pub files: u64,
    /// How many bytes those have.
    pub bytes: u64,
    /// Whether it is the same as the source, by a hash of the whole.
    pub equal: bool,
    /// For how long it has been different.
    pub lag_ms: u64,
    /// How many files it still has to fetch.
    pub missing_files: u64,
    /// How many bytes those have.
    pub missing_bytes: u64,
    /// What it has received since its process started.
    pub received_bytes: u64,
    /// How many files of its own it has put aside.
    pub aside: u64,
    /// How many files were deleted here and are kept on the copies until somebody agrees.
    pub held: u64,
    /// Counts the changes that were taken over here.
    #[serde(default)]
    pub changes: u64,
    /// What is wrong.
    #[serde(default)]
    pub trouble: Option<String>,
    /// Whether the copy has no contact with the source. `lag_ms` then counts from when it was last known to be equal.
    #[serde(default)]
    pub unknown: bool,
    /// How many held deletions were undone here because another node became the source.
    #[serde(default)]
    pub restored: u64,
    /// When the last comparison of all entries with this node's disk ended, in milliseconds since 1970.
    #[serde(default)]
    pub compared_at_ms: Option<u64>,
}

/// JSON omits fields that are `None`. The binary format between nodes is positional, so it cannot.
impl Serialize for DirectoryStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_positional = !serializer.is_human_readable();
        macro_rules! fields {
            ($($field:ident $(if $is_present:expr)?),*) => {{
                // fails to compile if a field is missing from the list
                let Self { $($field),* } = self;
                let mut fields = serializer.serialize_struct("DirectoryStatus", [$(stringify!($field)),*].len())?;
                $(if true $(&& ($is_present || is_positional))? {
                    fields.serialize_field(stringify!($field), $field)?;
                })*
                fields.end()
            }};
        }
        fields!(
            name, path, node, role, files, bytes, equal, lag_ms, missing_files, missing_bytes, received_bytes, aside,
            held, changes, trouble if self.trouble.is_some(), unknown, restored,
            compared_at_ms if self.compared_at_ms.is_some()
        )
    }
}

/// A path in JSON: a string, or an array of its bytes if it is not UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a path: a string, or an array of bytes")]
pub enum JsonPath {
    /// A path that is valid UTF-8.
    Text(String),
    /// Any other path.
    Bytes(Vec<u8>),
}

impl From<PathBuf> for JsonPath {
    fn from(path: PathBuf) -> Self {
        path.into_os_string().into_string().map_or_else(|path| Self::Bytes(path.as_bytes().to_vec()), Self::Text)
    }
}

impl From<JsonPath> for PathBuf {
    fn from(path: JsonPath) -> Self {
        match path {
            JsonPath::Text(text) => text.into(),
            JsonPath::Bytes(bytes) => OsString::from_vec(bytes).into(),
        }
    }
}

/// What a person or a program on the machine asks the process, by way of the daemon. What says so has to come from root itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wish {
    /// Have this connection carry what is asked of other nodes: it is the daemon's.
    Carry,
    /// Tell of the directories on all nodes.
    Status,
    /// Answer once a majority has this on disk.
    Wait {
        /// The full path of a file or a folder.
        path: JsonPath,
        /// How long to wait.
        within_ms: u64,
    },
    /// Delete on the copies what was deleted here; for root alone.
    Accept {
        /// The name of the directory.
        name: String,
    },
    /// Tell what the active node does not mirror of its directories.
    LeftOut,
    /// Tell which files of a directory were put aside here; for root alone.
    Aside {
        /// The name of the directory.
        name: String,
        /// Whether they are to be deleted.
        drops: bool,
    },
    /// Have the source compare all directories with its disk, then respond as to `Status`. Since 0.11.0.
    Scan,
}

/// What it answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Granted {
    /// To `Carry`.
    Carried,
    /// To `Status` and `Scan`.
    Status(Vec<DirectoryStatus>),
    /// To `Wait`.
    Safe(Safe),
    /// To `Wait`: it does not exist, or is not mirrored. The text says which.
    NotThere(String),
    /// To `Wait`: nobody knows whether a majority has it. The text says why.
    NotSafe(String),
    /// To `Accept`: how many files are deleted now.
    Accepted(u64),
    /// To `LeftOut`.
    LeftOut(Vec<LeftOut>),
    /// To `Aside`.
    Aside(Aside),
}

/// The files that a node has put aside of one directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Aside {
    /// Where they are.
    pub folder: PathBuf,
    /// How many there are.
    pub count: u64,
    /// The first of them, below `folder`: the time at which each was put aside, then its path in the directory.
    pub paths: Vec<String>,
}

/// What the active node has in a directory and does not mirror. A folder that is left out counts as the files in it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeftOut {
    /// The name of the directory.
    pub name: String,
    /// The active node.
    #[serde(default)]
    pub node: String,
    /// How many files `exclude` names.
    pub excluded: u64,
    /// How many files belong to root.
    pub owned_by_root: u64,
    /// How many devices, pipes and sockets there are.
    pub special: u64,
    /// Whether there are more of them: not all were counted.
    pub at_least: bool,
    /// The first of them.
    pub paths: Vec<LeftOutPath>,
    /// How many are not among `paths`.
    pub unlisted: u64,
}

/// An entry that is not mirrored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOutPath {
    /// The full path; that of a folder ends with a slash, and nothing in it is mirrored.
    pub path: String,
    /// Why.
    pub why: WhyLeftOut,
}

/// Why something is not mirrored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WhyLeftOut {
    /// `exclude` names it.
    Excluded,
    /// It belongs to root.
    OwnedByRoot,
    /// It is a device, a pipe or a socket.
    Special,
}

/// Something is on disk on a majority of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safe {
    /// The path, with bytes that are not UTF-8 replaced.
    pub path: PathBuf,
    /// The other nodes that have it.
    pub nodes: Vec<String>,
    /// How long that took.
    pub waited_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_survives_both_formats_with_and_without_a_trouble() {
        for trouble in [None, Some("full".to_owned())] {
            let status = DirectoryStatus { trouble, unknown: true, compared_at_ms: Some(7), ..Default::default() };
            assert_eq!(crate::ask::read(&crate::ask::write(&status)), Some(status.clone()));
            let json = serde_json::to_value(&status).unwrap();
            assert_eq!(json.get("trouble").is_some(), status.trouble.is_some());
            assert_eq!(serde_json::from_value::<DirectoryStatus>(json).unwrap(), status);
        }
    }

    #[test]
    fn processes_of_the_releases_before_read_the_same_lines() {
        for (line, standing) in [
            (r#"{"cluster":"c","directories":[],"standing":"Unknown","others":[],"leaves":false}"#, Standing::Unknown),
            (
                r#"{"cluster":"c","directories":[],"standing":{"Active":{"generation":7,"in_order":true}},"others":["n2"],"leaves":true}"#,
                Standing::Leaving,
            ),
            (
                r#"{"cluster":"c","directories":[],"standing":{"Copy":{"of":"n1","generation":7}},"others":["n1"],"leaves":false}"#,
                Standing::Standby,
            ),
        ] {
            let told: Told = serde_json::from_str(line).unwrap();
            assert_eq!(told.standing, standing);
            assert_eq!(serde_json::to_string(&told).unwrap(), line);
        }
    }
}
