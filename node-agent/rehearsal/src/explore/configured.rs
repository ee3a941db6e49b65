//! Collects values for test requests from a plugin's configurations. Reports name a value by its
//! top-level field only, because a deeper name may be the key of a map, and so a secret.
//!
//! An `entity` is one configuration in the declarative `document` that a rehearsal's Kong loads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kctl_protocol::name::PluginName;
use kctl_router::entities::row::{for_each_leaf, list_rows, sort_fields};
use serde_json::{Value, json};

use super::constants::extend_distinct;
use super::inputs::find_name;
use super::lua_pattern::invent_match;
use super::sizes::Size;
use super::text::{Text, TextContent, list_neighbours};
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{PluginInput, Run};

/// Longer values are certificates or templates, which no client sends.
const MAX_VALUE_BYTES: usize = 1024;
/// The further items of a list or a map mostly take the same path through the code.
const MAX_ITEMS: usize = 6;
/// Parts of the names of fields that clients must match.
const CREDENTIAL_WORDS: [&str; 6] = ["key", "token", "secret", "pass", "allow", "deny"];
/// The beginnings of the names of fields that list what may pass.
const ALLOW_WORDS: [&str; 2] = [".allow", ".whitelist"];
/// The ends of the names of fields that name a header or an argument.
const HEADER_FIELDS: [&str; 4] = ["header", "header_name", "key_name", "headername"];
const ARGUMENT_FIELDS: [&str; 4] = ["param", "param_name", "arg", "arg_name"];
/// Parts of the names of fields that may limit a length.
const SIZE_WORDS: [&str; 7] = ["size", "length", "_len", "bytes", "_kb", "_mb", "max_body"];
/// Parts of the names of fields whose number is no limit on requests.
const NOT_A_LIMIT_WORDS: [&str; 12] = [
    "port",
    "time",
    "ttl",
    "status",
    "code",
    "delay",
    "interval",
    "expir",
    "_ms",
    "seconds",
    "database",
    "keepalive",
];

/// The material for test requests that was found in configurations.
#[derive(Debug, Default)]
pub struct Configured {
    /// The values to send. Those that the change adds or removes come first.
    pub values: Vec<Text>,
    /// The headers and arguments that the configurations seem to name.
    pub inputs: Vec<PluginInput>,
    /// The numbers that may limit the length of a part of the request.
    pub sizes: Vec<Size>,
    /// The numbers that may limit how often a client is served.
    pub limits: BTreeSet<usize>,
    /// The values that only one side of a change has, in lower case.
    changed: Vec<String>,
}

impl Configured {
    /// Reads the configurations that apply to `request` on `route`, before and after the change.
    /// The defaults of their schemas come from the runs of the former and the new gateway.
    pub fn find(
        plan: &RehearsalPlan,
        request: &PlannedRequest,
        route: &Value,
        [former_run, new_run]: [&Run; 2],
    ) -> Self {
        let mut plugins = vec![&request.plugin];
        if plan.changes_configs() {
            // Read all changed plugins instead. `coverage` has an entry for each.
            plugins = Vec::from_iter(plan.coverage.keys());
        }
        let mut configured = Self::default();
        // These are appended at the end, so that the changed values of all plugins come first.
        let mut others = Vec::new();
        for plugin in plugins.into_iter().map(PluginName::as_str) {
            let former = find_entity(&plan.document, plugin, request, route);
            let new = find_entity(plan.document_of_new_side(), plugin, request, route);
            let former_defaults = select_defaults(former, plugin, former_run);
            let new_defaults = select_defaults(new, plugin, new_run);
            // An added or removed configuration has only changed values, so none is preferred.
            if !former.is_null() && !new.is_null() {
                configured.add_changed_values(new, former, "config");
                configured.add_changed_values(former, new, "the former config");
                configured.add(Self::read_changed_defaults(&new_defaults, &former_defaults));
            }
            others.extend([new, former].map(Self::read));
            let defaults = [&new_defaults, &former_defaults].map(Self::read);
            others.extend(defaults.map(Self::allow_quoting));
        }
        for other in others {
            configured.add(other);
        }
        // Drop the values that would be sent as the same text as an earlier one.
        let mut seen = BTreeSet::new();
        configured
            .values
            .retain(|text| seen.insert(text.spell(None)));
        configured
    }

