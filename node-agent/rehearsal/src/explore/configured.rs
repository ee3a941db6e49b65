//! Collects values from a plugin's configurations. Each is named by its top-level field only,
//! because a deeper name may be the key of a map, and so a secret.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;

use super::lua_pattern::invent_match;
use super::text::{Core, Text};
use crate::plan::{Plan, Request};
use crate::run::Input;

/// Longer values are certificates or templates, which no client sends.
const MAX_VALUE_BYTES: usize = 1024;
/// The further items of a list or a map mostly take the same path through the code.
const MAX_ITEMS: usize = 6;
/// Parts of the names of fields that clients must match.
const CREDENTIAL_WORDS: [&str; 6] = ["key", "token", "secret", "pass", "allow", "deny"];
/// The ends of the names of fields that name a header or an argument.
const HEADER_FIELDS: [&str; 4] = ["header", "header_name", "key_name", "headername"];
const ARGUMENT_FIELDS: [&str; 4] = ["param", "param_name", "arg", "arg_name"];

/// What one configuration offers.
#[derive(Debug, Default)]
pub struct Configured {
    /// The most promising come first.
    pub values: Vec<Text>,
    /// The headers and arguments that it seems to name.
    pub inputs: Vec<Input>,
}

impl Configured {
    /// Reads the configuration that applies to `request` on `route`, a row of the document.
    pub fn find(plan: &Plan, request: &Request, route: &Value) -> Self {
        let consumer_id = request
            .sample()
            .and_then(|sample| sample.consumer_id.clone());
        let consumer = Value::from(consumer_id);
        // In the order of Kong's precedence.
        let scopes = [
            ("consumer", &consumer),
            ("route", &route["id"]),
            ("service", &route["service"]),
        ];
        let entity = list_rows(plan, "plugins")
            .iter()
            .filter(|entity| entity["name"] == request.plugin.as_str())
            .filter(|entity| {
                scopes
                    .iter()
                    .all(|&(scope, id)| entity[scope].is_null() || entity[scope] == *id)
            })
            .min_by_key(|entity| scopes.map(|(scope, _)| entity[scope].is_null()));
        entity.map(Self::read).unwrap_or_default()
    }

    fn read(entity: &Value) -> Self {
        let mut ranked = Vec::new();
        let mut inputs = Vec::new();
        for (field, value) in sort_fields(&entity["config"]) {
            let is_credential = CREDENTIAL_WORDS.iter().any(|word| field.contains(word));
            let leaves = list_leaves(value, MAX_ITEMS);
            let texts = leaves
                .iter()
                .flat_map(|leaf| derive_texts(&name_source(field, value, leaf), leaf));
            for (position, text) in texts.enumerate() {
                ranked.push((
                    (position + usize::from(text.is_number()), !is_credential),
                    text,
                ));
            }
            inputs.extend(guess_inputs(field, value));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        Self {
            values: ranked.into_iter().map(|(_, text)| text).collect(),
            inputs,
        }
    }
}

pub fn list_rows<'a>(plan: &'a Plan, table: &str) -> &'a [Value] {
    plan.document[table].as_array().map_or(&[], Vec::as_slice)
}

/// The texts of all configurations and variables, each with the name of its source.
pub fn list_secrets(plan: &Plan) -> BTreeMap<String, String> {
    let mut secrets = BTreeMap::new();
    for value in &plan.secrets {
        secrets.insert(value.clone(), "a variable".to_owned());
    }
    for entity in list_rows(plan, "plugins") {
        for (field, value) in sort_fields(&entity["config"]) {
            for leaf in list_leaves(value, usize::MAX) {
                secrets.insert(leaf, format!("config.{field}"));
            }
        }
    }
    secrets
}

/// Kong lists fields in another order each time.
fn sort_fields(value: &Value) -> BTreeMap<&String, &Value> {
    value.as_object().into_iter().flatten().collect()
}

/// The texts, numbers and keys in `value`.
fn list_leaves(value: &Value, max_items: usize) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Number(number) => vec![number.to_string()],
        Value::Array(items) => items
            .iter()
            .take(max_items)
            .flat_map(|item| list_leaves(item, max_items))
            .collect(),
        Value::Object(_) => {
            let fields = sort_fields(value)
                .into_iter()
                .filter(|(_, inner)| !inner.is_null());
            fields
                .take(max_items)
                .flat_map(|(key, inner)| {
                    [list_leaves(inner, max_items), vec![key.clone()]].concat()
                })
                .collect()
        }
        Value::Null | Value::Bool(_) => Vec::new(),
    }
}

/// To repeat a request, the reader must know which item of a list it has.
fn name_source(field: &str, value: &Value, leaf: &str) -> String {
    if let Some(items) = value.as_array()
        && items.len() > 1
        && let Some(position) = items.iter().position(|item| item.as_str() == Some(leaf))
    {
        return format!("item {} of config.{field}", position + 1);
    }
    format!("config.{field}")
}

/// The value itself, and its neighbours or a match if it is a number, a network or a pattern.
fn derive_texts(source: &str, value: &str) -> Vec<Text> {
    if value.is_empty() || value.len() > MAX_VALUE_BYTES || value.starts_with("{vault://") {
        return Vec::new();
    }
    let mut forms = vec![(source.to_owned(), value.to_owned())];
    if let Ok(number) = value.parse::<i64>() {
        forms.push((
            format!("{source} plus 1"),
            number.saturating_add(1).to_string(),
        ));
        forms.push((
            format!("{source} minus 1"),
            number.saturating_sub(1).to_string(),
        ));
    } else if let Some((address, _)) = value.split_once('/')
        && address.parse::<IpAddr>().is_ok()
    {
        forms.insert(0, (format!("an address of {source}"), address.to_owned()));
    } else if let Some(example) = invent_match(value) {
        forms.push((format!("a match of {source}"), example));
    }
    forms
        .into_iter()
        .map(|(source, value)| Text::from(Core::Secret { source, value }))
        .collect()
}

/// A report names inputs, so only a field whose name announces them counts.
fn guess_inputs(field: &str, value: &Value) -> Vec<Input> {
    let items = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let names = items.iter().filter_map(Value::as_str).take(MAX_ITEMS);
    let singular = field.trim_end_matches('s').to_lowercase();
    if HEADER_FIELDS.iter().any(|end| singular.ends_with(end)) {
        names
            .map(|name| Input::Header(name.to_lowercase()))
            .collect()
    } else if ARGUMENT_FIELDS.iter().any(|end| singular.ends_with(end)) {
        names.map(|name| Input::Argument(name.to_owned())).collect()
    } else {
        Vec::new()
    }
}
