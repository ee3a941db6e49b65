//! Records Kong's answers in a [`ConfigSet`], where they become the base for drift and undo.
//!
//! The agent that has written sends the amended set to the leader. A revision that was planned
//! meanwhile lacks the amendment, so the agent keeps its results and amends that set too.

use std::collections::BTreeMap;

use serde_json::Value;

use super::Translations;
use crate::ConfigEntry;
use crate::edit::{ConfigEdit, ConfigSettings, EditKind, FieldEdit, set_field, update};
use crate::exchange::ConfigSet;
use crate::exchange::pending::group_by_id;
use crate::schema::Schema;

/// How Kong's answer to a write differs from the wanted entity.
#[derive(Clone, Debug)]
pub struct WriteResult {
    /// Each has the wanted value (`before`) and the stored one (`after`).
    pub(super) rewrites: Vec<FieldEdit>,
    pub(super) translations: Translations,
}

/// The results of an agent's writes for the latest revisions.
#[derive(Debug, Default)]
pub struct WriteResults {
    /// By id: the result, and how many pending edits the write has made. A repair makes none.
    by_id: BTreeMap<String, (WriteResult, usize)>,
    /// By plugin.
    schemas: BTreeMap<String, Schema>,
}

impl WriteResults {
    /// Adds the `results`, by id, of writing `set`, which is that of `revision`.
    pub fn add(
        &mut self,
        results: BTreeMap<String, WriteResult>,
        set: &ConfigSet,
        revision: u32,
        schemas: &BTreeMap<String, Schema>,
    ) {
        let edits = group_by_id(set.list_pending());
        for (id, mut result) in results {
            result.translations.revision = revision;
            let edit_count = edits.get(id.as_str()).map_or(0, Vec::len);
            self.by_id.insert(id, (result, edit_count));
        }
        self.schemas.clone_from(schemas);
    }

    /// Records in `set` the results that it lacks. Returns whether there were any.
    pub fn amend(&mut self, set: &mut ConfigSet) -> bool {
        self.by_id
            .retain(|_, (result, _)| result.translations.revision > set.written_revision);
        let mut unrecorded = BTreeMap::new();
        for (id, (result, edit_count)) in &self.by_id {
            let known = set.translations.entry(id.clone()).or_default();
            if known.extend(&result.translations) {
                unrecorded.insert(id.as_str(), (result, *edit_count, Vec::new()));
            }
        }

        for entry in &mut set.entries {
            if let Some((result, ..)) = entry.id.as_deref().and_then(|id| unrecorded.get(id)) {
                result.amend_entry(entry, self.schemas.get(&entry.name));
            }
        }
        for edit in set
            .earlier_edits
            .iter_mut()
            .chain(set.edits.iter_mut().flatten())
        {
            if let Some((.., edits)) = unrecorded.get_mut(edit.id()) {
                edits.push(edit);
            }
        }
        for (result, edit_count, edits) in unrecorded.values_mut() {
            let schema = edits
                .first()
                .and_then(|edit| self.schemas.get(&edit.entry.name));
            let written_count = edits.len().min(*edit_count);
            let (written, later) = edits.split_at_mut(written_count);
            for edit in written.iter_mut().filter(|edit| edit.as_planned.is_none()) {
                edit.as_planned = Some(Box::new(ConfigEdit::clone(edit)));
            }
            for rewrite in &result.rewrites {
                record_result(written, rewrite, schema);
                for edit in &mut *later {
                    edit.replace_expected(rewrite, schema);
                }
            }
        }
        !unrecorded.is_empty()
    }
}

impl ConfigSet {
    /// Kong has got this set's edits together with those of a `later` one, which alone has their
    /// results. Copies them from there.
    pub fn copy_results(&mut self, later: &Self) {
        let amended = later.earlier_edits.iter().skip(self.earlier_edits.len());
        for (own, amended) in self.edits.iter_mut().flatten().zip(amended) {
            if own.id() == amended.id() {
                own.clone_from(amended);
            }
        }
    }
}

impl WriteResult {
    /// Skips a field that a later revision has edited. Also skips a value that Kong has generated:
    /// another writer may replace it without causing drift.
    fn amend_entry(&self, entry: &mut ConfigEntry, schema: Option<&Schema>) {
        let settings = ConfigSettings::of(entry, schema);
        let rewrites = self
            .rewrites
            .iter()
            .filter(|FieldEdit { path, before, .. }| {
                let is_generated = settings.is_generated(path) && *before == Some(Value::Null);
                !is_generated && settings.has(path, before.as_ref())
            });
        *entry = update(entry, rewrites, schema);
    }
}

/// Makes the stored value the result of the last edit that sets its field. If none does, Kong has
/// changed the field because of another, and the last edit gets it.
fn record_result(edits: &mut [&mut ConfigEdit], rewrite: &FieldEdit, schema: Option<&Schema>) {
    for edit in edits.iter_mut().rev() {
        match &mut edit.kind {
            EditKind::Create => {
                edit.entry = update(&edit.entry, [rewrite].into_iter(), schema);
                return;
            }
            EditKind::Update(fields) => {
                if let Some(field) = fields
                    .iter_mut()
                    .find(|field| rewrite.path.starts_with(&field.path))
                {
                    match (&mut field.after, &rewrite.path[field.path.len()..]) {
                        (Some(Value::Object(record)), inner @ [_, ..]) => {
                            set_field(record, inner, rewrite.after.as_ref());
                        }
                        (after, _) => after.clone_from(&rewrite.after),
                    }
                    return;
                }
            }
            EditKind::Delete => {}
        }
    }
    if let Some(EditKind::Update(fields)) = edits.last_mut().map(|edit| &mut edit.kind) {
        fields.push(rewrite.clone());
    }
}
