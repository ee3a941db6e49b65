//! Writes the document: the declarative configuration that the Kongs of a rehearsal load. It has
//! the chosen routes and consumers, and all that they need. Each side of the change, the former and
//! the new, gets its own. A row is one entity as JSON, and the catalog lists the plugins'
//! configurations on both sides.
//!
//! A route can be in it twice: unchanged for the user's probes, and as a copy with another id,
//! which only generated requests match. The copy needs the route's plugins too.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::compare::named_id;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, Query, read_all, row};
use kctl_router::matching::route::MatchableRoute;
use serde_json::{Value, json};

use super::catalog::{ConfigCatalog, GatewaySide, RehearsedConfig};
use super::credentials::Credential;
use super::login::Inventions;
use super::lookup::{Lookup, concurrently};
use super::{bundled, substitutes};
use crate::plan;

/// The document has no certificates and no workspaces. `ttl` is a duration in the Admin API, but a
/// point in time in a declarative file.
const DROPPED_FIELDS: [&str; 4] = ["client_certificate", "ca_certificates", "ws_id", "ttl"];
/// Kong has the tables of credentials and ACL groups only if it loads these plugins.
const CREDENTIAL_PLUGINS: [&str; 5] = ["acl", "basic-auth", "hmac-auth", "jwt", "key-auth"];
/// The ends of the names of fields that hold the id or the username of a consumer.
const CONSUMER_FIELDS: [&str; 5] = [
    "anonymous",
    "consumer",
    "consumer_id",
    "consumer_name",
    "consumer_username",
];
/// Limits the consumers that configurations name. Each costs a lookup. Also, each request lists the
/// absent ones in a header, so that the rehearsal's Kong can record a plugin that looks for one.
const MAX_NAMED_CONSUMERS: usize = 50;
const MAX_NAME_BYTES: usize = 100;

/// The entities that the planner has chosen for the document.
#[derive(Default)]
pub struct Contents {
    /// By their ids in the document.
    pub routes: BTreeMap<String, MatchableRoute>,
    pub consumer_ids: BTreeSet<String>,
    /// The ids and usernames that configurations name, and that Kong lacks.
    pub absent_consumers: BTreeSet<String>,
    /// Invented consumers and credentials, which take requests past Kong's authentication.
    pub inventions: Inventions,
    credentials: Vec<Credential>,
}

impl Contents {
    pub fn add_route(&mut self, route: MatchableRoute) {
        self.routes.insert(route.id().to_owned(), route);
    }

    /// Adds the credentials and their consumers.
    pub fn add_credentials(&mut self, credentials: Vec<Credential>) {
        let owners = credentials.iter().filter_map(Credential::consumer_id);
        self.consumer_ids.extend(owners.map(str::to_owned));
        self.credentials.extend(credentials);
    }

    /// Writes the documents of the former and the new side, which differ only in their plugins.
    /// Afterwards, `consumer_ids` has exactly their real consumers.
    pub async fn write_documents(&mut self, lookup: &Lookup<'_>) -> Result<[Value; 2], Failure> {
        let consumers = self.read_consumers(lookup).await?;
        self.consumer_ids = consumers.iter().map(row::id).map(str::to_owned).collect();

        let mut tables = Tables::default();
        tables.add(EntityKind::Consumers, consumers);
        tables.add(EntityKind::Acls, self.read_acls(lookup).await?);
        self.write_credentials(&mut tables);
        self.write_inventions(&mut tables);
        for route in self.routes.values() {
            if let Some(id) = row::parent(&route.row, "service") {
                let service = lookup.get(EntityKind::Services, id).await?;
                tables.add(EntityKind::Services, service);
            }
            tables.add(EntityKind::Routes, [route.row.clone()]);
        }
        tables.add(EntityKind::Vaults, lookup.catalog.env_vaults.clone());
        Ok(GatewaySide::BOTH.map(|side| self.complete_document(lookup, tables.clone(), side)))
    }

    fn complete_document(
        &self,
        lookup: &Lookup<'_>,
        mut tables: Tables,
        side: GatewaySide,
    ) -> Value {
        for route in self.routes.values() {
            let plugins = self.write_plugins(lookup, route, side);
            tables.add(EntityKind::Plugins, plugins);
        }
        let mut document = json!({
            "_format_version": "3.0",
            // Tells Kong to hash the passwords, which must not happen twice.
            "_transform": lookup.source.has_plain_passwords(),
        });
        for (table, rows) in tables.rows {
            document[table] = rows.into_values().collect();
        }
        document
    }

