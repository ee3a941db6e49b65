//! Lists the fields in which a plugin's configuration in Kong differs from the wanted one.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::secret::{Secrets, mask};

/// A field with its value in Kong and the wanted one. Values are not masked: see
/// [`FieldChange::masked`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FieldChange {
    /// Like `config.redis.host`; elements of lists have their index, from 0.
    pub path: String,
    pub old: Value,
    pub new: Value,
    /// The value is a secret or contains one.
    #[serde(default)]
    pub secret: bool,
}

impl FieldChange {
    /// The change as people may see it.
    pub fn masked(&self) -> Self {
        let mut change = self.clone();
        if self.secret {
            mask(&mut change.old);
            mask(&mut change.new);
        }
        change
    }
}

/// Compares two entities in their canonical form.
pub(crate) fn diff(old: &Value, new: &Value, secrets: &Secrets) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    collect_changes(&mut Vec::new(), old, new, secrets, &mut changes);
    changes.shrink_to_fit();
    changes
}

/// Appends the differences at and below `path` to `changes`.
fn collect_changes(
    path: &mut Vec<String>,
    old: &Value,
    new: &Value,
    secrets: &Secrets,
    changes: &mut Vec<FieldChange>,
) {
    if old == new {
        return;
    }
    let count_before = changes.len();
    match (old, new) {
        // Null counts as a record without fields. Indexing it, or a missing field, gives null.
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let old_fields = old.as_object().into_iter().flatten();
            let added_fields = new
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(name, _)| old.get(name).is_none());
            for (name, _) in old_fields.chain(added_fields) {
                path.push(name.clone());
                collect_changes(path, &old[name], &new[name], secrets, changes);
                path.pop();
            }
        }
        // Only lists of records are compared element by element.
        (Value::Array(old), Value::Array(new))
            if old.len() == new.len() && old.iter().any(Value::is_object) =>
        {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                path.push(index.to_string());
                collect_changes(path, old, new, secrets, changes);
                path.pop();
            }
        }
        _ => {}
    }

    // If no nested field was reported, report the value as a whole. This covers scalars, other
    // lists, and null against a record without values.
    if changes.len() == count_before {
        changes.push(FieldChange {
            path: path.join("."),
            old: old.clone(),
            new: new.clone(),
            secret: secrets.overlaps_secret(path),
        });
    }
}
