//! Turns matches into changes.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;

use super::diff::diff;
use super::entity::{blank, body, form};
use super::live::Row;
use super::matching::Match;
use super::{Action, Change, Input};
use crate::canonical::writable;
use crate::problem::EntryProblem;
use crate::scope::Index;
use crate::secret::Secrets;

pub(super) struct ChangeBuilder<'a, 'b> {
    input: &'b Input<'a>,
    objects: &'b Index<'a>,
    /// By plugin.
    secrets: BTreeMap<&'b str, Secrets>,
    /// For a plugin without a schema.
    unknown: Secrets,
}

impl<'a, 'b> ChangeBuilder<'a, 'b> {
    pub fn new(input: &'b Input<'a>, objects: &'b Index<'a>) -> Self {
        let secrets = input
            .schemas
            .iter()
            .map(|(name, schema)| (name.as_str(), Secrets::new(Some(schema))));
        Self {
            input,
            objects,
            secrets: secrets.collect(),
            unknown: Secrets::all(),
        }
    }

    /// The change that gives an entry its entity. `None`: Kong has it as described.
    pub fn change(&self, found: &Match) -> Result<Option<Change>, Vec<EntryProblem>> {
        let claim = &found.claim;
        let entry = claim.entry;
        let live = found.live.map(|row| row.fields.unpack());
        let live_config = live
            .as_ref()
            .and_then(|fields| fields.get("config")?.as_object());
        let config =
            writable(claim.schema, &entry.config.unpack(), live_config).map_err(|paths| {
                let problem = |field: String| {
                    let message = format!("`{field}` is masked, but Kong has no value to keep");
                    EntryProblem::new(Code::CONFIG_MASKED_VALUE, claim.index, &field, message)
                };
                paths.into_iter().map(problem).collect::<Vec<_>>()
            })?;

        let body = body(claim, &found.id, config, live.as_ref());
        let schema = Some(claim.schema);
        let new = form(&body, schema);
        let old = match &live {
            Some(live) if found.keeps_id() => form(live, schema),
            _ => blank(schema),
        };
        let fields = diff(&old, &new, self.secrets(&entry.name));
        let action = if found.keeps_id() {
            Action::Update
        } else {
            Action::Create
        };
        if action == Action::Update && fields.is_empty() {
            return Ok(None);
        }

        let old_instance_name = found
            .live
            .filter(|_| found.keeps_id())
            .and_then(|live| live.instance_name.clone());
        Ok(Some(Change {
            action,
            entry: Some(claim.index),
            id: found.id.clone(),
            plugin: entry.name.clone(),
            names: self.objects.portable(&claim.scope),
            scope: claim.scope.clone(),
            instance_name: entry.instance_name.clone(),
            old_instance_name,
            fields,
            body: Some(body.into()),
        }))
    }

    pub fn delete(&self, live: &Row) -> Change {
        let schema = self.input.schemas.get(&live.plugin);
        Change {
            action: Action::Delete,
            entry: None,
            id: live.id.clone(),
            plugin: live.plugin.clone(),
            names: self.objects.portable(&live.scope),
            scope: live.scope.clone(),
            instance_name: live.instance_name.clone(),
            old_instance_name: live.instance_name.clone(),
            fields: diff(
                &form(&live.fields.unpack(), schema),
                &blank(schema),
                self.secrets(&live.plugin),
            ),
            body: None,
        }
    }

    fn secrets(&self, plugin: &str) -> &Secrets {
        self.secrets.get(plugin).unwrap_or(&self.unknown)
    }
}
