//! Writes entries as a decK file. Entries and keys are sorted, so that diffs between exports stay
//! small. [`crate::declarative`] uses the same YAML writer for the entries that it inserts.

use std::collections::BTreeSet;

use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use serde_saphyr::{DoubleQuoted, SingleQuoted, ser_options};

use super::PluginRequirement;
use super::template::OPEN;
use crate::ConfigEntry;

/// [`OPEN`] with an escape, which YAML resolves only after decK has evaluated the expressions.
const ESCAPED_OPEN: &str = r"\x24{{";

/// Writes entries in a stable order, all at the top level, for `_format_version` 3.0.
///
/// Reading the file gives the same entries, with `select_tags` added to each.
pub fn write(entries: &[ConfigEntry], select_tags: &BTreeSet<String>) -> String {
    let mut file = json!({"_format_version": "3.0"});
    if !select_tags.is_empty() {
        file["_info"] = json!({"select_tags": select_tags});
    }
    let mut entries: Vec<&ConfigEntry> = entries.iter().collect();
    entries.sort_by_key(|entry| (&entry.name, &entry.scope, &entry.instance_name, &entry.id));
    file["plugins"] = entries
        .into_iter()
        .map(|entry| Value::Object(to_fields(entry, select_tags)))
        .collect();
    to_yaml(&file)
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
    to_yaml(&json!({"_kctl": {"plugins": list}}))
}

/// Formats a YAML list whose dashes have this indentation.
pub(crate) fn format_block_list(indent: usize, elements: &[Value]) -> String {
    let indent_line = |line| match line {
        "" => "\n".to_owned(),
        _ => format!("{:indent$}{line}\n", ""),
    };
    to_yaml(&elements.into()).lines().map(indent_line).collect()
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

/// Characters that some readers reject, drop or take for a line end.
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{a0}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
}

fn to_yaml(value: &Value) -> String {
    let options = ser_options! { folded_wrap_chars: usize::MAX };
    // Every JSON value has a form in YAML, so this cannot fail.
    serde_saphyr::to_string_with_options(&WithQuotes(value), options)
        .unwrap_or_default()
        .replace(OPEN, ESCAPED_OPEN)
}

/// Chooses the quotes of two kinds of text, and leaves all others to the serializer.
struct WithQuotes<'a>(&'a Value);

impl Serialize for WithQuotes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            // Only double quotes allow `ESCAPED_OPEN`. A key with a brace gets them anyway.
            Value::String(text) if text.contains(OPEN) => DoubleQuoted(text).serialize(serializer),
            Value::String(text) if reads_better_in_single_quotes(text) => {
                SingleQuoted(text).serialize(serializer)
            }
            Value::Array(list) => serializer.collect_seq(list.iter().map(Self)),
            Value::Object(map) => {
                serializer.collect_map(map.iter().map(|(key, value)| (key, Self(value))))
            }
            other => other.serialize(serializer),
        }
    }
}

/// Whether the text needs quotes, and double ones would turn a pattern such as `\d` into `\\d`.
fn reads_better_in_single_quotes(text: &str) -> bool {
    text.contains(['\\', '"'])
        && !text.contains(|c| c == '\'' || needs_escape(c))
        && serde_saphyr::to_string(&text).is_ok_and(|yaml| yaml.starts_with('"'))
}
