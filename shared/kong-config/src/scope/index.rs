//! Translates between the references that users write and the ids that Kong uses.
//!
//! An *object* is a service, route, consumer or consumer group. Users refer to it by its name or
//! id, and to a consumer also by `custom_id=VALUE`. A [`Scope`] has at most one reference for each
//! kind of object.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{CUSTOM_ID, Object, Scope, ScopeKind, ScopeObjects, ScopeRoute, by_custom_id};

/// Finds objects by id and name.
#[derive(Debug)]
pub struct ScopeIndex<'a> {
    /// Has every kind.
    names_by_kind: BTreeMap<ScopeKind, NameIndex<'a>>,
    /// Consumers, with their custom ids as names.
    custom_ids: NameIndex<'a>,
    routes: HashMap<&'a str, &'a ScopeRoute>,
    /// The protocols of all routes of each service.
    protocols_by_service: HashMap<&'a str, BTreeSet<&'a str>>,
}

#[derive(Debug, Default)]
struct NameIndex<'a> {
    /// Has every object, also those without a name.
    name_by_id: HashMap<&'a str, Option<&'a str>>,
    ids_by_name: HashMap<&'a str, Vec<&'a str>>,
}

/// Why a reference does not mean exactly one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResolveError {
    Unknown,
    /// The ids of all objects with this name or id.
    Ambiguous(Vec<String>),
}

impl<'a> ScopeIndex<'a> {
    pub fn new(objects: &'a ScopeObjects) -> Self {
        let names = |list: &'a [Object]| {
            NameIndex::new(
                list.iter()
                    .map(|object| (object.id.as_str(), object.name.as_deref())),
            )
        };
        let routes = objects
            .routes
            .iter()
            .map(|route| (route.id.as_str(), route.name.as_deref()));
        Self {
            names_by_kind: BTreeMap::from([
                (ScopeKind::Service, names(&objects.services)),
                (ScopeKind::Route, NameIndex::new(routes)),
                (ScopeKind::Consumer, names(&objects.consumers)),
                (ScopeKind::ConsumerGroup, names(&objects.consumer_groups)),
            ]),
            custom_ids: NameIndex::new(
                objects
                    .consumers
                    .iter()
                    .map(|consumer| (consumer.id.as_str(), consumer.custom_id.as_deref())),
            ),
            routes: objects
                .routes
                .iter()
                .map(|route| (route.id.as_str(), route))
                .collect(),
            protocols_by_service: collect_protocols_by_service(&objects.routes),
        }
    }

    /// The id of the object that `text` means: a name or an id; for consumers a username, an id or
    /// a custom id.
    pub fn find(&self, kind: ScopeKind, text: &str) -> Result<&'a str, ResolveError> {
        let names = &self.names_by_kind[&kind];
        let mut matches: BTreeSet<&str> = names.ids_of(text).iter().copied().collect();
        matches.extend(names.find_id(text));
        if matches.is_empty() && kind == ScopeKind::Consumer {
            let custom_id = text.trim_prefix(CUSTOM_ID);
            matches.extend(self.custom_ids.ids_of(custom_id));
        }
        if matches.len() > 1 {
            return Err(ResolveError::Ambiguous(
                matches.into_iter().map(str::to_owned).collect(),
            ));
        }
        matches.pop_first().ok_or(ResolveError::Unknown)
    }

    /// How a user refers to an object: by its name if that means only this object, else by its id.
    pub fn reference(&self, kind: ScopeKind, id: &str) -> String {
        if let Some(name) = self.names_by_kind[&kind].name_of(id)
            && self.find(kind, name) == Ok(id)
        {
            return name.to_owned();
        }
        id.to_owned()
    }

    /// Replaces each reference by its object's id. One that cannot be resolved stays unchanged.
    pub fn resolve_ids(&self, scope: &Scope) -> Scope {
        Scope::from_fn(|kind| {
            scope
                .get(kind)
                .map(|text| self.find(kind, text).unwrap_or(text).to_owned())
        })
    }

    /// Replaces the ids in a scope by names, where possible. Without a database, ids can differ
    /// from node to node and from load to load.
    pub fn to_portable(&self, scope: &Scope) -> Scope {
        let ids = self.resolve_ids(scope);
        Scope::from_fn(|kind| {
            let reference = self.reference(kind, ids.get(kind)?);
            // For a consumer without a username, `reference` is still its id. Prefer its custom id.
            if kind == ScopeKind::Consumer
                && let Some(custom_id) = self.custom_ids.name_of(&reference)
            {
                return Some(by_custom_id(custom_id));
            }
            Some(reference)
        })
    }

    /// The protocols that reach a plugin with this scope, `None` if any does. Kong looks at the
    /// route, else at all routes of the service; a service without routes restricts nothing.
    pub fn protocols(&self, ids: &Scope) -> Option<BTreeSet<&'a str>> {
        match (&ids.route, &ids.service) {
            (Some(route), _) => {
                let route = self.routes.get(route.as_str())?;
                Some(route.protocols.iter().map(String::as_str).collect())
            }
            (None, Some(service)) => self.protocols_by_service.get(service.as_str()).cloned(),
            (None, None) => None,
        }
    }
}

