//! Masks the fields of a change that are declared secret, or come from `DECK_` variables.

use std::collections::BTreeSet;

use kctl_kong_config::secret::{self, MASK, Secrets, split_path};
use kctl_kong_config::variables::KEYS_SUFFIX;
use kctl_shared::configs::SecretFields;
use kctl_shared::proto::v1;
use serde_json::Value;

pub fn mask_fields(change: &mut v1::ConfigChange, fields: &SecretFields) {
    let Some(paths) = fields.get(&change.plugin) else {
        return;
    };
    let secrets = Secrets::at(paths);
    for field in &mut change.fields {
        if let Some(masked_path) = mask_keys_in_path(&field.path, paths) {
            field.path = masked_path;
            field.old = mask_json(&field.old, mask_with_keys);
            field.new = mask_json(&field.new, mask_with_keys);
        } else if secrets.overlaps_secret(&split_path(&field.path)) {
            field.old = mask_json(&field.old, secret::mask);
            field.new = mask_json(&field.new, secret::mask);
        }
    }
}

/// `None` unless `path` leads to or into a field with secret keys.
fn mask_keys_in_path(path: &str, recorded: &BTreeSet<String>) -> Option<String> {
    let mut maps = recorded
        .iter()
        .filter_map(|field| field.strip_suffix(KEYS_SUFFIX));
    maps.find_map(|map| match path.strip_prefix(map)? {
        "" => Some(map.to_owned()),
        rest => rest.starts_with('.').then(|| format!("{map}.{MASK}")),
    })
}

fn mask_with_keys(value: &mut Value) {
    if !value.is_null() {
        *value = MASK.into();
    }
}

fn mask_json(json: &str, mask: fn(&mut Value)) -> String {
    let mut value: Value = serde_json::from_str(json).unwrap_or_default();
    mask(&mut value);
    value.to_string()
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
