//! The *catalog*: all enabled plugin configurations of a workspace, read in one scan. It is the
//! input for planning a *rehearsal*, which tests upgraded plugins in temporary Kongs.
//!
//! A *scope* is a route, service and consumer, each of them optional. A configuration's scope says
//! where it applies; the empty scope is global. A request's scope says what it has matched.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use kctl_kong_config::Scope;
use kctl_kong_config::effective::{self, effective};
use kctl_kong_config::secret::is_vault_reference;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;
use serde_json::{Value, json};

use super::{Tasks, bundled};
use crate::entities::row;
use crate::entities::{Kind, Query, Source, read_all, stop_if};

/// Limits the memory of a catalog. About 100,000 ordinary configurations fit.
const MAX_BYTES: usize = 64 << 20;
/// The estimated memory of a configuration without its settings.
const CONFIG_BYTES: usize = 500;
const VAULT_SCHEME: &str = "{vault://";
const ENV_VAULT: &str = "env";

/// One plugin configuration.
pub struct Config {
    pub id: String,
    pub plugin: String,
    pub instance_name: Option<String>,
    /// It names entities by their ids.
    pub scope: Scope,
    /// Kong runs a plugin for HTTP requests if it has any protocol of nginx's HTTP subsystem.
    pub is_http: bool,
    /// The fields that decide its behavior, as JSON with sorted keys. Equal configurations share
    /// the text. `None` if it [is left out](Self::is_left_out).
    pub settings: Option<Arc<str>>,
}

impl Config {
    /// Whether the rehearsal runs without this plugin, as it does without loggers and rate limits.
    pub fn is_left_out(&self) -> bool {
        self.settings.is_none()
    }

    pub fn parse_settings(&self) -> Value {
        self.settings
            .as_deref()
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    fn mentions_vault(&self) -> bool {
        self.settings
            .as_deref()
            .is_some_and(|text| text.contains(VAULT_SCHEME))
    }
}

#[derive(Default)]
pub struct Catalog {
    by_scope: BTreeMap<Scope, Vec<Config>>,
    distinct_settings: HashSet<Arc<str>>,
    /// Its estimated memory.
    bytes: usize,
    /// The Admin API's JSON (*rows*) of the vaults that read environment variables.
    pub env_vaults: Vec<Value>,
}

impl Catalog {
    pub async fn read(source: &dyn Source, upgraded_plugins: &Tasks) -> Result<Self, Failure> {
        let mut catalog = Self::default();
        let mut add = |row: Value| {
            if row::is_enabled(&row) {
                catalog.add(row, upgraded_plugins);
            }
            stop_if(catalog.bytes > MAX_BYTES)
        };
        source.scan(Query::All(Kind::Plugins), &mut add).await?;
        if catalog.bytes > MAX_BYTES {
            let message = format!(
                "Kong's plugin configurations take more than {} MiB",
                MAX_BYTES >> 20
            );
            return Err(Failure::new(Code::ADMIN_API_BAD_ANSWER, message));
        }

        if catalog.all().any(Config::mentions_vault) {
            catalog.env_vaults = read_all(source, Query::All(Kind::Vaults)).await?;
            catalog
                .env_vaults
                .retain(|vault| vault["name"] == ENV_VAULT);
        }
        Ok(catalog)
    }

    fn add(&mut self, row: Value, upgraded_plugins: &Tasks) {
        let plugin = row["name"].as_str().unwrap_or_default().to_owned();
        let is_upgraded = upgraded_plugins.keys().any(|name| name.as_str() == plugin);
        // The rehearsal drops bundled loggers and rate limits, unless it tests that very plugin.
        let is_kept = is_upgraded || !bundled::is_left_out(&plugin);
        let config = Config {
            id: row::id(&row).to_owned(),
            plugin,
            instance_name: row["instance_name"].as_str().map(str::to_owned),
            scope: Scope::from_fn(|kind| row::parent(&row, kind.as_str()).map(str::to_owned)),
            is_http: row::has_protocol(&row, &["http", "https", "grpc", "grpcs"]),
            settings: is_kept.then(|| self.intern_settings(&row)),
        };
        self.bytes += CONFIG_BYTES;
        // Most scopes have one configuration, and a list would reserve room for four.
        self.by_scope
            .entry(config.scope.clone())
            .or_insert_with(|| Vec::with_capacity(1))
            .push(config);
    }

