//! Turns a user's command into a plan, and a plan into a revision.
//!
//! It follows `control-plane/src/api/configs/`: it loads the inputs, and the product's admission
//! and planner decide. An undo of a change is committed as one revision, without the change's
//! steps.

use std::collections::BTreeSet;

use kctl_admission::change::plan_undo;
use kctl_admission::configs::ensure_loaded_everywhere;
use kctl_admission::revision::{list_lasting_revisions, list_revertible_plugins, record_edits};
use kctl_kong_config::compare::EntityChange;
use kctl_kong_config::edit::Conflict;
use kctl_kong_config::exchange::{ConfigAnswer, ConfigRequest, ConfigSet, Json as _, Question};
use kctl_kong_config::patch::Patch;
use kctl_kong_config::revert::{self, Undone};
use kctl_protocol::digest::Digest;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::progress::find_written;
use kctl_state::state::configs::{ConfigRevision, RevisionEdits, is_outdated, is_suspended};
use kctl_state::state::model::Group;
use kctl_state::state::operation::RequestKey;
use kctl_views::ViewSources;
use kctl_views::configs::change_view;
use serde_json::Value;

use super::ConfigStore;
use super::kong::{ENABLED, Place, Row, has_loaded, name_in_config};
use super::laws::{ShownField, list_shown_fields};
use crate::control::group;
use crate::machine::Machine;
use crate::world::World;

/// No undo is stored under its request id, so one id will do for all.
const UNDO_REQUEST_ID: &str = "20000000-0000-4000-8000-000000000001";

#[derive(Clone, Debug)]
pub enum ConfigCommand {
    /// `config set`. Null restores the default.
    Set(Place, &'static str, Value),
    /// `config set --restore`.
    Restore(Place),
    /// `config adopt`.
    Adopt(Place),
    /// `config delete`, by id.
    Delete(String),
    Apply {
        rows: Vec<Row>,
        prunes: bool,
        adopts: bool,
    },
    /// `undo`, by the number of a change.
    Undo { change: u32, overwrites: bool },
    /// The undo of the newest revision alone, even if its change has other steps.
    UndoNewest { overwrites: bool },
    /// A step of a way back, with the revision and the plugins that it takes back.
    WayBack(u32, BTreeSet<String>),
    /// `undo --to`, by the number of the revision that it restores.
    ReturnTo(u32),
}

impl ConfigCommand {
    /// Whether the command is meant to take configurations out of the set.
    pub fn can_delete(&self) -> bool {
        match self {
            Self::Set(..) | Self::Restore(_) | Self::Adopt(_) => false,
            Self::Apply { prunes, .. } => *prunes,
            Self::Delete(_)
            | Self::Undo { .. }
            | Self::UndoNewest { .. }
            | Self::WayBack(..)
            | Self::ReturnTo(_) => true,
        }
    }
}

#[derive(Debug)]
pub enum Refusal {
    /// No agent can compare now, a node lacks the plugin, or the leader has yet to conclude a
    /// revision with a conflict. That stops every command alike.
    Unavailable,
    /// An undo has met the values of another writer.
    Conflicts(Vec<Conflict>),
    Rejected(String),
}

/// What a command would do.
#[derive(Clone, Debug)]
pub struct Plan {
    pub command: ConfigCommand,
    /// The newest revision when the plan was made.
    pub base: u32,
    pub kong_version: u64,
    /// The rows that lacked kctl's tag then.
    pub untagged_ids: BTreeSet<String>,
    pub changes: Vec<EntityChange>,
    pub shown: Vec<ShownField>,
    pub set: ConfigSet,
    /// Whether it changes the stored set or Kong.
    pub has_effect: bool,
    /// kctl has printed the command as a fix.
    pub is_fix: bool,
    pub reverts: Option<u32>,
    /// This and the next fields are as in [`RevisionEdits`].
    kept: Vec<String>,
    meets_drift: BTreeSet<String>,
    has_former_edits: bool,
}

impl Plan {
    pub fn list_lines_about(&self, id: &str, field: &str) -> impl Iterator<Item = &ShownField> {
        let lines = self.shown.iter();
        lines.filter(move |line| line.id == id && line.field == field)
    }

