//! Judges a change by what clients get: a release here, others in [`removal`] and [`revision`], all with one [`verdict`].
//!
//! A wave passes when each of its nodes was watched for long enough. Nodes stay watched until the operation ends, so harm in an
//! earlier wave stops a later one.
//!
//! The leader judges, because it knows all nodes. A failure is a `Relapse` and the checks are part of the wave's summary, so
//! the log needs no command for them.

pub mod later;
pub(crate) mod release;
pub(super) mod removal;
pub(super) mod revision;
pub mod summary;
pub mod verdict;
pub(crate) mod witness;

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::spec::{Failure, KongState, NodeStatus};
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{LuaError, WATCH_MS, WATCH_REQUESTS, Watch};

use super::fleet::{Fleet, Liveness};
use super::{PlanningRound, WaitingOn, on_failure};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::model::ClusterState;
use crate::state::operation::{
    NodeStep, OnFailure, OperationKind, Phase, Step, StepKind, StepPhase, TrafficCheck, Verdict,
};
use crate::state::progress::settled;
use release::Rollout;
use verdict::Harm;

/// How long a node is watched once an earlier wave has seen traffic: enough to find what fails on this node alone.
const LATER_WAVE_MS: u64 = 1_500;

/// Whether the release of `plugin` that the node runs throws errors there, or the node's clients suffer from a change.
pub fn is_harmed(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    plugin: &PluginName,
    now: Timestamp,
) -> bool {
    let throws = fleet.status(node).is_some_and(|status| {
        let loaded = status.plugins.get(plugin).and_then(|p| p.loaded.as_ref());
        loaded.is_some_and(|loaded| {
            errors(status).any(|e| e.release == Some(loaded.digest) && e.ongoing.is_some())
        })
    });
    throws
        || later::harm(state, fleet, node, now)
            .iter()
            .any(|harm| harm.code != Code::MEMORY_GROWS)
}

pub(crate) fn code_of(error: &LuaError) -> Code {
    if error.is_exit {
        Code::PLUGIN_SERVER_DOWN
    } else {
        Code::PLUGIN_THROWS
    }
}

/// Whether requests arrive at the node.
pub fn is_busy(fleet: &Fleet, node: &NodeId) -> bool {
    fleet
        .status(node)
        .and_then(|status| status.traffic.as_ref())
        .is_some_and(|traffic| traffic.busy)
}

pub(crate) fn errors(status: &NodeStatus) -> impl Iterator<Item = &LuaError> {
    status
        .traffic
        .iter()
        .flat_map(|traffic| &traffic.errors)
        .filter(|error| names_plugin(error))
}

/// Kong 3 logs the error of a timer without a stack, so one that a library raises may belong to any plugin.
fn names_plugin(error: &LuaError) -> bool {
    !error.plugin.is_empty()
}

/// Whether the error is of a release that an operation brings or removes, and so no side effect of another change.
fn is_judged_elsewhere(state: &ClusterState, group: &GroupName, error: &LuaError) -> bool {
    let operation = PluginName::parse(&error.plugin)
        .ok()
        .and_then(|plugin| state.operation_on(group, &plugin));
    operation.is_some_and(|o| o.kind == OperationKind::Remove || error.release == Some(o.release))
}

/// Whether the node reloads at once, whatever the limits: its release does harm, and the step takes it away. Nodes that a
/// change takes out of service keep to the limits, or the whole group would be out.
pub(super) fn is_urgent(round: &PlanningRound<'_>, step: &Step, node: &NodeId) -> bool {
    let operation = round.operation;
    let interrupts = || {
        round
            .fleet
            .status(node)
            .and_then(|s| s.traffic.as_ref())
            .is_none_or(|t| t.interrupts)
    };
    (step.kind == StepKind::Restore || operation.policy.urgent)
        && is_harmed(round.state, round.fleet, node, &operation.plugin, round.now)
        && !interrupts()
}

