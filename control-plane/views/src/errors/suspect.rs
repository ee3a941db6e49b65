//! Finds the change that probably caused an incident: a plugin's uncaught errors, or other harm to
//! a group's clients.
//!
//! Only a change that began before the incident and is still in effect can be its cause. [`find`]
//! takes the first of these:
//!
//! 1. The change on whose routes the harm began, if the traffic of single routes shows that.
//! 2. A change that is newer than that of rule 3, may be on the same routes, and reached the nodes
//!    just as the incident began.
//! 3. The last change of the plugin that throws, or of any plugin if none does. The code calls it
//!    the usual suspect.
//! 4. The last change that may have touched the plugin that throws, and is no undo.

use std::cmp::Reverse;

use kctl_protocol::name::GroupName;
use kctl_protocol::routes::RouteScope;
use kctl_protocol::time::Timestamp;
use kctl_rollout::route_watches::part_key;
use kctl_rollout::traffic::later::AFTER_CHANGE_MS;
use kctl_rollout::traffic::ongoing::find_served_at;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::changes::{ChangeRecord, progress};
use kctl_state::state::configs::{ConfigRevision, has_lost_configs};
use kctl_state::state::operation::Phase;

use super::incident::{Incident, RouteClue};

/// A quiet route may need this long to show what a change did.
const JUST_BEFORE_MS: u64 = 60_000;

#[derive(Clone, Copy)]
pub(super) struct Suspect<'a> {
    /// The changes of the suspect's group.
    pub history: &'a UndoPlanner<'a>,
    /// What one part of a change, an operation or a revision of configurations, did to one plugin.
    pub effect: PartEffect<'a>,
}

/// `histories` are those of `group` and of its Kong control planes.
pub(super) fn find<'a>(
    histories: &'a [UndoPlanner<'a>],
    group: &GroupName,
    incident: &Incident<'_>,
) -> Option<Suspect<'a>> {
    let mut suspects: Vec<Suspect<'a>> = Vec::new();
    for history in histories {
        let effects = history.effects.iter().copied();
        suspects.extend(effects.map(|effect| Suspect { history, effect }));
    }
    match &incident.clue {
        // The harm began on the routes of this change (rule 1).
        RouteClue::Blames(key) => {
            return suspects
                .into_iter()
                .find(|suspect| suspect.key() == *key && suspect.effect.undone_by.is_none());
        }
        // The routes of these changes are fine. A release that throws is suspect all the same.
        RouteClue::Spares(keys) => suspects.retain(|suspect| {
            let is_release = matches!(suspect.effect.part, ChangePart::Release(_));
            !keys.contains(&suspect.key()) || (is_release && incident.plugin.is_some())
        }),
        RouteClue::None => {}
    }
    suspects.retain(|suspect| suspect.reaches(group) && suspect.may_have_caused(incident));
    suspects.sort_by_key(|suspect| Reverse(suspect.effect.part.began_at()));

    let usual = suspects
        .iter()
        .find(|suspect| suspect.is_usual_suspect(incident));
    let just_arrived = find_just_arrived(&suspects, usual, incident);
    let last_of_plugin = suspects.iter().find(|suspect| {
        Some(suspect.effect.plugin) == incident.plugin && !suspect.effect.is_undo()
    });
    just_arrived.or(usual).or(last_of_plugin).copied()
}

/// A suspect that is newer than the `usual` one, and reached the nodes just as the incident began.
/// `suspects` are newest first.
fn find_just_arrived<'s, 'a>(
    suspects: &'s [Suspect<'a>],
    usual: Option<&Suspect<'a>>,
    incident: &Incident<'_>,
) -> Option<&'s Suspect<'a>> {
    // The true start of an incident that comes and goes is unknown.
    if incident.is_recurring {
        return None;
    }
    // A usual suspect that is recent itself is a likely cause. It then yields only to a change that
    // was still on its way to the nodes when the incident began, for which `ms_before` is 0.
    let is_usual_recent = usual.is_some_and(|usual| usual.ms_before(incident) < AFTER_CHANGE_MS);
    let max_ms_before = if is_usual_recent { 0 } else { JUST_BEFORE_MS };
    suspects
        .iter()
        .take_while(|suspect| !suspect.is_usual_suspect(incident))
        .filter(|suspect| suspect.ms_before(incident) <= max_ms_before)
        .find(|suspect| suspect.may_share_routes(incident))
}

/// A change during which the incident began, and which kctl is rolling back.
pub(super) fn find_rollback<'a>(
    history: &UndoPlanner<'a>,
    incident: &Incident<'_>,
) -> Option<&'a ChangeRecord> {
    history.changes.iter().rfind(|change| {
        let has_begun_rollback = change.steps.iter().any(|step| {
            let mut operations = progress::operations_of(history.state, step);
            operations.any(|operation| operation.phase == Phase::RollingBack)
        });
        let is_going_back = progress::is_going_back(history.state, history.group, change);
        (has_begun_rollback || is_going_back)
            && change.at <= incident.began_at
            && is_running(history, change)
    })
}

fn is_running(history: &UndoPlanner<'_>, change: &ChangeRecord) -> bool {
    progress::is_running(history.state, history.group, change)
}

