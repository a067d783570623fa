//! The outcome of every ordered pair of operations.

use std::fmt::Write;

use hasup_base::types::NodeId;
use hasup_ha::operations::{Operation, admit};

use crate::script::assert_matches_golden;

fn operations_on(node: u64) -> [(String, Operation); 4] {
    let id = NodeId(node);
    let all = [
        ("rebuild", Operation::Rebuild(id)),
        ("removal", Operation::Removal(id)),
        ("removal of lost", Operation::LostNodeRemoval(id)),
        ("update", Operation::Update(id)),
    ];
    all.map(|(name, operation)| (format!("{name} n{node}"), operation))
}

#[test]
fn every_ordered_pair_of_operations_has_its_outcome() {
    let restart = |is_at_active_node| Operation::RollingRestart { is_at_active_node };
    let restore = |is_committed| Operation::InPlaceRestore { is_committed };
    let upgrade = |is_committed, held_back| Operation::MajorUpgrade { is_committed, held_back };
    let named = |(name, operation): (&str, Operation)| (name.to_owned(), operation);
    let new = [
        ("switchover", Operation::Switchover),
        ("restart", restart(false)),
        ("restore", restore(false)),
        ("CA rotation", Operation::CaRotation),
        ("secret rotation", Operation::SecretRotation),
        ("major upgrade", upgrade(false, None)),
    ]
    .map(named);
    let advanced = [
        ("restart at the active node", restart(true)),
        ("committed restore", restore(true)),
        ("committed major upgrade", upgrade(true, None)),
        ("major upgrade with n2 held back", upgrade(true, Some(NodeId(2)))),
    ]
    .map(named);
    let requests = [&new[..], &operations_on(2), &operations_on(3)].concat();
    let mut text = String::new();
    for (name, running) in [&new[..], &advanced, &operations_on(2)].concat() {
        let (admitted, refused): (Vec<_>, Vec<_>) = requests.iter().partition(|(_, it)| admit(&[running], *it).is_ok());
        assert!(!refused.iter().any(|(_, it)| matches!(it, Operation::LostNodeRemoval(_))), "{name}");
        let list = |requests: Vec<&(String, Operation)>| {
            requests.iter().map(|it| it.0.as_str()).collect::<Vec<_>>().join(", ")
        };
        writeln!(text, "during: {name}\n  admitted: {}\n  refused: {}", list(admitted), list(refused)).unwrap();
    }
    assert_matches_golden("operations", &text);
}
