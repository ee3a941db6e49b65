//! A small model of Kong's table of plugin configurations, which all nodes share.
//!
//! A *row* is a configuration with its values. A *place* is a plugin on a route; Kong allows one row
//! in each. The model has four places, so that writers often meet.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use kctl_kong_config::compare::{TAG, derived_id};
use kctl_kong_config::exchange::KongSnapshot;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::ScopeRoute;
use kctl_kong_config::{ConfigEntry, Scope};
use kctl_protocol::name::PluginName;
use serde_json::{Map, Value, json};

use crate::machine::Machine;
use crate::requests::PLUGINS;

/// A plugin that comes with Kong. Users can configure it whatever they install or remove.
const BUNDLED_PLUGIN: &str = "key-auth";
const ROUTES: [&str; 2] = ["cart", "pay"];
const ROUTE_IDS: [&str; 2] = [
    "10000000-0000-4000-8000-000000000001",
    "10000000-0000-4000-8000-000000000002",
];
pub const PLACES: [Place; 4] = [
    Place::new(PLUGINS[0], 0),
    Place::new(PLUGINS[1], 0),
    Place::new(BUNDLED_PLUGIN, 0),
    Place::new(BUNDLED_PLUGIN, 1),
];

// The fields of a row, as a plan names them.
pub const LIMIT: &str = "config.limit";
/// The field with a default.
pub const WINDOW: &str = "config.window";
pub const ENABLED: &str = "enabled";
/// It has kctl's tag, or nothing.
pub const TAGS: &str = "tags";
/// The fields that users set.
pub const FIELDS: [&str; 3] = [LIMIT, WINDOW, ENABLED];
const DEFAULT_WINDOW: u64 = 60;

/// The schema of every plugin and release.
static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let fields = json!([
        {"limit": {"type": "integer"}},
        {"window": {"type": "integer", "default": DEFAULT_WINDOW}},
    ]);
    Schema::parse(&json!({"fields": [{"config": {"type": "record", "fields": fields}}]})).unwrap()
});

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub plugin: &'static str,
    /// An index into [`ROUTES`].
    route: usize,
}

impl Place {
    const fn new(plugin: &'static str, route: usize) -> Self {
        Self { plugin, route }
    }

    /// `route` is a name or an id.
    pub fn find(plugin: &str, route: &str) -> Self {
        let mut places = PLACES.into_iter().filter(|place| place.plugin == plugin);
        places
            .find(|place| ROUTES[place.route] == route || ROUTE_IDS[place.route] == route)
            .unwrap()
    }

    pub fn of_scope(plugin: &str, scope: &Scope) -> Self {
        Self::find(plugin, scope.route.as_ref().unwrap())
    }

    /// The scope as users name it.
    pub fn scope(self) -> Scope {
        scope_of_route(ROUTES[self.route])
    }

    /// The id that both kctl and a Kong without a database give to a new row here.
    pub fn derive_id(self) -> String {
        let scope = scope_of_route(ROUTE_IDS[self.route]);
        derived_id(self.plugin, &scope, |_| false)
    }

    /// `None` for the bundled plugin, whose rows never keep a Kong from starting.
    pub fn custom_plugin(self) -> Option<PluginName> {
        (self.plugin != BUNDLED_PLUGIN).then(|| PluginName::parse(self.plugin).unwrap())
    }
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.plugin, ROUTES[self.route])
    }
}

fn scope_of_route(route: &str) -> Scope {
    Scope {
        route: Some(route.to_owned()),
        ..Scope::default()
    }
}

pub fn has_loaded(machine: &Machine, plugin: &str) -> bool {
    let mut loaded = machine.kong.loaded.keys();
    plugin == BUNDLED_PLUGIN || loaded.any(|name| name.as_str() == plugin)
}

#[derive(Clone, PartialEq)]
pub struct Row {
    pub place: Place,
    /// Has [`TAGS`] and all of [`FIELDS`], because Kong stores the defaults too.
    pub values: BTreeMap<&'static str, Value>,
}

impl Row {
    /// The row that kctl creates if it is given no value.
    pub fn with_defaults(place: Place) -> Self {
        let values = BTreeMap::from([
            (LIMIT, Value::Null),
            (WINDOW, json!(DEFAULT_WINDOW)),
            (ENABLED, json!(true)),
            (TAGS, json!([TAG])),
        ]);
        Self { place, values }
    }

    /// The row that Kong stores for the body of a `PUT`.
    pub fn of_body(body: &Value) -> Self {
        let plugin = body["name"].as_str().unwrap();
        let place = Place::find(plugin, body["route"]["id"].as_str().unwrap());
        let mut row = Self::of_config(place, body["config"].as_object().unwrap());
        row.values.insert(ENABLED, body["enabled"].clone());
        row.values.insert(TAGS, body["tags"].clone());
        row
    }

