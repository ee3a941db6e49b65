//! Copies the values of partials into plugin configurations, before a temporary Kong tests them.
//!
//! A partial is a Kong entity with a block of values, such as `config.redis`, that several
//! configurations link to. The temporary Kong has no partials, so it could not resolve the links.
//!
//! `prepared` has Kong's effective settings, as `kong prepare` wrote them.

use std::collections::BTreeMap;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::ExistingConfigs;
use kctl_protocol::spec::{Entity, Failure};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_router::entities::{EntityKind, Partials};
use serde_json::Value;

use crate::entities::find_edited_configs;
use crate::node::KongNode;

/// The field of a plugin entity that lists its links to partials.
const LINKS: &str = "partials";

/// Finds the configurations that the user has edited in the declarative file since Kong loaded it.
/// Returns the new `config` of each by its id, with the values of its partials merged in.
pub(crate) async fn merge_edited_configs(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<BTreeMap<String, Value>, Failure> {
    let mut edited = find_edited_configs(node, prepared, wanted).await;
    if edited.is_empty() {
        return Ok(edited);
    }
    let Some(api) = node.admin_api(prepared) else {
        return Ok(edited);
    };
    // The links come from the running Kong's entities, so put each new `config` into its entity.
    let names: Vec<_> = wanted.listed.keys().collect();
    let loaded = api.entities_of(&names).await?;
    let mut rewritten = Vec::new();
    for mut entity in loaded.into_iter().flatten() {
        if let Some(config) = edited.get(&entity.id) {
            entity.body = replace_config(&entity.body, config);
            rewritten.push(entity);
        }
    }
    merge_partials(node, prepared, &mut rewritten).await?;
    for entity in rewritten {
        let row: Value = serde_json::from_str(&entity.body).unwrap_or_default();
        edited.insert(entity.id, row["config"].clone());
    }
    Ok(edited)
}

/// Copies the values of the partials into the `entities` that link to them.
pub(super) async fn merge_partials(
    node: &KongNode,
    prepared: &KongEnv,
    entities: &mut [Entity],
) -> Result<(), Failure> {
    let mut partials = Partials::default();
    if let Some(api) = node.admin_api(prepared) {
        if !entities.iter().any(may_have_links) {
            return Ok(());
        }
        for workspace in api.open_workspaces().await? {
            partials.read(&workspace).await;
        }
    } else {
        let kinds = [EntityKind::Partials, EntityKind::PartialLinks];
        let Some(workspaces) = config_cache::read_workspaces(node.prefix(), prepared, &kinds)
        else {
            return Ok(());
        };
        for workspace in &workspaces {
            partials.read(workspace).await;
        }
    }
    for entity in entities {
        let mut row = serde_json::from_str(&entity.body).unwrap_or_default();
        partials.merge_into(&mut row);
        entity.body = row.to_string();
    }
    Ok(())
}

/// Removes the links that [`merge_partials`] could not resolve, and returns whether there were any.
/// Marks their blocks as `hidden`, so that the test does not report those fields as missing.
pub(super) fn skip_unmerged(configs: &mut ExistingConfigs) -> bool {
    let mut has_skipped = false;
    for entity in configs
        .entities
        .iter_mut()
        .filter(|entity| may_have_links(entity))
    {
        let mut row: Value = serde_json::from_str(&entity.body).unwrap_or_default();
        let Some(Value::Array(links)) = row.as_object_mut().and_then(|row| row.remove(LINKS))
        else {
            continue;
        };
        for link in &links {
            // A path such as `config.targets[]` links one element. Hide the whole list then.
            let block = link["path"].as_str().unwrap_or("config");
            let hidden = configs.hidden.entry(entity.id.clone()).or_default();
            hidden.insert(block.trim_end_matches("[]").to_owned());
            has_skipped = true;
        }
        entity.body = row.to_string();
    }
    has_skipped
}

fn may_have_links(entity: &Entity) -> bool {
    entity.body.contains(LINKS)
}

fn replace_config(body: &str, config: &Value) -> String {
    let mut row: Value = serde_json::from_str(body).unwrap_or_default();
    row["config"] = config.clone();
    row.to_string()
}

#[cfg(test)]
mod tests {
    use kctl_router::entities::EntityStore;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_rewritten_configuration_keeps_its_partials() {
        let file = json!({"partials": [{"id": "q", "config": {"port": 1}}]});
        let mut partials = Partials::default();
        partials.read(&EntityStore::from_declarative(&file)).await;
        let link = json!({"id": "q", "path": "config.redis"});
        let loaded = json!({"id": "p", "config": {"old": 1}, "partials": [link]});

        let body = replace_config(&loaded.to_string(), &json!({"new": 2}));
        let mut row: Value = serde_json::from_str(&body).unwrap();
        partials.merge_into(&mut row);
        assert_eq!(row["config"], json!({"new": 2, "redis": {"port": 1}}));
    }
}
