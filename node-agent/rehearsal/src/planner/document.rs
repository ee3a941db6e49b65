//! Writes the declarative configuration: the chosen routes and consumers, and all that they need.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::compare::named_id;
use kctl_shared::spec::Failure;
use serde_json::{Value, json};

use super::catalog::{Catalog, Config};
use super::lookup::{Lookup, concurrently};
use crate::entities::row;
use crate::entities::{Kind, Query, read_all};
use crate::matching::route::Route;
use crate::plan;

/// The document has no certificates and no workspaces. `ttl` is a duration in the Admin API, but a
/// point in time in a declarative file.
const DROPPED_FIELDS: [&str; 4] = ["client_certificate", "ca_certificates", "ws_id", "ttl"];

#[derive(Default)]
pub struct Contents {
    /// By their ids in the document.
    pub routes: BTreeMap<String, Route>,
    pub consumer_ids: BTreeSet<String>,
    credentials: Vec<(Kind, Value)>,
}

impl Contents {
    pub fn add_credentials(&mut self, credentials: Vec<(Kind, Value)>) {
        for (_, credential) in &credentials {
            self.consumer_ids
                .extend(row::parent(credential, "consumer").map(str::to_owned));
        }
        self.credentials.extend(credentials);
    }

    /// Completes the consumers, and writes the document.
    pub async fn write_document(&mut self, lookup: &Lookup<'_>) -> Result<Value, Failure> {
        let mut tables = Tables::default();
        self.read_consumers(lookup, &mut tables).await?;
        for (kind, credential) in &self.credentials {
            if row::parent(credential, "consumer").is_some_and(|id| self.consumer_ids.contains(id))
            {
                tables.add(*kind, [credential.clone()]);
            }
        }
        for route in self.routes.values() {
            if let Some(id) = row::parent(&route.row, "service") {
                tables.add(Kind::Services, lookup.get(Kind::Services, id).await?);
            }
            tables.add(Kind::Routes, [route.row.clone()]);
            let configs = self.list_configs(lookup.catalog, route);
            tables.add(
                Kind::Plugins,
                configs
                    .into_iter()
                    .filter_map(|config| plugin_row(config, route)),
            );
        }
        tables.add(Kind::Vaults, lookup.catalog.env_vaults.clone());

        let mut document = json!({
            "_format_version": "3.0",
            "_transform": lookup.source.has_plain_passwords(),
        });
        for (kind, rows) in tables.0 {
            document[kind.table()] = rows.into_values().collect();
        }
        Ok(document)
    }

    /// Reads the consumers with their ACLs. It adds the `anonymous` consumers of configurations,
    /// and drops unknown ids.
    async fn read_consumers(
        &mut self,
        lookup: &Lookup<'_>,
        tables: &mut Tables,
    ) -> Result<(), Failure> {
        let mut keys = self.consumer_ids.clone();
        for route in self.routes.values() {
            for config in self.list_configs(lookup.catalog, route) {
                keys.extend(
                    config.parse_settings()["config"]["anonymous"]
                        .as_str()
                        .map(str::to_owned),
                );
            }
        }
        let lookups = keys
            .iter()
            .map(|key| lookup.get(Kind::Consumers, key))
            .collect();
        let consumers = concurrently(lookups).await?;
        self.consumer_ids = consumers
            .iter()
            .flatten()
            .map(|consumer| row::id(consumer).to_owned())
            .collect();
        tables.add(Kind::Consumers, consumers.into_iter().flatten());

        let scans = self
            .consumer_ids
            .iter()
            .map(|id| read_all(lookup.source, Query::AclsOfConsumer(id)))
            .collect();
        tables.add(Kind::Acls, concurrently(scans).await?.concat());
        Ok(())
    }

    pub fn describe_routes(&self, catalog: &Catalog) -> BTreeMap<String, plan::Route> {
        let describe = |route: &Route| plan::Route {
            label: route.label.clone(),
            plugins: self
                .list_configs(catalog, route)
                .iter()
                .map(|config| config.plugin.clone())
                .collect(),
        };
        self.routes
            .iter()
            .map(|(id, route)| (id.clone(), describe(route)))
            .collect()
    }

    /// The configurations that apply to `route`, for everybody or for one of the consumers.
    fn list_configs<'a>(&self, catalog: &'a Catalog, route: &Route) -> Vec<&'a Config> {
        let mut configs = catalog.matching(&route.scope());
        for id in &self.consumer_ids {
            let scope = Scope {
                consumer: Some(id.clone()),
                ..route.scope()
            };
            configs.extend(
                catalog
                    .matching(&scope)
                    .into_iter()
                    .filter(|config| config.scope.consumer.is_some()),
            );
        }
        configs
    }
}

/// `None` for a plugin that the document leaves out.
fn plugin_row(config: &Config, route: &Route) -> Option<Value> {
    config.settings.as_ref()?;
    let mut row = config.parse_settings();
    row["id"] = json!(config.id);
    row["name"] = json!(config.plugin);
    for (kind, id) in config.scope.parts() {
        row[kind.as_str()] = json!(id);
    }
    let is_copy = config
        .scope
        .route
        .as_deref()
        .is_some_and(|id| id != route.id());
    if is_copy {
        row["id"] = json!(named_id("copies", &config.id));
        row["route"] = json!(route.id());
    } else {
        row["instance_name"] = json!(config.instance_name);
    }
    Some(row)
}

/// The document's entities, by kind and id.
#[derive(Default)]
struct Tables(BTreeMap<Kind, BTreeMap<String, Value>>);

impl Tables {
    fn add(&mut self, kind: Kind, rows: impl IntoIterator<Item = Value>) {
        for row in rows {
            self.0
                .entry(kind)
                .or_default()
                .insert(row::id(&row).to_owned(), to_declarative(row));
        }
    }
}

fn to_declarative(mut row: Value) -> Value {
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
