//! Guards and observes a Kong that has neither a database nor a declarative file, such as a pod of
//! the ingress controller.
//!
//! Its configuration is posted to `/config` and survives a reload. If that reload drops a plugin
//! that the configuration uses, Kong reports success and then serves no request. The
//! configuration's hash stays the same, so the controller does not repair this. The cached
//! configuration of a data plane survives a reload too.
//!
//! So the agent checks before and after each reload that these configurations use no dropped
//! plugin. `prepared` is the settings that `kong prepare` last wrote.
//!
//! A *scan* asks the Admin API which entities use some plugins. Its result is advice for the user:
//! which Kubernetes objects to delete, so that a plugin can be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_kong::admin_api::listen::{Listener, Server};
use kctl_kong::admin_api::{AdminApi, Readiness};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure, PostedConfig};
use kctl_reconcile::gateway::POSTED_CONFIG_NAME;
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use super::state::Scan;
use crate::Kong;
use crate::changes::preconditions::in_use_failure;

/// Shortest time between two scans for the same plugins. A controller may post every few seconds.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// What to do if the Admin API answers with 5xx.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfBroken {
    Wait,
    /// Reload anyway, to repair the Admin API. While the API is broken, no new configuration can be
    /// posted.
    Reload,
}

impl Kong {
    /// Whether this Kong gets its configuration only through `POST /config`.
    pub(crate) fn is_posted(&self, prepared: &KongEnv) -> bool {
        prepared.home() == ConfigHome::Posted
            && prepared.listener(Server::Admin) != Listener::Off
            && self.lacks_declarative_config(prepared)
    }

    /// Whether Kong has a declarative configuration neither in a file nor inline in a setting.
    fn lacks_declarative_config(&self, prepared: &KongEnv) -> bool {
        self.declarative_file_path(prepared).is_none()
            && matches!(self.declared_string(prepared), Ok(None))
    }

    /// The plugins that Kong may run now, and that the list `names` lacks.
    fn plugins_dropped_by(&self, prepared: &KongEnv, names: &[String]) -> BTreeSet<String> {
        let mut running = prepared
            .dialect
            .expand_bundled(&prepared.plugins().unwrap_or_default());
        // During an unfinished edit of the list, Kong may run the old or the new names.
        running.extend(self.node.state_file.snapshot().unproven_names());
        let after_reload = prepared.dialect.expand_bundled(names);
        &running - &after_reload
    }

    /// Checks that a reload with the list `names` drops no plugin that the posted or cached
    /// configuration uses.
    ///
    /// # Errors
    /// `IN_USE_NOT_ENABLED`, or why the configuration cannot be read.
    pub(crate) async fn check_posted_config_allows(
        &self,
        prepared: &KongEnv,
        names: &[String],
        if_broken: IfBroken,
    ) -> Result<(), Failure> {
        let dropped = self.plugins_dropped_by(prepared, names);
        self.ensure_unused_by_data_plane(prepared, &dropped)?;

        if dropped.is_empty() || !self.is_posted(prepared) {
            return Ok(());
        }

        let uses = match self.node.entities_api() {
            Ok(api) => api.find_uses(&dropped).await,
            Err(failure) => Err(failure),
        };
        match uses {
            Ok(uses) if uses.is_empty() => Ok(()),
            Ok(uses) => {
                let advice = uses.values().find_map(|objects| objects.advice());
                Err(in_use_failure(
                    &uses.into_keys().collect(),
                    POSTED_CONFIG_NAME,
                    advice,
                ))
            }
            Err(failure)
                if failure.code == Code::ADMIN_API_BROKEN && if_broken == IfBroken::Reload =>
            {
                Ok(())
            }
            Err(failure) => {
                let message = format!(
                    "kctl cannot read {POSTED_CONFIG_NAME}, so it does not reload Kong without \
                     {}: {}",
                    join_names(&Vec::from_iter(dropped)),
                    failure.message
                );
                Err(Failure::new(failure.code, message))
            }
        }
    }

