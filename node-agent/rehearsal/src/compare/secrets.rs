//! Removes secrets from the messages of Kong and its plugins, which may quote any value.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use kctl_kong_config::secret::Secrets;
use kctl_shared::probe::Probe;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::report::shorten;
use crate::plan::Plan;
use crate::run::Call;

/// The fields of Kong's entities that may be secret: those of plugins, vaults and credentials.
const SECRET_FIELDS: [&str; 5] = ["config", "key", "secret", "password", "client_secret"];
const PLUGINS_DIR: &str = "kong/plugins/";

/// Masks all values of the plan's configurations, credentials and probes in `text`, and
/// shortens it for a report.
pub fn scrub(plan: &Plan, text: &str) -> String {
    shorten(&mask(collect_secrets(plan), text))
}

/// Words the uncaught error of `call`.
pub(super) fn describe_error(plan: &Plan, call: &Call) -> String {
    let error = call.error.as_deref().unwrap_or_default();
    // If the error names no file and line, the plugin's name takes their place.
    let (position, message) = split_position(error).unwrap_or((&call.plugin, error));

    let mut secrets = collect_secrets(plan);
    secrets.push(json!(call.secrets));
    // A secret may have several lines, so the message is cut only afterwards.
    let message = mask(secrets, message);
    let headline = message.lines().next().unwrap_or_default();
    format!("uncaught error in {position}: {headline}")
}

/// Splits `/…/kong/plugins/my-auth/handler.lua:2: boom` into `my-auth/handler.lua:2` and `boom`.
fn split_position(error: &str) -> Option<(&str, &str)> {
    let (position, message) = error.split_once(": ")?;
    let (path, line) = position.split_once(".lua:")?;
    if line.parse::<u32>().is_err() {
        return None;
    }
    let start = match path.rfind(PLUGINS_DIR) {
        Some(at) => at + PLUGINS_DIR.len(),
        None => path.rfind('/')? + 1,
    };
    Some((&position[start..], message))
}

fn mask(secrets: Vec<Value>, text: &str) -> String {
    // `Secrets` masks the values of a plugin entity, so they are wrapped as one.
    Secrets::all().scrub(&json!({ "config": secrets }), text)
}

fn collect_secrets(plan: &Plan) -> Vec<Value> {
    let mut secrets = vec![json!(plan.secrets)];
    // The document is the rehearsal's declarative configuration: one list per kind of entity.
    let lists = plan.document.as_object().into_iter().flatten();
    for entity in lists.filter_map(|(_, list)| list.as_array()).flatten() {
        secrets.extend(SECRET_FIELDS.map(|field| entity[field].clone()));
    }

    for request in plan.requests.iter().filter(|request| request.is_probe()) {
        let forms = split_into_words(&request.head).flat_map(list_decodings);
        secrets.extend(forms.map(Value::from));
    }
    secrets
}

/// Splits the headers and the query of a request that the user gave. A plugin may quote only the
/// token of `Bearer TOKEN`, or one cookie.
fn split_into_words(probe: &Probe) -> impl Iterator<Item = &str> {
    let (_, query) = probe.path.split_once('?').unwrap_or_default();
    let header_values = probe.headers.iter().map(|(_, value)| value.as_str());
    header_values
        .chain([query])
        .flat_map(|text| text.split([' ', ',', ';', '&', '=', '"']))
}

/// The forms in which a plugin may quote `word`: unchanged, percent-decoded, and as the name and
/// password of basic authentication.
fn list_decodings(word: &str) -> Vec<String> {
    let percent_decoded = percent_decode_str(word).decode_utf8_lossy();
    // The split into words has removed the `=` padding. Other text decodes to nothing.
    let base64_decoded = BASE64_STANDARD_NO_PAD.decode(word).unwrap_or_default();
    let name_and_password = String::from_utf8(base64_decoded).unwrap_or_default();

    let mut forms = vec![word.to_owned(), percent_decoded.into_owned()];
    forms.extend(name_and_password.split(':').map(str::to_owned));
    forms
}
