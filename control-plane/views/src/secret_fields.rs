//! Masks secrets in the fields of a changed configuration.

use std::collections::BTreeSet;

use kctl_kong_config::secret::{self, MASK, Secrets, mask_field, mask_field_by_signs, split_path};
use kctl_kong_config::variables::KEYS_SUFFIX;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::proto::v1;
use serde_json::Value;

/// Masks the secrets that no schema or group marks: the `variable_fields`, and values with the signs
/// of a secret.
pub fn mask_unmarked(changes: &mut [v1::ConfigChange], variable_fields: &SecretFields) {
    for change in changes {
        mask_fields(change, variable_fields);
        change.fields.iter_mut().for_each(mask_field_by_signs);
    }
}

/// `fields` has the secret paths of each plugin: those that a user has marked, or whose values come
/// from `DECK_` variables. A path that ends in [`KEYS_SUFFIX`] is a map whose keys are secret too.
pub fn mask_fields(change: &mut v1::ConfigChange, fields: &SecretFields) {
    let Some(paths) = fields.get(&change.plugin) else {
        return;
    };
    let secrets = Secrets::at(paths);
    for field in &mut change.fields {
        if let Some(masked_path) = mask_keys_in_path(&field.path, paths) {
            field.path = masked_path;
            mask_field(field, |_, value| mask_with_keys(value));
        } else if secrets.overlaps_secret(&split_path(&field.path)) {
            mask_field(field, |_, value| secret::mask(value));
        }
    }
}

/// The path to show for a map with secret keys, or for an entry of one. `None` for other paths.
fn mask_keys_in_path(path: &str, secret_paths: &BTreeSet<String>) -> Option<String> {
    let mut maps = secret_paths
        .iter()
        .filter_map(|field| field.strip_suffix(KEYS_SUFFIX));
    maps.find_map(|map| match path.strip_prefix(map)? {
        "" => Some(map.to_owned()),
        rest => rest.starts_with('.').then(|| format!("{map}.{MASK}")),
    })
}

/// Replaces the value as a whole. [`secret::mask`] would keep the keys of a map.
fn mask_with_keys(value: &mut Value) {
    if !value.is_null() {
        *value = MASK.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_from_a_variable_is_masked_in_paths_and_values() {
        let fields = SecretFields::from([("guard".into(), ["config.keys{}".into()].into())]);
        for (path, new, expected) in [
            ("config.keys.t0ken", "1", r#"config.keys.**** "****""#),
            ("config.keys", r#"{"t0ken":1}"#, r#"config.keys "****""#),
            ("config.keys_ttl", "1", "config.keys_ttl 1"),
        ] {
            let mut change = v1::ConfigChange {
                plugin: "guard".into(),
                fields: vec![v1::ConfigFieldChange {
                    path: path.into(),
                    new: new.into(),
                    ..Default::default()
                }],
                ..Default::default()
            };
            mask_fields(&mut change, &fields);
            let field = &change.fields[0];
            assert_eq!(format!("{} {}", field.path, field.new), expected);
        }
    }
}
