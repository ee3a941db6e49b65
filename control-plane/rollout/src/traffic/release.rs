//! Judges the traffic of each node that has loaded the release of an install or upgrade.
//!
//! [`ReleaseTraffic`] finds out when each node loaded the release. It compares the node's traffic
//! since then with that before (its *baseline*), and with that of its *peers*: nodes without the
//! release or, for the last wave, those of earlier waves. A finding is *clear* if the release
//! caused the harm, and *suspected* if it is too early to tell. Users can allow some kinds of harm
//! with `--accept`. [`super::wave`] acts on the result.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Accepted, NodeStep, Operation, Step, StepKind};

use super::judged_node::JudgedNode;
use super::node_traffic::{NodeChange, NodeTraffic};
use super::total_failure;
use super::verdict::finding::{Certainty, Finding, Harm, sort_findings};
use super::watch::{PeerCandidates, WatchedNode};
use crate::fleet::Fleet;
use crate::round::PlanningRound;
use crate::route_watches;

/// The traffic of the operation's group, divided by whether the nodes have the release.
#[derive(Debug)]
pub struct ReleaseTraffic<'a> {
    state: &'a ClusterState,
    operation: &'a Operation,
    pub changed: BTreeMap<&'a NodeId, ChangedNode<'a>>,
    peer_candidates: PeerCandidates<NodeTraffic<'a>>,
}

/// A node that has loaded the release.
#[derive(Clone, Copy, Debug)]
pub struct ChangedNode<'a> {
    pub traffic: NodeTraffic<'a>,
    /// The node's past ends here.
    pub loaded_at: Timestamp,
    /// From when all new requests meet the release. It is later than `loaded_at` only if the agent
    /// may have missed the reload.
    pub served_at: Timestamp,
}

impl<'a> ChangedNode<'a> {
    /// Returns `None` if the node has not loaded the release yet, or has no measurements.
    fn new(fleet: &'a Fleet, node: &NodeId, entry: &NodeStep) -> Option<Self> {
        let traffic = NodeTraffic::of(fleet, node)?;
        let dispatched_at = entry.dispatched_at?;
        // Reloads come newest first, so this is the first one after the dispatch.
        let first_reload = traffic
            .history
            .reloads()
            .take_while(|at| *at >= dispatched_at)
            .last();
        // If the timeline shows no reload, the time of the node's verdict stands in for it.
        let seen_at = first_reload.or(entry.finished_at)?;
        if traffic.covers(dispatched_at) {
            return Some(Self {
                traffic,
                loaded_at: seen_at,
                served_at: seen_at,
            });
        }
        // In the gap, Kong may have loaded the release at any time since the dispatch.
        Some(Self {
            traffic,
            loaded_at: dispatched_at,
            served_at: entry.finished_at.unwrap_or(seen_at),
        })
    }

    fn describe<'k>(&self, operation: &'k Operation, key: &'k str) -> NodeChange<'k> {
        NodeChange {
            group: &operation.group,
            key,
            changed_at: self.loaded_at,
            served_at: self.served_at,
        }
    }
}

impl<'a> ReleaseTraffic<'a> {
    pub fn new(
        state: &'a ClusterState,
        fleet: &'a Fleet,
        operation: &'a Operation,
        now: Timestamp,
    ) -> Self {
        let dispatches = find_first_dispatches(operation);
        let changed: BTreeMap<_, _> = dispatches
            .iter()
            .filter_map(|(node, entry)| Some((*node, ChangedNode::new(fleet, node, entry)?)))
            .collect();

        let group_nodes = state.nodes_of(&operation.group).map(|(node, _)| node);
        let unchanged = group_nodes.filter(|node| !dispatches.contains_key(node));
        // An earlier wave has the release too, so its errors excuse nothing.
        let key = route_watches::operation_key(operation);
        let of_earlier_waves = changed.iter().filter_map(|(node, changed)| {
            let wave = operation
                .current_step()
                .filter(|wave| !wave.nodes.contains_key(*node))?;
            let change = changed.describe(operation, &key);
            let is_comparable = Mutant::RestartForgetsChange.is_planted()
                || total_failure::has_served_well(
                    &changed.traffic,
                    change,
                    wave.started_at.unwrap_or(now),
                );
            is_comparable.then_some(*node)
        });
        let peer_candidates = PeerCandidates {
            unchanged: NodeTraffic::select_peers(fleet, unchanged, now),
            of_earlier_waves: NodeTraffic::select_peers(fleet, of_earlier_waves, now),
        };
        Self {
            state,
            operation,
            changed,
            peer_candidates,
        }
    }

    pub(super) fn of_round(round: &PlanningRound<'a>) -> Self {
        Self::new(round.state, round.fleet, round.operation, round.now)
    }

