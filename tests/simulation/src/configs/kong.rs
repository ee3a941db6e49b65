//! A small model of Kong's table of plugin configurations, which all nodes share.
//!
//! A *row* is a configuration with its values. A *place* is a plugin on a route; Kong allows one row
//! in each. The model has four places, so that writers often meet.
//!
//! The plugins' schema changes what it gets: it hashes a pin, sorts a list, scales a value under an
//! old name, and generates a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use kctl_kong_config::compare::{TAG, derived_id};
use kctl_kong_config::exchange::KongSnapshot;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::ScopeRoute;
use kctl_kong_config::sending::Request;
use kctl_kong_config::{ConfigEntry, Scope};
use kctl_protocol::name::PluginName;
use serde_json::{Map, Value, json};

use crate::machine::Machine;
use crate::requests::PLUGINS;

/// A plugin that comes with Kong. Users can configure it whatever they install or remove.
const BUNDLED_PLUGIN: &str = "key-auth";
pub const ROUTES: [&str; 2] = ["cart", "pay"];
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
/// Kong stores a hash of it.
pub const PIN: &str = "config.pin";
/// Kong sorts it.
pub const TIERS: &str = "config.tiers";
/// Kong generates it if it is missing.
pub const SECRET: &str = "config.secret";
/// An old name of [`WINDOW`], in another unit. No row has it.
pub const MINUTES: &str = "config.minutes";
pub const ENABLED: &str = "enabled";
/// It has kctl's tag, or nothing.
pub const TAGS: &str = "tags";
/// The fields that users set.
pub const FIELDS: [&str; 6] = [LIMIT, WINDOW, PIN, TIERS, SECRET, ENABLED];
const CONFIG_FIELDS: [&str; 5] = [LIMIT, WINDOW, PIN, TIERS, SECRET];
const GENERATED_PREFIX: &str = "generated-";
const DEFAULT_WINDOW: u64 = 60;

/// The schema of every plugin and release.
static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let fields = json!([
        {"limit": {"type": "integer"}},
        {"window": {"type": "integer", "default": DEFAULT_WINDOW}},
        {"pin": {"type": "string"}},
        {"tiers": {"type": "array", "elements": {"type": "integer"}}},
        {"secret": {"type": "string", "auto": true, "encrypted": true}},
    ]);
    let deprecation = json!({"replaced_with": [{"path": ["window"]}]});
    let config = json!({"type": "record", "fields": fields,
        "shorthand_fields": [{"minutes": {"type": "integer", "deprecation": deprecation}}]});
    let schema = Schema::parse(&json!({"fields": [{"config": config}]})).unwrap();
    schema.of_plugin(PLUGINS[0])
});

/// What a value means to its writer, whether Kong has stored it or not: the pin behind a hash, a
/// list in any order, and no value for a generated one.
pub fn meaning_of(field: &str, value: &Value) -> Value {
    match (field, value) {
        (PIN, Value::String(pin)) => json!(pin.rsplit('#').next()),
        (SECRET, Value::String(secret)) if secret.starts_with(GENERATED_PREFIX) => Value::Null,
        (TIERS, Value::Array(tiers)) => {
            let mut tiers = tiers.clone();
            tiers.sort_by_key(Value::as_u64);
            tiers.into()
        }
        _ => value.clone(),
    }
}

