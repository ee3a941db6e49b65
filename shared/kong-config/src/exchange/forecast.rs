//! Changes an agent's snapshot of Kong to look as Kong will after a planned change, so that plugin
//! configurations can be checked in advance.
//!
//! The snapshot gets the schemas of the releases that are yet to be installed, and the *objects*
//! (services, routes and consumers) that decK is yet to create.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::KongSnapshot;
use crate::PackedJson;
use crate::canonical::{canonicalize, minimize};
use crate::compare::{Row, named_id};
use crate::fit::{find_losses, fit as remove_unknown_fields};
use crate::schema::{FieldKind, RecordSchema, Schema};
use crate::scope::{
    DeclaredObject, Object, ResolveError, ScopeIndex, ScopeKind, ScopeObjects, ScopeRoute,
};
use crate::secret::Secrets;

/// What will have changed in Kong before a request is applied.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Assumptions {
    /// The schemas of the coming releases, by plugin, as [`Schema::parse`] reads them.
    pub schemas: BTreeMap<String, Value>,
    pub objects: Vec<DeclaredObject>,
}

/// How the assumed Kong differs from the real one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Forecast {
    /// The objects that Kong lacks until decK creates them, such as `route r-7`.
    pub awaited: Vec<String>,
    /// The existing configurations that the coming releases will run with.
    pub inherited: Vec<InheritedConfig>,
}

/// A configuration that is in Kong now, cut down to the schema of a coming release.
/// Secrets are masked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InheritedConfig {
    pub id: String,
    pub plugin: String,
    /// A description of its service, route and consumer, for display.
    pub scope: String,
    pub config: PackedJson,
    /// By path: the values that the release has no fields for, except defaults.
    pub dropped: BTreeMap<String, Value>,
}

impl DeclaredObject {
    /// Appends the object, which a decK file declares, to the snapshot. If the file gives no id,
    /// the object gets a placeholder that is derived from `reference`, such as its name.
    ///
    /// If Kong has that id under another name, decK will rename the object. The old entry stays in
    /// the snapshot, so both names lead to the id.
    fn add_to(&self, objects: &mut ScopeObjects, reference: &str) {
        let id = match &self.id {
            Some(id) => id.to_ascii_lowercase(),
            None => named_id(self.kind.as_str(), reference),
        };
        let name = self.name.clone();
        let list = match self.kind {
            ScopeKind::Service => &mut objects.services,
            ScopeKind::Consumer => &mut objects.consumers,
            ScopeKind::ConsumerGroup => &mut objects.consumer_groups,
            ScopeKind::Route => {
                return objects.routes.push(ScopeRoute {
                    id,
                    name,
                    service: None,
                    protocols: Box::default(),
                });
            }
        };
        list.push(Object {
            id,
            name,
            custom_id: self.custom_id.clone(),
        });
    }
}

impl Assumptions {
    pub fn is_empty(&self) -> bool {
        self.schemas.is_empty() && self.objects.is_empty()
    }

    /// Gives `kong` the assumed objects and schemas. `secret_fields` has, by plugin, the paths that
    /// users have declared secret.
    ///
    /// The returned forecast always masks secrets. `hides_secrets` masks them in `kong` too, for a
    /// user who may not read them. That user supplies the coming schemas, and so could test a guess
    /// by making it the field's default, or reveal a secret by renaming its field to a plain one.
    pub fn apply_to(
        &self,
        kong: &mut KongSnapshot,
        secret_fields: &BTreeMap<String, BTreeSet<String>>,
        hides_secrets: bool,
    ) -> Forecast {
        let awaited = self.add_missing_objects(&mut kong.objects);
        let mut inherited = Vec::new();
        for (plugin, json) in &self.schemas {
            if let Ok(schema) = Schema::parse(json) {
                let mut schema = schema.of_plugin(plugin);
                schema.secrets = secret_fields.get(plugin).cloned().unwrap_or_default();
                inherited.extend(replace_schema(kong, plugin, schema, hides_secrets));
            }
        }
        Forecast { awaited, inherited }
    }

    /// Adds the declared objects that Kong lacks, and returns their descriptions.
    fn add_missing_objects(&self, objects: &mut ScopeObjects) -> Vec<String> {
        if self.objects.is_empty() {
            return Vec::new();
        }
        let index = ScopeIndex::new(objects);
        let mut missing = BTreeMap::new();
        for object in &self.objects {
            if let Some(reference) = object.references().next()
                && index.find(object.kind, &reference) == Err(ResolveError::Unknown)
            {
                missing.insert((object.kind, reference), object);
            }
        }

        let mut awaited = Vec::new();
        for ((kind, reference), object) in missing {
            object.add_to(objects, &reference);
            awaited.push(format!("{} {reference}", kind.display_name()));
        }
        awaited
    }
}

