//! Finds the plugin configurations that the owner of the declarative file has edited, and that Kong
//! has not loaded yet. Such a [`Rewrite`] lets a release and its values change in one reload.
//!
//! The new release gets these values, so checks must use them in place of Kong's.

use std::collections::BTreeMap;

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong_config::declarative::{Rewrite, find_rewrites};
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::{Value, json};

use super::declared::{DeclaredText, has_loaded, read_declared_text, time_to_load};
use super::file_drift::compare_with_kong;
use super::revert_for;
use crate::node::KongNode;

/// The edited configurations, by plugin.
pub(crate) type Rewrites = BTreeMap<PluginName, Vec<Rewrite>>;

/// The `config` that the reload to `wanted` gives each rewritten entity, by its id in Kong.
pub(crate) async fn find_edited_configs(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> BTreeMap<String, Value> {
    // After a failure, callers use Kong's values. The check before the reload reports the failure.
    let rewrites = read_rewrites(node, prepared, wanted)
        .await
        .unwrap_or_default();
    rewrites
        .into_values()
        .flatten()
        .filter_map(|rewrite| Some((rewrite.loaded?.id, rewrite.config)))
        .collect()
}

/// The rewrites that the running releases reject. Kong cannot have loaded these, so they are meant
/// for the new release. Any other difference may mean that `POST /config` has changed Kong since it
/// loaded the file, and a reload must not overwrite that.
pub(super) async fn find_rejected_rewrites(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
    api: &AdminApi,
) -> Result<Rewrites, Failure> {
    let mut rejected = Rewrites::new();
    for (plugin, rewrites) in read_rewrites(node, prepared, wanted).await? {
        let mut rewrites = select_rejected(api, &plugin, rewrites).await?;
        if !rewrites.is_empty() {
            use_exact_values(api, &plugin, &mut rewrites).await?;
            rejected.insert(plugin, rewrites);
        }
    }
    Ok(rejected)
}

/// Compares Kong with the text that it would load, for the plugins that get another release.
async fn read_rewrites(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<Rewrites, Failure> {
    let Some(DeclaredText { text, place }) = read_declared_text(node, prepared)? else {
        return Ok(Rewrites::new());
    };
    let Some(api) = node.admin_api(prepared) else {
        return Ok(Rewrites::new());
    };
    // A return to a former release first reverts the edits that were made for its successor.
    let text = revert_for(node, wanted, &text).unwrap_or(text);
    let running = node.running_plugins().listed;
    let mut plugins = Vec::new();
    for (plugin, release) in &wanted.listed {
        let running_digest = running.get(plugin).map(|running| running.digest);
        if running_digest != Some(release.digest) && text.contains(plugin.as_str()) {
            plugins.push(plugin);
        }
    }
    if plugins.is_empty() || has_loaded(&api, &text).await? {
        return Ok(Rewrites::new());
    }

    let api = api.with_extra_time(time_to_load(text.len() as u64));
    compare_with_kong(&api, &place, &text, |file, running, schemas| {
        let mut rewrites = Rewrites::new();
        for plugin in plugins {
            let found = find_rewrites(plugin.as_str(), file, running, schemas);
            rewrites.insert(plugin.clone(), found);
        }
        rewrites
    })
    .await
}

async fn select_rejected(
    api: &AdminApi,
    plugin: &PluginName,
    rewrites: Vec<Rewrite>,
) -> Result<Vec<Rewrite>, Failure> {
    let mut rejected = Vec::new();
    for rewrite in rewrites {
        let mut body = json!({"name": plugin.as_str()});
        // Kong rejects even an empty `config` if the schema declares none.
        if rewrite.config.is_object() {
            body["config"] = rewrite.config.clone();
        }
        let errors = api.validate(&body).await?;
        // Kong does not run the plugin yet, so no running release can reject any of its values.
        if errors.contains_key("name") {
            break;
        }
        if !errors.is_empty() {
            rejected.push(rewrite);
        }
    }
    Ok(rejected)
}

/// Replaces each rewrite's former values, which a rollback writes into the file, with those from
/// `/plugins`. They came from `GET /config`, which leaves some quotes out, and may have a secret in
/// place of its vault reference.
async fn use_exact_values(
    api: &AdminApi,
    plugin: &PluginName,
    rewrites: &mut [Rewrite],
) -> Result<(), Failure> {
    let entities = api.entities(plugin).await?;
    let bodies = BTreeMap::from_iter(entities.into_iter().map(|entity| (entity.id, entity.body)));
    for loaded in rewrites.iter_mut().flat_map(|rewrite| &mut rewrite.loaded) {
        if let Some(body) = bodies.get(&loaded.id)
            && let Ok(body) = serde_json::from_str::<Value>(body)
        {
            loaded.config = body["config"].clone();
        }
    }
    Ok(())
}
