//! Chooses the fix for a problem: the command that the status suggests, such as an undo. All nodes
//! of a group get the same one.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::traffic::later::{AFTER_CHANGE_MS, routes};
use kctl_rollout::traffic::ongoing::list_configuring_groups;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::operation::{Operation, OperationKind, Phase};

use super::incident::{Incident, Problem};
use super::suspect::{self, Suspect};
use super::undo::{suggest_look_at, suggest_undo, suggest_undo_of_forgotten};
use crate::ViewSources;

#[derive(Clone, Debug, Default)]
pub(super) struct Fix {
    pub command: String,
    /// Set if the command is a `kctl undo`.
    pub undo: Option<v1::SuggestedUndo>,
}

impl From<SuggestedCommand> for Fix {
    fn from(command: SuggestedCommand) -> Self {
        Self {
            command: command.to_string(),
            undo: None,
        }
    }
}

/// Caches fixes for the views of several nodes. Choosing one reads the reports of a whole group.
#[derive(Debug, Default)]
pub struct Fixes {
    by_problem: BTreeMap<(GroupName, Problem), Option<Fix>>,
    on_routes: BTreeMap<GroupName, Vec<RouteProblem>>,
}

/// Harm on the routes of a recent change.
#[derive(Debug)]
pub(super) struct RouteProblem {
    pub failure: Failure,
    pub nodes: BTreeSet<NodeId>,
    pub fix: Option<Fix>,
}

impl Fixes {
    pub(super) fn find(
        &mut self,
        sources: ViewSources<'_>,
        group: &GroupName,
        problem: Problem,
    ) -> Option<Fix> {
        self.by_problem
            .entry((group.clone(), problem))
            .or_insert_with_key(|(_, problem)| {
                choose(sources, group, &sources.find_incident(group, problem)?)
            })
            .clone()
    }

    pub(super) fn list_on_routes(
        &mut self,
        sources: ViewSources<'_>,
        group: &GroupName,
    ) -> &[RouteProblem] {
        self.on_routes
            .entry(group.clone())
            .or_insert_with(|| find_route_problems(sources, group))
    }
}

fn find_route_problems<'a>(sources: ViewSources<'a>, group: &'a GroupName) -> Vec<RouteProblem> {
    routes::find_in_group(sources.state, sources.fleet, group, sources.now)
        .into_iter()
        .map(|harm| {
            let incident = sources.find_incident_on_routes(group, &harm);
            RouteProblem {
                fix: incident.and_then(|incident| choose(sources, group, &incident)),
                failure: Failure::new(harm.turn.harm.code(), harm.turn.figures),
                nodes: harm.nodes.into_iter().cloned().collect(),
            }
        })
        .collect()
}

fn choose(sources: ViewSources<'_>, group: &GroupName, incident: &Incident<'_>) -> Option<Fix> {
    let state = sources.state;
    // The cause may be in the node's own group, or in that of its Kong control plane.
    let histories: Vec<_> = list_configuring_groups(state, sources.fleet, incident.node)
        .into_iter()
        .map(|(name, group)| sources.undo_planner(name, group, &group.changes))
        .collect();
    choose_from(&histories, group, incident)
}

/// `histories` have the changes of each group. The first case that applies decides:
///
/// 1. An operation is changing the plugin that throws: abort it or watch it.
/// 2. kctl is already rolling a change back: look at that change.
/// 3. A change in the history is the likely cause: see [`choose_for_suspect`].
/// 4. The cause may be older than the history: undo the plugin's last release.
fn choose_from(
    histories: &[UndoPlanner<'_>],
    group: &GroupName,
    incident: &Incident<'_>,
) -> Option<Fix> {
    let own = histories.iter().find(|history| history.name == group)?;
    if let Some(operation) = incident
        .plugin
        .and_then(|plugin| find_operation_on(own, plugin))
    {
        let installs_faulty_release = operation.kind != OperationKind::Remove
            && incident.releases.contains(&operation.release);
        return Some(if installs_faulty_release {
            abort(own.state, operation)
        } else {
            watch(own.state, operation)
        });
    }
    for history in histories {
        if let Some(change) = suspect::find_rollback(history, incident) {
            return Some(suggest_look_at(history, change));
        }
    }
    if let Some(suspect) = suspect::find(histories, group, incident) {
        return choose_for_suspect(suspect, incident);
    }
    suggest_undo_of_forgotten(own, incident.plugin?)
}

/// Suggests the undo of the suspected change, unless an undo or an operation is under way.
fn choose_for_suspect(suspect: Suspect<'_>, incident: &Incident<'_>) -> Option<Fix> {
    let Suspect { history, effect } = suspect;
    // Only their closeness in time links a change with harm that names no plugin.
    if incident.plugin.is_none() && suspect.ms_before(incident) >= AFTER_CHANGE_MS {
        return None;
    }
    if let Some(undo) = suspect.find_pending_undo(incident) {
        return Some(suggest_look_at(history, undo));
    }
    let running = find_operation_on(history, effect.plugin);
    Some(match (effect.part, running) {
        (ChangePart::Release(cause), Some(running)) if cause.id == running.id => {
            abort(history.state, running)
        }
        (ChangePart::Release(_), Some(running)) => watch(history.state, running),
        _ => suggest_undo(history, &effect, incident),
    })
}

/// Suggests an abort, unless the operation is already ending harm, as a rollback or a rescue does.
fn abort(state: &ClusterState, operation: &Operation) -> Fix {
    if operation.phase == Phase::RollingBack || operation.policy.purpose == Purpose::Rescue {
        return watch(state, operation);
    }
    let label = state.label(operation);
    Fix {
        command: label.suggest_abort().into(),
        undo: label.change.map(|id| v1::SuggestedUndo {
            group: label.group,
            id,
            ..Default::default()
        }),
    }
}

fn watch(state: &ClusterState, operation: &Operation) -> Fix {
    state.label(operation).suggest_watch().into()
}

/// The running operation that changes the plugin.
fn find_operation_on<'a>(history: &UndoPlanner<'a>, plugin: &str) -> Option<&'a Operation> {
    let record = history
        .group
        .plugins
        .get(&PluginName::parse(plugin).ok()?)?;
    history.state.running_change(record)
}
