//! Keeps a release from running without its defaults, on a node whose configuration is *cached*:
//! it was posted to `/config` or came from a control plane, and survives a reload.
//!
//! [`late_defaults`] says which defaults Kong leaves out there. kctl stops instead of supplying
//! them. The old workers reject a field that they do not know, the new ones take requests at once,
//! and a post of kctl's own could overwrite a newer one of the controller.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::HiddenFields;
use kctl_kong_config::fit::carry_over;
use kctl_kong_config::late_defaults;
use kctl_kong_config::schema::Schema;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::gateway::ConfigChecks;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_rehearsal::planner::id_of_copy;
use serde_json::{Map, Value};

use crate::health::unless_unresponsive;
use crate::{Kong, entities};

type Config = Map<String, Value>;

impl Kong {
    /// A data plane of Kong 2 parses its configuration again at each reload.
    fn has_cached_config(&self, prepared: &KongEnv) -> bool {
        let is_data_plane =
            prepared.role() == KongRole::DataPlane && prepared.dialect.is_3_or_later();
        is_data_plane || entities::is_posted(&self.node, prepared)
    }

    pub(crate) fn read_prepared_if_cached(&self) -> Option<KongEnv> {
        let prepared = self.node.read_prepared().ok()?;
        self.has_cached_config(&prepared).then_some(prepared)
    }

    /// The part of a preflight that checks the plugins in `checks`.
    ///
    /// # Errors
    /// `CONFIG_BREAKS`.
    pub(crate) async fn check_defaults(
        &self,
        wanted: &WantedPlugins,
        checks: &ConfigChecks,
    ) -> Result<(), Failure> {
        let Ok(prepared) = self.node.read_prepared() else {
            return Ok(());
        };
        let is_cached = self.has_cached_config(&prepared);
        let feeds_caches =
            prepared.role() == KongRole::ControlPlane && prepared.dialect.is_3_or_later();
        let running = self.node.running_plugins();
        for (plugin, config_check) in checks {
            // A control plane speaks for its data planes, which may have no agent or another group.
            // But it cannot know whether they still hold the values that an undo needs.
            let is_affected = is_cached || (feeds_caches && !config_check.goes_back);
            if !is_affected || !replaces_release(plugin, wanted, &running, &prepared) {
                continue;
            }

            self.boot_to_learn_schemas(&[wanted]).await;
            let check = || self.check_defaults_of(plugin, wanted, &running, &prepared);
            // Only the running release's schema tells a user's null from a late default.
            if check().await.is_err() {
                self.boot_to_learn_schemas(&[&running]).await;
                check().await?;
            }
            if is_cached && let Some(release) = wanted.listed.get(plugin) {
                let mut checked = self.changes.with_checked_defaults();
                checked.insert(plugin.clone(), release.digest);
            }
        }
        Ok(())
    }

    /// Repeats the check just before the reload, because Kong may have received another
    /// configuration since. A forced change was not checked, and goes on.
    ///
    /// # Errors
    /// `CONFIG_BREAKS`.
    pub(crate) async fn recheck_defaults(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        prepared: &KongEnv,
    ) -> Result<(), Failure> {
        for (plugin, release) in &wanted.listed {
            let checked = self.changes.with_checked_defaults().get(plugin).copied();
            if checked == Some(release.digest) && before.listed.get(plugin) != Some(release) {
                self.check_defaults_of(plugin, wanted, before, prepared)
                    .await?;
            }
        }
        Ok(())
    }

    async fn check_defaults_of(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
        running: &WantedPlugins,
        prepared: &KongEnv,
    ) -> Result<(), Failure> {
        let schema_in =
            |plugins: &WantedPlugins| self.node.schemas().get(&plugins.listed.get(plugin)?.digest);
        // Without the schema, no scratch Kong could start, and the preflight says so.
        let Some(coming_schema) = schema_in(wanted) else {
            return Ok(());
        };
        let mut running_schema = schema_in(running);
        // The running copy may have been installed by hand.
        if running_schema.is_none()
            && let Some(api) = self.node.admin_api(prepared)
        {
            let default_workspace = "";
            let answer = api.schema(default_workspace, plugin.as_str()).await;
            running_schema = answer.unwrap_or_default();
        }

        let mut late = BTreeSet::new();
        for config in self.read_cached_configs(plugin, prepared).await {
            late.extend(late_defaults::find(
                running_schema.as_ref(),
                &coming_schema,
                &config,
            ));
        }
        if late.is_empty() {
            return Ok(());
        }
        // The user may force the release next.
        self.changes.with_checked_defaults().remove(plugin);
        Err(describe(plugin, late, prepared.role()))
    }

