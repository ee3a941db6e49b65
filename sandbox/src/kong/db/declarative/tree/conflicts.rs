//! Finds duplicate entities and dangling references in a declarative configuration, after each
//! entity has passed its schema.
//!
//! A [`DeclarativeEntry`] is one entity with its `path` in the file. For example,
//! `[("services", 0), ("routes", 2)]` is the third route of the first service. `errors` is a JSON
//! tree, with Kong's shape and wording.

use serde_json::{Value, json};

use crate::kong::db::declarative::entry::{DeclarativeEntry, EntityReference};
use crate::kong::db::declarative::error_tree;
use crate::kong::db::name_field;

/// What Kong's messages call an entity's id.
const PRIMARY_KEY: &str = "primary key";

/// The Lua error that Kong throws if an entity with a dangling reference has no name. Kong needs
/// the name as the key of the error.
const UNNAMED_ENTITY_ERROR: &str = "attempt to concatenate local 'k' (a userdata value)";

/// Reports each entity that has the name or the id of an earlier one.
pub fn report_duplicates(entries: &[DeclarativeEntry], errors: &mut Value) {
    let mut earlier_keys = Vec::new();
    for entry in entries {
        // Each key is a field with its value, such as `("username", "alice")`.
        let unique_keys = [entry.name(), Some((PRIMARY_KEY, entry.id()))];
        for (field, value) in unique_keys.into_iter().flatten() {
            let key = (entry.kind, field, value);
            if earlier_keys.contains(&key) {
                report_duplicate(entry, field, value, errors);
                // An entity gets only one such error.
                break;
            }
            earlier_keys.push(key);
        }
    }
}

fn report_duplicate(entry: &DeclarativeEntry, field: &str, value: &str, errors: &mut Value) {
    let kind = entry.kind;
    let error = format!(
        "uniqueness violation: '{kind}' entity with {field} set to '{value}' already declared"
    );
    // Kong reports only the end of the path. A duplicate name appears at `routes[2]`, and a
    // duplicate id at `services[0].routes[2]`.
    let reported_steps = if field == PRIMARY_KEY { 2 } else { 1 };
    let first_step = entry.path.len().saturating_sub(reported_steps);
    error_tree::insert(errors, &entry.path[first_step..], json!(error));
}

/// Reports each reference to an entity that the file does not have. Fails where Kong would throw.
pub fn report_dangling_references(
    entries: &[DeclarativeEntry],
    errors: &mut Value,
) -> Result<(), String> {
    for entry in entries {
        for EntityReference { field, raw, id } in &entry.references {
            // `raw` is the reference as written. It has an `id` if the file has its target.
            if id.is_some() {
                continue;
            }
            let name = name_field(entry.kind).and_then(|field| entry.entity[field].as_str());
            let name = name.ok_or(UNNAMED_ENTITY_ERROR)?;

            let raw = raw.as_str().map_or_else(|| raw.to_string(), str::to_owned);
            let error = format!("invalid reference '{field}: {raw}' (no such entry in '{field}s')");
            match &mut errors[entry.kind][name] {
                Value::Array(list) => list.push(json!(error)),
                other => *other = json!([error]),
            }
        }
    }
    Ok(())
}
