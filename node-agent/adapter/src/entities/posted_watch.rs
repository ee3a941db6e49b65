//! Observes a Kong that gets its configuration only through `POST /config`, such as a pod of the
//! ingress controller.
//!
//! It reports whether Kong still waits for its first configuration. For each plugin in use, it also
//! reports advice: the Kubernetes objects that the user must delete to remove the plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kctl_kong::admin_api::{AdminApi, KongReadiness};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::spec::PostedConfig;
use tokio::time::Instant;

use crate::node::KongNode;

/// How long advice is reused without asking Kong. A controller may post every few seconds.
const ADVICE_TTL: Duration = Duration::from_secs(5);

/// Shared by observations and probes.
#[derive(Debug, Default)]
pub(crate) struct PostedConfigWatch {
    /// Kong has been ready at least once since the agent started.
    has_been_ready: AtomicBool,
    last_advice: tokio::sync::Mutex<Option<RemovalAdvice>>,
}

/// Which Kubernetes objects the user must delete, so that `plugins` can be removed.
#[derive(Debug)]
struct RemovalAdvice {
    plugins: BTreeSet<String>,
    by_plugin: BTreeMap<String, String>,
    checked_at: Instant,
    /// Kong's hash of its configuration at that time.
    hash: Option<String>,
}

impl PostedConfigWatch {
    /// Reports whether Kong still waits for its first configuration, and how to remove each plugin
    /// that is `in_use`.
    pub async fn observe(
        &self,
        node: &KongNode,
        prepared: &KongEnv,
        readiness: Option<&KongReadiness>,
        in_use: &BTreeSet<String>,
    ) -> PostedConfig {
        let mut advice = BTreeMap::new();
        if !in_use.is_empty()
            && let Some(api) = node.admin_api(prepared)
        {
            let mut last = self.last_advice.lock().await;
            *last = refresh_advice(last.take(), &api, in_use).await;
            advice.extend(last.iter().flat_map(|last| last.by_plugin.clone()));
        }
        self.record_readiness(readiness);
        let awaited = self.awaits_config(readiness);
        PostedConfig { awaited, advice }
    }

    pub fn record_readiness(&self, readiness: Option<&KongReadiness>) {
        if readiness == Some(&KongReadiness::Ready) {
            self.has_been_ready.store(true, Ordering::Relaxed);
        }
    }

    /// Whether Kong is unready only because it has never had a configuration.
    pub fn awaits_config(&self, readiness: Option<&KongReadiness>) -> bool {
        let was_ready = self.has_been_ready.load(Ordering::Relaxed);
        !was_ready && readiness.is_some_and(KongReadiness::lacks_configuration)
    }
}

/// Searches Kong's entities for `plugins`, unless the `last` advice still holds.
async fn refresh_advice(
    last: Option<RemovalAdvice>,
    api: &AdminApi,
    plugins: &BTreeSet<String>,
) -> Option<RemovalAdvice> {
    let last = last.filter(|last| last.plugins == *plugins);
    let age = last.as_ref().map(|last| last.checked_at.elapsed());
    if age.is_some_and(|age| age < ADVICE_TTL) {
        return last;
    }
    let hash = api.configuration_hash().await.ok()?;
    let by_plugin = match last {
        // A Kong that reports no hash is searched every time.
        Some(last) if hash.is_some() && last.hash == hash => last.by_plugin,
        _ => {
            let uses = api.find_uses(plugins).await.ok()?;
            uses.into_iter()
                .filter_map(|(plugin, objects)| Some((plugin, objects.advice()?)))
                .collect()
        }
    };
    Some(RemovalAdvice {
        plugins: plugins.clone(),
        by_plugin,
        checked_at: Instant::now(),
        hash,
    })
}
