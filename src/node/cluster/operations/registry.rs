//! The registry of the kinds of operations: each one's record, next step, cancellation, description and behaviour in a
//! recovery.
//!
//! The admission, the status, the check of records and `hasup recover` all work from this one table. A new variant of
//! [`Operation`] does not compile without a row, and a row does not compile without every item of [`OperationKind`].
//!
//! Deliberately absent: the effects. Each kind's task carries out its steps, and its API handler a cancellation.

use std::io;
use std::sync::Arc;

use hasup_api::operations::OperationStatus;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::NodeId;
use hasup_ha::operations::ca_rotation::{CaRotation, RotationStep};
use hasup_ha::operations::in_place::{RestorePhase, RestoreSurvivor};
use hasup_ha::operations::major_upgrade::{MajorUpgrade, UpgradePhase};
use hasup_ha::operations::membership::assignment_depends_on;
use hasup_ha::operations::restart::{RestartStep, RollingRestart};
use hasup_ha::operations::secret_rotation::{RotatedSecret, SecretStep};
use hasup_ha::operations::update::{UpdateLock, UpdateRecord};
use hasup_ha::operations::{Operation, admit, operations_in_goals};
use hasup_ha::record::{EventKind, OperatorGoals, SwitchoverGoal};
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord, recovery};

use super::{
    InPlaceRestore, Orders, current_epoch, describe_restore_phase, describe_stop, latest_restore, latest_upgrade,
};
use crate::cluster::ca_rotation::{describe_rotation, describe_rotation_step, next_rotation_step};
use crate::cluster::major_upgrade::describe_upgrade;
use crate::cluster::member_name;
use crate::cluster::replicas::stays_as_replica;
use crate::cluster::secret::next_secret_step;

/// Defines [`KINDS`] and [`kind_of`] from rows of the form `variants of Operation => kind`.
macro_rules! registry {
    ($($variants:pat => $kind:ty,)*) => {
        /// All kinds of operations. A refusal names the first running one that blocks the request.
        const KINDS: &[Kind] = &[$(Kind::of::<$kind>(),)*];

        /// Returns the kind of `operation`.
        pub(super) fn kind_of(operation: Operation) -> Kind {
            match operation {
                $($variants => Kind::of::<$kind>(),)*
            }
        }
    };
}

registry! {
    Operation::Update(_) => Updates,
    Operation::RollingRestart { .. } => RollingRestarts,
    Operation::InPlaceRestore { .. } => InPlaceRestores,
    Operation::MajorUpgrade { .. } => MajorUpgrades,
    Operation::SecretRotation => SecretRotations,
    Operation::CaRotation => CaRotations,
    Operation::Removal(_) | Operation::LostNodeRemoval(_) => Removals,
    Operation::Rebuild(_) => Rebuilds,
    Operation::Switchover => Switchovers,
}

/// The definition of one kind of operation. All its functions are pure, and none has a default.
trait OperationKind {
    /// The kind's name in the status and in the record of orders. It never changes.
    const NAME: &'static str;
    /// The kind's position in the status's list of operations.
    const POSITION: u8;
    /// The form of the operation that blocks the most. It stands in for a record that cannot be read.
    const STRICTEST: Operation;
    /// The advice to an operator whose request must wait for the operation.
    const ADVICE: &'static str;
    const RECOVERY: Recovery;

    type Record: OperationRecord;
    /// The step that one running operation takes next, or waits to take.
    type Step;

