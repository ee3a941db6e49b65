//! `kctl history` and `kctl undo` (docs/reference/history.md).

mod applies;
mod configs;
mod harm;
mod other_writers;
mod return_to;

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::plugins;
use serde_json::{Value, json};

/// Runs a command in the directory of `kong.json`.
fn run(cluster: &Cluster, line: &str) -> KctlOutput {
    let line = line.trim_start_matches("kctl ");
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    command.current_dir(cluster.temp()).output().unwrap().into()
}

#[track_caller]
fn run_json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -o json")).ok()).unwrap()
}

/// Writes `kong.json`. Each release is a name, a version and the code of its handler.
fn commit(cluster: &Cluster, releases: &[(&str, &str, &str)], configs: Value) {
    let mut sources = Vec::new();
    for (name, version, code) in releases {
        plugins::with_code(cluster.temp(), name, version, code);
        sources.push(json!({"name": name, "source": format!("./{name}-{version}")}));
    }
    let file = json!({"_format_version": "3.0", "_kctl": {"plugins": sources}, "plugins": configs});
    fs::write(cluster.temp().join("kong.json"), file.to_string()).unwrap();
}

/// The values of the plugin's only configuration; `null` if it has none.
fn config_in_kong(cluster: &Cluster, plugin: &str) -> Value {
    let entities = cluster.entities(&cluster.nodes()[0], plugin).unwrap();
    Value::from(entities)[0]["config"].clone()
}

#[track_caller]
fn assert_loaded(cluster: &Cluster, plugin: &str, version: Option<&str>) {
    for loaded in cluster.loaded_versions(plugin) {
        assert_eq!(loaded.as_deref(), version, "{plugin}");
    }
}