/// Gives the plugin its `coming` schema in the snapshot. Rewrites its configurations (`kong.rows`)
/// without the values for which that schema has no fields, and returns masked copies of them.
fn replace_schema(
    kong: &mut KongSnapshot,
    plugin: &str,
    mut coming: Schema,
    hides_secrets: bool,
) -> Vec<InheritedConfig> {
    let Some(running) = kong.schemas.remove(plugin) else {
        mask_all_values(&mut kong.rows, plugin);
        kong.schemas.insert(plugin.to_owned(), coming);
        return Vec::new();
    };
    // A field that is secret now stays secret, whatever the coming schema says.
    let running_secrets = Secrets::new(Some(&running));
    coming.secrets.extend(running_secrets.paths());
    fill_in_unknown_types(&mut coming.config, &running.config);
    let all_secrets = Secrets::new(Some(&coming));

    let index = ScopeIndex::new(&kong.objects);
    let mut inherited = Vec::new();
    for row in kong.rows.iter_mut().filter(|row| row.plugin == plugin) {
        let mut non_default_values = minimize(&running, &read_config(row));
        if hides_secrets {
            non_default_values = running_secrets.masked_config(non_default_values).unpack();
        }
        let dropped = find_dropped_values(&running, &coming, &non_default_values);

        // Put back the running release's defaults. Kong has stored them, so an upgrade keeps them.
        let mut config = canonicalize(&running, &non_default_values);
        remove_unknown_fields(&coming, &mut config);
        write_config(row, config.clone());

        inherited.push(InheritedConfig {
            id: row.id.clone(),
            plugin: plugin.to_owned(),
            scope: index.to_portable(&row.scope).describe(),
            config: all_secrets.masked_config(config),
            dropped,
        });
    }
    kong.schemas.insert(plugin.to_owned(), coming);
    inherited
}

/// For configurations that remain in Kong from a plugin that it no longer runs. Kong has no schema
/// for them that tells which values are secret.
fn mask_all_values(rows: &mut [Row], plugin: &str) {
    for row in rows.iter_mut().filter(|row| row.plugin == plugin) {
        let config = Secrets::all().masked_config(read_config(row));
        write_config(row, config.unpack());
    }
}

/// By path: the values of `config` that the coming schema has no fields for, except defaults.
/// [`find_losses`] masks the secrets among them.
fn find_dropped_values(
    running: &Schema,
    coming: &Schema,
    config: &Map<String, Value>,
) -> BTreeMap<String, Value> {
    find_losses(running, coming, config)
        .into_iter()
        .filter(|loss| !loss.is_default)
        .map(|loss| (loss.path, loss.value))
        .collect()
}

/// Replaces each field of unknown type (`Any`) in `coming` with that field of `running`, which is
/// the best guess. The coming schema was read without Kong, so it lacks the types of the fields
/// that it imports from Kong's Lua modules.
fn fill_in_unknown_types(coming: &mut RecordSchema, running: &RecordSchema) {
    for (name, field) in &mut coming.fields {
        let Some(known) = running.fields.get(name) else {
            continue;
        };
        match (&mut field.kind, &known.kind) {
            (FieldKind::Record(coming), FieldKind::Record(running)) => {
                fill_in_unknown_types(coming, running)
            }
            (FieldKind::Any, _) => *field = known.clone(),
            _ => {}
        }
    }
}

fn read_config(row: &Row) -> Map<String, Value> {
    match row.fields.unpack().remove("config") {
        Some(Value::Object(config)) => config,
        _ => Map::new(),
    }
}

fn write_config(row: &mut Row, config: Map<String, Value>) {
    let mut fields = row.fields.unpack();
    fields.insert("config".to_owned(), config.into());
    row.fields = fields.into();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn schema(fields: Value) -> Value {
        json!({"fields": [{"config": {"type": "record", "fields": fields}}]})
    }

    /// Assumes `coming` for a Kong that has one configuration with a secret.
    fn forecast(coming: Value, hides_secrets: bool) -> (KongSnapshot, InheritedConfig) {
        let running = schema(json!([
            {"token": {"type": "string", "referenceable": true}},
            {"limit": {"type": "integer", "default": 5}},
            {"burst": {"type": "integer", "default": 1}},
        ]));
        let mut kong = KongSnapshot::default();
        kong.schemas
            .insert("p".into(), Schema::parse(&running).unwrap());
        let config = json!({"token": "hunter2", "limit": 9, "burst": 1});
        kong.add_row(&json!({"id": "1", "name": "p", "config": config}));
        let assumptions = Assumptions {
            schemas: [("p".to_owned(), schema(coming))].into(),
            objects: Vec::new(),
        };
        let mut forecast = assumptions.apply_to(&mut kong, &BTreeMap::new(), hides_secrets);
        (kong, forecast.inherited.remove(0))
    }

    #[test]
    fn dropped_values_are_listed_without_defaults_and_secrets() {
        let (_, inherited) = forecast(json!([]), false);
        assert_eq!(
            json!(inherited.dropped),
            json!({"config.limit": 9, "config.token": "****"})
        );
    }

    #[test]
    fn a_callers_schema_cannot_unmark_a_secret() {
        let (kong, inherited) = forecast(json!([{"token": {"type": "string"}}]), false);
        assert_eq!(inherited.config.to_value(), json!({"token": "****"}));
        assert!(kong.schemas["p"].secrets.contains("config.token"));
    }

    #[test]
    fn a_blind_comparison_never_sees_the_secret() {
        let (kong, _) = forecast(
            json!([{"token": {"type": "string", "default": "hunter2"}}]),
            true,
        );
        assert_eq!(read_config(&kong.rows[0])["token"], "****");
    }
}
