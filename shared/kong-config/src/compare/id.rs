//! Derives the ids of new entities with Kong's own formula: UUIDs of version 5, from their names.

use uuid::Uuid;

use crate::scope::Scope;

/// The namespace from which Kong derives ids when a declarative configuration has none.
const KONG_NAMESPACE: Uuid = Uuid::from_u128(0xfd02801f_0957_4a15_a55a_c8d9606f30b5);

/// The id that a Kong without a database gives to a service, route or consumer with this name.
/// `kind` is in the plural.
pub fn named_id(kind: &str, name: &str) -> String {
    Uuid::new_v5(
        &Uuid::new_v5(&KONG_NAMESPACE, kind.as_bytes()),
        name.as_bytes(),
    )
    .to_string()
}

/// The id that a Kong without a database gives to a plugin entity. kctl uses it with a database
/// too, so that an entity has the same id in every Kong.
///
/// `scope` usually has ids, which are hashed as written. `is_taken` tells whether another entity
/// already has an id.
pub fn derived_id(plugin: &str, scope: &Scope, is_taken: impl Fn(&str) -> bool) -> String {
    let namespace = Uuid::new_v5(&KONG_NAMESPACE, b"plugins");
    let route = scope.route.as_deref().unwrap_or_default();
    let service = scope.service.as_deref().unwrap_or_default();
    let consumer = scope.consumer.as_deref().unwrap_or_default();
    let mut key = format!("plugins:*:{plugin}:{route}:{service}:{consumer}");
    // Only Kong Enterprise has consumer groups, so a key without one has no empty part for it.
    if let Some(group) = &scope.consumer_group {
        key = format!("{key}:{group}");
    }
    let mut id = Uuid::new_v5(&namespace, key.as_bytes());
    // An entity keeps its id when a person moves it to another scope. A new entity in the old
    // scope then finds its id taken, so hash again until an id is free.
    while is_taken(&id.to_string()) {
        id = Uuid::new_v5(&namespace, id.as_bytes());
    }
    id.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_those_that_kong_derives() {
        // Recorded from Kong 3.9.1 without a database.
        let id = |plugin, scope: &Scope| derived_id(plugin, scope, |_| false);
        assert_eq!(
            id("golden", &Scope::default()),
            "e136bfa9-c840-5046-ad80-229bc7035e19"
        );
        let object = |number: u8| Some(format!("10000000-0000-4000-8000-00000000000{number}"));
        let mut scope = Scope {
            service: object(1),
            route: object(2),
            ..Scope::default()
        };
        assert_eq!(
            id("rate-limiting", &scope),
            "01035693-2aed-5fcd-a86d-374cc8e41864"
        );
        scope.consumer = object(3);
        assert_eq!(
            id("rate-limiting", &scope),
            "d31f64f8-22d1-5c90-ab11-b281db6d2874"
        );
    }

    #[test]
    fn a_taken_id_is_not_used_again() {
        let first = derived_id("golden", &Scope::default(), |_| false);
        let second = derived_id("golden", &Scope::default(), |id| id == first);
        assert_ne!(first, second);
        assert_eq!(
            second,
            derived_id("golden", &Scope::default(), |id| id == first)
        );
    }
}
