//! The leader's watch: compares the traffic before and after an operation, or a revision of plugin
//! configurations. Each of these is one part of a change.
//!
//! | Part | Compares a node with | Built by |
//! |---|---|---|
//! | Install, upgrade | its past, and unchanged nodes | [`super::release`] |
//! | Removal | its past | [`super::removal`] |
//! | Revision | its past | [`super::revision`] |
//!
//! Any clear harm stops the part, unless its command intends that effect.
//!
//! [`WatchProgress`] and [`RouteWatch`] say how long to wait for requests. They take plain values,
//! so that the seeded rollouts of `tests/decisions/verdict.rs` can run them.

mod forecast;
mod need;
mod progress;
mod routes;
mod sample;

use std::ops::Range;

use kctl_protocol::attention::join_names;
use kctl_protocol::intent::Effect;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::batch;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::OperationKind;

use super::changed_node::ChangedNode;
use super::node_traffic::NodeTraffic;
use super::verdict::finding::{Harm, TrafficFinding};
use super::verdict::routes::TestedRequests;
use crate::fleet::Fleet;
use crate::route_watches::asked_key;
use crate::waiting::WaitingOn;

pub(super) use forecast::predict_requests;
pub use need::Awaited;
pub(super) use need::WatchTime;
pub(crate) use need::choose_limit_ms;
pub(super) use progress::BRIEF_WATCH_MS;
pub use progress::{PeerCandidates, WatchLength, WatchProgress};
pub use routes::RouteWatch;
pub use sample::WatchedNode;

/// A watch waits at most this long for a node or its database.
pub(super) const MAX_OUTAGE_MS: u64 = 300_000;

pub(crate) struct TrafficWatch<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub now: Timestamp,
    pub group: &'a GroupName,
    pub part: ChangePart<'a>,
    /// Harm stops the part. Otherwise it is only reported.
    pub is_enforced: bool,
    /// Some request may run what has changed. None does if the plugin has no configurations.
    pub may_affect_routes: bool,
    /// In order of their names.
    pub nodes: Vec<ChangedNode<'a>>,
}

