//! Judges a new release by what its nodes see of real traffic and of probes.
//!
//! A wave passes when each of its nodes was watched for long enough. Nodes stay watched until the operation ends, so an
//! error in an earlier wave stops a later one.
//!
//! The leader decides which errors are new, because it knows those of the former release on all nodes. A failure is a
//! `Relapse` and the checks are part of the wave's summary, so the log needs no command for traffic.

pub mod summary;

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Failure, KongState, NodeStatus};
use kctl_shared::traffic::{LuaError, WATCH_MS, WATCH_REQUESTS, Watch};

use super::fleet::{Fleet, Liveness};
use super::{PlanningRound, WaitingOn, on_failure};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::operation::{NodeStep, OnFailure, Phase, Step, StepKind, StepPhase, TrafficCheck};

pub const THROWS: Code = Code::PLUGIN_THROWS;

/// How long a node is watched once an earlier wave has seen traffic: enough to find what fails on this node alone.
const LATER_WAVE_MS: u64 = 1_500;

/// Whether the release of `plugin` that the node runs has thrown errors there.
pub fn throws(fleet: &Fleet, node: &NodeId, plugin: &PluginName) -> bool {
    fleet.status(node).is_some_and(|status| {
        let loaded = status.plugins.get(plugin).and_then(|p| p.loaded.as_ref());
        loaded.is_some_and(|loaded| {
            errors(status).any(|e| e.release == Some(loaded.digest) && e.ongoing.is_some())
        })
    })
}

/// Whether requests arrive at the node.
pub fn is_busy(fleet: &Fleet, node: &NodeId) -> bool {
    fleet.status(node).and_then(|status| status.traffic.as_ref()).is_some_and(|traffic| traffic.busy)
}

pub(crate) fn errors(status: &NodeStatus) -> impl Iterator<Item = &LuaError> {
    status.traffic.iter().flat_map(|traffic| &traffic.errors).filter(|error| names_plugin(error))
}

/// Kong 3 logs the error of a timer without a stack, so one that a library raises may belong to any plugin.
fn names_plugin(error: &LuaError) -> bool {
    !error.plugin.is_empty()
}

/// Whether the node reloads at once, whatever the limits: it throws, and the step takes that release away. Nodes that a
/// change takes out of service keep to the limits, or the whole group would be out.
pub(super) fn is_urgent(round: &PlanningRound<'_>, step: &Step, node: &NodeId) -> bool {
    let operation = round.operation;
    let interrupts =
        || round.fleet.status(node).and_then(|s| s.traffic.as_ref()).is_none_or(|t| t.interrupts);
    (step.kind == StepKind::Restore || operation.policy.urgent)
        && throws(round.fleet, node, &operation.plugin)
        && !interrupts()
}

/// The command that reacts to new errors and failed probes, if there are any.
pub(super) fn stop(round: &PlanningRound<'_>, step: &Step) -> Option<Command> {
    let operation = round.operation;
    if !applies(round, step) {
        return None;
    }

    let failures = harmed(round, step);
    if !failures.is_empty() {
        return Some(Command::Relapse { operation: operation.id.clone(), step: operation.cursor, failures });
    }

    // Verdicts behind a barrier are final, so the operation as a whole fails. A person who resumes it accepts that.
    let policy = &operation.policy;
    let too_many = |wave: &Step| {
        let mut failures = harmed(round, wave);
        (failures.len() + wave.failed_nodes().count() > policy.max_failures).then(|| failures.pop_first())?
    };
    let (node, failure) = passed_waves(round).find_map(too_many)?;
    let said = format!("{} {node}: ", failure.code);
    let is_accepted = operation.interventions.notes.iter().any(|note| note.reason.starts_with(&said));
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
        let other = PlanningRound { operation, waiting: Vec::new(), ..*round };
        let step = other.operation.current().filter(|_| applies(round, step))?;
        let message = format!("{} is changed by the same command and fails", other.operation.plugin);
        let fails = || stop(&other, step).map(|_| super::batch::waits(round.operation, message));
        unwatched(&other, step).or_else(fails)
    };
    unwatched(round, step).or_else(|| batch::others(round.state, round.operation).find_map(of_other))
}

fn applies(round: &PlanningRound<'_>, step: &Step) -> bool {
    step.kind == StepKind::Enable
        && round.operation.phase == Phase::Progressing
        && round.operation.policy.watches()
}

fn passed_waves<'a>(round: &PlanningRound<'a>) -> impl Iterator<Item = &'a Step> + use<'a> {
    round.operation.steps.iter().filter(|step| step.kind == StepKind::Enable && step.phase == StepPhase::Done)
}

