//! Derives the routes whose traffic a node reports, for each change in progress.
//!
//! Unchanged nodes report them too, because changed nodes are compared with them. This is soft
//! state: it is no part of a spec, and agents do not store it.
//!
//! A [`RouteSelector`] tells an agent which routes a change affects: those of a plugin, or those
//! that some configurations are attached to. One node, the `applier`, writes configurations for its
//! group. In Kong's hybrid mode they also reach data planes in other groups.

pub mod recent;

use std::collections::BTreeSet;

use kctl_protocol::intent::Effect;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::{self, RouteScope, RouteSelector};
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::changes::{ChangeRecord, progress};
use kctl_state::state::configs::{ConfigRevision, RevisionWatch};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{Operation, OperationKind, TrafficCheck, decode_place};

use super::configs::list_judged;
use super::fleet::{AgentReport, Fleet};

/// Most scopes of one change. Every node gets them, and this many take about 10 KiB.
pub const MAX_SCOPES: usize = 256;

/// Each adds to every agent's report.
const MAX_UNCHECKED_RIVALS: usize = 8;
/// A part that ended this long before a watch began may still have been new to Kong's workers.
const RIVAL_LEAD_MS: u64 = 10_000;

/// The key under which agents report the routes of an operation.
pub fn operation_key(operation: &Operation) -> String {
    operation.id.to_string()
}

/// The key under which agents report the routes of a revision of configurations.
pub fn revision_key(group: &GroupName, revision: &ConfigRevision) -> String {
    routes::revision_key(group, revision.number)
}

/// The key under which agents report the routes of a part of a change.
pub fn part_key(group: &GroupName, part: ChangePart<'_>) -> String {
    match part {
        ChangePart::Release(operation) => operation_key(operation),
        ChangePart::Configs(revision) => revision_key(group, revision),
    }
}

/// The key under which agents report the routes on which a revision asks for `effect`.
pub(crate) fn asked_key(revision_key: &str, effect: Effect) -> String {
    format!("{revision_key}/{effect}")
}

/// Whether the report has the routes of a change that is still being watched.
pub(crate) fn tells_of_open_watch(state: &ClusterState, report: &AgentReport) -> bool {
    let traffic = report.status.traffic.as_ref();
    let Some(routes) = traffic.and_then(|traffic| traffic.routes.as_ref()) else {
        return false;
    };
    state.groups.iter().any(|(name, group)| {
        let revisions = group.configs.open_watches();
        let mut keys = revisions
            .map(|revision| revision_key(name, revision))
            .chain(list_watched_operations(state, group).map(operation_key));
        keys.any(|key| routes.watches.contains_key(&key))
    })
}

/// A change whose routes a node reports.
#[derive(Debug)]
pub struct WatchedChange<'a> {
    pub key: String,
    subject: Subject<'a>,
    /// For how long to go on reporting after the change has ended; `None` while it is in progress.
    /// Only [`recent`] lists ended changes.
    later_ms: Option<u64>,
}

