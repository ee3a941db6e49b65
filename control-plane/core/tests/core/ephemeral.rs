//! Ephemeral nodes: what operations do when they go, who may take their names, and that they leave nothing behind.

use std::collections::BTreeSet;

use kctl_core::desired::node_spec;
use kctl_core::rollout::ephemeral::Arrival;
use kctl_core::rollout::fleet::{AgentReport, Fleet, LOST_MS, RejectReason};
use kctl_core::rollout::lease::LEASE_MS;
use kctl_core::rollout::plan;
use kctl_core::state::Command;
use kctl_core::state::access::{AccessChange, TokenPurpose, TokenRecord};
use kctl_core::state::churn::Departure;
use kctl_core::state::ephemeral::EphemeralAgent;
use kctl_core::state::maintenance::NodeChange;
use kctl_core::state::model::Target;
use kctl_core::state::operation::{Intervention, OnFailure, Operation, Phase, StepKind};
use kctl_shared::audit::verify;
use kctl_shared::certificate::UNLIMITED_USES;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::time::Timestamp;

use crate::configs::revision;
use crate::pods::{FORGET_AFTER_MS, PERSON, Pods, node};
use crate::world::group;

/// The verified nodes of each wave.
fn waves(operation: &Operation) -> Vec<Vec<&str>> {
    let waves = operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Enable);
    waves
        .map(|wave| {
            wave.verified_nodes()
                .map(|(node, _)| node.as_str())
                .collect()
        })
        .collect()
}

fn error(operation: &Operation) -> (Phase, Option<Code>) {
    (
        operation.phase,
        operation.error.as_ref().map(|error| error.code.clone()),
    )
}

fn installed(names: &[&str]) -> Pods {
    let mut pods = Pods::new(names);
    pods.install();
    assert_eq!(pods.finish().phase, Phase::Succeeded);
    pods
}

/// For each pod in turn: runs the operation until its spec enables the release, then ends the pod with `cause`.
fn end_canaries(pods: &mut Pods, names: &[&str], cause: Departure) {
    for name in names {
        pods.run_until(|pods| pods.enables(name));
        pods.end(name, cause);
    }
}

fn is_paused(pods: &Pods) -> bool {
    pods.operation().phase == Phase::Paused
}

#[test]
fn a_canary_that_goes_after_its_proof_is_replaced() {
    let mut pods = Pods::new(&["a", "b", "c"]);
    pods.policy.bake_ms = 30_000;
    pods.install();
    pods.run_until(|pods| waves(pods.operation())[0] == ["a"]);

    pods.silence("a");
    pods.run_until(|pods| pods.enables("b"));
    pods.wait(25_000);
    assert!(!pods.enables("c"), "the new canary bakes too");

    assert_eq!(waves(pods.finish()), [["b"], ["c"]]);
    assert_eq!(pods.operation().phase, Phase::Succeeded);
}

#[test]
fn two_nodes_that_vanish_roll_the_install_back_but_stopped_ones_do_not() {
    for (cause, outcome) in [
        (Departure::Crashed, (Phase::Failed, Some(Code::KONG_DOWN))),
        (Departure::Stopped, (Phase::Succeeded, None)),
    ] {
        let mut pods = Pods::new(&["a", "b", "c"]);
        pods.install();
        end_canaries(&mut pods, &["a", "b"], cause);

        assert_eq!(error(pods.finish()), outcome);
        assert_eq!(pods.enables("c"), cause == Departure::Stopped);
    }
}

#[test]
fn an_install_that_paused_for_vanished_nodes_can_be_resumed() {
    let mut pods = Pods::new(&["a", "b", "c"]);
    pods.policy.on_failure = OnFailure::Pause;
    pods.install();
    end_canaries(&mut pods, &["a", "b"], Departure::Crashed);
    pods.run_until(is_paused);

    pods.intervene(Intervention::Resume);
    assert_eq!(pods.finish().phase, Phase::Succeeded);
}

