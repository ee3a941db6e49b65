//! Acts on the traffic during the waves of an install or upgrade.
//!
//! - [`plan_stop`] fails the nodes on which the release does harm, or a probe has failed. Nodes
//!   stay watched until the operation ends, so harm in an earlier wave stops a later one.
//! - [`check_watches`] delays a wave until each of its nodes was watched for long enough.
//!
//! A *wave* is a batch of nodes that load the release together. A node's *watch* is what its agent
//! has counted since then: requests, Lua errors, and the user's test requests (*probes*).
//!
//! A node is *verified* once its agent has proved that Kong loaded the release. *Harm* is what the
//! release then does to clients, such as errors, crashes or slow answers. It counts as an ordinary
//! failure of the node. A wave ends at its *barrier*, the check that lets the next wave begin.
//!
//! A [`PlanningRound`] is the input for planning one operation: the state, the agents' reports and
//! the time.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::routes::ROUTE_WATCH_MS;
use kctl_shared::spec::{Failure, KongState, NodeStatus};
use kctl_shared::traffic::{WATCH_REQUESTS, Watch};

use super::release::ReleaseTraffic;
use super::verdict::finding::Harm;
use super::watch::{WatchLength, WatchProgress};
use super::{lua_errors, removal};
use crate::rollout::batch::waiting_on_batch;
use crate::rollout::fleet::Liveness;
use crate::rollout::round::PlanningRound;
use crate::rollout::waiting::WaitingOn;
use crate::rollout::{older_releases, on_failure};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::operation::{
    NodeStep, OnFailure, Operation, Phase, Step, StepKind, StepPhase, TrafficCheck, Verdict,
};
use crate::state::progress::settle_command;

/// Plans the reaction to harm and to failed probes, if there are any.
pub(in crate::rollout) fn plan_stop(round: &PlanningRound<'_>, step: &Step) -> Option<Command> {
    if !is_watched_wave(round, step) {
        return None;
    }
    let traffic = ReleaseTraffic::of_round(round);
    fail_unverified_nodes(round, &traffic, step)
        .or_else(|| fail_verified_nodes(round, &traffic, step))
        .or_else(|| fail_for_earlier_wave(round, &traffic))
}

/// Fails nodes whose workers crash or hang, without waiting for a proof that may never come.
fn fail_unverified_nodes(
    round: &PlanningRound<'_>,
    traffic: &ReleaseTraffic<'_>,
    wave: &Step,
) -> Option<Command> {
    if !is_enforced(round) {
        return None;
    }
    let verdicts = wave.acting_nodes().filter_map(|node| {
        let failure =
            traffic.find_failure(node, |harm| matches!(harm, Harm::Crashes | Harm::Slowness))?;
        Some((node.clone(), Verdict::Failed(failure)))
    });
    settle_command(round.state, round.operation, verdicts.collect())
}

/// Fails nodes of the current wave that had been verified, and now show harm or a failed probe.
fn fail_verified_nodes(
    round: &PlanningRound<'_>,
    traffic: &ReleaseTraffic<'_>,
    wave: &Step,
) -> Option<Command> {
    let failures = find_failures(round, traffic, wave);
    if failures.is_empty() {
        return None;
    }
    Some(round.fail_verified_nodes_command(failures))
}

/// Fails the operation as a whole if a passed wave now has too many failures. Its nodes cannot fail
/// one by one, because verdicts behind a barrier are final.
fn fail_for_earlier_wave(
    round: &PlanningRound<'_>,
    traffic: &ReleaseTraffic<'_>,
) -> Option<Command> {
    let policy = &round.operation.policy;
    let (node, failure) = passed_waves(round.operation).find_map(|wave| {
        let mut failures = find_failures(round, traffic, wave);
        if failures.len() + wave.failed_nodes().count() <= policy.max_failures {
            return None;
        }
        failures.pop_first()
    })?;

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
    traffic: &ReleaseTraffic<'_>,
    wave: &Step,
) -> BTreeMap<NodeId, Failure> {
    wave.verified_nodes()
        .filter_map(|(node, entry)| {
            Some((node.clone(), find_failure(round, traffic, node, entry)?))
        })
        .collect()
}

fn find_failure(
    round: &PlanningRound<'_>,
    traffic: &ReleaseTraffic<'_>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<Failure> {
    let watch = reported_watch(round, node, entry);
    if is_enforced(round) {
        // On a verified node, every kind of harm counts.
        let harm = watch
            .and_then(|watch| find_new_error(round, watch))
            .or_else(|| traffic.find_failure(node, |_| true));
        if harm.is_some() {
            return harm;
        }
    }

    // A failed probe counts even if the policy only reports harm.
    let probe_failure = watch?.probe_failure.clone()?;
    Some(Failure::new(Code::PROBE_FAILED, probe_failure))
}

/// Finds the release's most frequent error that the former release did not have.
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

