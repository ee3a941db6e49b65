//! Builds the request that writes one entity to a Kong with a database, and reads Kong's answer.
//!
//! A plugin's schema may run Lua at each write: it hashes a pin, sorts a list, or translates an
//! old name. The Admin API does not show that Lua, so kctl cannot predict what Kong stores.
//!
//! - An update sends only the fields that differ. Kong mostly keeps the others; see [`SideEffects`].
//! - Kong's answer is the result of the edit. [`WriteResults`] records it in the set.
//! - A value that came from Kong must not be translated twice. If kctl knows the *input* that gave
//!   it, kctl sends that. If Kong still stores another value, the field is *damaged*.

mod results;
mod side_effects;
mod translations;

use std::collections::{BTreeSet, HashSet};

use serde_json::{Map, Value, json};

use crate::compare::exact_form;
use crate::edit::{ConfigSettings, FieldEdit, get_field, set_field};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};

pub use results::{WriteResult, WriteResults};
pub use side_effects::SideEffects;
pub use translations::Translations;

type Entity = Map<String, Value>;

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Creates or replaces the whole entity.
    Put(Entity),
    /// Changes only these fields.
    Patch(Entity),
}

/// One creation or update.
#[derive(Debug)]
pub struct EntityWrite<'a> {
    /// The whole entity after the write.
    pub wanted: Entity,
    /// The entity before the write; `None` for a creation.
    pub live: Option<Entity>,
    pub schema: Option<&'a Schema>,
    pub translations: Option<&'a Translations>,
    /// Has the wanted values that came from Kong, which must store them unchanged.
    pub restored: Value,
}

/// What follows from Kong's answer.
#[derive(Debug, Default)]
pub struct Verdict {
    /// Such as `config.pin`.
    pub damaged: BTreeSet<String>,
    damage: Damage,
    /// A second request, which takes damage back as far as kctl knows the inputs.
    pub correction: Option<Request>,
}

/// What clients notice of the damaged fields. The greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    #[default]
    TakenBack,
    Remains,
    /// The entity did not run before the write, and the correction disables it.
    Disabled,
}

impl Request {
    pub fn body(&self) -> &Entity {
        let (Self::Put(body) | Self::Patch(body)) = self;
        body
    }
}

