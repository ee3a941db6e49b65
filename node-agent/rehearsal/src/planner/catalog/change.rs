//! Builds the [`ConfigCatalog`] of a change: one list with the plugin configurations from before
//! and after it. Each gets a [`ConfigRole`], which says what the change does to it, and so whether
//! the rehearsal's former gateway has it, or its new one, or both.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::exchange::AskedEffects;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntitySource, row};
use serde_json::Value;

use super::{ConfigCatalog, ConfigRole, GatewaySide, RehearsedConfig};
use crate::planner::{bundled, substitutes};

/// Edited configurations, removed plugins and new releases, in any mix.
#[derive(Clone, Debug, Default)]
pub struct GatewayChange {
    /// Plugin rows as the Admin API takes them, with `id`, `name` and foreign keys such as
    /// `route: {id}`. Defaults may be missing. Each replaces the row of its id, and the row of its
    /// plugin and scope.
    pub written: Vec<Value>,
    /// The ids of plugin rows.
    pub deleted: BTreeSet<String>,
    pub asked: AskedEffects,
    /// These plugins lose all their configurations.
    pub removed: BTreeSet<PluginName>,
    /// These plugins get another release, so all their configurations count as changed.
    pub replaced: BTreeSet<PluginName>,
    /// Maps the scope of each written row, given by ids, to the same scope given by names. Kong
    /// cannot look up the name of a route that it does not have yet.
    pub scope_names: BTreeMap<Scope, Scope>,
}

impl GatewayChange {
    fn removes(&self, plugin: &str) -> bool {
        self.removed.iter().any(|name| name.as_str() == plugin)
    }
}

impl ConfigCatalog {
    pub async fn read_change(
        source: &dyn EntitySource,
        change: &GatewayChange,
    ) -> Result<Self, Failure> {
        let mut catalog = Self::new(change.replaced.iter());
        catalog.scope_names.clone_from(&change.scope_names);
        catalog.asked.clone_from(&change.asked);
        // Keep the settings of every plugin: which plugins the deleted ids belong to is known only
        // after all configurations are read.
        catalog.read_configs(source, |_| true).await?;
        catalog.mark_deleted(change);
        let written = catalog.parse_written(change);
        catalog.read_vaults(source).await?;
        for config in written {
            catalog.write(config);
        }
        catalog.leave_out_plugins();
        Ok(catalog)
    }

    /// The plugins with a configuration that the change writes, deletes or upgrades.
    pub fn list_changed_plugins(&self) -> BTreeSet<String> {
        let tested = self.all().filter(|config| config.role.is_tested());
        tested.map(|config| config.plugin.clone()).collect()
    }

    /// Marks the rows that the change deletes. A written row may move to another scope, so it
    /// counts as deleted too, until [`Self::write`] finds it in place.
    fn mark_deleted(&mut self, change: &GatewayChange) {
        let mut ids = BTreeSet::from_iter(change.deleted.iter().map(String::as_str));
        ids.extend(change.written.iter().map(row::id));
        for config in self.by_scope.values_mut().flatten() {
            if ids.contains(config.id.as_str()) || change.removes(&config.plugin) {
                config.role = ConfigRole::Deleted;
            }
        }
    }

    /// Returns the written configurations that Kong will run. The others count as deletions.
    fn parse_written(&mut self, change: &GatewayChange) -> Vec<RehearsedConfig> {
        let mut written = Vec::new();
        for row in &change.written {
            let mut config = self.parse_without_settings(row);
            let former = self.find_former(&config);
            let leaves_http = !config.is_http && former.is_some_and(|former| former.is_http);
            if !row::is_enabled(row) || leaves_http || change.removes(&config.plugin) {
                self.set_former_role(&config, ConfigRole::Deleted);
                continue;
            }
            let mut row = row.clone();
            if let Some(former) = former {
                substitutes::keep_generated_secret(former, &mut row);
            }
            let stored = former
                .map(RehearsedConfig::parse_fields)
                .unwrap_or_default();
            let fields = row::sort_fields(&row["config"]).into_iter();
            let new_fields = fields.filter(|(name, value)| stored[name] != **value);
            config.new_fields = new_fields.map(|(name, _)| name.to_string()).collect();
            config.settings = Some(self.intern_settings(row));
            written.push(config);
        }
        written
    }

    /// Adds a written configuration, and sets the role of the former one with its plugin and scope.
    /// If both have the same settings, only the former stays. It then gets the role with which
    /// `config` was parsed: `Unchanged`, or `Upgraded` if the plugin gets another release.
    fn write(&mut self, mut config: RehearsedConfig) {
        let former = self.find_former(&config);
        // The former row can stand in for the written one, unless it is deleted and has another id.
        // That id may have moved to another scope, and must stay unique.
        let reusable =
            former.filter(|former| former.id == config.id || former.role != ConfigRole::Deleted);
        if reusable.is_some_and(|former| former.settings == config.settings) {
            self.set_former_role(&config, config.role);
            return;
        }
        // A rehearsal cannot read a remote vault, so both gateways keep the former configuration.
        if self.needs_remote_vault(&config) {
            if reusable.is_some() {
                self.set_former_role(&config, ConfigRole::Unchanged);
            }
            config.role = ConfigRole::Withheld;
        } else {
            self.set_former_role(&config, ConfigRole::Overwritten);
            config.role = ConfigRole::Written;
        }
        self.add(config);
    }

    fn set_former_role(&mut self, written: &RehearsedConfig, role: ConfigRole) {
        for config in self.by_scope.get_mut(&written.scope).into_iter().flatten() {
            if config.plugin == written.plugin && config.role.is_on(GatewaySide::Former) {
                config.role = role;
            }
        }
    }

    /// Excludes the plugins that a rehearsal does not run, by clearing their `settings`. A plugin
    /// runs with all its configurations or with none, so that Kong's precedence among them holds.
    fn leave_out_plugins(&mut self) {
        let changed_plugins = self.list_changed_plugins();
        for config in self.by_scope.values_mut().flatten() {
            let is_left_out = if changed_plugins.contains(&config.plugin) {
                bundled::is_left_out_when_changed(&config.plugin)
            } else {
                bundled::is_left_out(&config.plugin)
            };
            if is_left_out && !self.upgraded_plugins.contains(&config.plugin) {
                config.settings = None;
            }
        }
    }
}