    fn intern_settings(&mut self, row: &Value) -> Arc<str> {
        let mut settings = json!({
            "config": row["config"],
            "ordering": row["ordering"],
            "protocols": row["protocols"],
        });
        settings.sort_all_objects();
        let text: Arc<str> = settings.to_string().into();
        if let Some(shared_text) = self.distinct_settings.get(&text) {
            return shared_text.clone();
        }
        self.bytes += text.len();
        self.distinct_settings.insert(text.clone());
        text
    }

    pub fn all(&self) -> impl Iterator<Item = &Config> {
        self.by_scope.values().flatten()
    }

    pub fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.by_scope.keys()
    }

    pub fn count(&self, plugin: &PluginName) -> u32 {
        self.all()
            .filter(|config| config.plugin == plugin.as_str())
            .count() as u32
    }

    /// The configurations that match an HTTP request with this route, service and consumer.
    pub fn matching(&self, request: &Scope) -> Vec<&Config> {
        list_covering_scopes(request)
            .iter()
            .filter_map(|scope| self.by_scope.get(scope))
            .flatten()
            .filter(|config| config.is_http)
            .collect()
    }

    /// The names of the plugins that run for such a request.
    pub fn plugins_at(&self, request: &Scope) -> BTreeSet<&str> {
        self.matching(request)
            .into_iter()
            .map(|config| config.plugin.as_str())
            .collect()
    }

    /// Whether Kong uses `config` on this route and service. Of a plugin's matching configurations,
    /// it uses only the most specific.
    pub fn is_effective(&self, config: &Config, route_and_service: &Scope) -> bool {
        // A consumer's configuration is tested with a request of that consumer.
        let request = Scope {
            consumer: config.scope.consumer.clone(),
            ..route_and_service.clone()
        };
        let matching_scopes: Vec<Scope> = self
            .matching(&request)
            .into_iter()
            .filter(|other| other.plugin == config.plugin)
            .map(|other| other.scope.clone())
            .collect();
        find_most_specific(&matching_scopes, request) == Some(&config.scope)
    }

    /// The configurations that Kong uses on this route and service, before it knows a consumer.
    pub fn list_effective(&self, route_and_service: &Scope) -> Vec<&Config> {
        let mut configs = self.matching(route_and_service);
        configs.retain(|config| self.is_effective(config, route_and_service));
        configs
    }

    /// Whether `config` refers to a vault other than the environment.
    pub fn needs_remote_vault(&self, config: &Config) -> bool {
        if !config.mentions_vault() {
            return false;
        }
        let mut is_needed = false;
        row::for_each_leaf(&config.parse_settings(), "", &mut |_, value| {
            is_needed |= vault_name(value).is_some_and(|name| !self.is_env_vault(name));
        });
        is_needed
    }

    /// A reference names either a kind of vault, such as `env`, or the `prefix` of a vault entity.
    fn is_env_vault(&self, name: &str) -> bool {
        name == ENV_VAULT || self.env_vaults.iter().any(|vault| vault["prefix"] == name)
    }
}

/// The scopes whose configurations apply to `request`: every subset of its parts. For a route with
/// a service, these are the global scope, the service, the route, and both together.
fn list_covering_scopes(request: &Scope) -> Vec<Scope> {
    let mut scopes = vec![Scope::default()];
    for (kind, id) in request.parts() {
        for mut narrower in scopes.clone() {
            narrower.set(kind, Some(id.to_owned()));
            scopes.push(narrower);
        }
    }
    scopes
}

fn find_most_specific(scopes: &[Scope], request: Scope) -> Option<&Scope> {
    let request = effective::Request {
        service: request.service,
        route: request.route,
        consumer: request.consumer,
        consumer_groups: Vec::new(),
    };
    effective(scopes, &request).map(|ranking| &scopes[ranking.winner])
}

/// The `aws` of `{vault://aws/key}`.
fn vault_name(value: &Value) -> Option<&str> {
    if !is_vault_reference(value) {
        return None;
    }
    let reference = value.as_str()?;
    reference.strip_prefix(VAULT_SCHEME)?.split('/').next()
}
