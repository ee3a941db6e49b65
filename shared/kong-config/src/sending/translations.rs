//! Remembers what Kong has made of the values that kctl sent for one configuration.
//!
//! A [`ConfigSet`] has the values as Kong stores them, such as the hash of a pin. Users and their
//! files still have the input, and only the input gives that hash again.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::canonical::{build_writable, minimize, to_comparable};
use crate::edit::{ConfigEdit, ConfigSettings, FieldEdit};
use crate::exchange::ConfigSet;
use crate::exchange::pending::LiveConfigs;
use crate::{ConfigEntry, PackedJson};

/// An undo that goes further back than this many values of one configuration lacks their inputs.
const MAX_INPUTS: usize = 50;
/// The field in which a saved entity carries its translations to the agent that restores it.
const ATTACHMENT: &str = "_kctl_translations";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Translations {
    /// The last write that Kong has changed: its revision, its whole `config`, and the stored one.
    pub(super) revision: u32,
    wanted: PackedJson,
    stored: PackedJson,
    /// Each has an input (`before`) and its result (`after`). Oldest first.
    inputs: Vec<FieldEdit>,
}

impl Translations {
    pub(super) fn new(
        wanted: &ConfigSettings<'_>,
        stored: &ConfigSettings<'_>,
        inputs: Vec<FieldEdit>,
    ) -> Self {
        Self {
            revision: 0,
            wanted: wanted.config().into(),
            stored: stored.config().into(),
            inputs,
        }
    }

    pub(super) fn inputs(&self) -> &[FieldEdit] {
        &self.inputs
    }

    pub(super) fn find_input(&self, path: &[String], stored: &Value) -> Option<&Value> {
        let is_result =
            |input: &&FieldEdit| input.path == path && input.after.as_ref() == Some(stored);
        self.inputs.iter().rfind(is_result)?.before.as_ref()
    }

    /// Adds a `newer` write. Returns false if it is known already.
    pub(super) fn extend(&mut self, newer: &Self) -> bool {
        if self.revision == newer.revision && self.stored == newer.stored {
            return false;
        }
        self.revision = newer.revision;
        self.wanted = newer.wanted.clone();
        self.stored = newer.stored.clone();
        self.inputs.retain(|input| !newer.inputs.contains(input));
        self.inputs.extend_from_slice(&newer.inputs);
        let excess = self.inputs.len().saturating_sub(MAX_INPUTS);
        self.inputs.drain(..excess);
        true
    }

    /// Adds these to an entity that a removal has saved. [`Self::detach`] takes them out again.
    pub fn attach_to(&self, entity: &mut Value) {
        entity[ATTACHMENT] = serde_json::json!(self);
    }

    pub fn detach(entity: &mut serde_json::Map<String, Value>) -> Option<Self> {
        serde_json::from_value(entity.shift_remove(ATTACHMENT)?).ok()
    }
}

impl ConfigSet {
    /// If a requested `entry` repeats the last write, and Kong still has the result of that, gives
    /// the entry this result. The entry then changes no value.
    pub(crate) fn skip_repeated_write(&self, entry: &mut ConfigEntry, live: &LiveConfigs<'_>) {
        if let Some(row) = live.by_scope(&entry.name, &entry.scope)
            && let Some(known) = self.translations.get(&row.id)
            && let Some(schema) = live.schema(&entry.name)
        {
            let in_kong = row.config();
            // Masked and generated values count as those that Kong has.
            let normalize = |config: &PackedJson| {
                let config = build_writable(schema, &config.unpack(), Some(&in_kong)).ok()?;
                Some(to_comparable(schema, &config))
            };
            let has_result = normalize(&known.stored) == Some(to_comparable(schema, &in_kong));
            if has_result && normalize(&entry.config) == normalize(&known.wanted) {
                // The set's entry is that result too, and leaves generated values to Kong.
                let own = self
                    .entries
                    .iter()
                    .find(|own| own.id.as_ref() == Some(&row.id));
                entry.config = match own {
                    Some(own) if normalize(&own.config) == normalize(&known.stored) => {
                        own.config.clone()
                    }
                    _ => minimize(schema, &in_kong).into(),
                };
            }
        }
    }

    /// Lets the `edit` of an undo expect Kong's value where both stem from the same input. A salted
    /// hash differs at each write, so the undo of a later change has not restored the same one.
    pub(crate) fn follow_translations(&self, edit: &mut ConfigEdit, live: &LiveConfigs<'_>) {
        let (Some(known), Some(row)) = (self.translations.get(edit.id()), live.by_id(edit.id()))
        else {
            return;
        };
        let schema = live.schema(&row.plugin);
        let in_kong = ConfigSettings::of_entity(&row.fields.unpack(), schema);
        for input in &known.inputs {
            let value = in_kong.get(&input.path);
            if value.and_then(|value| known.find_input(&input.path, value)) != input.before.as_ref()
            {
                continue;
            }
            let replacement = FieldEdit {
                path: input.path.clone(),
                before: input.after.clone(),
                after: value.cloned(),
            };
            edit.replace_expected(&replacement, schema);
        }
    }
}
