//! Compares the plugin configurations that kctl manages with Kong's entities, and decides which
//! differences this agent has to write. Each *round* of the agent's work on them begins with this.
//!
//! The *set* has the wanted configurations, one *entry* each. The leader's *task* names their
//! version, the *revision*, and says what the agent may overwrite. A difference that the revision
//! did not cause is *drift*. The plugins in `task.except` are being removed or are not installed,
//! and are skipped. An entry is *unusable* if it cannot be compared, for example because its route
//! is gone.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::{Action, Change, Comparison};
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{ConfigSet, KongSnapshot, RequiredData, compare_usable};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::configs::ConfigTask;
use kctl_shared::spec::{Failure, NodeSpec};

use super::ConfigWorker;
use crate::entities::configs::permission::WritePermission;

/// The result of a comparison.
pub(super) struct RoundDiff {
    /// How Kong differs.
    pub changes: Vec<Change>,
    /// Sentences about configurations that Kong cannot have as the set describes them.
    pub conflicts: Vec<String>,
    /// The changes that this agent has to make.
    pub due: Vec<Change>,
    /// By id: configurations that Kong has rejected, and unusable ones that were due to be written.
    pub refused: BTreeMap<String, Failure>,
    /// The edit of the declarative file, for a Kong without a database.
    pub edit: Option<Edit>,
    /// The secret fields of each plugin.
    pub secrets: BTreeMap<String, Secrets>,
}

impl ConfigWorker {
    /// Compares the set with Kong's entities, except for the plugins in `task.except`.
    pub(super) async fn compare(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
        recent_refusals: &BTreeMap<String, Failure>,
    ) -> Result<RoundDiff, Failure> {
        let kong = self.read_kong(task, set, spec).await?;
        // Follow renamed routes and services, and give up the ids that other tools have taken.
        let set = set.align_with_kong(&kong);
        let (comparison, unusable) = compare_entries(task, &set, &kong);
        let changes = comparison.changes;

        // Decide which of the changes this agent has to make.
        let permission = WritePermission {
            task,
            changed_ids: &set.changed,
            ids_with_new_fields: self.find_ids_with_new_fields(spec, &changes),
        };
        let (mut refused, conflicts) = classify_unusable(unusable, &set, &permission);
        refused.extend(find_lasting_refusals(
            &changes,
            recent_refusals,
            &permission,
        ));
        let due: Vec<Change> = changes
            .iter()
            .filter(|change| permission.covers(&change.id) && !refused.contains_key(&change.id))
            .cloned()
            .collect();

        // A Kong without a database gets all entries in one edit of its file. For an unusable or
        // refused entry, the file keeps what it has.
        let edit = if kong.declarative {
            let compared_ids: BTreeSet<&str> =
                comparison.ids.values().map(String::as_str).collect();
            let is_writable = |id: &str| compared_ids.contains(id) && !refused.contains_key(id);
            Some(set.build_edit(&kong, &task.except, is_writable))
        } else {
            None
        };

        Ok(RoundDiff {
            due,
            changes,
            conflicts,
            refused,
            edit,
            secrets: find_secret_fields(&kong),
        })
    }

    /// Reads Kong's plugin entities, and the schemas and objects that the set refers to. Leaves out
    /// the plugins in `task.except`.
    async fn read_kong(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
    ) -> Result<KongSnapshot, Failure> {
        let entries = set
            .entries
            .iter()
            .filter(|entry| !task.except.contains(&entry.name));
        let required_data = RequiredData::from_iter(entries);
        let mut kong = self.gateway.configuration(&required_data).await?;
        kong.mark_secret(&spec.secrets);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));
        Ok(kong)
    }

    /// Finds the entities that differ only in fields which their plugin's new release has added.
    ///
    /// Such a difference is not drift. Kong could not store these values under the former schema,
    /// and the agent may write them now. `spec.finishing` has the former release of each plugin
    /// whose upgrade is about to end.
    fn find_ids_with_new_fields(&self, spec: &NodeSpec, changes: &[Change]) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for (plugin, release) in &spec.finishing {
            let Some(former) = self.gateway.schema_of(release) else {
                continue;
            };
            for change in changes {
                if change.plugin == *plugin && only_sets_new_fields(change, &former) {
                    ids.insert(change.id.clone());
                }
            }
        }
        ids
    }
}

