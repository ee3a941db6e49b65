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
        "services" | "routes" => fields
            .get("name")
            .and_then(Value::as_str)
            .map(str::to_owned),
        "consumers" => fields
            .get("username")
            .and_then(Value::as_str)
            .map(str::to_owned),
        "plugins" => plugin_key(fields, parent),
        _ => None,
    };
    let id = key.map_or_else(Uuid::new_v4, |key| {
        let namespace = Uuid::new_v5(&ROOT_NAMESPACE, kind.as_bytes());
        Uuid::new_v5(&namespace, key.as_bytes())
    });
    id.to_string()
}

/// The key that identifies a plugin: its name and its references, as the file spells them.
/// References that are not strings are left out.
fn plugin_key(fields: &Map<String, Value>, parent: Option<(&str, &str)>) -> Option<String> {
    let mut parts = vec!["plugins", "*", fields.get("name")?.as_str()?];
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
