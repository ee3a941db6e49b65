//! Compares the fields of two plugin schemas, for `kctl plugin diff`.

use std::collections::BTreeSet;

use kctl_lint::{Attributes, FieldsByPath};
use kctl_package::diff::FileChangeKind;
use serde::Serialize;
use serde_json::Value;

/// These attributes decide whether existing configurations stay valid, so they are listed first.
const MAIN_ATTRIBUTES: [&str; 3] = ["type", "required", "default"];

#[derive(Debug, Serialize)]
pub struct SchemaFieldDiff {
    /// Like `config.redis.port`, `config.hosts[]` or `config.headers.*`.
    pub path: String,
    change: FileChangeKind,
    old: Option<Attributes>,
    new: Option<Attributes>,
}

pub(super) fn compare(old: &FieldsByPath, new: &FieldsByPath) -> Vec<SchemaFieldDiff> {
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change = |path: &String| {
        let old = old.get(path);
        let new = new.get(path);
        let change = FileChangeKind::between(old, new)?;
        Some(SchemaFieldDiff {
            path: path.clone(),
            change,
            old: old.cloned(),
            new: new.cloned(),
        })
    };
    paths.into_iter().filter_map(change).collect()
}

impl SchemaFieldDiff {
    /// One line with the field's path and the attributes that differ.
    pub fn line(&self) -> String {
        let mut names: Vec<&String> = self
            .old
            .iter()
            .chain(&self.new)
            .flat_map(Attributes::keys)
            .collect();
        names.sort_by_key(|name| {
            let rank = MAIN_ATTRIBUTES.iter().position(|main| main == name);
            (rank.unwrap_or(MAIN_ATTRIBUTES.len()), *name)
        });
        names.dedup();

        let attributes: Vec<String> = names
            .into_iter()
            .filter_map(|name| self.describe_attribute(name))
            .collect();
        format!(
            "  {} {}   {}\n",
            self.change.sign(),
            self.path,
            attributes.join(", ")
        )
    }

    /// `None` for an unchanged attribute, and for `required: false` of an added or removed field.
    fn describe_attribute(&self, name: &str) -> Option<String> {
        let old = self.old.as_ref().and_then(|old| old.get(name));
        let new = self.new.as_ref().and_then(|new| new.get(name));
        if matches!(self.change, FileChangeKind::Changed) {
            if old == new {
                return None;
            }
            return Some(format!(
                "{name}: {} → {}",
                format_value(old),
                format_value(new)
            ));
        }

        // The field was added or removed, so only one side has a value.
        match old.or(new) {
            Some(Value::Bool(false)) if name == "required" => None,
            value => Some(format!("{name}: {}", format_value(value))),
        }
    }
}

fn format_value(value: Option<&Value>) -> String {
    value.map_or("none".to_owned(), Value::to_string)
}
