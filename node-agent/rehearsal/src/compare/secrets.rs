//! Removes secrets from the messages of Kong and its plugins, which may quote any value.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use kctl_kong_config::secret::Secrets;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::report::shorten;
use crate::plan::{Origin, Plan};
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
    let (position, message) = split_position(error).unwrap_or((&call.plugin, error));

    let mut secrets = collect_secrets(plan);
    secrets.push(json!(call.secrets));
    // A secret may have several lines, so the message is cut only afterwards.
    let message = mask(secrets, message);
    let headline = message.lines().next().unwrap_or_default();
    format!("uncaught error in {position}: {headline}")
}

/// Splits `/…/kong/plugins/my-auth/handler.lua:2: boom`, and drops the node's directories.
fn split_position(error: &str) -> Option<(&str, &str)> {
    let (position, message) = error.split_once(": ")?;
    let (path, line) = position.split_once(".lua:")?;
    line.parse::<u32>().ok()?;
    let start = match path.rfind(PLUGINS_DIR) {
        Some(at) => at + PLUGINS_DIR.len(),
        None => path.rfind('/')? + 1,
    };
    Some((&position[start..], message))
}

fn mask(secrets: Vec<Value>, text: &str) -> String {
    Secrets::all().scrub(&json!({ "config": secrets }), text)
}

fn collect_secrets(plan: &Plan) -> Vec<Value> {
    let mut secrets = vec![json!(plan.secrets)];
    let lists = plan.document.as_object().into_iter().flatten();
    for entity in lists.filter_map(|(_, list)| list.as_array()).flatten() {
        secrets.extend(SECRET_FIELDS.map(|field| entity[field].clone()));
    }

    for request in &plan.requests {
        if request.origin != Origin::Probe {
            continue;
        }
        let (_, query) = request.head.path.split_once('?').unwrap_or_default();
        let headers = request.head.headers.iter().map(|(_, value)| value.as_str());
        // A plugin may quote only the token of `Bearer TOKEN`, or one cookie.
        let words = headers
            .chain([query])
            .flat_map(|text| text.split([' ', ',', ';', '&', '=', '"']));
        for word in words {
            secrets.push(word.into());
            secrets.push(percent_decode_str(word).decode_utf8_lossy().into());
            // `Basic` has a name and a password.
            let decoded =
                String::from_utf8(BASE64_STANDARD_NO_PAD.decode(word).unwrap_or_default());
            secrets.extend(decoded.unwrap_or_default().split(':').map(Value::from));
        }
    }
    secrets
}
