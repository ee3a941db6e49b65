//! `ConfigService/Rehearse` runs a caller's release on a node, so it needs the rights of an install.

use kctl_package::rock;
use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::plugins;
use serde_json::{Value, json};

use super::create_token;
use super::rest::{Curl, build_package};

const METHOD: &str = "ConfigService/Rehearse";
const PLUGIN: &str = "coming";

/// Imports release 1.0.0, and returns the request to rehearse it.
fn import_release(cluster: &Cluster, curl: &Curl<'_>) -> Value {
    let file = cluster.temp().join("coming.rock");
    let package = build_package(cluster, PLUGIN);
    std::fs::write(&file, rock::write_rock(&package).unwrap()).unwrap();
    let (_, release) = curl.import(&file, "");
    json!({"releases": [{"plugin": PLUGIN, "digest": release["digest"]}]})
}

#[test]
fn a_node_fetches_a_coming_release_and_installs_nothing() {
    let cluster = Cluster::start(3, 1);
    cluster
        .install(&plugins::working(cluster.temp(), PLUGIN, "0.9.0"))
        .ok();
    use_on_route(&cluster, PLUGIN);
    let curl = Curl::new(&cluster, &cluster.follower(), Some("operator"));

    let answer = curl.call(METHOD, &import_release(&cluster, &curl));
    assert_eq!(answer["rehearsal"]["rehearsed"], 1, "{answer}");
    assert_eq!(answer["rehearsal"]["node"], "kong-1");
    assert_eq!(cluster.loaded_versions(PLUGIN), [Some("0.9.0".into())]);
}

#[test]
fn a_coming_release_needs_its_upload_its_signature_and_the_group() {
    let cluster = Cluster::start(1, 1);
    let curl = Curl::new(&cluster, &cluster.leader(), Some("operator"));
    let request = import_release(&cluster, &curl);

    let mut misnamed = request.clone();
    misnamed["releases"][0]["plugin"] = "other".into();
    assert_eq!(curl.post(METHOD, &misnamed).1["code"], "ARTIFACT_NOT_FOUND");

    let mut also_removed = request.clone();
    also_removed["removed_plugins"] = json!([PLUGIN]);
    assert_eq!(curl.post(METHOD, &also_removed).1["code"], "PLUGIN_TWICE");

    let key = cluster.temp().join("signer").display().to_string();
    cluster.kctl(&["plugin", "keygen", "--file", &key]).ok();
    cluster
        .kctl(&["group", "set", "--signed-by", &format!("{key}.pub")])
        .ok();
    assert_eq!(curl.post(METHOD, &request).1["code"], "SIGNATURE_MISSING");

    let token = create_token(&cluster, &["--role", "operator", "--group", "test"]);
    let (_, answer) = curl.with_token(token).post(METHOD, &request);
    assert_eq!(answer["code"], "GROUP_NOT_ALLOWED");
}
