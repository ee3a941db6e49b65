//! Changes and undos while the Admin API, a deployed file or a second user also writes.

use std::fs;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::{create_entity, restart_with_settings, str_field, use_on_route};
use kctl_tests::local_kong::LocalKong;
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

use super::{assert_loaded, commit, config_in_kong, harm, run, run_json};

fn entity(cluster: &Cluster, plugin: &str) -> Value {
    let entities = cluster.entities(&cluster.nodes()[0], plugin).unwrap();
    Value::from(entities)[0].clone()
}

/// Edits or deletes the plugin's only configuration through the Admin API.
fn send(cluster: &Cluster, method: Method, plugin: &str, body: Option<Value>) {
    let entity = entity(cluster, plugin);
    let url = format!(
        "{}/plugins/{}",
        cluster.nodes()[0].admin,
        str_field(&entity, "id")
    );
    let (code, answer) = request(method, &url, body).unwrap();
    assert!(code < 300, "{code} {answer}");
}

fn edit_by_hand(cluster: &Cluster, plugin: &str, body: Value) {
    send(cluster, Method::PATCH, plugin, Some(body));
}

fn find_problem(status: &Value, code: &str) -> Option<Value> {
    let mut problems = status["attention"].as_array()?.iter();
    problems.find(|item| item["code"] == code).cloned()
}

#[test]
fn an_undo_keeps_other_fields_and_overwrites_only_on_request() {
    let cluster = &Cluster::start(1, 1);
    for value in [1, 2] {
        run(cluster, &format!("config set cors max_age={value} -y")).ok();
    }
    edit_by_hand(
        cluster,
        "cors",
        json!({"enabled": false, "tags": [], "config": {"max_age": 9}}),
    );

    for (line, hint) in [
        ("undo -y", "kctl undo 2 --overwrite"),
        ("undo 2", "kctl undo 2 --overwrite"),
    ] {
        let conflict = run(cluster, line);
        assert_eq!(conflict.code, exit_code::CONFLICT, "{conflict:?}");
        assert_contains(&conflict.stderr, "config.max_age of global cors");
        assert_contains(&conflict.stderr, hint);
    }
    let undo = run(cluster, "undo 2 --overwrite");
    assert_contains(&undo.stderr, "9 → 1   ▲ overwrites");
    assert_eq!(undo.stderr.matches("▲ overwrites").count(), 1, "{undo:?}");
    undo.ok();
    assert_eq!(entity(cluster, "cors")["enabled"], false);

    let whole = run(cluster, "undo --to 1");
    assert_contains(&whole.stderr, "enabled: false → true   ▲ overwrites");
    whole.ok();
}

#[test]
fn the_automatic_undo_leaves_the_edits_of_others() {
    let cluster = &harm::start(1);
    edit_by_hand(cluster, "cors", json!({"config": {"max_age": 9}}));
    let clients = Clients::start(&cluster.nodes());
    clients.wait_for_more_requests(100);
    let line = "config set gate header=x-throws -y --accept rehearsal";
    let set = run(cluster, line);
    assert_eq!(set.code, exit_code::OPERATION_FAILED, "{set:?}");
    drop(clients);
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-tried");
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 9);

    let again = run(cluster, &format!("{line} --dry-run"));
    assert_contains(&again.stderr, "was rolled back for harm in change 2");
    again.ok();
}

#[test]
fn concurrent_commands_keep_each_others_values() {
    let cluster = &Cluster::start(1, 1);
    run(cluster, "config set cors -y").ok();
    std::thread::scope(|scope| {
        for assignment in ["max_age=2", "credentials=true"] {
            scope.spawn(move || run(cluster, &format!("config set cors {assignment} -y")).ok());
        }
    });
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 2);
    assert_eq!(config_in_kong(cluster, "cors")["credentials"], true);
}

#[test]
fn an_undo_deletes_no_configuration_of_others_unasked() {
    let cluster = &Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "gate", "1.0.0"))
        .ok();
    use_on_route(cluster, "gate");
    for line in [
        "config set cors -y",
        "config delete cors -y",
        "config set cors -y",
    ] {
        run(cluster, line).ok();
    }
    assert_eq!(run_json(cluster, "history 2")["undoable"], false);
    run(cluster, "undo 2").fails_with("change 4 has changed global cors");

    let refusal = run(cluster, "undo 1");
    assert_eq!(refusal.code, exit_code::USAGE, "{refusal:?}");
    assert_loaded(cluster, "gate", Some("1.0.0"));
    run(cluster, "undo 1 --yes").ok();
    assert_loaded(cluster, "gate", None);
}

#[test]
fn no_undo_is_offered_once_another_tool_has_created_the_deleted_configuration_again() {
    let cluster = &Cluster::start(1, 1);
    run(cluster, "config set cors max_age=1 -y").ok();
    run(cluster, "config delete cors -y").ok();
    assert_eq!(run_json(cluster, "history 2")["undoable"], true);

    create_entity(cluster, "/plugins", json!({"name": "cors"}));
    until("the end of the offer", || {
        (run_json(cluster, "history 2")["undoable"] == false).then_some(())
    });
    run(cluster, "undo 2").fails_with("UNDO_CONFLICT");
    assert_eq!(
        find_problem(&run_json(cluster, "status"), "CONFIG_DRIFT"),
        None
    );
}

