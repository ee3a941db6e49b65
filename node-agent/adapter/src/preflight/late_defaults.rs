//! Rejects an upgrade whose new release would read nil in place of one of its defaults.
//!
//! That happens on a node that reloads its configuration from a cache: a data plane, or a Kong that
//! is configured through `POST /config`. The cached entities were filled in with the old schema.
//! Some defaults of the new one arrive late, with the next configuration; [`late_defaults`] says
//! which.
//!
//! kctl cannot supply them in time. Before the reload, the old workers reject the unknown field.
//! After it, the new workers already take requests. Only the way back accepts that moment.

use std::collections::BTreeSet;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong_config::late_defaults;
use kctl_kong_config::schema::Schema;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, KongRole, Purpose};
use kctl_reconcile::gateway::ConfigChecks;
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::{Map, Value};

use super::ScratchTester;
use crate::entities::is_posted;
use crate::health::unless_unresponsive;
use crate::node::KongNode;

type Config = Map<String, Value>;

impl ScratchTester {
    /// Checks each plugin in `checks` whose release changes, as a part of the preflight.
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
        let is_cached = has_cached_config(&self.node, &prepared);
        let has_data_planes =
            prepared.role() == KongRole::ControlPlane && prepared.dialect.is_3_or_later();
        let running = self.node.running_plugins();
        for (plugin, config_check) in checks {
            // A control plane checks on behalf of its data planes, which may have no agent. It
            // skips a return to a former release, whose values their caches may still have.
            let is_affected = match config_check.purpose {
                Purpose::Rescue => false,
                // The agent posts the defaults right after the reload.
                Purpose::Return => is_cached && !is_posted(&self.node, &prepared),
                Purpose::DryRun | Purpose::Change | Purpose::Fix => is_cached || has_data_planes,
            };
            if !is_affected || !replaces_release(plugin, wanted, &running, &prepared) {
                continue;
            }

            self.boot_to_learn_schemas(&[wanted]).await;
            let check = || self.check_defaults_of(plugin, wanted, &running, &prepared);
            // A failure may be a false alarm: the user may have set the field to null on purpose.
            // The running release's schema settles that. Learning it may start another Kong, so
            // do that only after a failure.
            if check().await.is_err() {
                self.boot_to_learn_schemas(&[&running]).await;
                check().await?;
            }
            // Remember the release for `recheck_defaults`.
            if is_cached && let Some(release) = wanted.listed.get(plugin) {
                let mut checked = self.with_checked_defaults.lock();
                checked.insert(plugin.clone(), release.digest);
            }
        }
        Ok(())
    }

    /// Repeats the check just before the reload, because Kong may have received another
    /// configuration since. Skips a release that the preflight has not checked, as with
    /// `--force-config`.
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
            let checked = self.with_checked_defaults.lock().get(plugin).copied();
            if checked == Some(release.digest) && before.listed.get(plugin) != Some(release) {
                self.check_defaults_of(plugin, wanted, before, prepared)
                    .await?;
            }
        }
        Ok(())
    }

    /// Fails if the release of `plugin` in `wanted` would lack one of its defaults after the
    /// reload.
    async fn check_defaults_of(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
        running: &WantedPlugins,
        prepared: &KongEnv,
    ) -> Result<(), Failure> {
        // The schema is unknown if no temporary Kong could start. The preflight reports that.
        let Some(new_schema) = self.node.schema_of(plugin, wanted) else {
            return Ok(());
        };
        let mut running_schema = self.node.schema_of(plugin, running);
        // The agent has no schema of a plugin that was installed by hand, so ask Kong.
        if running_schema.is_none()
            && let Some(api) = self.node.admin_api(prepared)
        {
            let default_workspace = "";
            let answer = api.schema(default_workspace, plugin.as_str()).await;
            running_schema = answer.unwrap_or_default();
        }

        let running = running_schema.as_ref();
        let late = list_late_defaults(&self.node, plugin, prepared, running, &new_schema).await;
        if late.is_empty() {
            return Ok(());
        }
        // If the user now forces the release, `recheck_defaults` must not stop it.
        self.with_checked_defaults.lock().remove(plugin);
        Err(describe(plugin, late, prepared.role()))
    }
}

/// The defaults of the schema `coming` that the configurations lack, which Kong has stored under
/// the schema `running`.
pub(crate) async fn list_late_defaults(
    node: &KongNode,
    plugin: &PluginName,
    prepared: &KongEnv,
    running: Option<&Schema>,
    coming: &Schema,
) -> BTreeSet<String> {
    let configs = read_cached_configs(node, plugin, prepared).await;
    let configs = configs.iter();
    configs
        .flat_map(|config| late_defaults::find(running, coming, config))
        .collect()
}

/// Whether a reload takes the entities from a cache. On a data plane of Kong 2, it does not: that
/// parses its configuration again.
pub(crate) fn has_cached_config(node: &KongNode, prepared: &KongEnv) -> bool {
    let is_data_plane = prepared.role() == KongRole::DataPlane && prepared.dialect.is_3_or_later();
    is_data_plane || is_posted(node, prepared)
}

/// The settings of the last `kong prepare`, if this node reloads its configuration from a cache.
pub(crate) fn read_prepared_if_cached(node: &KongNode) -> Option<KongEnv> {
    let prepared = node.read_prepared().ok()?;
    has_cached_config(node, &prepared).then_some(prepared)
}

async fn read_cached_configs(
    node: &KongNode,
    plugin: &PluginName,
    prepared: &KongEnv,
) -> Vec<Config> {
    let read_config = |row: &Value| row["config"].as_object().cloned().unwrap_or_default();
    if has_cached_config(node, prepared)
        && let Some(rows) = config_cache::read_stored(node.prefix(), prepared)
    {
        let own_rows = rows.values().filter(|row| row["name"] == plugin.as_str());
        return own_rows.map(read_config).collect();
    }
    if let Some(api) = node.admin_api(prepared)
        && let Some(Ok(entities)) = unless_unresponsive(node, prepared, api.entities(plugin)).await
    {
        let rows = entities.iter().map(|entity| &entity.body);
        return rows
            .filter_map(|body| Some(read_config(&serde_json::from_str(body).ok()?)))
            .collect();
    }
    // The configurations cannot be read. Assume the worst: one that has no values at all.
    vec![Config::new()]
}

/// Whether Kong has loaded `plugin`, and will load other code for it. That is not so for a first
/// install, nor if kctl adopts a plugin that was installed by hand and leaves its files in place.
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