    /// Reads the chosen consumers and those that configurations name, and notes the absent ones.
    async fn read_consumers(&mut self, lookup: &Lookup<'_>) -> Result<Vec<Value>, Failure> {
        let mut named = BTreeSet::new();
        for route in self.routes.values() {
            for config in self.list_configs(lookup.catalog, route) {
                named.extend(list_named_consumers(&config.parse_fields()));
            }
        }
        let mut ids_or_names = self.consumer_ids.clone();
        ids_or_names.extend(named.into_iter().take(MAX_NAMED_CONSUMERS));
        let lookups = ids_or_names
            .iter()
            .map(|key| lookup.get(EntityKind::Consumers, key))
            .collect();
        let mut consumers = Vec::new();
        for (key, consumer) in ids_or_names.iter().zip(concurrently(lookups).await?) {
            if consumer.is_none() {
                self.absent_consumers.insert(key.clone());
            }
            consumers.extend(consumer);
        }
        Ok(consumers)
    }

    async fn read_acls(&self, lookup: &Lookup<'_>) -> Result<Vec<Value>, Failure> {
        let scans = self
            .consumer_ids
            .iter()
            .map(|id| read_all(lookup.source, Query::AclsOfConsumer(id)))
            .collect();
        Ok(concurrently(scans).await?.concat())
    }

    /// Skips a credential whose consumer is missing, because Kong would reject the document.
    fn write_credentials(&self, tables: &mut Tables) {
        for credential in &self.credentials {
            let owner = credential.consumer_id();
            if owner.is_some_and(|id| self.consumer_ids.contains(id)) {
                tables.add(credential.kind, [credential.row.clone()]);
            }
        }
    }

    fn write_inventions(&self, tables: &mut Tables) {
        tables.add(EntityKind::Consumers, self.inventions.consumers.clone());
        for invented in &self.inventions.rows {
            // The real consumer of a configuration may have been deleted meanwhile.
            if tables.contains(EntityKind::Consumers, &invented.consumer_id) {
                tables.insert(invented.table, invented.row.clone());
            }
        }
    }

    fn write_plugins(
        &self,
        lookup: &Lookup<'_>,
        route: &MatchableRoute,
        side: GatewaySide,
    ) -> Vec<Value> {
        let catalog = lookup.catalog;
        let mut rows = Vec::new();
        for config in self.list_configs(catalog, route) {
            // A rehearsal leaves some plugins out, such as loggers. An added or deleted
            // configuration exists on only one side.
            if config.is_left_out() || !config.role.is_on(side) {
                continue;
            }
            let mut row = write_plugin(config, route);
            // Unless Kong transforms the whole document, the observer does so for these fields.
            if !lookup.source.has_plain_passwords() {
                let fields = config.new_fields.iter();
                row["tags"] = fields.filter(|name| is_tag(name)).cloned().collect();
            }
            // Drop the demands of an authentication plugin that invented credentials cannot meet.
            self.inventions.relax(&config.id, &mut row);
            // Lift the rate limits of bundled plugins, and set fixed secrets. Skip an upgraded
            // plugin: it may be a fork with a bundled plugin's name, but another schema.
            if !catalog.is_upgraded(&config.plugin) {
                substitutes::substitute(&config.plugin, &mut row);
            }
            rows.push(row);
        }
        rows
    }

    /// Lists the name and the plugins of each route, by its id in the document.
    pub fn describe_routes(&self, catalog: &ConfigCatalog) -> BTreeMap<String, plan::PlannedRoute> {
        self.routes
            .iter()
            .map(|(id, route)| (id.clone(), self.describe_route(catalog, route)))
            .collect()
    }

    fn describe_route(
        &self,
        catalog: &ConfigCatalog,
        route: &MatchableRoute,
    ) -> plan::PlannedRoute {
        let configs = self.list_configs(catalog, route);
        // The plugins that the rehearsal omits, but whose results other plugins might read.
        let left_out = configs
            .iter()
            .filter(|config| config.is_left_out())
            .map(|config| config.plugin.as_str())
            .filter(|plugin| bundled::has_readable_results(plugin))
            .map(|plugin| (plugin.to_owned(), bundled::find_priority(plugin)))
            .collect();
        let [former, new] = GatewaySide::BOTH.map(|side| {
            let present = configs.iter().filter(|config| config.role.is_on(side));
            BTreeSet::from_iter(present.map(|config| config.plugin.clone()))
        });
        plan::PlannedRoute {
            label: route.label.clone(),
            plugins: former.union(&new).cloned().collect(),
            added: new.difference(&former).cloned().collect(),
            asked: configs
                .iter()
                .filter_map(|config| Some((config.plugin.clone(), *catalog.asked.get(&config.id)?)))
                .collect(),
            left_out,
            has_lost_captures: route.has_lost_captures,
        }
    }

