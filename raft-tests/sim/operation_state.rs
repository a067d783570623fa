//! The state of the operators' operations in the simulator: their replicated records, and each machine's part.

use std::collections::BTreeMap;
use std::ops::Range;

use hasup_base::types::{DataIncarnation, NodeId};
use hasup_ha::operations::ca_rotation::CaRotation;
use hasup_ha::operations::in_place::{InPlaceRestore, RestoreSurvivor};
use hasup_ha::operations::major_upgrade::{MajorUpgrade, SwitchAction};
use hasup_ha::operations::restart::RollingRestart;
use hasup_ha::operations::secret_rotation::RotatedSecret;
use hasup_ha::operations::update::UpdateRecord;
use hasup_ha::record::{Assignment, OperatorGoals, SwitchoverGoal};
use hasup_ha::switchover::warm_up::CheckpointRound;

use crate::rng::Time;
use crate::wal::Wal;

/// The kinds of operation that an operator orders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationKind {
    Switchover,
    RollingRestart,
    Rebuild,
    Removal,
    /// A reboot under the update lock.
    Update,
    InPlaceRestore,
    CaRotation,
    SecretRotation,
    MajorUpgrade,
    CancelUpgrade,
    FinishUpgrade,
    RollBack,
}

impl OperationKind {
    /// The kinds that are played in pairs. The major upgrade has its own schedules.
    pub const ALL: [Self; 8] = [
        Self::Switchover,
        Self::RollingRestart,
        Self::Rebuild,
        Self::Removal,
        Self::Update,
        Self::InPlaceRestore,
        Self::CaRotation,
        Self::SecretRotation,
    ];
}

/// The named records of the modelled store. The plan of a restore is the WAL of the restored database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationRecords {
    pub restart: Option<RollingRestart>,
    pub updates: UpdateRecord,
    pub restore: Option<InPlaceRestore<Wal>>,
    pub upgrade: Option<MajorUpgrade>,
    /// The system identifier of the cluster's database.
    pub system_identifier: u64,
    pub ca_rotation: Option<CaRotation>,
    /// The names of the trusted CAs, the signing one first. Empty for the first CA alone.
    pub trusted: Vec<String>,
    pub secret: Option<RotatedSecret>,
}

impl OperationRecords {
    /// Returns the id of the latest committed switch to prepared data, or 0.
    pub fn latest_switch(&self) -> u64 {
        let restore = self.restore.as_ref().map_or(0, |restore| restore.committed);
        restore.max(self.upgrade.as_ref().map_or(0, |upgrade| upgrade.switch().id))
    }

    /// Returns the lowest id that a new restore, upgrade or roll-back may have.
    pub fn next_switch_id(&self) -> u64 {
        let restore = self.restore.as_ref().map_or(1, |restore| restore.id + 1);
        restore.max(self.upgrade.as_ref().map_or(1, MajorUpgrade::next_id))
    }

    /// Returns whether `assignment` names data that a committed switch has replaced.
    pub fn replaces(&self, assignment: &Assignment) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.replaces(assignment))
            || self.upgrade.as_ref().is_some_and(|upgrade| upgrade.switch().replaces(assignment))
    }

    /// Returns the switches whose writes the latest one undoes. The range ends with the id of the latest one.
    pub fn undone_switches(&self) -> Range<u64> {
        let latest = self.latest_switch();
        match self.upgrade.as_ref().filter(|upgrade| upgrade.switch().id == latest) {
            Some(upgrade) => upgrade.id..latest,
            None => 0..latest,
        }
    }

    /// Returns the records with which a recovery starts its epoch, on a node that has completed the switch `completed`.
    pub fn after_recovery(&self, completed: u64) -> Self {
        let survivor = RestoreSurvivor { completed, switches_to: None };
        let (upgrade, system_identifier) = self.upgrade.as_ref().map(|it| it.after_recovery(completed)).unzip();
        Self {
            restore: self.restore.clone().map(|restore| restore.after_recovery(survivor)),
            upgrade,
            system_identifier: system_identifier.flatten().unwrap_or(self.system_identifier),
            ..Self::default()
        }
    }

    /// Returns the names of the trusted CAs, the signing one first.
    pub fn trusted_cas(&self) -> Vec<String> {
        if self.trusted.is_empty() { vec![String::new()] } else { self.trusted.clone() }
    }
}

/// The state that operations read and write.
pub type OperationState = (OperationRecords, OperatorGoals);

