//! Fails the nodes on which a new release does *harm*, such as errors, crashes or slow answers, or
//! on which one of the user's test requests (*probes*) has failed.
//!
//! A *wave* is a batch of nodes that load the release together. A node is *verified* once its agent
//! has proved that Kong loaded the release, and its *watch* is what the agent has counted since.
//! Nodes stay watched until the operation ends, so harm in an earlier wave stops a later one.
//! Harm fails a node only if the operation's policy *enforces* the check; else it is just reported.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::traffic::Watch;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{NodeStep, OnFailure, Operation, Step, Verdict};
use kctl_state::state::progress::settle_command;

use super::{JudgedWaves, is_enforced, passed_waves, reported_watch};
use crate::round::PlanningRound;
use crate::traffic::lua_errors;
use crate::traffic::verdict::finding::Harm;
use crate::{older_releases, on_failure};

/// Plans the reaction to harm and to failed probes, if there are any.
pub(crate) fn plan_stop(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
    step: &Step,
) -> Option<Command> {
    fail_unverified_nodes(round, judged, step)
        .or_else(|| fail_verified_nodes(round, judged, step))
        .or_else(|| fail_for_earlier_wave(round, judged))
}

/// Fails nodes whose workers crash or hang, without waiting for a proof that may never come.
/// Such nodes are still *acting*, so the command that records (*settles*) their results fails them.
fn fail_unverified_nodes(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
    wave: &Step,
) -> Option<Command> {
    if !is_enforced(round) {
        return None;
    }
    let verdicts = wave.acting_nodes().filter_map(|node| {
        let failure =
            judged.find_failure(node, |harm| matches!(harm, Harm::Crashes | Harm::Slowness))?;
        Some((node.clone(), Verdict::Failed(failure)))
    });
    settle_command(round.state, round.operation, verdicts.collect())
}

/// Fails nodes of the current wave that had been verified, and now show harm or a failed probe.
fn fail_verified_nodes(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
    wave: &Step,
) -> Option<Command> {
    let failures = find_failures(round, judged, wave);
    if failures.is_empty() {
        return None;
    }
    Some(round.fail_verified_nodes_command(failures))
}

/// Fails the operation as a whole if a passed wave now has too many failures. Its nodes cannot fail
/// one by one, because the results of a passed wave are final.
fn fail_for_earlier_wave(round: &PlanningRound<'_>, judged: &JudgedWaves<'_>) -> Option<Command> {
    let policy = &round.operation.policy;
    let (node, failure) = find_excess_failure(round, judged)?;

    // A person who resumed the operation after such a pause has accepted the harm.
    if was_paused_for(round.operation, &node, &failure.code)
        || policy.on_failure == OnFailure::Continue
    {
        return None;
    }
    Some(on_failure::pause_or_roll_back(
        round,
        policy.on_failure,
        failure,
        Some(&node),
    ))
}

/// Returns one new failure of the first passed wave that has more failures than the policy allows.
fn find_excess_failure(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
) -> Option<(NodeId, Failure)> {
    for wave in passed_waves(round.operation) {
        let mut new_failures = find_failures(round, judged, wave);
        let total = new_failures.len() + wave.failed_nodes().count();
        if total > round.operation.policy.max_failures && !new_failures.is_empty() {
            return new_failures.pop_first();
        }
    }
    None
}

/// Whether the operation has paused before because `node` failed with `code`.
fn was_paused_for(operation: &Operation, node: &NodeId, code: &Code) -> bool {
    let notes = &operation.interventions.notes;
    notes.iter().any(|note| match &note.failure {
        Some(failure) => failure.node == *node && failure.code == *code,
        // An older kctl recorded the failure only in the text of the reason.
        None => older_releases::is_pause_for(&note.reason, node, code),
    })
}

/// Finds the verified nodes of a wave on which the release does harm, or a probe has failed.
fn find_failures(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
    wave: &Step,
) -> BTreeMap<NodeId, Failure> {
    wave.verified_nodes()
        .filter_map(|(node, entry)| Some((node.clone(), find_failure(round, judged, node, entry)?)))
        .collect()
}

fn find_failure(
    round: &PlanningRound<'_>,
    judged: &JudgedWaves<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<Failure> {
    let watch = reported_watch(round, node, entry);
    if is_enforced(round) {
        // On a verified node, every kind of harm counts.
        let harm = find_own_rollback(round, node, entry)
            .or_else(|| find_new_error(round, watch?))
            .or_else(|| judged.find_failure(node, |_| true));
        if harm.is_some() {
            return harm;
        }
    }

    // A failed probe counts even if the policy only reports harm.
    let probe_failure = watch?.probe_failure.clone()?;
    Some(Failure::new(Code::PROBE_FAILED, probe_failure))
}

/// Finds the harm for which the agent has rolled the release back while it had no leader.
fn find_own_rollback(
    round: &PlanningRound<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<Failure> {
    let failure = round.answer(node, entry.grant?)?.failure.as_ref()?;
    (failure.code == Code::ERRORS_ROSE).then(|| failure.clone())
}

/// Finds the release's most frequent error that the former release did not have. Skips errors that
/// name no plugin, because they may come from any.
fn find_new_error(round: &PlanningRound<'_>, watch: &Watch) -> Option<Failure> {
    let error = watch
        .errors
        .iter()
        .filter(|error| {
            lua_errors::has_plugin(error) && lua_errors::is_new_in_release(round, error)
        })
        .max_by_key(|error| error.count)?;

    let Operation {
        plugin, version, ..
    } = round.operation;
    let symptom = if error.is_exit {
        "crashes"
    } else {
        "throws errors"
    };
    let message = format!("{plugin} {version} {symptom}: {}", error.message());
    Some(Failure::new(lua_errors::code_of(error), message))
}
