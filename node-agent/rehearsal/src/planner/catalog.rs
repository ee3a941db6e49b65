//! All enabled plugin configurations of a workspace, before and after the change. They are read in
//! one scan.
//!
//! A configuration's [`Scope`] says where it applies; the empty one is global. A request's scope
//! has the route, service and consumer that it has matched. A [`GatewaySide`] is the gateway before
//! or after the change.

mod change;
mod config;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use kctl_kong_config::effective::{self, effective};
use kctl_kong_config::exchange::AskedEffects;
use kctl_kong_config::secret::is_vault_reference;
use kctl_kong_config::{Scope, unknown_fields};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, EntitySource, Partials, Query, read_all, row, stop_if};
use serde_json::{Value, json};

pub use self::change::GatewayChange;
pub use self::config::{ConfigRole, GatewaySide, RehearsedConfig};
use super::{Tasks, bundled};

/// Limits the memory of a catalog. About 100,000 ordinary configurations fit.
const MAX_BYTES: usize = 64 << 20;
/// The estimated memory of a configuration without its settings.
const CONFIG_BYTES: usize = 500;
const VAULT_SCHEME: &str = "{vault://";
const ENV_VAULT: &str = "env";

#[derive(Default)]
pub struct ConfigCatalog {
    by_scope: BTreeMap<Scope, Vec<RehearsedConfig>>,
    /// The plugins that get another release.
    upgraded_plugins: BTreeSet<String>,
    /// The JSON of the configurations' settings. Equal ones share one text.
    distinct_settings: HashSet<Arc<str>>,
    /// Kong's partials: settings that several plugins share, such as a Redis connection.
    partials: Partials,
    /// Its estimated memory.
    bytes: usize,
    /// The vaults that read environment variables.
    pub env_vaults: Vec<Value>,
    /// See [`GatewayChange::scope_names`].
    pub scope_names: BTreeMap<Scope, Scope>,
    pub asked: AskedEffects,
}

impl ConfigCatalog {
    /// Reads the catalog for an upgrade of the plugins in `tasks`.
    pub async fn read(source: &dyn EntitySource, tasks: &Tasks) -> Result<Self, Failure> {
        let mut catalog = Self::new(tasks.keys());
        // The rehearsal drops bundled loggers and rate limits, unless it tests that very plugin.
        let is_kept = |config: &RehearsedConfig| {
            config.role == ConfigRole::Upgraded || !bundled::is_left_out(&config.plugin)
        };
        catalog.read_configs(source, is_kept).await?;
        catalog.read_vaults(source).await?;
        Ok(catalog)
    }