    /// The configurations that apply to `route`, for everybody or for one of the consumers.
    fn list_configs<'a>(
        &self,
        catalog: &'a ConfigCatalog,
        route: &MatchableRoute,
    ) -> Vec<&'a RehearsedConfig> {
        let mut configs = catalog.matching(&route.scope());
        for id in &self.consumer_ids {
            let scope = Scope {
                consumer: Some(id.clone()),
                ..route.scope()
            };
            // Those for everybody match this scope too, but are in the list already.
            let matching = catalog.matching(&scope).into_iter();
            configs.extend(matching.filter(|config| config.scope.consumer.is_some()));
        }
        configs
    }
}

/// The ids and usernames of consumers in a configuration's `fields`, as single values or in lists.
fn list_named_consumers(fields: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for (field, value) in row::sort_fields(fields) {
        let singular = field.trim_suffix('s');
        if CONSUMER_FIELDS
            .iter()
            .any(|end| field.ends_with(end) || singular.ends_with(end))
        {
            names.extend(value.as_str().into_iter().chain(row::texts(value)));
        }
    }
    names.retain(|name| {
        (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
    });
    names.into_iter().map(str::to_owned).collect()
}

/// Writes the row of a configuration that applies to `route`.
fn write_plugin(config: &RehearsedConfig, route: &MatchableRoute) -> Value {
    let mut row = config.parse_settings();
    // `partials` links to shared settings that the catalog could not merge into this row. Kong
    // would reject such a link, so drop it. The report names it.
    row::remove_fields(&mut row, &["partials"]);
    row["id"] = json!(config.id);
    row["name"] = json!(config.plugin);
    for (kind, id) in config.scope.parts() {
        row[kind.as_str()] = json!(id);
    }
    let is_route_a_copy = route.id() != route.real_id;
    if is_route_a_copy && config.scope.route.is_some() {
        // The original route keeps the configuration's id and name, which must be unique.
        row["id"] = json!(id_of_copy(&config.id));
        row["route"] = json!(route.id());
    } else {
        row["instance_name"] = json!(config.instance_name);
    }
    row
}

fn is_tag(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The id that a route's configuration has on the copy of that route.
pub fn id_of_copy(config_id: &str) -> String {
    named_id("copies", config_id)
}

/// Gives the new side of an upgrade other values. `configs` has them by the id of their entity.
pub fn rewrite_configs(plan: &mut plan::RehearsalPlan, configs: &BTreeMap<String, Value>) {
    if configs.is_empty() {
        return;
    }
    let copies = BTreeMap::from_iter(configs.iter().map(|(id, config)| (id_of_copy(id), config)));
    let mut new_document = plan.document.clone();
    let plugins = new_document
        .get_mut("plugins")
        .and_then(Value::as_array_mut);
    for plugin in plugins.into_iter().flatten() {
        let id = row::id(plugin);
        if let Some(config) = configs.get(id).or(copies.get(id).copied()) {
            plugin["config"] = config.as_object().cloned().unwrap_or_default().into();
        }
    }
    plan.subject = plan::RehearsalSubject::ReleasesAndValues(new_document);
}

/// The document's entities, by table and id.
#[derive(Clone, Default)]
struct Tables {
    rows: BTreeMap<&'static str, BTreeMap<String, Value>>,
}

impl Tables {
    fn add(&mut self, kind: EntityKind, rows: impl IntoIterator<Item = Value>) {
        for row in rows {
            self.insert(kind.table(), row);
        }
    }

    fn insert(&mut self, table: &'static str, row: Value) {
        let rows = self.rows.entry(table).or_default();
        rows.insert(row::id(&row).to_owned(), to_declarative(row));
    }

    fn contains(&self, kind: EntityKind, id: &str) -> bool {
        self.rows
            .get(kind.table())
            .is_some_and(|rows| rows.contains_key(id))
    }
}

/// The plugins that Kong must load for `document`.
pub fn list_needed_plugins(document: &Value) -> BTreeSet<&str> {
    let configs = row::list_rows(document, "plugins").iter();
    let mut plugins = BTreeSet::from_iter(configs.filter_map(|config| config["name"].as_str()));
    // A plugin may look a consumer up in any of these tables, even in an empty one.
    if !row::list_rows(document, "consumers").is_empty() {
        plugins.extend(CREDENTIAL_PLUGINS);
    }
    if !row::list_rows(document, "oauth2_credentials").is_empty() {
        plugins.insert("oauth2");
    }
    plugins
}

/// Turns a row of the Admin API into one of a declarative file: foreign keys are plain ids, and
/// empty fields are absent.
pub fn to_declarative(mut row: Value) -> Value {
    row::remove_fields(&mut row, &DROPPED_FIELDS);
    for field in ["service", "consumer"] {
        if let Some(id) = row::parent(&row, field) {
            row[field] = json!(id);
        }
    }
    // The nulls inside `config` stay, or else Kong would put defaults in their place.
    if let Some(fields) = row.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && *value != json!([]) && *value != json!({}));
    }
    row
}
