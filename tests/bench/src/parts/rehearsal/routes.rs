//! Creates numbered routes, and a distinct configuration of the plugin for each.

use std::fs;
use std::ops::Range;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{create_entity, run_kong};
use serde_json::{Value, json};

use super::NAME;

/// The nodes are idle, so nothing connects to it.
const UPSTREAM: &str = "http://127.0.0.1:9";

pub fn create(cluster: &Cluster, numbers: Range<usize>) {
    create_entity(
        cluster,
        "/services",
        json!({"name": "few", "url": UPSTREAM}),
    );
    add(cluster, numbers);
}

/// Adds routes to the service that [`create`] has made.
pub fn add(cluster: &Cluster, numbers: Range<usize>) {
    for number in numbers {
        create_entity(cluster, "/services/few/routes", build_route(number));
    }
}

pub fn configure(cluster: &Cluster, numbers: Range<usize>) {
    for number in numbers {
        create_entity(
            cluster,
            &format!("/routes/r{number}/plugins"),
            build_plugin(number),
        );
    }
}

/// Creates or replaces routes in the database. Through the Admin API, all workers would rebuild
/// their routers again and again.
pub fn import(cluster: &Cluster, numbers: Range<usize>, build: fn(usize) -> Value) {
    let service = json!({
        "id": build_id(0),
        "name": "many",
        "url": UPSTREAM,
        "routes": Vec::from_iter(numbers.map(build)),
    });
    let document = json!({"_format_version": "3.0", "services": [service]});
    let file = cluster.temp().join("routes.json");
    fs::write(&file, document.to_string()).unwrap();

    let node = &cluster.nodes()[0];
    let conf = &node.conf;
    let output = run_kong(
        node,
        &["config", "db_import", file.to_str().unwrap(), "-c", conf],
    );
    assert!(output.contains("import successful"), "{output}");
}

pub fn build_route(number: usize) -> Value {
    json!({"id": build_id(number), "name": format!("r{number}"), "paths": [format!("/r{number}/")]})
}

pub fn build_route_with_plugin(number: usize) -> Value {
    let mut route = build_route(number);
    route["plugins"] = json!([build_plugin(number)]);
    route
}

fn build_plugin(number: usize) -> Value {
    json!({"name": NAME, "config": {"header": format!("x-{number}")}})
}

fn build_id(number: usize) -> String {
    format!("00000000-0000-4000-8000-{number:012}")
}
