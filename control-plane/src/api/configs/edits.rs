//! Stores and reads a revision's edits: what it has changed in Kong. A revision is one version of
//! the group's set of plugin configurations.
//!
//! The names of plugins, scopes and fields go into the log. The values go into an encrypted file,
//! with secrets masked, because only the agent's comparison knows which fields are secret. A
//! revision without that file shows all values masked.

use std::collections::{BTreeMap, BTreeSet};

use kctl_admission::configs::compared::ComparedRequest;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_kong_config::compare::Action;
use kctl_kong_config::edit::ConfigEdit;
use kctl_kong_config::exchange::ConfigSet;
use kctl_kong_config::{Scope, revert};
use kctl_protocol::configs::SecretFields;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::progress::find_written;
use kctl_state::state::configs::RevisionEdits;
use kctl_state::state::operation::{Operation, OperationKind, decode_place};
use kctl_views::configs::{change_view, field_view};
use kctl_views::secret_fields::{mask_fields, mask_unmarked};
use prost::Message as _;

use super::store::RevisionStore;
use crate::api::internal_error;

/// As many as the preview of a removal lists.
const MAX_EDITS_OF_OPERATION: usize = 1_000;

/// The label under which the values are encrypted. Decrypting them needs the same label.
fn sealing_context(group: &GroupName) -> String {
    format!("{group}/edits")
}

impl RevisionStore {
    /// Stores the values of the edits, and returns their record for the log. `completes` has the
    /// numbers of earlier changes that stopped halfway, and that this revision makes up for.
    pub(super) async fn store_edits(
        &self,
        update: &ConfigUpdate,
        compared: &ComparedRequest,
        completes: BTreeSet<u32>,
    ) -> Result<RevisionEdits, Fault> {
        let group = &update.group;
        let variable_fields = self.copy_variable_fields(group);
        let changes = &compared.answer.comparison.changes;
        let values = v1::ConfigComparison {
            changes: changes.iter().map(change_view).collect(),
            ..Default::default()
        };
        let values = self
            .vault
            .seal_and_store(&sealing_context(group), &values.encode_to_vec())
            .await?;
        Ok(update.record_edits(compared, values, variable_fields, completes))
    }

    /// Masks the values that may be secret although no schema or user says so: those that came from
    /// `DECK_` variables, and those that look like a secret.
    pub fn mask_unmarked(&self, group: &GroupName, changes: &mut [v1::ConfigChange]) {
        mask_unmarked(changes, &self.copy_variable_fields(group));
    }

    pub(super) fn copy_variable_fields(&self, group: &GroupName) -> SecretFields {
        self.member.with_state(|state| {
            let group = state.groups.get(group);
            group.map_or_default(|group| group.configs.variable_fields())
        })
    }

    /// The edits of revision `number`, with secrets masked. Empty if they are no longer known.
    pub async fn load_edits(
        &self,
        group: &GroupName,
        number: u32,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let configs = self.copy_configs(group);
        let Some(edits) = configs
            .revision(number)
            .and_then(|revision| revision.edits.as_ref())
        else {
            let (edits, _) = self
                .load_unmasked_edits(group, number)
                .await?
                .unwrap_or_default();
            return Ok(edits.iter().map(edit_view).collect());
        };
        let bytes = self
            .vault
            .load_and_unseal(&sealing_context(group), &edits.values)
            .await?;
        let mut values = v1::ConfigComparison::decode(&bytes[..]).map_err(internal_error)?;
        for change in &mut values.changes {
            // The group may have declared a field secret after the revision.
            mask_fields(change, &configs.secrets);
        }
        Ok(values.changes)
    }

    /// The edits of revision `number` with their secrets, and its set. `None` if they are no longer
    /// known.
    pub(super) async fn load_unmasked_edits(
        &self,
        group: &GroupName,
        number: u32,
    ) -> Result<Option<(Vec<ConfigEdit>, ConfigSet)>, Fault> {
        let configs = self.copy_configs(group);
        let Some(revision) = configs.revision(number) else {
            return Ok(None);
        };
        let mut set = self.load_set(group, Some(revision.set)).await?;
        let carrier = find_written(&configs, number).or(configs.newest());
        if let Some(later) = carrier.filter(|carrier| carrier.number != number) {
            set.copy_results(&self.load_set(group, Some(later.set)).await?);
        }
        Ok(set.edits.take().map(|edits| (edits, set)))
    }

    /// Finds the newest edit of `revisions` for which `select` has a result. Returns that with the
    /// number of its revision.
    pub(super) async fn find_edit<T>(
        &self,
        group: &GroupName,
        revisions: BTreeSet<u32>,
        select: impl Fn(&v1::ConfigChange) -> Option<T>,
    ) -> Result<Option<(u32, T)>, Fault> {
        for number in revisions.into_iter().rev() {
            if let Some(found) = self
                .load_edits(group, number)
                .await?
                .iter()
                .find_map(&select)
            {
                return Ok(Some((number, found)));
            }
        }
        Ok(None)
    }

    /// The configurations that a removal deletes, or that its undo restores. Their values are left
    /// out, because no schema says which are secret.
    pub async fn list_edits_of_operation(
        &self,
        operation: &Operation,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        if operation.entities.is_empty() {
            return Ok(Vec::new());
        }
        // The operation knows routes and services by id. A set has the names, if kctl manages it.
        let revisions = self.copy_configs(&operation.group).revisions;
        let revision = revisions
            .iter()
            .rfind(|revision| revision.at <= operation.created_at);
        let set = self
            .load_set(&operation.group, revision.map(|revision| revision.set))
            .await?;
        let scopes: BTreeMap<_, _> = set
            .entries
            .iter()
            .map(|entry| (entry.id.as_ref(), &entry.scope))
            .collect();

        let action = if operation.kind == OperationKind::Remove {
            Action::Delete
        } else {
            Action::Create
        };
        let edits = operation
            .entities
            .iter()
            .take(MAX_EDITS_OF_OPERATION)
            .map(|(id, place)| v1::ConfigChange {
                action: action.into(),
                id: id.clone(),
                plugin: operation.plugin.to_string(),
                scope: scopes
                    .get(&Some(id))
                    .map_or_else(|| describe_place(place), |scope| scope.describe()),
                ..Default::default()
            });
        Ok(edits.collect())
    }
}

/// Describes a `place`: the ids of a configuration's route, service or consumer, in one string.
fn describe_place(place: &str) -> String {
    let targets: Vec<_> = decode_place(place)
        .map(|(kind, id)| format!("{kind} {id}"))
        .collect();
    if targets.is_empty() {
        Scope::default().describe()
    } else {
        targets.join(", ")
    }
}

fn edit_view(edit: &ConfigEdit) -> v1::ConfigChange {
    v1::ConfigChange {
        action: edit.action().into(),
        id: edit.id().to_owned(),
        plugin: edit.entry.name.clone(),
        scope: edit.entry.scope.describe(),
        instance_name: edit.entry.instance_name.clone().unwrap_or_default(),
        fields: revert::list_secret_fields(edit)
            .iter()
            .map(field_view)
            .collect(),
        overwrites: Vec::new(),
    }
}
