//! The optional features of a test cluster, and the schedule steps that exercise them.

use std::fmt;

use crate::kinds::ScheduleStepKind;

/// A feature that a run enables and checks. Services, a virtual IP address and mirrored files are part of every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Backups to a directory that all hosts share.
    Backups,
    /// The connection pool, with a writer on each host.
    Pool,
    /// A webhook that receives notifications.
    Notifications,
    /// A `reject` rule, with a client that keeps trying to log in.
    AccessRules,
    /// An unsupervised program that appends to a mirrored file on each new active node.
    FileEdits,
}

impl Feature {
    pub const ALL: [Self; 5] = [Self::Backups, Self::Pool, Self::Notifications, Self::AccessRules, Self::FileEdits];

    /// Returns the feature's word in the statement `features`.
    #[must_use]
    pub fn keyword(self) -> &'static str {
        match self {
            Self::Backups => "backups",
            Self::Pool => "pool",
            Self::Notifications => "notifications",
            Self::AccessRules => "access-rules",
            Self::FileEdits => "file-edits",
        }
    }

    pub(crate) fn from_keyword(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|feature| feature.keyword() == word)
    }
}

/// An operator's command that runs in the background while the schedule continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Switchover,
    /// A rolling restart of PostgreSQL.
    Restart,
    Rebuild,
    RotateCa,
    RotateSecret,
    Backup,
    /// A test restore.
    Verify,
    /// A system update under the update lock.
    Update,
    /// An in-place restore of the moment at which the database's clients were suspended for it.
    Restore,
    /// A major upgrade of PostgreSQL, which is finished after a while.
    MajorUpgrade,
    /// A major upgrade of PostgreSQL that is rolled back after a while. The database's clients are suspended meanwhile.
    RollBack,
}

impl Operation {
    pub const ALL: [Self; 11] = [
        Self::Switchover,
        Self::Restart,
        Self::Rebuild,
        Self::RotateCa,
        Self::RotateSecret,
        Self::Backup,
        Self::Verify,
        Self::Update,
        Self::Restore,
        Self::MajorUpgrade,
        Self::RollBack,
    ];

    /// Returns the operation's word in an `order` step.
    #[must_use]
    pub fn keyword(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Restart => "restart",
            Self::Rebuild => "rebuild",
            Self::RotateCa => "rotate-ca",
            Self::RotateSecret => "rotate-secret",
            Self::Backup => "backup",
            Self::Verify => "verify",
            Self::Update => "update",
            Self::Restore => "restore",
            Self::MajorUpgrade => "major-upgrade",
            Self::RollBack => "roll-back",
        }
    }

    pub(crate) fn from_keyword(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|operation| operation.keyword() == word)
    }

    /// Returns whether the operation replaces the CA.
    #[must_use]
    pub fn is_rotation(self) -> bool {
        matches!(self, Self::RotateCa | Self::RotateSecret)
    }

    /// Returns whether the operation needs a second major version of PostgreSQL.
    #[must_use]
    pub fn is_major_upgrade(self) -> bool {
        matches!(self, Self::MajorUpgrade | Self::RollBack)
    }

    /// Returns whether the operation undoes writes, so that the database's clients are suspended for it.
    #[must_use]
    pub fn suspends_clients(self) -> bool {
        matches!(self, Self::Restore | Self::RollBack)
    }
}

/// The kind of object that the backup target loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostObject {
    /// An archived WAL segment.
    Wal,
    /// A file of a base backup.
    Backup,
}

/// A schedule step that needs the observers and checkers of a run with features.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeatureStep {
    /// Starts an operator's command, and does not wait for it.
    Order(Operation),
    /// Sends SIGINT to the commands that are still running.
    Interrupt,
    /// Waits until the commands that are still running have exited.
    Await,
    /// Loses the machine with all its data, and joins a new one in its place.
    Replace,
    /// Takes a snapshot of every machine.
    Snapshot,
    /// Puts every machine back to its snapshot.
    Revert,
    /// Blocks all writes to the backup target.
    TargetHang,
    /// Fills the backup target.
    TargetFull,
    /// Deletes an object from the backup target.
    TargetLose(LostObject),
    /// Ends a hang of the backup target, and frees its space.
    TargetRepair,
}

impl FeatureStep {
    /// Returns the step's kind, without its parameters.
    #[must_use]
    pub fn kind(self) -> ScheduleStepKind {
        match self {
            Self::Order(_) => ScheduleStepKind::Order,
            Self::Interrupt => ScheduleStepKind::Interrupt,
            Self::Await => ScheduleStepKind::Await,
            Self::Replace => ScheduleStepKind::Replace,
            Self::Snapshot => ScheduleStepKind::Snapshot,
            Self::Revert => ScheduleStepKind::Revert,
            Self::TargetHang => ScheduleStepKind::TargetHang,
            Self::TargetFull => ScheduleStepKind::TargetFull,
            Self::TargetLose(_) => ScheduleStepKind::TargetLose,
            Self::TargetRepair => ScheduleStepKind::TargetRepair,
        }
    }

    /// Returns whether the step applies once to the whole cluster, and so takes no host.
    #[must_use]
    pub fn is_cluster_wide(self) -> bool {
        !matches!(self, Self::Order(_) | Self::Replace)
    }

    /// Returns whether the step needs [`Feature::Backups`], which it then implies.
    #[must_use]
    pub fn needs_backups(self) -> bool {
        match self {
            Self::Order(operation) => matches!(operation, Operation::Backup | Operation::Verify | Operation::Restore),
            Self::TargetHang | Self::TargetFull | Self::TargetLose(_) | Self::TargetRepair => true,
            Self::Interrupt | Self::Await | Self::Replace | Self::Snapshot | Self::Revert => false,
        }
    }
}

impl fmt::Display for FeatureStep {
    /// Formats the step's keyword and argument.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind();
        match self {
            Self::Order(operation) => write!(f, "{kind} {}", operation.keyword()),
            Self::TargetLose(LostObject::Wal) => write!(f, "{kind} wal"),
            Self::TargetLose(LostObject::Backup) => write!(f, "{kind} backup"),
            Self::Interrupt
            | Self::Await
            | Self::Replace
            | Self::Snapshot
            | Self::Revert
            | Self::TargetHang
            | Self::TargetFull
            | Self::TargetRepair => write!(f, "{kind}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Schedule;

    fn parse(text: &str) -> Option<Schedule> {
        Schedule::parse(&format!("{text}\nend 9s"), &["n1", "n2", "n3"]).ok()
    }

    #[test]
    fn step_on_the_backup_target_implies_backups() {
        let schedule = parse("features pool\nat 1s target lose wal").unwrap();
        assert_eq!(schedule.to_string(), "features backups pool\nat 1000ms target lose wal\nend 9000ms\n");
        assert!(parse("at 1s order restart n1").is_some_and(|it| it.uses_features() && it.features.is_empty()));
        assert!(!parse("at 1s restart n1").unwrap().uses_features());
    }

    #[test]
    fn invalid_statements_are_rejected() {
        let invalid = ["features", "features tea", "at 1s order tea n1", "at 1s order backup", "at 1s snapshot n1"];
        let without_database = ["no-postgres\nfeatures pool", "no-postgres\nat 1s snapshot"];
        for text in invalid.into_iter().chain(without_database) {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
