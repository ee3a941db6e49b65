//! Checks the configurations that a plugin has in Kong against the schema of its new release.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::live_scope;
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::plural;
use kctl_shared::spec::{Entity, Failure};
use serde_json::{Value, json};

use crate::gateway::admin_api::AdminApi;

/// Configurations that an error names.
const BROKEN_NAMED: usize = 20;
const CHECKED_AT_ONCE: usize = 8;

/// By entity: the paths of fields that have a value, which Kong does not show while the release lacks them.
pub type HiddenFields = BTreeMap<String, BTreeSet<String>>;

/// The configurations of a plugin in Kong.
#[derive(Debug)]
pub struct ExistingConfigs {
    pub entities: Vec<Entity>,
    /// Their secret fields, besides those that the schema marks.
    pub secrets: BTreeSet<String>,
    /// The Kong that has them, to find the names of their routes, services and consumers; `None` on a data plane.
    pub owner: Option<AdminApi>,
    /// These are not missing, even if the new release requires them.
    pub hidden: HiddenFields,
    /// An entity is known to have a value that the new release has no field for.
    pub has_unknown_fields: bool,
}

impl ExistingConfigs {
    fn bodies(&self) -> impl Iterator<Item = Value> {
        self.entities
            .iter()
            .filter_map(|entity| serde_json::from_str(&entity.body).ok())
    }

    fn is_hidden(&self, id: &str, field: &str) -> bool {
        let mut paths = self.hidden.get(id).into_iter().flatten();
        paths.any(|path| {
            field
                .strip_prefix(path)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        })
    }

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
            let mut found = api.validate(&body).await?;
            found.retain(|field, _| !self.is_hidden(&entity.id, field));
            let fields: Vec<_> = found
                .iter()
                .map(|(field, message)| format!("{field}: {}", secrets.scrub(&body, message)))
                .collect();
            Ok((!found.is_empty())
                .then(|| (body, format!("({}): {}", entity.id, fields.join(", ")))))
        });
        let checks: Vec<Result<Option<(Value, String)>, Failure>> = stream::iter(checks)
            .buffered(CHECKED_AT_ONCE)
            .collect()
            .await;
        let broken: Vec<(Value, String)> = checks
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .into_iter()
            .flatten()
            .collect();
        if broken.is_empty() {
            return Ok(());
        }

        let more = broken.len().saturating_sub(BROKEN_NAMED);
        let more = if more > 0 {
            format!("; and {more} more")
        } else {
            String::new()
        };
        let mut named = Vec::new();
        for (body, what) in broken.iter().take(BROKEN_NAMED) {
            let scope = match &self.owner {
                Some(owner) => owner.scope_of(body).await,
                None => body.as_object().map(live_scope).unwrap_or_default(),
            };
            named.push(format!("{} {what}", scope.describe()));
        }
        let message = format!(
            "the new release rejects {} of {} of the plugin: {}{more}",
            broken.len(),
            plural::count(self.entities.len(), "configuration"),
            named.join("; ")
        );
        Err(Failure::new(Code::CONFIG_BREAKS, message))
    }

    /// The secret fields of the plugin, by the schema of its new release. Kong's messages quote values.
    async fn secrets(&self, api: &AdminApi) -> Result<Secrets, Failure> {
        let name = self
            .bodies()
            .next()
            .and_then(|body| Some(body.get("name")?.as_str()?.to_owned()));
        let mut schema = api.schema("", &name.unwrap_or_default()).await?;
        if let Some(schema) = &mut schema {
            schema.secrets.extend(self.secrets.iter().cloned());
        }
        Ok(Secrets::new(schema.as_ref()))
    }
}

/// The configurations as a declarative file, with a placeholder for each entity that they are attached to.
pub(super) fn declarative(all: &[ExistingConfigs]) -> Value {
    let mut plugins = Vec::new();
    let mut targets = BTreeSet::new();
    for body in all.iter().flat_map(ExistingConfigs::bodies) {
        let fields = ["id", "name", "config", "protocols"].into_iter();
        let mut plugin: Value = fields
            .filter_map(|field| Some((field, body.get(field)?.clone())))
            .collect();
        for kind in ScopeKind::ALL {
            let Some(id) = body[kind.as_str()]["id"].as_str() else {
                continue;
            };
            plugin[kind.as_str()] = id.into();
            targets.insert((kind, id.to_owned()));
        }
        plugins.push(plugin);
    }

    let mut file = json!({ "plugins": plugins });
    for kind in ScopeKind::ALL {
        let of_kind = targets.iter().filter(|(of, _)| *of == kind);
        let placeholders: Vec<Value> = of_kind.map(|(_, id)| placeholder(kind, id)).collect();
        if !placeholders.is_empty() {
            file[format!("{}s", kind.as_str())] = placeholders.into();
        }
    }
    file
}

/// Judges why Kong rejects [`declarative`]. Only an error in a plugin's `config` is certainly not a placeholder's.
pub(super) fn check_rejection(all: &[ExistingConfigs], words: &str) -> Result<(), Failure> {
    if !words.contains("in 'config'") {
        return Ok(());
    }
    let words = all
        .iter()
        .flat_map(ExistingConfigs::bodies)
        .fold(words.to_owned(), |words, body| {
            Secrets::all().scrub(&body, &words)
        });
    Err(Failure::new(
        Code::CONFIG_BREAKS,
        format!("the new release rejects configurations of the plugin: {words}"),
    ))
}

fn placeholder(kind: ScopeKind, id: &str) -> Value {
    match kind {
        ScopeKind::Service => json!({"id": id, "host": "localhost"}),
        ScopeKind::Route => json!({"id": id, "paths": ["/"]}),
        ScopeKind::Consumer => json!({"id": id, "custom_id": id}),
        ScopeKind::ConsumerGroup => json!({"id": id, "name": format!("group-{id}")}),
    }
}
