//! Holds, windows, decommissioning and readmission of nodes while operations run.

use kctl_core::desired::node_spec;
use kctl_core::rollout::fleet::{RejectReason, stranger};
use kctl_core::state::Command;
use kctl_core::state::maintenance::{GroupChange, NodeChange, has_outdated_state};
use kctl_core::state::model::Node;
use kctl_core::state::operation::{OperationKind, Phase, StepKind, Verdict};
use kctl_shared::name::NodeId;
use kctl_shared::spec::Grant;
use kctl_shared::time::Timestamp;
use rand::RngExt as _;

use crate::world::{World, group};

fn node(n: usize) -> NodeId {
    NodeId::parse(&format!("n{n}")).unwrap()
}

fn installed(nodes: usize) -> World {
    let mut world = World::new(3, nodes);
    world.install("1.0.0");
    world.heal();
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
    assert!(world.waits_for("NODE_HELD"), "{:?}", world.waiting());
    assert!(!world.has(1), "{:?}", world.waiting());
    world.change_node(&node(1), NodeChange::Unhold).unwrap();
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    world.assert_everywhere("1.0.0");
}

#[test]
fn the_deadline_of_a_held_node_does_not_run() {
    let mut world = World::new(1, 3);
    world.policy.node_deadline_ms = 1_000;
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
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn an_operation_begins_nothing_while_its_group_is_held() {
    let mut world = installed(4);
    world.configure();
    world.change_group(GroupChange::Hold).unwrap();
    world.remove();
    world.run(200);
    assert!(world.waits_for("GROUP_HELD"), "{:?}", world.waiting());
    assert!(
        world
            .operation()
            .steps
            .iter()
            .all(|s| s.started_at.is_none())
    );
    assert!(world.operation().applier.is_none());
    world.change_group(GroupChange::Unhold).unwrap();
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    world.assert_gone();
}

#[test]
fn no_operation_begins_on_a_group_with_unexpected_nodes_or_a_shared_database() {
    let mut world = World::new(1, 3);
    world.install("1.0.0");
    world.heal();
    let refused = |world: &mut World| world.refused_install("2.0.0", false);
    assert_eq!(refused(&mut world), None);
    world.change_group(GroupChange::Expect(Some(4))).unwrap();
    assert_eq!(refused(&mut world).unwrap(), "UNEXPECTED_NODES");
    world.join();
    assert_eq!(refused(&mut world), None);
    world.change_group(GroupChange::Expect(Some(3))).unwrap();
    assert_eq!(refused(&mut world).unwrap(), "UNEXPECTED_NODES");
    world.change_group(GroupChange::Expect(None)).unwrap();
    assert_eq!(refused(&mut world), None);

    world.join_another_group();
    assert_eq!(refused(&mut world).unwrap(), "WRONG_GROUPING");
    world
        .change_group(GroupChange::SharesDatabase(true))
        .unwrap();
    assert_eq!(refused(&mut world), None);
}

#[test]
fn running_plugins_change_only_during_maintenance_windows() {
    let mut world = World::new(1, 4);
    // The world begins on Thursday 1970-01-01 at 00:16:40.
    let windows = vec!["Thu 02:00-03:00".parse().unwrap()];
    world.change_group(GroupChange::Windows(windows)).unwrap();
    world.install("1.0.0");
    world.run(400);
    assert!(world.waits_for("WINDOW_CLOSED"), "{:?}", world.waiting());
    let begun = |w: &World| {
        w.operation()
            .steps
            .iter()
            .any(|s| s.kind == StepKind::Enable && s.started_at.is_some())
    };
    assert!(!begun(&world));
    world.now = Timestamp(2 * 3_600_000 - 1_000);
    world.run(3);
    assert!(!begun(&world));
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert!(world.now >= Timestamp(2 * 3_600_000));
    world.assert_everywhere("1.0.0");
}

#[test]
fn a_rollback_does_not_wait_for_a_window() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.break_node(3);
    world.run_until("enabled on the first node", |w| w.has(0));
    world
        .change_group(GroupChange::Windows(vec![
            "Mon 00:00-00:01".parse().unwrap(),
        ]))
        .unwrap();
    world.abort().unwrap();
    world.heal_but_broken();
    assert_eq!(world.phase(), Phase::Aborted);
    assert!(world.now < Timestamp(3_600_000));
    assert!(!world.has(0));
}