/// The node's watch, if it answers the grant of `entry`.
fn watch<'a>(round: &PlanningRound<'a>, node: &NodeId, entry: &NodeStep) -> Option<&'a Watch> {
    let traffic = round.heard(node)?.status.traffic.as_ref()?;
    traffic.watches.get(&round.operation.plugin).filter(|watch| Some(watch.grant) == entry.grant)
}

/// The verified nodes of a wave that have new errors or a failed probe.
fn harmed(round: &PlanningRound<'_>, wave: &Step) -> BTreeMap<NodeId, Failure> {
    let operation = round.operation;
    let enforces = operation.policy.traffic == TrafficCheck::Enforce;
    let harm = |(node, entry): (&NodeId, &NodeStep)| {
        let watch = watch(round, node, entry)?;
        let new = watch.errors.iter().filter(|error| enforces && names_plugin(error) && is_new(round, error));
        let failure = match new.max_by_key(|error| error.count) {
            Some(error) => {
                let (plugin, version) = (&operation.plugin, &operation.version);
                let count = summary::count(error.count, "uncaught error");
                Failure::new(THROWS, format!("{plugin} {version} had {count}: {}", error.message()))
            }
            None => Failure::new(Code::PROBE_FAILED, watch.probe_failure.clone()?),
        };
        Some((node.clone(), failure))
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
    round.state.nodes_of(&round.operation.group).filter_map(move |(node, _)| fleet.status(node))
}

/// Whether Kong may have configurations of the plugin. For data planes, their control plane knows, in whatever group.
fn is_in_use(round: &PlanningRound<'_>) -> bool {
    let operation = round.operation;
    let cluster = statuses(round).map(|status| &status.kong.cluster).find(|cluster| !cluster.is_empty());
    let all = cluster.iter().flat_map(|_| round.fleet.reports.values()).map(|report| &report.status);
    let hybrid = all.filter(|status| Some(&status.kong.cluster) == cluster);

    let mut is_known = operation.previous.is_none() && !operation.adopt;
    for status in statuses(round).chain(hybrid) {
        let watch = status.traffic.as_ref().and_then(|traffic| traffic.watches.get(&operation.plugin));
        if status.kong.in_use.contains(operation.plugin.as_str()) || watch.is_some_and(|w| w.configured) {
            return true;
        }
        // A running Kong has a version if its Admin API answered. A stopped Kong has the version on its disk.
        let kong = &status.kong;
        is_known |= kong.state == KongState::Running && kong.has_admin_api && !kong.version.is_empty();
    }
    !is_known
}

/// The first node of the wave whose watch is not complete.
fn unwatched(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    let operation = round.operation;
    let is_promoted = operation.interventions.promoted == Some(operation.cursor);
    if !applies(round, wave)
        || operation.policy.traffic == TrafficCheck::Off
        || is_promoted
        || !is_in_use(round)
    {
        return None;
    }

    let mut earlier =
        passed_waves(round).flat_map(Step::verified_nodes).filter_map(|(n, e)| watch(round, n, e));
    let is_brief =
        operation.policy.traffic == TrafficCheck::Report || earlier.any(|watch| watch.requests != Some(0));
    let limit = if is_brief { LATER_WAVE_MS } else { WATCH_MS };
    let is_open = |(node, entry): &(&NodeId, &NodeStep)| {
        let traffic = round.heard(node).and_then(|report| report.status.traffic.as_ref());
        let is_futile = round.fleet.liveness(node, round.now) == Liveness::Lost
            || traffic.is_some_and(|traffic| traffic.unreadable.is_some())
            || entry
                .finished_at
                .is_some_and(|at| round.now.since(at) > operation.policy.node_deadline_ms + limit);
        !is_futile
            && match watch(round, node, entry) {
                Some(watch) => {
                    watch.watched_ms.is_some_and(|ms| ms < limit) && watch.requests < Some(WATCH_REQUESTS)
                }
                // After a restart of the agent or an election, the report is still to come.
                None => entry.grant.is_some_and(|grant| round.answer(node, grant).is_none()),
            }
    };

    let (node, entry) = wave.verified_nodes().find(is_open)?;
    let message = format!(
        "watching {} for errors, for {WATCH_REQUESTS} requests or {} s",
        operation.plugin,
        limit.div_ceil(1000)
    );
    let since = entry.finished_at.unwrap_or(round.now);
    Some(WaitingOn { node: Some(node.clone()), reason: Code::WATCHING_TRAFFIC, message, since })
}
