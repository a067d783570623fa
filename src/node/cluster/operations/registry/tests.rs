//! Tests of the registry on a state in which an operation of each kind runs.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::{BootId, ClusterEpoch, DataIncarnation, Generation};
use hasup_ha::operations::restart::plan_restart;
use hasup_ha::operations::secret_rotation::SecretRotation;
use hasup_ha::operations::update::{Requester, UpdatePurpose};
use hasup_ha::record::{ClusterIdentity, DataMember};
use hasup_ha::recovery::assignment_after_recovery;
use hasup_store::tables::recovery::RecoverySurvivor;
use hasup_store::tables::state::Versioned;
use serde_json::json;

use super::*;
use crate::cluster::tests::member;

const EPOCH: ClusterEpoch = ClusterEpoch(1);
const UPDATING: NodeId = NodeId(2);

fn versioned<T>(value: T) -> Versioned<T> {
    Versioned { value: Arc::new(value), index: 1 }
}

/// Returns a state in which n1 is active, and an operation of each kind but the in-place restore runs.
fn busy_state() -> ReplicatedState {
    let mut state = ReplicatedState::new();
    for id in 1..=5 {
        state.members.insert(NodeId(id), Arc::new(member(id, false)));
    }
    let identity =
        ClusterIdentity { id: String::new(), name: String::new(), generation: EPOCH, system_identifier: None };
    state.identity = Some(versioned(identity));
    state.assignment = Some(versioned(assignment_after_recovery(None, NodeId(1), Generation(0), DataIncarnation(1))));

    let mut goals = OperatorGoals::default().with_removal(NodeId(4));
    goals.switchover = Some(SwitchoverGoal { from: Generation(1), to: None });
    goals.rebuilding.insert(DataMember { node: NodeId(3), incarnation: DataIncarnation(1) });
    goals.replacing.insert(NodeId(5), None);
    state.goals = versioned(goals);

    let mut updates = UpdateRecord::default();
    updates.take(Requester { node: UPDATING, boot: BootId([1; 16]), now: 60 }, UpdatePurpose::Reboot);
    recovery::replace_record(&mut state, 1, &updates);

    let restart = RollingRestart {
        id: 1,
        epoch: EPOCH,
        ordered_on: NodeId(1),
        steps: plan_restart(NodeId(1), &[NodeId(1), NodeId(2)], None, false),
        finished: 0,
        restarted: Vec::new(),
        is_cancelled: false,
        failure: None,
    };
    recovery::replace_record(&mut state, 1, &restart);

    let ca = CaRotation {
        old_certificate: "old".to_owned(),
        new_certificate: "new".to_owned(),
        new_sealed_key: Vec::new(),
        overlap_ends_at: 0,
        trusting: BTreeSet::new(),
        renewed: BTreeSet::new(),
    };
    recovery::replace_record(&mut state, 1, &ca);

    let rotation =
        SecretRotation { using: BTreeSet::new(), is_reencrypted: false, old_ca: String::new(), overlap_seconds: 0 };
    let secret = RotatedSecret {
        id: String::new(),
        sealed: BTreeMap::new(),
        former: Vec::new(),
        exposed_cas: BTreeSet::new(),
        rotation: Some(rotation),
    };
    recovery::replace_record(&mut state, 1, &secret);
    state
}

#[test]
fn status_lists_each_operation_with_its_step_and_its_cancellation() {
    let listed: Vec<String> = running_operations(&busy_state()).iter().map(|it| format!("{}: {it}", it.kind)).collect();
    let expected = [
        "switchover: the active role is moving from n1 to the best standby. `hasup switchover --cancel` cancels it",
        "rolling_restart: a rolling restart is at n2, step 1 of 2. `hasup postgres restart --cancel` cancels it",
        "update: n2 holds the update lock for a reboot, which has not ended yet (ordered on n2 at 1970-01-01T00:01:00Z)",
        "secret_rotation: the cluster secret is being replaced, which waits for n1, n2, n3, n4, n5. If a node is down, \
         start it, or remove it if it is lost",
        "rebuild: n3 is to be rebuilt, once no commit waits for it. `hasup nodes cancel n3` cancels it",
        "removal: n4 is being removed, and nothing depends on it",
        "replacement: n5 will be replaced by the next machine that joins under its name. `hasup nodes cancel n5` \
         cancels it",
    ];
    assert_eq!(listed, expected);
}

#[test]
fn recovery_has_the_effect_that_each_kind_declares() {
    let runs = |kind: &Kind, state: &ReplicatedState| !(kind.running)(state, &|_| true).unwrap().is_empty();
    let event = json!({"at_ms": 1, "by": 1, "generation": 0, "kind": "", "why": {"facts": [], "rule": "", "step": ""}});

    for node in [NodeId(1), UPDATING] {
        let before = busy_state();
        let mut after = before.clone();
        let survivor = RecoverySurvivor {
            node,
            generation: EPOCH.after_recovery(1),
            highest_generation: Generation(1),
            incarnation: DataIncarnation(1),
            event: serde_json::from_value(event.clone()).unwrap(),
            member: None,
        };
        recovery::recover(&mut after, 2, &survivor).unwrap();
        apply_recovery(&mut after, 2, &|| Err(io::Error::other("no restore needs the journal"))).unwrap();

        for kind in KINDS {
            let continues = match kind.recovery {
                Recovery::Ends => false,
                Recovery::EndsUnlessOnSurvivor => node == UPDATING,
                Recovery::Continues => true,
                Recovery::Rewrites(_) => continue,
            };
            assert!(runs(kind, &before), "add an operation of the kind {} to `busy_state`", kind.name);
            assert_eq!(runs(kind, &after), continues, "{} after a recovery on {node}", kind.name);
        }
    }
}

#[test]
fn unreadable_record_is_reported_and_blocks_whatever_its_operation_could() {
    let names = record_names();
    assert_eq!(
        names,
        ["updates", "rolling_restart", "in_place_restore", "major_upgrade", "cluster_secret", "ca.rotation"]
    );
    let requests = [Operation::Rebuild(NodeId(1)), Operation::SecretRotation];

    for name in names {
        let mut state = ReplicatedState::new();
        state.records.insert(name.to_owned(), versioned(b"true".to_vec().into()));

        let reported: Vec<_> = unreadable_records(&state).iter().map(|error| error.name).collect();
        assert_eq!(reported, [name]);
        let refused = requests.iter().filter(|request| find_blocker(&state, **request, &|_| true).is_err());
        assert_eq!(refused.count(), 1, "{name}");
        assert_eq!(find_blocker(&state, Operation::LostNodeRemoval(NodeId(1)), &|_| true).unwrap(), None, "{name}");
    }
}
