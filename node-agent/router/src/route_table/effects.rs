//! Decides which requests of a route a change affects.
//!
//! A [`RouteSelector`] lists the routes and services of a change. Or it names a plugin, and then
//! means those of all its configurations. A scope is what one configuration applies to: a route, a
//! service, both, or everything. It is partial if only some requests there are affected, such as
//! those of one consumer.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::unknown_fields::has_condition;
use kctl_protocol::routes::{RouteScope, RouteSelector, RouteWatches};
use kctl_protocol::spec::Failure;
use serde_json::Value;

use super::inventory::{Entry, Identity};
use crate::entities::{EntityKind, EntitySource, Query, for_each_row, row};

const STREAM_PROTOCOLS: [&str; 4] = ["tcp", "tls", "udp", "tls_passthrough"];

/// The enabled configurations of all plugins.
#[derive(Debug, Default)]
pub struct PluginScopes {
    by_plugin: BTreeMap<String, Vec<Config>>,
    row_count: usize,
}

#[derive(Debug)]
struct Config {
    scope: RouteScope,
    /// The position of its workspace among those that were read.
    workspace: usize,
    is_http: bool,
    is_stream: bool,
}

impl PluginScopes {
    /// Reads nothing if no change is being watched.
    ///
    /// # Errors
    /// Those of the source.
    pub async fn read(
        workspaces: &[impl EntitySource],
        watches: &RouteWatches,
    ) -> Result<Self, Failure> {
        let mut scopes = Self::default();
        if watches.is_empty() {
            return Ok(scopes);
        }
        for (workspace, source) in workspaces.iter().enumerate() {
            let add = |row: Value| scopes.add(&row, workspace);
            for_each_row(source, Query::All(EntityKind::Plugins), add).await?;
        }
        Ok(scopes)
    }

    fn add(&mut self, row: &Value, workspace: usize) {
        self.row_count += 1;
        let plugin = row["name"].as_str().unwrap_or_default();
        if row::is_enabled(row) {
            let configs = self.by_plugin.entry(plugin.to_owned()).or_default();
            let parent = |field| row::parent(row, field).map(str::to_owned);
            configs.push(Config {
                scope: RouteScope {
                    route: parent("route"),
                    service: parent("service"),
                    is_partial: parent("consumer").is_some()
                        || parent("consumer_group").is_some()
                        || row.as_object().is_some_and(has_condition),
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    SomeRequests,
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
    /// The plugins of all configurations, selected or not, by workspace and target.
    plugins: BTreeMap<(usize, Target<'a>), BTreeSet<&'a str>>,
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
        for (plugin, configs) in &plugins.by_plugin {
            for config in configs {
                let place = (config.workspace, Target::of(&config.scope));
                effects.plugins.entry(place).or_default().insert(plugin);
            }
        }
        effects
    }

    /// The strongest effect on the route, and the narrowest scope that has it.
    pub fn on_route(&self, route: &Entry) -> Option<(Effect, Attachment)> {
        let by_workspace = if route.is_http {
            &self.http
        } else {
            &self.stream
        };
        let effect_of_plugin = by_workspace
            .get(&route.workspace)
            .and_then(|scopes| scopes.strongest_effect(route));
        self.listed.strongest_effect(route).max(effect_of_plugin)
    }

    /// All plugins that are configured for the route.
    pub fn list_plugins(&self, route: &'a Entry) -> BTreeSet<(&'a str, Attachment)> {
        let mut plugins = BTreeSet::new();
        for target in Target::list_covering(route) {
            if let Some(names) = self.plugins.get(&(route.workspace, target)) {
                plugins.extend(names.iter().map(|name| (*name, target.attachment())));
            }
        }
        plugins
    }
}

/// What a configuration is attached to. Kong prefers the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attachment {
    Global,
    Service,
    Route,
}

/// The route and the service of a scope, each by id or by name. `None` stands for any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Target<'a> {
    route: Option<&'a str>,
    service: Option<&'a str>,
}

impl<'a> Target<'a> {
    fn of(scope: &'a RouteScope) -> Self {
        Self {
            route: scope.route.as_deref(),
            service: scope.service.as_deref(),
        }
    }

    /// All targets that apply to the route: each way to name it, with each way to name its service.
    fn list_covering(entry: &'a Entry) -> impl Iterator<Item = Self> {
        let services = list_references(entry.service.as_deref());
        list_references(Some(&entry.identity))
            .into_iter()
            .flat_map(move |route| services.map(|service| Self { route, service }))
    }

    fn attachment(self) -> Attachment {
        match (self.route, self.service) {
            (Some(_), _) => Attachment::Route,
            (None, Some(_)) => Attachment::Service,
            (None, None) => Attachment::Global,
        }
    }
}

/// The strongest effect of the scopes with each target.
#[derive(Default)]
struct ScopeIndex<'a>(BTreeMap<Target<'a>, Effect>);

impl<'a> ScopeIndex<'a> {
    fn add(&mut self, scope: &'a RouteScope) {
        let effect = if scope.is_partial {
            Effect::SomeRequests
        } else {
            Effect::AllRequests
        };
        let strongest = self.0.entry(Target::of(scope)).or_insert(effect);
        *strongest = effect.max(*strongest);
    }

    fn strongest_effect(&self, entry: &Entry) -> Option<(Effect, Attachment)> {
        Target::list_covering(entry)
            .filter_map(|target| Some((*self.0.get(&target)?, target.attachment())))
            .max()
    }
}

/// The ways in which a [`Target`] can cover a route or a service.
fn list_references(entity: Option<&Identity>) -> [Option<&str>; 3] {
    let as_any = None;
    let by_id = entity.map(|entity| &*entity.id);
    let by_name = entity.map(Identity::label);
    [as_any, by_id, by_name]
}