    /// Returns the operations in `record` that the admission of another one must consider.
    fn running(record: &Self::Record, state: &ReplicatedState, is_reachable: IsReachable<'_>) -> Vec<Operation>;

    /// Returns the next step of each operation in `record` at the Unix time `now`.
    fn next_steps(record: &Self::Record, state: &ReplicatedState, now: u64) -> Vec<Self::Step>;

    /// Returns the command that cancels the operation at `step`, or `None` if that is not safe.
    fn cancellation(record: &Self::Record, step: &Self::Step, state: &ReplicatedState) -> Option<String>;

    /// Describes the operation at `step` for the status, without its cancellation.
    fn describe(record: &Self::Record, step: &Self::Step, listing: &Listing<'_>) -> OperationStatus;

    /// Says in a clause that the operation runs. `node` is the name of [`Operation::node`], or empty.
    fn clause(node: &str) -> String;
}

/// A function that returns whether a member's heartbeats arrive.
type IsReachable<'a> = &'a dyn Fn(NodeId) -> bool;
/// A function that reads the progress of in-place restores from the disk of the node that is being recovered.
type ReadSurvivor<'a> = &'a dyn Fn() -> io::Result<RestoreSurvivor>;

/// The effect of `hasup recover` on a running operation.
#[derive(Debug, Clone, Copy)]
enum Recovery {
    /// The operation ends, because the recovery drops the goals, or because its record names the former epoch.
    Ends,
    /// The operation ends unless it concerns the surviving node, as no other node remains a member.
    EndsUnlessOnSurvivor,
    /// The operation continues with the surviving node.
    Continues,
    /// The function decides, and rewrites the record at the recovery's Raft log index.
    Rewrites(fn(&mut ReplicatedState, u64, ReadSurvivor<'_>) -> io::Result<()>),
}

/// The part of the store that shows the operations of one kind: a named record, or the [`Goals`].
trait OperationRecord: Sized {
    /// The name of the named record, or `None` for the goals.
    const STORED_AS: Option<&'static str>;

    fn read(state: &ReplicatedState) -> Result<Option<Self>, UnreadableRecord>;
}

impl<T: StoredRecord> OperationRecord for T {
    const STORED_AS: Option<&'static str> = Some(T::NAME);

    fn read(state: &ReplicatedState) -> Result<Option<Self>, UnreadableRecord> {
        state.record()
    }
}

/// The operators' goals, as the record of an operation.
struct Goals(Arc<OperatorGoals>);

impl OperationRecord for Goals {
    const STORED_AS: Option<&'static str> = None;

    fn read(state: &ReplicatedState) -> Result<Option<Self>, UnreadableRecord> {
        Ok(Some(Self(Arc::clone(&state.goals.value))))
    }
}

impl Goals {
    /// Returns the running operations of the kind `K`.
    fn running<K: OperationKind>(&self, state: &ReplicatedState, is_reachable: IsReachable<'_>) -> Vec<Operation> {
        let reachability = |node| state.members.contains_key(&node).then(|| is_reachable(node));
        let mut running = operations_in_goals(&self.0, state.assignment.as_deref(), reachability);
        running.retain(|operation| kind_of(*operation).name == K::NAME);
        running
    }
}

/// An [`OperationKind`] without its types, so that all kinds fit into one table.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    pub(super) advice: &'static str,
    pub(super) clause: fn(&str) -> String,
    position: u8,
    strictest: Operation,
    recovery: Recovery,
    record_name: Option<&'static str>,
    running: fn(&ReplicatedState, IsReachable<'_>) -> Result<Vec<Operation>, UnreadableRecord>,
    list: fn(&Listing<'_>) -> Vec<OperationStatus>,
}

impl Kind {
    const fn of<K: OperationKind>() -> Self {
        Self {
            name: K::NAME,
            advice: K::ADVICE,
            clause: K::clause,
            position: K::POSITION,
            strictest: K::STRICTEST,
            recovery: K::RECOVERY,
            record_name: <K::Record as OperationRecord>::STORED_AS,
            running: read_running::<K>,
            list: list::<K>,
        }
    }
}

fn read_running<K: OperationKind>(
    state: &ReplicatedState,
    is_reachable: IsReachable<'_>,
) -> Result<Vec<Operation>, UnreadableRecord> {
    let record = K::Record::read(state)?;
    Ok(record.map_or_else(Vec::new, |record| K::running(&record, state, is_reachable)))
}

fn list<K: OperationKind>(listing: &Listing<'_>) -> Vec<OperationStatus> {
    // A record that cannot be read has its own warning.
    let Ok(Some(record)) = K::Record::read(listing.state) else { return Vec::new() };

    let status = |step: &K::Step| OperationStatus {
        cancel: K::cancellation(&record, step, listing.state),
        ..K::describe(&record, step, listing)
    };
    K::next_steps(&record, listing.state, listing.now).iter().map(status).collect()
}

/// Returns the running operation that keeps `request` from starting.
///
/// Fails if a record is unreadable whose operation could do so.
pub(super) fn find_blocker(
    state: &ReplicatedState,
    request: Operation,
    is_reachable: IsReachable<'_>,
) -> Result<Option<Operation>, UnreadableRecord> {
    let mut running = Vec::new();
    for kind in KINDS {
        match (kind.running)(state, is_reachable) {
            Ok(operations) => running.extend(operations),
            Err(error) => admit(&[kind.strictest], request).map_err(|_| error)?,
        }
    }
    Ok(admit(&running, request).err())
}

/// Returns the names of the named records that can show a running operation.
pub(super) fn record_names() -> Vec<&'static str> {
    KINDS.iter().filter_map(|kind| kind.record_name).collect()
}

/// Returns the errors of the operations' records that cannot be decoded.
pub(crate) fn unreadable_records(state: &ReplicatedState) -> Vec<UnreadableRecord> {
    KINDS.iter().filter_map(|kind| (kind.running)(state, &|_| true).err()).collect()
}

/// Lists the operations that are running according to `state`, for the status, `hasup why` and notifications.
pub(crate) fn running_operations(state: &ReplicatedState) -> Vec<OperationStatus> {
    let listing = Listing { state, orders: Orders::of(state), now: wall_now().as_secs() };

    let mut kinds = KINDS.to_vec();
    kinds.sort_by_key(|kind| kind.position);
    kinds.iter().flat_map(|kind| (kind.list)(&listing)).collect()
}

/// Lets each kind rewrite its record, as a part of the recovery at Raft log index `index`.
pub(crate) fn apply_recovery(state: &mut ReplicatedState, index: u64, survivor: ReadSurvivor<'_>) -> io::Result<()> {
    KINDS.iter().try_for_each(|kind| match kind.recovery {
        Recovery::Rewrites(rewrite) => rewrite(state, index, survivor),
        Recovery::Ends | Recovery::EndsUnlessOnSurvivor | Recovery::Continues => Ok(()),
    })
}

/// The inputs of the status's list of operations.
struct Listing<'a> {
    state: &'a ReplicatedState,
    orders: Orders,
    /// The time in Unix seconds.
    now: u64,
}

impl Listing<'_> {
    fn name(&self, node: NodeId) -> String {
        member_name(node, self.state)
    }

    /// Returns the entry of `operation`, with the order that its admission has recorded.
    fn entry(&self, operation: Operation, step: String) -> OperationStatus {
        let order = self.orders.find(operation);
        OperationStatus {
            kind: kind_of(operation).name.to_owned(),
            node: operation.node().map(|node| self.name(node)),
            step,
            ordered_on: order.map(|order| self.name(order.ordered_on)),
            ordered_at: order.map(|order| order.at),
            cancel: None,
        }
    }
}

// ---- The kinds. ----

/// An id that no member has, so that an operation on it conflicts with those on all members.
const NO_MEMBER: NodeId = NodeId(0);
const MEMBER_CHANGE_ADVICE: &str =
    "Try again when `hasup status` shows that it has ended, or run `hasup nodes cancel` for that node";

struct Switchovers;

/// A move of the active role away from `from`.
struct Handover {
    from: NodeId,
    goal: SwitchoverGoal,
}

impl OperationKind for Switchovers {
    const NAME: &'static str = "switchover";
    const POSITION: u8 = 0;
    const STRICTEST: Operation = Operation::Switchover;
    const ADVICE: &'static str =
        "Wait until `hasup status` shows the next active node, or run `hasup switchover --cancel`";
    const RECOVERY: Recovery = Recovery::Ends;

    type Record = Goals;
    type Step = Handover;

    fn running(goals: &Goals, state: &ReplicatedState, is_reachable: IsReachable<'_>) -> Vec<Operation> {
        goals.running::<Self>(state, is_reachable)
    }

    fn next_steps(goals: &Goals, state: &ReplicatedState, _: u64) -> Vec<Handover> {
        let Some(assignment) = &state.assignment else { return Vec::new() };
        let current = goals.0.switchover.iter().filter(|goal| assignment.covers_generation(goal.from));
        current.map(|goal| Handover { from: assignment.node, goal: goal.clone() }).collect()
    }

    fn cancellation(_: &Goals, _: &Handover, _: &ReplicatedState) -> Option<String> {
        Some("hasup switchover --cancel".to_owned())
    }

    fn describe(_: &Goals, Handover { from, goal }: &Handover, listing: &Listing<'_>) -> OperationStatus {
        let to = goal.to.map_or_else(|| "the best standby".to_owned(), |node| listing.name(node));
        let step = format!("the active role is moving from {} to {to}", listing.name(*from));

        // Not every switchover passes the admission, but each has its event.
        let events = listing.state.events.iter().rev().map(|stored| &stored.event);
        let order = events.take_while(|it| it.generation >= goal.from).find(|it| it.is(EventKind::SwitchoverOrdered));
        OperationStatus {
            ordered_on: order.map(|event| listing.name(event.by)),
            ordered_at: order.map(|event| event.at_ms / 1000),
            ..listing.entry(Operation::Switchover, step)
        }
    }

    fn clause(_: &str) -> String {
        "the active role is moving".to_owned()
    }
}

struct RollingRestarts;

impl OperationKind for RollingRestarts {
    const NAME: &'static str = "rolling_restart";
    const POSITION: u8 = 1;
    const STRICTEST: Operation = Operation::RollingRestart { is_at_active_node: false };
    const ADVICE: &'static str = "Wait until it has left `hasup status`, or run `hasup postgres restart --cancel`";
    const RECOVERY: Recovery = Recovery::Ends;

    type Record = RollingRestart;
    type Step = RestartStep;

    fn running(restart: &RollingRestart, state: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        let active = state.assignment.as_ref().map(|assignment| assignment.node);
        Vec::from_iter(restart.operation(current_epoch(state), active))
    }

    fn next_steps(restart: &RollingRestart, state: &ReplicatedState, _: u64) -> Vec<RestartStep> {
        Vec::from_iter(restart.step(current_epoch(state)))
    }

    fn cancellation(restart: &RollingRestart, _: &RestartStep, _: &ReplicatedState) -> Option<String> {
        let has_later_steps = restart.finished + 1 < restart.steps.len();
        has_later_steps.then(|| "hasup postgres restart --cancel".to_owned())
    }

    fn describe(restart: &RollingRestart, step: &RestartStep, listing: &Listing<'_>) -> OperationStatus {
        let number = restart.finished + 1;
        let count = restart.steps.len();
        let step = format!("a rolling restart is at {}, step {number} of {count}", listing.name(step.node));
        listing.entry(Self::STRICTEST, step)
    }

    fn clause(_: &str) -> String {
        "a rolling restart is running".to_owned()
    }
}

struct Updates;

impl OperationKind for Updates {
    const NAME: &'static str = "update";
    const POSITION: u8 = 2;
    const STRICTEST: Operation = Operation::Update(NO_MEMBER);
    const ADVICE: &'static str = "`hasup updates` shows when the lock is free, or what must be repaired first";
    const RECOVERY: Recovery = Recovery::EndsUnlessOnSurvivor;

    type Record = UpdateRecord;
    type Step = UpdateLock;

    fn running(record: &UpdateRecord, state: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        let of_member = record.lock.iter().filter(|lock| state.members.contains_key(&lock.node));
        of_member.map(|lock| Operation::Update(lock.node)).collect()
    }

    fn next_steps(record: &UpdateRecord, _: &ReplicatedState, _: u64) -> Vec<UpdateLock> {
        Vec::from_iter(record.lock.clone())
    }

    fn cancellation(_: &UpdateRecord, _: &UpdateLock, _: &ReplicatedState) -> Option<String> {
        // Releasing the lock does not stop the work.
        None
    }

    fn describe(_: &UpdateRecord, lock: &UpdateLock, listing: &Listing<'_>) -> OperationStatus {
        let progress = match (&lock.failure, lock.is_finished) {
            (Some(_), _) => "which has failed",
            (None, true) => "until it is healthy again",
            (None, false) => "which has not ended yet",
        };
        let name = listing.name(lock.node);
        let step = format!("{name} holds the update lock for a {}, {progress}", lock.purpose.noun());

        OperationStatus {
            ordered_on: Some(name),
            ordered_at: Some(lock.since),
            ..listing.entry(Operation::Update(lock.node), step)
        }
    }

    fn clause(node: &str) -> String {
        format!("{node} holds the update lock")
    }
}

struct InPlaceRestores;

impl InPlaceRestores {
    /// Abandons or continues the latest restore, depending on how far the surviving node has come (L33 d).
    fn recover(state: &mut ReplicatedState, index: u64, survivor: ReadSurvivor<'_>) -> io::Result<()> {
        let Some(restore) = latest_restore(state).map_err(io::Error::other)? else { return Ok(()) };
        recovery::replace_record(state, index, &restore.after_recovery(survivor()?));
        Ok(())
    }
}

impl OperationKind for InPlaceRestores {
    const NAME: &'static str = "in_place_restore";
    const POSITION: u8 = 3;
    const STRICTEST: Operation = Operation::InPlaceRestore { is_committed: false };
    const ADVICE: &'static str = "Try again when `hasup status` shows that it has ended";
    const RECOVERY: Recovery = Recovery::Rewrites(Self::recover);

    type Record = InPlaceRestore;
    type Step = RestorePhase;

    fn running(restore: &InPlaceRestore, _: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        Vec::from_iter(restore.operation())
    }

    fn next_steps(restore: &InPlaceRestore, _: &ReplicatedState, _: u64) -> Vec<RestorePhase> {
        Vec::from_iter(restore.is_running().then(|| restore.phase.clone()))
    }

    fn cancellation(_: &InPlaceRestore, phase: &RestorePhase, _: &ReplicatedState) -> Option<String> {
        (*phase == RestorePhase::Preparing).then(|| "hasup restore --cancel".to_owned())
    }

    fn describe(restore: &InPlaceRestore, _: &RestorePhase, listing: &Listing<'_>) -> OperationStatus {
        let detail = describe_restore_phase(restore, listing.state);
        let step = format!("the database is being restored in place to {}: {detail}", describe_stop(restore));
        listing.entry(Self::STRICTEST, step)
    }

    fn clause(_: &str) -> String {
        "an in-place restore is running".to_owned()
    }
}

struct MajorUpgrades;

impl MajorUpgrades {
    /// Lets the cluster continue with the major version of the surviving node's database (L35 g).
    fn recover(state: &mut ReplicatedState, index: u64, survivor: ReadSurvivor<'_>) -> io::Result<()> {
        let Some(upgrade) = latest_upgrade(state).map_err(io::Error::other)? else { return Ok(()) };
        let survivor = survivor()?;
        // A switch that has begun is completed before PostgreSQL starts.
        let (upgrade, system_identifier) = upgrade.after_recovery(survivor.switches_to.unwrap_or(survivor.completed));

        recovery::replace_record(state, index, &upgrade);
        if let Some(system_identifier) = system_identifier {
            state.set_system_identifier(index, system_identifier);
        }
        Ok(())
    }
}

impl OperationKind for MajorUpgrades {
    const NAME: &'static str = "major_upgrade";
    const POSITION: u8 = 8;
    const STRICTEST: Operation = Operation::MajorUpgrade { is_committed: false, held_back: None };
    const ADVICE: &'static str = "`hasup postgres upgrade` shows its state, and the command that ends it";
    const RECOVERY: Recovery = Recovery::Rewrites(Self::recover);

    type Record = MajorUpgrade;
    type Step = UpgradePhase;

    fn running(upgrade: &MajorUpgrade, _: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        Vec::from_iter(upgrade.operation())
    }

    fn next_steps(upgrade: &MajorUpgrade, _: &ReplicatedState, _: u64) -> Vec<UpgradePhase> {
        Vec::from_iter(upgrade.operation().map(|_| upgrade.phase.clone()))
    }

    fn cancellation(upgrade: &MajorUpgrade, _: &UpgradePhase, _: &ReplicatedState) -> Option<String> {
        upgrade.is_uncommitted().then(|| "hasup postgres upgrade --cancel".to_owned())
    }

    fn describe(upgrade: &MajorUpgrade, _: &UpgradePhase, listing: &Listing<'_>) -> OperationStatus {
        let entry = listing.entry(Self::STRICTEST, describe_upgrade(upgrade, listing.state));
        // The recorded node and time belong to the request for the upgrade, not to that for its roll-back.
        if upgrade.is_rolled_back() { OperationStatus { ordered_on: None, ordered_at: None, ..entry } } else { entry }
    }

    fn clause(_: &str) -> String {
        "a major upgrade of PostgreSQL is not finished".to_owned()
    }
}

struct CaRotations;

impl OperationKind for CaRotations {
    const NAME: &'static str = "ca_rotation";
    const POSITION: u8 = 4;
    const STRICTEST: Operation = Operation::CaRotation;
    const ADVICE: &'static str =
        "Give clients the new CA, run `hasup ca rotate --finish`, and try again a few seconds later";
    const RECOVERY: Recovery = Recovery::Continues;

    type Record = CaRotation;
    type Step = RotationStep;

    fn running(_: &CaRotation, _: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        vec![Operation::CaRotation]
    }

    fn next_steps(rotation: &CaRotation, state: &ReplicatedState, now: u64) -> Vec<RotationStep> {
        // During a rotation of the cluster secret, this rotation is a step of that operation.
        let secret = state.record::<RotatedSecret>().ok().flatten();
        let is_own_operation = secret.is_none_or(|secret| secret.rotation.is_none());
        Vec::from_iter(is_own_operation.then(|| next_rotation_step(rotation, state, now)))
    }

    fn cancellation(_: &CaRotation, _: &RotationStep, _: &ReplicatedState) -> Option<String> {
        None
    }

    fn describe(rotation: &CaRotation, step: &RotationStep, listing: &Listing<'_>) -> OperationStatus {
        listing.entry(Operation::CaRotation, describe_rotation_step(rotation, step, listing.state))
    }

    fn clause(_: &str) -> String {
        "the CA is being rotated".to_owned()
    }
}

struct SecretRotations;

impl OperationKind for SecretRotations {
    const NAME: &'static str = "secret_rotation";
    const POSITION: u8 = 5;
    const STRICTEST: Operation = Operation::SecretRotation;
    const ADVICE: &'static str =
        "`hasup status` shows what that waits for. `hasup ca rotate --finish` ends an overlap of the CAs";
    const RECOVERY: Recovery = Recovery::Continues;

    type Record = RotatedSecret;
    type Step = SecretStep;

    fn running(secret: &RotatedSecret, _: &ReplicatedState, _: IsReachable<'_>) -> Vec<Operation> {
        secret.rotation.iter().map(|_| Operation::SecretRotation).collect()
    }

    fn next_steps(secret: &RotatedSecret, state: &ReplicatedState, _: u64) -> Vec<SecretStep> {
        Vec::from_iter(next_secret_step(secret, state))
    }

    fn cancellation(_: &RotatedSecret, _: &SecretStep, _: &ReplicatedState) -> Option<String> {
        None
    }

    fn describe(_: &RotatedSecret, step: &SecretStep, listing: &Listing<'_>) -> OperationStatus {
        let step = match step {
            SecretStep::SealFor(nodes) | SecretStep::WaitFor(nodes) => format!(
                "the cluster secret is being replaced, which waits for {}. If a node is down, start it, or remove it if it \
                 is lost",
                nodes.iter().map(|node| listing.name(*node)).collect::<Vec<_>>().join(", ")
            ),
            SecretStep::Reencrypt | SecretStep::RotateCa | SecretStep::WaitForCa | SecretStep::Finish => {
                match listing.state.record::<CaRotation>() {
                    Ok(Some(rotation)) => describe_rotation(&rotation, listing.state, listing.now),
                    Ok(None) | Err(_) => "the cluster secret is replaced, and the CA follows".to_owned(),
                }
            }
        };
        listing.entry(Operation::SecretRotation, step)
    }

    fn clause(_: &str) -> String {
        "the cluster secret is being replaced".to_owned()
    }
}

struct Rebuilds;

impl OperationKind for Rebuilds {
    const NAME: &'static str = "rebuild";
    const POSITION: u8 = 6;
    const STRICTEST: Operation = Operation::Rebuild(NO_MEMBER);
    const ADVICE: &'static str = MEMBER_CHANGE_ADVICE;
    const RECOVERY: Recovery = Recovery::Ends;

    type Record = Goals;
    /// The node that starts its base backup once it has left the synchronous standby set.
    type Step = NodeId;

    fn running(goals: &Goals, state: &ReplicatedState, is_reachable: IsReachable<'_>) -> Vec<Operation> {
        goals.running::<Self>(state, is_reachable)
    }

    fn next_steps(goals: &Goals, state: &ReplicatedState, _: u64) -> Vec<NodeId> {
        goals.0.rebuilding.iter().map(|data| data.node).filter(|node| state.members.contains_key(node)).collect()
    }

    fn cancellation(_: &Goals, node: &NodeId, state: &ReplicatedState) -> Option<String> {
        Some(format!("hasup nodes cancel {}", member_name(*node, state)))
    }

    fn describe(_: &Goals, node: &NodeId, listing: &Listing<'_>) -> OperationStatus {
        let step = format!("{} is to be rebuilt, once no commit waits for it", listing.name(*node));
        listing.entry(Operation::Rebuild(*node), step)
    }

    fn clause(node: &str) -> String {
        format!("{node} is about to be rebuilt")
    }
}

/// The removals of members, including those that a replacement ends with.
struct Removals;

/// The next step of the removal of a member.
#[derive(Clone, Copy)]
enum RemovalStep {
    /// A machine must join in the member's place.
    AwaitReplacement,
    /// This replacement must catch up.
    AwaitCatchUp(NodeId),
    /// The member must lose its vote and leave the synchronous standby set.
    LeaveAssignment,
    DeleteMember,
}

impl OperationKind for Removals {
    const NAME: &'static str = "removal";
    const POSITION: u8 = 7;
    const STRICTEST: Operation = Operation::Removal(NO_MEMBER);
    const ADVICE: &'static str = MEMBER_CHANGE_ADVICE;
    const RECOVERY: Recovery = Recovery::Ends;

    type Record = Goals;
    type Step = (NodeId, RemovalStep);

    fn running(goals: &Goals, state: &ReplicatedState, is_reachable: IsReachable<'_>) -> Vec<Operation> {
        goals.running::<Self>(state, is_reachable)
    }

    fn next_steps(Goals(goals): &Goals, state: &ReplicatedState, _: u64) -> Vec<Self::Step> {
        let removals = goals.removing.iter().filter(|node| !goals.replacing.contains_key(node)).map(|node| {
            let is_needed = state.assignment.as_ref().is_some_and(|it| assignment_depends_on(it, *node));
            (*node, if is_needed { RemovalStep::LeaveAssignment } else { RemovalStep::DeleteMember })
        });
        let replacements = goals.replacing.iter().map(|(node, successor)| {
            (*node, successor.map_or(RemovalStep::AwaitReplacement, RemovalStep::AwaitCatchUp))
        });

        removals.chain(replacements).filter(|(node, _)| state.members.contains_key(node)).collect()
    }

    fn cancellation(_: &Goals, (node, step): &Self::Step, state: &ReplicatedState) -> Option<String> {
        match step {
            RemovalStep::AwaitReplacement | RemovalStep::LeaveAssignment => {
                Some(format!("hasup nodes cancel {}", member_name(*node, state)))
            }
            RemovalStep::AwaitCatchUp(_) | RemovalStep::DeleteMember => None,
        }
    }

    fn describe(_: &Goals, (node, step): &Self::Step, listing: &Listing<'_>) -> OperationStatus {
        let name = listing.name(*node);
        let removal = |step| listing.entry(Operation::Removal(*node), step);
        let stays = stays_as_replica(listing.state, *node).unwrap_or(false);
        let change = if stays { "becoming a replica" } else { "being removed" };
        let replacement = |step| OperationStatus { kind: "replacement".to_owned(), ..removal(step) };

        match step {
            RemovalStep::AwaitReplacement => {
                replacement(format!("{name} will be replaced by the next machine that joins under its name"))
            }
            RemovalStep::AwaitCatchUp(next) => replacement(format!(
                "{name} will be removed once its replacement {} has caught up",
                listing.name(*next)
            )),
            RemovalStep::LeaveAssignment => {
                removal(format!("{name} is {change}, once no vote and no commit depends on it"))
            }
            RemovalStep::DeleteMember => removal(format!("{name} is {change}, and nothing depends on it")),
        }
    }

    fn clause(node: &str) -> String {
        format!("{node} is being removed")
    }
}

#[cfg(test)]
mod tests;
