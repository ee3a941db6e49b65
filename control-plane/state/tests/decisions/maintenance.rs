//! Tests how operations deal with changes to nodes and groups: holds, maintenance windows,
//! decommissioning, readmission of agents, and nodes that gain or lose their Admin API.
//!
//! An *entity* is a configuration of the plugin in Kong. A *grant* identifies the decision that
//! lets a node act, and `boot` numbers the starts of its agent. A `nonce` identifies one
//! installation of the agent. A *generation* numbers the desired states (*specs*) that an agent
//! follows; like a grant, it is an index in the cluster's log.
//!
//! A *held* node or group must not be changed. A decommissioned node is *leaving* until its agent
//! reports that kctl's plugins are gone, and then the leader *forgets* it. A person can instead
//! *attest* that the machine no longer exists (`destroy_node`). To *settle* a node is to record its
//! result in a step, and a *barrier* is the check that ends the step.
//!
//! `SUPERSEDED` is the rejection of a command that was decided on an older state.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Grant;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::{RejectReason, find_reject_reason};
use kctl_state::desired::node_spec;
use kctl_state::state::Command;
use kctl_state::state::maintenance::{GroupChange, NodeChange, has_outdated_state};
use kctl_state::state::model::Node;
use kctl_state::state::operation::{NodeVerdict, OperationKind, OperationStep, Phase, StepKind};
use rand::RngExt as _;

use crate::people::ActionCounts;
use crate::people::abort;
use crate::world::assertions::{assert_plugin_gone, assert_running_everywhere, assert_waits_for};
use crate::world::{AdminApi, World, group, node, registration};

const HOUR_MS: u64 = 3_600_000;

fn decommission(world: &mut World, n: usize) {
    let change = NodeChange::Decommission { attested: false };
    world.change_node(&node(n), change).unwrap();
}

/// A person approves the node's present installation again, from its first start on.
fn readmit(world: &mut World, id: &NodeId) {
    let change = NodeChange::Readmit {
        nonce: world.state.nodes[id].nonce.clone(),
        boot: 1,
        since: None,
    };
    world.change_node(id, change).unwrap();
}

fn register_restart(world: &mut World, n: usize) {
    let mut record = world.state.nodes[&node(n)].clone();
    record.boot += 1;
    world.try_propose(registration(&node(n), record)).unwrap();
}

/// The leader's decision to forget the leaving node `n`. It names the agent's present start and
/// grant, and is valid only while both stay the same.
fn decide_to_forget(world: &World, n: usize) -> NodeChange {
    let record = &world.state.nodes[&node(n)];
    NodeChange::Forget {
        proof: "nothing of kctl's is left there".into(),
        answer: Some((record.boot, record.leaving_grant().unwrap())),
    }
}

/// The command that records `nodes` as verified in the current step. If `sum_of_boots` is given,
/// the command is valid only while the start numbers of their agents add up to it.
fn settle_as_verified(world: &World, nodes: &[NodeId], sum_of_boots: Option<u64>) -> Command {
    Command::Settle {
        operation: world.current.clone(),
        step: world.operation().cursor,
        verdicts: nodes
            .iter()
            .map(|id| (id.clone(), NodeVerdict::Verified))
            .collect(),
        starts: sum_of_boots,
    }
}

/// The command that passes the barrier after `step`. It claims that a scan of Kong under
/// `scan_grant` has found no entity.
fn pass_barrier(world: &World, step: usize, scan_grant: Grant) -> Command {
    Command::AdvanceCursor {
        operation: world.current.clone(),
        from: step,
        summary: String::new(),
        scanned: Some(scan_grant),
        checked: None,
        traffic_notes: None,
    }
}

fn nodes_of_step(world: &World, step: usize) -> Vec<NodeId> {
    world.operation().steps[step]
        .nodes
        .keys()
        .cloned()
        .collect()
}

fn is_fully_dispatched(step: &OperationStep) -> bool {
    step.nodes.values().all(|entry| entry.grant.is_some())
}

/// Runs a removal until a wave is over, and returns a node of that wave.
fn run_until_a_node_has_dropped_the_plugin(world: &mut World) -> NodeId {
    let find_node = |world: &World| {
        world
            .operation()
            .steps_of(StepKind::Disable)
            .filter(|wave| wave.is_over())
            .find_map(|wave| wave.nodes.keys().next().cloned())
    };
    world.run_until("past its first wave", |world| find_node(world).is_some());
    find_node(world).unwrap()
}

