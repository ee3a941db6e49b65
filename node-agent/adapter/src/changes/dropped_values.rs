//! Finds the values that a change of release takes out of effect, to show them to the user.
//!
//! A value is *dropped* if the new release's schema has no field for it. It stays in the database,
//! but Kong no longer shows it. The agent records the paths of such *hidden* fields, so that the
//! preflight of a later release that has them again does not report them as missing.
//!
//! The *preflight* tests a release against the plugin's *entities*, its configurations in Kong,
//! before the running Kong gets it.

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

use crate::{Kong, entities};

/// A report names at most this many values.
const MAX_NAMED: usize = 10;
/// A report shortens each value to this length, because it may be a whole certificate or script.
const SHOWN_CHARS: usize = 80;
/// The time limit for optional requests in a *rescue*: an urgent return to the previous release,
/// which may end harm to clients.
const RESCUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The values that one plugin loses.
struct Summary {
    /// Descriptions of the first few. Defaults come last.
    first: Vec<String>,
    count: u64,
}

impl Summary {
    /// Kong could not list the values. A plugin that loses nothing gets no report at all, so a
    /// count of 0 tells the user that unknown values may be dropped.
    const UNKNOWN: Self = Self {
        first: Vec::new(),
        count: 0,
    };
}

enum Losses {
    NothingToReport,
    Found(Summary),
}

impl Kong {
    /// The time limit for a request to Kong that a change can do without. Except in a rescue, it is
    /// as long as the limit for verifying a reload.
    pub(crate) fn optional_request_timeout(&self, purpose: Purpose) -> Duration {
        if purpose == Purpose::Rescue {
            RESCUE_TIMEOUT
        } else {
            self.node.limits.proof
        }
    }

    /// Lists the values that each plugin in `intent` loses when Kong goes from the releases in
    /// `before` to those in `wanted`, and saves their paths as hidden fields. Call it before the
    /// reload, while Kong still shows them.
    pub(crate) async fn find_dropped_values(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
    ) -> Vec<DroppedValues> {
        let mut reports = Vec::new();
        for (plugin, operation) in &intent.operations {
            let Some((old, new)) = before.listed.get(plugin).zip(wanted.listed.get(plugin)) else {
                // The plugin is being installed or removed.
                continue;
            };
            let old_schema = self.node.schemas().get(&old.digest);
            let new_schema = self.node.schemas().get(&new.digest);
            let Some((mut old_schema, new_schema)) = old_schema.zip(new_schema) else {
                // Without both schemas, the agent cannot tell whether any field is lost.
                continue;
            };
            if !loses_fields(&old_schema.config, &new_schema.config) {
                continue;
            }

            // The report must also mask the fields that users have marked as secret.
            if let Some(secrets) = self.secrets.lock().marked.get(plugin.as_str()) {
                old_schema.secrets.extend(secrets.iter().cloned());
            }
            let listing = tokio::time::timeout(
                self.optional_request_timeout(intent.purpose),
                self.record_and_summarize_losses(plugin, wanted, &old_schema, &new_schema),
            );
            let Summary { first, count } = match listing.await {
                Ok(Ok(Losses::NothingToReport)) => continue,
                Ok(Ok(Losses::Found(summary))) => summary,
                // Kong failed to list the entities, or took too long.
                Ok(Err(_)) | Err(_) => Summary::UNKNOWN,
            };
            reports.push(DroppedValues {
                plugin: plugin.to_string(),
                operation: operation.clone(),
                version: new.version.clone(),
                first,
                count,
            });
        }
        reports
    }

    fn hidden_path(&self, plugin: &PluginName) -> PathBuf {
        self.node
            .config
            .state_dir
            .join(format!("hidden-{plugin}.json"))
    }

    /// Reads which fields earlier changes of the plugin have hidden, by the id of the entity.
    pub(crate) fn hidden_fields(&self, plugin: &PluginName) -> HiddenFields {
        read_json(&self.hidden_path(plugin)).unwrap_or_default()
    }

    fn save_hidden_fields(&self, plugin: &PluginName, hidden: &HiddenFields) {
        let json = serde_json::to_vec(hidden).unwrap_or_default();
        if let Err(error) = write_private(&self.hidden_path(plugin), &json) {
            tracing::warn!(%plugin, %error, "cannot record which fields are dropped");
        }
    }

    /// Saves which fields each entity in `bodies` loses, in addition to those that it lost in
    /// earlier changes. Returns each new loss with the body of its entity.
    fn record_hidden_fields<'a>(
        &self,
        plugin: &PluginName,
        bodies: &'a [Value],
        old_schema: &Schema,
        new_schema: &Schema,
    ) -> Vec<(&'a Value, Loss)> {
        // Build the record anew, so that it forgets deleted entities.
        let mut hidden_before = self.hidden_fields(plugin);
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
        self.save_hidden_fields(plugin, &hidden);
        all_losses
    }

    /// Finds the dropped values in the plugin's entities, and adds them to its hidden fields.
    async fn record_and_summarize_losses(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
        old_schema: &Schema,
        new_schema: &Schema,
    ) -> Result<Losses, Failure> {
        let prepared = self.node.read_prepared()?;
        let api = self.node.admin_api(&prepared);
        let entities = match &api {
            Some(api) => api.entities(plugin).await?,
            None => config_cache::entities(self.node.prefix(), &prepared, plugin.as_str()),
        };
        // An entity loses nothing if the declarative file has other values for it.
        let coming = entities::find_coming_configs(&self.node, &prepared, wanted).await;
        let bodies: Vec<Value> = entities
            .iter()
            .filter(|entity| !coming.contains_key(&entity.id))
            .filter_map(|entity| serde_json::from_str(&entity.body).ok())
            .collect();

        let all_losses = self.record_hidden_fields(plugin, &bodies, old_schema, new_schema);

        // A data plane has no Admin API to look up the names of routes. It reports nothing, and the
        // agent on Kong's control plane reports the same entities.
        let Some(api) = api else {
            return Ok(Losses::NothingToReport);
        };
        if all_losses.is_empty() {
            return Ok(Losses::NothingToReport);
        }

        let user_values = all_losses.iter().filter(|(_, loss)| !loss.is_default);
        let defaults = all_losses.iter().filter(|(_, loss)| loss.is_default);
        let named_losses: Vec<_> = user_values.chain(defaults).take(MAX_NAMED).collect();

        let mut lines = Vec::new();
        for (body, loss) in named_losses {
            lines.push(format!(
                "{}: {}",
                api.scope_of(body).await.describe(),
                describe(loss)
            ));
        }
        Ok(Losses::Found(Summary {
            first: lines,
            count: all_losses.len() as u64,
        }))
    }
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
