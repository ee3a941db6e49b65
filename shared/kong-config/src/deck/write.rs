//! Writes a decK file that people like to read and that changes little from one version to the next.

mod quote;

use std::collections::BTreeSet;
use std::fmt::Write;

use serde_json::{Map, Value, json};

use self::quote::{block, needs_escape, quoted};
use crate::Entry;

/// Longer keys need YAML's explicit form `? key`.
const MAX_KEY: usize = 1000;

/// Writes entries in a stable order, all at the top level, for `_format_version` 3.0.
///
/// Reading the file gives the same entries, with `select_tags` added to each.
pub fn write(entries: &[Entry], select_tags: &BTreeSet<String>) -> String {
    let mut out = String::from("_format_version: \"3.0\"\n");
    if !select_tags.is_empty() {
        let info = Map::from_iter([("select_tags".to_owned(), json!(select_tags))]);
        field(&mut out, 0, "_info", &Value::Object(info));
    }
    let mut entries: Vec<&Entry> = entries.iter().collect();
    entries.sort_by_key(|entry| (&entry.name, &entry.scope, &entry.instance_name, &entry.id));
    let plugins = entries
        .into_iter()
        .map(|entry| Value::Object(row(entry, select_tags)))
        .collect();
    field(&mut out, 0, "plugins", &Value::Array(plugins));
    out
}

/// Elements of a list whose dashes have this indentation.
pub(crate) fn entries_at(indent: usize, elements: &[Value]) -> String {
    let mut out = " ".repeat(indent);
    list(&mut out, indent, elements);
    out
}

/// A value in one line that is both JSON and YAML.
pub(crate) fn in_brackets(value: &Value) -> String {
    let escaped = |c: char| {
        if needs_escape(c) {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    value.to_string().chars().map(escaped).collect()
}

/// An entry as decK and Kong's declarative configurations write it.
pub fn plugin(entry: &Entry) -> Map<String, Value> {
    row(entry, &BTreeSet::new())
}

/// The fields in the order in which people write them; what has its default is left out.
fn row(entry: &Entry, select_tags: &BTreeSet<String>) -> Map<String, Value> {
    let text = |text: &Option<String>| text.clone().map(Value::String);
    let tags: Vec<&String> = entry.tags.difference(select_tags).collect();
    let config = Some(entry.config.unpack()).filter(|config| !config.is_empty());
    let sorted = |mut value: Value| {
        value.sort_all_objects();
        value
    };
    let fields = [
        ("name", Some(Value::String(entry.name.clone()))),
        ("instance_name", text(&entry.instance_name)),
        ("id", text(&entry.id)),
        ("service", text(&entry.scope.service)),
        ("route", text(&entry.scope.route)),
        ("consumer", text(&entry.scope.consumer)),
        ("consumer_group", text(&entry.scope.consumer_group)),
        ("enabled", (!entry.enabled).then_some(Value::Bool(false))),
        (
            "protocols",
            entry.protocols.as_ref().map(|protocols| json!(protocols)),
        ),
        ("tags", (!tags.is_empty()).then(|| json!(tags))),
        ("ordering", entry.ordering.clone().map(sorted)),
        ("config", config.map(Value::Object).map(sorted)),
    ];
    fields
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect()
}

/// Writes `key: value`. The cursor is where the key belongs, after the indentation.
fn field(out: &mut String, indent: usize, key: &str, value: &Value) {
    if key.len() > MAX_KEY {
        let _ = write!(out, "? {}\n{:indent$}:", quoted(key), "");
    } else {
        let _ = write!(out, "{}:", quoted(key));
    }
    match value {
        Value::Object(map) if !map.is_empty() => {
            let _ = write!(out, "\n{:width$}", "", width = indent + 2);
            fields(out, indent + 2, map);
        }
        Value::Array(elements) if !elements.is_empty() => {
            let _ = write!(out, "\n{:indent$}", "");
            list(out, indent, elements);
        }
        other => {
            out.push(' ');
            scalar(out, indent, other);
        }
    }
}

fn fields(out: &mut String, indent: usize, map: &Map<String, Value>) {
    for (index, (key, value)) in map.iter().enumerate() {
        if index > 0 {
            let _ = write!(out, "{:indent$}", "");
        }
        field(out, indent, key, value);
    }
}

fn list(out: &mut String, indent: usize, elements: &[Value]) {
    for (index, element) in elements.iter().enumerate() {
        if index > 0 {
            let _ = write!(out, "{:indent$}", "");
        }
        out.push_str("- ");
        match element {
            Value::Object(map) if !map.is_empty() => fields(out, indent + 2, map),
            Value::Array(elements) if !elements.is_empty() => list(out, indent + 2, elements),
            other => scalar(out, indent, other),
        }
    }
}

/// Writes a value without children, and the line end. `indent` is that of the key or dash before it.
fn scalar(out: &mut String, indent: usize, value: &Value) {
    *out += &match value {
        Value::String(text) => {
            block(text, indent + 2).unwrap_or_else(|| format!("{}\n", quoted(text)))
        }
        other => format!("{other}\n"),
    };
}
