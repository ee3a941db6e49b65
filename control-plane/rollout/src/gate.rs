//! Decides whether an operation may go on after a wave whose nodes all have a verdict.
//!
//! [`decide`] checks that
//!
//! 1. the verified nodes are still healthy, and still run what they proved,
//! 2. they have been healthy for the time of `--bake`, and
//! 3. a person has approved the wave, if the policy asks for that.
//!
//! `kctl operation promote` skips all three.
//!
//! A verified node with a problem normally has the policy's `node_deadline_ms` to recover. `--bake`
//! demands unbroken health, so with it, a problem of Kong or the plugin fails the node sooner.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, KongState};
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{NodeStep, OperationPause, OperationStep, PauseCause, StepKind};

use super::fleet::Liveness;
use super::proof::RequiredProof;
use super::round::{Decision, PlanningRound};
use super::waiting::{self, WaitingOn};

/// How long a Kong may be unready during a bake, for example to reload for another plugin.
const MAX_UNREADY_IN_BAKE_MS: u64 = 10_000;

pub(crate) fn decide(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Decision> {
    let operation = round.operation;
    if !step.kind.runs_in_waves() || operation.is_promoted() {
        return None;
    }
    // A wave that loads no release is checked only if the policy asks for a bake. The check and the
    // bake only hold back the next step, so the last step has neither.
    let needs_health = step.kind == StepKind::Enable || operation.policy.bake_ms > 0;
    if needs_health
        && operation.has_next_step()
        && let Some(decision) = decide_health(round, step)
    {
        return Some(decision);
    }
    // Ask for approval last, so that a person promotes only a wave that has passed the checks.
    let cause = operation.required_approval(operation.cursor)?;
    Some(Decision::propose(round.pause_command(cause, None)))
}

/// Waits for the wave's unhealthy nodes and for its bake. Fails the nodes that do not recover.
/// Skips nodes that are leaving the cluster or have probably gone.
pub(crate) fn decide_health(round: &PlanningRound<'_>, wave: &OperationStep) -> Option<Decision> {
    let proof = RequiredProof::of(round, wave);
    let mut failures = BTreeMap::new();
    let mut waits = Vec::new();
    for (node, entry) in wave.verified_nodes() {
        if !round.state.is_staying(node) {
            continue;
        }
        // The order matters: only a live agent's report is up to date, and only a healthy Kong
        // shows its plugins.
        let problem = find_agent_problem(round, node)
            .or_else(|| find_kong_problem(round, node))
            .or_else(|| find_plugin_problem(round, &proof, node, entry));
        let Some(problem) = problem else {
            continue;
        };
        let waiting = WaitingOn::new(Some(node), problem.code, problem.message, problem.since);
        if problem.is_fatal {
            let failure = Failure::new(waiting.reason.clone(), waiting.message.clone());
            failures.insert(node.clone(), failure);
        }
        waits.push(waiting);
    }
    // A removal must succeed on every node, so it waits instead of failing one.
    if !failures.is_empty() && wave.kind == StepKind::Enable {
        return Some(Decision::propose(
            round.fail_verified_nodes_command(failures),
        ));
    }
    waits.extend(check_bake(round, wave));
    (!waits.is_empty()).then(|| Decision::wait(waits))
}

fn check_bake(round: &PlanningRound<'_>, wave: &OperationStep) -> Option<WaitingOn> {
    let operation = round.operation;
    let until = operation.baking_until(operation.cursor)?;
    if round.now >= until {
        return None;
    }
    let message = format!(
        "wave {} has to stay healthy until {}; to skip the wait: {}",
        wave.wave,
        round.state.wall_time(until),
        round.state.label(operation).suggest("promote")
    );
    let since = wave.last_verdict_at().unwrap_or(round.now);
    Some(WaitingOn::new(None, Code::BAKING, message, since))
}

/// What is wrong with a node that was verified.
struct Problem {
    code: Code,
    message: String,
    since: Timestamp,
    /// It has lasted long enough to fail the node.
    is_fatal: bool,
}

fn find_agent_problem(round: &PlanningRound<'_>, node: &NodeId) -> Option<Problem> {
    let PlanningRound { fleet, now, .. } = *round;
    if fleet.liveness(node, now) == Liveness::Live {
        return None;
    }
    let last_seen = fleet.last_seen(node);
    let silent_ms = now.since(last_seen);
    Some(Problem {
        code: Code::AGENT_UNREACHABLE,
        message: format!(
            "the agent of {node} has not reported for {} s",
            silent_ms / 1000
        ),
        since: last_seen,
        // A new leader first gives the agents a grace period to report to it.
        is_fatal: fleet.is_grace_over(now) && silent_ms > round.operation.policy.node_deadline_ms,
    })
}

fn find_kong_problem(round: &PlanningRound<'_>, node: &NodeId) -> Option<Problem> {
    let report = round.fleet.reports.get(node)?;
    let since = report.unhealthy_since?;
    let (code, message) = if report.status.kong.state == KongState::Running {
        (
            Code::NOT_READY,
            format!("Kong on {node} was verified, but now reports that it is not ready"),
        )
    } else {
        (
            Code::KONG_DOWN,
            format!("Kong on {node} was verified, but no longer runs"),
        )
    };

    let policy = &round.operation.policy;
    let limit_ms = if policy.bake_ms > 0 {
        MAX_UNREADY_IN_BAKE_MS
    } else {
        policy.node_deadline_ms
    };
    Some(Problem {
        code,
        message,
        since,
        is_fatal: round.now.since(since) > limit_ms,
    })
}

/// Checks that the node's latest report still shows what it was verified with.
fn find_plugin_problem(
    round: &PlanningRound<'_>,
    proof: &RequiredProof<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<Problem> {
    let PlanningRound { fleet, now, .. } = *round;
    let policy = &round.operation.policy;
    let verified_at = entry.finished_at.unwrap_or(now);

    // Take the plugin's status only from a report that quotes the grant, the leader's permission to
    // act in this wave.
    let answer = entry
        .grant
        .and_then(|grant| fleet.answer(node, &round.operation.plugin, grant));
    let Some(answer) = answer else {
        let waited_ms = now.since(verified_at.max(fleet.leader_since));
        return Some(Problem {
            code: Code::NODE_NOT_REPORTED,
            message: format!("{node} was verified, but has not reported its plugins since"),
            since: verified_at,
            is_fatal: fleet.is_grace_over(now) && waited_ms > policy.node_deadline_ms,
        });
    };
    if proof.is_given(node, answer) {
        return None;
    }

    let cause = answer
        .failure
        .as_ref()
        .map(|failure| format!(": {}", failure.message))
        .unwrap_or_default();
    Some(Problem {
        code: Code::PROOF_LOST,
        message: format!("{node} is no longer in the state that was verified{cause}"),
        since: verified_at,
        // With a bake, the node fails at once. Otherwise it has until its deadline to recover.
        is_fatal: policy.bake_ms > 0 || now.since(verified_at) > policy.node_deadline_ms,
    })
}

/// What a paused operation waits for, and what can be done.
pub(crate) fn describe_pause(round: &PlanningRound<'_>, pause: &OperationPause) -> WaitingOn {
    let label = round.state.label(round.operation);
    let resume = label.suggest("resume");
    let abort = label.suggest_abort();
    let (reason, message) = match &pause.cause {
        PauseCause::Wave(1) => (Code::CANARY_PAUSED, describe_wave_pause(round, 1)),
        PauseCause::Wave(wave) => (Code::WAVE_PAUSED, describe_wave_pause(round, *wave)),
        PauseCause::Person { reason } => {
            let why = waiting::format_reason(reason);
            (
                Code::PAUSED,
                format!("paused by a person{why}; to continue: {resume}"),
            )
        }
        PauseCause::Step(kind) => (
            Code::STEP_DONE,
            format!(
                "the removal stops after {kind}, as requested; to finish it and delete the files: \
                 {resume}; to undo it: {abort}"
            ),
        ),
        PauseCause::Failure(failure) if failure.code == Code::TRAFFIC_UNSEEN => (
            Code::TRAFFIC_UNSEEN,
            format!(
                "paused, because {}; mend that, then: {resume}; to undo it: {abort}",
                failure.message
            ),
        ),
        PauseCause::Failure(failure) => (
            Code::FAILURE_PAUSED,
            format!(
                "paused because of {} {}; fix the cause, then {}; to give up: {abort}",
                failure.code,
                failure.message,
                label.suggest("retry").arg("--failed-only")
            ),
        ),
    };
    WaitingOn::new(None, reason, message, pause.since)
}

fn describe_wave_pause(round: &PlanningRound<'_>, wave: u32) -> String {
    let operation = round.operation;
    // Ephemeral nodes may leave while the operation is paused.
    let have_nodes_gone = operation.has_ephemeral_nodes()
        && operation
            .current_step()
            .is_some_and(|step| !step.has_verified_nodes());
    let next = if have_nodes_gone {
        format!("the nodes of wave {wave} have gone; to start it again on others")
    } else if wave == 1 {
        "the first wave is done; to continue".to_owned()
    } else {
        format!("wave {wave} is done; to continue")
    };
    let label = round.state.label(operation);
    format!(
        "{next}: {}; to undo it: {}",
        label.suggest("promote"),
        label.suggest_abort()
    )
}