/// A compare-and-set over all [`OperationState`]. The store's own tests show that its exclusive writes behave so.
#[derive(Debug, Clone)]
pub struct OperationWrite {
    /// The node that has decided it.
    pub node: usize,
    pub expected: OperationState,
    pub new: OperationState,
    /// The log index of the assignment, if that must not have changed either.
    pub assignment: Option<u64>,
    /// The operation that it starts, if any.
    pub starts: Option<OperationKind>,
}

/// The journal of a node's latest switch to prepared data.
#[derive(Debug, Clone, Copy)]
pub struct SwitchJournal {
    pub id: u64,
    /// A restore salvages the former database, and then installs the node's copy if there is one.
    pub action: SwitchAction,
    pub incarnation: DataIncarnation,
    pub is_done: bool,
}

/// A converted database in a node's staging directory.
#[derive(Debug, Clone)]
pub struct StagedDatabase {
    /// The id of the upgrade.
    pub upgrade: u64,
    pub wal: Wal,
    /// The number of starts of the former database, whose files it shares. Another start makes it invalid.
    pub former_starts: u64,
}

/// A daemon's memory of its task in a major upgrade.
#[derive(Debug, Clone, Copy, Default)]
pub struct UpgradeTask {
    /// The id of the upgrade.
    pub id: u64,
    /// The time at which the rehearsal ends.
    pub prepared_at: Option<Time>,
    /// The checkpoint at which the former database was seen to have stopped, and its number of starts then.
    pub stopped_at: Option<(u64, u64)>,
    /// The time at which the conversion ends.
    pub converted_at: Option<Time>,
}

/// A machine's part in operations that survives its daemon.
#[derive(Debug, Clone, Default)]
pub struct NodeOperations {
    /// The restore for which a copy is prepared, and the copy's WAL.
    pub copy: Option<(u64, Wal)>,
    pub converted: Option<StagedDatabase>,
    pub journal: Option<SwitchJournal>,
    /// The boot in which root's job waits for the update lock.
    pub reboot_wanted_in: Option<u64>,
    /// The boot in which that job has begun its work, and the time at which it reboots the machine.
    pub reboot: Option<(u64, Time)>,
    /// The CAs that the node trusts, and the one that has issued its certificate.
    pub trusted: Vec<String>,
    pub issuer: String,
}

impl NodeOperations {
    /// Returns the id of the latest switch that the node has made, or 0, and whether another is unfinished.
    pub fn switch_progress(&self) -> (u64, bool) {
        match self.journal {
            Some(journal) if journal.is_done => (journal.id, false),
            journal => (0, journal.is_some()),
        }
    }
}

/// A daemon's memory of the operations that it takes part in.
#[derive(Debug, Clone, Default)]
pub struct DaemonOperations {
    /// The step of a rolling restart that was seen last, since when, and whether this node has acted on it.
    pub restart_step: Option<((u64, usize), Time, bool)>,
    /// The time since which each node has been unreachable.
    pub unreachable_since: BTreeMap<NodeId, Time>,
    /// The time since which the node has been healthy.
    pub healthy_since: Option<Time>,
    /// The warm-up for the switchover that is ordered.
    pub warm_up: Option<WarmUp>,
    pub upgrade: Option<UpgradeTask>,
}

/// The settings and observations of a run with operations.
#[derive(Debug, Clone, Default)]
pub struct OperationRun {
    /// The chance in a thousand that a step is followed by a crash.
    pub crashes_per_mille: u64,
    /// Whether operations start without admission, which the checks must detect.
    pub ignores_conflicts: bool,
    /// Whether the active node warms up before a switchover.
    pub has_warm_ups: bool,
    /// The operations that have started, in order.
    pub started: Vec<OperationKind>,
    /// For each promoted instance, the latest switch that its node had made.
    pub switch_of_instance: BTreeMap<usize, u64>,
    /// The [undone switches](OperationRecords::undone_switches) of each committed switch, with its cluster epoch.
    pub undone: Vec<(usize, Range<u64>)>,
    /// The first and the latest round in which the Raft leader has waited for the conversion on a lost node.
    pub wait_for_lost_source: Option<(Time, Time)>,
}

/// A daemon's warm-up for one goal.
#[derive(Debug, Clone)]
pub struct WarmUp {
    pub goal: SwitchoverGoal,
    pub began: Time,
    /// The running round of checkpoints and the time at which it ends, or `None` once the warm-up has ended.
    pub round: Option<(CheckpointRound, Time)>,
}