pub fn convert_minutes(minutes: &Value) -> Value {
    json!(minutes.as_u64().unwrap() * 60)
}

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
            (PIN, Value::Null),
            (TIERS, Value::Null),
            (SECRET, Value::Null),
            (ENABLED, json!(true)),
            (TAGS, json!([TAG])),
        ]);
        Self { place, values }
    }

    /// Stores the `value` that a request has for `field`. `serial` salts the hashes of one plugin.
    pub fn store(&mut self, field: &'static str, value: &Value, serial: u64) {
        let stored = match (field, value) {
            (PIN, Value::String(pin)) if self.place.plugin == PLUGINS[0] => {
                json!(format!("{serial}#{pin}"))
            }
            (PIN, Value::String(pin)) => json!(format!("#{pin}")),
            (TIERS, _) => meaning_of(field, value),
            _ => value.clone(),
        };
        self.values.insert(field, stored);
    }

    /// The row that Kong stores for a request. `row` is the one with its id; a `PATCH` needs it.
    pub fn of_request(request: &Request, row: Option<&Self>, serial: u64) -> Option<Self> {
        let body = Value::Object(request.body().clone());
        let mut row = match request {
            Request::Patch(_) => row?.clone(),
            Request::Put(_) => {
                let route = body["route"]["id"].as_str().unwrap();
                let mut row =
                    Self::with_defaults(Place::find(body["name"].as_str().unwrap(), route));
                row.generate_secret(serial);
                row
            }
        };
        for field in CONFIG_FIELDS {
            if let Some(value) = body["config"].get(name_in_config(field)) {
                row.store(field, value, serial);
            }
        }
        if let Some(minutes) = body["config"].get(name_in_config(MINUTES)) {
            assert_eq!(
                body["config"].get("window"),
                None,
                "Kong rejects both names"
            );
            row.values.insert(WINDOW, convert_minutes(minutes));
        }
        for field in [ENABLED, TAGS] {
            row.values
                .extend(body.get(field).map(|value| (field, value.clone())));
        }
        Some(row)
    }

    pub fn generate_secret(&mut self, serial: u64) {
        self.values
            .insert(SECRET, json!(format!("{GENERATED_PREFIX}{serial}")));
    }

    /// Whether no client's pin matches, because Kong has hashed a hash.
    pub fn has_damaged_pin(&self) -> bool {
        self.values[PIN]
            .as_str()
            .is_some_and(|pin| pin.matches('#').count() > 1)
    }

    pub fn of_entry(entry: &ConfigEntry) -> Self {
        let place = Place::of_scope(&entry.name, &entry.scope);
        let mut row = Self::of_config(place, &entry.config.unpack());
        row.values.insert(ENABLED, json!(entry.enabled));
        row
    }

    fn of_config(place: Place, config: &Map<String, Value>) -> Self {
        let mut row = Self::with_defaults(place);
        for field in CONFIG_FIELDS {
            if let Some(value) = config.get(name_in_config(field)) {
                row.values.insert(field, value.clone());
            }
        }
        if let Some(minutes) = config.get(name_in_config(MINUTES)) {
            row.values.insert(WINDOW, convert_minutes(minutes));
        }
        row
    }

    /// The row as a user's file describes it: without an id, and without defaults.
    pub fn to_entry(&self) -> ConfigEntry {
        let defaults = Self::with_defaults(self.place);
        let mut config = Map::new();
        for field in CONFIG_FIELDS {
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

    /// Compares all fields except kctl's tag, and a secret that `other` leaves to Kong.
    pub fn has_values_of(&self, other: &Self) -> bool {
        FIELDS
            .into_iter()
            .filter(|field| *field != SECRET || !other.values[field].is_null())
            .all(|field| {
                meaning_of(field, &self.values[field]) == meaning_of(field, &other.values[field])
            })
    }

    /// The answer to `GET /plugins/ID`.
    pub fn to_entity(&self, id: &str) -> Value {
        let config = CONFIG_FIELDS
            .map(|field| (name_in_config(field).to_owned(), self.values[field].clone()));
        let mut config = Map::from_iter(config);
        // Kong shows an old name with the value of the new one.
        config.insert("minutes".to_owned(), self.values[WINDOW].clone());
        json!({
            "id": id,
            "name": self.place.plugin,
            "route": {"id": ROUTE_IDS[self.place.route]},
            "service": null,
            "enabled": self.values[ENABLED],
            "protocols": SCHEMA.protocols,
            "tags": self.values[TAGS],
            "config": config,
        })
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}", self.place, json!(self.values))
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
