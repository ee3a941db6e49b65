//! Agents before 0.6.0 reported errors with the values that they quote, and the state keeps those
//! errors. This teaches the views the values, as far as the kept revisions have them.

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

/// Follows new revisions until every member is at level 7. Never returns.
pub(crate) async fn learn_former_values(publisher: StatusPublisher, vault: Vault) {
    let mut loaded_sets = HashSet::new();
    let mut known_configs = HashSet::new();
    loop {
        let (level, groups) = publisher.consensus.with_state(|state| {
            let groups = state.groups.iter();
            let configs = groups.map(|(name, group)| (name.clone(), group.configs.clone()));
            (state.level(), Vec::from_iter(configs))
        });
        let mut is_done = level >= FeatureLevel::SEVEN;
        for (group, configs) in groups {
            for set in configs.revisions.iter().map(|revision| revision.set) {
                if loaded_sets.contains(&set) {
                    continue;
                }
                let Ok(bytes) = load_set_json(&vault, &group, &set).await else {
                    is_done = false;
                    continue;
                };
                loaded_sets.insert(set);
                for entry in ConfigSet::from_json(&bytes).unwrap_or_default().entries {
                    let entity = json!({ "name": entry.name, "config": entry.config });
                    if known_configs.insert(entity.to_string()) {
                        let marked = configs.secrets.get(&entry.name);
                        let marked = marked.map_or(Secrets::NONE, Secrets::at);
                        publisher.masker.write().add_entity(&entity, &marked);
                    }
                }
            }
        }
        if is_done {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    drop(known_configs);
    pending().await
}
