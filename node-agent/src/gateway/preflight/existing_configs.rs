//! Checks the configurations that a plugin has in Kong against the schema of its new release, in a scratch Kong.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::plural;
use kctl_shared::spec::{Entity, Failure};
use serde_json::Value;

use crate::gateway::admin_api::AdminApi;

pub(super) const CONFIG_BREAKS: Code = Code::CONFIG_BREAKS;
/// Configurations that an error names.
const BROKEN_NAMED: usize = 20;
const CHECKED_AT_ONCE: usize = 8;

/// The configurations of a plugin in Kong.
#[derive(Debug)]
pub struct ExistingConfigs {
    pub entities: Vec<Entity>,
    /// Their secret fields, besides those that the schema marks.
    pub secrets: BTreeSet<String>,
    /// The Kong that has them, to find the names of their routes, services and consumers.
    pub owner: AdminApi,
}

impl ExistingConfigs {
    /// Checks that the new release accepts the plugin's configurations, whoever created them. Kong itself checks them only when
    /// somebody writes them again.
    pub(super) async fn check(&self, api: &AdminApi) -> Result<(), Failure> {
        if self.entities.is_empty() {
            return Ok(());
        }

        let secrets = self.secrets(api).await?;
        let secrets = &secrets;
        let checks = self.entities.iter().cloned().map(|entity| async move {
            let body: Value = serde_json::from_str(&entity.body).unwrap_or_default();
            let found = api.validate(&body).await?;
            let fields: Vec<_> = found
                .iter()
                .map(|(field, message)| format!("{field}: {}", secrets.scrub(&body, message)))
                .collect();
            Ok((!found.is_empty()).then(|| (body, format!("({}): {}", entity.id, fields.join(", ")))))
        });
        let checks: Vec<Result<Option<(Value, String)>, Failure>> =
            stream::iter(checks).buffered(CHECKED_AT_ONCE).collect().await;
        let broken: Vec<(Value, String)> =
            checks.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect();
        if broken.is_empty() {
            return Ok(());
        }

        let more = broken.len().saturating_sub(BROKEN_NAMED);
        let more = if more > 0 { format!("; and {more} more") } else { String::new() };
        let mut named = Vec::new();
        for (body, what) in broken.iter().take(BROKEN_NAMED) {
            let scope = self.owner.scope_of(body).await;
            named.push(format!("{} {what}", scope.describe()));
        }
        let message = format!(
            "the new release rejects {} of {} of the plugin: {}{more}",
            broken.len(),
            plural::count(self.entities.len(), "configuration"),
            named.join("; ")
        );
        Err(Failure::new(CONFIG_BREAKS, message))
    }

    /// The secret fields of the plugin, by the schema of its new release. Kong's messages quote values.
    async fn secrets(&self, api: &AdminApi) -> Result<Secrets, Failure> {
        let body = self.entities.first().and_then(|entity| serde_json::from_str(&entity.body).ok());
        let name = body.and_then(|body: Value| Some(body.get("name")?.as_str()?.to_owned()));
        let mut schema = api.schema("", &name.unwrap_or_default()).await?;
        if let Some(schema) = &mut schema {
            schema.secrets.extend(self.secrets.iter().cloned());
        }
        Ok(Secrets::new(schema.as_ref()))
    }
}
