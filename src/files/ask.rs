//! What the processes on the nodes ask each other, sealed. New variants go to the end. None of them changes a file on the node that is asked.

use hasup_core::codec::{Format, decode_from_stranger, encode_as};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::access::Who;
use super::item::{Sum, Version};
use super::notes::Line;
use super::told::{DirectoryStatus, LeftOut};
use super::tree::{Page, Question};

/// What this release understands of what is sent to copies; 0.7.0 says nothing, which is 0. From 1 on: the
/// setgid bit of a folder, and names in access lists.
pub(crate) const LEVEL: u32 = 1;

/// A question about one directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ask {
    /// Its name.
    pub(crate) directory: String,
    pub(crate) what: What,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum What {
    /// Tell what differs, as the source of this generation or a later one. Where nothing has changed since `known`, wait for a change.
    Compare {
        question: Question,
        generation: u64,
        known: Version,
        wait_ms: u64,
        /// Whether the source was said to have something left to look at: that it has not any more, or has again, is news.
        #[serde(default)]
        is_unsure: Option<bool>,
    },
    /// Tell what differs, whatever the node is: a new active node asks so for what is newer there.
    Newer { question: Question },
    /// Send parts of files.
    Read(Vec<Piece>),
    /// Tell how a file is cut, from this place on.
    Cut {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        hash: [u8; 32],
        from: u64,
    },
    /// Take note of what the asking node has on disk.
    Have(Have),
    /// Tell how the directory is on all nodes.
    Status,
    /// Tell what the source does not mirror.
    LeftOut,
    /// Tell what is on disk here since an earlier release, which did not mirror it, behind this path; and whose these numbers are here.
    Untold {
        #[serde(with = "serde_bytes")]
        after: Vec<u8>,
        numbers: Vec<(Who, u32)>,
    },
    /// Compare the whole directory with the disk, then respond as to `Status`. Since 0.11.0.
    Scan,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    #[serde(with = "serde_bytes")]
    pub(crate) path: Vec<u8>,
    /// Of the whole file: another content is not wanted.
    pub(crate) hash: [u8; 32],
    pub(crate) from: u64,
    pub(crate) length: u32,
}

/// What a copy has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Have {
    /// All changes up to this one…
    pub(crate) position: Version,
    /// …and these, which are new since it said so last.
    pub(crate) also: Vec<Version>,
    pub(crate) status: DirectoryStatus,
    /// Its [`LEVEL`].
    #[serde(default)]
    pub(crate) level: u32,
    /// The sum over all that it has, where it is as the source was when that told of itself last.
    #[serde(default)]
    pub(crate) total: Option<Sum>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Differs {
        /// Of the node that answers.
        line: Line,
        /// Its newest version, from before the page was made.
        newest: Version,
        files: u64,
        bytes: u64,
        total: Sum,
        page: Page,
        /// Small files of the page with their places on it, so that nobody has to ask for them.
        contents: Vec<(u32, Part)>,
        /// How long ago something was noticed there that is not taken in yet.
        #[serde(default)]
        unseen_ms: Option<u64>,
        /// How many entries are not mirrored any more, and stay on copies as they last were.
        #[serde(default)]
        kept: u64,
        /// How many files are gone there, while copies keep them.
        #[serde(default)]
        held: u64,
    },
    /// Each piece, or nothing where the file has another content by now.
    Read(Vec<Option<Part>>),
    Cut(Vec<Chunk>),
    Noted,
    Status(Vec<DirectoryStatus>),
    /// It cannot say: it is no source, or of an older generation.
    NotNow(String),
    LeftOut(LeftOut),
    Untold(Untold),
}

/// What a node has on disk that no other was told of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Untold {
    /// Folders with a setgid bit, in order.
    pub(crate) setgid: Vec<Part>,
    /// Whether there are more behind the last one.
    pub(crate) has_more: bool,
    /// The name of each number, empty where it has none.
    pub(crate) names: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part(#[serde(with = "serde_bytes")] pub(crate) Vec<u8>);

/// A part of a large file, cut by its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) length: u32,
    /// The beginning of its BLAKE3 hash.
    pub(crate) hash: [u8; 16],
}

pub(crate) fn write(value: &impl Serialize) -> Vec<u8> {
    encode_as(Format::Two, value)
}

/// Reads what another node has said; a later release may have said more.
pub(crate) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_from_stranger(bytes).ok().map(|(value, _)| value)
}
