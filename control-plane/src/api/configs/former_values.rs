//! Masks secrets in the errors of old agents.
//!
//! Agents before 0.6.0 quoted configuration values in their errors, and the state keeps those
//! errors. This task gives the configurations of all kept revisions to the masker, which hides
//! their secret values in every view.

use std::collections::HashSet;
use std::future::pending;
use std::time::Duration;

use kctl_kong_config::exchange::{ConfigSet, Json as _};
use kctl_kong_config::secret::Secrets;
use kctl_protocol::level::FeatureLevel;
use kctl_storage::vault::Vault;
use serde_json::json;

use super::store::load_set_json;
use crate::status_publisher::StatusPublisher;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Follows new revisions until the cluster is at feature level 7, which came with 0.6.0, and the
/// masker has the configurations of every revision.
///
/// Then idles, because a task that returned would stop the member.
pub(crate) async fn learn_former_values(publisher: StatusPublisher, vault: Vault) {
    let mut loaded_sets = HashSet::new();
    let mut known_configs = HashSet::new();
    loop {
        let (level, groups) = publisher.consensus.with_state(|state| {
            let groups = state.groups.iter();
            let configs = groups.map(|(name, group)| (name.clone(), group.configs.clone()));
            (state.level(), Vec::from_iter(configs))
        });
        let mut has_loaded_all = true;
        for (group, configs) in groups {
            // `set` is the digest of the stored file that has all of a revision's configurations.
            for set in configs.revisions.iter().map(|revision| revision.set) {
                if loaded_sets.contains(&set) {
                    continue;
                }
                let Ok(bytes) = load_set_json(&vault, &group, &set).await else {
                    has_loaded_all = false;
                    continue;
                };
                loaded_sets.insert(set);
                for entry in ConfigSet::from_json(&bytes).unwrap_or_default().entries {
                    let entity = json!({ "name": entry.name, "config": entry.config });
                    if known_configs.insert(entity.to_string()) {
                        let paths = configs.secrets.get(&entry.name);
                        let secrets = paths.map_or(Secrets::NONE, Secrets::at);
                        publisher.masker.write().add_entity(&entity, &secrets);
                    }
                }
            }
        }
        if has_loaded_all && level >= FeatureLevel::SEVEN {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Free the memory, which the idle task would keep.
    drop(known_configs);
    pending().await
}