#[derive(Debug)]
enum Subject<'a> {
    Release(&'a Operation),
    Removal(&'a Operation),
    /// Scopes of a revision. A scope is the route or service of a configuration.
    Revision(&'a BTreeSet<RouteScope>),
}

impl<'a> Subject<'a> {
    fn of_operation(operation: &'a Operation) -> Self {
        match operation.kind {
            OperationKind::Remove => Self::Removal(operation),
            OperationKind::Install | OperationKind::Upgrade => Self::Release(operation),
        }
    }
}

/// Changes whenever the selector of a [`WatchedChange`] does. Thousands of sessions keep and
/// compare this, which is much cheaper than the selector.
#[derive(Debug, PartialEq, Eq)]
pub struct WatchVersion {
    key: String,
    /// A removal's list of entities only grows, so its length shows every change. 0 for others.
    entity_count: usize,
    has_ended: bool,
}

impl<'a> WatchedChange<'a> {
    fn in_progress(key: String, subject: Subject<'a>) -> Self {
        Self {
            key,
            subject,
            later_ms: None,
        }
    }

    pub fn version(&self) -> WatchVersion {
        WatchVersion {
            key: self.key.clone(),
            has_ended: self.later_ms.is_some(),
            entity_count: match self.subject {
                Subject::Removal(operation) => operation.entities.len(),
                Subject::Release(_) | Subject::Revision(_) => 0,
            },
        }
    }

    pub fn build_selector(&self) -> RouteSelector {
        let (plugin, scopes) = match self.subject {
            Subject::Release(operation) => (Some(&operation.plugin), BTreeSet::new()),
            // Once the configurations are deleted, Kong no longer knows the plugin's routes.
            Subject::Removal(operation) => {
                let scopes = operation.entities.values().map(|place| decode_scope(place));
                (Some(&operation.plugin), collect_scopes(scopes))
            }
            Subject::Revision(scopes) => (None, scopes.clone()),
        };
        RouteSelector {
            plugin: plugin.map(ToString::to_string),
            scopes,
            later_ms: self.later_ms,
        }
    }
}

/// Lists the changes in progress whose routes `node` reports. It does not loop over other nodes.
pub fn list_changes<'a>(
    state: &'a ClusterState,
    fleet: &Fleet,
    node: &NodeId,
) -> Vec<WatchedChange<'a>> {
    let Some(record) = state.nodes.get(node) else {
        return Vec::new();
    };
    // The id that a Kong control plane shares with its data planes; empty for any other Kong.
    let cluster = fleet.status(node).map_or("", |status| &status.kong.cluster);
    let is_hybrid = !cluster.is_empty();

    let mut changes = Vec::new();
    for (name, group) in &state.groups {
        let is_own_group = *name == record.group;
        if !is_own_group && !is_hybrid {
            continue;
        }
        let gets_configs_of = |applier: Option<&NodeId>| {
            is_own_group
                || applier.is_some_and(|applier| may_be_in_cluster(fleet, applier, cluster))
        };

        for operation in list_watched_operations(state, group) {
            // A removal deletes configurations, so it can affect nodes of other groups too.
            let (subject, affects_node) = if operation.kind == OperationKind::Remove {
                let applier = find_applier_or_substitute(operation);
                (Subject::Removal(operation), gets_configs_of(applier))
            } else {
                let has_reached_node = is_own_group && !awaits_first_step(operation, node);
                (Subject::Release(operation), has_reached_node)
            };
            if affects_node {
                let key = operation_key(operation);
                changes.push(WatchedChange::in_progress(key, subject));
            }
        }

        let applier = group.configs.applier_node();
        if gets_configs_of(applier) {
            for revision in list_judged(&group.configs) {
                changes.extend(list_watches_of_revision(name, revision));
            }
            // Without a leader, an agent needs the routes to take a harmful revision back.
            for harmful in progress::list_unsettled(group).filter(|own| own.harm().is_some()) {
                changes.extend(list_watches_of_revision(name, harmful));
            }
            changes.extend(list_unchecked_rivals(state, name, group));
        }
    }
    changes
}

/// The newest parts that came during the watch of another, and are unchecked or have passed with an
/// intended effect. Their routes tell whose harm that watch sees.
fn list_unchecked_rivals<'a>(
    state: &'a ClusterState,
    name: &GroupName,
    group: &'a Group,
) -> Vec<WatchedChange<'a>> {
    let revisions = group.configs.open_watches();
    let checked = revisions.filter(|revision| revision.check() == TrafficCheck::Enforce);
    let operations = list_watched_operations(state, group).map(|operation| operation.created_at);
    let Some(watched_since) = checked.map(|revision| revision.at).chain(operations).min() else {
        return Vec::new();
    };
    let since = watched_since.minus_ms(RIVAL_LEAD_MS);
    let mut rivals = Vec::new();
    for step in group.changes.iter().rev().flat_map(ChangeRecord::own_steps) {
        for operation in progress::operations_of(state, step) {
            let is_concurrent = operation.finished_at.is_none_or(|at| at > since);
            if operation.policy.traffic == TrafficCheck::Off && is_concurrent {
                let subject = Subject::of_operation(operation);
                rivals.push(WatchedChange::in_progress(
                    operation_key(operation),
                    subject,
                ));
            }
        }
        if let Some(revision) = progress::revision_of(group, step)
            && let Some(watch) = &revision.watch
            && (watch.check == TrafficCheck::Off || has_passed_with_intent(revision, watch))
            && !watch.scopes.is_empty()
            && watch.written_at.is_none_or(|at| at > since)
        {
            let subject = Subject::Revision(&watch.scopes);
            rivals.push(WatchedChange::in_progress(
                revision_key(name, revision),
                subject,
            ));
        }
        if rivals.len() >= MAX_UNCHECKED_RIVALS {
            break;
        }
    }
    rivals
}

