//! Checks that `kctl history` explains every difference between two states, and invents none.
//!
//! The model's changes lead from each state to the next. So it is enough that kctl has the same
//! changes, and that the steps of each add up to the same differences.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::checks::{items, text};
use super::gateway::Gateway;
use super::model::changes::{Change, KEPT_CHANGES, Kind};
use super::model::{DEFAULT_EXTRA, Model, Plugin, Route, shared};

const KEY: &str = "config.word";
pub const EXTRA: &str = "config.extra";

/// The old and the new value of each release, configuration and field that differs.
#[derive(Debug, Default, PartialEq)]
struct Differences(BTreeMap<String, [Value; 2]>);

impl Differences {
    fn add(&mut self, subject: String, [mut old, new]: [Value; 2]) {
        if let Some([first, between]) = self.0.remove(&subject) {
            assert!(
                between == old,
                "the steps of a change do not connect\n{subject}: {between}, then {old}"
            );
            old = first;
        }
        if old != new {
            self.0.insert(subject, [old, new]);
        }
    }
}

/// Checks the list of changes, and the details of all but the first `checked`.
pub fn assert_explains(gateway: &Gateway, model: &Model, checked: usize) {
    let list = gateway.json(&["history"]);
    let kept: Vec<_> = model.changes.iter().rev().take(KEPT_CHANGES).collect();
    // An older change stays while it is in use.
    let listed_ids = items(&list)
        .iter()
        .take(KEPT_CHANGES)
        .map(|view| view["id"].clone());
    assert!(
        listed_ids.eq(kept.iter().map(|change| json!(change.id))),
        "the history does not have one change for each command\nthe newest must be {}: {list:#}",
        model.changes.len()
    );

    for (change, view) in kept.into_iter().zip(items(&list)) {
        assert_outcome(model, change, view);
        if change.id > checked {
            let details = gateway.json(&["history", &change.id.to_string()]);
            assert_same_differences(change, &details);
        }
    }
}

fn assert_outcome(model: &Model, change: &Change, view: &Value) {
    let is_newest = change.id == model.changes.len();
    let outcomes: &[&str] = match change.kind {
        _ if is_newest && model.is_disabled => &["running"],
        Kind::RolledBack if view["kind"] == "remove" => &["failed", "undone"],
        Kind::RolledBack => &["failed"],
        _ if is_newest => &["succeeded"],
        _ => &["succeeded", "undone"],
    };
    assert!(
        outcomes.contains(&text(&view["outcome"])),
        "the history has a wrong outcome\nnot {outcomes:?}: {view:#}"
    );
}

fn assert_same_differences(change: &Change, details: &Value) {
    let mut expected = list_differences(change);
    let mut told = replay(details);
    // The release explains a value that comes or goes with its field.
    if !change.before.has_extra() || !change.after.has_extra() {
        for differences in [&mut expected, &mut told] {
            differences.0.retain(|subject, _| !subject.ends_with(EXTRA));
        }
    }
    assert!(
        told == expected,
        "the history does not explain the differences\nhistory: {told:?}\nmodel: {expected:?}\n{details:#}"
    );
}

fn list_differences(change: &Change) -> Differences {
    let states = [&change.before, &change.after];
    let mut differences = Differences::default();
    for plugin in Plugin::ALL {
        let versions =
            states.map(|state| state.releases.get(plugin).map(|release| release.version()));
        differences.add(
            plugin.to_string(),
            versions.map(|version| json!(version.unwrap_or_default())),
        );
    }
    for route in Route::ALL {
        let subject = format!("{}, route {route}", route.plugin());
        let configs = states.map(|state| state.configs.get(route));
        if let [_, Some(_)] = configs {
            let keys = configs.map(|config| json!(config.map(|config| &config.key)));
            let extras = configs.map(|config| json!(config.and_then(|config| config.extra)));
            differences.add(format!("{subject}: {KEY}"), keys);
            differences.add(format!("{subject}: {EXTRA}"), extras);
        }
        differences.add(subject, configs.map(|config| json!(config.is_some())));
    }
    differences
}

/// Adds up the steps of a change that have taken effect.
fn replay(details: &Value) -> Differences {
    let mut differences = Differences::default();
    for step in items(&details["steps"])
        .iter()
        .filter(|step| step["state"] == "succeeded")
    {
        for release in items(&step["releases"]) {
            let versions = ["from_version", "to_version"]
                .map(|name| json!(drop_options(text(&release[name]))));
            differences.add(text(&release["plugin"]).to_owned(), versions);
        }
        // In the model, a plugin keeps its configurations from its removal to the undo of that.
        if items(&step["releases"]).is_empty() {
            for config in items(&step["configs"]) {
                if config["plugin"] != shared::PLUGIN {
                    replay_config(&mut differences, config);
                }
            }
        }
    }
    differences
}

fn replay_config(differences: &mut Differences, config: &Value) {
    let subject = format!("{}, {}", text(&config["plugin"]), text(&config["scope"]));
    let existed = config["action"] != "create";
    let exists = config["action"] != "delete";
    for field in items(&config["fields"]) {
        let path = text(&field["path"]);
        // A new configuration also has fields that the model lacks, such as its tags.
        if exists && (existed || [KEY, EXTRA].contains(&path)) {
            let values = ["old", "new"].map(|name| drop_default(&field[name]));
            differences.add(format!("{subject}: {path}"), values);
        }
    }
    differences.add(subject, [json!(existed), json!(exists)]);
}

/// An option such as `--priority` adds a suffix to the version, which the model lacks.
fn drop_options(version: &str) -> &str {
    version.split('+').next().unwrap_or_default()
}

fn drop_default(value: &Value) -> Value {
    if *value == DEFAULT_EXTRA {
        Value::Null
    } else {
        value.clone()
    }
}