#[test]
fn the_approval_of_a_canary_that_has_gone_does_not_count_for_the_next_one() {
    let mut pods = Pods::new(&["a", "b", "c"]);
    pods.policy.pause_after = BTreeSet::from([1]);
    pods.install();
    pods.run_until(is_paused);
    pods.end("a", Departure::Stopped);

    let step = pods.operation().cursor;
    pods.intervene(Intervention::Promote { step });
    pods.run_until(is_paused);
    assert!(pods.enables("b"));
    assert!(!pods.enables("c"));

    pods.intervene(Intervention::Promote { step });
    assert_eq!(pods.finish().phase, Phase::Succeeded);
}

#[test]
fn an_install_whose_nodes_have_all_gone_continues_with_the_next_one() {
    for kind in [StepKind::Stage, StepKind::Preflight, StepKind::Enable] {
        let mut pods = Pods::new(&["a", "b"]);
        pods.install();
        pods.run_until(|pods| {
            pods.operation()
                .current()
                .is_some_and(|step| step.kind == kind)
        });
        pods.end("a", Departure::Stopped);
        pods.silence("b");

        pods.wait(2 * FORGET_AFTER_MS);
        assert!(pods.state.nodes.is_empty());
        assert_eq!(
            pods.waiting.iter().map(|w| &w.reason).collect::<Vec<_>>(),
            [&Code::NO_NODES]
        );

        pods.start("c");
        assert_eq!(waves(pods.finish()).concat(), ["c"]);
        assert_eq!(pods.operation().phase, Phase::Succeeded);
    }
}

#[test]
fn a_node_that_arrives_after_the_last_wave_keeps_the_plugin() {
    let mut pods = Pods::new(&["a"]);
    pods.install();
    pods.run_until(|pods| pods.operation().current().is_none());

    pods.arrive(
        "b",
        EphemeralAgent {
            plugins: BTreeSet::from([pods.plugin()]),
            ..pods.agent()
        },
    );
    assert!(pods.enables("b"));
    assert!(!pods.operation().phase.has_ended());
}

#[test]
fn an_install_fails_when_the_nodes_that_it_names_have_gone() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.target = Target::Nodes(BTreeSet::from([node("a")]));
    pods.install();
    end_canaries(&mut pods, &["a"], Departure::Stopped);

    assert_eq!(error(pods.finish()), (Phase::Failed, Some(Code::NO_NODES)));
}

#[test]
fn an_install_fails_when_only_an_excused_node_is_left() {
    for wave in [1, 2] {
        let mut pods = Pods::new(&["a", "b"]);
        pods.install();
        pods.intervene(Intervention::Excuse { node: node("b") });
        pods.run_until(|pods| {
            pods.operation()
                .current()
                .is_some_and(|step| step.wave == wave)
        });
        pods.end("a", Departure::Stopped);

        assert_eq!(error(pods.finish()), (Phase::Failed, Some(Code::NO_NODES)));
    }
}

#[test]
fn a_removal_names_a_silent_node_and_cleans_it_when_it_returns() {
    for absence_ms in [0, FORGET_AFTER_MS] {
        let mut pods = installed(&["a", "b"]);
        let agent = EphemeralAgent {
            plugins: BTreeSet::from([pods.plugin()]),
            ..pods.silence("b")
        };
        let leftovers = |pods: &Pods| pods.state.groups[&group()].leftovers.len();
        pods.remove();

        assert_eq!(pods.finish().unserved(), BTreeSet::from([node("b")]));
        assert!(pods.operation().is_partial());
        pods.wait(absence_ms);
        assert_eq!(leftovers(&pods), usize::from(absence_ms == 0));

        pods.arrive("b", agent);
        let spec = node_spec(&pods.state, &node("b"))
            .plugins
            .remove(&pods.plugin())
            .unwrap();
        assert!(spec.enabled.is_none());
        assert!(spec.staged.is_empty());
        pods.round();
        assert_eq!(leftovers(&pods), 0);
    }
}

