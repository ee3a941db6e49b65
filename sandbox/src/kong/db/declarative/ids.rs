//! The ids that Kong gives to entities without one: the same on every node for the same entity.

use serde_json::{Map, Value};
use uuid::Uuid;

/// The namespace of all kinds.
const ENTITIES: Uuid = Uuid::from_u128(0xfd02_801f_0957_4a15_a55a_c8d9_606f_30b5);

/// The id of an entity as it is written, or a random one if nothing identifies it. `parent` is the field and the id of
/// the entity that it is nested in.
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
        "plugins" => scope(fields, parent),
        _ => None,
    };
    let id = key.map_or_else(Uuid::new_v4, |key| {
        let namespace = Uuid::new_v5(&ENTITIES, kind.as_bytes());
        Uuid::new_v5(&namespace, key.as_bytes())
    });
    id.to_string()
}

/// Name and references of a plugin, as they are spelled. A reference that is no text does not count.
fn scope(fields: &Map<String, Value>, parent: Option<(&str, &str)>) -> Option<String> {
    let mut parts = vec!["plugins", "*", fields.get("name")?.as_str()?];
    for field in ["route", "service", "consumer"] {
        match (fields.get(field), parent) {
            (Some(Value::String(reference)), _) => parts.push(reference),
            (Some(_), _) => {}
            (None, Some((outer, id))) if outer == field => parts.push(id),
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
