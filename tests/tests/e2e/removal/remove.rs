//! `kctl plugin remove`: the order of its three steps, and the reasons why it waits.

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::process::{hold, signal};
use kctl_tests::shapes::stop_kong;
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

/// Enables `plugin` on a route, through the Admin API of the first node. Returns the entity's id.
fn use_on_route(cluster: &Cluster, plugin: &str) -> String {
    let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
    let post = |path: &str, body| {
        request(reqwest::Method::POST, &format!("{admin}{path}"), Some(body)).unwrap()
    };
    let _exists = post(
        "/services",
        json!({"name": "s", "url": "http://127.0.0.1:9"}),
    );
    let _exists = post("/services/s/routes", json!({"name": "r", "paths": ["/r"]}));
    let (code, entity) = post("/routes/r/plugins", json!({"name": plugin}));
    assert_eq!(code, 201, "{entity}");
    entity["id"].as_str().unwrap().to_owned()
}

fn references(cluster: &Cluster, plugin: &str) -> usize {
    let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
    let (_, list) = get(&format!("{admin}/plugins")).unwrap();
    list["data"]
        .as_array()
        .map_or(0, |d| d.iter().filter(|p| p["name"] == plugin).count())
}

fn detached_remove(cluster: &Cluster, plugin: &str) -> String {
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        plugin,
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out.trim().to_owned()
}

#[test]
fn the_steps_of_a_removal_run_in_order() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    use_on_route(&cluster, "golden");
    let id = detached_remove(&cluster, "golden");
    // Check all the time that nothing of a later step shows before the earlier step is complete.
    let view = until("the removal to end", || {
        let nodes = cluster.nodes();
        // Read in the reverse order of the steps: if a later step has begun, the earlier ones must be complete.
        let some_files_gone = nodes.iter().any(|n| cluster.files(n, "golden").is_empty());
        let some_directive = nodes
            .iter()
            .any(|n| !cluster.directive(n).contains("golden"));
        let all_directives = nodes
            .iter()
            .all(|n| !cluster.directive(n).contains("golden"));
        if some_directive {
            assert_eq!(
                references(&cluster, "golden"),
                0,
                "a node dropped the plugin while it had an entity"
            );
        }
        assert!(
            !some_files_gone || all_directives,
            "files were deleted while a node listed the plugin"
        );
        let view = cluster.operation(&id);
        matches!(view["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(view)
    });
    assert_eq!(view["phase"], "Succeeded", "{view:#}");
    for node in cluster.nodes() {
        assert!(cluster.files(&node, "golden").is_empty());
        assert_eq!(cluster.loaded(&node, "golden"), None);
    }
    assert_eq!(cluster.remove("golden").code, 5);
}

#[test]
fn a_dry_run_lists_the_plugins_entities_or_why_they_are_unknown() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    let asked = ["plugin", "remove", "golden", "--all-nodes", "--dry-run"];
    let preview = || cluster.json(&asked)["preview"].clone();
    assert_eq!(
        (&preview()["references"], &preview()["unknown"]),
        (&json!(0), &Value::Null)
    );
    let id = use_on_route(&cluster, "golden");
    let found = preview();
    assert_eq!(found["references"], 1, "{found:#}");
    assert_eq!(found["entities"][0]["id"], id.as_str());
    assert_eq!(found["entities"][0]["scope"], "route");
    assert_eq!(found["entities"][0]["attached_to"], json!(["route r"]));
    let ran = cluster.kctl(&asked);
    assert!(
        ran.out
            .contains("golden 1.0.0 is used by 1 route: route r."),
        "{ran:?}"
    );
    assert!(ran.out.contains("1 route loses it"), "{ran:?}");
    // A dry run starts and deletes nothing.
    assert_eq!(references(&cluster, "golden"), 1);
    assert_eq!(cluster.newest_operation()["kind"], "install");
    let node = cluster.nodes()[0].clone();
    stop_kong(&node);
    assert_eq!(preview()["references"], 0);
    until("the preview to know that Kong is down", || {
        (preview()["unknown"]["code"] == "ADMIN_API_UNREACHABLE").then_some(())
    });
    let ran = cluster.kctl(&asked);
    assert!(
        ran.out
            .contains("not known: no Admin API of group default answers"),
        "{ran:?}"
    );
}

