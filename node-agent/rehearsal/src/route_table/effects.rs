//! Decides which requests of a route a change affects.
//!
//! A *scope* says where a plugin configuration applies: on a route, on a service or everywhere, and
//! perhaps only for some consumers. The *selector* of a change lists scopes, or names a plugin and
//! so means the scopes of all its configurations. A *watch* is the selector of a running change.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use kctl_shared::routes::{RouteScope, RouteSelector, RouteWatches};
use kctl_shared::spec::Failure;
use serde_json::Value;

use super::inventory::{Entry, Identity};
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
            && row::is_enabled(row)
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

/// Which requests of a route a change affects. Stronger effects sort later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    #[default]
    NoRequests,
    SomeConsumers,
    AllRequests,
}

/// The scopes of one selector, ready to be looked up by route.
#[derive(Default)]
pub(super) struct Effects<'a> {
    /// The scopes that the selector lists. They apply in every workspace.
    listed: ScopeIndex<'a>,
    /// The scopes of the plugin's configurations for HTTP, by workspace.
    http: BTreeMap<usize, ScopeIndex<'a>>,
    /// The same for TCP and UDP.
    stream: BTreeMap<usize, ScopeIndex<'a>>,
}

impl<'a> Effects<'a> {
    pub fn new(selector: &'a RouteSelector, plugins: &'a PluginScopes) -> Self {
        let mut effects = Self::default();
        for scope in &selector.scopes {
            effects.listed.add(scope);
        }
        for config in plugins.list_configs(selector) {
            if config.is_http {
                let scopes = effects.http.entry(config.workspace).or_default();
                scopes.add(&config.scope);
            }
            if config.is_stream {
                let scopes = effects.stream.entry(config.workspace).or_default();
                scopes.add(&config.scope);
            }
        }
        effects
    }

    pub fn on_route(&self, route: &Entry) -> Effect {
        let by_workspace = if route.is_http {
            &self.http
        } else {
            &self.stream
        };
        let effect_of_plugin = by_workspace
            .get(&route.workspace)
            .map_or(Effect::NoRequests, |scopes| scopes.strongest_effect(route));
        self.listed.strongest_effect(route).max(effect_of_plugin)
    }
}

/// The route and the service of a scope, each by id or by name. `None` stands for any.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Target<'a> {
    route: Option<&'a str>,
    service: Option<&'a str>,
}

#[derive(Default)]
struct ScopeIndex<'a>(BTreeMap<Target<'a>, Effect>);

impl<'a> ScopeIndex<'a> {
    fn add(&mut self, scope: &'a RouteScope) {
        let effect = if scope.is_partial {
            Effect::SomeConsumers
        } else {
            Effect::AllRequests
        };
        let target = Target {
            route: scope.route.as_deref(),
            service: scope.service.as_deref(),
        };
        let strongest = self.0.entry(target).or_default();
        *strongest = effect.max(*strongest);
    }

    fn strongest_effect(&self, entry: &Entry) -> Effect {
        let mut strongest = Effect::NoRequests;
        for route in list_references(Some(&entry.identity)) {
            for service in list_references(entry.service.as_deref()) {
                if let Some(effect) = self.0.get(&Target { route, service }) {
                    strongest = strongest.max(*effect);
                }
            }
        }
        strongest
    }
}

/// The ways in which a [`Target`] can cover a route or a service.
fn list_references(entity: Option<&Identity>) -> [Option<&str>; 3] {
    let as_any = None;
    let by_id = entity.map(|entity| &*entity.id);
    let by_name = entity.map(Identity::label);
    [as_any, by_id, by_name]
}