/// Returns why the barrier after `step` waits for traffic, if it does.
pub(in crate::rollout) fn check_watches(
    round: &PlanningRound<'_>,
    step: &Step,
) -> Option<WaitingOn> {
    removal::check_watch_after_wave(round, step)
        .or_else(|| check_own_watches(round, step))
        .or_else(|| check_sibling_watches(round, step))
}

/// Returns why the wave waits for a *sibling*, another operation that the same command started.
///
/// Siblings roll back together, which is impossible once one of them has ended. So the wave waits
/// while a sibling is still watched or about to fail.
fn check_sibling_watches(round: &PlanningRound<'_>, step: &Step) -> Option<WaitingOn> {
    if !is_watched_wave(round, step) {
        return None;
    }
    for sibling in batch::siblings(round.state, round.operation) {
        let Some(sibling_step) = sibling.current_step() else {
            continue;
        };
        let sibling_round = PlanningRound {
            operation: sibling,
            waiting: Vec::new(),
            ..*round
        };
        if let Some(waiting) = check_own_watches(&sibling_round, sibling_step) {
            return Some(waiting);
        }
        if plan_stop(&sibling_round, sibling_step).is_some() {
            let message = format!(
                "{} is changed by the same command and fails",
                sibling.plugin
            );
            return Some(waiting_on_batch(round.operation, message));
        }
    }
    None
}

/// Returns the wait for the first node of the wave whose watch is still open.
fn check_own_watches(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    let operation = round.operation;
    // A user can end the wait with `kctl operation promote`.
    let is_promoted = operation.interventions.promoted == Some(operation.cursor);
    if !is_watched_wave(round, wave) || operation.policy.traffic == TrafficCheck::Off || is_promoted
    {
        return None;
    }

    let wave_watch = WaveWatch {
        round,
        traffic: ReleaseTraffic::of_round(round),
        length: choose_watch_length(round),
        is_plugin_in_use: is_plugin_in_use(round),
    };
    let plugin = &operation.plugin;
    let open_node = wave
        .verified_nodes()
        .find(|(node, entry)| wave_watch.is_open(node, entry));
    let wait_for = |node: &NodeId, entry: &NodeStep, message| WaitingOn {
        node: Some(node.clone()),
        reason: Code::WATCHING_TRAFFIC,
        message,
        since: entry.finished_at.unwrap_or(round.now),
    };
    if let Some((node, entry)) = open_node {
        let seconds = wave_watch.length.limit_ms().div_ceil(1000);
        let message = format!(
            "watching what clients get from {plugin}, for {WATCH_REQUESTS} requests or {seconds} s"
        );
        return Some(wait_for(node, entry, message));
    }

    // All nodes have had enough requests, but a single route may need more time.
    let (node, entry) = wave_watch.find_open_route_watch(wave)?;
    let seconds = ROUTE_WATCH_MS / 1000;
    let message =
        format!("watching what clients get on the routes of {plugin}, for at most {seconds} s");
    Some(wait_for(node, entry, message))
}

/// Chooses a brief watch if harm is only reported, or if an earlier wave may have had requests.
fn choose_watch_length(round: &PlanningRound<'_>) -> WatchLength {
    let mut earlier_watches = passed_waves(round.operation)
        .flat_map(Step::verified_nodes)
        .filter_map(|(node, entry)| reported_watch(round, node, entry));
    // `requests` is `None` if the agent cannot count them.
    let may_have_had_requests = |watch: &Watch| watch.requests != Some(0);
    if round.operation.policy.traffic == TrafficCheck::Report
        || earlier_watches.any(may_have_had_requests)
    {
        WatchLength::Brief
    } else {
        WatchLength::Full
    }
}

/// What the watches of all nodes of a wave have in common.
struct WaveWatch<'a> {
    round: &'a PlanningRound<'a>,
    traffic: ReleaseTraffic<'a>,
    length: WatchLength,
    is_plugin_in_use: bool,
}

