//! Resolves the references in a plugin's [`Scope`].
//!
//! A plugin can be limited to a service, a route, a consumer or a consumer group; these are called
//! *objects* here. Users refer to them by name or id, and Kong only by id. [`Index`] translates in
//! both directions.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

/// The prefix of a reference to a consumer by its `custom_id`. Without it, the custom id could be
/// taken for the username of another consumer.
pub const CUSTOM_ID: &str = "custom_id=";

pub fn by_custom_id(custom_id: &str) -> String {
    format!("{CUSTOM_ID}{custom_id}")
}

/// One of the four things that a plugin can be limited to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopeKind {
    Service,
    Route,
    Consumer,
    ConsumerGroup,
}

impl ScopeKind {
    pub const ALL: [Self; 4] = [
        Self::Service,
        Self::Route,
        Self::Consumer,
        Self::ConsumerGroup,
    ];

    /// The name of the field in Kong.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Route => "route",
            Self::Consumer => "consumer",
            Self::ConsumerGroup => "consumer_group",
        }
    }

    /// The name for people.
    pub fn display_name(self) -> &'static str {
        if self == Self::ConsumerGroup {
            "consumer group"
        } else {
            self.as_str()
        }
    }
}

/// What a plugin applies to, each by name (username for consumers) or id. All empty: every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_group: Option<String>,
}

impl Scope {
    pub fn is_global(&self) -> bool {
        *self == Self::default()
    }

    pub fn from_fn(reference_for: impl FnMut(ScopeKind) -> Option<String>) -> Self {
        let [service, route, consumer, consumer_group] = ScopeKind::ALL.map(reference_for);
        Self {
            service,
            route,
            consumer,
            consumer_group,
        }
    }

    pub fn get(&self, part: ScopeKind) -> Option<&str> {
        match part {
            ScopeKind::Service => self.service.as_deref(),
            ScopeKind::Route => self.route.as_deref(),
            ScopeKind::Consumer => self.consumer.as_deref(),
            ScopeKind::ConsumerGroup => self.consumer_group.as_deref(),
        }
    }

    /// The parts that are set.
    pub fn parts(&self) -> impl Iterator<Item = (ScopeKind, &str)> {
        ScopeKind::ALL
            .into_iter()
            .filter_map(|part| Some((part, self.get(part)?)))
    }

    /// For people: `cors for route r-7`, or `global cors`.
    pub fn subject(&self, plugin: &str) -> String {
        if self.is_global() {
            format!("global {plugin}")
        } else {
            format!("{plugin} for {}", self.describe())
        }
    }

    /// For people: `route r-7, consumer ana`, or `global`.
    pub fn describe(&self) -> String {
        let parts: Vec<_> = self
            .parts()
            .map(|(part, text)| format!("{} {text}", part.display_name()))
            .collect();
        if parts.is_empty() {
            "global".to_owned()
        } else {
            parts.join(", ")
        }
    }

    pub fn set(&mut self, part: ScopeKind, value: Option<String>) {
        match part {
            ScopeKind::Service => self.service = value,
            ScopeKind::Route => self.route = value,
            ScopeKind::Consumer => self.consumer = value,
            ScopeKind::ConsumerGroup => self.consumer_group = value,
        }
    }
}

/// A service, consumer or consumer group. Reads the rows of the Admin API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    pub id: String,
    /// The username of a consumer. Kong allows objects without a name.
    #[serde(default, alias = "username")]
    pub name: Option<String>,
    #[serde(default)]
    pub custom_id: Option<String>,
}

/// A route. Reads the rows of the Admin API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub id: String,
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub service: Option<Id>,
    #[serde(default)]
    pub protocols: Box<[String]>,
}

/// A reference as Kong writes it: `{"id": "…"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Id {
    pub id: String,
}

/// What plugins can be limited to in a Kong. Consumers that nothing refers to may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Objects {
    #[serde(default)]
    pub services: Vec<Object>,
    #[serde(default)]
    pub routes: Vec<Route>,
    #[serde(default)]
    pub consumers: Vec<Object>,
    /// Empty for Kong without Enterprise: it has none.
    #[serde(default)]
    pub consumer_groups: Vec<Object>,
}

/// Finds objects by id and name.
#[derive(Debug)]
pub struct Index<'a> {
    parts: BTreeMap<ScopeKind, NameIndex<'a>>,
    /// Consumers, with their custom ids as names.
    custom_ids: NameIndex<'a>,
    routes: HashMap<&'a str, &'a Route>,
    /// By service: the protocols of all its routes.
    protocols: HashMap<&'a str, BTreeSet<&'a str>>,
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

