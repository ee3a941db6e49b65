//! Checks the configurations that a plugin has in Kong against the schema of its new release.
//!
//! Kong itself checks them only when they are written again. kctl has two ways to check earlier:
//!
//! - The boot check starts a scratch Kong with the new release.
//!   [`ExistingConfigs::validate`] sends each configuration to its Admin API.
//! - The parse check runs `kong config parse` on the file of [`to_declarative`].

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::live_scope;
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::Secrets;
use kctl_kong_config::unknown_fields;
use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::spec::{Entity, Failure};
use serde_json::{Value, json};

use crate::admin_api::AdminApi;
use crate::{phrases, secrets};

/// An error quotes Kong on at most this many rejected configurations.
const MAX_QUOTED: usize = 20;
const CONCURRENT_VALIDATIONS: usize = 8;

/// The paths of hidden fields, by entity id. A field is hidden if the database has a value for it,
/// but Kong does not show that value because the running release lacks the field.
pub type HiddenFields = BTreeMap<String, BTreeSet<String>>;

/// The configurations of a plugin in Kong.
#[derive(Debug)]
pub struct ExistingConfigs {
    pub entities: Vec<Entity>,
    /// The Kong that has them, to find the names of their routes, services and consumers; `None` on
    /// a data plane.
    pub node_api: Option<AdminApi>,
    /// These fields have a value, so they are not missing if the new release requires them.
    pub hidden: HiddenFields,
    /// The new release has no field for a value that must not be lost. The caller then leaves that
    /// value in the node's declarative file for the test, so that Kong rejects the release.
    pub has_unknown_fields: bool,
}

/// A configuration that the new release rejects.
struct Rejection {
    body: Value,
    id: String,
    /// Kong's messages, with secrets masked.
    reason: String,
}

impl ExistingConfigs {
    fn bodies(&self) -> impl Iterator<Item = Value> {
        self.entities
            .iter()
            .filter_map(|entity| serde_json::from_str(&entity.body).ok())
    }

    /// Whether `field` of the entity `id` is a hidden field, or is inside one.
    fn is_hidden(&self, id: &str, field: &str) -> bool {
        let mut paths = self.hidden.get(id).into_iter().flatten();
        paths.any(|path| {
            field
                .strip_prefix(path)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        })
    }

    /// Checks that the scratch Kong at `api` accepts every configuration, managed by kctl or not.
    pub(super) async fn validate(&self, api: &AdminApi) -> Result<(), Failure> {
        if self.entities.is_empty() {
            return Ok(());
        }

        let results: Vec<_> = stream::iter(self.entities.iter().cloned())
            .map(|entity| async move { self.validate_entity(&entity, api).await })
            .buffered(CONCURRENT_VALIDATIONS)
            .collect()
            .await;

        let mut rejections = Vec::new();
        for result in results {
            rejections.extend(result?);
        }
        if rejections.is_empty() {
            return Ok(());
        }
        Err(Failure::new(
            Code::CONFIG_BREAKS,
            self.describe(&rejections).await,
        ))
    }

    async fn validate_entity(
        &self,
        entity: &Entity,
        api: &AdminApi,
    ) -> Result<Option<Rejection>, Failure> {
        let body: Value = serde_json::from_str(&entity.body).unwrap_or_default();
        let mut errors = api.validate(&body).await?;
        // `body` lacks the hidden fields, so Kong may wrongly report them as missing.
        errors.retain(|field, _| !self.is_hidden(&entity.id, field));
        if errors.is_empty() {
            return Ok(None);
        }

        // The viewers of all groups see the messages, so no value may stay in them.
        let secrets = Secrets::all();
        let messages: Vec<_> = errors
            .iter()
            .map(|(field, message)| format!("{field}: {}", secrets.scrub(&body, message)))
            .collect();
        Ok(Some(Rejection {
            body,
            id: entity.id.clone(),
            reason: messages.join(", "),
        }))
    }

    async fn describe(&self, rejections: &[Rejection]) -> String {
        let mut descriptions = Vec::new();
        for Rejection { body, id, reason } in select_examples(rejections) {
            let scope = match &self.node_api {
                Some(api) => api.scope_of(body).await,
                None => body.as_object().map(live_scope).unwrap_or_default(),
            };
            descriptions.push(format!("{} ({id}): {reason}", scope.describe()));
        }

        let more = match rejections.len() - descriptions.len() {
            0 => String::new(),
            count => format!("; and {count} more"),
        };
        format!(
            "the new release rejects {} of {} of the plugin: {}{more}",
            rejections.len(),
            plural::count(self.entities.len(), "configuration"),
            descriptions.join("; ")
        )
    }
}

/// The rejections that an error quotes: the first [`MAX_NAMED`], and then only those with a new
/// reason, up to [`MAX_QUOTED`] in all.
fn select_examples(rejections: &[Rejection]) -> Vec<&Rejection> {
    let mut examples = Vec::new();
    let mut reasons = BTreeSet::new();
    for rejection in rejections {
        let is_new_reason = reasons.insert(&rejection.reason);
        let is_among_first = examples.len() < MAX_NAMED;
        if is_among_first || is_new_reason {
            examples.push(rejection);
        }
    }
    examples.truncate(MAX_QUOTED);
    examples
}

/// The configurations as a declarative file, with a placeholder for each entity that they are
/// attached to, so that Kong can resolve the reference:
///
/// ```text
/// { "plugins": [{ "id": "p1", "name": "my-auth", "config": {…}, "route": "r1" }],
///   "routes":  [{ "id": "r1", "paths": ["/"] }] }
/// ```
pub(super) fn to_declarative(configs: &[ExistingConfigs]) -> Value {
    let mut plugins = Vec::new();
    let mut targets = BTreeSet::new();
    for body in configs.iter().flat_map(ExistingConfigs::bodies) {
        // Kong's error may quote any value of the entity, secret or not, so have them masked.
        let no_marked_fields = &Secrets::NONE;
        secrets::learn(|masker| masker.add_entity(&body, no_marked_fields));
        let fields = ["id", "name", "config", "protocols"].into_iter();
        let mut plugin: Value = fields
            .filter_map(|field| Some((field, body.get(field)?.clone())))
            .collect();
        // Also copy the entity's top-level fields that kctl does not know.
        unknown_fields::carry_over(&body, &mut plugin);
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
        let placeholders: Vec<Value> = targets
            .iter()
            .filter(|(target_kind, _)| *target_kind == kind)
            .map(|(_, id)| placeholder(kind, id))
            .collect();
        if !placeholders.is_empty() {
            file[format!("{}s", kind.as_str())] = placeholders.into();
        }
    }
    file
}

/// Fails if Kong's `reason` for rejecting the file of [`to_declarative`] is in a plugin's `config`.
/// Any other error may come from a placeholder.
pub(super) fn check_parse_error(reason: &str) -> Result<(), Failure> {
    if !reason.contains(phrases::IN_CONFIG) {
        return Ok(());
    }
    Err(Failure::new(
        Code::CONFIG_BREAKS,
        format!("the new release rejects configurations of the plugin: {reason}"),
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