    /// `serial` makes the revision's digests and request id unique.
    pub fn build_revision(&self, serial: u64) -> ConfigRevision {
        let digest = Digest::of(&serial.to_be_bytes());
        let entries = &self.set.entries;
        ConfigRevision {
            number: self.base + 1,
            set: digest,
            count: u32::try_from(entries.len()).unwrap(),
            plugins: entries.iter().map(|entry| entry.name.clone()).collect(),
            summary: String::new(),
            undo_to: match self.command {
                ConfigCommand::ReturnTo(number) => Some(number),
                ConfigCommand::UndoNewest { .. } => Some(self.base - 1),
                _ => None,
            },
            edits: Some(RevisionEdits {
                is_repair: matches!(self.command, ConfigCommand::Restore(_)),
                kept: self.kept.clone(),
                meets_drift: self.meets_drift.clone(),
                has_former_edits: self.has_former_edits,
                lists_deleted: !self.set.deleted.is_empty(),
                ..record_edits(&self.changes, digest)
            }),
            reverts: self.reverts,
            is_rescue: false,
            intent: None,
            request: RequestKey {
                id: format!("configs-{serial}"),
                // Any hash of the body will do, because the id is unique.
                body: "b".into(),
            },
            reason: String::new(),
            // The log sets the time.
            at: Default::default(),
            applied: None,
            watch: None,
        }
    }
}

/// Has the leader plan the command, as a dry run does.
pub(super) fn plan_command(world: &World, command: ConfigCommand) -> Result<Plan, Refusal> {
    let (_, answering_node) = world
        .nodes
        .iter()
        .find(|(id, node)| world.serves_admin_api(id) && node.session.is_some())
        .ok_or(Refusal::Unavailable)?;
    world.members[world.leader].view(world.now, |sources| {
        let record = sources.state.groups.get(&group());
        let planner = Planner {
            sources,
            record: record.ok_or(Refusal::Unavailable)?,
            store: &world.config_store,
            machine: &answering_node.machine,
        };
        planner.plan(command)
    })
}

struct Planner<'a> {
    sources: ViewSources<'a>,
    record: &'a Group,
    store: &'a ConfigStore,
    /// The node whose agent compares with Kong.
    machine: &'a Machine,
}