    /// Finds what is or may be worse on the node since it loaded the release, gravest first. The
    /// release's own Lua errors are not included: [`super::wave`] checks those separately.
    pub(super) fn judge(&self, node: &NodeId) -> Option<JudgedNode<'a>> {
        let changed = self.changed.get(node)?;
        let key = route_watches::operation_key(self.operation);
        let change = changed.describe(self.operation, &key);
        let peers = self.peers_of(node);
        let mut judged = changed.traffic.judge(self.state, change, peers);
        judged
            .findings
            .extend(total_failure::find(&changed.traffic, change, peers));
        sort_findings(&mut judged.findings);

        // Without peers, an upstream's outage looks like harm. So a rise over its own baseline
        // alone does not fail a node that has passed its wave.
        if peers.is_empty() && !self.is_in_current_wave(node) {
            for finding in &mut judged.findings {
                let may_come_from_upstream = !matches!(finding.harm, Harm::Crashes | Harm::Throws);
                if may_come_from_upstream {
                    finding.certainty = finding.certainty.min(Certainty::Suspected);
                }
            }
        }
        Some(judged)
    }

    pub(super) fn list_nodes_of_earlier_waves(&self) -> Vec<WatchedNode<'a>> {
        let key = route_watches::operation_key(self.operation);
        self.changed
            .iter()
            .filter(|(node, _)| !self.is_in_current_wave(node))
            .filter_map(|(_, changed)| {
                Some(WatchedNode {
                    routes: changed.traffic.select_routes(&key)?,
                    changed_at: changed.loaded_at,
                    served_at: changed.served_at,
                    // A watch does not read the past of these nodes.
                    reverted: Vec::new(),
                })
            })
            .collect()
    }

    /// Turns the gravest clear harm that `is_relevant` and not accepted into the node's failure.
    pub(super) fn find_failure(
        &self,
        node: &JudgedNode<'_>,
        is_relevant: fn(Harm) -> bool,
    ) -> Option<Failure> {
        let Finding { harm, figures, .. } = node.findings.iter().find(|finding| {
            finding.is_clear() && is_relevant(finding.harm) && !self.is_accepted(finding.harm)
        })?;

        let Operation {
            plugin,
            version,
            release,
            ..
        } = self.operation;
        let log_quote = node
            .traffic
            .quote_log(node.changed_at, |line| line.release == Some(*release));
        let hint = match accept_option_for(*harm) {
            Some(option) => format!("; if that is intended, add --accept {}", option.as_str()),
            None => String::new(),
        };
        let message = format!("with {plugin} {version}, {figures}{log_quote}{hint}");
        Some(Failure::new(harm.code(), message))
    }

    /// Whether more evidence could turn a finding into a failure of the node.
    pub(super) fn is_harm_suspected(&self, node: &JudgedNode<'_>) -> bool {
        node.findings
            .iter()
            .any(|finding| finding.awaits_node() && !self.is_accepted(finding.harm))
    }

    /// Whether some peer has yet to report on the whole time for which the node is watched after
    /// its reload.
    pub fn has_lagging_peer(&self, node: &NodeId) -> bool {
        let Some(changed) = self.changed.get(node) else {
            return false;
        };
        let watch_end = changed.served_at.plus_ms(WATCH_MS);
        self.peers_of(node)
            .iter()
            .any(|peer| peer.history.until < watch_end)
    }

    fn peers_of(&self, node: &NodeId) -> &[NodeTraffic<'a>] {
        if Mutant::PeersIgnored.is_planted() {
            return &[];
        }
        self.peer_candidates.choose(self.is_in_current_wave(node))
    }

    fn is_in_current_wave(&self, node: &NodeId) -> bool {
        self.operation
            .current_step()
            .is_some_and(|step| step.nodes.contains_key(node))
    }

    pub fn is_accepted(&self, harm: Harm) -> bool {
        // An undo restores a release that ran before, so it implies every value of `--accept`.
        let is_undo = self.operation.undo_to.is_some();
        accept_option_for(harm)
            .is_some_and(|option| is_undo || self.operation.policy.accept.contains(&option))
    }
}

/// Finds the entry with which each node was first told to enable the release. A retry does not
/// count, because it finds the release loaded.
fn find_first_dispatches(operation: &Operation) -> BTreeMap<&NodeId, &NodeStep> {
    let waves = operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Enable);
    let mut dispatches = BTreeMap::new();
    for (node, entry) in waves.flat_map(Step::entries) {
        if entry.dispatched_at.is_some() {
            dispatches.entry(node).or_insert(entry);
        }
    }
    dispatches
}

/// The value of `--accept` that allows this harm, if there is one.
fn accept_option_for(harm: Harm) -> Option<Accepted> {
    match harm {
        Harm::Rejections => Some(Accepted::Rejections),
        Harm::Admissions => Some(Accepted::Open),
        Harm::Slowness => Some(Accepted::Slower),
        Harm::Crashes | Harm::Throws | Harm::ServerErrors | Harm::UpstreamErrors => None,
    }
}