    /// Fails if this node's cached data plane configuration uses one of the `dropped` plugins.
    fn ensure_unused_by_data_plane(
        &self,
        prepared: &KongEnv,
        dropped: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        let cached = self
            .entities
            .config_cache()
            .names(self.node.prefix(), prepared);
        let still_used: BTreeSet<String> = cached.intersection(dropped).cloned().collect();
        if still_used.is_empty() {
            return Ok(());
        }
        let advice = "delete it on the control plane, and see that this node is connected to it";
        Err(in_use_failure(
            &still_used,
            "this data plane's cached configuration",
            Some(advice.to_owned()),
        ))
    }

    /// Checks after a reload that the configuration uses no removed plugin. The old workers may
    /// have accepted such a configuration during the reload.
    ///
    /// # Errors
    /// `IN_USE_NOT_ENABLED`, and those of the Admin API.
    pub(crate) async fn check_posted_config_loads(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
    ) -> Result<(), Failure> {
        let removed_plugins = &wanted.unlisted;
        if removed_plugins.is_empty() || !self.is_posted(prepared) {
            return Ok(());
        }
        let Some(api) = self.node.admin_api(prepared) else {
            return Ok(());
        };

        // Kong calls a plugin "enabled" if it has a configuration.
        let mut used = api.root().await?.enabled;
        used.retain(|name| removed_plugins.iter().any(|plugin| plugin.as_str() == name));
        if used.is_empty() {
            Ok(())
        } else {
            Err(in_use_failure(&used, POSTED_CONFIG_NAME, None))
        }
    }

    /// Whether Kong is unready only because it has never had a configuration. Also remembers a Kong
    /// that is ready, so that all later calls return false.
    pub(crate) fn awaits_config(&self, readiness: Option<&Readiness>) -> bool {
        if readiness == Some(&Readiness::Ready) {
            self.entities.record_ready();
        }
        !self.entities.has_been_ready() && readiness.is_some_and(Readiness::lacks_configuration)
    }

    /// Reports whether Kong still waits for its first configuration, and how to remove each plugin
    /// that is `in_use`.
    pub(crate) async fn observe_posted(
        &self,
        prepared: &KongEnv,
        readiness: Option<&Readiness>,
        in_use: &BTreeSet<String>,
    ) -> PostedConfig {
        let advice = self
            .find_removal_advice(prepared, in_use)
            .await
            .unwrap_or_default();
        PostedConfig {
            awaited: self.awaits_config(readiness),
            advice,
        }
    }

    /// Advice on which Kubernetes objects to delete, by plugin. Scans only after the configuration
    /// has changed.
    async fn find_removal_advice(
        &self,
        prepared: &KongEnv,
        plugins: &BTreeSet<String>,
    ) -> Option<BTreeMap<String, String>> {
        if plugins.is_empty() {
            return None;
        }
        let api = self.node.admin_api(prepared)?;
        let mut cache = self.entities.last_scan().await;
        if let Some(scan) = cache.as_ref()
            && scan.plugins == *plugins
            && scan.at.elapsed() < RESCAN_INTERVAL
        {
            return Some(scan.advice.clone());
        }

        let previous = cache.take().filter(|scan| scan.plugins == *plugins);
        *cache = refresh_scan(previous, &api, plugins).await;
        cache.as_ref().map(|scan| scan.advice.clone())
    }
}

/// Scans for `plugins`, unless Kong's configuration still has the hash of the `previous` scan.
async fn refresh_scan(
    previous: Option<Scan>,
    api: &AdminApi,
    plugins: &BTreeSet<String>,
) -> Option<Scan> {
    let hash = api.configuration_hash().await.ok()?;
    let advice = match previous {
        // A Kong that reports no hash is scanned every time.
        Some(scan) if hash.is_some() && scan.hash == hash => scan.advice,
        _ => {
            let uses = api.find_uses(plugins).await.ok()?;
            uses.into_iter()
                .filter_map(|(plugin, objects)| Some((plugin, objects.advice()?)))
                .collect()
        }
    };
    Some(Scan {
        at: Instant::now(),
        hash,
        plugins: plugins.clone(),
        advice,
    })
}
