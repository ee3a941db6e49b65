//! Lists the changes that may have caused harm on a node, and ranks them.

use std::collections::BTreeSet;

use kctl_protocol::intent::Effect;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::changes::{ChangeRecord, ChangeStep, progress};
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::model::Group;
use kctl_state::state::operation::{Operation, Phase, StepKind, TrafficCheck};

use super::onset::{Onset, Search};
use crate::route_watches::part_key;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::node_traffic::NodeTraffic;
use crate::traffic::reverts::find_arrival;
use crate::traffic::watch::TrafficWatch;

/// Workers may get or drop a change this much later than their settings say.
const LATENESS_MS: u64 = 1_500;
/// An agent reports on the routes of a new change within this time.
pub(super) const LOOKUP_MS: u64 = 5_000;

/// A part of a change, as one node has got it.
#[derive(Clone, Debug)]
pub(super) struct Suspect<'a> {
    /// The number of its change.
    pub change: u32,
    part: ChangePart<'a>,
    /// Agents report its routes under this key.
    key: String,
    /// From this time on, some workers may have it.
    pub arrived_at: Timestamp,
    /// From this time on, all workers have it.
    served_at: Timestamp,
    pub fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// Its own watch takes it back if it finds harm.
    IsJudged,
    /// kctl does not take it back.
    Stays,
    GoesBack,
    /// No worker has it from this time on.
    Gone(Timestamp),
}

/// How well a change explains some harm. The fields are in the order of their weight.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Suspicion {
    has_arrived: bool,
    /// One of its plugins has begun to throw errors.
    throws: bool,
    /// The requests have not been served well with it before.
    is_untested: bool,
    /// None of its other routes is healthy.
    harms_all_routes: bool,
    /// In doubt, the change that can be taken back is tried.
    is_judged: bool,
    /// The newest is the least likely to be relied on.
    change: u32,
}

impl Suspicion {
    /// `since` is before the first of all suspects.
    pub fn of(
        suspect: &Suspect<'_>,
        traffic: NodeTraffic<'_>,
        onset: Onset,
        since: Timestamp,
    ) -> Self {
        let mut errors = traffic.report.errors.iter();
        let harmed = suspect.list_harmed_routes(traffic, Search::since(since));
        let routes = traffic.routes(&suspect.key).into_iter();
        let mut visited = routes
            .flat_map(|routes| &routes.listed)
            .filter(|(_, route)| {
                route
                    .series
                    .since(traffic.node_time(onset.failing_at))
                    .answers()
                    > 0
            });
        Self {
            has_arrived: suspect.arrived_at <= onset.failing_at,
            throws: errors.any(|error| {
                suspect.has_plugin(&error.plugin)
                    && traffic.has_logged_since(error, onset.healthy_at)
            }),
            is_untested: onset.healthy_at <= suspect.served_at.plus_ms(LATENESS_MS),
            harms_all_routes: harmed
                .is_none_or(|harmed| visited.all(|(key, _)| harmed.contains(key))),
            is_judged: suspect.fate == Fate::IsJudged,
            change: suspect.change,
        }
    }
}

impl<'a> Suspect<'a> {
    /// The watched part itself.
    pub fn of_watch(watch: &TrafficWatch<'a>, node: &ChangedNode<'_>, suspects: &[Self]) -> Self {
        let own = suspects.iter().find(|suspect| suspect.key == node.key);
        own.cloned().unwrap_or_else(|| Self {
            change: 0,
            part: watch.part,
            key: node.key.clone(),
            arrived_at: node.changed_at,
            served_at: node.served_at,
            fate: Fate::IsJudged,
        })
    }

    pub fn gone_at(&self) -> Option<Timestamp> {
        match self.fate {
            Fate::Gone(at) => Some(at),
            Fate::IsJudged | Fate::Stays | Fate::GoesBack => None,
        }
    }

    pub fn may_intend(&self, effect: Effect) -> bool {
        self.part.may_intend(effect)
    }

    fn has_plugin(&self, plugin: &str) -> bool {
        match self.part {
            ChangePart::Release(operation) => operation.plugin.as_str() == plugin,
            ChangePart::Configs(revision) => revision.edits_of(plugin).is_some(),
        }
    }

    pub fn has_routes(&self, traffic: NodeTraffic<'_>) -> bool {
        traffic.routes(&self.key).is_some()
    }

    /// Its routes that began to fail; `None` if the node cannot tell.
    pub fn list_harmed_routes(
        &self,
        traffic: NodeTraffic<'_>,
        search: Search,
    ) -> Option<BTreeSet<RouteKey>> {
        let routes = traffic.routes(&self.key)?;
        let listed = routes.listed.iter();
        let harmed =
            listed.filter(|(_, route)| Onset::in_series(traffic, &route.series, search).is_some());
        let keys = harmed.map(|(key, _)| *key);
        routes.unknown.is_none().then(|| keys.collect())
    }

    /// Whether `route`, which has had requests, may be one of its routes.
    pub fn may_cover(&self, traffic: NodeTraffic<'_>, route: RouteKey, now: Timestamp) -> bool {
        match traffic.routes(&self.key) {
            Some(routes) => routes.listed.contains_key(&route) || routes.omits_changes,
            None => self.fate == Fate::IsJudged && now.since(self.arrived_at) < LOOKUP_MS,
        }
    }
}

