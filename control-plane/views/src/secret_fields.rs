//! Masks secrets in two places: in the fields of a changed configuration, and in stored errors
//! from older agents, which did not mask Kong's words.

use std::collections::BTreeSet;

use kctl_kong_config::secret::{self, MASK, Masker, Secrets, mask_field, split_path};
use kctl_kong_config::variables::KEYS_SUFFIX;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::proto::v1;
use serde_json::Value;

/// Where the words of Kong or of a plugin begin. Older agents did not mark them otherwise.
const QUOTE_MARKS: [&str; 3] = ["Kong said: ", ".lua:", "panic: "];

/// Masks each message from where it begins to quote Kong or a plugin.
pub fn mask_stored<'m>(
    masker: Option<&Masker>,
    messages: impl IntoIterator<Item = &'m mut String>,
) {
    let Some(masker) = masker else { return };
    for message in messages {
        let marks = QUOTE_MARKS.iter().filter_map(|mark| message.find(mark));
        if let Some(mark) = marks.min() {
            // Begin with the whole word. The masker then recognizes `FILE.lua:LINE`, and keeps it.
            let start = message[..mark].rfind(' ').unwrap_or(0);
            // It masks known secrets, and all configured values of the plugins that are named.
            let is_about = |plugin: &str| message.contains(plugin);
            let masked = masker.mask(&message[start..].into(), is_about);
            message.replace_range(start.., &masked);
        }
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

    #[test]
    fn a_stored_error_loses_the_values_that_it_quotes_and_keeps_the_words_before() {
        let mut masker = Masker::default();
        let entity =
            serde_json::json!({"name": "gate", "config": {"tenant": "shop", "dsn": "db://a:b@c"}});
        masker.add_entity(&entity, &Secrets::NONE);

        let mut messages = [
            "route shop: gate/handler.lua:7: no db://a:b@c for shop",
            "gate denies all requests of route shop",
        ]
        .map(str::to_owned);
        mask_stored(Some(&masker), &mut messages);
        assert_eq!(
            messages[0],
            "route shop: gate/handler.lua:7: no **** for ****"
        );
        assert_eq!(messages[1], "gate denies all requests of route shop");
    }
}
