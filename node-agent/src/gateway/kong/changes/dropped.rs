//! Finds the values that a change of release takes out of effect, to show them to the user.

use std::time::Duration;

use kctl_kong_config::fit::{Loss, loses_fields, losses};
use kctl_kong_config::schema::Schema;
use kctl_shared::configs::DroppedValues;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Purpose};
use serde_json::Value;

use crate::gateway::admin_api::AdminApi;
use crate::gateway::kong::Kong;
use crate::gateway::{Intent, WantedPlugins};

/// Values that a report names.
const NAMED: usize = 10;
/// A value may be a whole certificate or script.
const SHOWN_CHARS: usize = 80;
/// How long a rescue waits for a list that only informs.
const RESCUE_PATIENCE: Duration = Duration::from_secs(1);

impl Kong {
    /// How long a change waits for an answer of Kong that it can do without.
    pub(super) fn patience(&self, purpose: Purpose) -> Duration {
        if purpose == Purpose::Rescue { RESCUE_PATIENCE } else { self.limits.proof }
    }

    /// Call it before the reload. Afterwards, Kong no longer shows these values.
    pub(super) async fn find_dropped(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
    ) -> Vec<DroppedValues> {
        let Ok(api) = self.entities_api() else { return Vec::new() };
        let mut found = Vec::new();
        for (plugin, operation) in &intent.operations {
            let Some((old, new)) = before.listed.get(plugin).zip(wanted.listed.get(plugin)) else { continue };
            let Some((mut from, to)) = self.schemas().get(&old.digest).zip(self.schemas().get(&new.digest))
            else {
                continue;
            };
            if !loses_fields(&from.config, &to.config) {
                continue;
            }

            from.secrets.extend(intent.secrets.get(plugin.as_str()).into_iter().flatten().cloned());
            let listing = tokio::time::timeout(self.patience(intent.purpose), list(&api, plugin, &from, &to));
            let (first, count) = match listing.await {
                Ok(Ok((_, 0))) => continue,
                Ok(Ok(listed)) => listed,
                _ => (Vec::new(), 0),
            };
            found.push(DroppedValues {
                plugin: plugin.to_string(),
                operation: operation.clone(),
                version: new.version.clone(),
                first,
                count,
            });
        }
        found
    }

    /// Replaces what the node reports about the changed plugins.
    pub(super) fn report_dropped(&self, intent: &Intent, found: Vec<DroppedValues>) {
        let mut reported = self.dropped.lock();
        reported.retain(|values| intent.operations.keys().all(|plugin| plugin.as_str() != values.plugin));
        reported.extend(found);
    }
}

/// Lines for the first values, and the number of all. Defaults come last.
async fn list(
    api: &AdminApi,
    plugin: &PluginName,
    from: &Schema,
    to: &Schema,
) -> Result<(Vec<String>, u64), Failure> {
    let entities = api.entities(plugin).await?;
    let bodies: Vec<Value> =
        entities.iter().filter_map(|entity| serde_json::from_str(&entity.body).ok()).collect();
    let mut all = Vec::new();
    for body in &bodies {
        let Some(config) = body["config"].as_object() else { continue };
        all.extend(losses(from, to, config).into_iter().map(|loss| (body, loss)));
    }
    all.sort_by_key(|(_, loss)| loss.is_default);

    let mut lines = Vec::new();
    for (body, loss) in all.iter().take(NAMED) {
        lines.push(format!("{}: {}", api.scope_of(body).await.describe(), describe(loss)));
    }
    Ok((lines, all.len() as u64))
}

fn describe(loss: &Loss) -> String {
    let mut value = loss.value.to_string();
    if let Some((end, _)) = value.char_indices().nth(SHOWN_CHARS) {
        value.replace_range(end.., "…");
    }
    let note = if loss.is_default { " (the default)" } else { "" };
    format!("{} = {value}{note}", loss.path)
}