    fn add(&mut self, other: Self) {
        self.values.extend(other.values);
        extend_distinct(&mut self.inputs, other.inputs);
        extend_distinct(&mut self.sizes, other.sizes);
        self.limits.extend(other.limits);
    }

    /// The default values that only one of the two sides has.
    fn read_changed_defaults(one: &Value, other: &Value) -> Self {
        let mut changed = Self::default();
        // Reports quote a default itself, so its source needs no name.
        changed.add_changed_values(one, other, "");
        changed.add_changed_values(other, one, "");
        changed.allow_quoting()
    }

    /// Lets reports quote the values. Use it for defaults: they are in the code, and so no secret.
    fn allow_quoting(mut self) -> Self {
        for text in &mut self.values {
            text.content = TextContent::Constant(text.spell(None));
        }
        self
    }

    /// Whether values have changed, and none of them contains the name of `input`.
    pub fn is_unrelated_to_change(&self, input: &PluginInput) -> bool {
        let name = find_name(input).map(str::to_lowercase);
        let is_named =
            name.is_some_and(|name| self.changed.iter().any(|value| value.contains(&name)));
        !self.changed.is_empty() && !is_named
    }

    /// Adds the values of `entity` that `other` lacks. Reports call its configuration `owner`.
    fn add_changed_values(&mut self, entity: &Value, other: &Value, owner: &str) {
        for (field, value) in sort_fields(&entity["config"]) {
            let kept = BTreeSet::from_iter(list_leaves(&other["config"][field], usize::MAX));
            let leaves = list_leaves(value, usize::MAX).into_iter();
            for leaf in leaves.filter(|leaf| !kept.contains(leaf)).take(MAX_ITEMS) {
                let source = name_source(owner, field, value, &leaf);
                self.values.extend(derive_texts(&source, &leaf));
                self.changed.push(leaf.to_lowercase());
            }
        }
    }

    /// Adds each positive integer in `value` to `sizes`, to `limits` or to neither, by its name.
    fn add_numbers(&mut self, field: &str, value: &Value) {
        for_each_leaf(value, field, &mut |path, leaf| {
            let has_word = |words: &[&str]| words.iter().any(|word| path.contains(word));
            let Some(number @ 1..) = leaf
                .as_u64()
                .and_then(|number| usize::try_from(number).ok())
            else {
                return;
            };
            if has_word(&SIZE_WORDS) {
                let source = Some(format!("config.{field}"));
                self.sizes.push(Size { number, source });
            } else if !has_word(&NOT_A_LIMIT_WORDS) {
                self.limits.insert(number);
            }
        });
    }

    /// Reads one configuration. Orders its values round-robin: the first of each field, then the
    /// second, and so on. Credentials lead each round, and numbers move to the next round.
    fn read(entity: &Value) -> Self {
        let mut configured = Self::default();
        let mut ranked = Vec::new();
        for (field, value) in sort_fields(&entity["config"]) {
            let is_credential = CREDENTIAL_WORDS.iter().any(|word| field.contains(word));
            let leaves = list_leaves(value, MAX_ITEMS);
            let texts = leaves
                .iter()
                .flat_map(|leaf| derive_texts(&name_source("config", field, value, leaf), leaf));
            for (position, text) in texts.enumerate() {
                let round = position + usize::from(text.is_number());
                ranked.push(((round, !is_credential), text));
            }
            configured.inputs.extend(guess_inputs(field, value));
            configured.add_numbers(field, value);
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        configured.values = ranked.into_iter().map(|(_, text)| text).collect();
        configured
    }
}

/// The defaults that Kong adds to `entity`, in the form of an entity.
fn select_defaults(entity: &Value, plugin: &str, run: &Run) -> Value {
    let loaded = run.find_plugin(plugin);
    let Some(Value::Object(defaults)) = loaded.map(|loaded| &loaded.defaults) else {
        return Value::Null;
    };
    let mut unset = defaults.clone();
    unset.retain(|field, _| !entity.is_null() && entity["config"].get(field).is_none());
    json!({ "config": unset })
}

/// The configuration of `plugin` that applies to `request` on `route`, or null.
fn find_entity<'a>(
    document: &'a Value,
    plugin: &str,
    request: &PlannedRequest,
    route: &Value,
) -> &'a Value {
    let consumer_id = request
        .sample()
        .and_then(|sample| sample.consumer_id.clone());
    let consumer = Value::from(consumer_id);
    // In the order of Kong's precedence. `false` sorts first, so the minimum below is the most
    // specific configuration.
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