impl EntityWrite<'_> {
    pub fn build_request(&self) -> Request {
        let entity = self.use_inputs();
        let live = self.live.as_ref();
        let patch = live.and_then(|live| self.build_patch(live, &self.wanted, &entity));
        patch.map_or(Request::Put(entity), Request::Patch)
    }

    /// Adds the `needed` fields to a patch, for a transformation that Kong runs only with all of
    /// them. Kong names the transformed field first. `None` if that could be translated twice.
    pub fn add_needed(&self, request: &Request, needed: &[Vec<String>]) -> Option<Request> {
        let Request::Patch(mut patch) = request.clone() else {
            return None;
        };
        let knows_input = self.list_inputs().any(|input| needed.contains(&input.path));
        if get_field(&patch, needed.first()?).is_none() && !knows_input {
            return None;
        }
        let values = exact_form(&self.use_inputs(), self.schema);
        for path in needed {
            if get_field(&patch, path).is_none() {
                set_field(&mut patch, path, get_field(values.as_object()?, path));
            }
        }
        Some(Request::Patch(patch))
    }

    /// The wanted entity, with the known inputs in place of their results.
    fn use_inputs(&self) -> Entity {
        let mut entity = self.wanted.clone();
        for input in self.list_inputs() {
            if get_field(&self.wanted, &input.path) == input.after.as_ref() {
                set_field(&mut entity, &input.path, input.before.as_ref());
            }
        }
        entity
    }

    /// Lists the fields in which `wanted` differs from `live`, with their values in `sent`. `None`
    /// if Kong has to generate a value, which it does only for a whole entity.
    fn build_patch(&self, live: &Entity, wanted: &Entity, sent: &Entity) -> Option<Entity> {
        let schema = self.schema?;
        let values = exact_form(sent, self.schema);
        let mut patch = Entity::from_iter([("name".to_owned(), sent.get("name")?.clone())]);
        for edit in self.settings(live).diff(&self.settings(wanted)) {
            let (path, field) = find_replaced_part(&edit.path, &schema.config);
            // Only a field that an old name stands for has no value.
            let Some(value) = get_field(values.as_object()?, path) else {
                continue;
            };
            if field.is_some_and(|field| lacks_generated(field, value)) {
                return None;
            }
            set_field(&mut patch, path, Some(value));
        }
        patch.shift_remove("tags");
        patch.extend(edit_tags(live, wanted).map(|tags| ("tags".to_owned(), tags)));
        Some(patch)
    }

    /// Judges Kong's `answer` to `request`.
    pub fn judge(&self, request: &Request, answer: &Entity) -> Verdict {
        let before = self.live.as_ref().map(|live| self.settings(live));
        let restored = list_leaves(&self.restored);
        let mut verdict = Verdict::default();
        let mut corrected = answer.clone();
        for rewrite in self.list_rewrites(answer) {
            let path = &rewrite.path;
            // Kong's answer lacks an old name.
            let (Some(sent), Some(stored)) = (get_field(request.body(), path), &rewrite.after)
            else {
                continue;
            };
            if self.find_input(path, rewrite.before.as_ref()).is_some() {
                // A salted hash differs each time. But if Kong has stored the input itself, the
                // translation depended on other fields, and the wanted value needs none now.
                if sent == stored {
                    set_field(&mut corrected, path, rewrite.before.as_ref());
                }
                continue;
            }
            let former = before.as_ref().and_then(|before| before.get(path));
            let former_leaves = former.map(list_leaves).unwrap_or_default();
            let came_from_kong = |leaf| restored.contains(&leaf) || former_leaves.contains(&leaf);
            let is_input = self
                .list_inputs()
                .any(|input| input.before.as_ref() == Some(sent));
            if !is_input && list_missing(sent, stored).any(came_from_kong) {
                let input = self.find_input(path, former);
                verdict.add_damage(path, input.map_or(Damage::Remains, |_| Damage::TakenBack));
                if input.is_some() {
                    set_field(&mut corrected, path, input);
                }
            }
        }
        let mut patch = None;
        if corrected != *answer {
            patch = self.build_patch(answer, &corrected, &corrected);
        }
        let has_run = self
            .live
            .as_ref()
            .is_some_and(|live| live.get("enabled") != Some(&false.into()));
        if verdict.damage == Damage::Remains && !has_run {
            verdict.damage = Damage::Disabled;
            patch
                .get_or_insert_default()
                .insert("enabled".to_owned(), false.into());
        }
        verdict.correction = patch.map(Request::Patch);
        verdict
    }

    /// What the set has to learn from Kong's last `answer`; `None` if Kong has the wanted values.
    pub fn find_result(&self, request: &Request, answer: &Entity) -> Option<WriteResult> {
        let rewrites = self.list_rewrites(answer);
        let sends_old_name = self.sends_old_name(request, answer);
        let inputs = rewrites.iter().filter_map(|rewrite| {
            let input = match get_field(request.body(), &rewrite.path) {
                Some(sent) => sent,
                // The old name may have given the value.
                None if sends_old_name => return None,
                // A repetition for a side effect has sent the known input.
                None => self.find_input(&rewrite.path, rewrite.before.as_ref())?,
            };
            let stored = rewrite.after.as_ref()?;
            // A list that Kong has only sorted can be sent as Kong has it.
            let is_needed = !stored.is_null() && list_missing(input, stored).next().is_some();
            is_needed.then(|| FieldEdit {
                before: Some(input.clone()),
                ..rewrite.clone()
            })
        });
        let as_given = self.settings(&self.use_inputs());
        let translations = Translations::new(&as_given, &self.settings(answer), inputs.collect());
        (!rewrites.is_empty()).then_some(WriteResult {
            rewrites,
            translations,
        })
    }

    /// Each has the wanted value (`before`) and the stored one (`after`).
    fn list_rewrites(&self, answer: &Entity) -> Vec<FieldEdit> {
        self.settings(&self.wanted).diff(&self.settings(answer))
    }

    /// Kong's answer lacks an old name.
    fn sends_old_name(&self, request: &Request, answer: &Entity) -> bool {
        let mut rewrites = self.list_rewrites(answer).into_iter();
        rewrites.any(|rewrite| {
            rewrite.after.is_none() && get_field(request.body(), &rewrite.path).is_some()
        })
    }

    fn list_inputs(&self) -> impl Iterator<Item = &FieldEdit> {
        self.translations.into_iter().flat_map(Translations::inputs)
    }

    fn find_input(&self, path: &[String], stored: Option<&Value>) -> Option<&Value> {
        self.translations?.find_input(path, stored?)
    }

    fn settings(&self, entity: &Entity) -> ConfigSettings<'_> {
        ConfigSettings::of_entity(entity, self.schema)
    }
}