impl<'a> TrafficWatch<'a> {
    /// Returns `None` if the node lacks the change, or has no measurements.
    pub(super) fn node(&self, name: &NodeId) -> Option<&ChangedNode<'a>> {
        let nodes = &self.nodes;
        let index = nodes.binary_search_by_key(&name, |node| node.traffic.node);
        Some(&nodes[index.ok()?])
    }

    /// The nodes that have traffic by which to judge the part.
    pub(super) fn busy_nodes(&self) -> impl Iterator<Item = &ChangedNode<'a>> {
        self.nodes.iter().filter(|node| node.is_busy(self.now))
    }

    /// Since when the node's agent is silent, or its Kong does not run.
    pub(super) fn find_downtime_start(&self, node: &NodeId) -> Option<Timestamp> {
        let Self { fleet, now, .. } = *self;
        let last_seen = fleet.last_seen(node);
        let Some(report) = fleet.reports.get(node) else {
            return Some(last_seen);
        };
        // A busy node reports often, so a missing report shows before the node counts as lost.
        let is_overdue = NodeTraffic::of(fleet, node)
            .is_some_and(|traffic| traffic.report.busy && !traffic.is_fresh(now));
        // An agent that has just started reports no spec yet, and has not read any traffic either.
        let is_starting = report.status.spec_hash.is_empty();
        (is_overdue || is_starting || !fleet.is_kong_running(node, now))
            .then(|| report.unhealthy_since.unwrap_or(last_seen))
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = &TrafficFinding> {
        self.nodes.iter().flat_map(|node| &node.findings)
    }

    /// How long the slowest busy node takes to use configurations that were written at
    /// `written_at`.
    pub(super) fn measure_delay_ms(&self, written_at: Timestamp) -> u64 {
        let delays = self
            .busy_nodes()
            .map(|node| node.served_at.since(written_at));
        delays.max().unwrap_or_default()
    }

    /// Whether this harm stops the part, once it is certain that the part has caused it.
    pub(super) fn stops_for(&self, harm: Harm) -> bool {
        self.part.intent().stops(harm.effect())
    }

    /// Like [`Self::stops_for`], but the command may ask for the harm on the finding's route.
    pub(super) fn stops_at(&self, node: &ChangedNode<'_>, finding: &TrafficFinding) -> bool {
        let effect = finding.harm.effect();
        let is_unasked = || {
            // A sum of routes includes those with the asked effect.
            let TestedRequests::Route(route) = finding.tested else {
                return false;
            };
            let asked = node.traffic.routes(&asked_key(&node.key, effect));
            asked.is_some_and(|asked| {
                asked.unknown.is_none()
                    && !asked.omits_changes
                    && !asked.listed.contains_key(&route)
            })
        };
        self.stops_for(finding.harm) && (!self.part.asks_in_places(effect) || is_unasked())
    }

    /// Whether an uncertain sign of this harm on a route extends the watch, to get more requests.
    fn awaits_proof_of(&self, harm: Harm) -> bool {
        // Any rejections may be the start of a lock-out.
        self.stops_for(harm) || (harm == Harm::Rejections && self.stops_for(Harm::LockOut))
    }

    /// The reasons on this node to stop the part, gravest first.
    pub(super) fn list_failures(&self, node: &ChangedNode<'_>) -> impl Iterator<Item = Failure> {
        node.findings
            .iter()
            .filter(|finding| finding.is_clear() && self.stops_at(node, finding))
            .map(|finding| Failure::new(finding.harm.code(), self.describe_harm(node, finding)))
    }

    /// The gravest failure of the first node that has one.
    pub(super) fn find_first_failure(&self) -> Option<Failure> {
        let mut nodes = self.nodes.iter();
        nodes.find_map(|node| self.list_failures(node).next())
    }

    fn describe_harm(&self, node: &ChangedNode<'_>, finding: &TrafficFinding) -> String {
        let name = node.traffic.node;
        let figures = &finding.figures;
        let hint = match finding.harm.effect() {
            // They are rarely intended, and the text of their code names the option.
            Effect::ServerErrors => None,
            effect => effect.accepting_word(),
        };
        let hint = hint.map(|word| format!("; if that is intended, add --accept {word}"));
        let hint = hint.unwrap_or_default();
        match self.part {
            ChangePart::Configs(revision) => {
                let log = node.quote_log(|line| revision.plugins.contains(&line.plugin));
                format!("{name}: {figures}{log}")
            }
            ChangePart::Release(operation) if operation.kind == OperationKind::Remove => {
                // The plugins of a batch lose their configurations together. Any may be the cause.
                let mut plugins = vec![operation.plugin.as_str()];
                let others = batch::siblings(self.state, operation);
                plugins.extend(others.map(|other| other.plugin.as_str()));
                format!("{name}: without {}, {figures}{hint}", join_names(&plugins))
            }
            ChangePart::Release(operation) => {
                let log = node.quote_log(|line| line.release == Some(operation.release));
                let plugin = &operation.plugin;
                format!("with {plugin} {}, {figures}{log}{hint}", operation.version)
            }
        }
    }

    pub(super) fn time_since(&self, started_at: Timestamp) -> WatchTime {
        let max_watch_ms = match self.part {
            ChangePart::Release(operation) => operation.policy.max_watch_ms,
            ChangePart::Configs(revision) => {
                revision.watch.as_ref().and_then(|watch| watch.max_watch_ms)
            }
        };
        WatchTime {
            started_at,
            now: self.now,
            limit_ms: choose_limit_ms(max_watch_ms, self.state.groups.get(self.group)),
        }
    }

    /// Returns the reason to keep watching a part that all nodes have served since `served_at`.
    /// That is either `on_nodes`, which the caller has found for whole nodes, or a lack of requests
    /// on the part's routes. Returns `None` if there is neither, or if the time is over.
    pub(super) fn check_traffic(
        &self,
        served_at: Timestamp,
        on_nodes: Option<Awaited>,
    ) -> Option<WaitingOn> {
        let time = self.time_since(served_at);
        let nodes = Vec::from_iter(&self.nodes);
        let on_routes = self.find_awaited_on_routes(&nodes, &[], WatchLength::Full, time);
        let most_specific_reason = on_nodes.max(on_routes)?;
        (!time.is_over()).then(|| time.wait_for(&most_specific_reason, None))
    }

    /// Returns what the part still waits for on its routes on `nodes`. Requests on the nodes of
    /// `earlier` waves count too.
    pub(super) fn find_awaited_on_routes(
        &self,
        nodes: &[&ChangedNode<'a>],
        earlier: &[&ChangedNode<'a>],
        length: WatchLength,
        time: WatchTime,
    ) -> Option<Awaited> {
        if !self.is_enforced || !self.may_affect_routes || time.is_over() {
            return None;
        }
        // Wait for an agent that has yet to find the routes. Later waves get only a brief watch,
        // which must not grow for that.
        let is_brief_watch_over =
            length == WatchLength::Brief && time.watched_ms() >= BRIEF_WATCH_MS;
        if !is_brief_watch_over && nodes.iter().any(|node| node.is_looking_up_routes(time.now)) {
            return Some(Awaited::Requests);
        }
        let mut harms_to_prove = Harm::ALL.to_vec();
        harms_to_prove.retain(|harm| self.awaits_proof_of(*harm));
        let current = nodes
            .iter()
            .filter_map(|node| read_routes(node, node.list_reverted_effects(self.state)));
        // The past of earlier waves is not compared, so nothing needs to be left out of it.
        let earlier = earlier
            .iter()
            .filter_map(|node| read_routes(node, Vec::new()));
        let routes = RouteWatch {
            nodes: &Vec::from_iter(current),
            findings: nodes.iter().flat_map(|node| &node.findings).collect(),
            earlier: &Vec::from_iter(earlier),
            relevant: &harms_to_prove,
            length,
            watched_ms: time.watched_ms(),
            now: time.now,
        };
        routes.find_awaited()
    }
}

/// `reverted` has the times in which the node ran a change that was taken back since.
fn read_routes<'a>(
    node: &ChangedNode<'a>,
    reverted: Vec<Range<Timestamp>>,
) -> Option<WatchedNode<'a>> {
    Some(WatchedNode {
        routes: node.routes?,
        changed_at: node.changed_at,
        served_at: node.served_at,
        reverted,
    })
}
