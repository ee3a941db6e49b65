//! Writes entries as a decK file. Entries and keys are sorted, so that diffs between exports stay
//! small. [`crate::declarative`] uses the same YAML writer for the entries that it inserts.

mod quote;

use std::collections::BTreeSet;
use std::fmt::Write;

use serde_json::{Map, Value, json};

use self::quote::{format_block_scalar, needs_escape, quote_if_needed};
use super::PluginRequirement;
use crate::ConfigEntry;

/// Longer keys need YAML's explicit form `? key`.
const MAX_KEY: usize = 1000;

/// Writes entries in a stable order, all at the top level, for `_format_version` 3.0.
///
/// Reading the file gives the same entries, with `select_tags` added to each.
pub fn write(entries: &[ConfigEntry], select_tags: &BTreeSet<String>) -> String {
    let mut out = String::from("_format_version: \"3.0\"\n");
    if !select_tags.is_empty() {
        let info = Map::from_iter([("select_tags".to_owned(), json!(select_tags))]);
        write_field(&mut out, 0, "_info", &Value::Object(info));
    }
    let mut entries: Vec<&ConfigEntry> = entries.iter().collect();
    entries.sort_by_key(|entry| (&entry.name, &entry.scope, &entry.instance_name, &entry.id));
    let plugins = entries
        .into_iter()
        .map(|entry| Value::Object(to_fields(entry, select_tags)))
        .collect();
    write_field(&mut out, 0, "plugins", &Value::Array(plugins));
    out
}

/// Writes the section `_kctl`, which can follow the output of [`write()`].
pub fn write_requirements(plugins: &[PluginRequirement]) -> String {
    let to_value = |plugin: &PluginRequirement| -> Value {
        [
            ("name", Some(&plugin.name)),
            ("version", plugin.version.as_ref()),
            ("source", plugin.source.as_ref()),
        ]
        .into_iter()
        .filter_map(|(key, text)| Some((key, text?.as_str())))
        .collect()
    };
    let list: Value = plugins.iter().map(to_value).collect();
    let mut out = String::new();
    write_field(&mut out, 0, "_kctl", &json!({"plugins": list}));
    out
}

/// Formats a YAML list whose dashes have this indentation.
pub(crate) fn format_block_list(indent: usize, elements: &[Value]) -> String {
    let mut out = " ".repeat(indent);
    write_list(&mut out, indent, elements);
    out
}

/// Formats a value in one line that is both JSON and YAML.
pub(crate) fn format_flow(value: &Value) -> String {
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
pub fn to_plugin_fields(entry: &ConfigEntry) -> Map<String, Value> {
    to_fields(entry, &BTreeSet::new())
}

/// The fields in the order in which people write them; what has its default is left out.
fn to_fields(entry: &ConfigEntry, select_tags: &BTreeSet<String>) -> Map<String, Value> {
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
fn write_field(out: &mut String, indent: usize, key: &str, value: &Value) {
    if key.len() > MAX_KEY {
        let _ = write!(out, "? {}\n{:indent$}:", quote_if_needed(key), "");
    } else {
        let _ = write!(out, "{}:", quote_if_needed(key));
    }
    match value {
        Value::Object(map) if !map.is_empty() => {
            out.push('\n');
            write_indent(out, indent + 2);
            write_map(out, indent + 2, map);
        }
        Value::Array(elements) if !elements.is_empty() => {
            out.push('\n');
            write_indent(out, indent);
            write_list(out, indent, elements);
        }
        other => {
            out.push(' ');
            write_scalar(out, indent, other);
        }
    }
}

/// Writes a map. The caller has written the indentation of its first line.
fn write_map(out: &mut String, indent: usize, map: &Map<String, Value>) {
    for (index, (key, value)) in map.iter().enumerate() {
        if index > 0 {
            write_indent(out, indent);
        }
        write_field(out, indent, key, value);
    }
}

/// Writes a list. The caller has written the indentation of its first line.
fn write_list(out: &mut String, indent: usize, elements: &[Value]) {
    for (index, element) in elements.iter().enumerate() {
        if index > 0 {
            write_indent(out, indent);
        }
        out.push_str("- ");
        match element {
            Value::Object(map) if !map.is_empty() => write_map(out, indent + 2, map),
            Value::Array(elements) if !elements.is_empty() => write_list(out, indent + 2, elements),
            other => write_scalar(out, indent, other),
        }
    }
}

/// Writes a value without children, and the line end. `indent` is that of the key or dash before
/// it.
fn write_scalar(out: &mut String, indent: usize, value: &Value) {
    *out += &match value {
        Value::String(text) => format_block_scalar(text, indent + 2)
            .unwrap_or_else(|| format!("{}\n", quote_if_needed(text))),
        other => format!("{other}\n"),
    };
}

fn write_indent(out: &mut String, indent: usize) {
    out.extend(std::iter::repeat_n(' ', indent));
}