fn only_sets_new_fields(change: &Change, former: &Schema) -> bool {
    let is_new = |path: &str| path.starts_with("config.") && !former.has_field(path);
    change.action == Action::Update && change.fields.iter().all(|field| is_new(&field.path))
}

/// Compares the entries of the set with Kong's entities. Skips the unusable entries, and returns
/// their problems by their index in the set.
fn compare_entries(
    task: &ConfigTask,
    set: &ConfigSet,
    kong: &KongSnapshot,
) -> (Comparison, BTreeMap<usize, EntryProblem>) {
    // Leave out the values for which the schemas of the running releases have no fields.
    let mut fitted_entries = set.entries.clone();
    for entry in &mut fitted_entries {
        entry.fit(&kong.schemas);
    }
    let wanted = fitted_entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| !task.except.contains(&entry.name))
        .collect();

    // `compare_usable` skips unusable entries only from this index on. Here it may skip any.
    let first_skippable = 0;
    let adopt_foreign_entities = false;
    let (mut comparison, unusable) = compare_usable(
        wanted,
        first_skippable,
        &set.owned,
        kong,
        adopt_foreign_entities,
    );
    // kctl marks its entities with a tag. A missing tag counts as a difference only if the revision
    // changes the entity, so a tag that others remove later is not reported as drift.
    comparison
        .changes
        .retain(|change| !change.only_adds_tag() || set.changed.contains(&change.id));
    (comparison, unusable)
}

/// Splits the unusable entries into [`RoundDiff::refused`] and [`RoundDiff::conflicts`]. An entry
/// counts as refused if this round should have written it, or if Kong has refused it before.
fn classify_unusable(
    unusable: BTreeMap<usize, EntryProblem>,
    set: &ConfigSet,
    permission: &WritePermission<'_>,
) -> (BTreeMap<String, Failure>, Vec<String>) {
    let mut refused = BTreeMap::new();
    let mut conflicts = Vec::new();
    for (index, EntryProblem { code, message, .. }) in unusable {
        let entry = &set.entries[index];
        let message = format!("{}: {message}", entry.scope.subject(&entry.name));
        match entry.id.clone() {
            Some(id) if permission.covers(&id) || permission.task.refused.contains_key(&id) => {
                refused.insert(id, Failure::new(code, message));
            }
            // Not a conflict: Kong deletes a plugin entity together with its route.
            _ if code == Code::CONFIG_REFERENCE_UNKNOWN => {}
            _ => conflicts.push(message),
        }
    }
    (refused, conflicts)
}

/// Finds the earlier refusals that still count, because their entities still differ.
///
/// They have two sources: the leader's task, and this agent's `recent_refusals`. The latter count
/// only for entities that this round would otherwise write.
fn find_lasting_refusals(
    changes: &[Change],
    recent_refusals: &BTreeMap<String, Failure>,
    permission: &WritePermission<'_>,
) -> BTreeMap<String, Failure> {
    let mut refused = BTreeMap::new();
    for Change { id, .. } in changes {
        let recent_refusal = if permission.covers(id) {
            recent_refusals.get(id)
        } else {
            None
        };
        if let Some(why) = recent_refusal.or(permission.task.refused.get(id)) {
            refused.insert(id.clone(), why.clone());
        }
    }
    refused
}

fn find_secret_fields(kong: &KongSnapshot) -> BTreeMap<String, Secrets> {
    kong.schemas
        .iter()
        .map(|(plugin, schema)| (plugin.clone(), Secrets::new(Some(schema))))
        .collect()
}
