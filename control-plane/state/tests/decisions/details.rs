//! Tests that old operations lose their per-node details, also in a state that is loaded from a
//! snapshot.

use std::collections::BTreeMap;

use kctl_protocol::operation_id::OperationId;
use kctl_state::state::ClusterState;
use kctl_state::state::model::DETAILED_OPERATIONS;
use kctl_state::state::operation::{Operation, OperationStep, Phase};

use crate::world::World;

const NODES: usize = 4;

/// Runs more upgrades than keep their details; every fourth one fails. Also returns a copy of each
/// operation from the moment at which it ended.
fn run_many_upgrades() -> (World, BTreeMap<OperationId, Operation>) {
    let mut world = World::new(13, NODES);
    let mut originals = BTreeMap::new();
    for n in 1..=DETAILED_OPERATIONS + 8 {
        if n % 4 == 3 {
            world.break_node(2);
        }
        world.install(&format!("{n}.0.0"));
        world.finish_despite_faults();
        // This repairs the broken node for the next upgrade.
        world.finish();
        assert!(world.phase().has_ended(), "{:#?}", world.operation());
        originals.insert(world.operation().id.clone(), world.operation().clone());
    }
    (world, originals)
}

fn round_trip(state: &ClusterState) -> ClusterState {
    ClusterState::decoded(&state.encoded().unwrap()).unwrap()
}

fn assert_only_details_dropped(stored: &Operation, original: &Operation) {
    assert_eq!(stored.phase, original.phase);
    assert_eq!(stored.error, original.error);
    assert_eq!(stored.is_partial(), original.is_partial());
    assert_eq!(stored.missed_nodes(), original.missed_nodes());

    for (step, original_step) in stored.steps.iter().zip(&original.steps) {
        assert_eq!(step.phase, original_step.phase);
        assert_eq!(step.summary, original_step.summary);
        assert_eq!(step.nodes.len() + step.forgotten, original_step.nodes.len());
        assert!(step.failed_nodes().eq(original_step.failed_nodes()));
        for (node, entry) in &step.nodes {
            assert_eq!(*entry, original_step.nodes[node]);
        }
        if original.phase != Phase::Failed {
            assert!(step.nodes.is_empty());
        }
    }
}

#[test]
fn the_latest_operations_keep_all_details_and_older_ones_only_failures() {
    let (world, originals) = run_many_upgrades();
    let state = &world.state;
    let old_count = state.ended.len() - DETAILED_OPERATIONS;
    let mut old_failures = 0;
    for (n, id) in state.ended.iter().enumerate() {
        let stored = &state.operations[id];
        let original = &originals[id];
        if n >= old_count {
            assert_eq!(stored, original);
            continue;
        }
        old_failures += usize::from(original.phase == Phase::Failed);
        assert_only_details_dropped(stored, original);
    }
    assert!(old_failures > 0, "no operation failed");
}

#[test]
fn a_decoded_state_equals_the_encoded_one() {
    let (world, originals) = run_many_upgrades();
    assert_eq!(round_trip(&world.state), world.state);

    // A state encoded by a member that keeps the details of all operations.
    let mut detailed_state = world.state.clone();
    for (id, operation) in originals {
        detailed_state
            .operations
            .insert(OperationId::new(id), operation);
    }
    assert_ne!(detailed_state, world.state);
    assert_eq!(round_trip(&detailed_state), world.state);
}

#[test]
fn a_step_written_by_an_older_member_can_be_read() {
    let (world, _) = run_many_upgrades();
    let step = world.operation().steps[0].clone();
    let mut json = serde_json::to_value(&step).unwrap();
    json.as_object_mut().unwrap().remove("forgotten").unwrap();

    let decoded: OperationStep = serde_json::from_value(json).unwrap();
    assert_eq!(decoded, step);
}