fn waiting_nodes(view: &Value) -> Vec<String> {
    let waiting = view["waiting_on"].as_array().cloned().unwrap_or_default();
    let mut nodes: Vec<_> = waiting
        .iter()
        .filter_map(|w| w["node"].as_str())
        .map(str::to_owned)
        .collect();
    nodes.dedup();
    nodes
}

/// Starts a removal while `hold` makes the Kong of one node unreachable. The removal must name the node and delete no
/// files until `heal` has run.
fn held_by_a_kong(reason: &str, hold: impl Fn(&Value), heal: impl Fn(&Value)) {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    use_on_route(&cluster, "golden");
    let held = cluster.nodes()[2].clone();
    hold(&held);
    let id = detached_remove(&cluster, "golden");
    until("the node to be the only one waited for", || {
        let view = cluster.operation(&id);
        let named = waiting_nodes(&view) == [held["id"].as_str().unwrap()];
        (named && view["waiting_on"][0]["reason"] == reason).then_some(())
    });
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| !cluster.files(n, "golden").is_empty()),
        "files were deleted while a node was missing"
    );
    heal(&held);
    assert_eq!(cluster.wait_ended(&id)["phase"], "Succeeded");
    for node in cluster.nodes() {
        assert!(cluster.files(&node, "golden").is_empty());
        assert_eq!(cluster.loaded(&node, "golden"), None);
    }
}

fn kong(node: &Value, args: &[&str]) {
    let done = std::process::Command::new(node["kong"].as_str().unwrap())
        .args(args)
        .output()
        .unwrap();
    assert!(done.status.success(), "{args:?}: {done:?}");
}

#[test]
fn a_removal_waits_for_a_stopped_kong_and_names_its_node() {
    let text = |node: &Value, key: &str| node[key].as_str().unwrap().to_owned();
    held_by_a_kong("KONG_DOWN", stop_kong, |node| {
        kong(
            node,
            &[
                "start",
                "-c",
                &text(node, "conf"),
                "-p",
                &text(node, "prefix"),
            ],
        )
    });
}

#[test]
fn a_removal_waits_for_a_frozen_kong_and_names_its_node() {
    held_by_a_kong(
        "KONG_STOPPED",
        |node| hold(&node["kong_pid"]),
        |node| signal(&node["kong_pid"], "CONT"),
    );
}

#[test]
fn an_entity_created_during_a_removal_is_deleted_too() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    // Stop the agent of one node, so that its Kong keeps the plugin.
    let keeper = cluster.nodes()[2].clone();
    hold(&keeper["agent_pid"]);
    let id = detached_remove(&cluster, "golden");
    until("the other nodes to drop the plugin", || {
        let others = &cluster.nodes()[..2];
        others
            .iter()
            .all(|n| cluster.loaded(n, "golden").is_none())
            .then_some(())
    });
    // Configure the plugin again, through the node that still has it.
    let url = format!("{}/plugins", keeper["admin"].as_str().unwrap());
    let (code, answer) =
        request(reqwest::Method::POST, &url, Some(json!({"name": "golden"}))).unwrap();
    assert_eq!(code, 201, "{answer}");
    signal(&keeper["agent_pid"], "CONT");
    let view = cluster.wait_ended(&id);
    assert_eq!(view["phase"], "Succeeded", "{view:#}");
    let steps = view["steps"].as_array().unwrap();
    assert!(
        steps.iter().filter(|s| s["name"] == "detach").count() >= 2,
        "{view:#}"
    );
    assert_eq!(references(&cluster, "golden"), 0);
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| cluster.files(n, "golden").is_empty())
    );
}

fn stopped_after(cluster: &Cluster, step: &str) -> String {
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--step",
        step,
        "-o",
        "json",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let view: Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(
        (&view["phase"], &view["waiting_on"][0]["reason"]),
        (&json!("Paused"), &json!("STEP_DONE"))
    );
    let id = view["id"].as_str().unwrap();
    let message = view["waiting_on"][0]["message"].to_string();
    assert!(
        message.contains(&format!("kctl operation resume {id}")),
        "{message}"
    );
    assert!(message.contains("kctl operation abort"), "{message}");
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| !cluster.files(n, "golden").is_empty()),
        "files were deleted"
    );
    assert_eq!(references(cluster, "golden"), 0);
    id.to_owned()
}

