//! The gate between two waves: the wave has to stay healthy for as long as the policy says, and a person may have to
//! approve.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::spec::{Failure, KongState};
use kctl_shared::time::Timestamp;

use super::fleet::{GRACE_MS, Liveness};
use super::{PlanningRound, WaitingOn, barrier, limits};
use crate::state::command::Command;
use crate::state::operation::{NodeStep, Operation, OperationPause, PauseCause, Step, StepKind};

/// How long a Kong may be unready while its wave bakes, for example because it reloads for another plugin. Without a
/// bake, the node deadline applies.
const UNREADY_MS: u64 = 10_000;

#[expect(clippy::large_enum_variant, reason = "the caller unpacks it at once")]
pub(crate) enum WaveGate {
    Open,
    /// Closed, with the command to propose. Without a command, the report says what the operation waits for.
    Closed(Option<Command>),
}

pub(crate) fn gate(round: &mut PlanningRound<'_>, step: &Step) -> WaveGate {
    let operation = round.operation;
    let cursor = operation.cursor;
    let follows = cursor + 1 < operation.steps.len();
    if !step.kind.in_waves() || operation.interventions.promoted == Some(cursor) {
        return WaveGate::Open;
    }

    // A removal checks the health between its waves only if the policy asks for a bake.
    if follows && (step.kind == StepKind::Enable || operation.policy.bake_ms > 0) {
        let (failures, troubles) = health(round, step);
        if !failures.is_empty() && step.kind == StepKind::Enable {
            let operation = operation.id.clone();
            return WaveGate::Closed(Some(Command::Relapse {
                operation,
                step: cursor,
                failures,
            }));
        }

        let sick = !troubles.is_empty();
        round.waiting.extend(troubles);
        let baking = operation
            .baking_until(cursor)
            .filter(|until| round.now < *until);
        if let Some(until) = baking {
            round.waiting.push(WaitingOn {
                node: None,
                reason: Code::BAKING,
                message: format!(
                    "wave {} has to stay healthy until {until}; to skip the wait: kctl operation promote {}",
                    step.wave, operation.id
                ),
                since: step.nodes.values().filter_map(|n| n.finished_at).max().unwrap_or(round.now),
            });
        }
        if sick || baking.is_some() {
            return WaveGate::Closed(None);
        }
    }

    // Ask for approval last, so that a person promotes only a wave that has passed the checks above.
    if let Some(cause) = operation.asks_after(cursor) {
        return WaveGate::Closed(Some(round.hold(cause)));
    }
    WaveGate::Open
}

/// Checks that the verified nodes of the wave are still in the proven state. Returns the failures and the reasons to wait.
fn health(round: &PlanningRound<'_>, step: &Step) -> (BTreeMap<NodeId, Failure>, Vec<WaitingOn>) {
    let mut failed = BTreeMap::new();
    let mut waiting = Vec::new();
    let proof = barrier::RequiredProof::of(round, step);
    for (node, entry) in step
        .verified_nodes()
        .filter(|(node, _)| round.state.stays(node))
    {
        if let Some((over, code, message, since)) = trouble(round, &proof, node, entry) {
            if over {
                failed.insert(node.clone(), Failure::new(code.clone(), message.clone()));
            }
            waiting.push(WaitingOn {
                node: Some(node.clone()),
                reason: code,
                message,
                since,
            });
        }
    }
    (failed, waiting)
}

/// What is wrong with a node, if anything: whether it has lasted too long, the code, the message, and since when.
fn trouble(
    round: &PlanningRound<'_>,
    proof: &barrier::RequiredProof<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<(bool, Code, String, Timestamp)> {
    let now = round.now;
    let fleet = round.fleet;
    let deadline = round.operation.policy.node_deadline_ms;
    let bakes = round.operation.policy.bake_ms > 0;
    let informed = now.since(fleet.leader_since) > GRACE_MS;

    // Check the agent, then Kong, then the plugin: each check relies on the one before.
    if fleet.liveness(node, now) != Liveness::Live {
        let seen = fleet.seen(node);
        let message = format!(
            "the agent of {node} has not reported for {} s",
            now.since(seen) / 1000
        );
        return Some((
            informed && now.since(seen) > deadline,
            Code::AGENT_UNREACHABLE,
            message,
            seen,
        ));
    }

    let report = fleet.reports.get(node)?;
    if let Some(since) = report.troubled_since {
        let over = now.since(since) > if bakes { UNREADY_MS } else { deadline };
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
        return Some((over, code, message, since));
    }

    let settled = entry.finished_at.unwrap_or(now);
    let answer = entry
        .grant
        .and_then(|g| fleet.answer(node, &round.operation.plugin, g));
    let Some(answer) = answer else {
        let message = format!("{node} was verified, but has not reported its plugins since");
        let over = informed && now.since(settled.max(fleet.leader_since)) > deadline;
        return Some((over, Code::NODE_NOT_REPORTED, message, settled));
    };
    if proof.is_given(node, answer) {
        return None;
    }
    let why = answer
        .failure
        .as_ref()
        .map(|f| format!(": {}", f.message))
        .unwrap_or_default();
    let over = bakes || now.since(settled) > deadline;
    Some((
        over,
        Code::PROOF_LOST,
        format!("{node} is no longer in the state that was verified{why}"),
        settled,
    ))
}

/// What a paused operation waits for, and what can be done.
pub(crate) fn held(operation: &Operation, hold: &OperationPause) -> WaitingOn {
    let id = &operation.id;
    let has_gone = operation.churn.is_some()
        && operation
            .current()
            .is_some_and(|wave| wave.verified_nodes().next().is_none());
    let (reason, message) = match &hold.cause {
        PauseCause::Wave(wave) => {
            let next = match wave {
                _ if has_gone => {
                    format!("the nodes of wave {wave} have gone; to start it again on others")
                }
                1 => "the first wave is done; to continue".to_owned(),
                _ => format!("wave {wave} is done; to continue"),
            };
            let code = if *wave == 1 {
                Code::CANARY_PAUSED
            } else {
                Code::WAVE_PAUSED
            };
            (
                code,
                format!(
                    "{next}: kctl operation promote {id}; to undo it: kctl operation abort {id}"
                ),
            )
        }
        PauseCause::Person { reason } => {
            let why = limits::because(reason);
            (
                Code::PAUSED,
                format!("paused by a person{why}; to continue: kctl operation resume {id}"),
            )
        }
        PauseCause::Step(kind) => (
            Code::STEP_DONE,
            format!(
                "the removal stops after {kind}, as requested; to continue: kctl operation resume {id}; to undo it: kctl operation abort {id}"
            ),
        ),
        PauseCause::Failure(failure) => (
            Code::FAILURE_PAUSED,
            format!(
                "paused because of {} {}; fix the cause, then kctl operation retry {id} --failed-only; to give up: kctl operation abort {id}",
                failure.code, failure.message
            ),
        ),
    };
    WaitingOn {
        node: None,
        reason,
        message,
        since: hold.since,
    }
}