/// The value of `text`, if it comes from a field with a name like `allow_paths`, and has no added
/// prefix or suffix.
pub fn read_allowed_value(text: &Text) -> Option<&str> {
    let TextContent::Secret { source, value } = &text.content else {
        return None;
    };
    let is_allowed = ALLOW_WORDS.iter().any(|word| source.contains(word));
    (is_allowed && text.prefix.is_empty() && text.suffix.is_empty()).then_some(value)
}

/// The texts of all configurations and variables, each with the name of its source.
pub fn list_secrets(plan: &RehearsalPlan) -> BTreeMap<String, String> {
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

/// Tells a report's reader where `leaf` is from, such as `item 2 of config.keys`. The report hides
/// the value, so the reader needs this to repeat the request.
fn name_source(owner: &str, field: &str, value: &Value, leaf: &str) -> String {
    if let Some(items) = value.as_array()
        && items.len() > 1
        && let Some(position) = items.iter().position(|item| item.as_str() == Some(leaf))
    {
        return format!("item {} of {owner}.{field}", position + 1);
    }
    format!("{owner}.{field}")
}

/// The values that test requests derive from a configured one, without that value itself.
pub fn list_derived_values(value: &str) -> Vec<String> {
    let texts = derive_texts("", value).into_iter();
    texts
        .map(|text| text.spell(None))
        .filter(|text| text != value)
        .collect()
}

/// The texts to send for a configured value: the value itself, and also a number plus and minus 1,
/// the address of a network, or a match of a Lua pattern. For Lua code, only its string literals.
fn derive_texts(source: &str, value: &str) -> Vec<Text> {
    if is_code_reading_request(value) {
        return list_literals(source, value);
    }
    if value.is_empty() || value.len() > MAX_VALUE_BYTES || value.starts_with("{vault://") {
        return Vec::new();
    }
    let mut forms = vec![(source.to_owned(), value.to_owned())];
    if let Some([above, below]) = list_neighbours(value) {
        forms.push((format!("{source} plus 1"), above));
        forms.push((format!("{source} minus 1"), below));
    } else if let Some((address, _)) = value.split_once('/')
        && address.parse::<IpAddr>().is_ok()
    {
        forms.insert(0, (format!("an address of {source}"), address.to_owned()));
    } else if let Some(example) = invent_match(value) {
        forms.push((format!("a match of {source}"), example));
    }
    forms
        .into_iter()
        .map(|(source, value)| Text::from(TextContent::Secret { source, value }))
        .collect()
}

/// Whether `value` is Lua code that reads the request. Other code counts as a plain text.
fn is_code_reading_request(value: &str) -> bool {
    ["kong.request.", "ngx.req.", "ngx.var."]
        .iter()
        .any(|library| value.contains(library))
}

/// The string literals in `code`: every second part between quotes.
fn list_literals(source: &str, code: &str) -> Vec<Text> {
    let literals = code.split(['"', '\'']).skip(1).step_by(2);
    literals
        .filter(|literal| (1..=MAX_VALUE_BYTES).contains(&literal.len()))
        .map(|literal| {
            Text::from(TextContent::Secret {
                source: format!("a text in {source}"),
                value: literal.to_owned(),
            })
        })
        .collect()
}

/// The headers or arguments that a field such as `header_name` names. Reports show these names, so
/// other fields, which may be secret, do not count.
fn guess_inputs(field: &str, value: &Value) -> Vec<PluginInput> {
    let items = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let names = items.iter().filter_map(Value::as_str).take(MAX_ITEMS);
    let singular = field.trim_end_matches('s').to_lowercase();
    if HEADER_FIELDS.iter().any(|end| singular.ends_with(end)) {
        names
            .map(|name| PluginInput::Header(name.to_lowercase()))
            .collect()
    } else if ARGUMENT_FIELDS.iter().any(|end| singular.ends_with(end)) {
        names
            .map(|name| PluginInput::Argument(name.to_owned()))
            .collect()
    } else {
        Vec::new()
    }
}