#[test]
fn a_removal_stops_after_the_requested_step() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    use_on_route(&cluster, "golden");
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--step",
        "nowhere",
    ]);
    assert_eq!(ran.code, 64, "{ran:?}");
    assert_eq!(references(&cluster, "golden"), 1);

    let id = stopped_after(&cluster, "detach");
    let still = |node: &Value| {
        cluster.directive(node).contains("golden") && cluster.loaded(node, "golden").is_some()
    };
    assert!(cluster.nodes().iter().all(still), "a node dropped it");
    let ran = cluster.kctl(&["operation", "resume", &id]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| cluster.files(n, "golden").is_empty())
    );

    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    let entity = use_on_route(&cluster, "golden");
    let id = stopped_after(&cluster, "disable");
    let gone = |node: &Value| {
        !cluster.directive(node).contains("golden") && cluster.loaded(node, "golden").is_none()
    };
    assert!(cluster.nodes().iter().all(gone), "a node kept it");
    let ran = cluster.kctl(&["operation", "abort", &id]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert_eq!(cluster.operation(&id)["phase"], "Compensated");
    assert!(
        cluster.nodes().iter().all(still),
        "a node did not get it back"
    );
    let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
    assert_eq!(get(&format!("{admin}/plugins/{entity}")).unwrap().0, 200);
}

#[test]
fn a_disabled_plugin_can_be_enabled_again() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    let ran = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(ran.code, 5, "{ran:?}");
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    let entity = use_on_route(&cluster, "golden");
    let ran = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.out.contains("nothing to do"), "{ran:?}");

    let ran = cluster.kctl(&["plugin", "disable", "golden", "--all-nodes", "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.out.contains("disable is done"), "{ran:?}");
    assert_eq!(references(&cluster, "golden"), 0);
    for node in cluster.nodes() {
        assert!(!cluster.directive(&node).contains("golden"), "{node:#}");
        assert!(!cluster.files(&node, "golden").is_empty(), "{node:#}");
    }
    let ran = cluster.kctl(&["plugin", "enable", "golden", "--dry-run"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(references(&cluster, "golden"), 0);

    let ran = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.out.contains("golden 1.0.0 is enabled again"), "{ran:?}");
    for node in cluster.nodes() {
        assert!(cluster.directive(&node).contains("golden"), "{node:#}");
        assert!(cluster.loaded(&node, "golden").is_some(), "{node:#}");
    }
    let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
    assert_eq!(get(&format!("{admin}/plugins/{entity}")).unwrap().0, 200);
}

/// Previews, disables, enables, removes and restores a plugin that is enabled on a route.
fn comes_and_goes_on(version: &str) {
    let cluster = Cluster::start_with(1, 2, &["--kong-version", version]);
    let root = cluster.temp().to_owned();
    let done = |args: &[&str]| {
        let ran = cluster.kctl(args);
        assert_eq!(ran.code, 0, "{version}: {args:?}: {ran:?}");
    };
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    let entity = use_on_route(&cluster, "golden");
    let tried = cluster.json(&["plugin", "remove", "golden", "--all-nodes", "--dry-run"]);
    assert_eq!(
        tried["preview"]["entities"][0]["attached_to"],
        json!(["route r"]),
        "{version}: {tried:#}"
    );
    let is_there = || {
        let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
        get(&format!("{admin}/plugins/{entity}")).unwrap().0 == 200
    };

    done(&["plugin", "disable", "golden", "--all-nodes", "--yes"]);
    assert!(!is_there(), "{version}: disabled");
    assert!(
        cluster.loaded_on("golden") == [None, None],
        "{version}: disabled"
    );
    done(&["plugin", "enable", "golden"]);
    assert!(is_there(), "{version}: enabled");
    done(&["plugin", "remove", "golden", "--all-nodes", "--yes"]);
    assert!(!is_there(), "{version}: removed");
    assert!(
        cluster.loaded_on("golden") == [None, None],
        "{version}: removed"
    );
    done(&["plugin", "undo", "golden", "--all-nodes"]);
    assert!(is_there(), "{version}: undone");
    assert!(
        cluster.loaded_on("golden").iter().all(Option::is_some),
        "{version}: undone"
    );
}

#[test]
fn a_plugin_in_use_can_be_removed_and_restored_on_kong_2_8() {
    comes_and_goes_on("2.8.5");
}

#[test]
fn a_plugin_in_use_can_be_removed_and_restored_on_kong_3_4() {
    comes_and_goes_on("3.4.2");
}