/// The command that reacts to harm and to failed probes, if there are any.
pub(super) fn stop(round: &PlanningRound<'_>, step: &Step) -> Option<Command> {
    let operation = round.operation;
    if !applies(round, step) {
        return None;
    }

    // A node whose workers crash or hang may never finish its proof.
    let rollout = Rollout::of(round.state, round.fleet, operation, round.now);
    let unproven = step
        .acting_nodes()
        .filter(|_| enforces(round))
        .filter_map(|node| {
            let failure =
                rollout.failure(node, |harm| matches!(harm, Harm::Crashes | Harm::Slowness))?;
            Some((node.clone(), Verdict::Failed(failure)))
        });
    if let Some(command) = settled(round.state, operation, unproven.collect()) {
        return Some(command);
    }

    let failures = harmed(round, &rollout, step);
    if !failures.is_empty() {
        return Some(Command::Relapse {
            operation: operation.id.clone(),
            step: operation.cursor,
            failures,
        });
    }

    // Verdicts behind a barrier are final, so the operation as a whole fails. A person who resumes it accepts that.
    let policy = &operation.policy;
    let too_many = |wave: &Step| {
        let mut failures = harmed(round, &rollout, wave);
        (failures.len() + wave.failed_nodes().count() > policy.max_failures)
            .then(|| failures.pop_first())?
    };
    let (node, failure) = passed_waves(round).find_map(too_many)?;
    let said = format!("{} {node}: ", failure.code);
    let is_accepted = operation
        .interventions
        .notes
        .iter()
        .any(|note| note.reason.starts_with(&said));
    if is_accepted || policy.on_failure == OnFailure::Continue {
        return None;
    }
    on_failure::take(
        round,
        policy.on_failure,
        Failure::new(failure.code, format!("{node}: {}", failure.message)),
    )
}

/// Why the barrier of a wave waits for traffic. The operations of a batch wait for each other's watch, because none can
/// roll back once one has ended.
pub(super) fn watching(round: &PlanningRound<'_>, step: &Step) -> Option<WaitingOn> {
    let of_other = |operation| {
        let other = PlanningRound {
            operation,
            waiting: Vec::new(),
            ..*round
        };
        let step = other.operation.current().filter(|_| applies(round, step))?;
        let message = format!(
            "{} is changed by the same command and fails",
            other.operation.plugin
        );
        let fails = || stop(&other, step).map(|_| super::batch::waits(round.operation, message));
        unwatched(&other, step).or_else(fails)
    };
    let own = removal::after_wave(round, step).or_else(|| unwatched(round, step));
    own.or_else(|| batch::others(round.state, round.operation).find_map(of_other))
}

fn applies(round: &PlanningRound<'_>, step: &Step) -> bool {
    step.kind == StepKind::Enable
        && round.operation.phase == Phase::Progressing
        && round.operation.policy.watches()
}

fn enforces(round: &PlanningRound<'_>) -> bool {
    round.operation.policy.traffic == TrafficCheck::Enforce && !Mutant::HarmIgnored.is_planted()
}

fn passed_waves<'a>(round: &PlanningRound<'a>) -> impl Iterator<Item = &'a Step> + use<'a> {
    round
        .operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Enable && step.phase == StepPhase::Done)
}

/// The node's watch, if it answers the grant of `entry`.
fn watch<'a>(round: &PlanningRound<'a>, node: &NodeId, entry: &NodeStep) -> Option<&'a Watch> {
    let traffic = round.heard(node)?.status.traffic.as_ref()?;
    traffic
        .watches
        .get(&round.operation.plugin)
        .filter(|watch| Some(watch.grant) == entry.grant)
}

/// The verified nodes of a wave where the release does harm, or a probe failed.
fn harmed(
    round: &PlanningRound<'_>,
    rollout: &Rollout<'_>,
    wave: &Step,
) -> BTreeMap<NodeId, Failure> {
    let operation = round.operation;
    let harm = |(node, entry): (&NodeId, &NodeStep)| {
        let watch = watch(round, node, entry);
        let throws = || {
            let new = watch?
                .errors
                .iter()
                .filter(|error| names_plugin(error) && is_new(round, error));
            let error = new.max_by_key(|error| error.count)?;
            let does = if error.is_exit {
                "crashes"
            } else {
                "throws errors"
            };
            let message = format!(
                "{} {} {does}: {}",
                operation.plugin,
                operation.version,
                error.message()
            );
            Some(Failure::new(code_of(error), message))
        };
        let judged = enforces(round)
            .then(|| throws().or_else(|| rollout.failure(node, |_| true)))
            .flatten();
        let probed = || {
            Some(Failure::new(
                Code::PROBE_FAILED,
                watch?.probe_failure.clone()?,
            ))
        };
        Some((node.clone(), judged.or_else(probed)?))
    };
    wave.verified_nodes().filter_map(harm).collect()
}