fn has_passed_with_intent(revision: &ConfigRevision, watch: &RevisionWatch) -> bool {
    let has_intent = !watch.intended.is_empty() || !watch.asked.is_empty();
    has_intent && !revision.has_open_watch() && revision.harm().is_none()
}

/// Whether the applier's Kong may belong to the hybrid `cluster`.
fn may_be_in_cluster(fleet: &Fleet, applier: &NodeId, cluster: &str) -> bool {
    match fleet.status(applier) {
        Some(status) => status.kong.cluster == cluster,
        // After an election, a watch must not end just because the applier has not reported yet.
        None => true,
    }
}

/// Whether the node has yet to be told to begin the operation's first step. The watch can then go
/// out with that instruction, which saves a round of messages to all nodes.
fn awaits_first_step(operation: &Operation, node: &NodeId) -> bool {
    let first_entry = operation
        .steps
        .first()
        .and_then(|step| step.nodes.get(node));
    // `cursor` is the index of the current step, and a `grant` is the leader's instruction to act.
    operation.cursor == 0 && first_entry.is_some_and(|entry| entry.grant.is_none())
}

/// A node that tells which hybrid cluster the operation writes to. That is its applier or, at its
/// very start and end when it has none, any node of its last step.
fn find_applier_or_substitute(operation: &Operation) -> Option<&NodeId> {
    let substitute = || operation.steps.last()?.nodes.keys().next();
    operation.applier_node().or_else(substitute)
}

fn list_watched_operations<'a>(
    state: &'a ClusterState,
    group: &'a Group,
) -> impl Iterator<Item = &'a Operation> {
    group
        .plugins
        .values()
        .filter_map(|plugin| state.running_change(plugin))
        .filter(|operation| operation.policy.traffic != TrafficCheck::Off)
}

fn list_watches_of_revision<'a>(
    group: &GroupName,
    revision: &'a ConfigRevision,
) -> Vec<WatchedChange<'a>> {
    let watch = match &revision.watch {
        Some(watch) if watch.check != TrafficCheck::Off && !watch.scopes.is_empty() => watch,
        _ => return Vec::new(),
    };
    let key = revision_key(group, revision);
    let subject = Subject::Revision(&watch.scopes);
    let mut changes = vec![WatchedChange::in_progress(key.clone(), subject)];
    for (effect, scopes) in &watch.asked {
        let key = asked_key(&key, *effect);
        changes.push(WatchedChange::in_progress(key, Subject::Revision(scopes)));
    }
    changes
}

/// Collects up to [`MAX_SCOPES`] distinct scopes. A larger change may affect any route.
pub fn collect_scopes(all: impl IntoIterator<Item = RouteScope>) -> BTreeSet<RouteScope> {
    let mut scopes = BTreeSet::new();
    for scope in all {
        scopes.insert(scope);
        if scopes.len() > MAX_SCOPES {
            let some_requests_of_any_route = RouteScope {
                route: None,
                service: None,
                is_partial: true,
            };
            return BTreeSet::from([some_requests_of_any_route]);
        }
    }
    scopes
}

/// The routes that a deleted configuration covered. `place`, from [`Operation::entities`], encodes
/// what it was attached to.
fn decode_scope(place: &str) -> RouteScope {
    let mut scope = RouteScope::default();
    for (kind, id) in decode_place(place) {
        match kind {
            "route" => scope.route = Some(id.to_owned()),
            "service" => scope.service = Some(id.to_owned()),
            // Another target, such as a consumer or a condition, selects only some requests.
            _ => scope.is_partial = true,
        }
    }
    scope
}
