//! Explains to a plugin's author why the Kong of `kctl plugin try` did not start. Pure.

use kctl_kong::logs::kong_messages;
use kctl_kong::phrases;
use kctl_kong::scratch::rehearsal::StartError;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::Failure;
use serde_json::Value;

use crate::prepared::Prepared;
use crate::staged::{Staged, StagedPlugin};
use crate::text::escape;
use crate::verdict::{FIX_HINT, describe_missing_part};
use crate::{fields, gateway, settings};

const FILES_HINT: &str = "correct the files of -f";

pub fn explain(error: StartError, prepared: &Prepared<'_>) -> Fault {
    match error {
        StartError::Unsealed(reason) => Fault::new(
            Code::NOT_SEALED,
            format!("kctl cannot cut Kong off from the network: {reason}"),
        )
        .hint("to run the plugin anyway: kctl plugin try … --network"),
        // While loading, a plugin asked for something that this Kong lacks, such as the network.
        StartError::Needs(missing) => {
            let message = format!("Kong does not load {}", join_names(&prepared.staged));
            let hint = describe_missing_part(missing).unwrap_or_else(|| FIX_HINT.to_owned());
            Fault::new(Code::PREFLIGHT_FAILED, message).hint(hint)
        }
        StartError::Failed(failure) => explain_failure(failure, prepared),
    }
}

fn join_names(staged: &Staged<'_>) -> String {
    Vec::from_iter(staged.packages().map(|package| package.plugin.as_str())).join(", ")
}

fn explain_failure(failure: Failure, prepared: &Prepared<'_>) -> Fault {
    // Keep only Kong's own message. The text before it is advice for the operator of a node.
    let reason = kong_messages::find_quotation(&failure.message).unwrap_or(&failure.message);
    let reason = escape(&prepared.staged.quote(&reason.into()));
    if let Some((_, entry)) = reason.split_once(phrases::IN_ENTRY) {
        return explain_rejected_config(entry, prepared).unwrap_or_else(|| {
            Fault::new(Code::CONFIG_REJECTED, format!("Kong rejects entry {entry}")).hint(
                settings::suggest_for_rejection(entry).unwrap_or_else(|| FILES_HINT.to_owned()),
            )
        });
    }
    let plugins = join_names(&prepared.staged);
    let reason = strip_loader_prefixes(&reason);
    let hint = format!("kctl explain {}", failure.code);
    Fault::new(
        failure.code,
        format!("Kong does not load {plugins}: {reason}"),
    )
    .hint(hint)
}

/// Kong names a rejected configuration by its position: `entry` is like `2 of 'plugins': FIELDS`.
fn explain_rejected_config(entry: &str, prepared: &Prepared<'_>) -> Option<Fault> {
    let (number, fields) = entry.split_once(phrases::OF_PLUGINS)?;
    let position = number.parse::<usize>().ok()?.checked_sub(1)?;
    let entity = gateway::list(&prepared.setup.document, "plugins").get(position)?;
    let plugin = entity["name"].as_str()?;
    let route = entity["route"]
        .as_str()
        .and_then(|id| prepared.plan.routes.get(id));
    let place = route
        .map(|route| format!(" on route {}", route.label))
        .unwrap_or_default();
    let fields = fields.trim().trim_start_matches("in 'config': ");
    let message = format!("Kong rejects the configuration of {plugin}{place}: {fields}");
    let hint = settings::suggest_for_error(plugin, fields).unwrap_or_else(|| {
        prepared.staged.find(plugin).map_or_else(
            || FILES_HINT.to_owned(),
            |plugin| suggest_fields(plugin, &entity["config"]),
        )
    });
    Some(Fault::new(Code::CONFIG_REJECTED, message).hint(hint))
}

/// Removes the prefix that each nested `require` puts before the actual error:
///
/// ```text
/// error loading module 'a': error loading module 'b': ERROR
/// ```
fn strip_loader_prefixes(mut reason: &str) -> &str {
    while reason.starts_with(phrases::MODULE_DOES_NOT_LOAD)
        && let Some((_, rest)) = reason.split_once("': ")
    {
        reason = rest;
    }
    reason.trim_end_matches(':')
}

/// A hint that corrects `config`, or else lists the plugin's top-level fields.
fn suggest_fields(plugin: &StagedPlugin<'_>, config: &Value) -> String {
    const COMMAND: &str = "kctl plugin try … FIELD=VALUE";

    if fields::lacks_config(plugin) {
        return "its schema has no `config`, so give it no fields".into();
    }
    if let Some(schema) = &plugin.schema
        && let Some(correction) = fields::suggest_correction(schema, "config", config)
    {
        return escape(&correction);
    }
    let fields = Vec::from_iter(plugin.schema.iter().flat_map(fields::list_names));
    if fields.is_empty() {
        return COMMAND.into();
    }
    format!("its fields are {}: {COMMAND}", escape(&fields.join(", ")))
}
