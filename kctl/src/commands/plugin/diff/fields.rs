//! The fields in which two schemas differ.

use std::collections::BTreeSet;

use kctl_package::diff::Change;
use serde::Serialize;
use serde_json::Value;

use crate::lint::{Attributes, Fields};

/// They decide whether existing configurations still fit, so they come first.
const MAIN: [&str; 3] = ["type", "required", "default"];

#[derive(Serialize)]
pub(super) struct FieldChange {
    /// Like `config.redis.port`, `config.hosts[]` or `config.headers.*`.
    path: String,
    change: Change,
    old: Option<Attributes>,
    new: Option<Attributes>,
}

pub(super) fn changes(old: &Fields, new: &Fields) -> Vec<FieldChange> {
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change = |path: &String| {
        let old = old.get(path);
        let new = new.get(path);
        let change = Change::between(old, new)?;
        Some(FieldChange {
            path: path.clone(),
            change,
            old: old.cloned(),
            new: new.cloned(),
        })
    };
    paths.into_iter().filter_map(change).collect()
}

impl FieldChange {
    pub fn line(&self) -> String {
        let mut names: Vec<&String> = self
            .old
            .iter()
            .chain(&self.new)
            .flat_map(Attributes::keys)
            .collect();
        names.sort_by_key(|name| {
            (
                MAIN.iter()
                    .position(|main| main == name)
                    .unwrap_or(MAIN.len()),
                *name,
            )
        });
        names.dedup();

        let describe = |name: &String| {
            let [old, new] =
                [&self.old, &self.new].map(|side| side.as_ref().and_then(|side| side.get(name)));
            match (self.change, old.or(new)) {
                (Change::Changed, _) => {
                    (old != new).then(|| format!("{name}: {} → {}", shown(old), shown(new)))
                }
                (_, Some(Value::Bool(false))) if name == "required" => None,
                (_, value) => Some(format!("{name}: {}", shown(value))),
            }
        };
        let attributes: Vec<String> = names.into_iter().filter_map(describe).collect();
        format!(
            "  {} {}   {}\n",
            self.change.sign(),
            self.path,
            attributes.join(", ")
        )
    }
}

fn shown(value: Option<&Value>) -> String {
    value.map_or("none".to_owned(), Value::to_string)
}
