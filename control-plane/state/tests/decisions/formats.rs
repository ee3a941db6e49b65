//! Tests the migration of a state of a former format, and agents of another format.

use kctl_admission::formats::ensure_may_begin;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::format::Format;
use kctl_protocol::spec::{Failure, KongFacts};
use kctl_state::state::format_migration::FormatMigration;
use kctl_state::state::operation::{InterventionNote, NodeFailure};
use kctl_state::state::{ClusterState, Command, plan_registration};

use crate::changes::leader::{
    forget_changes, plan_undo_of, run_change, stored_group, write_revision,
};
use crate::configs::revision;
use crate::world::assertions::assert_running_everywhere;
use crate::world::{World, group, node};

/// Two nodes with 1.0.0, in a state that was read from a snapshot of `format`.
fn world_of_format(format: u8) -> World {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.finish();
    reopen_as(&mut world, format);
    world
}

fn reopen_as(world: &mut World, format: u8) {
    let mut snapshot = world.state.encoded().unwrap();
    snapshot[0] = format;
    world.state = ClusterState::decoded(&snapshot).unwrap();
}

fn migrate(world: &mut World, migration: FormatMigration) {
    world.try_propose(Command::Migrate { migration }).unwrap();
}

fn connect_agent(world: &mut World, n: usize, format: Format) {
    let record = world.state.nodes[&node(n)].clone();
    let kong = KongFacts::default();
    let registration = plan_registration(
        &world.state,
        &node(n),
        &group(),
        &record.nonce,
        record.boot,
        format,
        &kong,
    );
    if let Some(command) = registration {
        world.try_propose(command).unwrap();
    }
}

#[test]
fn a_former_state_takes_no_command_until_it_is_migrated_once() {
    let mut world = world_of_format(7);
    let approve = Command::ApproveNode {
        node: node(9),
        epoch: 5,
        reason: String::new(),
    };
    let rejection = world.try_propose(approve.clone()).unwrap_err();
    assert!(rejection.contains("NO_QUORUM"), "{rejection}");

    migrate(&mut world, FormatMigration::default());
    assert_eq!(world.state.format(), Format::CURRENT);
    let migration = FormatMigration::default();
    let repeated = world.try_propose(Command::Migrate { migration });
    assert!(repeated.unwrap_err().contains("SUPERSEDED"));
    world.try_propose(approve).unwrap();
}

#[test]
fn a_state_without_a_list_of_changes_gets_one_that_can_be_undone() {
    let mut world = World::new(1, 2);
    for version in ["1.0.0", "2.0.0"] {
        world.install(version);
        world.finish();
    }
    write_revision(&mut world, revision(1));
    let mut recorded = stored_group(&world).changes.clone();
    // A change that had ended before the migration has no way back.
    recorded[2].rolls_back = false;

    forget_changes(&mut world.state);
    reopen_as(&mut world, 5);
    migrate(&mut world, FormatMigration::default());
    assert_eq!(stored_group(&world).changes, recorded);

    let undo = plan_undo_of(&world, 2, &[]).unwrap();
    run_change(&mut world, &undo);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn the_migration_masks_errors_and_moves_facts_from_sentences_to_fields() {
    let mut world = world_of_format(4);
    let error = "handler.lua:2: cannot open sesame";
    let operation = world.state.operations.values_mut().next().unwrap();
    operation.error = Some(Failure::new(Code::PLUGIN_THROWS, error));
    operation.steps[0].summary = "1/1 node runs it; traffic: 250 requests, no errors".into();
    operation.interventions.notes.push(InterventionNote {
        at: operation.created_at,
        verb: "hold".into(),
        node: None,
        reason: format!("PLUGIN_THROWS {}: 3 uncaught errors", node(1)),
        failure: None,
    });

    let masked = "handler.lua:2: cannot open ****";
    let migration = FormatMigration {
        masked_errors: [(Digest::of(error.as_bytes()), masked.to_owned())].into(),
        ..FormatMigration::default()
    };
    migrate(&mut world, migration);

    let operation = world.state.operations.values().next().unwrap();
    assert_eq!(operation.error.as_ref().unwrap().message, masked);
    assert_eq!(
        operation.steps[0].checked.as_deref(),
        Some("250 requests, no errors")
    );
    let failure = NodeFailure {
        node: node(1),
        code: Code::PLUGIN_THROWS,
    };
    assert_eq!(operation.interventions.notes[0].failure, Some(failure));
}

#[test]
fn a_group_takes_no_new_change_until_each_agent_has_named_the_current_format() {
    let mut world = world_of_format(7);
    migrate(&mut world, FormatMigration::default());
    let begin = |world: &World, id: &str| ensure_may_begin(&world.state, group().as_str(), id);

    connect_agent(&mut world, 0, Format::CURRENT);
    connect_agent(&mut world, 1, Format(7));
    let refusal = begin(&world, "new").unwrap_err();
    assert_eq!(refusal.code, Code::FORMAT_MISMATCH);
    assert!(refusal.message.contains(node(1).as_str()), "{refusal}");
    assert!(!refusal.message.contains(node(0).as_str()), "{refusal}");

    // A client that lost its answer in the upgrade's election still learns its result.
    begin(&world, &stored_group(&world).changes[0].request.id).unwrap();

    connect_agent(&mut world, 1, Format(Format::CURRENT.0 + 1));
    begin(&world, "new").unwrap_err();
    connect_agent(&mut world, 1, Format::CURRENT);
    begin(&world, "new").unwrap();
}
