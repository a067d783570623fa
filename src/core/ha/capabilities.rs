//! What a member is meant for. [`readiness`](crate::readiness) says whether it can do that now.
//!
//! This is the only place that interprets a [`MemberKind`]. Other code asks for the capability that it depends on, so
//! a new kind of member gets no role by accident.

use crate::record::MemberKind;

/// The jobs that a member is meant for, derived from its stored kind and marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// The member holds a copy that the cluster relies on: of the database, if there is one, and of mirrored directories.
    pub holds_data: bool,
    /// The member runs PostgreSQL, if the cluster has a database.
    pub holds_database: bool,
    /// The member may be a Raft voter and grant leases.
    pub votes: bool,
    /// The member may be a synchronous standby.
    pub confirms_commits: bool,
    /// The member may get the active role.
    pub may_become_active: bool,
    /// The member answers read-only queries.
    pub serves_reads: bool,
}

impl Capabilities {
    /// Returns the capabilities of a member of `kind`, which may have the mark `nofailover`.
    pub fn of(kind: MemberKind, nofailover: bool) -> Self {
        match kind {
            MemberKind::Data => Self {
                holds_data: true,
                holds_database: true,
                votes: true,
                confirms_commits: true,
                may_become_active: !nofailover,
                serves_reads: true,
            },
            MemberKind::Witness => Self {
                holds_data: false,
                holds_database: false,
                votes: true,
                confirms_commits: false,
                may_become_active: false,
                serves_reads: false,
            },
            MemberKind::Replica | MemberKind::DelayedReplica => Self {
                holds_data: false,
                holds_database: true,
                votes: false,
                confirms_commits: false,
                may_become_active: false,
                serves_reads: kind == MemberKind::Replica,
            },
        }
    }

    /// Returns whether the member has a database on which nothing else in the cluster relies (L37).
    pub fn is_replica(self) -> bool {
        self.holds_database && !self.holds_data
    }

    /// Returns whether the member is a replica that keeps old data on purpose.
    pub fn is_delayed(self) -> bool {
        self.is_replica() && !self.serves_reads
    }

    /// Returns the capabilities of a member of `kind` that has no marks.
    pub fn unmarked(kind: MemberKind) -> Self {
        Self::of(kind, false)
    }
}
