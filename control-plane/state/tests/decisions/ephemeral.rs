//! Tests ephemeral nodes (*pods*): what operations do when they go, which agent may take a name,
//! and that they leave nothing behind in the state. The first pod of an install is its *canary*,
//! the first wave.
//!
//! In the fixture [`Pods`], `end` makes a pod say goodbye, while `silence` only stops its reports.
//! A *machine* is a permanent node. A *leftover* is a removed plugin that a node still has.
//!
//! A pod *vanishes* if it ends unexpectedly after it was told to load the release. An operation
//! continues without an *excused* node, and then ends as *partial*.

use std::collections::BTreeSet;

use kctl_protocol::audit::verify;
use kctl_protocol::certificate::UNLIMITED_USES;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::time::Timestamp;
use kctl_rollout::ephemeral::Arrival;
use kctl_rollout::fleet::{AgentReport, Fleet, LOST_MS, RejectReason};
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::plan;
use kctl_state::desired::node_spec;
use kctl_state::state::Command;
use kctl_state::state::access::{AccessChange, TokenPurpose, TokenRecord};
use kctl_state::state::churn::Departure;
use kctl_state::state::ephemeral::EphemeralAgent;
use kctl_state::state::maintenance::NodeChange;
use kctl_state::state::operation::{Intervention, OnFailure, Operation, Phase, StepKind};
use kctl_state::state::target::Target;

use crate::configs::revision;
use crate::pods::{FORGET_AFTER_MS, PERSON, Pods, Stream, node};
use crate::world::group;