/// The parts of other changes that were new on the node, or went back, while it had the watched one.
pub(super) fn list_rivals<'s, 'a>(
    suspects: &'s [Suspect<'a>],
    node: &ChangedNode<'_>,
) -> Vec<&'s Suspect<'a>> {
    let own = suspects.iter().find(|suspect| suspect.key == node.key);
    let own_change = own.map(|own| own.change);
    let rivals = suspects.iter().filter(|suspect| {
        let is_concurrent = match suspect.fate {
            Fate::IsJudged | Fate::GoesBack => true,
            Fate::Stays => suspect.served_at.plus_ms(LATENESS_MS) > node.changed_at,
            Fate::Gone(at) => at > node.changed_at,
        };
        is_concurrent && Some(suspect.change) != own_change && suspect.key != node.key
    });
    rivals.collect()
}

/// When a change last left the node before the watched one came.
pub(super) fn find_last_departure(suspects: &[Suspect<'_>], node: &ChangedNode<'_>) -> Timestamp {
    let departures = suspects.iter().filter_map(Suspect::gone_at);
    let earlier = departures.filter(|at| *at <= node.changed_at);
    earlier.max().unwrap_or_default()
}

/// Lists the parts in the history that have reached the node. It skips ways back, which only end harm.
pub(super) fn list_suspects<'a>(
    watch: &TrafficWatch<'a>,
    traffic: NodeTraffic<'_>,
) -> Vec<Suspect<'a>> {
    let mut suspects = Vec::new();
    for (name, group) in traffic.list_groups(watch.state) {
        for change in &group.changes {
            for step in change.own_steps() {
                let place = StepOnNode {
                    watch,
                    traffic,
                    name,
                    group,
                    change,
                    step,
                };
                let operations = progress::operations_of(watch.state, step);
                suspects.extend(operations.filter_map(|operation| place.of_operation(operation)));
                let revision = progress::revision_of(group, step);
                suspects.extend(revision.and_then(|revision| place.of_revision(revision)));
            }
        }
    }
    suspects
}

struct StepOnNode<'w, 'a> {
    watch: &'w TrafficWatch<'a>,
    traffic: NodeTraffic<'w>,
    name: &'a GroupName,
    group: &'a Group,
    change: &'a ChangeRecord,
    step: &'a ChangeStep,
}

impl<'a> StepOnNode<'_, 'a> {
    fn build(
        &self,
        part: ChangePart<'a>,
        times: (Timestamp, Timestamp),
        fate: Fate,
    ) -> Suspect<'a> {
        Suspect {
            change: self.change.number,
            part,
            key: part_key(self.name, part),
            arrived_at: times.0,
            served_at: times.1,
            fate,
        }
    }

    fn of_operation(&self, operation: &'a Operation) -> Option<Suspect<'a>> {
        let node = self.traffic.node;
        let arrived_at = find_arrival(operation, node)?;
        let served_at = find_verdict_time(operation, &[StepKind::Enable, StepKind::Disable], node)
            .or(operation.finished_at)
            .unwrap_or(self.watch.now);
        let restored_at = find_verdict_time(operation, &[StepKind::Restore], node);
        let fate = match operation.phase {
            Phase::Progressing if operation.policy.rolls_back_harm() => Fate::IsJudged,
            Phase::Progressing | Phase::Paused | Phase::Succeeded => Fate::Stays,
            _ => restored_at
                .or(operation.finished_at)
                .map_or(Fate::GoesBack, Fate::Gone),
        };
        Some(self.build(
            ChangePart::Release(operation),
            (arrived_at, served_at),
            fate,
        ))
    }

    fn of_revision(&self, revision: &'a ConfigRevision) -> Option<Suspect<'a>> {
        let TrafficWatch { state, now, .. } = *self.watch;
        let stored_watch = revision.watch.as_ref()?;
        let arrived_at = revision.offered_at()?;
        if stored_watch.scopes.is_empty() {
            return None;
        }
        let rollback = self.step.rollback;
        let rollback = rollback.and_then(|number| self.group.configs.revision(number));
        let fate = match rollback.and_then(|rollback| self.find_served_at(rollback)) {
            Some(at) => Fate::Gone(at.plus_ms(LATENESS_MS)),
            None if revision.harm().is_some()
                && progress::is_going_back(state, self.group, self.change) =>
            {
                Fate::GoesBack
            }
            None if revision.has_open_watch() && stored_watch.check == TrafficCheck::Enforce => {
                Fate::IsJudged
            }
            None => Fate::Stays,
        };
        let served_at = self.find_served_at(revision).unwrap_or(now);
        Some(self.build(ChangePart::Configs(revision), (arrived_at, served_at), fate))
    }

    fn find_served_at(&self, revision: &ConfigRevision) -> Option<Timestamp> {
        let written_at = revision.watch.as_ref()?.written_at?;
        let writer = self.group.configs.applier_node();
        Some(self.traffic.find_served_at(written_at, writer))
    }
}

/// When the node finished its first step of one of these `kinds`.
fn find_verdict_time(
    operation: &Operation,
    kinds: &[StepKind],
    node: &NodeId,
) -> Option<Timestamp> {
    let mut steps = operation
        .steps
        .iter()
        .filter(|step| kinds.contains(&step.kind));
    steps.find_map(|step| step.nodes.get(node)?.finished_at)
}