    fn new<'a>(upgraded_plugins: impl Iterator<Item = &'a PluginName>) -> Self {
        Self {
            upgraded_plugins: upgraded_plugins.map(PluginName::to_string).collect(),
            ..Self::default()
        }
    }

    /// Adds all enabled configurations. Those that fail `is_kept` get no settings, which leaves
    /// them out of the rehearsal.
    async fn read_configs(
        &mut self,
        source: &dyn EntitySource,
        is_kept: fn(&RehearsedConfig) -> bool,
    ) -> Result<(), Failure> {
        self.partials.read(source).await;
        let mut add = |row: Value| {
            if row::is_enabled(&row) {
                let mut config = self.parse_without_settings(&row);
                config.settings = is_kept(&config).then(|| self.intern_settings(row));
                self.add(config);
            }
            stop_if(self.bytes > MAX_BYTES)
        };
        source
            .scan(Query::All(EntityKind::Plugins), &mut add)
            .await?;
        if self.bytes > MAX_BYTES {
            let message = format!(
                "Kong's plugin configurations take more than {} MiB",
                MAX_BYTES >> 20
            );
            return Err(Failure::new(Code::ADMIN_API_BAD_ANSWER, message));
        }
        Ok(())
    }

    async fn read_vaults(&mut self, source: &dyn EntitySource) -> Result<(), Failure> {
        let is_needed = self
            .distinct_settings
            .iter()
            .any(|text| text.contains(VAULT_SCHEME));
        if is_needed {
            self.env_vaults = read_all(source, Query::All(EntityKind::Vaults)).await?;
            self.env_vaults.retain(|vault| vault["name"] == ENV_VAULT);
        }
        Ok(())
    }

    fn parse_without_settings(&self, row: &Value) -> RehearsedConfig {
        let plugin = row["name"].as_str().unwrap_or_default();
        RehearsedConfig {
            id: row::id(row).to_owned(),
            plugin: plugin.to_owned(),
            role: if self.is_upgraded(plugin) {
                ConfigRole::Upgraded
            } else {
                ConfigRole::Unchanged
            },
            instance_name: row["instance_name"].as_str().map(str::to_owned),
            scope: Scope::from_fn(|kind| row::parent(row, kind.as_str()).map(str::to_owned)),
            is_http: row::has_protocol(row, &["http", "https", "grpc", "grpcs"]),
            settings: None,
            new_fields: Vec::new(),
        }
    }

    fn add(&mut self, config: RehearsedConfig) {
        self.bytes += CONFIG_BYTES;
        // Most scopes have one configuration, and a list would reserve room for four.
        self.by_scope
            .entry(config.scope.clone())
            .or_insert_with(|| Vec::with_capacity(1))
            .push(config);
    }

    fn intern_settings(&mut self, mut row: Value) -> Arc<str> {
        self.partials.merge_into(&mut row);
        let mut settings = json!({
            "config": row["config"],
            "ordering": row["ordering"],
            "protocols": row["protocols"],
        });
        unknown_fields::carry_over(&row, &mut settings);
        settings.sort_all_objects();
        let text: Arc<str> = settings.to_string().into();
        if let Some(shared_text) = self.distinct_settings.get(&text) {
            return shared_text.clone();
        }
        self.bytes += text.len();
        self.distinct_settings.insert(text.clone());
        text
    }

    pub fn all(&self) -> impl Iterator<Item = &RehearsedConfig> {
        self.by_scope.values().flatten()
    }

    pub fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.by_scope.keys()
    }

    pub fn is_upgraded(&self, plugin: &str) -> bool {
        self.upgraded_plugins.contains(plugin)
    }

    /// Whether a configuration falls back to the consumer with this id or username.
    pub fn has_anonymous(&self, key: &str) -> bool {
        let field = format!(r#""anonymous":{}"#, json!(key));
        self.distinct_settings
            .iter()
            .any(|text| text.contains(&field))
    }

    /// The plugin's configurations that the change affects. The report counts each, as rehearsed or
    /// as a gap.
    pub fn list_tested(&self, plugin: &PluginName) -> Vec<&RehearsedConfig> {
        self.all()
            .filter(|config| config.role.is_tested() && config.plugin == plugin.as_str())
            .collect()
    }

    /// Counts the plugin's tested configurations.
    pub fn count(&self, plugin: &PluginName) -> u32 {
        self.list_tested(plugin).len() as u32
    }

    /// The configuration that has the plugin and the scope of `config` before the change.
    pub fn find_former(&self, config: &RehearsedConfig) -> Option<&RehearsedConfig> {
        let mut others = self.by_scope.get(&config.scope)?.iter();
        others.find(|other| other.plugin == config.plugin && other.role.is_on(GatewaySide::Former))
    }

    /// The configurations of both sides that match an HTTP request with this route, service and
    /// consumer. It omits the withheld ones, which would fail without their vault.
    pub fn matching(&self, request: &Scope) -> Vec<&RehearsedConfig> {
        list_covering_scopes(request)
            .iter()
            .filter_map(|scope| self.by_scope.get(scope))
            .flatten()
            .filter(|config| config.is_http && config.role != ConfigRole::Withheld)
            .collect()
    }

    /// The names of the plugins that run for such a request.
    pub fn plugins_at(&self, request: &Scope) -> BTreeSet<&str> {
        self.matching(request)
            .into_iter()
            .map(|config| config.plugin.as_str())
            .collect()
    }

    /// The plugin's configuration that Kong uses for such a request, before and after the change.
    pub fn find_effective(&self, plugin: &str, request: &Scope) -> [Option<&RehearsedConfig>; 2] {
        let matching = self.matching(request);
        GatewaySide::BOTH.map(|side| find_most_specific(&matching, plugin, request, side))
    }

    /// Whether Kong uses `config` on this route and service, and the change gives the plugin other
    /// code or other settings there.
    pub fn has_effect(&self, config: &RehearsedConfig, route_and_service: &Scope) -> bool {
        // A consumer's configuration is tested with a request of that consumer.
        let request = Scope {
            consumer: config.scope.consumer.clone(),
            ..route_and_service.clone()
        };
        let effective = self.find_effective(&config.plugin, &request);
        let is_used = effective
            .iter()
            .flatten()
            .any(|used| used.scope == config.scope);
        let [former, new] = effective.map(|used| used.map(|used| &used.settings));
        is_used && (former != new || self.is_upgraded(&config.plugin))
    }

    /// The configurations that Kong uses on this route and service, before it knows a consumer.
    pub fn list_effective(
        &self,
        route_and_service: &Scope,
        side: GatewaySide,
    ) -> Vec<&RehearsedConfig> {
        let matching = self.matching(route_and_service);
        self.plugins_at(route_and_service)
            .into_iter()
            .filter_map(|plugin| find_most_specific(&matching, plugin, route_and_service, side))
            .collect()
    }

    /// Whether `config` refers to a vault other than the environment.
    pub fn needs_remote_vault(&self, config: &RehearsedConfig) -> bool {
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

/// Of a plugin's matching configurations, Kong uses only the most specific.
fn find_most_specific<'a>(
    matching: &[&'a RehearsedConfig],
    plugin: &str,
    request: &Scope,
    side: GatewaySide,
) -> Option<&'a RehearsedConfig> {
    let mut rivals = matching.to_vec();
    rivals.retain(|config| config.plugin == plugin && config.role.is_on(side));
    let scopes = Vec::from_iter(rivals.iter().map(|config| config.scope.clone()));
    let request = effective::RequestScope {
        service: request.service.clone(),
        route: request.route.clone(),
        consumer: request.consumer.clone(),
        consumer_groups: Vec::new(),
    };
    effective(&scopes, &request).map(|ranking| rivals[ranking.winner])
}

/// The `aws` of `{vault://aws/key}`.
fn vault_name(value: &Value) -> Option<&str> {
    if !is_vault_reference(value) {
        return None;
    }
    let reference = value.as_str()?;
    reference.strip_prefix(VAULT_SCHEME)?.split('/').next()
}
