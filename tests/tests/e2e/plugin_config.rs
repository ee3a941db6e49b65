//! Plugin configurations from files: applied by one agent, compared without false differences, restored when others change
//! them, and consistent with installs and removals of their plugin.

mod declarative;
mod other_tools;

use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, KctlOutput, get, request};
use kctl_tests::process::kill;
use kctl_tests::{plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

/// A cluster with a service, routes `r0` to `r9`, and the plugin `golden` on every node.
fn cluster() -> Cluster {
    let cluster = Cluster::start(1, 2);
    let put = |path: &str, body| {
        let (code, answer) = request(
            Method::PUT,
            &format!("{}{path}", admin(&cluster)),
            Some(body),
        )
        .unwrap();
        assert!((200..300).contains(&code), "{path}: {code} {answer}");
    };
    put("/services/s", json!({"url": "http://127.0.0.1:9"}));
    for n in 0..10 {
        put(
            &format!("/services/s/routes/r{n}"),
            json!({"paths": [format!("/r{n}")]}),
        );
    }
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    cluster
}

fn admin(cluster: &Cluster) -> String {
    cluster.nodes()[0]["admin"].as_str().unwrap().to_owned()
}

/// Entities of `golden` in Kong, by what they are attached to.
fn entities(cluster: &Cluster) -> Vec<Value> {
    let (_, list) = get(&format!("{}/plugins", admin(cluster))).unwrap();
    let mut found: Vec<_> = list["data"].as_array().unwrap().clone();
    found.retain(|entity| entity["name"] == "golden");
    found.sort_by_key(|entity| entity["id"].as_str().unwrap().to_owned());
    found
}

/// Writes a decK file that configures `golden` on these routes.
fn file(cluster: &Cluster, name: &str, routes: &[(&str, Value)]) -> PathBuf {
    let plugin = |(route, config): &(&str, Value)| json!({"name": "golden", "route": route, "config": config});
    let plugins: Vec<Value> = routes.iter().map(plugin).collect();
    let path = cluster.temp().join(name);
    let text = json!({"_format_version": "3.0", "plugins": plugins});
    std::fs::write(&path, text.to_string()).unwrap();
    path
}

fn run(cluster: &Cluster, command: &str, file: &Path, more: &[&str]) -> KctlOutput {
    cluster.kctl(&[&[command, "-f", file.to_str().unwrap()], more].concat())
}

#[test]
fn files_are_applied_once_and_restored_when_others_change_kong() {
    let cluster = cluster();
    let foreign = json!({"name": "golden", "config": {"header": "x-foreign"}});
    request(
        Method::POST,
        &format!("{}/plugins", admin(&cluster)),
        Some(foreign),
    )
    .unwrap();
    let before = entities(&cluster);
    let wanted = file(
        &cluster,
        "a.json",
        &[("r0", json!({"header": "x-zero"})), ("r1", json!({}))],
    );
    assert_eq!(run(&cluster, "diff", &wanted, &["--exit-code"]).code, 2);
    let ran = run(&cluster, "apply", &wanted, &["-y"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("2 created"), "{ran:?}");
    let applied = entities(&cluster);
    assert!(applied.len() == 3, "{applied:#?}");
    assert!(applied.contains(&before[0]), "{applied:#?}");

    let ran = run(&cluster, "diff", &wanted, &["--exit-code", "-o", "json"]);
    let report: Value = serde_json::from_str(&ran.out).unwrap();
    assert!(ran.code == 0, "{ran:?}");
    assert!(report["unchanged"] == 2, "{ran:?}");
    assert_eq!(run(&cluster, "apply", &wanted, &["-y"]).code, 0);
    assert_eq!(entities(&cluster), applied, "nothing is written twice");

    let zero = applied
        .iter()
        .find(|entity| entity["config"]["header"] == "x-zero")
        .unwrap();
    let url = format!(
        "{}/plugins/{}",
        admin(&cluster),
        zero["id"].as_str().unwrap()
    );
    request(
        Method::PATCH,
        &url,
        Some(json!({"config": {"header": "x-changed"}})),
    )
    .unwrap();
    let listed = cluster.json(&["config", "list"]);
    let states: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|view| view["state"].as_str().unwrap())
        .collect();
    assert_eq!(
        states.iter().filter(|state| **state == "drift").count(),
        1,
        "{listed:#}"
    );
    assert_eq!(
        cluster
            .kctl(&["group", "set", "--config-drift", "heal"])
            .code,
        0
    );
    until("the configuration to be restored", || {
        (get(&url).ok()?.1["config"]["header"] == "x-zero").then_some(())
    });
    until("a record of that", || {
        cluster
            .kctl(&["audit"])
            .out
            .contains("config.heal")
            .then_some(())
    });

    assert!(
        cluster
            .kctl(&["config", "list", "-o", "json"])
            .out
            .contains("x-zero")
    );
    assert_eq!(
        cluster
            .kctl(&["group", "set", "--secret-fields", "golden=config.header"])
            .code,
        0
    );
    let listed = cluster.kctl(&["config", "list", "-o", "json"]).out;
    assert!(!listed.contains("x-zero"), "{listed}");
    assert!(listed.contains("****"), "{listed}");
}

#[test]
fn while_a_group_is_held_kong_keeps_its_configurations() {
    let cluster = cluster();
    assert_eq!(cluster.kctl(&["group", "hold"]).code, 0);
    let set = [
        "config",
        "set",
        "golden",
        "header=x-held",
        "--route",
        "r0",
        "-y",
    ];
    let ran = cluster.kctl(&[&set[..], &["--timeout", "3s"]].concat());
    assert!(ran.code != 0, "{ran:?}");
    assert!(ran.err.contains("is held"), "{ran:?}");
    assert_eq!(entities(&cluster), Vec::<Value>::new());
    assert_eq!(cluster.kctl(&["group", "unhold"]).code, 0);
    until("Kong to have it", || {
        (entities(&cluster).len() == 1).then_some(())
    });
}

#[test]
fn an_apply_continues_after_the_agent_that_writes_was_killed() {
    let cluster = cluster();
    let routes: Vec<String> = (0..10).map(|n| format!("r{n}")).collect();
    let wanted: Vec<_> = routes
        .iter()
        .map(|route| (route.as_str(), json!({"header": route})))
        .collect();
    let wanted = file(&cluster, "all.json", &wanted);
    let ran = run(&cluster, "apply", &wanted, &["-y", "--detach"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    kill(&cluster.nodes()[0]["agent_pid"]);
    until("Kong to have all configurations", || {
        let history = cluster.json(&["config", "history"]);
        history["revisions"][0]["applied"]
            .as_bool()
            .unwrap()
            .then_some(())
    });
    let headers = entities(&cluster);
    assert_eq!(headers.len(), 10, "{headers:#?}");
}

#[test]
fn changes_that_follow_each_other_at_once_all_reach_kong() {
    let cluster = cluster();
    for n in 0..5 {
        let header = format!("header=x-{n}");
        let route = format!("r{n}");
        let ran = cluster.kctl(&[
            "config", "set", "golden", &header, "--route", &route, "-y", "--detach",
        ]);
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    until("Kong to have all five", || {
        (entities(&cluster).len() == 5).then_some(())
    });
}

#[test]
fn a_plan_is_rejected_once_kong_changed_and_an_undo_restores_the_revision_before() {
    let cluster = cluster();
    let first = file(
        &cluster,
        "first.json",
        &[("r0", json!({"header": "x-one"}))],
    );
    assert_eq!(run(&cluster, "apply", &first, &["-y"]).code, 0);
    let before = entities(&cluster);
    let second = file(
        &cluster,
        "second.json",
        &[("r0", json!({"header": "x-two"})), ("r1", json!({}))],
    );
    let plan = cluster.temp().join("plan");
    let plan = plan.to_str().unwrap();
    let outdated = cluster.temp().join("outdated");
    assert_eq!(
        run(
            &cluster,
            "diff",
            &second,
            &["--plan-out", outdated.to_str().unwrap()]
        )
        .code,
        0
    );
    // A change that the plan does not touch.
    let others = format!(
        "{}/plugins/0b6bd39f-4a4e-4c43-a7bb-a39f5f2ac1a5",
        admin(&cluster)
    );
    let body = json!({"name": "golden", "config": {"header": "x-others"}});
    assert!(request(Method::PUT, &others, Some(body)).unwrap().0 < 300);
    let ran = cluster.kctl(&["apply", "--plan", outdated.to_str().unwrap(), "-y"]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("CONFIG_PLAN_OUTDATED"), "{ran:?}");
    assert_eq!(request(Method::DELETE, &others, None).unwrap().0, 204);
    assert_eq!(
        run(&cluster, "diff", &second, &["--plan-out", plan]).code,
        0
    );
    assert_eq!(cluster.kctl(&["apply", "--plan", plan, "-y"]).code, 0);
    let ran = cluster.kctl(&["apply", "--plan", plan, "-y", "-o", "json"]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("CONFIG_PLAN_OUTDATED"), "{ran:?}");
    assert_eq!(
        serde_json::from_str::<Value>(&ran.out).unwrap()["problems"][0]["code"],
        "CONFIG_PLAN_OUTDATED"
    );
    assert_eq!(cluster.kctl(&["config", "undo"]).code, 0);
    let after = entities(&cluster);
    assert_eq!(
        (after.len(), &after[0]["config"]),
        (1, &before[0]["config"])
    );
}

#[test]
fn a_removed_plugin_takes_its_configurations_along_and_brings_them_back() {
    let cluster = cluster();
    let wanted = file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    assert_eq!(run(&cluster, "apply", &wanted, &["-y"]).code, 0);
    let before = entities(&cluster);
    assert_eq!(cluster.remove("golden").code, 0);
    let ran = run(&cluster, "apply", &wanted, &["-y"]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.out.contains("CONFIG_PLUGIN_NOT_ENABLED"), "{ran:?}");
    assert_eq!(cluster.json(&["config", "list"])[0]["state"], "suspended");
    assert_eq!(
        cluster
            .kctl(&["plugin", "undo", "golden", "--all-nodes"])
            .code,
        0
    );
    assert_eq!(entities(&cluster)[0]["id"], before[0]["id"]);
    assert_eq!(run(&cluster, "diff", &wanted, &["--exit-code"]).code, 0);
}

#[test]
fn a_plugin_that_is_installed_again_begins_without_its_old_configurations() {
    let cluster = cluster();
    let wanted = file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    assert_eq!(run(&cluster, "apply", &wanted, &["-y"]).code, 0);
    assert_eq!(cluster.remove("golden").code, 0);
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    assert_eq!(cluster.json(&["config", "list"]), json!([]));
    let set = [
        "config",
        "set",
        "golden",
        "header=x-new",
        "--route",
        "r1",
        "-y",
    ];
    let ran = cluster.kctl(&set);
    assert!(ran.code == 0, "{ran:?}");
    assert!(entities(&cluster).len() == 1, "{ran:?}");
    let ran = cluster.kctl(&["config", "undo"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(entities(&cluster).is_empty(), "{ran:?}");
}

#[test]
fn an_undo_gives_adopted_configurations_their_former_values() {
    let cluster = cluster();
    let theirs = json!({"name": "golden", "config": {"header": "x-theirs"}});
    let url = format!("{}/routes/r0/plugins", admin(&cluster));
    request(Method::POST, &url, Some(theirs)).unwrap();
    let before = entities(&cluster);
    let wanted = file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    assert_eq!(run(&cluster, "apply", &wanted, &["-y", "--adopt"]).code, 0);
    assert_eq!(entities(&cluster)[0]["config"]["header"], "x-zero");
    let ran = cluster.kctl(&["config", "undo"]);
    let after = entities(&cluster);
    assert!(ran.code == 0, "{ran:?}");
    assert!(after.len() == 1, "{ran:?}");
    assert_eq!(
        (&after[0]["id"], &after[0]["config"]),
        (&before[0]["id"], &before[0]["config"])
    );
}

#[test]
fn an_upgrade_that_rejects_a_configuration_names_it_and_reloads_nothing() {
    let cluster = cluster();
    let wanted = file(
        &cluster,
        "a.json",
        &[("r0", json!({"header": "x-zero"})), ("r1", json!({}))],
    );
    assert_eq!(run(&cluster, "apply", &wanted, &["-y"]).code, 0);
    let strict = plugins::good(cluster.temp(), "golden", "2.0.0");
    let schema = strict.join("kong/plugins/golden/schema.lua");
    let short = plugins::SCHEMA
        .replace("NAME", "golden")
        .replace("default =", "len_max = 5, default =");
    std::fs::write(schema, short.replace("x-tried", "x")).unwrap();
    let install = [
        "plugin",
        "install",
        strict.to_str().unwrap(),
        "--all-nodes",
        "--yes",
    ];
    let is_refused = |preflight| {
        let ran = cluster.kctl(&[&install[..], &["--preflight", preflight]].concat());
        let told = ran.out + &ran.err;
        assert!(ran.code == 3, "{told}");
        assert!(told.contains("CONFIG_BREAKS"), "{told}");
        assert!(told.contains("route r0 ("), "{told}");
    };
    is_refused("canary");
    let loaded = |version| cluster.json(&["plugin", "list"])[0]["version"] == version;
    assert!(loaded("1.0.0"));
    let ran = cluster.kctl(&[&install[..], &["--force-config"]].concat());
    assert!(ran.code == 0, "{ran:?}");
    assert!(loaded("2.0.0"), "{ran:?}");

    // The preflight that passed with `--force-config` does not count again.
    cluster
        .kctl(&["plugin", "undo", "golden", "--all-nodes", "--yes"])
        .ok();
    is_refused("parse");
}

#[test]
fn a_plugin_that_a_node_lacks_cannot_be_configured() {
    let cluster = Cluster::start(1, 2);
    let golden = plugins::good(cluster.temp(), "golden", "1.0.0");
    let ran = cluster.kctl(&[
        "plugin",
        "install",
        golden.to_str().unwrap(),
        "--node",
        "kong-1",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let ran = cluster.kctl(&["config", "set", "golden", "-y"]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("CONFIG_PLUGIN_NOT_EVERYWHERE"), "{ran:?}");
    assert!(ran.err.contains("kong-2"), "{ran:?}");
}