fn collect_protocols_by_service(routes: &[ScopeRoute]) -> HashMap<&str, BTreeSet<&str>> {
    let mut protocols: HashMap<&str, BTreeSet<&str>> = HashMap::new();
    for route in routes {
        if let Some(service) = &route.service {
            let of_service = protocols.entry(&service.id).or_default();
            of_service.extend(route.protocols.iter().map(String::as_str));
        }
    }
    protocols
}

impl<'a> NameIndex<'a> {
    fn new(objects: impl Iterator<Item = (&'a str, Option<&'a str>)>) -> Self {
        let mut index = Self::default();
        for (id, name) in objects {
            index.name_by_id.insert(id, name);
            if let Some(name) = name {
                index.ids_by_name.entry(name).or_default().push(id);
            }
        }
        index
    }

    /// The id as Kong stores it, in lower case. Kong accepts ids in any case.
    fn find_id(&self, text: &str) -> Option<&'a str> {
        self.name_by_id
            .get_key_value(text.to_ascii_lowercase().as_str())
            .map(|(id, _)| *id)
    }

    fn ids_of(&self, name: &str) -> &[&'a str] {
        self.ids_by_name.get(name).map_or(&[], Vec::as_slice)
    }

    fn name_of(&self, id: &str) -> Option<&'a str> {
        self.name_by_id.get(id).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SERVICE_ID: &str = "0ba375e1-915f-4d8a-90fd-c2ccd8bfa1b1";
    const SERVICE_WITHOUT_ROUTES_ID: &str = "5ec26538-a870-4d97-a82e-0e6309075117";
    const ROUTE_ID: &str = "90f2a524-66a2-4ceb-93ea-c05dac1375b1";
    const BOB_ID: &str = "ff881140-69f6-4ad7-b5d5-c200d8cb7f46";

    fn objects() -> ScopeObjects {
        // Rows of Kong 3.9.1, shortened.
        serde_json::from_value(json!({
            "services": [
                {"id": SERVICE_ID, "name": "s1", "port": 80, "tags": null},
                {"id": SERVICE_WITHOUT_ROUTES_ID, "name": null}
            ],
            "routes": [{
                "id": ROUTE_ID, "name": "r1", "protocols": ["http", "https"],
                "service": {"id": SERVICE_ID}
            }],
            "consumers": [
                {"id": BOB_ID, "username": "bob", "custom_id": null},
                {"id": "cd175bd4-4e7c-4a91-8707-cb8901d9463b", "username": BOB_ID}
            ]
        }))
        .unwrap()
    }

    #[test]
    fn a_reference_is_a_name_or_an_id() {
        let objects = objects();
        let index = ScopeIndex::new(&objects);
        assert_eq!(index.find(ScopeKind::Service, "s1"), Ok(SERVICE_ID));
        assert_eq!(
            index.find(ScopeKind::Service, &SERVICE_ID.to_uppercase()),
            Ok(SERVICE_ID)
        );
        assert_eq!(
            index.find(ScopeKind::Route, "s1"),
            Err(ResolveError::Unknown)
        );
        assert_eq!(
            index.find(ScopeKind::ConsumerGroup, "gold"),
            Err(ResolveError::Unknown)
        );
    }

    #[test]
    fn a_name_that_is_the_id_of_another_object_is_ambiguous() {
        let objects = objects();
        let matches = ScopeIndex::new(&objects).find(ScopeKind::Consumer, BOB_ID);
        assert!(matches!(matches, Err(ResolveError::Ambiguous(ids)) if ids.len() == 2));
    }

    #[test]
    fn the_protocols_are_those_of_the_route_or_of_all_routes_of_the_service() {
        let objects = objects();
        let index = ScopeIndex::new(&objects);
        let scope = |kind, id: &str| {
            let mut scope = Scope::default();
            scope.set(kind, Some(id.to_owned()));
            index.protocols(&scope)
        };
        let http = Some(BTreeSet::from(["http", "https"]));
        assert_eq!(scope(ScopeKind::Route, ROUTE_ID), http);
        assert_eq!(scope(ScopeKind::Service, SERVICE_ID), http);
        assert_eq!(scope(ScopeKind::Service, SERVICE_WITHOUT_ROUTES_ID), None);
        assert_eq!(scope(ScopeKind::Consumer, BOB_ID), None);
    }
}
