//! The model of the WAL as a chain of stretches, each written by one primary.
//!
//! A promotion starts an *instance*: a timeline as created by one node. A WAL is the list of the instances that it
//! passes through, each with the LSN at which it leaves that instance. A commit is identified by (instance, LSN). The
//! model can therefore distinguish two WALs that different nodes wrote under the same timeline number, which PostgreSQL
//! cannot.

use hasup_base::types::{Lsn, Timeline, WalPosition};

use crate::rng::Time;

/// One simulated primary's period of writing, from a promotion, the start of minority writes or a conversion.
#[derive(Debug, Clone)]
pub struct PrimaryInstance {
    /// The timeline number. A correct cluster never uses one twice (I7).
    pub timeline: u32,
    /// The index of the cluster epoch in which the node was promoted.
    pub cluster_epoch: usize,
    /// The generation under which the node was promoted.
    pub generation: u64,
    /// The node that was promoted.
    pub node: usize,
    /// The start time, if this instance holds minority writes on the timeline of a resigned role (L28).
    pub minority_since: Option<Time>,
    /// The WAL that the instance started from.
    pub start: Wal,
    /// The highest LSN of this instance that was acknowledged to a client.
    pub acknowledged: u64,
}

impl PrimaryInstance {
    /// Returns whether a client's commit was acknowledged. The first WAL record after a promotion is none.
    pub fn has_commits(&self) -> bool {
        self.acknowledged > self.start.end() + 1
    }
}

/// The simulated WAL on one disk, as a list of the primary instances that wrote it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wal {
    /// Each instance and the LSN at which the WAL leaves it, oldest first.
    pub stretches: Vec<(usize, u64)>,
}

impl Wal {
    /// Returns the LSN at which the WAL ends.
    pub fn end(&self) -> u64 {
        self.stretches.last().map_or(0, |(_, end)| *end)
    }

    /// Returns the instance that wrote the last WAL record.
    pub fn last(&self) -> Option<usize> {
        self.stretches.last().map(|(instance, _)| *instance)
    }

    /// Returns whether this WAL contains everything that `instance` wrote up to `lsn`.
    pub fn holds(&self, instance: usize, lsn: u64) -> bool {
        self.stretches.iter().any(|(of, end)| *of == instance && *end >= lsn)
    }

    /// Returns this WAL truncated at the LSN `upto`.
    pub fn prefix(&self, upto: u64) -> Self {
        let mut stretches = Vec::with_capacity(self.stretches.len());
        let mut from = 0;
        for (instance, end) in &self.stretches {
            if from >= upto && !stretches.is_empty() {
                break;
            }
            stretches.push((*instance, (*end).min(upto)));
            from = *end;
        }
        Self { stretches }
    }

    /// Returns whether this WAL is a prefix of `other`.
    pub fn is_prefix_of(&self, other: &Self) -> bool {
        self.end() <= other.end() && other.prefix(self.end()) == *self
    }

    /// Returns the LSN up to which this WAL equals `other`.
    pub fn fork_from(&self, other: &Self) -> u64 {
        let common = self.stretches.iter().zip(&other.stretches).take_while(|(own, theirs)| own.0 == theirs.0);
        common.last().map_or(0, |(own, theirs)| own.1.min(theirs.1))
    }

    /// Returns the system identifier of the database, or `None` if there is none. It is the index of the instance that
    /// has created the database on timeline 1, with `initdb` or `pg_upgrade`.
    pub fn system_identifier(&self, instances: &[PrimaryInstance]) -> Option<u64> {
        let is_origin = |of: &usize| instances[*of].timeline == 1 && instances[*of].minority_since.is_none();
        self.stretches.iter().map(|(of, _)| *of).rfind(is_origin).map(|of| of as u64)
    }

    /// Returns the end of this WAL as PostgreSQL reports it: a timeline and an LSN.
    pub fn position(&self, instances: &[PrimaryInstance]) -> WalPosition {
        let timeline = self.last().map_or(0, |instance| instances[instance].timeline);
        WalPosition { timeline: Timeline(timeline), lsn: Lsn(self.end()) }
    }
}
