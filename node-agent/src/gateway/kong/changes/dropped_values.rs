//! Finds the values that a change of release takes out of effect, to show them to the user.

use std::path::PathBuf;
use std::time::Duration;

use kctl_kong_config::fit::{Loss, loses_fields, losses};
use kctl_kong_config::schema::Schema;
use kctl_net::tls::write_private;
use kctl_shared::configs::DroppedValues;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Purpose};
use serde_json::Value;

use crate::durable::read_json;
use crate::gateway::entities::config_cache;
use crate::gateway::kong::Kong;
use crate::gateway::scratch::preflight::HiddenFields;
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
        if purpose == Purpose::Rescue {
            RESCUE_PATIENCE
        } else {
            self.limits.proof
        }
    }

    /// Call it before the reload. Afterwards, Kong no longer shows these values.
    pub(super) async fn find_dropped(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
    ) -> Vec<DroppedValues> {
        let mut found = Vec::new();
        for (plugin, operation) in &intent.operations {
            let Some((old, new)) = before.listed.get(plugin).zip(wanted.listed.get(plugin)) else {
                continue;
            };
            let Some((mut from, to)) = self
                .schemas()
                .get(&old.digest)
                .zip(self.schemas().get(&new.digest))
            else {
                continue;
            };
            if !loses_fields(&from.config, &to.config) {
                continue;
            }

            from.secrets.extend(
                intent
                    .secrets
                    .get(plugin.as_str())
                    .into_iter()
                    .flatten()
                    .cloned(),
            );
            let listing = tokio::time::timeout(
                self.patience(intent.purpose),
                self.list_dropped(plugin, &from, &to),
            );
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
        reported.retain(|values| {
            intent
                .operations
                .keys()
                .all(|plugin| plugin.as_str() != values.plugin)
        });
        reported.extend(found);
    }

    fn hidden_path(&self, plugin: &PluginName) -> PathBuf {
        self.config.state_dir.join(format!("hidden-{plugin}.json"))
    }

    /// The fields whose values changes of the plugin's release have dropped.
    pub(super) fn hidden_fields(&self, plugin: &PluginName) -> HiddenFields {
        read_json(&self.hidden_path(plugin)).unwrap_or_default()
    }

    /// Lines for the first values, and the number of all. Defaults come last. Also records the [`Self::hidden_fields`].
    async fn list_dropped(
        &self,
        plugin: &PluginName,
        from: &Schema,
        to: &Schema,
    ) -> Result<(Vec<String>, u64), Failure> {
        let prepared = self.prepared()?;
        let api = self.admin(&prepared);
        let entities = match &api {
            Some(api) => api.entities(plugin).await?,
            None => config_cache::entities(self.prefix(), &prepared, plugin.as_str()),
        };
        let bodies: Vec<Value> = entities
            .iter()
            .filter_map(|entity| serde_json::from_str(&entity.body).ok())
            .collect();
        let mut earlier = self.hidden_fields(plugin);
        let mut hidden = HiddenFields::new();
        let mut all = Vec::new();
        for body in &bodies {
            let Some(config) = body["config"].as_object() else {
                continue;
            };
            let lost = losses(from, to, config);
            let id = body["id"].as_str().unwrap_or_default();
            let paths = earlier
                .remove(id)
                .into_iter()
                .flatten()
                .chain(lost.iter().map(|loss| loss.path.clone()));
            hidden.insert(id.to_owned(), paths.collect());
            all.extend(lost.into_iter().map(|loss| (body, loss)));
        }
        if let Err(error) = write_private(
            &self.hidden_path(plugin),
            &serde_json::to_vec(&hidden).unwrap_or_default(),
        ) {
            tracing::warn!(%plugin, %error, "cannot record which fields are dropped");
        }

        // The control plane reports for its data planes, because it knows the names of routes.
        let Some(api) = api else {
            return Ok((Vec::new(), 0));
        };
        all.sort_by_key(|(_, loss)| loss.is_default);

        let mut lines = Vec::new();
        for (body, loss) in all.iter().take(NAMED) {
            lines.push(format!(
                "{}: {}",
                api.scope_of(body).await.describe(),
                describe(loss)
            ));
        }
        Ok((lines, all.len() as u64))
    }
}

fn describe(loss: &Loss) -> String {
    let mut value = loss.value.to_string();
    if let Some((end, _)) = value.char_indices().nth(SHOWN_CHARS) {
        value.replace_range(end.., "…");
    }
    let note = if loss.is_default {
        " (the default)"
    } else {
        ""
    };
    format!("{} = {value}{note}", loss.path)
}
