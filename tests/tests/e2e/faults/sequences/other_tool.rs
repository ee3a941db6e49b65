//! Writes the [shared](super::model::shared) configuration without kctl: through the Admin API, or
//! without a database by deploying a declarative file.

use std::fs;
use std::path::Path;

use kctl_tests::DevNode;
use kctl_tests::cluster::request;
use kctl_tests::kong_nodes::run_kong;
use kctl_tests::workers::replace_workers;
use regex::Regex;
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::checks::{items, text};
use super::gateway::{Gateway, create, declarative_file};
use super::model::shared::{PLUGIN, ROUTE};
use super::rewriting::is_generated;
use super::script::Store;
use super::writes::read;

/// The configuration as the node has it; null if it has none.
pub fn read_config(node: &DevNode) -> Value {
    let list = read(node, "/plugins");
    let entity = items(&list["data"])
        .iter()
        .find(|entity| entity["name"] == PLUGIN);
    entity.cloned().unwrap_or_default()
}

/// Sets the fields of `patch` on all nodes, and keeps the others.
pub fn edit(gateway: &Gateway, patch: &Value) {
    for node in gateway.stores() {
        let entity = read_config(node);
        if gateway.setup.store != Store::DbLess {
            write(node, Method::PATCH, &entity, Some(patch.clone()));
            continue;
        }
        let mut config = read_declared_values(node, &entity);
        config.extend(patch["config"].as_object().cloned().unwrap_or_default());
        let fields = json!({
            "id": entity["id"],
            "name": PLUGIN,
            "route": ROUTE,
            "tags": entity["tags"],
            "enabled": patch.get("enabled").unwrap_or(&entity["enabled"]),
            "config": config,
        });
        deploy(node, &format!("- {fields}\n"));
    }
}

/// The entity's `config` as the node's file has it: with the pin in place of its hash, with the
/// old name `timeout`, and without the values that Kong generates at each load.
fn read_declared_values(node: &DevNode, entity: &Value) -> Map<String, Value> {
    let file = fs::read_to_string(declarative_file(node)).unwrap();
    let pin = Regex::new(r"pin-\d+").unwrap().find(&file);
    let pin = pin.unwrap_or_else(|| panic!("the file has lost the pin\n{file}"));
    let mut config = entity["config"].as_object().unwrap().clone();
    config["pin"] = pin.as_str().into();
    let timeout_ms = config.remove("timeout_ms").unwrap().as_u64().unwrap();
    config.insert("timeout".to_owned(), json!(timeout_ms / 1000));
    // An undo puts a former generated value into the file.
    config.retain(|field, value| !is_generated(field, value) || file.contains(text(value)));
    config
}

/// Creates the configuration on all nodes.
pub fn create_config(gateway: &Gateway, config: &Value) {
    let mut fields = json!({"name": PLUGIN, "config": config});
    if gateway.setup.store != Store::DbLess {
        return create(
            &gateway.nodes[0],
            &format!("/routes/{ROUTE}/plugins"),
            fields,
        );
    }
    fields["route"] = ROUTE.into();
    for node in gateway.stores() {
        deploy(node, &format!("- {fields}\n"));
    }
}

/// Without a database, only the first node loses the configuration.
pub fn delete(gateway: &Gateway) {
    let node = &gateway.nodes[0];
    if gateway.setup.store == Store::DbLess {
        deploy(node, "");
    } else {
        write(node, Method::DELETE, &read_config(node), None);
    }
}

/// Replaces the configuration in the database by one with these values and a new id.
pub fn recreate(gateway: &Gateway, config: &Value) {
    delete(gateway);
    create_config(gateway, config);
}

fn write(node: &DevNode, method: Method, entity: &Value, body: Option<Value>) {
    let url = format!("{}/plugins/{}", node.admin, text(&entity["id"]));
    let (status, answer) = request(method, &url, body).unwrap();
    assert!(matches!(status, 200 | 204), "{url}: {status} {answer}");
}

/// Replaces or adds the configuration's lines in the node's file, and reloads Kong as the user who
/// runs it.
fn deploy(node: &DevNode, new_lines: &str) {
    let path = declarative_file(node);
    let mut blocks = split_into_blocks(&fs::read_to_string(&path).unwrap());
    match blocks.iter_mut().find(|block| block.contains(PLUGIN)) {
        Some(block) => new_lines.clone_into(block),
        None => {
            // kctl leaves `plugins: []` when it deletes the last configuration.
            blocks.retain(|block| block != "plugins: []\n");
            if !blocks.iter().any(|block| block == "plugins:\n") {
                blocks.push("plugins:\n".to_owned());
            }
            blocks.push(new_lines.to_owned());
        }
    }
    // The list of plugins is last. Without an element, it would be null.
    fs::write(path, blocks.concat().trim_suffix("plugins:\n")).unwrap();

    replace_workers(Path::new(&node.prefix), || {
        // Without `-c`, Kong keeps its entities and does not read the file.
        let output = run_kong(node, &["reload", "-c", &node.conf, "-p", &node.prefix]);
        assert!(output.contains("Kong reloaded"), "{output}");
    });
}

/// Joins each line that is not indented with the indented lines after it.
fn split_into_blocks(content: &str) -> Vec<String> {
    let mut blocks: Vec<String> = Vec::new();
    for line in content.split_inclusive('\n') {
        match blocks.last_mut() {
            Some(block) if line.starts_with(' ') => block.push_str(line),
            _ => blocks.push(line.to_owned()),
        }
    }
    blocks
}
