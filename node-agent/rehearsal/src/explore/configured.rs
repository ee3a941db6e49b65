//! Collects values from a plugin's configurations. Each is named by its top-level field only,
//! because a deeper name may be the key of a map, and so a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;

use super::constants::extend_distinct;
use super::inputs::find_name;
use super::lua_pattern::invent_match;
use super::text::{Core, Text};
use crate::entities::row::{list_rows, sort_fields};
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
    /// The values that only one side of a change has, in lower case.
    changed: Vec<String>,
}

impl Configured {
    /// Reads the configurations that apply to `request` on `route`, a row of the document.
    pub fn find(plan: &Plan, request: &Request, route: &Value) -> Self {
        if !plan.changes_configs() {
            return Self::read(find_entity(
                &plan.document,
                request.plugin.as_str(),
                request,
                route,
            ));
        }
        let mut configured = Self::default();
        let mut entities = Vec::new();
        for plugin in plan.coverage.keys() {
            let former = find_entity(&plan.document, plugin.as_str(), request, route);
            let new = find_entity(plan.new_document(), plugin.as_str(), request, route);
            // If a plugin comes or goes, all its values change, and their usual order is the best.
            if !former.is_null() && !new.is_null() {
                configured.add_changed_values(new, former, "config");
                configured.add_changed_values(former, new, "the former config");
            }
            entities.extend([new, former]);
        }
        for whole in entities.into_iter().map(Self::read) {
            configured.values.extend(whole.values);
            extend_distinct(&mut configured.inputs, whole.inputs);
        }
        let mut seen = BTreeSet::new();
        configured
            .values
            .retain(|text| seen.insert(text.spell(None)));
        configured
    }

    /// Whether values have changed, and none of them names `input`.
    pub fn is_beside_change(&self, input: &Input) -> bool {
        let Some(name) = find_name(input).map(str::to_lowercase) else {
            return !self.changed.is_empty();
        };
        !self.changed.is_empty() && !self.changed.iter().any(|value| value.contains(&name))
    }

    /// Adds the values of `entity` that `other` lacks. Reports call its configuration `owner`.
    fn add_changed_values(&mut self, entity: &Value, other: &Value, owner: &str) {
        for (field, value) in sort_fields(&entity["config"]) {
            let kept = BTreeSet::from_iter(list_leaves(&other["config"][field], usize::MAX));
            let leaves = list_leaves(value, usize::MAX).into_iter();
            for leaf in leaves.filter(|leaf| !kept.contains(leaf)).take(MAX_ITEMS) {
                self.values.extend(derive_texts(
                    &name_source(owner, field, value, &leaf),
                    &leaf,
                ));
                self.changed.push(leaf.to_lowercase());
            }
        }
    }

    fn read(entity: &Value) -> Self {
        let mut ranked = Vec::new();
        let mut inputs = Vec::new();
        for (field, value) in sort_fields(&entity["config"]) {
            let is_credential = CREDENTIAL_WORDS.iter().any(|word| field.contains(word));
            let leaves = list_leaves(value, MAX_ITEMS);
            let texts = leaves
                .iter()
                .flat_map(|leaf| derive_texts(&name_source("config", field, value, leaf), leaf));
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
            changed: Vec::new(),
        }
    }
}

/// The configuration of `plugin` that applies to `request` on `route`, or null.
fn find_entity<'a>(
    document: &'a Value,
    plugin: &str,
    request: &Request,
    route: &Value,
) -> &'a Value {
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
    list_rows(document, "plugins")
        .iter()
        .filter(|entity| entity["name"] == plugin)
        .filter(|entity| {
            scopes
                .iter()
                .all(|&(scope, id)| entity[scope].is_null() || entity[scope] == *id)
        })
        .min_by_key(|entity| scopes.map(|(scope, _)| entity[scope].is_null()))
        .unwrap_or(&Value::Null)
}

/// The texts of all configurations and variables, each with the name of its source.
pub fn list_secrets(plan: &Plan) -> BTreeMap<String, String> {
    let mut secrets = BTreeMap::new();
    for value in &plan.secrets {
        secrets.insert(value.clone(), "a variable".to_owned());
    }
    let documents = plan.list_documents().into_iter();
    for entity in documents.flat_map(|document| list_rows(document, "plugins")) {
        for (field, value) in sort_fields(&entity["config"]) {
            for leaf in list_leaves(value, usize::MAX) {
                secrets.insert(leaf, format!("config.{field}"));
            }
        }
    }
    secrets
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
fn name_source(owner: &str, field: &str, value: &Value, leaf: &str) -> String {
    if let Some(items) = value.as_array()
        && items.len() > 1
        && let Some(position) = items.iter().position(|item| item.as_str() == Some(leaf))
    {
        return format!("item {} of {owner}.{field}", position + 1);
    }
    format!("{owner}.{field}")
}

/// What variants may send for a configured value, besides the value itself.
pub fn list_derived_values(value: &str) -> Vec<String> {
    let texts = derive_texts("", value).into_iter();
    texts
        .map(|text| text.spell(None))
        .filter(|text| text != value)
        .collect()
}

/// The value itself, and its neighbours or a match if it is a number, a network or a pattern.
fn derive_texts(source: &str, value: &str) -> Vec<Text> {
    if is_lua_code(value) {
        return list_literals(source, value);
    }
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

/// Only code that reads the request matters.
fn is_lua_code(value: &str) -> bool {
    ["kong.request.", "ngx.req.", "ngx.var."]
        .iter()
        .any(|library| value.contains(library))
}

fn list_literals(source: &str, code: &str) -> Vec<Text> {
    let literals = code.split(['"', '\'']).skip(1).step_by(2);
    literals
        .filter(|literal| (1..=MAX_VALUE_BYTES).contains(&literal.len()))
        .map(|literal| {
            Text::from(Core::Secret {
                source: format!("a text in {source}"),
                value: literal.to_owned(),
            })
        })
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
