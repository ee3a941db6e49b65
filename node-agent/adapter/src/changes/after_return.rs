//! Removes what a later release has left in Kong, once Kong runs the former one again.
//!
//! Two things survive a reload:
//!
//! - A posted or cached configuration. If it came under the later release, it may lack defaults of
//!   the former one. The agent posts it again with them.
//! - The entries in `kong.cache`, which the former release may not understand. The agent purges
//!   them.
//!
//! Both need the Admin API. Otherwise the node reports the return as incomplete.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong_config::late_defaults;
use kctl_kong_config::schema::Schema;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_reconcile::wanted::WantedPlugins;

use crate::adapter_state::IncompleteReturn;
use crate::entities::is_posted;
use crate::node::KongNode;
use crate::preflight::late_defaults::{has_cached_config, list_late_defaults};

/// Kong has gone back from the releases of `left` to those of `running`.
pub(crate) async fn complete_return(
    node: &KongNode,
    left: &WantedPlugins,
    running: &WantedPlugins,
) {
    let Ok(prepared) = node.read_prepared() else {
        return;
    };
    for (plugin, release) in &running.listed {
        let later = left.listed.get(plugin);
        if later.is_none_or(|later| later.digest == release.digest) {
            continue;
        }
        let step = Return {
            node,
            prepared: &prepared,
            plugin,
            left,
            running,
        };
        let problems = [step.restore_defaults().await, step.purge_cache().await];
        let problems = Vec::from_iter(problems.into_iter().flatten());
        let incomplete = (!problems.is_empty()).then(|| IncompleteReturn {
            release: release.digest,
            message: format!("{plugin} is back, but {}", problems.join(". Also, ")),
            config_written_at: config_cache::read_write_time(node.prefix(), &prepared),
        });
        if let Err(failure) = node.state_file.record_return(plugin, incomplete) {
            tracing::warn!(%plugin, %failure, "cannot record the return");
        }
    }
}

/// The returns that are still incomplete. A new configuration or a restart of Kong completes them.
pub(crate) fn list_incomplete_returns(node: &KongNode) -> Vec<Failure> {
    let mut returns = node.state_file.snapshot().incomplete_returns;
    returns.retain(|plugin, incomplete| {
        let is_running = |plugins: WantedPlugins| {
            let release = plugins.listed.get(plugin);
            release.is_some_and(|release| release.digest == incomplete.release)
        };
        is_running(node.running_plugins())
            && node.read_prepared_cached().is_ok_and(|prepared| {
                config_cache::read_write_time(node.prefix(), &prepared)
                    == incomplete.config_written_at
            })
    });
    let messages = returns.into_values().map(|incomplete| incomplete.message);
    messages
        .map(|message| Failure::new(Code::RETURN_INCOMPLETE, message))
        .collect()
}

struct Return<'a> {
    node: &'a KongNode,
    prepared: &'a KongEnv,
    plugin: &'a PluginName,
    left: &'a WantedPlugins,
    running: &'a WantedPlugins,
}

impl Return<'_> {
    /// Returns the problem that remains, with its cure.
    async fn restore_defaults(&self) -> Option<String> {
        let Self {
            node,
            prepared,
            plugin,
            ..
        } = *self;
        if !has_cached_config(node, prepared) {
            return None;
        }
        let schema = node.schema_of(plugin, self.running)?;
        let later = node.schema_of(plugin, self.left);
        let late = list_late_defaults(node, plugin, prepared, later.as_ref(), &schema).await;
        if late.is_empty() {
            return None;
        }

        // Only the later schema tells a missing default from a null that the user has set.
        if let (Some(api), Some(later)) = (node.admin_api(prepared), &later)
            && is_posted(node, prepared)
        {
            match self.post_with_defaults(&api, later, &schema).await {
                Ok(()) => return None,
                Err(failure) => tracing::warn!(%plugin, %failure, "cannot post the defaults"),
            }
        }
        Some(format!(
            "it reads nil in place of the default of {}; send the node a changed configuration",
            join_names(&Vec::from_iter(late))
        ))
    }

    async fn post_with_defaults(
        &self,
        api: &AdminApi,
        later: &Schema,
        schema: &Schema,
    ) -> Result<(), Failure> {
        let hash = api.configuration_hash().await?;
        let mut export = api.export_config().await?;
        let entities = export["plugins"].as_array_mut().into_iter().flatten();
        let filled: BTreeSet<_> = entities
            .filter(|entity| entity["name"] == self.plugin.as_str())
            .filter_map(|entity| entity["config"].as_object_mut())
            .flat_map(|config| late_defaults::fill(Some(later), schema, config))
            .collect();
        // A configuration that has come meanwhile has the defaults, and must stay.
        if filled.is_empty() || api.configuration_hash().await? != hash {
            return Ok(());
        }
        match api.load_declarative(&export.to_string()).await?.pop_first() {
            None => Ok(()),
            Some((id, _)) => {
                let message = format!("Kong rejects the configuration {id}");
                Err(Failure::new(Code::DECLARATIVE_CONFIG_INVALID, message))
            }
        }
    }

    /// Returns the problem that remains, with its cure.
    async fn purge_cache(&self) -> Option<String> {
        let Self { node, prepared, .. } = *self;
        let uses_cache = |plugins: &WantedPlugins| {
            let directory = plugins.link_dir.as_ref();
            directory.is_some_and(|links| {
                mentions_cache(&links.join("kong/plugins").join(self.plugin.as_str()))
            })
        };
        if node.must_restart() || !uses_cache(self.running) {
            return None;
        }
        let has_database = prepared.home() == ConfigHome::Database;
        // During an outage of its database, Kong lives on its cache.
        if let Some(api) = node.admin_api(prepared)
            && (!has_database || api.check_database().await.is_ok())
            && api.purge_cache().await.is_ok()
        {
            return None;
        }
        let cure = if has_database {
            "restart Kong"
        } else {
            "send the node a changed configuration, or restart Kong"
        };
        Some(format!(
            "kong.cache may still have entries of the later release; {cure}"
        ))
    }
}

/// Whether a file below `path` names Kong's cache.
fn mentions_cache(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| mentions_cache(&entry.path())),
        Err(_) => {
            fs::read(path).is_ok_and(|code| memchr::memmem::find(&code, b"kong.cache").is_some())
        }
    }
}