#[test]
fn a_decommissioned_node_is_emptied_and_cannot_return_without_approval() {
    let mut world = installed(4);
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
    world.run(100);
    assert_eq!(world.nodes(), [node(0), node(1), node(2)]);
    assert!(world.state.gone.contains_key(&node(3)));
    let back = world.state.gone[&node(3)].nonce.clone();
    let facts = world.state.nodes[&node(0)].facts.clone();
    let register = |boot| Command::RegisterNode {
        node: node(3),
        group: group(),
        nonce: back.clone(),
        boot,
        facts: facts.clone(),
    };
    assert_eq!(
        world.try_propose(register(9)).unwrap_err(),
        "NODE_DECOMMISSIONED"
    );
    world
        .change_node(
            &node(3),
            NodeChange::Readmit {
                nonce: back.clone(),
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
    let mut world = installed(4);
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
    let answer = |w: &World| {
        let record = &w.state.nodes[&node(3)];
        (record.boot, record.leaves_under().unwrap())
    };
    let shown = |answer| NodeChange::Forget {
        proof: "nothing of kctl's is left there".into(),
        answer: Some(answer),
    };
    let first = answer(&world);
    let record = world.state.nodes[&node(3)].clone();
    let nonce = record.nonce;
    let facts = record.facts;
    let boot = record.boot + 1;
    let register = Command::RegisterNode {
        node: node(3),
        group: group(),
        nonce,
        boot,
        facts,
    };
    world.try_propose(register).unwrap();
    assert_eq!(
        world.change_node(&node(3), shown(first)).unwrap_err(),
        "SUPERSEDED",
        "the agent has started again"
    );
    let second = answer(&world);
    world.change_node(&node(3), NodeChange::Reconcile).unwrap();
    assert_eq!(
        world.change_node(&node(3), shown(second)).unwrap_err(),
        "SUPERSEDED",
        "the node has a new grant"
    );
    let third = answer(&world);
    world.change_node(&node(3), shown(third)).unwrap();
    assert_eq!(
        world.change_node(&node(3), shown(third)).unwrap_err(),
        "SUPERSEDED",
        "the node is already forgotten"
    );
}

#[test]
fn a_leaving_node_stays_while_its_plugin_is_in_use() {
    let mut world = installed(4);
    world.configure();
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
    world.run(100);
    assert!(
        world.has(3),
        "without the plugin, its Kong could no longer load its routes"
    );
    world.remove();
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_eq!(world.nodes().len(), 3);
}

#[test]
fn a_leaving_node_is_not_forgotten_before_it_drops_a_plugin_that_is_being_removed() {
    let mut world = installed(4);
    world.configure();
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
    world.run(100);
    assert!(world.has(3));
    world.remove();
    loop {
        let had = world.has(3);
        world.run(1);
        if world.nodes().len() == 3 {
            assert!(!had, "the node was forgotten while it had the plugin");
            break;
        }
    }
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn reconcile_makes_a_leaving_node_try_again() {
    let mut world = installed(4);
    let grant = |w: &World| {
        node_spec(&w.state, &node(3))
            .plugins
            .values()
            .map(|p| p.grant)
            .max()
    };
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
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
    let mut world = installed(3);
    world.remove();
    world.heal();
    let before = node_spec(&world.state, &node(2)).hash();
    world
        .change_node(&node(2), NodeChange::Decommission { attested: false })
        .unwrap();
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
    world
        .change_node(&node(3), NodeChange::Decommission { attested: false })
        .unwrap();
    let spec = |w: &World| node_spec(&w.state, &node(3));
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
    world.run_until("enabled on the first node", |w| w.has(0));
    world
        .change_node(&node(0), NodeChange::Decommission { attested: false })
        .unwrap();
    world.reinstall(&node(0));
    let waits = |w: &World| {
        w.operation()
            .steps
            .iter()
            .any(|s| s.open_nodes().any(|(n, _)| *n == node(0)))
    };
    assert!(!waits(&world));
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_new_node_with_the_name_of_a_former_one_starts_over() {
    let mut world = installed(4);
    world.configure();
    world.remove();
    let dropped = |w: &World| {
        let over = w
            .operation()
            .steps
            .iter()
            .filter(|s| s.kind == StepKind::Disable && s.is_over());
        over.flat_map(|s| s.nodes.keys()).next().cloned()
    };
    world.run_until("dropped anywhere", |w| dropped(w).is_some());
    let id = dropped(&world).unwrap();
    let record = world.state.nodes[&id].clone();
    world.burn(&id).unwrap();
    world.now = Timestamp(world.now.0 + 1);
    let group = record.group;
    let facts = record.facts;
    let register = Command::RegisterNode {
        node: id.clone(),
        group,
        nonce: "new".into(),
        boot: 1,
        facts,
    };
    world.try_propose(register).unwrap();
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
    let late = |w: &World, n| Command::Dispatch {
        operation: w.current.clone(),
        step: 0,
        nodes: vec![node(n)],
    };
    world
        .change_node(&node(1), NodeChange::Hold { drain: false })
        .unwrap();
    assert_eq!(
        world.try_propose(late(&world, 1)).unwrap_err(),
        "SUPERSEDED"
    );
    world.try_propose(late(&world, 2)).unwrap();
    assert_eq!(
        world.try_propose(late(&world, 2)).unwrap_err(),
        "SUPERSEDED",
        "its proof belongs to the first dispatch"
    );
    world.change_group(GroupChange::Hold).unwrap();
    assert_eq!(
        world.try_propose(late(&world, 3)).unwrap_err(),
        "SUPERSEDED"
    );
}

/// The nodes of the operation's open steps of a kind, in order. Asserts that they name all nine nodes.
fn order(world: &World, kind: StepKind) -> Vec<Vec<NodeId>> {
    let steps = world
        .operation()
        .steps
        .iter()
        .filter(|s| s.kind == kind && !s.is_over());
    let order: Vec<Vec<_>> = steps.map(|s| s.nodes.keys().cloned().collect()).collect();
    assert_eq!(order.iter().flatten().count(), 9, "{order:?}");
    order
}

#[test]
fn a_node_that_gains_or_loses_its_admin_api_moves_to_the_right_step_of_a_removal() {
    let mut world = World::new(3, 9);
    world.install("1.0.0");
    world.heal();
    world.remove();
    world.turns_out(&node(5), true);
    world.turns_out(&node(0), false);
    let disabled = order(&world, StepKind::Disable);
    let wave = |n: usize| {
        disabled
            .iter()
            .position(|nodes| nodes.contains(&node(n)))
            .unwrap()
    };
    let admins = [1, 3, 4, 5, 6, 7].map(wave).into_iter().max().unwrap();
    assert!(
        admins < [0, 2, 8].map(wave).into_iter().min().unwrap(),
        "{disabled:?}"
    );

    world.run_until("all have dropped it", |w| {
        w.operation()
            .steps
            .iter()
            .all(|s| s.kind != StepKind::Disable || s.verified_nodes().count() == s.nodes.len())
    });
    world.abort().unwrap();
    world.turns_out(&node(0), true);
    world.turns_out(&node(5), false);
    let restored = order(&world, StepKind::Restore);
    let wave = |n: usize| {
        restored
            .iter()
            .position(|nodes| nodes.contains(&node(n)))
            .unwrap()
    };
    let admins = [0, 1, 3, 4, 6, 7].map(wave).into_iter().min().unwrap();
    assert!(
        admins > [2, 5, 8].map(wave).into_iter().max().unwrap(),
        "{restored:?}"
    );
    world.heal();
    assert_eq!(world.phase(), Phase::Compensated);
    world.remove();
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_removal_sorts_steps_that_were_expanded_with_outdated_admin_api_facts() {
    let mut world = World::new(3, 9);
    world.install("1.0.0");
    world.heal();
    world.remove_overtaken(&[(node(5), true), (node(0), false), (node(4), false)]);
    let disabled = order(&world, StepKind::Disable);
    let admin = |id: &NodeId| world.state.nodes[id].facts.has_admin_api;
    assert!(
        disabled
            .iter()
            .all(|ids| ids.iter().all(admin) || !ids.iter().any(admin)),
        "{disabled:?}"
    );
    assert!(
        disabled.is_sorted_by_key(|ids| !ids.iter().any(admin)),
        "{disabled:?}"
    );
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_barrier_that_needs_a_scan_only_since_the_decision_is_not_passed() {
    let mut world = installed(9);
    world.configure();
    world.remove();
    let disabling = |w: &World| {
        let current = w.operation().current();
        current.is_some_and(|s| {
            s.kind == StepKind::Disable && s.nodes.values().all(|n| n.grant.is_some())
        })
    };
    world.run_until("the first are to drop it", disabling);
    let operation = world.current.clone();
    let from = world.operation().cursor;
    let next: Vec<_> = world.operation().steps[from + 1]
        .nodes
        .keys()
        .cloned()
        .collect();
    assert!(
        next.iter()
            .all(|n| world.state.nodes[n].facts.has_admin_api),
        "{next:?}"
    );
    let verdicts = world.operation().steps[from]
        .nodes
        .keys()
        .map(|n| (n.clone(), Verdict::Verified))
        .collect();
    let settle = Command::Settle {
        operation: operation.clone(),
        step: from,
        verdicts,
        starts: None,
    };
    world.try_propose(settle).unwrap();
    // The next nodes have an Admin API, so the barrier needs no scan. They disappear before the command is applied.
    let advance = |scanned| Command::AdvanceCursor {
        operation: operation.clone(),
        from,
        summary: String::new(),
        scanned: Some(scanned),
    };
    next.iter().for_each(|node| world.burn(node).unwrap());
    assert_eq!(
        world.try_propose(advance(Grant::default())).unwrap_err(),
        "SUPERSEDED"
    );
    let applier = world.operation().applier.as_ref().unwrap().grant;
    world.try_propose(advance(applier)).unwrap();
    assert_eq!(world.operation().cursor, from + 1);
}

#[test]
fn a_report_from_before_the_agents_restart_settles_nothing() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.run_until("all are to act", |w| {
        w.operation()
            .current()
            .is_some_and(|s| s.nodes.values().all(|n| n.grant.is_some()))
    });
    let settle = |w: &World, starts| Command::Settle {
        operation: w.current.clone(),
        step: w.operation().cursor,
        verdicts: [(node(0), Verdict::Verified), (node(1), Verdict::Verified)].into(),
        starts: Some(starts),
    };
    let Node {
        group,
        nonce,
        boot,
        facts,
        ..
    } = world.state.nodes[&node(0)].clone();
    let other = world.state.nodes[&node(1)].boot;
    let again = Command::RegisterNode {
        node: node(0),
        group,
        nonce,
        boot: boot + 1,
        facts,
    };
    world.try_propose(again).unwrap();
    let decided_before = settle(&world, boot + other);
    assert_eq!(world.try_propose(decided_before).unwrap_err(), "SUPERSEDED");
    let decided_since = settle(&world, boot + 1 + other);
    world.try_propose(decided_since).unwrap();
}

#[test]
fn an_agent_with_an_older_generation_than_it_reported_needs_approval() {
    let mut world = installed(4);
    let record = world.state.nodes[&node(0)].clone();
    let heard = world.state.generation;
    let why = |w: &World, follows| {
        stranger(
            &w.state,
            &node(0),
            &record.nonce,
            record.boot + 1,
            follows,
            heard,
            false,
        )
    };
    assert_eq!(why(&world, heard), None);
    assert_eq!(why(&world, heard - 1), Some(RejectReason::RolledBack));
    let change = NodeChange::Readmit {
        nonce: record.nonce.clone(),
        boot: record.boot,
        since: None,
    };
    world.change_node(&node(0), change).unwrap();
    assert_eq!(
        why(&world, heard - 1),
        None,
        "earlier reports do not count after the approval"
    );
}

#[test]
fn operations_continue_without_a_node_that_is_attested_to_be_gone() {
    for kind in [OperationKind::Install, OperationKind::Remove] {
        let mut world = if kind == OperationKind::Remove {
            installed(5)
        } else {
            World::new(3, 5)
        };
        if kind == OperationKind::Remove {
            world.configure();
            world.remove();
        } else {
            world.install("1.0.0");
        }
        world.freeze(2);
        world.run(400);
        assert!(
            world.waits_for("AGENT_UNREACHABLE"),
            "{:?}",
            world.waiting()
        );
        world.burn(&node(2)).unwrap();
        world.heal();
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
    world.burn(&node(0)).unwrap();
    assert_eq!(world.burn(&node(1)).unwrap_err(), "EXCUSE_LAST_NODE");
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_rollback_ends_without_its_last_node() {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.run_until("enabled on the first node", |w| w.has(0));
    world.burn(&node(1)).unwrap();
    assert_eq!(world.burn(&node(0)).unwrap_err(), "EXCUSE_LAST_NODE");
    world.abort().unwrap();
    world.burn(&node(0)).unwrap();
    world.join();
    world.heal();
    assert_eq!(world.phase(), Phase::Aborted);
}

#[test]
fn a_reinstalled_node_proves_everything_again() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    world.run_until("enabled on the first node", |w| w.has(0));
    world.reinstall(&node(0));
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    world.assert_everywhere("1.0.0");
    // The same during a removal.
    world.configure();
    world.remove();
    world.run_until_disabling();
    world.reinstall(&node(1));
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    world.assert_gone();
}

#[test]
fn an_agent_with_a_restored_old_state_is_detected() {
    let mut world = World::new(1, 4);
    world.install("1.0.0");
    let verified = |w: &World| {
        w.operation().steps[0]
            .verified_nodes()
            .next()
            .map(|(id, n)| (id.clone(), n.grant.unwrap()))
    };
    world.run_until("verified anywhere", |w| verified(w).is_some());
    let (id, grant) = verified(&world).unwrap();
    assert!(!has_outdated_state(&world.state, &id, grant.index));
    assert!(has_outdated_state(&world.state, &id, grant.index - 1));
    let nonce = world.state.nodes[&id].nonce.clone();
    world
        .change_node(
            &id,
            NodeChange::Readmit {
                nonce,
                boot: 1,
                since: None,
            },
        )
        .unwrap();
    assert!(
        !has_outdated_state(&world.state, &id, 0),
        "after the approval it is accepted"
    );
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn an_outdated_approval_is_rejected() {
    let mut world = installed(4);
    let Node {
        group,
        boot,
        facts,
        since,
        ..
    } = world.state.nodes[&node(0)].clone();
    let again = NodeChange::Readmit {
        nonce: "another".into(),
        boot,
        since: Some(since),
    };
    world.change_node(&node(0), again.clone()).unwrap();
    let started = Command::RegisterNode {
        node: node(0),
        group,
        nonce: "another".into(),
        boot: boot + 1,
        facts,
    };
    world.try_propose(started).unwrap();
    assert_eq!(
        world.change_node(&node(0), again).unwrap_err(),
        "SUPERSEDED"
    );
    assert_eq!(world.state.nodes[&node(0)].boot, boot + 1);
}

#[test]
fn a_readmitted_node_must_prove_again_that_it_dropped_the_plugin() {
    let mut world = installed(5);
    world.remove();
    let of = |w: &World, over| {
        let mut steps = w
            .operation()
            .steps
            .iter()
            .filter(|s| s.kind == StepKind::Disable);
        steps
            .find(|s| s.is_over() == over && !s.nodes.is_empty())
            .map(|s| s.nodes.clone())
    };
    world.run_until("past its first wave", |w| of(w, true).is_some());
    let id = of(&world, true).unwrap().into_keys().next().unwrap();
    let nonce = world.state.nodes[&id].nonce.clone();
    world
        .change_node(
            &id,
            NodeChange::Readmit {
                nonce,
                boot: 1,
                since: None,
            },
        )
        .unwrap();
    let asked = world
        .operation()
        .steps
        .iter()
        .filter(|s| s.kind == StepKind::Disable && !s.is_over());
    assert!(asked.into_iter().any(|s| s.nodes.contains_key(&id)));
    world.heal();
    assert_eq!(world.phase(), Phase::Succeeded);
    world.assert_gone();
}

#[test]
fn reconcile_retries_a_failure_outside_of_operations() {
    let mut world = installed(3);
    world.join();
    world.break_node(3);
    world.run(100);
    world.mend_node(3);
    world.run(100);
    assert!(
        !world.has(3),
        "outside of operations, a failure is final for its grant"
    );
    world.change_node(&node(3), NodeChange::Reconcile).unwrap();
    world.run(100);
    assert!(world.has(3));
    // Later operations work as usual.
    world.install("2.0.0");
    world.heal();
    world.assert_everywhere("2.0.0");
}

#[test]
fn operations_end_after_random_changes_of_nodes() {
    let mut said = [0_usize; 6];
    for seed in crate::seeds() {
        let mut world = World::new(seed, 5);
        world.install("1.0.0");
        for round in 0..600 {
            if world.nodes().is_empty() {
                world.join();
            }
            let n = world.rng.random_range(0..world.nodes().len());
            let id = world.nodes()[n].clone();
            let verb = world.rng.random_range(0..120);
            let outcome = match verb {
                0 => world.change_node(&id, NodeChange::Hold { drain: false }),
                1 => world.change_node(&id, NodeChange::Unhold),
                2 => world.change_node(&id, NodeChange::Decommission { attested: false }),
                3 if world.rng.random_bool(0.3) => world.burn(&id),
                4 if world.rng.random_bool(0.3) && world.nodes().len() < 8 => {
                    world.join();
                    Ok(())
                }
                5 => {
                    world.reinstall(&id);
                    Ok(())
                }
                _ => {
                    world.chaos(1);
                    continue;
                }
            };
            said[verb] += usize::from(outcome.is_ok());
            if round > 300
                && !world.nodes().is_empty()
                && world.phase() == Phase::Succeeded
                && world.operation().kind == OperationKind::Install
            {
                world.configure();
                world.remove();
            }
        }
        for id in world.nodes() {
            world.change_node(&id, NodeChange::Unhold).unwrap();
        }
        // At least one node needs an Admin API; among any three that join, one or more have it.
        (0..3).for_each(|_| world.join());
        world.heal();
        assert!(
            world.phase().has_ended(),
            "seed {seed}: {:?}",
            world.waiting()
        );
    }
    assert!(
        crate::seeds().len() < 100 || said.iter().all(|n| *n > 20),
        "{said:?}"
    );
}

#[test]
fn a_node_leaves_with_its_plugins_or_stays_only_between_operations() {
    let mut world = installed(3);
    world
        .change_node(&node(2), NodeChange::Decommission { attested: false })
        .unwrap();
    world.install("2.0.0");
    for (n, change) in [(1, NodeChange::LeaveWithPlugins), (2, NodeChange::Stay)] {
        assert!(
            world
                .change_node(&node(n), change)
                .unwrap_err()
                .contains("PLUGIN_BUSY")
        );
    }
    world.heal();

    world
        .change_node(&node(1), NodeChange::LeaveWithPlugins)
        .unwrap();
    let spec = node_spec(&world.state, &node(1));
    assert!(spec.released);
    assert!(spec.plugins.is_empty());
    world.run(50);
    assert!(world.state.gone.contains_key(&node(1)));
}
