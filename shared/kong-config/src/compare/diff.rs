//! The fields in which two entities differ.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::secret::{Secrets, mask};

/// A field with its value in Kong and the wanted one. Values are not masked: see [`FieldChange::masked`].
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
pub(super) fn diff(old: &Value, new: &Value, secrets: &Secrets) -> Vec<FieldChange> {
    let mut found = Vec::new();
    below(&mut Vec::new(), old, new, secrets, &mut found);
    found.shrink_to_fit();
    found
}

fn below(
    path: &mut Vec<String>,
    old: &Value,
    new: &Value,
    secrets: &Secrets,
    found: &mut Vec<FieldChange>,
) {
    if old == new {
        return;
    }
    let before = found.len();
    match (old, new) {
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let [known, wanted] = [old, new].map(|value| value.as_object().into_iter().flatten());
            let added = wanted.filter(|(name, _)| old.get(name).is_none());
            for (name, _) in known.chain(added) {
                path.push(name.clone());
                below(path, &old[name], &new[name], secrets, found);
                path.pop();
            }
        }
        (Value::Array(old), Value::Array(new))
            if old.len() == new.len() && old.iter().any(Value::is_object) =>
        {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                path.push(index.to_string());
                below(path, old, new, secrets, found);
                path.pop();
            }
        }
        _ => {}
    }
    // Scalars, and values that differ although none of their fields does: null and a record without values.
    if found.len() == before {
        found.push(FieldChange {
            path: path.join("."),
            old: old.clone(),
            new: new.clone(),
            secret: secrets.touches(path),
        });
    }
}
