//! Removes secrets from the messages of Kong and its plugins, which may quote any value.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use kctl_kong_config::secret::Secrets;
use kctl_kong_config::unknown_fields;
use kctl_shared::probe::Probe;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::errors::{CHUNK_POSITION, ConfiguredCode, split_position};
use super::report::shorten;
use crate::plan::{Plan, Request};
use crate::run::Call;

/// The fields of Kong's entities that may be secret: those of plugins, vaults and credentials.
const SECRET_FIELDS: [&str; 5] = ["config", "key", "secret", "password", "client_secret"];
/// A shorter word of a request is part of some secret by chance.
const MIN_ECHO_BYTES: usize = 4;
const SEPARATORS: [char; 6] = [' ', ',', ';', '&', '=', '"'];

/// Masks all values of the plan's configurations, credentials and probes in `text`, and
/// shortens it for a report.
pub fn scrub(plan: &Plan, text: &str) -> String {
    shorten(&Mask::new(plan, None).apply(text))
}

/// Masks the secrets in the words of a plugin about one request.
pub(super) struct Mask {
    secrets: Vec<Value>,
    /// The forms in which a plugin may repeat the secrets that a variant has sent to it.
    echoes: Vec<String>,
}

impl Mask {
    pub fn new(plan: &Plan, request: Option<&Request>) -> Self {
        let mut secrets = collect_secrets(plan);
        // A variant also sends the keys of maps, the neighbours of numbers and matches of patterns.
        if let Some(variant) = request.and_then(|request| request.variant.as_ref()) {
            secrets.extend(variant.list_secrets().map(Value::from));
        }
        let variant = request.filter(|request| request.variant.is_some());
        let echoes = variant
            .map(|variant| list_echoes(variant, &secrets))
            .unwrap_or_default();
        Self { secrets, echoes }
    }

    pub fn apply(&self, text: &str) -> String {
        mask(json!([self.secrets, self.echoes]), text)
    }

    /// Reports show the names of headers and arguments, unless they repeat a secret of the request.
    pub fn apply_to_names(&self, names: &[String]) -> String {
        mask(json!(self.echoes), &names.join(", "))
    }

    /// Words the uncaught error of `call`.
    pub fn describe_error(&self, call: &Call) -> String {
        let (position, message) = split_error(call);
        // A secret may have several lines, so the message is cut only afterwards.
        let message = mask(json!([self.secrets, self.echoes, call.secrets]), message);
        let headline = message.lines().next().unwrap_or_default();
        // A colon would announce the lines that were cut.
        let headline = headline.trim_end_matches(':');
        format!("uncaught error in {position}: {headline}")
    }
}

/// Returns the position of an error, which always names the plugin, and its message.
fn split_error(call: &Call) -> (String, &str) {
    let plugin = &call.plugin;
    if let Some(code) = ConfiguredCode::find(call) {
        return (
            format!("{plugin}, line {} of its configured code", code.line),
            code.message,
        );
    }
    let error = call.error.as_deref().unwrap_or_default();
    match split_position(error) {
        Some((position, message)) if position.starts_with(&format!("{plugin}/")) => {
            (position.to_owned(), message)
        }
        Some((position, message)) => (format!("{plugin}, at {position}"), message),
        None => (plugin.clone(), error),
    }
}

/// A variant may carry a value of a configuration, or a part of it, in any encoding.
fn list_echoes(variant: &Request, secrets: &[Value]) -> Vec<String> {
    let stubs = &variant.stubs;
    let mut texts = vec![&variant.body, &stubs.upstream.body];
    texts.extend(stubs.service.reply().map(|reply| &reply.body));
    texts.extend(stubs.upstream.headers.iter().map(|(_, value)| value));
    let words: BTreeSet<&str> = texts
        .into_iter()
        .flat_map(|text| text.split(SEPARATORS))
        .chain(variant.head.path.split(['/', '?']))
        .chain(split_into_words(&variant.head))
        .collect();

    let mut echoes = Vec::new();
    for forms in words.into_iter().map(list_decodings) {
        if forms
            .iter()
            .any(|form| secrets.iter().any(|secret| overlaps(secret, form)))
        {
            echoes.extend(
                forms
                    .into_iter()
                    .flat_map(|form| [form.to_lowercase(), form.to_uppercase(), form]),
            );
        }
    }
    echoes
}

fn overlaps(secret: &Value, word: &str) -> bool {
    match secret {
        Value::String(text) => has_part(text, word) || has_part(word, text),
        Value::Number(number) => has_part(word, &number.to_string()),
        Value::Array(items) => items.iter().any(|item| overlaps(item, word)),
        Value::Object(fields) => fields.values().any(|field| overlaps(field, word)),
        Value::Null | Value::Bool(_) => false,
    }
}

fn has_part(text: &str, part: &str) -> bool {
    let is_same = !part.is_empty() && text.eq_ignore_ascii_case(part);
    is_same || (part.len() >= MIN_ECHO_BYTES && text.contains(part))
}

fn mask(secrets: Value, text: &str) -> String {
    // Lua quotes only the start of configured code, which would match no secret.
    let text = CHUNK_POSITION.replace_all(text, "line ${2}: ");
    // `Secrets` masks the values of a plugin entity, so they are wrapped as one.
    Secrets::all().scrub(&json!({ "config": secrets }), &text)
}

fn collect_secrets(plan: &Plan) -> Vec<Value> {
    let mut secrets = vec![json!(plan.secrets)];
    // The document is the rehearsal's declarative configuration: one list per kind of entity.
    let lists = plan
        .list_documents()
        .into_iter()
        .filter_map(Value::as_object)
        .flatten();
    for entity in lists.filter_map(|(_, list)| list.as_array()).flatten() {
        secrets.extend(SECRET_FIELDS.map(|field| entity[field].clone()));
    }

    for document in plan.list_documents() {
        let configs = document["plugins"].as_array().into_iter().flatten();
        for config in configs.filter_map(Value::as_object) {
            secrets.extend(unknown_fields::select(config).into_values());
        }
    }

    let unvaried = plan
        .requests
        .iter()
        .filter(|request| request.variant.is_none());
    for request in unvaried.filter(|request| request.is_probe()) {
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
        .flat_map(|text| text.split(SEPARATORS))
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