/// Whether no node of the group has seen this error in the former release.
fn is_new(round: &PlanningRound<'_>, error: &LuaError) -> bool {
    let operation = round.operation;
    // Without a former release of kctl's, this finds the errors of a copy that was installed by hand.
    !statuses(round)
        .flat_map(errors)
        .any(|former| former.release == operation.previous && error.repeats(former))
}

fn statuses<'a>(round: &PlanningRound<'a>) -> impl Iterator<Item = &'a NodeStatus> + use<'a> {
    let fleet = round.fleet;
    round
        .state
        .nodes_of(&round.operation.group)
        .filter_map(move |(node, _)| fleet.status(node))
}

/// Whether Kong may have configurations of the plugin. For data planes, their control plane knows, in whatever group.
fn is_in_use(round: &PlanningRound<'_>) -> bool {
    let operation = round.operation;
    let cluster = statuses(round)
        .map(|status| &status.kong.cluster)
        .find(|cluster| !cluster.is_empty());
    let all = cluster
        .iter()
        .flat_map(|_| round.fleet.reports.values())
        .map(|report| &report.status);
    let hybrid = all.filter(|status| Some(&status.kong.cluster) == cluster);

    let mut is_known = operation.previous.is_none() && !operation.adopt;
    for status in statuses(round).chain(hybrid) {
        let watch = status
            .traffic
            .as_ref()
            .and_then(|traffic| traffic.watches.get(&operation.plugin));
        if status.kong.in_use.contains(operation.plugin.as_str())
            || watch.is_some_and(|w| w.configured)
        {
            return true;
        }
        // A running Kong has a version if its Admin API answered. A stopped Kong has the version on its disk.
        let kong = &status.kong;
        is_known |=
            kong.state == KongState::Running && kong.has_admin_api && !kong.version.is_empty();
    }
    !is_known
}

/// The first node of the wave whose watch is not complete.
fn unwatched(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    let operation = round.operation;
    let is_promoted = operation.interventions.promoted == Some(operation.cursor);
    if !applies(round, wave) || operation.policy.traffic == TrafficCheck::Off || is_promoted {
        return None;
    }

    let mut earlier = passed_waves(round)
        .flat_map(Step::verified_nodes)
        .filter_map(|(n, e)| watch(round, n, e));
    let is_brief = operation.policy.traffic == TrafficCheck::Report
        || earlier.any(|watch| watch.requests != Some(0));
    let limit = if is_brief { LATER_WAVE_MS } else { WATCH_MS };
    let rollout = Rollout::of(round.state, round.fleet, operation, round.now);
    let is_used = is_in_use(round);
    let is_open = |(node, entry): &(&NodeId, &NodeStep)| {
        // A watch begins anew when the database is back.
        let resumed = round
            .heard(node)
            .map(|report| report.database_changed_at)
            .unwrap_or_default();
        let is_futile = round.fleet.liveness(node, round.now) == Liveness::Lost
            || entry.finished_at.is_some_and(|at| {
                round.now.since(at.max(resumed)) > operation.policy.node_deadline_ms + limit
            });
        let is_short =
            |watch: &Watch, ms| is_used && ms < limit && watch.requests < Some(WATCH_REQUESTS);
        let is_in_doubt = |ms| enforces(round) && rollout.is_in_doubt(node, ms);
        !is_futile
            && match watch(round, node, entry) {
                Some(watch) => watch
                    .watched_ms
                    .is_some_and(|ms| is_short(watch, ms) || is_in_doubt(ms)),
                // After a restart of the agent or an election, the report is still to come.
                None => {
                    is_used
                        && entry
                            .grant
                            .is_some_and(|grant| round.answer(node, grant).is_none())
                }
            }
    };

    let (node, entry) = wave.verified_nodes().find(is_open)?;
    let message = format!(
        "watching what clients get from {}, for {WATCH_REQUESTS} requests or {} s",
        operation.plugin,
        limit.div_ceil(1000)
    );
    let since = entry.finished_at.unwrap_or(round.now);
    Some(WaitingOn {
        node: Some(node.clone()),
        reason: Code::WATCHING_TRAFFIC,
        message,
        since,
    })
}