impl Planner<'_> {
    fn plan(&self, command: ConfigCommand) -> Result<Plan, Refusal> {
        let (request, reverts) = self.build_request(&command)?;
        let plugins = request.list_configured_plugins();
        let is_loaded = plugins.iter().all(|name| has_loaded(self.machine, name))
            && ensure_loaded_everywhere(self.sources, &group(), &plugins).is_ok();
        if !is_loaded {
            return Err(Refusal::Unavailable);
        }

        let stops_at_conflict = request.revert.iter().any(|revert| !revert.overwrites);
        let stored = self.load_current_set();
        let answer = self.compare(stored.clone(), request);
        if answer.follows_conflict {
            return Err(Refusal::Unavailable);
        }
        let has_effect =
            !answer.comparison.changes.is_empty() || !answer.set.has_entries_of(&stored);
        let takes_back_rest = has_effect && matches!(command, ConfigCommand::WayBack(..));
        if stops_at_conflict && !answer.conflicts.is_empty() && !takes_back_rest {
            return Err(Refusal::Conflicts(answer.conflicts));
        }
        if let Some(problem) = answer.comparison.problems.first() {
            return Err(Refusal::Rejected(format!("{problem:?}")));
        }
        let changes = answer.comparison.changes;
        let kept = if takes_back_rest {
            answer.conflicts.iter().map(Conflict::subject).collect()
        } else {
            Vec::new()
        };
        Ok(Plan {
            kept,
            command,
            base: self.record.configs.newest().map_or(0, |last| last.number),
            kong_version: self.store.kong.version,
            untagged_ids: self.store.kong.list_untagged_ids(),
            shown: list_shown_fields(&changes),
            has_effect,
            changes,
            // Only what the set's file keeps reaches an agent or a later plan.
            set: ConfigSet::from_json(&answer.set.to_json().unwrap()).unwrap(),
            is_fix: false,
            reverts,
            meets_drift: answer.meets_drift,
            has_former_edits: !stored.changed.is_empty(),
        })
    }

    /// Also returns the revision that the request reverts.
    fn build_request(
        &self,
        command: &ConfigCommand,
    ) -> Result<(ConfigRequest, Option<u32>), Refusal> {
        let mut request = ConfigRequest::default();
        match command {
            ConfigCommand::Set(place, field, value) => {
                let mut patch = build_patch(*place);
                if *field == ENABLED {
                    patch.enabled = value.as_bool();
                } else {
                    patch.values = vec![(name_in_config(field).to_owned(), value.clone())];
                }
                request.patches.push(patch);
            }
            ConfigCommand::Restore(place) => request.patches.push(Patch {
                restores: true,
                ..build_patch(*place)
            }),
            ConfigCommand::Adopt(place) => {
                request.patches.push(build_patch(*place));
                request.adopt = true;
            }
            ConfigCommand::Delete(id) => drop(request.delete.insert(id.clone())),
            ConfigCommand::Apply {
                rows,
                prunes,
                adopts,
            } => {
                request.entries = rows.iter().map(Row::to_entry).collect();
                request.prune = prunes.then(BTreeSet::new);
                request.adopt = *adopts;
            }
            ConfigCommand::Undo { change, overwrites } => {
                let (number, plugins) = self.admit_undo(*change)?;
                let request = self.request_revert(number, &plugins, *overwrites);
                return Ok((request, Some(number)));
            }
            ConfigCommand::UndoNewest { overwrites } => {
                let configs = &self.record.configs;
                let newest = configs.newest().ok_or(Refusal::Unavailable)?;
                let plugins = list_revertible_plugins(self.sources.state, &group(), newest);
                let request = self.request_revert(newest.number, &plugins, *overwrites);
                return Ok((request, Some(newest.number)));
            }
            ConfigCommand::WayBack(number, plugins) => {
                return Ok((self.request_revert(*number, plugins, false), Some(*number)));
            }
            ConfigCommand::ReturnTo(number) => request = self.request_return(*number)?,
        }
        Ok((request, None))
    }

    /// The revision and the plugins that the undo of `change` takes back.
    fn admit_undo(&self, change: u32) -> Result<(u32, BTreeSet<String>), Refusal> {
        let request = v1::UndoChangeRequest {
            request_id: UNDO_REQUEST_ID.to_owned(),
            group: group().to_string(),
            id: change,
            ..Default::default()
        };
        let plan = plan_undo(self.sources, &request)
            .map_err(|fault| Refusal::Rejected(fault.to_string()))?;
        let step = &plan.change.steps[0];
        Ok((step.reverts.unwrap(), step.plugins.clone()))
    }

    fn request_revert(
        &self,
        number: u32,
        plugins: &BTreeSet<String>,
        overwrites: bool,
    ) -> ConfigRequest {
        let plan_of =
            |number| &self.store.plans[&self.record.configs.revision(number).unwrap().set];
        let lasting = list_lasting_revisions(self.sources, &group(), number, plugins);
        let later = lasting
            .into_iter()
            .flat_map(|later| &plan_of(later).changes);
        let set = &mut plan_of(number).set.clone();
        let configs = &self.record.configs;
        let carrier = find_written(configs, number).or(configs.newest()).unwrap();
        set.copy_results(&plan_of(carrier.number).set);
        let undone = Undone {
            edits: set.edits.as_ref().unwrap(),
            set,
            later: &Vec::from_iter(later.map(change_view)),
        };
        revert::take_back(undone, plugins, overwrites)
    }

    fn request_return(&self, number: u32) -> Result<ConfigRequest, Refusal> {
        let target = self.record.configs.revision(number);
        let target = target.ok_or_else(|| Refusal::Rejected("no longer kept".to_owned()))?;
        let mut old_set = self.store.load_set(target.set);
        let ids_at_target = old_set.ids();
        old_set.forget(|entry| is_outdated(self.record, &entry.name, target.at));
        let current_set = self.load_current_set();
        let entries = old_set.entries.iter().chain(&current_set.entries);
        let mut plugins: BTreeSet<_> = entries.map(|entry| entry.name.clone()).collect();
        plugins.retain(|plugin| !self.is_suspended(plugin));
        Ok(revert::return_to(
            old_set,
            &ids_at_target,
            current_set,
            &plugins,
        ))
    }

    fn load_current_set(&self) -> ConfigSet {
        let Some(newest) = self.record.configs.newest() else {
            return ConfigSet::default();
        };
        let mut set = self.store.load_set(newest.set);
        if let Some(refused) = &newest.applied {
            set.mark_applied(|id| refused.contains_key(id));
            set.written_revision = newest.number;
        }
        set.forget(|entry| is_outdated(self.record, &entry.name, newest.at));
        set
    }

    /// Asks the agent. The entries of suspended plugins stay in the set, but are not compared.
    fn compare(&self, mut stored: ConfigSet, request: ConfigRequest) -> ConfigAnswer {
        let suspended: Vec<_> = stored
            .entries
            .extract_if(.., |entry| self.is_suspended(&entry.name))
            .collect();
        let suspended_ids = suspended.iter().filter_map(|entry| entry.id.clone());
        let suspended_ids: BTreeSet<_> = suspended_ids.collect();
        stored.owned = &stored.owned - &suspended_ids;

        let question = Question {
            stored,
            request,
            ..Question::default()
        };
        let mut answer = question.answer(&self.store.kong.read(self.machine));
        answer.set.entries.extend(suspended);
        answer.set.owned.extend(suspended_ids);
        answer
    }

    fn is_suspended(&self, plugin: &str) -> bool {
        is_suspended(self.sources.state, self.record, plugin)
    }
}

fn build_patch(place: Place) -> Patch {
    Patch {
        plugin: place.plugin.to_owned(),
        scope: place.scope(),
        ..Patch::default()
    }
}
