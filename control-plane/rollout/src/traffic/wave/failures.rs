//! Fails the nodes on which a new release does harm, such as errors, crashes or slow answers, or on
//! which a probe has failed.
//!
//! Nodes stay watched until the operation ends, so harm in an earlier wave stops a later one.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::traffic::Watch as AgentCounts;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{NodeStep, NodeVerdict, OnFailure, Operation, OperationStep};
use kctl_state::state::progress::settle_command;

use super::{find_agent_counts, passed_waves};
use crate::on_failure;
use crate::round::PlanningRound;
use crate::traffic::lua_errors;
use crate::traffic::watch::TrafficWatch;

/// Plans the reaction to harm and to failed probes, if there are any.
pub(crate) fn plan_stop(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    wave: &OperationStep,
) -> Option<Command> {
    if watch.is_enforced {
        // Fail a node whose workers crash or hang even before it is verified, because its agent may
        // never get to verify the release.
        let verdicts = wave.acting_nodes().filter_map(|node| {
            let mut failures = watch.list_failures(watch.node(node)?);
            let failure = failures.find(|failure| {
                matches!(failure.code, Code::WORKERS_CRASH | Code::REQUESTS_SLOW)
            })?;
            Some((node.clone(), NodeVerdict::Failed(failure)))
        });
        if let Some(command) = settle_command(round.state, round.operation, verdicts.collect()) {
            return Some(command);
        }
    }
    let failures = find_failures(round, watch, wave);
    if failures.is_empty() {
        return fail_for_earlier_wave(round, watch);
    }
    Some(round.fail_verified_nodes_command(failures))
}

/// Fails the operation as a whole if a passed wave now has more failures than the policy allows.
/// Its nodes cannot fail one by one, because the results of a passed wave are final.
fn fail_for_earlier_wave(round: &PlanningRound<'_>, watch: &TrafficWatch<'_>) -> Option<Command> {
    let policy = &round.operation.policy;
    let (node, failure) = passed_waves(round.operation).find_map(|wave| {
        let mut new_failures = find_failures(round, watch, wave);
        if new_failures.len() + wave.failed_nodes().count() <= policy.max_failures {
            return None;
        }
        new_failures.pop_first()
    })?;

    // A person who resumed the operation after such a pause has accepted the harm.
    let reaction = policy.on_failure;
    if reaction == OnFailure::Continue || was_paused_for(round.operation, &node, &failure.code) {
        return None;
    }
    Some(on_failure::pause_or_roll_back(
        round,
        reaction,
        failure,
        Some(&node),
    ))
}

/// Whether the operation has paused before because `node` failed with `code`.
fn was_paused_for(operation: &Operation, node: &NodeId, code: &Code) -> bool {
    let notes = &operation.interventions.notes;
    let mut failures = notes.iter().flat_map(|note| &note.failure);
    failures.any(|failure| failure.node == *node && failure.code == *code)
}

/// Finds the verified nodes of a wave on which the release does harm, or a probe has failed.
fn find_failures(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    wave: &OperationStep,
) -> BTreeMap<NodeId, Failure> {
    wave.verified_nodes()
        .filter_map(|(node, entry)| Some((node.clone(), find_failure(round, watch, node, entry)?)))
        .collect()
}

fn find_failure(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<Failure> {
    let counts = find_agent_counts(round, node, entry);
    if watch.is_enforced {
        // On a verified node, every kind of harm counts.
        let harm = find_own_rollback(round, node, entry)
            .or_else(|| find_new_error(round, counts?))
            .or_else(|| watch.list_failures(watch.node(node)?).next());
        if harm.is_some() {
            return harm;
        }
    }

    // A failed probe counts even if the policy only reports harm.
    let probe_failure = counts?.probe_failure.clone()?;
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
fn find_new_error(round: &PlanningRound<'_>, counts: &AgentCounts) -> Option<Failure> {
    let error = counts
        .errors
        .iter()
        .filter(|error| {
            lua_errors::has_plugin(error)
                && lua_errors::is_new_in_release(round.state, round.fleet, round.operation, error)
        })
        .max_by_key(|error| error.count)?;

    let plugin = &round.operation.plugin;
    let version = &round.operation.version;
    let symptom = if error.is_exit {
        "crashes"
    } else {
        "throws errors"
    };
    let message = format!("{plugin} {version} {symptom}: {}", error.message());
    Some(Failure::new(lua_errors::code_of(error), message))
}