impl<'a> Suspect<'a> {
    /// The undo of this effect, while it is too early to tell whether it helps.
    pub fn find_pending_undo(&self, incident: &Incident<'_>) -> Option<&'a ChangeRecord> {
        let Self { history, effect } = *self;
        let undo_effect = history.effects.iter().find(|undo| {
            undo.plugin == effect.plugin && Some(undo.change.number) == effect.undone_by
        });
        if let Some(undo) = undo_effect {
            // Only harm after the undo has reached all nodes shows that it does not help.
            let is_untested =
                find_arrival(undo.part, incident).is_none_or(|at| incident.latest_at <= at);
            return (is_untested || is_running(history, undo.change)).then_some(undo.change);
        }
        // A running undo may not have got to this plugin yet.
        history.changes.iter().rfind(|undo| {
            undo.is_undo_of(effect.change.number)
                && undo
                    .steps
                    .iter()
                    .any(|step| step.plugins.contains(effect.plugin))
                && is_running(history, undo)
        })
    }

    /// For how long all nodes had the change before the incident began; 0 if some still lacked it.
    pub fn ms_before(&self, incident: &Incident<'_>) -> u64 {
        find_arrival(self.effect.part, incident).map_or(0, |at| incident.began_at.since(at))
    }

    /// The key under which agents count the traffic of this change's routes.
    fn key(&self) -> String {
        part_key(self.history.name, self.effect.part)
    }

    /// Data planes get the configurations of their control plane's group, but not its releases.
    fn reaches(&self, group: &GroupName) -> bool {
        self.history.name == group || matches!(self.effect.part, ChangePart::Configs(_))
    }

    fn may_have_caused(&self, incident: &Incident<'_>) -> bool {
        let UndoPlanner { state, group, .. } = *self.history;
        let effect = &self.effect;
        // A suspect is offered for an undo, which here would bring the earlier harm back.
        let is_undo_of_harm = effect.is_undo() && effect.has_ended_harm(state, group);
        if is_undo_of_harm || effect.part.began_at() > incident.began_at {
            return false;
        }
        // An undone change stays a suspect until its undo has had time to work.
        if self.find_pending_undo(incident).is_some() {
            return true;
        }
        let was_removed_with_plugin = matches!(effect.part, ChangePart::Configs(_))
            && has_lost_configs(state, group, effect.plugin, effect.part.began_at());
        effect.undone_by.is_none() && !was_removed_with_plugin
    }

    fn is_usual_suspect(&self, incident: &Incident<'_>) -> bool {
        let has_changed_plugin = incident
            .plugin
            .is_none_or(|plugin| plugin == self.effect.plugin && self.is_plugin_certain());
        // Skip an undo of a known change, because the two together have changed nothing.
        has_changed_plugin && !self.effect.cancels_any(&self.history.effects)
    }

    /// A revision without a record of its edits does not say which of its plugins it has changed.
    fn is_plugin_certain(&self) -> bool {
        match self.effect.part {
            ChangePart::Release(_) => true,
            ChangePart::Configs(revision) => {
                revision.edits.is_some() || revision.plugins.len() <= 1
            }
        }
    }

    /// Whether the suspect may affect a route of the plugin that throws; true if none throws.
    fn may_share_routes(&self, incident: &Incident<'_>) -> bool {
        let plugin = match incident.plugin {
            Some(plugin) if plugin != self.effect.plugin => plugin,
            _ => return true,
        };
        let all_revisions = self.history.group.configs.revisions.as_slice();
        let revisions = match self.effect.part {
            ChangePart::Configs(revision) => std::slice::from_ref(revision),
            // A new plugin is on no route yet, unless the operation restores configurations
            // (`entities`), as the undo of a removal does.
            ChangePart::Release(operation)
                if operation.former_release().is_none() && operation.entities.is_empty() =>
            {
                return false;
            }
            ChangePart::Release(_) => all_revisions,
        };
        let harmed = list_routes(all_revisions, plugin);
        list_routes(revisions, self.effect.plugin)
            .iter()
            .any(|changed| harmed.iter().any(|harmed| may_overlap(changed, harmed)))
    }
}

/// When all nodes had the part; `None` while its operation runs. Configurations reach Kong's
/// workers some time after they are written, which is `config_delay_ms`.
fn find_arrival(part: ChangePart<'_>, incident: &Incident<'_>) -> Option<Timestamp> {
    let delay_ms = incident.config_delay_ms;
    match part {
        ChangePart::Release(operation) => operation.finished_at,
        ChangePart::Configs(revision) => {
            find_served_at(revision, delay_ms).or(Some(revision.at.plus_ms(delay_ms)))
        }
    }
}

/// The routes on which `revisions` have configured the plugin; all routes if they do not say.
fn list_routes(revisions: &[ConfigRevision], plugin: &str) -> Vec<RouteScope> {
    let edits: Vec<_> = revisions
        .iter()
        .filter_map(|revision| revision.edits_of(plugin))
        .collect();
    // A revision names only its `first` edits, and counts the rest in `more`.
    if edits.is_empty() || edits.iter().any(|edits| edits.more > 0) {
        let all_routes = RouteScope::default();
        return vec![all_routes];
    }
    let named = edits.iter().flat_map(|edits| &edits.first);
    named.map(|edit| edit.routes.clone()).collect()
}

/// Two scopes are surely apart only if they name different routes, or different services. The
/// leader does not know which service a route belongs to.
fn may_overlap(a: &RouteScope, b: &RouteScope) -> bool {
    [(&a.route, &b.route), (&a.service, &b.service)]
        .into_iter()
        .all(|(a, b)| a.is_none() || b.is_none() || a == b)
}
