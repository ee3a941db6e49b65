//! Finds the configured values for which a new release has no field, to show them to the user.
//!
//! Such a value stays in the database, but Kong no longer shows it. The agent records the paths of
//! these hidden fields, so that the test of a later release that has them again does not report
//! them as missing.

use std::path::PathBuf;
use std::time::Duration;

use kctl_host::durable::read_json;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::HiddenFields;
use kctl_kong_config::fit::{Loss, find_losses, loses_fields};
use kctl_kong_config::schema::Schema;
use kctl_net::tls::write_private;
use kctl_protocol::configs::DroppedValues;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_protocol::text::abbreviate;
use kctl_reconcile::gateway::Intent;
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::Value;

use crate::entities::find_edited_configs;
use crate::node::KongNode;
use crate::secrets::SecretReader;

/// A report names at most this many values.
const MAX_NAMED: usize = 10;
/// A report shortens each value to this length, because it may be a whole certificate or script.
const SHOWN_CHARS: usize = 80;
/// The time limit for optional requests in an urgent return to the previous release, which may
/// end harm to clients.
const RESCUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The values that one plugin loses.
#[derive(Default)]
struct Summary {
    /// Descriptions of the first few. Defaults come last.
    first: Vec<String>,
    count: u64,
}

/// The time limit for a request to Kong that a change can do without.
pub(super) fn optional_request_timeout(node: &KongNode, purpose: Purpose) -> Duration {
    if purpose == Purpose::Rescue {
        RESCUE_TIMEOUT
    } else {
        node.limits.proof
    }
}

/// Lists the values that each plugin in `intent` loses when Kong goes from the releases in
/// `before` to those in `wanted`, and saves their paths as hidden fields. Call it before the
/// reload, while Kong still shows them.
pub(super) async fn find_dropped_values(
    node: &KongNode,
    secrets: &SecretReader,
    wanted: &WantedPlugins,
    before: &WantedPlugins,
    intent: &Intent,
) -> Vec<DroppedValues> {
    let mut reports = Vec::new();
    for (plugin, operation) in &intent.operations {
        let (Some(release), Some(mut old_schema), Some(new_schema)) = (
            wanted.listed.get(plugin),
            node.schema_of(plugin, before),
            node.schema_of(plugin, wanted),
        ) else {
            // Without both schemas, as for an install or a removal, no lost field is known.
            continue;
        };
        if !loses_fields(&old_schema.config, &new_schema.config) {
            continue;
        }

        // The report must also mask the fields that users have marked as secret.
        if let Some(fields) = secrets.marked.lock().get(plugin.as_str()) {
            old_schema.secrets.extend(fields.iter().cloned());
        }
        let listing = tokio::time::timeout(
            optional_request_timeout(node, intent.purpose),
            record_and_summarize_losses(node, plugin, wanted, &old_schema, &new_schema),
        );
        let Summary { first, count } = match listing.await {
            Ok(Ok(None)) => continue,
            Ok(Ok(Some(summary))) => summary,
            // Kong failed to list the entities, or took too long. A count of 0 tells the user so.
            Ok(Err(_)) | Err(_) => Summary::default(),
        };
        reports.push(DroppedValues {
            plugin: plugin.to_string(),
            operation: operation.clone(),
            version: release.version.clone(),
            first,
            count,
        });
    }
    reports
}

fn hidden_path(node: &KongNode, plugin: &PluginName) -> PathBuf {
    node.config.state_dir.join(format!("hidden-{plugin}.json"))
}

/// Reads which fields earlier changes of the plugin have hidden, by the id of the entity.
pub(crate) fn hidden_fields(node: &KongNode, plugin: &PluginName) -> HiddenFields {
    read_json(&hidden_path(node, plugin)).unwrap_or_default()
}

/// Saves which fields each entity in `bodies` loses, in addition to those that it lost in
/// earlier changes. Returns each new loss with the body of its entity.
fn record_hidden_fields<'a>(
    node: &KongNode,
    plugin: &PluginName,
    bodies: &'a [Value],
    old_schema: &Schema,
    new_schema: &Schema,
) -> Vec<(&'a Value, Loss)> {
    // Build the record anew, so that it forgets deleted entities.
    let mut hidden_before = hidden_fields(node, plugin);
    let mut hidden = HiddenFields::new();
    let mut all_losses = Vec::new();
    for body in bodies {
        let Some(config) = body["config"].as_object() else {
            continue;
        };
        let entity_losses = find_losses(old_schema, new_schema, config);
        let id = body["id"].as_str().unwrap_or_default();
        let mut paths = hidden_before.remove(id).unwrap_or_default();
        paths.extend(entity_losses.iter().map(|loss| loss.path.clone()));
        hidden.insert(id.to_owned(), paths);
        all_losses.extend(entity_losses.into_iter().map(|loss| (body, loss)));
    }
    let json = serde_json::to_vec(&hidden).unwrap_or_default();
    if let Err(error) = write_private(&hidden_path(node, plugin), &json) {
        tracing::warn!(%plugin, %error, "cannot record which fields are dropped");
    }
    all_losses
}

/// Finds the dropped values in the plugin's entities, and adds them to its hidden fields. Returns
/// `None` if there is nothing to report.
async fn record_and_summarize_losses(
    node: &KongNode,
    plugin: &PluginName,
    wanted: &WantedPlugins,
    old_schema: &Schema,
    new_schema: &Schema,
) -> Result<Option<Summary>, Failure> {
    let prepared = node.read_prepared()?;
    let api = node.admin_api(&prepared);
    let entities = match &api {
        Some(api) => api.entities(plugin).await?,
        None => config_cache::entities(node.prefix(), &prepared, plugin.as_str()),
    };
    // Skip the entities that the user has edited in the declarative file: the reload replaces them.
    let edited = find_edited_configs(node, &prepared, wanted).await;
    let bodies: Vec<Value> = entities
        .iter()
        .filter(|entity| !edited.contains_key(&entity.id))
        .filter_map(|entity| serde_json::from_str(&entity.body).ok())
        .collect();

    let all_losses = record_hidden_fields(node, plugin, &bodies, old_schema, new_schema);

    // A data plane has no Admin API to look up the names of routes. It reports nothing, and the
    // agent on Kong's control plane reports the same entities.
    let Some(api) = api else {
        return Ok(None);
    };
    if all_losses.is_empty() {
        return Ok(None);
    }

    let user_values = all_losses.iter().filter(|(_, loss)| !loss.is_default);
    let defaults = all_losses.iter().filter(|(_, loss)| loss.is_default);
    let mut lines = Vec::new();
    for (body, loss) in Vec::from_iter(user_values.chain(defaults).take(MAX_NAMED)) {
        let scope = api.scope_of(body).await;
        lines.push(format!("{}: {}", scope.describe(), describe(loss)));
    }
    Ok(Some(Summary {
        first: lines,
        count: all_losses.len() as u64,
    }))
}

fn describe(loss: &Loss) -> String {
    let value = abbreviate(loss.value.to_string(), SHOWN_CHARS);
    let note = if loss.is_default {
        " (the default)"
    } else {
        ""
    };
    format!("{} = {value}{note}", loss.path)
}
