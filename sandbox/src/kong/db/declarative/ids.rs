//! Derives the id of an entity that has none in a declarative configuration. As in Kong, the id is
//! a hash of the entity's name, so that every node arrives at the same one.

use serde_json::{Map, Value};
use uuid::Uuid;

/// Kong's UUID namespace, from which it derives one namespace for each kind of entity.
const ROOT_NAMESPACE: Uuid = Uuid::from_u128(0xfd02_801f_0957_4a15_a55a_c8d9_606f_30b5);

/// Derives an entity's id from its name, or returns a random one if it has no name. `parent` is the
/// field and the id of the entity that it is nested in.
pub fn id_of(kind: &str, fields: &Map<String, Value>, parent: Option<(&str, &str)>) -> String {
    let key = match kind {
        "services" | "routes" => text_field(fields, "name").map(str::to_owned),
        "consumers" => text_field(fields, "username").map(str::to_owned),
        "plugins" => plugin_key(fields, parent),
        _ => None,
    };
    let id = key.map_or_else(Uuid::new_v4, |key| {
        let namespace = Uuid::new_v5(&ROOT_NAMESPACE, kind.as_bytes());
        Uuid::new_v5(&namespace, key.as_bytes())
    });
    id.to_string()
}

fn text_field<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    fields.get(name)?.as_str()
}

/// The text from which Kong derives a plugin's id: `plugins:*:NAME:ROUTE:SERVICE:CONSUMER`.
///
/// A reference appears as the file spells it, the parent as its id, and a missing reference as an
/// empty part. A reference that is not a string is left out with its colon.
fn plugin_key(fields: &Map<String, Value>, parent: Option<(&str, &str)>) -> Option<String> {
    let mut parts = vec!["plugins", "*", text_field(fields, "name")?];
    for field in ["route", "service", "consumer"] {
        match (fields.get(field), parent) {
            (Some(Value::String(reference)), _) => parts.push(reference),
            (Some(_), _) => {}
            (None, Some((parent_field, id))) if parent_field == field => parts.push(id),
            (None, _) => parts.push(""),
        }
    }
    Some(parts.join(":"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::id_of;

    #[test]
    fn a_global_plugin_has_the_id_that_kong_gives_it() {
        let fields = json!({"name": "golden", "config": {}});
        let id = id_of("plugins", fields.as_object().unwrap(), None);
        assert_eq!(id, "e136bfa9-c840-5046-ad80-229bc7035e19");
    }
}
