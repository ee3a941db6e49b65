//! `kctl plugin remove`: the order of its three steps, and the reasons why it waits.
//!
//! 1. `detach` deletes the plugin's entities, which are its configurations in Kong.
//! 2. `disable` drops the plugin from every node's kong.conf.
//! 3. `purge` deletes its files.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::kong_nodes::{run_kong, stop_kong};
use kctl_tests::process::{freeze, signal};
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::{Value, json};

/// Enables `plugin` on a route, through the Admin API of the first node. Returns the entity's id.
fn use_on_route(cluster: &Cluster, plugin: &str) -> String {
    let admin = cluster.nodes()[0].admin.clone();
    let post = |path: &str, body| {
        request(reqwest::Method::POST, &format!("{admin}{path}"), Some(body)).unwrap()
    };
    // The service and the route may exist from an earlier call, so any status will do.
    let _exists = post(
        "/services",
        json!({"name": "s", "url": "http://127.0.0.1:9"}),
    );
    let _exists = post("/services/s/routes", json!({"name": "r", "paths": ["/r"]}));
    let (code, entity) = post("/routes/r/plugins", json!({"name": plugin}));
    assert_eq!(code, 201, "{entity}");
    entity["id"].as_str().unwrap().to_owned()
}

fn count_entities(cluster: &Cluster, plugin: &str) -> usize {
    let admin = cluster.nodes()[0].admin.clone();
    let (_, list) = get(&format!("{admin}/plugins")).unwrap();
    list["data"].as_array().map_or(0, |entities| {
        entities
            .iter()
            .filter(|entity| entity["name"] == plugin)
            .count()
    })
}

fn start_removal(cluster: &Cluster, plugin: &str) -> String {
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        plugin,
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout.trim().to_owned()
}

#[test]
fn the_steps_of_a_removal_run_in_order() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    let id = start_removal(&cluster, "golden");

    // Check all the time that nothing of a later step shows before the earlier step is complete.
    let operation = until("the removal to end", || {
        let nodes = cluster.nodes();

        // Read in the reverse order of the steps: if a later step has begun, the earlier ones must
        // be complete.
        let some_files_gone = nodes
            .iter()
            .any(|n| cluster.plugin_files(n, "golden").is_empty());
        let some_node_dropped_it = nodes
            .iter()
            .any(|n| !cluster.plugins_directive(n).contains("golden"));
        let all_nodes_dropped_it = nodes
            .iter()
            .all(|n| !cluster.plugins_directive(n).contains("golden"));
        if some_node_dropped_it {
            assert_eq!(
                count_entities(&cluster, "golden"),
                0,
                "a node dropped the plugin while it had an entity"
            );
        }
        assert!(
            !some_files_gone || all_nodes_dropped_it,
            "files were deleted while a node listed the plugin"
        );
        let operation = cluster.operation(&id);
        matches!(operation["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(operation)
    });
    assert_eq!(operation["phase"], "Succeeded", "{operation:#}");

    for node in cluster.nodes() {
        assert!(cluster.plugin_files(&node, "golden").is_empty());
        assert_eq!(cluster.loaded_version(&node, "golden"), None);
    }
    assert_eq!(cluster.remove("golden").code, exit_code::NOT_FOUND);
}

/// Kong writes the settings of `.kong_env` in any order.
fn read_prepared_lines(node: &DevNode) -> [BTreeSet<String>; 2] {
    [".kong_env", "nginx-kong.conf"].map(|name| {
        let text = fs::read_to_string(Path::new(&node.prefix).join(name)).unwrap();
        text.lines().map(str::to_owned).collect()
    })
}

#[test]
fn a_removal_leaves_the_prefix_as_kong_would_render_it() {
    let cluster = Cluster::start(1, 1);
    for name in ["first", "first-too", "last"] {
        let source = plugins::working(cluster.temp(), name, "1.0.0");
        cluster.install(&source).ok();
    }
    let node = &cluster.nodes()[0];

    for name in ["first", "last", "first-too"] {
        cluster.remove(name).ok();
        assert_eq!(cluster.loaded_version(node, name), None);
        let after_removal = read_prepared_lines(node);
        run_kong(node, &["prepare", "-c", &node.conf, "-p", &node.prefix]);
        assert_eq!(after_removal, read_prepared_lines(node), "{name}");
    }
}

#[test]
fn a_dry_run_lists_the_plugins_entities_or_why_they_are_unknown() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let dry_run = ["plugin", "remove", "golden", "--all-nodes", "--dry-run"];
    let preview = || cluster.json(&dry_run)["preview"].clone();
    assert_eq!(preview()["references"], 0);
    assert_eq!(preview()["unknown"], Value::Null);

    let id = use_on_route(&cluster, "golden");
    let usage = preview();
    assert_eq!(usage["references"], 1, "{usage:#}");
    assert_eq!(usage["entities"][0]["id"], id.as_str());
    assert_eq!(usage["entities"][0]["scope"], "route");
    assert_eq!(usage["entities"][0]["attached_to"], json!(["route r"]));

    let output = cluster.kctl(&dry_run);
    assert!(
        output
            .stdout
            .contains("golden 1.0.0 is used by 1 route: route r."),
        "{output:?}"
    );
    assert!(output.stdout.contains("1 route loses it"), "{output:?}");

    // A dry run starts and deletes nothing.
    assert_eq!(count_entities(&cluster, "golden"), 1);
    assert_eq!(cluster.newest_operation()["kind"], "install");

    // With Kong down, the preview says why it knows no entities.
    let node = cluster.nodes()[0].clone();
    stop_kong(&node);
    assert_eq!(preview()["references"], 0);
    until("the preview to know that Kong is down", || {
        (preview()["unknown"]["code"] == "ADMIN_API_UNREACHABLE").then_some(())
    });
    let output = cluster.kctl(&dry_run);
    assert!(
        output
            .stdout
            .contains("not known: no Admin API of group default answers"),
        "{output:?}"
    );
}