#[test]
fn offers_of_an_undo_respect_more_drift_than_a_report_describes() {
    let cluster = &Cluster::start(1, 1);
    let routes = Vec::from_iter((10..35).map(|number| format!("r{number}")));
    for name in &routes {
        create_entity(
            cluster,
            "/routes",
            json!({"name": name, "paths": [format!("/{name}")]}),
        );
    }
    let configs = routes
        .iter()
        .map(|route| json!({"name": "cors", "route": route}));
    commit(cluster, &[], configs.collect());
    run(cluster, "apply -f kong.json -y").ok();
    run(cluster, "config set cors max_age=1 --route r34 -y").ok();
    let node = &cluster.nodes()[0];
    for entity in cluster.entities(node, "cors").unwrap() {
        let url = format!("{}/plugins/{}", node.admin, str_field(&entity, "id"));
        request(Method::PATCH, &url, Some(json!({"config": {"max_age": 9}}))).unwrap();
    }

    run(cluster, "config set cors credentials=true --route r10 -y").ok();
    until("the drift", || {
        find_problem(&run_json(cluster, "status"), "CONFIG_DRIFT")
    });
    assert_eq!(run_json(cluster, "history 2")["undoable"], false);
    assert_eq!(run_json(cluster, "history 3")["undoable"], true);
}

#[test]
fn a_deleted_authentication_is_an_error_whose_fix_restores_only_that() {
    let cluster = &Cluster::start(1, 1);
    create_entity(
        cluster,
        "/routes",
        json!({"name": "pay", "paths": ["/pay"]}),
    );
    run(cluster, "config set key-auth --route pay -y").ok();
    run(cluster, "config set cors -y").ok();
    send(cluster, Method::DELETE, "key-auth", None);
    edit_by_hand(cluster, "cors", json!({"config": {"max_age": 9}}));
    // A revision makes the agent compare at once.
    run(cluster, "config set correlation-id -y").ok();

    let problem = until("the drift", || {
        find_problem(&run_json(cluster, "status"), "CONFIG_DRIFT")
    });
    assert_eq!(problem["severity"], "error");
    assert_contains(str_field(&problem, "message"), "open to everyone: pay");
    run(cluster, str_field(&problem, "fix")).ok();
    assert_eq!(entity(cluster, "key-auth")["enabled"], true);
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 9);
    assert_eq!(run_json(cluster, "history 4")["kind"], "repair");
}

#[test]
fn a_change_that_another_user_has_outdated_goes_back_and_leaves_that_value() {
    let cluster = &Cluster::start(1, 2);
    let commit_version = |version, max_age| {
        let configs = json!([{"name": "cors", "config": {"max_age": max_age}}]);
        commit(cluster, &[("gate", version, "")], configs);
    };
    commit_version("1.0.0", 1);
    run(cluster, "apply -f kong.json -y").ok();
    commit_version("2.0.0", 2);
    run(
        cluster,
        "apply -f kong.json -y --pause-after canary --detach",
    )
    .ok();
    let upgrade = until("the upgrade", || {
        Some(cluster.newest_operation()).filter(|operation| operation["kind"] == "upgrade")
    });
    let id = str_field(&upgrade, "id");
    cluster.wait_for_reason(id, "CANARY_PAUSED");

    let set = run(cluster, "config set cors max_age=3 -y");
    assert_contains(&set.stderr, "change 2 is about to write");
    set.ok();
    run(cluster, &format!("operation promote {id}")).ok();
    let change = until("the way back", || {
        Some(run_json(cluster, "history 2")).filter(|change| change["outcome"] != "running")
    });
    assert_eq!(change["outcome"], "failed", "{change:#}");
    assert_eq!(change["error"]["code"], "CONFIG_PLAN_OUTDATED");
    let former = Some("1.0.0".to_owned());
    assert_eq!(cluster.loaded_versions("gate"), [former.clone(), former]);
    let cors = &cluster.entities(&cluster.nodes()[0], "cors").unwrap()[0];
    assert_eq!(cors["config"]["max_age"], 3);
    let status = run_json(cluster, "status");
    assert_eq!(find_problem(&status, "CHANGE_INCOMPLETE"), None);
}

#[test]
fn a_deployed_file_keeps_its_values_and_gets_kctls_own_configurations_back() {
    let kong = LocalKong::start();
    let file = kong.temp().join("kong.yml");
    let write_file = |max_age: u32| {
        let plugins = json!([{"name": "cors", "config": {"max_age": max_age}}]);
        let text = json!({"_format_version": "3.0", "plugins": plugins}).to_string();
        fs::write(&file, &text).unwrap();
        text
    };
    let kctl = |line: &str| kong.kctl(&Vec::from_iter(line.split(' ')));
    write_file(1);
    let path = file.to_str().unwrap();
    restart_with_settings(
        &kong.node,
        &[("database", "off"), ("declarative_config", path)],
    );
    kctl("group set default --own-config").ok();
    kctl("config adopt cors -y --no-traffic-check").ok();
    kctl("config set correlation-id -y --no-traffic-check").ok();

    let deployed = write_file(2);
    restart_with_settings(&kong.node, &[]);
    assert_contains(&kctl("history").ok(), "cors, global: adopted");
    assert_contains(
        &kctl("status").stdout,
        "global cors differs in config.max_age",
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), deployed);

    let set = kctl("config set cors credentials=true -y --no-traffic-check");
    assert_contains(&set.stderr, "restored: global correlation-id was missing");
    set.ok();
    assert_eq!(config_in_kong(&kong.cluster, "cors")["max_age"], 2);
    assert_eq!(kong.json(&["history", "3"])["kind"], "repair");

    // kctl does not overwrite an edit that Kong has not loaded yet either.
    let edited = fs::read_to_string(&file).unwrap().replace("true", "false");
    fs::write(&file, &edited).unwrap();
    kctl("config set cors max_age=5 -y").fails_with("DECLARATIVE_CONFIG_DIFFERS");
    assert_eq!(fs::read_to_string(&file).unwrap(), edited);
}