impl WaveWatch<'_> {
    /// Whether the wave still waits for traffic on this node.
    fn is_open(&self, node: &NodeId, entry: &NodeStep) -> bool {
        let round = self.round;
        if round.fleet.liveness(node, round.now) == Liveness::Lost || self.is_overdue(node, entry) {
            return false;
        }
        let Some(watch) = reported_watch(round, node, entry) else {
            // After a restart of the agent or an election, the report is still to come.
            let is_report_pending = entry
                .grant
                .is_some_and(|grant| round.answer(node, grant).is_none());
            return self.is_plugin_in_use && is_report_pending;
        };
        // The agent reports no time for a node that it knows to be idle. No traffic will come.
        let Some(watched_ms) = watch.watched_ms else {
            return false;
        };

        let progress = WatchProgress {
            length: self.length,
            watched_ms,
            requests: watch.requests,
            is_plugin_in_use: self.is_plugin_in_use,
            has_lagging_peer: self.traffic.has_lagging_peer(node),
        };
        progress.is_open(|| is_enforced(round) && self.traffic.is_harm_suspected(node))
    }

    /// Finds a node on which the wave still waits for requests on the plugin's routes.
    fn find_open_route_watch<'w>(&self, wave: &'w Step) -> Option<(&'w NodeId, &'w NodeStep)> {
        let round = self.round;
        if !is_enforced(round) || !self.is_plugin_in_use {
            return None;
        }
        wave.verified_nodes().find(|(node, entry)| {
            if round.fleet.liveness(node, round.now) == Liveness::Lost {
                return false;
            }
            let watched_ms = self.measure_watched_ms(node, entry);
            self.traffic.judge(node).is_some_and(|judged| {
                let length = self.traffic.choose_route_watch(&judged);
                judged.awaits_routes(length, watched_ms, round.now, |harm| {
                    !self.traffic.is_accepted(harm)
                })
            })
        })
    }

    /// Whether the watch should have ended a whole node deadline ago, so that waiting is futile.
    fn is_overdue(&self, node: &NodeId, entry: &NodeStep) -> bool {
        self.measure_watched_ms(node, entry)
            > self.round.operation.policy.node_deadline_ms + self.length.limit_ms()
    }

    /// The time since the node was verified. A watch starts over when the database is back.
    fn measure_watched_ms(&self, node: &NodeId, entry: &NodeStep) -> u64 {
        let round = self.round;
        let verified_at = entry.finished_at.unwrap_or(round.now);
        let started_at = round.current_report(node).map_or(verified_at, |report| {
            verified_at.max(report.database_changed_at)
        });
        round.now.since(started_at)
    }
}

/// Whether Kong may have configurations of the plugin. In doubt, the answer is yes.
pub(super) fn is_plugin_in_use(round: &PlanningRound<'_>) -> bool {
    let operation = round.operation;
    let mut has_admin_api_answer = false;
    for status in round.group_statuses().chain(hybrid_cluster_statuses(round)) {
        if shows_configurations(status, operation) {
            return true;
        }
        has_admin_api_answer |= has_admin_api_answered(status);
    }

    // No node has reported a configuration. That is conclusive if an Admin API has answered, or if
    // no node had the plugin before.
    let is_new_plugin = operation.previous.is_none() && !operation.adopt;
    let is_certainly_unused = has_admin_api_answer || is_new_plugin;
    !is_certainly_unused
}

/// Whether the node reports that its Kong has configurations of the operation's plugin.
fn shows_configurations(status: &NodeStatus, operation: &Operation) -> bool {
    let watch = status
        .traffic
        .as_ref()
        .and_then(|traffic| traffic.watches.get(&operation.plugin));
    status.kong.in_use.contains(operation.plugin.as_str())
        || watch.is_some_and(|watch| watch.configured)
}

/// Whether the status includes an answer of Kong's Admin API. The version shows that, but only
/// while Kong runs: the agent reads the version of a stopped Kong from the disk.
fn has_admin_api_answered(status: &NodeStatus) -> bool {
    let kong = &status.kong;
    kong.state == KongState::Running && kong.has_admin_api && !kong.version.is_empty()
}

/// The statuses of all nodes in the group's hybrid Kong cluster, if it has one. The configurations
/// of data planes are known to their control plane, which may be in another group.
fn hybrid_cluster_statuses<'a>(
    round: &PlanningRound<'a>,
) -> impl Iterator<Item = &'a NodeStatus> + use<'a> {
    let reports = &round.fleet.reports;
    let cluster = round
        .group_statuses()
        .map(|status| &status.kong.cluster)
        .find(|cluster| !cluster.is_empty());
    cluster.into_iter().flat_map(move |cluster| {
        reports
            .values()
            .map(|report| &report.status)
            .filter(move |status| status.kong.cluster == *cluster)
    })
}

fn is_watched_wave(round: &PlanningRound<'_>, step: &Step) -> bool {
    step.kind == StepKind::Enable
        && round.operation.phase == Phase::Progressing
        && round.operation.policy.is_watched()
}

/// Whether harm fails nodes, rather than being only reported.
fn is_enforced(round: &PlanningRound<'_>) -> bool {
    round.operation.policy.traffic == TrafficCheck::Enforce && !Mutant::HarmIgnored.is_planted()
}

pub(super) fn passed_waves(operation: &Operation) -> impl Iterator<Item = &Step> {
    operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Enable && step.phase == StepPhase::Done)
}

/// The watch that the node's agent reports for this step. The *grant* identifies the leader's order
/// to the node, so a watch with another grant belongs to another change.
pub(super) fn reported_watch<'a>(
    round: &PlanningRound<'a>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<&'a Watch> {
    let traffic = round.current_report(node)?.status.traffic.as_ref()?;
    traffic
        .watches
        .get(&round.operation.plugin)
        .filter(|watch| Some(watch.grant) == entry.grant)
}