#[test]
fn a_registered_node_with_a_plugin_from_an_outdated_spec_arrives_anew() {
    let mut pods = Pods::new(&["a"]);
    let agent = pods.silence("a");
    assert_eq!(pods.decide("a", agent.clone(), false), Arrival::Known);

    pods.arrive(
        "a",
        EphemeralAgent {
            plugins: BTreeSet::from([pods.plugin()]),
            ..agent
        },
    );
    assert!(
        node_spec(&pods.state, &node("a"))
            .plugins
            .contains_key(&pods.plugin())
    );
}

#[test]
fn what_a_former_node_of_the_name_reported_or_was_told_does_not_count() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.install();
    pods.run_until(|pods| pods.enables("a"));
    pods.hear();
    let verdict = plan(&pods.state, &pods.fleet, pods.now).commands.remove(0);

    pods.end("a", Departure::Stopped);
    pods.end("b", Departure::Stopped);
    pods.start("a");
    assert!(node_spec(&pods.state, &node("a")).plugins.is_empty());

    pods.run_until(|pods| pods.enables("a"));
    assert_eq!(pods.apply(verdict), Err(Code::SUPERSEDED));
}

#[test]
fn a_late_goodbye_removes_no_later_start() {
    let mut pods = Pods::new(&["a"]);
    let first = pods.running[&node("a")].clone();
    pods.restart("a");
    assert_eq!(
        pods.goodbye("a", first.clone(), Departure::Crashed),
        Err(Code::SUPERSEDED)
    );

    pods.end("a", Departure::Stopped);
    pods.start("a");
    assert_eq!(
        pods.goodbye("a", first, Departure::Crashed),
        Err(Code::SUPERSEDED)
    );
    assert!(pods.state.stays(&node("a")));
}

#[test]
fn a_name_is_taken_over_only_from_an_ephemeral_node_without_a_stream_and_a_lease() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.add_machine("machine");
    pods.ask(Command::SetConfigs {
        group: group(),
        revision: Box::new(revision(1)),
    });
    pods.run_until(|pods| node_spec(&pods.state, &node("a")).configs.is_some());
    let decide = |pods: &Pods, name, connected| pods.decide(name, pods.agent(), connected);

    assert_eq!(
        decide(&pods, "machine", false),
        Arrival::Rejected(RejectReason::Installation)
    );
    assert!(matches!(decide(&pods, "b", true), Arrival::Clone(_)));
    assert!(matches!(decide(&pods, "b", false), Arrival::New(_)));
    assert!(matches!(decide(&pods, "a", false), Arrival::Early(_)));

    // A new leader has heard of the applier, but has not renewed its lease yet.
    let reports = [(
        node("a"),
        AgentReport {
            last_seen: pods.now,
            ..AgentReport::default()
        },
    )]
    .into();
    pods.fleet = Fleet {
        leader_since: pods.now,
        reports,
        ..Fleet::default()
    };
    pods.now = pods.now.plus_ms(LEASE_MS);
    assert!(matches!(decide(&pods, "a", false), Arrival::Early(_)));

    pods.now = pods.now.plus_ms(LEASE_MS);
    assert!(matches!(decide(&pods, "a", false), Arrival::New(_)));
}

/// Lets the pods with these numbers replace each other. Two run at a time, and every fourth one goes without a word.
fn churn(pods: &mut Pods, numbers: std::ops::Range<usize>) {
    for n in numbers {
        let name = format!("pod-{n:05}");
        let former = format!("pod-{:05}", n - 2);
        let id = "pods".into();
        let hash = Digest::of(b"token");
        let key = Digest::of(name.as_bytes());
        let change = AccessChange::RedeemEphemeral {
            id,
            hash,
            node: node(&name),
            group: group(),
            key,
        };
        pods.apply(Command::ChangeAccess {
            change: Box::new(change),
            reason: String::new(),
        })
        .unwrap();

        pods.start(&name);
        pods.round();
        pods.restart(&name);
        pods.wait(1_500);
        if n % 4 == 0 {
            pods.silence(&former);
        } else {
            pods.end(&former, Departure::Stopped);
        }
        pods.fleet.prune(&pods.state, pods.now);
    }
}

