//! Resolves the selector of a change to the keys under which its requests are counted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use kctl_shared::routes::{
    RouteKey, RouteLabel, RouteScope, RouteSelector, RouteSet, RouteWatches,
};
use kctl_shared::spec::Failure;
use serde_json::Value;

use super::inventory::{Entry, Identity};
use super::{RouteTable, combine};
use crate::entities::{Kind, Query, Source, row};

const STREAM_PROTOCOLS: [&str; 4] = ["tcp", "tls", "udp", "tls_passthrough"];

/// The enabled configurations of the watched plugins.
#[derive(Debug, Default)]
pub struct PluginScopes {
    by_plugin: BTreeMap<String, Vec<Config>>,
    row_count: usize,
}

#[derive(Debug)]
struct Config {
    scope: RouteScope,
    workspace: usize,
    is_http: bool,
    is_stream: bool,
}

impl PluginScopes {
    /// Reads nothing unless a watch names a plugin.
    ///
    /// # Errors
    /// Those of the source.
    pub async fn read(workspaces: &[impl Source], watches: &RouteWatches) -> Result<Self, Failure> {
        let mut scopes = Self::default();
        for plugin in watches
            .values()
            .filter_map(|selector| selector.plugin.clone())
        {
            scopes.by_plugin.insert(plugin, Vec::new());
        }
        if scopes.by_plugin.is_empty() {
            return Ok(scopes);
        }
        for (workspace, source) in workspaces.iter().enumerate() {
            let mut add = |row: Value| {
                scopes.add(&row, workspace);
                ControlFlow::Continue(())
            };
            source.scan(Query::All(Kind::Plugins), &mut add).await?;
        }
        Ok(scopes)
    }

    fn add(&mut self, row: &Value, workspace: usize) {
        self.row_count += 1;
        let plugin = row["name"].as_str().unwrap_or_default();
        if let Some(configs) = self.by_plugin.get_mut(plugin)
            && row["enabled"] != false
        {
            let parent = |field| row::parent(row, field).map(str::to_owned);
            configs.push(Config {
                scope: RouteScope {
                    route: parent("route"),
                    service: parent("service"),
                    is_partial: parent("consumer").is_some() || parent("consumer_group").is_some(),
                },
                workspace,
                is_http: row::has_protocol(row, &row::HTTP_PROTOCOLS),
                // A declarative file may leave the protocols to the plugin's schema.
                is_stream: row["protocols"].is_null() || row::has_protocol(row, &STREAM_PROTOCOLS),
            });
        }
    }

    /// How many rows were read.
    pub fn row_count(&self) -> usize {
        self.row_count
    }

    /// Whether `selector` selects no route, whichever routes Kong has.
    pub fn selects_nothing(&self, selector: &RouteSelector) -> bool {
        selector.scopes.is_empty() && self.list_configs(selector).is_empty()
    }

    fn list_configs(&self, selector: &RouteSelector) -> &[Config] {
        let configs = selector
            .plugin
            .as_ref()
            .and_then(|plugin| self.by_plugin.get(plugin));
        configs.map(Vec::as_slice).unwrap_or_default()
    }
}

/// Which requests of a route a change affects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    #[default]
    Nothing,
    Partial,
    Complete,
}

/// The effects of scopes, by route and service.
#[derive(Debug, Default)]
struct Effects<'a>(BTreeMap<(Option<&'a str>, Option<&'a str>), Effect>);

impl<'a> Effects<'a> {
    fn add(&mut self, scope: &'a RouteScope) {
        let effect = if scope.is_partial {
            Effect::Partial
        } else {
            Effect::Complete
        };
        let place = (scope.route.as_deref(), scope.service.as_deref());
        let strongest = self.0.entry(place).or_default();
        *strongest = effect.max(*strongest);
    }

    fn find(&self, entry: &'a Entry) -> Effect {
        let list_references = |identity: Option<&'a Identity>| {
            [
                None,
                identity.map(|identity| &*identity.id),
                identity.map(Identity::label),
            ]
        };
        let services = list_references(entry.service.as_deref());
        list_references(Some(&entry.identity))
            .into_iter()
            .flat_map(|route| services.map(|service| (route, service)))
            .filter_map(|place| self.0.get(&place).copied())
            .max()
            .unwrap_or_default()
    }
}

/// The routes of one table that a change affects.
#[derive(Debug, Default)]
pub struct Selection {
    set: Arc<RouteSet>,
    /// For each affected route and cohort.
    summaries: BTreeMap<RouteKey, Summary>,
    /// How many of the table's combinations `set` has considered.
    seen_combinations: usize,
    has_stream_routes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Summary {
    /// The position of an affected route.
    first: usize,
    is_certain: bool,
}

impl Selection {
    pub fn new(table: &RouteTable, selector: &RouteSelector, plugins: &PluginScopes) -> Self {
        let mut selection = Self::default();
        for (position, effect) in list_effects(table, selector, plugins)
            .into_iter()
            .enumerate()
        {
            let route = &table.routes[position];
            if effect == Effect::Nothing {
                continue;
            }
            if !route.is_http {
                selection.has_stream_routes = true;
                continue;
            }
            let summary = Summary {
                first: position,
                is_certain: effect == Effect::Complete,
            };
            selection.summaries.insert(route.key, summary);
        }
        Arc::make_mut(&mut selection.set).route_count = selection.summaries.len() as u32;

        for (key, positions) in &table.cohorts {
            let keys: Vec<_> = positions.iter().map(|at| table.routes[*at].key).collect();
            if let Some(summary) = selection.summarize(table, &keys) {
                selection.summaries.insert(*key, summary);
            }
        }
        Arc::make_mut(&mut selection.set).members = selection
            .summaries
            .iter()
            .map(|(key, summary)| (*key, write_label(table, &[*key], *summary)))
            .collect();
        selection
    }

