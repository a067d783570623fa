//! What `hasup root` and the process that mirrors say to each other: a line of JSON each.

use std::path::PathBuf;

use hasup_core::role::{Standing, Taken};
use hasup_core::types::NodeName;
use serde::{Deserialize, Serialize};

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
}

impl From<Told> for Line {
    fn from(told: Told) -> Self {
        let (standing, leaves) = (told.work(), told.standing == Standing::Leaving);
        let Told { cluster, parted, directories, others, .. } = told;
        Self { cluster, parted, directories, standing, others, leaves }
    }
}

impl From<Line> for Told {
    fn from(line: Line) -> Self {
        let (standing, taken, in_order, source) = match line.standing {
            Work::None => (Standing::Unknown, Taken::default(), false, None),
            Work::Source { taken, in_order } => {
                (if line.leaves { Standing::Leaving } else { Standing::Active }, taken, in_order, None)
            }
            Work::Copy { of, taken } => (Standing::Standby, taken, false, of),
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
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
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
        path: PathBuf,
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
}

/// What it answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Granted {
    /// To `Carry`.
    Carried,
    /// To `Status`.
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
    /// What it is.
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