/// The part of `path` that a `PATCH` replaces, with its field. Kong merges only records.
fn find_replaced_part<'a, 'b>(
    path: &'a [String],
    config: &'b RecordSchema,
) -> (&'a [String], Option<&'b SchemaField>) {
    let mut record = config;
    let mut field = None;
    if path[0] != "config" {
        return (&path[..1], field);
    }
    for (depth, name) in path.iter().enumerate().skip(1) {
        field = record.fields.get(name);
        match field.map(|field| &field.kind) {
            Some(FieldKind::Record(inner)) => record = inner,
            _ => return (&path[..=depth], field),
        }
    }
    (path, field)
}

fn lacks_generated(field: &SchemaField, value: &Value) -> bool {
    match (&field.kind, value) {
        (_, Value::Null) => field.is_generated(),
        (FieldKind::Record(record), _) => {
            let mut fields = record.fields.iter();
            fields.any(|(name, field)| lacks_generated(field, &value[name]))
        }
        (FieldKind::Array(inner) | FieldKind::Set(inner), Value::Array(list)) => {
            list.iter().any(|value| lacks_generated(inner, value))
        }
        (FieldKind::Map(inner), Value::Object(map)) => {
            map.values().any(|value| lacks_generated(inner, value))
        }
        _ => false,
    }
}

/// The wanted tags in the order that Kong has them; `None` if they stay.
fn edit_tags(live: &Entity, wanted: &Entity) -> Option<Value> {
    let former = live.get("tags").map(list_leaves).unwrap_or_default();
    let mut tags = list_leaves(wanted.get("tags")?);
    tags.sort_by_key(|tag| {
        former
            .iter()
            .position(|own| own == tag)
            .unwrap_or(usize::MAX)
    });
    (tags != former).then(|| json!(tags))
}

/// The texts, numbers and booleans in `value`.
fn list_leaves(value: &Value) -> Vec<&Value> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(list) => list.iter().flat_map(list_leaves).collect(),
        Value::Object(map) => map.values().flat_map(list_leaves).collect(),
        leaf => vec![leaf],
    }
}

/// The texts, numbers and booleans in `sent` that `stored` has nowhere.
pub(crate) fn list_missing<'a>(
    sent: &'a Value,
    stored: &'a Value,
) -> impl Iterator<Item = &'a Value> {
    let kept: HashSet<_> = list_leaves(stored).into_iter().collect();
    list_leaves(sent)
        .into_iter()
        .filter(move |leaf| !kept.contains(leaf))
}

impl Verdict {
    fn add_damage(&mut self, path: &[String], damage: Damage) {
        self.damage = self.damage.max(damage);
        // Deeper parts of the path can be keys of a map, which may be secret.
        self.damaged.insert(path[..path.len().min(2)].join("."));
    }

    /// Says why the write has failed, if it has.
    pub fn explain_damage(&self) -> Option<String> {
        let fields = Vec::from_iter(self.damaged.iter().cloned()).join(", ");
        let (outcome, advice) = match self.damage {
            _ if fields.is_empty() => return None,
            Damage::TakenBack => ("kctl cannot put the stored value back", ""),
            Damage::Remains => ("Kong now serves a wrong value", ""),
            Damage::Disabled => ("the configuration is disabled", ", with --enabled true"),
        };
        Some(format!(
            "the plugin changes {fields} at each write, so {outcome}; set the original value of each again{advice}"
        ))
    }
}

#[cfg(test)]
mod tests;