    async fn read_cached_configs(&self, plugin: &PluginName, prepared: &KongEnv) -> Vec<Config> {
        let read_config = |row: &Value| row["config"].as_object().cloned().unwrap_or_default();
        if self.has_cached_config(prepared)
            && let Some(rows) = config_cache::read_stored(self.node.prefix(), prepared)
        {
            let own_rows = rows.values().filter(|row| row["name"] == plugin.as_str());
            return own_rows.map(read_config).collect();
        }
        if let Some(api) = self.node.admin_api(prepared)
            && let Some(Ok(entities)) =
                unless_unresponsive(&self.node, prepared, api.entities(plugin)).await
        {
            let rows = entities.iter().map(|entity| &entity.body);
            return rows
                .filter_map(|body| Some(read_config(&serde_json::from_str(body).ok()?)))
                .collect();
        }
        // Nothing shows the configurations, so assume one.
        vec![Config::new()]
    }

    /// A cache keeps the values of `hidden` fields only until its next configuration.
    pub(crate) fn forget_uncached_fields(&self, hidden: &mut HiddenFields) {
        let Some(prepared) = self.read_prepared_if_cached() else {
            return;
        };
        let stored = config_cache::read_stored(self.node.prefix(), &prepared).unwrap_or_default();
        for (id, paths) in hidden {
            let row = stored.get(id).unwrap_or(&Value::Null);
            paths.retain(|path| {
                row.pointer(&format!("/{}", path.replace('.', "/")))
                    .is_some()
            });
        }
    }

    /// Gives the configurations in a rehearsal's `document` the values that releases with these
    /// `schemas` would read from the cache.
    pub(crate) fn imitate_cache(&self, document: &mut Value, schemas: &BTreeMap<String, Schema>) {
        let Some(prepared) = self.read_prepared_if_cached() else {
            return;
        };
        let mut stored =
            config_cache::read_stored(self.node.prefix(), &prepared).unwrap_or_default();
        for (id, row) in stored.clone() {
            stored.insert(id_of_copy(&id), row);
        }
        let running_schemas = self.node.schemas().of(&self.node.running_plugins());

        let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
        for entity in entities.into_iter().flatten() {
            let name = entity["name"].as_str().unwrap_or_default().to_owned();
            let row = entity["id"].as_str().and_then(|id| stored.get(id));
            let Some(Value::Object(config)) = entity.get_mut("config") else {
                continue;
            };
            if let Some(stored_config) = row.and_then(|row| row["config"].as_object())
                && let Some(running_schema) = running_schemas.get(&name)
            {
                carry_over(running_schema, stored_config, config);
            }
            if let Some(schema) = schemas.get(&name) {
                late_defaults::unset(schema, config);
            }
        }
    }
}

/// False for a first install, which has no configurations, and for an adoption.
fn replaces_release(
    plugin: &PluginName,
    wanted: &WantedPlugins,
    running: &WantedPlugins,
    prepared: &KongEnv,
) -> bool {
    let names = prepared.plugins().unwrap_or_default();
    let is_loaded = names.iter().any(|name| name == plugin.as_str());
    let stays_in_place = wanted
        .listed
        .get(plugin)
        .is_some_and(|release| release.method.is_in_place());
    let is_adopted = stays_in_place && !running.listed.contains_key(plugin);
    is_loaded && !is_adopted
}

fn describe(plugin: &PluginName, late: BTreeSet<String>, role: KongRole) -> Failure {
    let event = match role {
        KongRole::DataPlane | KongRole::ControlPlane => "a data plane gets its next configuration",
        _ => "the next configuration is posted",
    };
    let message = format!(
        "{plugin} would read nil in place of the default of {} until {event}. Put \
         `required = true` beside that default in the schema, or accept nil with --force-config",
        join_names(&Vec::from_iter(late))
    );
    Failure::new(Code::CONFIG_BREAKS, message)
}