fn world_with_plugin(nodes: usize) -> World {
    let mut world = World::new(3, nodes);
    world.install("1.0.0");
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    world
}

#[test]
fn an_operation_waits_for_a_held_node_and_does_not_change_it() {
    let mut world = World::new(1, 4);
    world
        .change_node(&node(1), NodeChange::Hold { drain: false })
        .unwrap();
    world.install("1.0.0");
    world.run(400);
    assert_waits_for(&world, "NODE_HELD");
    assert!(!world.has_loaded(1), "{:?}", world.waiting());

    world.change_node(&node(1), NodeChange::Unhold).unwrap();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn the_deadline_of_a_held_node_does_not_run() {
    // The 8,000 rounds below are over half an hour, far beyond the node deadline.
    let mut world = World::new(1, 3);
    world.install("1.0.0");
    world.run(3);
    for n in 0..3 {
        world
            .change_node(&node(n), NodeChange::Hold { drain: true })
            .unwrap();
    }
    world.run(8_000);
    assert_eq!(world.phase(), Phase::Progressing);

    for n in 0..3 {
        world.change_node(&node(n), NodeChange::Unhold).unwrap();
    }
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn an_operation_begins_nothing_while_its_group_is_held() {
    let mut world = world_with_plugin(4);
    world.create_entity();
    world.change_group(GroupChange::Hold).unwrap();
    world.remove();
    world.run(200);
    assert_waits_for(&world, "GROUP_HELD");
    assert!(
        world
            .operation()
            .steps
            .iter()
            .all(|step| step.started_at.is_none())
    );
    assert!(world.operation().applier.is_none());

    world.change_group(GroupChange::Unhold).unwrap();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

#[test]
fn no_operation_begins_on_a_group_with_unexpected_nodes_or_a_shared_database() {
    let mut world = World::new(1, 3);
    world.install("1.0.0");
    world.finish();
    assert_eq!(world.install_rejection("2.0.0"), None);

    // One node too few.
    world.change_group(GroupChange::Expect(Some(4))).unwrap();
    assert_eq!(
        world.install_rejection("2.0.0").unwrap(),
        "UNEXPECTED_NODES"
    );
    world.join();
    assert_eq!(world.install_rejection("2.0.0"), None);

    // One node too many.
    world.change_group(GroupChange::Expect(Some(3))).unwrap();
    assert_eq!(
        world.install_rejection("2.0.0").unwrap(),
        "UNEXPECTED_NODES"
    );
    world.change_group(GroupChange::Expect(None)).unwrap();
    assert_eq!(world.install_rejection("2.0.0"), None);

    // Another group on the same database.
    world.join_another_group();
    assert_eq!(world.install_rejection("2.0.0").unwrap(), "WRONG_GROUPING");
    world
        .change_group(GroupChange::SharesDatabase(true))
        .unwrap();
    assert_eq!(world.install_rejection("2.0.0"), None);
}

#[test]
fn running_plugins_change_only_during_maintenance_windows() {
    let mut world = World::new(1, 4);

    // The world begins on Thursday 1970-01-01 at 00:16:40.
    let windows = vec!["Thu 02:00-03:00".parse().unwrap()];
    world.change_group(GroupChange::Windows(windows)).unwrap();
    world.install("1.0.0");
    world.run(400);
    assert_waits_for(&world, "WINDOW_CLOSED");
    let has_wave_begun = |world: &World| {
        world
            .operation()
            .steps_of(StepKind::Enable)
            .any(|wave| wave.started_at.is_some())
    };
    assert!(!has_wave_begun(&world));

    let opens_at = Timestamp(2 * HOUR_MS);
    world.now = opens_at.minus_ms(1_000);
    world.run(3);
    assert!(!has_wave_begun(&world));

    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert!(world.now >= opens_at);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn a_rollback_does_not_wait_for_a_window() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.break_node(3);
    world.run_until("enabled on the first node", |world| world.has_loaded(0));

    // The world begins on a Thursday, so this window is days away.
    world
        .change_group(GroupChange::Windows(vec![
            "Mon 00:00-00:01".parse().unwrap(),
        ]))
        .unwrap();
    abort(&mut world).unwrap();
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Aborted);
    assert!(world.now < Timestamp(HOUR_MS));
    assert!(!world.has_loaded(0));
}

#[test]
fn a_decommissioned_node_is_emptied_and_cannot_return_without_approval() {
    let mut world = world_with_plugin(4);
    decommission(&mut world, 3);
    world.run(100);
    assert_eq!(world.nodes(), [node(0), node(1), node(2)]);
    assert!(world.state.gone.contains_key(&node(3)));

    // The same installation of the agent tries to return.
    let former_nonce = world.state.gone[&node(3)].nonce.clone();
    let facts = world.state.nodes[&node(0)].facts.clone();
    let register = |boot| Command::RegisterNode {
        node: node(3),
        group: group(),
        nonce: former_nonce.clone(),
        boot,
        facts: facts.clone(),
    };
    assert_eq!(
        world.try_propose(register(9)).unwrap_err(),
        "NODE_DECOMMISSIONED"
    );

    // A person approves its ninth start.
    world
        .change_node(
            &node(3),
            NodeChange::Readmit {
                nonce: former_nonce.clone(),
                boot: 9,
                since: None,
            },
        )
        .unwrap();
    assert_eq!(
        world.try_propose(register(8)).unwrap_err(),
        "SUPERSEDED",
        "this start is older than the approved one"
    );
    world.try_propose(register(9)).unwrap();
    assert!(world.state.gone.is_empty());
}

#[test]
fn an_outdated_proof_does_not_forget_a_leaving_node() {
    let mut world = world_with_plugin(4);
    decommission(&mut world, 3);

    let before_restart = decide_to_forget(&world, 3);
    register_restart(&mut world, 3);
    assert_eq!(
        world.change_node(&node(3), before_restart).unwrap_err(),
        "SUPERSEDED",
        "the agent has started again"
    );

    let before_new_grant = decide_to_forget(&world, 3);
    world.change_node(&node(3), NodeChange::Reconcile).unwrap();
    assert_eq!(
        world.change_node(&node(3), before_new_grant).unwrap_err(),
        "SUPERSEDED",
        "the node has a new grant"
    );

    let up_to_date = decide_to_forget(&world, 3);
    world.change_node(&node(3), up_to_date.clone()).unwrap();
    assert_eq!(
        world.change_node(&node(3), up_to_date).unwrap_err(),
        "SUPERSEDED",
        "the node is already forgotten"
    );
}

#[test]
fn a_leaving_node_stays_while_its_plugin_is_in_use() {
    let mut world = world_with_plugin(4);
    world.create_entity();
    decommission(&mut world, 3);
    world.run(100);
    assert!(
        world.has_loaded(3),
        "without the plugin, its Kong could no longer load its routes"
    );
    world.remove();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_eq!(world.nodes().len(), 3);
}

#[test]
fn a_leaving_node_is_not_forgotten_before_it_drops_a_plugin_that_is_being_removed() {
    let mut world = world_with_plugin(4);
    world.create_entity();
    decommission(&mut world, 3);
    world.run(100);
    assert!(world.has_loaded(3));

    // Run the removal round by round, until the leader forgets the node.
    world.remove();
    loop {
        let had_plugin = world.has_loaded(3);
        world.run(1);
        if world.nodes().len() == 3 {
            assert!(
                !had_plugin,
                "the node was forgotten while it had the plugin"
            );
            break;
        }
    }
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn reconcile_makes_a_leaving_node_try_again() {
    let mut world = world_with_plugin(4);
    let grant = |world: &World| {
        node_spec(&world.state, &node(3))
            .plugins
            .values()
            .map(|status| status.grant)
            .max()
    };
    decommission(&mut world, 3);
    let before = grant(&world);
    world.change_node(&node(3), NodeChange::Reconcile).unwrap();
    assert!(grant(&world) > before);
    world.run(100);
    assert_eq!(
        world.nodes().len(),
        3,
        "its answer to the new grant is the proof that it may be forgotten"
    );
}

#[test]
fn a_node_without_plugins_leaves_at_once() {
    let mut world = world_with_plugin(3);
    world.remove();
    world.finish();
    let before = node_spec(&world.state, &node(2)).hash();
    decommission(&mut world, 2);
    assert_eq!(
        node_spec(&world.state, &node(2)).hash(),
        before,
        "the spec does not change"
    );
    world.run(20);
    assert_eq!(world.nodes().len(), 2);
}

#[test]
fn the_spec_of_a_leaving_node_names_plugins_of_new_operations() {
    let mut world = World::new(1, 4);
    decommission(&mut world, 3);
    let spec = |world: &World| node_spec(&world.state, &node(3));
    let before = spec(&world);
    world.install("1.0.0");
    let after = spec(&world);
    assert_ne!(before.plugins, after.plugins);
    assert!(
        before.generation < after.generation,
        "a changed spec needs a new generation"
    );
}

#[test]
fn no_barrier_waits_for_a_leaving_node_that_is_reinstalled() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.run_until("enabled on the first node", |world| world.has_loaded(0));
    decommission(&mut world, 0);
    world.reinstall(&node(0));
    for step in &world.operation().steps {
        assert!(step.open_nodes().all(|(id, _)| *id != node(0)));
    }
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_new_node_with_the_name_of_a_former_one_starts_over() {
    let mut world = world_with_plugin(4);
    world.create_entity();
    world.remove();
    let id = run_until_a_node_has_dropped_the_plugin(&mut world);

    let successor = Node {
        nonce: "new".into(),
        boot: 1,
        ..world.state.nodes[&id].clone()
    };
    world.destroy_node(&id).unwrap();
    world.now = world.now.plus_ms(1);
    world.try_propose(registration(&id, successor)).unwrap();

    let spec = node_spec(&world.state, &id);
    assert!(
        spec.plugins.is_empty(),
        "dispatches of the former node do not count: {spec:?}"
    );
}

#[test]
fn an_outdated_dispatch_is_rejected_for_held_and_already_dispatched_nodes() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    let dispatch_command = |world: &World, n| Command::Dispatch {
        operation: world.current.clone(),
        step: 0,
        nodes: vec![node(n)],
    };

    world
        .change_node(&node(1), NodeChange::Hold { drain: false })
        .unwrap();
    assert_eq!(
        world.try_propose(dispatch_command(&world, 1)).unwrap_err(),
        "SUPERSEDED"
    );

    world.try_propose(dispatch_command(&world, 2)).unwrap();
    assert_eq!(
        world.try_propose(dispatch_command(&world, 2)).unwrap_err(),
        "SUPERSEDED",
        "its proof belongs to the first dispatch"
    );

    world.change_group(GroupChange::Hold).unwrap();
    assert_eq!(
        world.try_propose(dispatch_command(&world, 3)).unwrap_err(),
        "SUPERSEDED"
    );
}

/// The nodes of the operation's open steps of a kind, in order. Asserts that they name all nine
/// nodes.
fn nodes_by_open_wave(world: &World, kind: StepKind) -> Vec<Vec<NodeId>> {
    let steps = world
        .operation()
        .steps
        .iter()
        .filter(|step| step.kind == kind && !step.is_over());
    let order: Vec<Vec<_>> = steps
        .map(|step| step.nodes.keys().cloned().collect())
        .collect();
    assert_eq!(order.iter().flatten().count(), 9, "{order:?}");
    order
}

/// Asserts that each of the `earlier` nodes is in an earlier open wave than each of the `later`
/// ones.
#[track_caller]
fn assert_wave_order(world: &World, kind: StepKind, earlier: &[usize], later: &[usize]) {
    let waves = nodes_by_open_wave(world, kind);
    let wave_of = |n: &usize| {
        waves
            .iter()
            .position(|wave| wave.contains(&node(*n)))
            .unwrap()
    };
    let last_of_earlier = earlier.iter().map(wave_of).max();
    let first_of_later = later.iter().map(wave_of).min();
    assert!(last_of_earlier < first_of_later, "{waves:?}");
}

#[test]
fn a_node_that_gains_or_loses_its_admin_api_moves_to_the_right_step_of_a_removal() {
    let mut world = World::new(3, 9);
    world.install("1.0.0");
    world.finish();
    world.remove();

    // Nodes with an Admin API drop the plugin first. Until now, nodes 2, 5 and 8 had none.
    world.report_admin_api(&node(5), AdminApi::Present);
    world.report_admin_api(&node(0), AdminApi::Absent);
    assert_wave_order(&world, StepKind::Disable, &[1, 3, 4, 5, 6, 7], &[0, 2, 8]);

    // After an abort, they get it back last.
    world.run_until("all have dropped it", |world| {
        world
            .operation()
            .steps_of(StepKind::Disable)
            .all(|wave| wave.verified_nodes().count() == wave.nodes.len())
    });
    abort(&mut world).unwrap();
    world.report_admin_api(&node(0), AdminApi::Present);
    world.report_admin_api(&node(5), AdminApi::Absent);
    assert_wave_order(&world, StepKind::Restore, &[2, 5, 8], &[0, 1, 3, 4, 6, 7]);

    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    world.remove();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_removal_sorts_steps_that_were_expanded_with_outdated_admin_api_facts() {
    let mut world = World::new(3, 9);
    world.install("1.0.0");
    world.finish();
    world.remove_with_outdated_steps(&[
        (node(5), AdminApi::Present),
        (node(0), AdminApi::Absent),
        (node(4), AdminApi::Absent),
    ]);

    // No wave mixes the two kinds of node, and those with an Admin API come first.
    let waves = nodes_by_open_wave(&world, StepKind::Disable);
    let has_admin_api = |id: &NodeId| world.state.nodes[id].facts.has_admin_api;
    assert!(
        waves
            .iter()
            .all(|ids| ids.iter().all(has_admin_api) || !ids.iter().any(has_admin_api)),
        "{waves:?}"
    );
    assert!(
        waves.is_sorted_by_key(|ids| !ids.iter().any(has_admin_api)),
        "{waves:?}"
    );
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_barrier_is_rejected_if_it_came_to_need_a_scan_after_the_decision() {
    let mut world = world_with_plugin(9);
    world.create_entity();
    world.remove();
    world.run_until("the first wave is dispatched", |world| {
        world
            .operation()
            .current_step()
            .is_some_and(|step| step.kind == StepKind::Disable && is_fully_dispatched(step))
    });

    let first_wave = world.operation().cursor;
    let next_nodes = nodes_of_step(&world, first_wave + 1);
    assert!(
        next_nodes
            .iter()
            .all(|n| world.state.nodes[n].facts.has_admin_api),
        "{next_nodes:?}"
    );

    // Settle the first wave by hand, so that the leader does not pass its barrier.
    let settle = settle_as_verified(&world, &nodes_of_step(&world, first_wave), None);
    world.try_propose(settle).unwrap();

    // Kong must be scanned for entities after the last wave with an Admin API. The next wave still
    // has such nodes, so the leader decides to advance without a scan. But those nodes disappear
    // before its command is applied, which makes this wave the last one.
    let no_scan = Grant::default();
    let without_scan = pass_barrier(&world, first_wave, no_scan);
    for id in &next_nodes {
        world.destroy_node(id).unwrap();
    }
    assert_eq!(world.try_propose(without_scan).unwrap_err(), "SUPERSEDED");

    // It passes with a current scan by the applier, the node that works on entities.
    let applier_grant = world.operation().applier.as_ref().unwrap().grant;
    let with_scan = pass_barrier(&world, first_wave, applier_grant);
    world.try_propose(with_scan).unwrap();
    assert_eq!(world.operation().cursor, first_wave + 1);
}

#[test]
fn a_report_from_before_the_agents_restart_settles_nothing() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.run_until("all nodes are dispatched", |world| {
        world
            .operation()
            .current_step()
            .is_some_and(is_fully_dispatched)
    });
    let nodes = [node(0), node(1)];
    let sum_of_boots = world.state.nodes[&node(0)].boot + world.state.nodes[&node(1)].boot;
    register_restart(&mut world, 0);

    let decided_before = settle_as_verified(&world, &nodes, Some(sum_of_boots));
    assert_eq!(world.try_propose(decided_before).unwrap_err(), "SUPERSEDED");
    let decided_since = settle_as_verified(&world, &nodes, Some(sum_of_boots + 1));
    world.try_propose(decided_since).unwrap();
}

#[test]
fn an_agent_with_an_older_generation_than_it_reported_needs_approval() {
    let mut world = world_with_plugin(4);
    let record = world.state.nodes[&node(0)].clone();
    let reported_generation = world.state.generation;
    let is_connected = false;
    // The same installation connects after a restart, and says which generation it follows. An
    // older one than it has reported means that its state was restored from an old copy.
    let reject_reason = |world: &World, generation| {
        find_reject_reason(
            &world.state,
            &node(0),
            &record.nonce,
            record.boot + 1,
            generation,
            reported_generation,
            is_connected,
        )
    };
    assert_eq!(reject_reason(&world, reported_generation), None);
    assert_eq!(
        reject_reason(&world, reported_generation - 1),
        Some(RejectReason::RolledBack)
    );

    // A person approves the installation as it is.
    let change = NodeChange::Readmit {
        nonce: record.nonce.clone(),
        boot: record.boot,
        since: None,
    };
    world.change_node(&node(0), change).unwrap();
    assert_eq!(
        reject_reason(&world, reported_generation - 1),
        None,
        "earlier reports do not count after the approval"
    );
}

#[test]
fn operations_continue_without_a_node_that_is_attested_to_be_gone() {
    for kind in [OperationKind::Install, OperationKind::Remove] {
        let mut world = if kind == OperationKind::Remove {
            world_with_plugin(5)
        } else {
            World::new(3, 5)
        };
        if kind == OperationKind::Remove {
            world.create_entity();
            world.remove();
        } else {
            world.install("1.0.0");
        }
        world.freeze(2);
        world.run(400);
        assert_waits_for(&world, "AGENT_UNREACHABLE");
        world.destroy_node(&node(2)).unwrap();
        world.finish();
        assert_eq!(world.phase(), Phase::Succeeded, "{kind:?}");
        assert!(
            !world.operation().is_partial(),
            "a node that is gone does not make the result partial"
        );
    }
}

#[test]
fn the_last_node_of_an_operation_cannot_be_decommissioned() {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.destroy_node(&node(0)).unwrap();
    assert_eq!(
        world.destroy_node(&node(1)).unwrap_err(),
        "EXCUSE_LAST_NODE"
    );
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_rollback_ends_without_its_last_node() {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.run_until("enabled on the first node", |world| world.has_loaded(0));
    world.destroy_node(&node(1)).unwrap();
    assert_eq!(
        world.destroy_node(&node(0)).unwrap_err(),
        "EXCUSE_LAST_NODE"
    );
    abort(&mut world).unwrap();
    world.destroy_node(&node(0)).unwrap();
    world.join();
    world.finish();
    assert_eq!(world.phase(), Phase::Aborted);
}

#[test]
fn a_reinstalled_node_proves_everything_again() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.run_until("enabled on the first node", |world| world.has_loaded(0));
    world.reinstall(&node(0));
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_running_everywhere(&world, "1.0.0");

    // The same during a removal.
    world.create_entity();
    world.remove();
    world.run_until_first_wave_disabled();
    world.reinstall(&node(1));
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

#[test]
fn an_agent_with_a_restored_old_state_is_detected() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    let first_verified_node = |world: &World| {
        world.operation().steps[0]
            .verified_nodes()
            .next()
            .map(|(id, entry)| (id.clone(), entry.grant.unwrap()))
    };
    world.run_until("verified anywhere", |world| {
        first_verified_node(world).is_some()
    });

    // The agent must follow at least the spec that it was verified with.
    let (id, grant) = first_verified_node(&world).unwrap();
    let verified_generation = grant.index;
    let older_generation = verified_generation - 1;
    assert!(!has_outdated_state(&world.state, &id, verified_generation));
    assert!(has_outdated_state(&world.state, &id, older_generation));

    readmit(&mut world, &id);
    let oldest_generation = 0;
    assert!(
        !has_outdated_state(&world.state, &id, oldest_generation),
        "after the approval it is accepted"
    );
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn an_outdated_approval_is_rejected() {
    let mut world = world_with_plugin(4);

    // A person approves another installation. `since` says when the one that it replaces was
    // accepted. Applying the approval changes the node's `since`, so it is valid only once.
    let Node { boot, since, .. } = world.state.nodes[&node(0)];
    let approval = NodeChange::Readmit {
        nonce: "another".into(),
        boot,
        since: Some(since),
    };
    world.change_node(&node(0), approval.clone()).unwrap();
    register_restart(&mut world, 0);

    // The same approval arrives again, and must not bring back the older start.
    assert_eq!(
        world.change_node(&node(0), approval).unwrap_err(),
        "SUPERSEDED"
    );
    assert_eq!(world.state.nodes[&node(0)].boot, boot + 1);
}

#[test]
fn a_readmitted_node_must_prove_again_that_it_dropped_the_plugin() {
    let mut world = world_with_plugin(5);
    world.remove();
    let id = run_until_a_node_has_dropped_the_plugin(&mut world);

    readmit(&mut world, &id);
    let open_waves: Vec<_> = world
        .operation()
        .open_steps()
        .filter(|step| step.kind == StepKind::Disable)
        .collect();
    assert!(open_waves.iter().any(|wave| wave.nodes.contains_key(&id)));

    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

#[test]
fn reconcile_retries_a_failure_outside_of_operations() {
    let mut world = world_with_plugin(3);

    // A fourth node joins, and fails to load the group's plugin.
    world.join();
    world.break_node(3);
    world.run(100);
    world.repair_node(3);
    world.run(100);
    assert!(
        !world.has_loaded(3),
        "outside of operations, a failure is final for its grant"
    );
    world.change_node(&node(3), NodeChange::Reconcile).unwrap();
    world.run(100);
    assert!(world.has_loaded(3));

    // Later operations work as usual.
    world.install("2.0.0");
    world.finish();
    assert_running_everywhere(&world, "2.0.0");
}

/// Sometimes changes a random node, and then returns the name of the action with its result. Most
/// calls change nothing and return `None`.
fn try_random_node_change(world: &mut World) -> Option<(&'static str, Result<(), String>)> {
    const MAX_NODES: usize = 8;
    let n = world.rng.random_range(0..world.nodes().len());
    let id = world.nodes()[n].clone();
    // Each action is drawn once in so many calls. Two of them are made rarer still.
    const CALLS_PER_ACTION: usize = 120;
    match world.rng.random_range(0..CALLS_PER_ACTION) {
        0 => {
            let hold = NodeChange::Hold { drain: false };
            Some(("hold", world.change_node(&id, hold)))
        }
        1 => Some(("unhold", world.change_node(&id, NodeChange::Unhold))),
        2 => {
            let leave = NodeChange::Decommission { attested: false };
            Some(("decommission", world.change_node(&id, leave)))
        }
        3 if world.rng.random_bool(0.3) => Some(("destroy", world.destroy_node(&id))),
        4 if world.rng.random_bool(0.3) && world.nodes().len() < MAX_NODES => {
            world.join();
            Some(("join", Ok(())))
        }
        5 => {
            world.reinstall(&id);
            Some(("reinstall", Ok(())))
        }
        _ => None,
    }
}

#[test]
fn operations_end_after_random_changes_of_nodes() {
    let mut accepted = ActionCounts::new();
    for seed in crate::seeds() {
        let mut world = World::new(seed, 5);
        world.install("1.0.0");
        for round in 0..600 {
            if world.nodes().is_empty() {
                world.join();
            }
            let Some((action, outcome)) = try_random_node_change(&mut world) else {
                world.run_chaos(1);
                continue;
            };
            if outcome.is_ok() {
                *accepted.entry(action).or_default() += 1;
            }

            // In the second half, a finished install is followed by a removal.
            let has_staying_node = world.state.nodes.values().any(Node::is_staying);
            if round > 300
                && has_staying_node
                && world.phase() == Phase::Succeeded
                && world.operation().kind == OperationKind::Install
            {
                world.create_entity();
                world.remove();
            }
        }

        for id in world.nodes() {
            world.change_node(&id, NodeChange::Unhold).unwrap();
        }
        // At least one node needs an Admin API; among any three that join, one or more have it.
        for _ in 0..3 {
            world.join();
        }
        world.finish();
        assert!(
            world.phase().has_ended(),
            "seed {seed}: {:?}",
            world.waiting()
        );
    }

    // The test proves little unless each of the six actions was frequent.
    if crate::seeds().len() > 1 {
        assert_eq!(accepted.len(), 6, "{accepted:?}");
        assert!(accepted.values().all(|count| *count > 20), "{accepted:?}");
    }
}

#[test]
fn a_node_leaves_with_its_plugins_or_stays_only_between_operations() {
    let mut world = world_with_plugin(3);
    decommission(&mut world, 2);
    world.install("2.0.0");

    // During the upgrade, node 1 may not leave with its plugins, and node 2 may not cancel its
    // decommission.
    for (n, change) in [(1, NodeChange::LeaveWithPlugins), (2, NodeChange::Stay)] {
        assert_eq!(
            world.change_node(&node(n), change).unwrap_err(),
            "PLUGIN_BUSY"
        );
    }
    world.finish();

    // Afterwards node 1 may leave. Its spec names no plugin, so its agent removes none.
    world
        .change_node(&node(1), NodeChange::LeaveWithPlugins)
        .unwrap();
    let spec = node_spec(&world.state, &node(1));
    assert!(spec.released);
    assert!(spec.plugins.is_empty());
    world.run(50);
    assert!(world.state.gone.contains_key(&node(1)));
}