/// A group that `count` pods have passed through: at rest, during a paused install, and during a removal that still waits.
fn after_churn(count: usize) -> Pods {
    let mut pods = Pods::new(&["pod-00000", "pod-00001"]);
    let purpose = TokenPurpose::Nodes {
        group: group(),
        uses: UNLIMITED_USES,
    };
    let token = TokenRecord::new(
        Digest::of(b"token"),
        purpose,
        String::new(),
        pods.now,
        1 << 40,
    );
    let change = AccessChange::Secure {
        authority: None,
        id: "pods".into(),
        token,
        required: true,
    };
    pods.ask(Command::ChangeAccess {
        change: Box::new(change),
        reason: String::new(),
    });
    pods.ask(Command::SetConfigs {
        group: group(),
        revision: Box::new(revision(1)),
    });
    pods.add_machine("machine");
    churn(&mut pods, 2..count / 4);

    pods.policy.pause_after = BTreeSet::from([1]);
    pods.install();
    pods.run_until(is_paused);
    churn(&mut pods, count / 4..count / 2);
    pods.intervene(Intervention::Promote {
        step: pods.operation().cursor,
    });
    assert_eq!(pods.finish().phase, Phase::Succeeded);

    let change = NodeChange::Hold { drain: false };
    pods.ask(Command::ChangeNode {
        node: node("machine"),
        change,
        reason: String::new(),
    });
    pods.policy.pause_after.clear();
    pods.remove();
    pods.run_until(|pods| {
        pods.waiting
            .iter()
            .any(|waiting| waiting.reason == Code::NODE_HELD)
    });
    churn(&mut pods, count / 2..count);
    pods
}

#[test]
fn pods_that_came_and_went_leave_nothing_behind() {
    let few = after_churn(200);
    let mut many = after_churn(20_000);
    let [small, large] = [&few, &many].map(|pods| pods.state.encoded().unwrap().len());
    println!("the state has {small} bytes after 200 pods, and {large} bytes after 20,000");
    assert!(large <= 2 * small);
    assert!(many.fleet.reports.len() <= few.fleet.reports.len());

    let records: Vec<_> = many
        .state
        .audit
        .recent
        .iter()
        .map(|record| (**record).clone())
        .collect();
    assert_eq!(
        records.iter().filter(|record| record.who == PERSON).count(),
        many.changes
    );
    assert_eq!(
        (records[0].seq, verify(&records).unwrap()),
        (1, Some(many.state.audit.head))
    );

    many.ask(Command::ChangeNode {
        node: node("machine"),
        change: NodeChange::Unhold,
        reason: String::new(),
    });
    assert_eq!(many.finish().phase, Phase::Succeeded);
    many.wait(FORGET_AFTER_MS + LOST_MS);
    many.fleet.prune(&many.state, many.now);
    assert!(many.state.nodes.keys().eq(many.running.keys()));
    assert!(many.fleet.reports.keys().eq(many.running.keys()));
}

#[test]
fn only_a_pod_whose_stream_was_closed_makes_no_result_partial() {
    for (is_supervised, closed_after_ms, is_partial) in
        [(true, 0, false), (true, 10_000, true), (false, 0, true)]
    {
        let mut pods = installed(&["a", "b"]);
        pods.silence("b");
        let report = pods.fleet.reports.get_mut(&node("b")).unwrap();
        report.build.is_supervised = is_supervised;
        report.closed_at = Some(Timestamp(report.last_seen.0 + closed_after_ms));
        pods.remove();

        let operation = pods.finish();
        let is_named = operation
            .churn
            .as_ref()
            .is_some_and(|churn| churn.absent.contains(&node("b")));
        assert_eq!(
            (operation.is_partial(), is_named),
            (is_partial, !is_partial),
            "{closed_after_ms}"
        );
    }
}