    pub fn of_entry(entry: &ConfigEntry) -> Self {
        let place = Place::of_scope(&entry.name, &entry.scope);
        let mut row = Self::of_config(place, &entry.config.unpack());
        row.values.insert(ENABLED, json!(entry.enabled));
        row
    }

    fn of_config(place: Place, config: &Map<String, Value>) -> Self {
        let mut row = Self::with_defaults(place);
        for field in [LIMIT, WINDOW] {
            if let Some(value) = config.get(name_in_config(field)) {
                row.values.insert(field, value.clone());
            }
        }
        row
    }

    /// The row as a user's file describes it: without an id, and without defaults.
    pub fn to_entry(&self) -> ConfigEntry {
        let defaults = Self::with_defaults(self.place);
        let mut config = Map::new();
        for field in [LIMIT, WINDOW] {
            if self.values[field] != defaults.values[field] {
                config.insert(name_in_config(field).to_owned(), self.values[field].clone());
            }
        }
        ConfigEntry {
            name: self.place.plugin.to_owned(),
            id: None,
            scope: self.place.scope(),
            instance_name: None,
            config: config.into(),
            enabled: self.values[ENABLED] == true,
            protocols: None,
            tags: Default::default(),
            ordering: None,
            unknown_fields: None,
        }
    }

    pub fn has_tag(&self) -> bool {
        self.values[TAGS] == json!([TAG])
    }

    /// Compares all fields except kctl's tag.
    pub fn has_values_of(&self, other: &Self) -> bool {
        FIELDS
            .into_iter()
            .all(|field| self.values[field] == other.values[field])
    }

    /// The answer to `GET /plugins/ID`.
    pub fn to_entity(&self, id: &str) -> Value {
        json!({
            "id": id,
            "name": self.place.plugin,
            "route": {"id": ROUTE_IDS[self.place.route]},
            "service": null,
            "enabled": self.values[ENABLED],
            "protocols": SCHEMA.protocols,
            "tags": self.values[TAGS],
            "config": {"limit": self.values[LIMIT], "window": self.values[WINDOW]},
        })
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [limit, window, enabled] = FIELDS.map(|field| &self.values[field]);
        let tags = &self.values[TAGS];
        let place = self.place;
        write!(
            f,
            "{place:?}(limit={limit} window={window} enabled={enabled} tags={tags})"
        )
    }
}

pub fn name_in_config(field: &str) -> &str {
    field.strip_prefix("config.").unwrap()
}

#[derive(Debug, Default)]
pub struct Kong {
    /// By id.
    pub rows: BTreeMap<String, Row>,
    /// The last row of each id that was ever deleted. It stands for the copy that a removal saves.
    pub deleted: BTreeMap<String, Row>,
    /// Counts the writes. It stands for the digest of all rows, and orders the laws' events.
    pub version: u64,
}

impl Kong {
    /// The row in this place, with its id.
    pub fn find(&self, place: Place) -> Option<(&String, &Row)> {
        self.rows.iter().find(|(_, row)| row.place == place)
    }

    pub fn list_untagged_ids(&self) -> BTreeSet<String> {
        let untagged = self.rows.iter().filter(|(_, row)| !row.has_tag());
        untagged.map(|(id, _)| id.clone()).collect()
    }

    /// Replaces the whole row, as `PUT` does, or deletes it.
    pub fn write(&mut self, id: &str, row: Option<Row>) {
        self.version += 1;
        match row {
            Some(row) => drop(self.rows.insert(id.to_owned(), row)),
            None => self.deleted.extend(self.rows.remove_entry(id)),
        }
    }

    /// What an agent reads through the Admin API of `machine`.
    pub fn read(&self, machine: &Machine) -> KongSnapshot {
        let mut snapshot = KongSnapshot::default();
        for plugin in PLUGINS.into_iter().chain([BUNDLED_PLUGIN]) {
            if has_loaded(machine, plugin) {
                snapshot.schemas.insert(plugin.to_owned(), SCHEMA.clone());
            }
        }
        for (name, id) in ROUTES.into_iter().zip(ROUTE_IDS) {
            snapshot.objects.routes.push(ScopeRoute {
                id: id.to_owned(),
                name: Some(name.to_owned()),
                service: None,
                protocols: ["http".to_owned()].into(),
            });
        }
        for (id, row) in &self.rows {
            snapshot.add_row(&row.to_entity(id));
        }
        snapshot
    }
}