    /// Whether the change affects this route, or a route of this cohort.
    pub fn affects(&self, key: RouteKey) -> bool {
        self.summaries.contains_key(&key)
    }

    /// The change affects routes, but none of them serves HTTP.
    pub fn has_only_stream_routes(&self) -> bool {
        self.has_stream_routes && self.set.route_count == 0
    }

    /// Returns the set, with the combinations that `table` has met by now. The keys in `doubted`
    /// may have requests of no route, so they lose their certainty.
    pub fn update(&mut self, table: &RouteTable, doubted: &BTreeSet<RouteKey>) -> Arc<RouteSet> {
        for keys in table.combinations.iter().skip(self.seen_combinations) {
            if let Some(summary) = self.summarize(table, keys) {
                let label = write_label(table, keys, summary);
                Arc::make_mut(&mut self.set)
                    .members
                    .insert(combine(keys), label);
            }
        }
        self.seen_combinations = table.combinations.len();

        for key in doubted {
            if self
                .set
                .members
                .get(key)
                .is_some_and(|label| label.is_certain)
            {
                let label = Arc::make_mut(&mut self.set).members.entry(*key);
                label.and_modify(|label| label.is_certain = false);
            }
        }
        self.set.clone()
    }

    /// `None` if none of these routes and cohorts is affected.
    fn summarize(&self, table: &RouteTable, keys: &[RouteKey]) -> Option<Summary> {
        // Name the most specific route. A large cohort, or a route for a whole host, is in many
        // combinations, which would all get the same name.
        let (_, named) = keys
            .iter()
            .filter_map(|key| self.summaries.get_key_value(key))
            .min_by_key(|(key, summary)| {
                (
                    table.cohorts.get(key).map(Vec::len),
                    !table.routes[summary.first].has_paths,
                )
            })?;
        let mut summaries = keys.iter().map(|key| self.summaries.get(key));
        Some(Summary {
            first: named.first,
            is_certain: summaries.all(|summary| summary.is_some_and(|summary| summary.is_certain)),
        })
    }
}

/// The effect on each route of the table.
fn list_effects(
    table: &RouteTable,
    selector: &RouteSelector,
    plugins: &PluginScopes,
) -> Vec<Effect> {
    let mut named = Effects::default();
    for scope in &selector.scopes {
        named.add(scope);
    }
    // A configuration applies only in its workspace, and to the subsystems of its protocols.
    let mut http: BTreeMap<usize, Effects> = BTreeMap::new();
    let mut stream: BTreeMap<usize, Effects> = BTreeMap::new();
    for config in plugins.list_configs(selector) {
        if config.is_http {
            http.entry(config.workspace).or_default().add(&config.scope);
        }
        if config.is_stream {
            stream
                .entry(config.workspace)
                .or_default()
                .add(&config.scope);
        }
    }
    let effects = table.routes.iter().map(|route| {
        let subsystem = if route.is_http { &http } else { &stream };
        let configured = subsystem
            .get(&route.workspace)
            .map(|effects| effects.find(route));
        named.find(route).max(configured.unwrap_or_default())
    });
    effects.collect()
}

fn write_label(table: &RouteTable, keys: &[RouteKey], summary: Summary) -> RouteLabel {
    let mut routes: Vec<usize> = keys
        .iter()
        .filter_map(|key| table.find_position(*key))
        .collect();
    // The same large cohort is in thousands of combinations, so it is not copied.
    let mut cohorts: Vec<_> = keys
        .iter()
        .filter_map(|key| table.cohorts.get(key))
        .collect();
    cohorts.sort_by_key(|cohort| cohort.len());
    let largest = cohorts.pop().map(Vec::as_slice).unwrap_or_default();
    routes.extend(cohorts.into_iter().flatten());
    routes.retain(|position| largest.binary_search(position).is_err());
    routes.sort_unstable();
    routes.dedup();

    let first = summary.first;
    let other_count = routes.len() + largest.len() - 1;
    let other = routes
        .iter()
        .chain(largest)
        .find(|position| **position != first);
    let name_of = |position: usize| row::printable(table.routes[position].identity.label());
    let name = match other {
        None => name_of(first),
        Some(other) if other_count == 1 => format!("{} or {}", name_of(first), name_of(*other)),
        Some(_) => format!("{} or {other_count} others", name_of(first)),
    };
    RouteLabel {
        name,
        is_ambiguous: other.is_some(),
        is_certain: summary.is_certain,
    }
}
