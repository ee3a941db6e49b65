//! Writes the [shared](super::model::shared) configuration without kctl: through the Admin API, or
//! without a database by deploying a declarative file.

use std::fs;
use std::path::Path;

use kctl_tests::DevNode;
use kctl_tests::cluster::request;
use kctl_tests::kong_nodes::run_kong;
use kctl_tests::workers::replace_workers;
use reqwest::Method;
use serde_json::{Value, json};

use super::checks::{items, text};
use super::gateway::{Gateway, create, declarative_file};
use super::model::shared::{PLUGIN, ROUTE};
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

/// Sets the field with this JSON pointer, on all nodes.
pub fn edit(gateway: &Gateway, pointer: &str, value: &Value) {
    for node in gateway.stores() {
        let entity = read_config(node);
        let mut fields = copy_fields(&entity);
        *fields.pointer_mut(pointer).unwrap() = value.clone();
        if gateway.setup.store == Store::DbLess {
            fields["id"] = entity["id"].clone();
            fields["tags"] = entity["tags"].clone();
            fields["route"] = ROUTE.into();
            deploy(node, &format!("- {fields}\n"));
        } else {
            write(node, Method::PATCH, &entity, Some(fields));
        }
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

/// Replaces the configuration in the database by one with the same values and a new id.
pub fn recreate(gateway: &Gateway) {
    let node = &gateway.nodes[0];
    let fields = copy_fields(&read_config(node));
    delete(gateway);
    create(node, &format!("/routes/{ROUTE}/plugins"), fields);
}

fn copy_fields(entity: &Value) -> Value {
    json!({"name": PLUGIN, "enabled": entity["enabled"], "config": entity["config"]})
}

fn write(node: &DevNode, method: Method, entity: &Value, body: Option<Value>) {
    let url = format!("{}/plugins/{}", node.admin, text(&entity["id"]));
    let (status, answer) = request(method, &url, body).unwrap();
    assert!(matches!(status, 200 | 204), "{url}: {status} {answer}");
}

/// Replaces the configuration's lines in the node's file, and reloads Kong as the user who runs it.
fn deploy(node: &DevNode, new_lines: &str) {
    let path = declarative_file(node);
    let mut content = String::new();
    for block in split_into_blocks(&fs::read_to_string(&path).unwrap()) {
        content += if block.contains(PLUGIN) {
            new_lines
        } else {
            &block
        };
    }
    // The list of plugins is last. Without an element, it would be null.
    fs::write(path, content.trim_suffix("plugins:\n")).unwrap();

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
