//! Compares a release's schema with the running release and with Konnect's configurations.

use std::collections::BTreeSet;
use std::io;

use kctl_kong_config::fit::fit;
use kctl_kong_config::schema::Schema;
use kctl_lint::{KongTarget, SchemaReading};
use kctl_package::{KnownKong, Package};
use serde_json::{Value, json};

use crate::Configuration;
use crate::order::{ConfigFit, SchemaFieldChanges};

/// A configuration that does not suit a release.
pub(crate) struct Misfit {
    pub fit: ConfigFit,
    /// Names the configuration and its fields, but no values.
    pub line: String,
}

/// Returns an empty text if the release has no schema.lua in UTF-8. A release in Go has none.
pub fn schema_text(package: &Package) -> &str {
    std::str::from_utf8(package.file("schema.lua").unwrap_or_default()).unwrap_or_default()
}

/// Reports no changes if the linter cannot read one of the schemas.
pub(crate) fn compare_fields(
    running: &Package,
    wanted: &Package,
) -> io::Result<SchemaFieldChanges> {
    let (Some(old), Some(new)) = (list_fields(running)?, list_fields(wanted)?) else {
        return Ok(SchemaFieldChanges::None);
    };
    let adds = !new.is_subset(&old);
    let drops = !old.is_subset(&new);
    Ok(match (adds, drops) {
        (false, false) => SchemaFieldChanges::None,
        (true, false) => SchemaFieldChanges::Adds,
        (false, true) => SchemaFieldChanges::Drops,
        (true, true) => SchemaFieldChanges::AddsAndDrops,
    })
}

/// The paths of the fields below `config`; `None` if the schema is unreadable. The other fields are
/// the same for every plugin.
fn list_fields(package: &Package) -> io::Result<Option<BTreeSet<String>>> {
    let Ok(schema) = kctl_lint::inspect(&package.clone().into())?.schema else {
        return Ok(None);
    };
    let paths = schema.fields.into_keys();
    Ok(Some(
        paths.filter(|path| path.starts_with("config.")).collect(),
    ))
}

/// Finds the configurations that `wanted` rejects. One is `Outdated` if both releases accept it
/// once the fields that `wanted` lacks are removed, and otherwise `Rejected`.
///
/// Whatever the linter cannot judge passes here, and is left to the preflight on the nodes.
pub(crate) fn find_misfits(
    configurations: &[Configuration],
    running: Option<&Package>,
    wanted: &Package,
) -> io::Result<Vec<Misfit>> {
    let Some(schema) = read_schema(wanted)? else {
        return Ok(Vec::new());
    };
    let stored: Vec<Value> = configurations.iter().map(to_payload).collect();
    // The same configurations without the fields that `wanted` lacks, which `fit` removes.
    let mut trimmed = stored.clone();
    for entity in &mut trimmed {
        if let Some(Value::Object(config)) = entity.get_mut("config") {
            fit(&schema, config);
        }
    }
    // Each of these has one list of fields for each configuration, in the same order.
    let rejected_now = list_rejected_fields(wanted, &stored)?;
    let rejected_by_wanted = list_rejected_fields(wanted, &trimmed)?;
    let rejected_by_running = list_rejected_fields(running.unwrap_or(wanted), &trimmed)?;

    let mut misfits = Vec::new();
    for (index, fields) in rejected_now.iter().enumerate() {
        if fields.is_empty() {
            continue;
        }
        let suits_both =
            rejected_by_wanted[index].is_empty() && rejected_by_running[index].is_empty();
        misfits.push(Misfit {
            fit: if suits_both {
                ConfigFit::Outdated
            } else {
                ConfigFit::Rejected
            },
            line: format!("{}: {}", configurations[index], fields.join(", ")),
        });
    }
    Ok(misfits)
}

fn newest_kong() -> KnownKong {
    KongTarget::default().into()
}

fn read_schema(package: &Package) -> io::Result<Option<Schema>> {
    match kctl_lint::read_schema(&package.clone().into(), &newest_kong())? {
        SchemaReading::Known(known) => Ok(Schema::parse(&known.schema).ok()),
        SchemaReading::Unknown(_) => Ok(None),
    }
}

/// For each entity, the fields that the release's schema certainly rejects.
fn list_rejected_fields(package: &Package, entities: &[Value]) -> io::Result<Vec<Vec<String>>> {
    let texts: Vec<String> = entities.iter().map(Value::to_string).collect();
    let verdicts = kctl_lint::validate_values(&package.clone().into(), &newest_kong(), &texts)?;
    let mut lists = vec![Vec::new(); entities.len()];
    for (list, verdict) in lists.iter_mut().zip(verdicts) {
        if verdict.is_certain {
            let objections = verdict.objections.into_iter();
            list.extend(objections.map(|objection| objection.path));
        }
    }
    Ok(lists)
}

/// The parts of a configuration that a plugin's schema checks. Null fields are removed, because
/// Konnect's manual says that they do not affect data planes.
fn to_payload(configuration: &Configuration) -> Value {
    let entity = &configuration.entity;
    let mut payload = json!({"config": entity["config"], "protocols": entity["protocols"]});
    remove_nulls(&mut payload);
    payload
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
