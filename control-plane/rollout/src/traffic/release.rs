//! Builds the watch of an install or upgrade. [`super::wave`] acts on it.
//!
//! It compares a node's traffic since it loaded the release with that before, and with that of its
//! *peers*: nodes without the release or, for the last wave, those of earlier waves.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::operation::{NodeStep, Operation, OperationStep, StepKind, TrafficCheck};

use super::changed_node::{self, ChangedNode};
use super::node_traffic::NodeTraffic;
use super::total_failure;
use super::verdict::finding::{Certainty, Harm, TrafficFinding, sort_findings};
use super::watch::{PeerCandidates, TrafficWatch};
use super::wave::{is_enforced, is_plugin_in_use};
use crate::fleet::Fleet;
use crate::round::PlanningRound;
use crate::route_watches::operation_key;

/// The watch of the operation, whose current step is `wave`. Judging all nodes is costly, so they
/// get findings only if the caller `needs_findings`.
pub(super) fn build_watch<'a>(
    round: &PlanningRound<'a>,
    wave: &OperationStep,
    needs_findings: bool,
) -> TrafficWatch<'a> {
    let operation = round.operation;
    let mut watch = TrafficWatch {
        state: round.state,
        fleet: round.fleet,
        now: round.now,
        group: &operation.group,
        part: ChangePart::Release(operation),
        is_enforced: is_enforced(operation),
        may_affect_routes: is_plugin_in_use(round),
        nodes: list_changed_nodes(round.fleet, operation),
    };
    if operation.policy.traffic == TrafficCheck::Off {
        return watch;
    }

    let candidates = find_peer_candidates(round, wave, &watch.nodes);
    let is_in_wave = |node: &ChangedNode<'_>| wave.nodes.contains_key(node.traffic.node);
    // The unchanged nodes. If none is left, earlier waves stand in, for this wave only.
    let choose_peers = |node: &ChangedNode<'_>| {
        if Mutant::PeersIgnored.is_planted() {
            return &[][..];
        }
        candidates.choose(is_in_wave(node))
    };
    for node in &mut watch.nodes {
        // A peer lags while its reports end before this node's watch does.
        let watch_end = node.served_at.plus_ms(WATCH_MS);
        let mut peers = choose_peers(node).iter();
        node.has_peers = peers.len() > 0;
        node.has_lagging_peer = peers.any(|peer| peer.history.until < watch_end);
    }
    if needs_findings {
        watch.judge_nodes(|node| judge(round, node, choose_peers(node), is_in_wave(node)));
    }
    watch
}

/// The nodes that have loaded the release and have measurements, in order of their names.
pub fn list_changed_nodes<'a>(fleet: &'a Fleet, operation: &Operation) -> Vec<ChangedNode<'a>> {
    find_first_dispatches(operation)
        .into_iter()
        .filter_map(|(node, entry)| {
            let mut changed = find_reload(NodeTraffic::of(fleet, node)?, operation, entry)?;
            // A pod that has returned may have had the release before, and its agent may have
            // rolled it back. So its past ends earlier, and only the answers since its verdict count.
            if let Some(wave_start) = find_former_wave_start(operation, node) {
                changed.changed_at = wave_start;
                changed.served_at = entry.finished_at.unwrap_or(changed.traffic.history.until);
                changed.counts_from = changed.served_at;
            }
            Some(changed)
        })
        .collect()
}

/// The start of the wave from which the node has vanished, if it has.
fn find_former_wave_start(operation: &Operation, node: &NodeId) -> Option<Timestamp> {
    let mut vanished = operation.churn.as_ref()?.vanished.iter();
    let (step, _) = vanished.find(|(_, name)| name == node)?;
    operation.steps.get(*step)?.started_at
}

/// Finds the entry with which each node was first told to enable the release. A retry does not
/// count, because it finds the release loaded.
fn find_first_dispatches(operation: &Operation) -> BTreeMap<&NodeId, &NodeStep> {
    let mut dispatches = BTreeMap::new();
    for (node, entry) in operation
        .steps_of(StepKind::Enable)
        .flat_map(OperationStep::entries)
    {
        if entry.dispatched_at.is_some() {
            dispatches.entry(node).or_insert(entry);
        }
    }
    dispatches
}

/// Finds two times: when the node began to load the release, and when all its workers served it
/// (`served_at`). `None` if it has not loaded the release.
fn find_reload<'a>(
    traffic: NodeTraffic<'a>,
    operation: &Operation,
    entry: &NodeStep,
) -> Option<ChangedNode<'a>> {
    // Agents report the routes of the operation under this key.
    let key = operation_key(operation);
    let dispatched_at = entry.dispatched_at?;
    // Reloads come newest first, so this is the first one after the dispatch.
    let reloads = traffic.history.reloads();
    let first_reload = reloads.take_while(|at| *at >= dispatched_at).last();
    let verdict_at = entry.finished_at;
    let reloaded_at = first_reload.or(verdict_at)?;
    // A reload has the time at which its slice began. That of a quick one is before the dispatch.
    let is_quick = first_reload.is_none() && traffic.history.has_reload_around(dispatched_at);
    // If the agent's records have no gap since the dispatch, the reload gives both times.
    if traffic.covers(dispatched_at) && !is_quick {
        return Some(ChangedNode::new(traffic, key, reloaded_at, reloaded_at));
    }
    // Otherwise Kong may have loaded the release at any time between the dispatch and the verdict.
    let served_at = verdict_at.unwrap_or(reloaded_at);
    Some(ChangedNode::new(traffic, key, dispatched_at, served_at))
}

fn find_peer_candidates<'a>(
    round: &PlanningRound<'a>,
    wave: &OperationStep,
    changed: &[ChangedNode<'a>],
) -> PeerCandidates<NodeTraffic<'a>> {
    let dispatches = find_first_dispatches(round.operation);
    let group = round.state.nodes_of(&round.operation.group);
    let unchanged = group
        .filter(|(node, _)| !dispatches.contains_key(node))
        .filter_map(|(node, _)| NodeTraffic::of(round.fleet, node));
    // An earlier wave has the release too, so its errors must not excuse those of this wave. Only
    // nodes that have served well with it can be peers.
    let wave_start = wave.started_at.unwrap_or(round.now);
    let of_earlier_waves = changed
        .iter()
        .filter(|node| !wave.nodes.contains_key(node.traffic.node))
        .filter(|node| {
            Mutant::RestartForgetsChange.is_planted()
                || total_failure::has_served_well(node, wave_start)
        })
        .map(|node| node.traffic);
    PeerCandidates {
        unchanged: NodeTraffic::select_peers(unchanged, round.now),
        of_earlier_waves: NodeTraffic::select_peers(of_earlier_waves, round.now),
    }
}

/// The release's own Lua errors are not included: [`super::wave`] checks those separately.
fn judge(
    round: &PlanningRound<'_>,
    node: &ChangedNode<'_>,
    peers: &[NodeTraffic<'_>],
    is_in_current_wave: bool,
) -> Vec<TrafficFinding> {
    let mut findings = changed_node::judge(round.state, &round.operation.group, node, peers);
    findings.extend(total_failure::find(node, peers));
    sort_findings(&mut findings);

    // Without peers, an upstream's outage looks like harm. So a rise over its own past alone does
    // not fail a node that has passed its wave.
    if peers.is_empty() && !is_in_current_wave {
        for finding in &mut findings {
            let may_come_from_upstream = !matches!(finding.harm, Harm::Crashes | Harm::Throws);
            if may_come_from_upstream {
                finding.certainty = finding.certainty.min(Certainty::Suspected);
            }
        }
    }
    findings
}
