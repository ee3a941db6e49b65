//! Words Kong's rejections for a report, without secret values.

use std::collections::BTreeMap;

use kctl_kong_config::compare::Change;
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use serde_json::{Value, json};

/// Kong's message without the secrets that it quotes from the configuration.
pub(super) fn scrub_rejection(
    secrets: &BTreeMap<String, Secrets>,
    subject: &str,
    body: &Value,
    why: &Failure,
) -> Failure {
    let all = Secrets::all();
    let secrets = body["name"]
        .as_str()
        .and_then(|plugin| secrets.get(plugin))
        .unwrap_or(&all);
    let message = secrets.scrub(body, &why.message);
    Failure::new(Code::CONFIG_REJECTED, format!("{subject}: {message}"))
}

/// Like [`scrub_rejection`], for the entry `id` in an edit of the declarative file.
pub(super) fn scrub_file_rejection(
    secrets: &BTreeMap<String, Secrets>,
    edit: &Edit,
    id: &str,
    why: &Failure,
) -> Failure {
    let entry = edit
        .put
        .iter()
        .find(|entry| entry.id.as_deref() == Some(id));
    let body = entry.map(|entry| json!({ "name": entry.name, "config": entry.config }));
    let subject = entry
        .map(|entry| entry.scope.subject(&entry.name))
        .unwrap_or_default();
    scrub_rejection(secrets, &subject, &body.unwrap_or_default(), why)
}

/// How messages name the configuration: by its plugin and what it is attached to.
pub(super) fn subject(change: &Change) -> String {
    change.names.subject(&change.plugin)
}