/// The verified nodes of each wave.
fn verified_by_wave(operation: &Operation) -> Vec<Vec<&str>> {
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

#[track_caller]
fn assert_ended(operation: &Operation, phase: Phase, code: Option<Code>) {
    assert_eq!(operation.phase, phase);
    assert_eq!(operation.error.clone().map(|error| error.code), code);
}

fn pods_with_plugin(names: &[&str]) -> Pods {
    let mut pods = Pods::new(names);
    pods.install();
    assert_eq!(pods.run_to_end().phase, Phase::Succeeded);
    pods
}

/// For each pod in turn: runs the operation until its spec enables the release, then ends the pod
/// with `cause`.
fn end_canaries(pods: &mut Pods, names: &[&str], cause: Departure) {
    for name in names {
        pods.run_until(|pods| pods.is_enabled_on(name));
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
    pods.run_until(|pods| verified_by_wave(pods.operation())[0] == ["a"]);

    pods.silence("a");
    pods.run_until(|pods| pods.is_enabled_on("b"));
    pods.wait(25_000);
    assert!(!pods.is_enabled_on("c"), "the new canary bakes too");

    assert_eq!(verified_by_wave(pods.run_to_end()), [["b"], ["c"]]);
    assert_eq!(pods.operation().phase, Phase::Succeeded);
}

#[test]
fn two_nodes_that_vanish_roll_the_install_back_but_stopped_ones_do_not() {
    for (cause, phase, code) in [
        (Departure::Crashed, Phase::Failed, Some(Code::KONG_DOWN)),
        (Departure::Stopped, Phase::Succeeded, None),
    ] {
        let mut pods = Pods::new(&["a", "b", "c"]);
        pods.install();
        end_canaries(&mut pods, &["a", "b"], cause);

        assert_ended(pods.run_to_end(), phase, code);
        assert_eq!(pods.is_enabled_on("c"), cause == Departure::Stopped);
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
    assert_eq!(pods.run_to_end().phase, Phase::Succeeded);
}

#[test]
fn the_approval_of_a_canary_that_has_gone_does_not_count_for_the_next_one() {
    let mut pods = Pods::new(&["a", "b", "c"]);
    pods.policy.pause_after = BTreeSet::from([1]);
    pods.install();
    pods.run_until(is_paused);
    pods.end("a", Departure::Stopped);

    // The person approves the wave of `a`, but `b` takes its place and pauses again.
    let step = pods.operation().cursor;
    pods.intervene(Intervention::Promote { step });
    pods.run_until(is_paused);
    assert!(pods.is_enabled_on("b"));
    assert!(!pods.is_enabled_on("c"));

    pods.intervene(Intervention::Promote { step });
    assert_eq!(pods.run_to_end().phase, Phase::Succeeded);
}

#[test]
fn an_install_whose_nodes_have_all_gone_continues_with_the_next_one() {
    for kind in [StepKind::Stage, StepKind::Preflight, StepKind::Enable] {
        let mut pods = Pods::new(&["a", "b"]);
        pods.install();
        pods.run_until(|pods| {
            pods.operation()
                .current_step()
                .is_some_and(|step| step.kind == kind)
        });
        pods.end("a", Departure::Stopped);
        pods.silence("b");

        pods.wait(2 * FORGET_AFTER_MS);
        assert!(pods.state.nodes.is_empty());
        assert_eq!(
            pods.waiting
                .iter()
                .map(|wait| &wait.reason)
                .collect::<Vec<_>>(),
            [&Code::NO_NODES]
        );

        pods.start("c");
        assert_eq!(verified_by_wave(pods.run_to_end()).concat(), ["c"]);
        assert_eq!(pods.operation().phase, Phase::Succeeded);
    }
}

#[test]
fn a_node_that_arrives_after_the_last_wave_keeps_the_plugin() {
    let mut pods = Pods::new(&["a"]);
    pods.install();
    pods.run_until(|pods| pods.operation().current_step().is_none());

    pods.arrive(
        "b",
        EphemeralAgent {
            plugins: BTreeSet::from([pods.plugin()]),
            ..pods.new_agent()
        },
    );
    assert!(pods.is_enabled_on("b"));
    assert!(!pods.operation().phase.has_ended());
}

#[test]
fn an_install_fails_when_the_nodes_that_it_names_have_gone() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.target = Target::Nodes(BTreeSet::from([node("a")]));
    pods.install();
    end_canaries(&mut pods, &["a"], Departure::Stopped);

    assert_ended(pods.run_to_end(), Phase::Failed, Some(Code::NO_NODES));
}

#[test]
fn an_install_fails_when_only_an_excused_node_is_left() {
    for wave in [1, 2] {
        let mut pods = Pods::new(&["a", "b"]);
        pods.install();
        pods.intervene(Intervention::Excuse { node: node("b") });
        pods.run_until(|pods| {
            pods.operation()
                .current_step()
                .is_some_and(|step| step.wave == wave)
        });
        pods.end("a", Departure::Stopped);

        assert_ended(pods.run_to_end(), Phase::Failed, Some(Code::NO_NODES));
    }
}

#[test]
fn a_removal_names_a_silent_node_and_cleans_it_when_it_returns() {
    // A node that stays away until it is forgotten loses its leftover too.
    for (absence_ms, expected_leftovers) in [(0, 1), (FORGET_AFTER_MS, 0)] {
        let mut pods = pods_with_plugin(&["a", "b"]);
        let mut agent = pods.silence("b");
        agent.plugins = BTreeSet::from([pods.plugin()]);
        let leftovers = |pods: &Pods| pods.state.groups[&group()].leftovers.len();
        pods.remove();

        assert_eq!(
            pods.run_to_end().missed_nodes(),
            BTreeSet::from([node("b")])
        );
        assert!(pods.operation().is_partial());
        pods.wait(absence_ms);
        assert_eq!(leftovers(&pods), expected_leftovers);

        // The pod returns with the plugin, and is told to remove it.
        pods.arrive("b", agent);
        let spec = node_spec(&pods.state, &node("b"))
            .plugins
            .remove(&pods.plugin())
            .unwrap();
        assert!(spec.enabled.is_none());
        assert!(spec.staged.is_empty());
        pods.run_round();
        assert_eq!(leftovers(&pods), 0);
    }
}

#[test]
fn a_registered_node_with_a_plugin_from_an_outdated_spec_arrives_anew() {
    let mut pods = Pods::new(&["a"]);
    let agent = pods.silence("a");
    assert_eq!(
        pods.decide_arrival("a", agent.clone(), Stream::Closed),
        Arrival::Known
    );

    // The same agent, with a plugin that the group does not have. Its spec must remove that.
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
fn a_new_pod_inherits_no_dispatch_or_verdict_from_a_former_pod_of_its_name() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.install();
    pods.run_until(|pods| pods.is_enabled_on("a"));
    // The leader plans a verdict on `a`, but another pod takes the name before it is applied.
    pods.report_all();
    let verdict = plan(&pods.state, &pods.fleet, pods.now).commands.remove(0);

    pods.end("a", Departure::Stopped);
    pods.end("b", Departure::Stopped);
    pods.start("a");
    assert!(node_spec(&pods.state, &node("a")).plugins.is_empty());

    pods.run_until(|pods| pods.is_enabled_on("a"));
    assert_eq!(pods.apply(verdict), Err(Code::SUPERSEDED));
}

#[test]
fn a_late_goodbye_removes_no_later_start() {
    let mut pods = Pods::new(&["a"]);
    let first = pods.running[&node("a")].clone();

    // The first start says goodbye after its agent has restarted.
    pods.restart("a");
    assert_eq!(
        pods.say_goodbye("a", first.clone(), Departure::Crashed),
        Err(Code::SUPERSEDED)
    );

    // It does so again after another pod has taken the name.
    pods.end("a", Departure::Stopped);
    pods.start("a");
    assert_eq!(
        pods.say_goodbye("a", first, Departure::Crashed),
        Err(Code::SUPERSEDED)
    );
    assert!(pods.state.is_staying(&node("a")));
}

#[test]
fn a_name_is_taken_over_only_from_an_ephemeral_node_without_a_stream_and_a_lease() {
    // `Arrival::New` gives the name to the new agent. `Clone` refuses it because the former agent
    // is connected, and `Early` because that agent may still hold a lease.
    let mut pods = Pods::new(&["a", "b"]);
    pods.add_machine("machine");
    pods.apply_as_person(Command::SetConfigs {
        group: group(),
        revision: Box::new(revision(1)),
    });
    pods.run_until(|pods| node_spec(&pods.state, &node("a")).configs.is_some());

    // Now `a` writes the configurations, and has a lease for that.
    let connect = |pods: &Pods, name, stream| pods.decide_arrival(name, pods.new_agent(), stream);

    // A new agent asks for each name. That of a permanent node needs approval.
    assert_eq!(
        connect(&pods, "machine", Stream::Closed),
        Arrival::Rejected(RejectReason::Installation)
    );
    // The name of `b` is free once its agent has disconnected.
    assert!(matches!(
        connect(&pods, "b", Stream::Open),
        Arrival::Clone(_)
    ));
    assert!(matches!(
        connect(&pods, "b", Stream::Closed),
        Arrival::New(_)
    ));
    // That of `a` stays taken while its lease lasts.
    assert!(matches!(
        connect(&pods, "a", Stream::Closed),
        Arrival::Early(_)
    ));

    // A new leader has heard of `a`, but has not renewed its lease yet.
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
    assert!(matches!(
        connect(&pods, "a", Stream::Closed),
        Arrival::Early(_)
    ));

    // The former leader's lease and its margin are over.
    pods.now = pods.now.plus_ms(LEASE_MS);
    assert!(matches!(
        connect(&pods, "a", Stream::Closed),
        Arrival::New(_)
    ));
}

/// Turns encryption on, with a token that lets any number of pods join and outlasts the test.
fn create_join_token(pods: &mut Pods) {
    let ttl_ms = 1 << 40;
    let purpose = TokenPurpose::Nodes {
        group: group(),
        uses: UNLIMITED_USES,
    };
    let token = TokenRecord::new(
        Digest::of(b"token"),
        purpose,
        String::new(),
        pods.now,
        ttl_ms,
    );
    let change = AccessChange::Secure {
        authority: None,
        id: "pods".into(),
        token,
        required: true,
    };
    pods.apply_as_person(Command::ChangeAccess {
        change: Box::new(change),
        reason: String::new(),
    });
}

/// Lets a pod use the token of [`create_join_token`].
fn redeem_join_token(pods: &mut Pods, name: &str) {
    let change = AccessChange::RedeemEphemeral {
        id: "pods".into(),
        hash: Digest::of(b"token"),
        node: node(name),
        group: group(),
        key: Digest::of(name.as_bytes()),
    };
    pods.apply(Command::ChangeAccess {
        change: Box::new(change),
        reason: String::new(),
    })
    .unwrap();
}

/// Lets the pods with these numbers replace each other. Two run at a time, and every fourth one
/// falls silent instead of saying goodbye.
fn replace_pods(pods: &mut Pods, numbers: std::ops::Range<usize>) {
    for n in numbers {
        let name = format!("pod-{n:05}");
        let former = format!("pod-{:05}", n - 2);

        redeem_join_token(pods, &name);
        pods.start(&name);
        pods.run_round();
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

/// A group that `count` pods have passed through: at rest, during a paused install, and during a
/// removal that still waits.
fn after_churn(count: usize) -> Pods {
    let mut pods = Pods::new(&["pod-00000", "pod-00001"]);

    // An encrypted cluster with managed configurations and one permanent node, at rest.
    create_join_token(&mut pods);
    pods.apply_as_person(Command::SetConfigs {
        group: group(),
        revision: Box::new(revision(1)),
    });
    pods.add_machine("machine");
    replace_pods(&mut pods, 2..count / 4);

    // An install that pauses after its canary.
    pods.policy.pause_after = BTreeSet::from([1]);
    pods.install();
    pods.run_until(is_paused);
    replace_pods(&mut pods, count / 4..count / 2);
    pods.intervene(Intervention::Promote {
        step: pods.operation().cursor,
    });
    assert_eq!(pods.run_to_end().phase, Phase::Succeeded);

    // A removal that waits for a held node.
    let change = NodeChange::Hold { drain: false };
    pods.apply_as_person(Command::ChangeNode {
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
    replace_pods(&mut pods, count / 2..count);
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

    // The audit log still has every change of a person, from the first record on.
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
    assert_eq!(records[0].seq, 1);
    assert_eq!(verify(&records).unwrap(), Some(many.state.audit.head));

    // In the end, only the running pods are known.
    many.apply_as_person(Command::ChangeNode {
        node: node("machine"),
        change: NodeChange::Unhold,
        reason: String::new(),
    });
    assert_eq!(many.run_to_end().phase, Phase::Succeeded);
    many.wait(FORGET_AFTER_MS + LOST_MS);
    many.fleet.prune(&many.state, many.now);
    assert!(many.state.nodes.keys().eq(many.running.keys()));
    assert!(many.fleet.reports.keys().eq(many.running.keys()));
}

#[test]
fn a_silent_pod_makes_the_result_partial_unless_its_supervised_agent_hung_up() {
    struct Case {
        /// The agent runs in Kong's container.
        is_supervised: bool,
        /// The time from its last sign of life to the end of its stream.
        closed_after_ms: u64,
        is_partial: bool,
    }
    let cases = [
        // The agent hung up, so it has ended together with its Kong.
        Case {
            is_supervised: true,
            closed_after_ms: 0,
            is_partial: false,
        },
        // The stream timed out, so the pod may only be cut off.
        Case {
            is_supervised: true,
            closed_after_ms: 10_000,
            is_partial: true,
        },
        // This Kong may go on serving without its agent.
        Case {
            is_supervised: false,
            closed_after_ms: 0,
            is_partial: true,
        },
    ];
    for Case {
        is_supervised,
        closed_after_ms,
        is_partial,
    } in cases
    {
        let mut pods = pods_with_plugin(&["a", "b"]);
        pods.silence("b");
        let report = pods.fleet.reports.get_mut(&node("b")).unwrap();
        report.build.is_supervised = is_supervised;
        report.closed_at = Some(Timestamp(report.last_seen.0 + closed_after_ms));
        pods.remove();

        let operation = pods.run_to_end();
        let is_listed_as_absent = operation
            .churn
            .as_ref()
            .is_some_and(|churn| churn.absent.contains(&node("b")));
        assert_eq!(operation.is_partial(), is_partial, "{closed_after_ms}");
        assert_eq!(is_listed_as_absent, !is_partial, "{closed_after_ms}");
    }
}
