//! Enters a change of the gateway into the catalog, by giving each configuration its [`ConfigRole`].

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntitySource, row};
use serde_json::Value;

use super::{ConfigCatalog, ConfigRole, GatewaySide, RehearsedConfig};
use crate::planner::{bundled, substitutes};

/// Edited configurations, removed plugins and coming releases, in any mix.
#[derive(Clone, Debug, Default)]
pub struct GatewayChange {
    /// Plugin rows as the Admin API takes them, with `id`, `name` and foreign keys such as
    /// `route: {id}`. Defaults may be missing. Each replaces the row of its id, and the row of its
    /// plugin and scope.
    pub written: Vec<Value>,
    /// The ids of plugin rows.
    pub deleted: BTreeSet<String>,
    /// These plugins lose all their configurations.
    pub removed: BTreeSet<PluginName>,
    /// These plugins get another release, so all their configurations count as changed.
    pub replaced: BTreeSet<PluginName>,
    /// The scopes of the written rows by name, with their ids as the key. Kong cannot name a route
    /// that it does not have yet.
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
        // Only the scan tells to which plugins the deleted ids belong, so all settings are kept.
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

    /// The plugins that have a tested configuration.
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
            config.settings = Some(self.intern_settings(row));
            written.push(config);
        }
        written
    }

    /// Adds a written configuration, and gives the one that it replaces its role. `config` arrives
    /// as `Unchanged` or `Upgraded`.
    fn write(&mut self, mut config: RehearsedConfig) {
        let former = self.find_former(&config);
        // A deleted row with another id is not kept: that id may have moved to another scope, and
        // must stay unique.
        let kept =
            former.filter(|former| former.id == config.id || former.role != ConfigRole::Deleted);
        if kept.is_some_and(|former| former.settings == config.settings) {
            self.set_former_role(&config, config.role);
            return;
        }
        // A rehearsal cannot read that vault, so both sides keep the former configuration.
        if self.needs_remote_vault(&config) {
            if kept.is_some() {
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

    /// A plugin runs with all its configurations or with none, so that Kong's precedence holds.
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
