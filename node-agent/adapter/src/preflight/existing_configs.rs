//! Reads the configurations that plugins have in Kong, as their new releases would get them. The
//! results are copies for a test; Kong's own entities do not change.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::{ExistingConfigs, HiddenFields};
use kctl_kong_config::fit::{find_losses, fit_entity};
use kctl_kong_config::schema::Schema;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{ConfigCheck, ConfigChecks};
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::Value;

use super::late_defaults::read_prepared_if_cached;
use super::partials::merge_partials;
use crate::changes::dropped_values::hidden_fields;
use crate::entities::find_edited_configs;
use crate::node::KongNode;

/// Reads the configurations of each plugin in `checks`, as its release in `wanted` would get
/// them. `prepared` has Kong's settings, as `kong prepare` wrote them.
pub(super) async fn read_existing_configs(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
    checks: &ConfigChecks,
) -> Result<Vec<ExistingConfigs>, Failure> {
    let node_api = node.admin_api(prepared);
    let names: Vec<_> = checks.keys().collect();
    let entities_by_plugin = match &node_api {
        Some(api) => api.entities_of(&names).await?,
        // A node without an Admin API may have cached its configuration on disk.
        None => names
            .iter()
            .map(|name| config_cache::entities(node.prefix(), prepared, name.as_str()))
            .collect(),
    };

    let edited = find_edited_configs(node, prepared, wanted).await;
    let mut all_configs = Vec::new();
    for ((plugin, check), mut entities) in checks.iter().zip(entities_by_plugin) {
        // Skip the entities that the user has edited in the declarative file. The preflight tests
        // their new values when it parses that file.
        entities.retain(|entity| !edited.contains_key(&entity.id));
        // Add the values of the partials, the shared blocks that the entities link to.
        Box::pin(merge_partials(node, prepared, &mut entities)).await?;
        let mut configs = ExistingConfigs {
            entities,
            node_api: node_api.clone(),
            hidden: HiddenFields::new(),
            has_unknown_fields: false,
        };
        fit_entities(node, plugin, wanted, check, &mut configs);
        all_configs.push(configs);
    }
    Ok(all_configs)
}

/// Takes the values for which the wanted release has no field out of `configs`.
///
/// A change may drop only default values, unless it is a rollback or its operation allows more
/// (`may_drop_values`). An entity that would lose more stays unchanged, so the test rejects it.
fn fit_entities(
    node: &KongNode,
    plugin: &PluginName,
    wanted: &WantedPlugins,
    check: &ConfigCheck,
    configs: &mut ExistingConfigs,
) {
    let Some(new_schema) = node.schema_of(plugin, wanted) else {
        return;
    };
    let running_schema = node.schema_of(plugin, &node.last_proven_plugins());
    if let Some(running_schema) = &running_schema {
        configs.hidden = find_hidden_fields(node, plugin, running_schema);
    }

    for entity in &mut configs.entities {
        let mut draft: Value = serde_json::from_str(&entity.body).unwrap_or_default();
        let Some(Value::Object(config)) = draft.get_mut("config") else {
            continue;
        };
        // Only the running release's schema tells which values are defaults.
        let may_drop = check.may_drop_values
            || running_schema.as_ref().is_some_and(|running_schema| {
                let losses = find_losses(running_schema, &new_schema, config);
                losses.iter().all(|loss| loss.is_default)
            });
        let removed_values = fit_entity(&new_schema, &mut draft);
        // The entity fits already, unless the new schema has no `config`, which must then go too.
        if removed_values.is_empty() && new_schema.has_config {
            continue;
        }
        if may_drop || removed_values.is_empty() {
            entity.body = draft.to_string();
        } else {
            configs.has_unknown_fields = true;
        }
    }
}

/// Lists, by entity id, the fields that have a value which Kong does not show. An earlier change
/// has dropped them from the schema, but Kong still stores their values. So the test must not
/// report them as missing if the wanted release requires them again.
fn find_hidden_fields(
    node: &KongNode,
    plugin: &PluginName,
    running_schema: &Schema,
) -> HiddenFields {
    let mut hidden = hidden_fields(node, plugin);
    for paths in hidden.values_mut() {
        paths.retain(|path| !running_schema.has_field(path));
    }

    // Some nodes reload from a cache on disk, which each new configuration overwrites. There, only
    // the values that are still in the cache count.
    let Some(prepared) = read_prepared_if_cached(node) else {
        return hidden;
    };
    let stored = config_cache::read_stored(node.prefix(), &prepared).unwrap_or_default();
    for (id, paths) in &mut hidden {
        let row = stored.get(id).unwrap_or(&Value::Null);
        paths.retain(|path| {
            let pointer = format!("/{}", path.replace('.', "/"));
            row.pointer(&pointer).is_some()
        });
    }
    hidden
}
