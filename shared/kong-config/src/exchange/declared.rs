//! Gives the rows of a Kong without a database the values of the declarative file that it runs.
//!
//! A plugin's schema may change values at each load, for example by hashing a pin. Writing Kong's
//! value into the file would hash it twice. So kctl compares, edits and undoes the file's values.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::KongSnapshot;
use super::pending::LiveConfigs;
use crate::canonical::{assume_translated, build_writable, list_opaque_names, minimize};
use crate::compare::{Row, diff};
use crate::declarative::DeclaredEntities;
use crate::patch::Patch;
use crate::schema::{AliasTarget, Schema};
use crate::secret::Secrets;
use crate::sending::list_missing;
use crate::{ConfigEntry, PackedJson};

/// The plugin configurations of a declarative file.
#[derive(Debug)]
pub struct DeclaredConfigs(Vec<ConfigEntry>);

impl DeclaredConfigs {
    pub fn of_file(root: &Value) -> Self {
        let entities = DeclaredEntities::new(root);
        let entries = entities.plugins().filter_map(|row| {
            let config = row.fields.get("config").and_then(Value::as_object);
            Some(ConfigEntry {
                id: row.id.clone(),
                config: config.cloned().unwrap_or_default().into(),
                ..ConfigEntry::new(row.name()?.to_owned(), entities.scope(row))
            })
        });
        Self(entries.collect())
    }

    /// Each `config`, by the id of its row in `kong`.
    fn index_by_row(&self, kong: &KongSnapshot) -> BTreeMap<String, &PackedJson> {
        let live = LiveConfigs::new(kong);
        let pairs = self.0.iter().filter_map(|entry| {
            let by_id = entry.id.as_deref().and_then(|id| live.by_id(id));
            let row = by_id.or_else(|| live.by_scope(&entry.name, &entry.scope))?;
            Some((row.id.clone(), &entry.config))
        });
        pairs.collect()
    }
}

impl KongSnapshot {
    /// Replaces the values of the rows by those of the file that Kong has loaded.
    pub fn use_declared(&mut self, file: &DeclaredConfigs) {
        let declared = file.index_by_row(self);
        for row in &mut self.rows {
            let schema = self.schemas.get_mut(&row.plugin);
            let (Some(schema), Some(declared)) = (schema, declared.get(&row.id)) else {
                continue;
            };
            let stored = row.config();
            let declared = minimize(schema, &declared.unpack());
            if declared == stored {
                continue;
            }
            schema.secrets.extend(list_hidden_texts(&declared, &stored));

            let Ok(config) = build_writable(schema, &declared, Some(&stored)) else {
                continue;
            };
            row.declared = (config != declared).then(|| declared.into());
            row.loaded = Some(stored.into());
            let mut fields = row.fields.unpack();
            fields.insert("config".to_owned(), config.into());
            row.fields = fields.into();
        }
    }
}

/// An old name in the file overrules the fields that it stands for. If kctl does not know these, it
/// applies `patch` to what Kong has made of the old names in `entry`. `None` if that is not needed.
pub(super) fn patch_translated(
    patch: &Patch,
    entry: &ConfigEntry,
    row: &Row,
    schema: &Schema,
) -> Option<Result<ConfigEntry, String>> {
    let mut config = entry.config.unpack();
    let old_names = list_opaque_names(&schema.config, &config);
    let has_unknown_target = old_names
        .iter()
        .any(|(_, alias)| alias.target == AliasTarget::Unknown);
    let mut paths = patch
        .values
        .iter()
        .map(|(path, _)| path.trim_prefix("config."));
    let sets_only_these = paths.all(|path| old_names.iter().any(|(old, _)| old.join(".") == path));
    if sets_only_these || !has_unknown_target {
        return None;
    }
    let loaded = row.loaded.as_ref()?;
    assume_translated(schema, &mut config, || loaded.unpack());
    let translated = ConfigEntry {
        config: minimize(schema, &config).into(),
        ..entry.clone()
    };
    let patched = patch.apply_to(&translated, Some(schema)).ok()?;

    // A text that neither the file nor the patch has may be a hash, which must not get into the file.
    let given = json!([row.config(), patch.values]);
    let given_text = given.to_string();
    for (name, value) in patched.config.unpack() {
        let mut texts = list_missing(&value, &given).filter_map(Value::as_str);
        if texts.any(|text| !given_text.contains(text)) {
            return Some(Err(format!(
                "the file's old names may overrule this edit, and Kong derives config.{name} from one; \
                 add {name}=VALUE to the command, so that kctl can replace them"
            )));
        }
    }
    Some(Ok(patched))
}

/// The paths of the texts that the Admin API does not show. They are secret, like a pin.
fn list_hidden_texts(declared: &Map<String, Value>, stored: &Map<String, Value>) -> Vec<String> {
    let declared = Value::Object(declared.clone());
    let mut changes = diff(&declared, &stored.clone().into(), &Secrets::NONE);
    changes.retain(|change| list_missing(&change.old, &change.new).any(Value::is_string));
    let paths = changes
        .iter()
        .map(|change| format!("config.{}", change.path));
    paths.collect()
}