fn waiting_nodes(operation: &Value) -> Vec<String> {
    let waiting = operation["waiting_on"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let mut nodes: Vec<_> = waiting
        .iter()
        .filter_map(|w| w["node"].as_str())
        .map(str::to_owned)
        .collect();
    nodes.dedup();
    nodes
}

/// Starts a removal after `break_kong` has made one Kong unreachable. The removal must name that
/// node with `reason`, and delete no files until `repair_kong` has run.
fn assert_removal_waits_for_kong(
    reason: &str,
    break_kong: impl Fn(&DevNode),
    repair_kong: impl Fn(&DevNode),
) {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    let broken_node = cluster.nodes()[2].clone();
    break_kong(&broken_node);
    let id = start_removal(&cluster, "golden");
    until("the node to be the only one waited for", || {
        let operation = cluster.operation(&id);
        let is_only_node = waiting_nodes(&operation) == [broken_node.id.as_str()];
        (is_only_node && operation["waiting_on"][0]["reason"] == reason).then_some(())
    });

    for node in &cluster.nodes() {
        assert!(
            !cluster.plugin_files(node, "golden").is_empty(),
            "files were deleted while a node was missing"
        );
    }
    repair_kong(&broken_node);
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    for node in cluster.nodes() {
        assert!(cluster.plugin_files(&node, "golden").is_empty());
        assert_eq!(cluster.loaded_version(&node, "golden"), None);
    }
}

fn kong(node: &DevNode, args: &[&str]) {
    let output = std::process::Command::new(&node.kong)
        .args(args)
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

#[test]
fn a_removal_waits_for_a_stopped_kong_and_names_its_node() {
    assert_removal_waits_for_kong("KONG_DOWN", stop_kong, |node| {
        kong(node, &["start", "-c", &node.conf, "-p", &node.prefix])
    });
}

#[test]
fn a_removal_waits_for_a_frozen_kong_and_names_its_node() {
    assert_removal_waits_for_kong(
        "KONG_STOPPED",
        |node| freeze(&node.kong_pid),
        |node| signal(&node.kong_pid, "CONT"),
    );
}

#[test]
fn an_entity_created_during_a_removal_is_deleted_too() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();

    // Stop the agent of one node, so that its Kong keeps the plugin.
    let frozen_node = cluster.nodes()[2].clone();
    freeze(&frozen_node.agent_pid);
    let id = start_removal(&cluster, "golden");
    until("the other nodes to drop the plugin", || {
        let others = &cluster.nodes()[..2];
        others
            .iter()
            .all(|n| cluster.loaded_version(n, "golden").is_none())
            .then_some(())
    });

    // Configure the plugin again, through the node that still has it.
    let url = format!("{}/plugins", frozen_node.admin);
    let (code, answer) =
        request(reqwest::Method::POST, &url, Some(json!({"name": "golden"}))).unwrap();
    assert_eq!(code, 201, "{answer}");

    // The removal notices the new entity, and repeats its first step.
    signal(&frozen_node.agent_pid, "CONT");
    let operation = cluster.wait_until_ended(&id);
    assert_eq!(operation["phase"], "Succeeded", "{operation:#}");
    let steps = operation["steps"].as_array().unwrap();
    assert!(
        steps.iter().filter(|s| s["name"] == "detach").count() >= 2,
        "{operation:#}"
    );
    assert_eq!(count_entities(&cluster, "golden"), 0);
    for node in &cluster.nodes() {
        assert!(cluster.plugin_files(node, "golden").is_empty());
    }
}

/// Removes `golden` up to `step`, and checks that the operation pauses there. Returns its id.
fn remove_up_to_step(cluster: &Cluster, step: &str) -> String {
    let output = cluster.kctl(&[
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
    assert_eq!(output.code, 0, "{output:?}");

    let operation: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(operation["phase"], "Paused");
    assert_eq!(operation["waiting_on"][0]["reason"], "STEP_DONE");
    let id = operation["id"].as_str().unwrap();
    let message = operation["waiting_on"][0]["message"].to_string();
    assert!(
        message.contains(&format!("kctl operation resume {}", operation["change"])),
        "{message}"
    );
    assert!(message.contains("kctl undo"), "{message}");

    for node in &cluster.nodes() {
        assert!(
            !cluster.plugin_files(node, "golden").is_empty(),
            "files were deleted"
        );
    }
    assert_eq!(count_entities(cluster, "golden"), 0);
    id.to_owned()
}

#[test]
fn a_removal_stops_after_the_requested_step() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--step",
        "nowhere",
    ]);
    assert_eq!(output.code, exit_code::USAGE, "{output:?}");
    assert_eq!(count_entities(&cluster, "golden"), 1);

    // Stop after the first step, then resume.
    let id = remove_up_to_step(&cluster, "detach");
    let has_plugin = |node: &DevNode| {
        cluster.plugins_directive(node).contains("golden")
            && cluster.loaded_version(node, "golden").is_some()
    };
    assert!(cluster.nodes().iter().all(has_plugin), "a node dropped it");
    cluster.kctl(&["operation", "resume", &id]).ok();
    for node in &cluster.nodes() {
        assert!(cluster.plugin_files(node, "golden").is_empty());
    }

    // Stop after the second step, then abort, which restores the entity.
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let entity = use_on_route(&cluster, "golden");
    let id = remove_up_to_step(&cluster, "disable");
    let lacks_plugin = |node: &DevNode| {
        !cluster.plugins_directive(node).contains("golden")
            && cluster.loaded_version(node, "golden").is_none()
    };
    assert!(cluster.nodes().iter().all(lacks_plugin), "a node kept it");

    let output = cluster.kctl(&["operation", "abort", &id]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_eq!(cluster.operation(&id)["phase"], "Compensated");
    assert!(
        cluster.nodes().iter().all(has_plugin),
        "a node did not get it back"
    );
    let admin = cluster.nodes()[0].admin.clone();
    assert_eq!(get(&format!("{admin}/plugins/{entity}")).unwrap().0, 200);
}

#[test]
fn a_disabled_plugin_can_be_enabled_again() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    let output = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(output.code, exit_code::NOT_FOUND, "{output:?}");
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let entity = use_on_route(&cluster, "golden");
    let output = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("nothing to do"), "{output:?}");

    // Disabling deletes the entity and unlists the plugin, but keeps its files.
    let output = cluster.kctl(&["plugin", "disable", "golden", "--all-nodes", "--yes"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("Paused after disable"), "{output:?}");
    assert_eq!(count_entities(&cluster, "golden"), 0);
    for node in cluster.nodes() {
        assert!(
            !cluster.plugins_directive(&node).contains("golden"),
            "{node:#?}"
        );
        assert!(
            !cluster.plugin_files(&node, "golden").is_empty(),
            "{node:#?}"
        );
    }
    cluster
        .kctl(&["plugin", "enable", "golden", "--dry-run"])
        .ok();
    assert_eq!(count_entities(&cluster, "golden"), 0);

    cluster
        .install(&plugins::working(root, "golden", "2.0.0"))
        .fails_with("it is paused");

    // Enabling restores the entity under its former id.
    let output = cluster.kctl(&["plugin", "enable", "golden"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("golden 1.0.0 is enabled again"),
        "{output:?}"
    );
    for node in cluster.nodes() {
        assert!(
            cluster.plugins_directive(&node).contains("golden"),
            "{node:#?}"
        );
        assert!(
            cluster.loaded_version(&node, "golden").is_some(),
            "{node:#?}"
        );
    }
    let admin = cluster.nodes()[0].admin.clone();
    assert_eq!(get(&format!("{admin}/plugins/{entity}")).unwrap().0, 200);
}

/// Previews, disables, enables, removes and restores a plugin that is enabled on a route.
fn assert_removal_and_restore_work(version: &str) {
    let cluster = Cluster::start_with(1, 2, &["--kong-version", version]);
    let root = cluster.temp();
    let kctl_ok = |args: &[&str]| {
        let output = cluster.kctl(args);
        assert_eq!(output.code, 0, "{version}: {args:?}: {output:?}");
    };
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let entity = use_on_route(&cluster, "golden");
    let plan = cluster.json(&["plugin", "remove", "golden", "--all-nodes", "--dry-run"]);
    assert_eq!(
        plan["preview"]["entities"][0]["attached_to"],
        json!(["route r"]),
        "{version}: {plan:#}"
    );

    let entity_exists = || {
        let admin = cluster.nodes()[0].admin.clone();
        get(&format!("{admin}/plugins/{entity}")).unwrap().0 == 200
    };

    kctl_ok(&["plugin", "disable", "golden", "--all-nodes", "--yes"]);
    assert!(!entity_exists(), "{version}: disabled");
    assert_eq!(
        cluster.loaded_versions("golden"),
        [None, None],
        "{version}: disabled"
    );

    kctl_ok(&["plugin", "enable", "golden"]);
    assert!(entity_exists(), "{version}: enabled");
    kctl_ok(&["plugin", "remove", "golden", "--all-nodes", "--yes"]);
    assert!(!entity_exists(), "{version}: removed");
    assert_eq!(
        cluster.loaded_versions("golden"),
        [None, None],
        "{version}: removed"
    );

    kctl_ok(&["undo", "--plugin", "golden", "--yes"]);
    assert!(entity_exists(), "{version}: undone");
    assert!(
        cluster
            .loaded_versions("golden")
            .iter()
            .all(Option::is_some),
        "{version}: undone"
    );
}

#[test]
fn a_plugin_in_use_can_be_removed_and_restored_on_kong_2_8() {
    assert_removal_and_restore_work("2.8.5");
}

#[test]
fn a_plugin_in_use_can_be_removed_and_restored_on_kong_3_4() {
    assert_removal_and_restore_work("3.4.2");
}
