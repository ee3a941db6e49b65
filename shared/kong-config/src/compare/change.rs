//! The last step of a comparison: turns an entry and its live entity into an [`EntityChange`],
//! with the body to send to Kong and the list of fields that differ.
//!
//! An *entry* is a plugin configuration as the user wants it, and its *entity* is the one in Kong.
//! `****` in place of a secret keeps the value that Kong has.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use serde_json::{Map, Value};

use super::diff::{FieldChange, diff};
use super::entity::{build_body, comparable_form, default_form, is_written_alike};
use super::live::Row;
use super::matching::Match;
use super::resolve::ResolvedEntry;
use super::{Action, ComparisonInput, EntityChange};
use crate::canonical::build_writable;
use crate::problem::EntryProblem;
use crate::schema::Schema;
use crate::scope::ScopeIndex;
use crate::secret::Secrets;
use crate::unknown_fields;

/// What a plan shows in place of a value that only Kong can compute.
const LEFT_TO_KONG: &str = "(set by Kong)";

pub(super) struct ChangeBuilder<'a, 'b> {
    input: &'b ComparisonInput<'a>,
    /// Kong's routes, services and consumers, to turn the ids in a scope into names.
    objects: &'b ScopeIndex<'a>,
    /// Which fields are secret, by plugin.
    secrets: BTreeMap<&'b str, Secrets>,
    /// For a plugin without a schema.
    all_secret: Secrets,
}

impl<'a, 'b> ChangeBuilder<'a, 'b> {
    pub fn new(input: &'b ComparisonInput<'a>, objects: &'b ScopeIndex<'a>) -> Self {
        let secrets = input
            .schemas
            .iter()
            .map(|(name, schema)| (name.as_str(), Secrets::new(Some(schema))));
        Self {
            input,
            objects,
            secrets: secrets.collect(),
            all_secret: Secrets::all(),
        }
    }

    /// The creation or update for an entry; `None` if Kong already has it as described.
    pub fn build_change(&self, pair: &Match) -> Result<Option<EntityChange>, Vec<EntryProblem>> {
        let wanted = &pair.wanted;
        let entry = wanted.entry;
        let live = pair.live.map(|row| row.fields.unpack());
        let config = build_config(wanted, live.as_ref())?;
        let body = build_body(wanted, &pair.id, config, live.as_ref());
        let schema = Some(wanted.schema);
        let (action, old) = match &live {
            Some(live) if pair.keeps_id() => {
                // A shortcut: most unchanged entities are spelled exactly alike, and need no diff.
                if is_written_alike(&body, live, wanted.schema) {
                    return Ok(None);
                }
                (Action::Update, comparable_form(live, schema))
            }
            // An entity that changes its id is re-created, so it is shown like a new one.
            _ => (Action::Create, default_form(schema)),
        };
        let new = comparable_form(&body, schema);
        let mut fields = diff(&old, &new, self.secrets(&entry.name));
        for field in &mut fields {
            if is_left_to_kong(&field.path, &new, wanted.schema) {
                field.new = LEFT_TO_KONG.into();
            }
        }
        if action == Action::Create {
            fields.extend(list_unknown_fields(&body));
        } else if fields.is_empty() {
            return Ok(None);
        }

        let old_instance_name = match pair.live {
            Some(live) if action == Action::Update => live.instance_name.clone(),
            _ => None,
        };
        Ok(Some(EntityChange {
            action,
            entry: Some(wanted.index),
            id: pair.id.clone(),
            plugin: entry.name.clone(),
            names: self.objects.to_portable(&wanted.scope),
            scope: wanted.scope.clone(),
            instance_name: entry.instance_name.clone(),
            old_instance_name,
            is_conditional: unknown_fields::has_condition(&body),
            fields,
            // A later step lists the fields that another writer has set.
            overwrites: Vec::new(),
            body: Some(body.into()),
        }))
    }

    pub fn build_deletion(&self, live: &Row) -> EntityChange {
        let schema = self.input.schemas.get(&live.plugin);
        let entity = live.fields.unpack();
        EntityChange {
            action: Action::Delete,
            entry: None,
            id: live.id.clone(),
            plugin: live.plugin.clone(),
            names: self.objects.to_portable(&live.scope),
            scope: live.scope.clone(),
            instance_name: live.instance_name.clone(),
            old_instance_name: live.instance_name.clone(),
            is_conditional: unknown_fields::has_condition(&entity),
            // A deletion shows the values that differ from the defaults.
            fields: diff(
                &comparable_form(&entity, schema),
                &default_form(schema),
                self.secrets(&live.plugin),
            ),
            overwrites: Vec::new(),
            body: None,
        }
    }

    fn secrets(&self, plugin: &str) -> &Secrets {
        self.secrets.get(plugin).unwrap_or(&self.all_secret)
    }
}

/// Whether the field gets its value from an old name that only Kong can translate. The comparable
/// form `new` lacks such a field.
fn is_left_to_kong(path: &str, new: &Value, schema: &Schema) -> bool {
    let path: Vec<_> = path.split('.').map(str::to_owned).collect();
    let [_config, parents @ .., name] = &path[..] else {
        return false;
    };
    let record = parents
        .iter()
        .fold(&new["config"], |record, name| &record[name]);
    record.is_object() && record.get(name).is_none() && schema.config.field_at(&path[1..]).is_some()
}

/// Shows the fields that a re-created entity gets although no entry describes them, such as
/// `condition`. No schema covers them, so all count as secret.
fn list_unknown_fields(body: &Map<String, Value>) -> Vec<FieldChange> {
    unknown_fields::select(body)
        .into_iter()
        .map(|(path, new)| FieldChange {
            path,
            old: Value::Null,
            new,
            secret: true,
        })
        .collect()
}

/// The entry's `config`, with its masked and generated values taken from the live entity.
fn build_config(
    wanted: &ResolvedEntry,
    live: Option<&Map<String, Value>>,
) -> Result<Map<String, Value>, Vec<EntryProblem>> {
    let live_config = live.and_then(|fields| fields.get("config")?.as_object());
    let config = build_writable(wanted.schema, &wanted.entry.config.unpack(), live_config);
    config.map_err(|masked_fields| {
        masked_fields
            .iter()
            .map(|field| unresolved_mask(wanted.index, field))
            .collect()
    })
}

fn unresolved_mask(entry: usize, field: &str) -> EntryProblem {
    let message = format!("`{field}` is masked, but Kong has no value to keep");
    EntryProblem::new(Code::CONFIG_MASKED_VALUE, entry, field, message)
}