impl<'a> Index<'a> {
    pub fn new(objects: &'a Objects) -> Self {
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
        let mut protocols: HashMap<&str, BTreeSet<&str>> = HashMap::new();
        for route in &objects.routes {
            if let Some(service) = &route.service {
                let of_service = protocols.entry(&service.id).or_default();
                of_service.extend(route.protocols.iter().map(String::as_str));
            }
        }
        Self {
            parts: BTreeMap::from([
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
            protocols,
        }
    }

    /// The id of the object that `text` means: a name or an id; for consumers a username, an id or
    /// a custom id.
    pub fn find(&self, part: ScopeKind, text: &str) -> Result<&'a str, ResolveError> {
        let Some(names) = self.parts.get(&part) else {
            return Err(ResolveError::Unknown);
        };
        // Kong stores ids in lower case and accepts them in any.
        let by_id = names
            .name_by_id
            .get_key_value(text.to_ascii_lowercase().as_str())
            .map(|(id, _)| *id);
        let by_name = names.ids_by_name.get(text).into_iter().flatten().copied();
        let mut matches: BTreeSet<&str> = by_name.chain(by_id).collect();
        if matches.is_empty() && part == ScopeKind::Consumer {
            let custom_id = text.strip_prefix(CUSTOM_ID).unwrap_or(text);
            matches.extend(
                self.custom_ids
                    .ids_by_name
                    .get(custom_id)
                    .into_iter()
                    .flatten(),
            );
        }
        if matches.len() > 1 {
            return Err(ResolveError::Ambiguous(
                matches.into_iter().map(str::to_owned).collect(),
            ));
        }
        matches.pop_first().ok_or(ResolveError::Unknown)
    }

    /// How a user refers to an object: by its name if that means only this object, else by its id.
    pub fn reference(&self, part: ScopeKind, id: &str) -> String {
        if let Some(names) = self.parts.get(&part)
            && let Some(name) = names.name_of(id)
            && self.find(part, name) == Ok(id)
        {
            return name.to_owned();
        }
        id.to_owned()
    }

    /// Replaces each reference by its object's id. One that cannot be resolved stays unchanged.
    pub fn resolve_ids(&self, scope: &Scope) -> Scope {
        Scope::from_fn(|part| {
            scope
                .get(part)
                .map(|text| self.find(part, text).unwrap_or(text).to_owned())
        })
    }

    /// Replaces the ids in a scope by names, where possible. Without a database, ids can differ
    /// from node to node and from load to load.
    pub fn to_portable(&self, scope: &Scope) -> Scope {
        let ids = self.resolve_ids(scope);
        Scope::from_fn(|part| {
            let reference = self.reference(part, ids.get(part)?);
            // For a consumer without a username, `reference` is still its id. Prefer its custom id.
            if part == ScopeKind::Consumer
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
            (None, Some(service)) => self.protocols.get(service.as_str()).cloned(),
            (None, None) => None,
        }
    }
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

    fn name_of(&self, id: &str) -> Option<&'a str> {
        self.name_by_id.get(id).copied().flatten()
    }
}

/// A service, route, consumer or consumer group of a decK file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredObject {
    pub kind: ScopeKind,
    pub name: Option<String>,
    pub id: Option<String>,
    pub custom_id: Option<String>,
}

impl DeclaredObject {
    /// The texts with which a plugin can refer to it, the usual one first.
    pub fn references(&self) -> impl Iterator<Item = String> {
        let prefixed = self.custom_id.as_deref().map(by_custom_id);
        [
            self.name.clone(),
            self.id.clone(),
            prefixed,
            self.custom_id.clone(),
        ]
        .into_iter()
        .flatten()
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

    fn objects() -> Objects {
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
        let index = Index::new(&objects);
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
        let matches = Index::new(&objects).find(ScopeKind::Consumer, BOB_ID);
        assert!(matches!(matches, Err(ResolveError::Ambiguous(ids)) if ids.len() == 2));
    }

    #[test]
    fn the_protocols_are_those_of_the_route_or_of_all_routes_of_the_service() {
        let objects = objects();
        let index = Index::new(&objects);
        let scope = |part, id: &str| {
            let mut scope = Scope::default();
            scope.set(part, Some(id.to_owned()));
            index.protocols(&scope)
        };
        let http = Some(BTreeSet::from(["http", "https"]));
        assert_eq!(scope(ScopeKind::Route, ROUTE_ID), http);
        assert_eq!(scope(ScopeKind::Service, SERVICE_ID), http);
        assert_eq!(scope(ScopeKind::Service, SERVICE_WITHOUT_ROUTES_ID), None);
        assert_eq!(scope(ScopeKind::Consumer, BOB_ID), None);
    }
}
