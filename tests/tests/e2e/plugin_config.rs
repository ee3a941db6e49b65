//! Plugin configurations that kctl manages: `kctl apply`, `diff` and `config`
//! (docs/reference/plugin-configuration.md).
//!
//! One agent writes them to Kong, where they are *entities*. They must show no false differences,
//! be restored when others change them, and follow installs and removals of their plugin.

mod declarative;
mod one_change;
mod other_tools;
mod plans;
mod rewriting_schemas;

use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, KctlOutput, get, request};
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::{exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

/// A cluster with a service, routes `r0` to `r9`, and the plugin `golden` on every node.
fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1, 2);
    let put = |path: &str, body| {
        let (code, answer) = request(
            Method::PUT,
            &format!("{}{path}", admin_url(&cluster)),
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
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    cluster
}

fn admin_url(cluster: &Cluster) -> String {
    cluster.nodes()[0].admin.clone()
}

/// The entities of `golden` in Kong, sorted by id.
fn entities(cluster: &Cluster) -> Vec<Value> {
    let (_, list) = get(&format!("{}/plugins", admin_url(cluster))).unwrap();
    let mut entities: Vec<_> = list["data"].as_array().unwrap().clone();
    entities.retain(|entity| entity["name"] == "golden");
    entities.sort_by_key(|entity| entity["id"].as_str().unwrap().to_owned());
    entities
}

/// Writes a decK file that configures `golden` on these routes.
fn write_deck_file(cluster: &Cluster, name: &str, routes: &[(&str, Value)]) -> PathBuf {
    let mut plugins = Vec::new();
    for (route, config) in routes {
        plugins.push(json!({"name": "golden", "route": route, "config": config}));
    }
    let path = cluster.temp().join(name);
    let text = json!({"_format_version": "3.0", "plugins": plugins});
    std::fs::write(&path, text.to_string()).unwrap();
    path
}

/// Runs `kctl COMMAND -f FILE`.
fn run_on_file(cluster: &Cluster, command: &str, file: &Path, extra_args: &[&str]) -> KctlOutput {
    cluster.kctl(&[&[command, "-f", file.to_str().unwrap()], extra_args].concat())
}

#[test]
fn files_are_applied_once_and_restored_when_others_change_kong() {
    let cluster = start_cluster();
    // An apply leaves another tool's entity alone.
    let foreign_entity = json!({"name": "golden", "config": {"header": "x-foreign"}});
    request(
        Method::POST,
        &format!("{}/plugins", admin_url(&cluster)),
        Some(foreign_entity),
    )
    .unwrap();
    let before = entities(&cluster);
    let deck_file = write_deck_file(
        &cluster,
        "a.json",
        &[("r0", json!({"header": "x-zero"})), ("r1", json!({}))],
    );
    assert_eq!(
        run_on_file(&cluster, "diff", &deck_file, &["--exit-code"]).code,
        exit_code::FINDINGS
    );

    let output = run_on_file(&cluster, "apply", &deck_file, &["-y"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("Created 2 configurations"),
        "{output:?}"
    );
    let entities_after = entities(&cluster);
    assert_eq!(entities_after.len(), 3, "{entities_after:#?}");
    assert!(entities_after.contains(&before[0]), "{entities_after:#?}");

    // Afterwards the file shows no difference, and a second apply writes nothing.
    let output = run_on_file(&cluster, "diff", &deck_file, &["--exit-code", "-o", "json"]);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(report["unchanged"], 2, "{output:?}");
    run_on_file(&cluster, "apply", &deck_file, &["-y"]).ok();
    assert_eq!(
        entities(&cluster),
        entities_after,
        "nothing is written twice"
    );

    // An edit in Kong shows as drift, which kctl heals once the group asks for that.
    let r0_entity = entities_after
        .iter()
        .find(|entity| entity["config"]["header"] == "x-zero")
        .unwrap();
    let url = format!(
        "{}/plugins/{}",
        admin_url(&cluster),
        r0_entity["id"].as_str().unwrap()
    );
    request(
        Method::PATCH,
        &url,
        Some(json!({"config": {"header": "x-changed"}})),
    )
    .unwrap();
    let list = cluster.json(&["config", "list"]);
    let states: Vec<_> = list
        .as_array()
        .unwrap()
        .iter()
        .map(|config| config["state"].as_str().unwrap())
        .collect();
    assert_eq!(
        states.iter().filter(|state| **state == "drift").count(),
        1,
        "{list:#}"
    );

    cluster
        .kctl(&["group", "set", "--config-drift", "heal"])
        .ok();
    until("the configuration to be restored", || {
        (get(&url).ok()?.1["config"]["header"] == "x-zero").then_some(())
    });
    until("a record of that", || {
        cluster
            .kctl(&["audit"])
            .stdout
            .contains("config.heal")
            .then_some(())
    });

    assert_secret_field_is_masked(&cluster);
}

/// A field that is declared secret is masked.
fn assert_secret_field_is_masked(cluster: &Cluster) {
    assert_contains(
        &cluster.kctl(&["config", "list", "-o", "json"]).stdout,
        "x-zero",
    );
    cluster
        .kctl(&["group", "set", "--secret-fields", "golden=config.header"])
        .ok();
    let list = cluster.kctl(&["config", "list", "-o", "json"]).stdout;
    assert!(!list.contains("x-zero"), "{list}");
    assert!(list.contains("****"), "{list}");
}

#[test]
fn while_a_group_is_held_kong_keeps_its_configurations() {
    let cluster = start_cluster();
    cluster.kctl(&["group", "hold"]).ok();
    let set = [
        "config",
        "set",
        "golden",
        "header=x-held",
        "--route",
        "r0",
        "-y",
    ];
    cluster
        .kctl(&[&set[..], &["--timeout", "3s"]].concat())
        .fails_with("is held");
    assert_eq!(entities(&cluster), Vec::<Value>::new());

    cluster.kctl(&["group", "unhold"]).ok();
    until("Kong to have it", || {
        (entities(&cluster).len() == 1).then_some(())
    });
}

#[test]
fn an_apply_continues_after_the_agent_that_writes_was_killed() {
    let cluster = start_cluster();
    let routes: Vec<String> = (0..10).map(|n| format!("r{n}")).collect();
    let route_configs: Vec<_> = routes
        .iter()
        .map(|route| (route.as_str(), json!({"header": route})))
        .collect();
    let deck_file = write_deck_file(&cluster, "all.json", &route_configs);
    run_on_file(&cluster, "apply", &deck_file, &["-y", "--detach"]).ok();
    kill(&cluster.nodes()[0].agent_pid);
    until("Kong to have all configurations", || {
        (cluster.json(&["history"])[0]["outcome"] == "succeeded").then_some(())
    });
    let created_entities = entities(&cluster);
    assert_eq!(created_entities.len(), 10, "{created_entities:#?}");
}

#[test]
fn changes_that_follow_each_other_at_once_all_reach_kong() {
    let cluster = start_cluster();
    for n in 0..5 {
        let header = format!("header=x-{n}");
        let route = format!("r{n}");
        cluster
            .kctl(&[
                "config", "set", "golden", &header, "--route", &route, "-y", "--detach",
            ])
            .ok();
    }
    until("Kong to have all five", || {
        (entities(&cluster).len() == 5).then_some(())
    });
}

#[test]
fn concurrent_changes_are_all_rehearsed_and_written() {
    let cluster = &start_cluster();
    let routes = ["r0", "r1", "r2", "r3", "r4", "r5"];
    std::thread::scope(|scope| {
        for route in routes {
            let mut set = cluster.command(&[
                "config", "set", "golden", "--route", route, "-y", "-o", "json",
            ]);
            scope.spawn(move || {
                let stdout = KctlOutput::from(set.output().unwrap()).ok();
                let result: Value = serde_json::from_str(&stdout).unwrap();
                assert_eq!(result["rehearsal"]["rehearsed"], 1, "{result}");
            });
        }
    });
    assert_eq!(entities(cluster).len(), routes.len());
}

#[test]
fn a_plan_is_rejected_once_kong_changed_and_an_undo_restores_the_revision_before() {
    let cluster = start_cluster();
    let first = write_deck_file(
        &cluster,
        "first.json",
        &[("r0", json!({"header": "x-one"}))],
    );
    run_on_file(&cluster, "apply", &first, &["-y"]).ok();
    let before = entities(&cluster);
    let second = write_deck_file(
        &cluster,
        "second.json",
        &[("r0", json!({"header": "x-two"})), ("r1", json!({}))],
    );
    let plan = cluster.temp().join("plan");
    let plan = plan.to_str().unwrap();
    let outdated_plan = cluster.temp().join("outdated");
    run_on_file(
        &cluster,
        "diff",
        &second,
        &["--plan-out", outdated_plan.to_str().unwrap()],
    )
    .ok();

    // Any change in Kong makes the plan out of date, even of an entity that it does not touch.
    let foreign_url = format!(
        "{}/plugins/0b6bd39f-4a4e-4c43-a7bb-a39f5f2ac1a5",
        admin_url(&cluster)
    );
    let body = json!({"name": "golden", "config": {"header": "x-others"}});
    assert!(request(Method::PUT, &foreign_url, Some(body)).unwrap().0 < 300);
    let output = cluster.kctl(&["apply", "--plan", outdated_plan.to_str().unwrap(), "-y"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("CONFIG_PLAN_OUTDATED"), "{output:?}");
    assert_eq!(request(Method::DELETE, &foreign_url, None).unwrap().0, 204);

    // A fresh plan applies, but only once.
    run_on_file(&cluster, "diff", &second, &["--plan-out", plan]).ok();
    cluster.kctl(&["apply", "--plan", plan, "-y"]).ok();
    let output = cluster.kctl(&["apply", "--plan", plan, "-y", "-o", "json"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("CONFIG_PLAN_OUTDATED"), "{output:?}");
    assert_eq!(
        serde_json::from_str::<Value>(&output.stdout).unwrap()["problems"][0]["code"],
        "CONFIG_PLAN_OUTDATED"
    );

    // The undo returns to the first file.
    cluster.kctl(&["undo", "--yes"]).ok();
    let after = entities(&cluster);
    assert_eq!(after.len(), 1);
    assert_eq!(after[0]["config"], before[0]["config"]);
}

#[test]
fn a_removed_plugin_takes_its_configurations_along_and_brings_them_back() {
    let cluster = start_cluster();
    let deck_file = write_deck_file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    run_on_file(&cluster, "apply", &deck_file, &["-y"]).ok();
    let before = entities(&cluster);
    cluster.remove("golden").ok();
    let output = run_on_file(&cluster, "apply", &deck_file, &["-y"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(
        output.stdout.contains("CONFIG_PLUGIN_NOT_ENABLED"),
        "{output:?}"
    );
    assert_eq!(cluster.json(&["config", "list"])[0]["state"], "suspended");

    cluster.undo_release("golden", &[]).ok();
    assert_eq!(entities(&cluster)[0]["id"], before[0]["id"]);
    run_on_file(&cluster, "diff", &deck_file, &["--exit-code"]).ok();
}

#[test]
fn a_plugin_that_is_installed_again_begins_without_its_old_configurations() {
    let cluster = start_cluster();
    let deck_file = write_deck_file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    run_on_file(&cluster, "apply", &deck_file, &["-y"]).ok();
    cluster.remove("golden").ok();
    let deletion = cluster.json(&["config", "delete", "golden", "--route", "r0", "--dry-run"]);
    assert_eq!(deletion["changes"][0]["action"], "delete");

    let install = cluster.install(&plugins::working(cluster.temp(), "golden", "1.0.0"));
    assert_contains(&install.stderr, "drops the suspended configurations");
    install.ok();
    assert_eq!(cluster.json(&["config", "list"]), json!([]));

    let unquoted = cluster.kctl(&["config", "set", "golden", "header=7", "-y"]);
    assert_contains(&unquoted.stdout, r#"'header="123"'"#);

    let set = [
        "config",
        "set",
        "golden",
        "header=x-new",
        "--route",
        "r1",
        "-y",
    ];
    let output = cluster.kctl(&set);
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(entities(&cluster).len(), 1, "{output:?}");

    let output = cluster.kctl(&["undo", "--yes"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(entities(&cluster).is_empty(), "{output:?}");
}

#[test]
fn an_undo_gives_adopted_configurations_their_former_values() {
    let cluster = start_cluster();
    let foreign_entity = json!({"name": "golden", "config": {"header": "x-theirs"}});
    let url = format!("{}/routes/r0/plugins", admin_url(&cluster));
    request(Method::POST, &url, Some(foreign_entity)).unwrap();
    let before = entities(&cluster);
    let deck_file = write_deck_file(&cluster, "a.json", &[("r0", json!({"header": "x-zero"}))]);
    run_on_file(&cluster, "apply", &deck_file, &["-y", "--adopt"]).ok();
    assert_eq!(entities(&cluster)[0]["config"]["header"], "x-zero");

    let output = cluster.kctl(&["undo", "--yes"]);
    let after = entities(&cluster);
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(after.len(), 1, "{output:?}");
    assert_eq!(after[0]["id"], before[0]["id"]);
    assert_eq!(after[0]["config"], before[0]["config"]);
}

#[test]
fn an_upgrade_that_rejects_a_configuration_names_it_and_reloads_nothing() {
    let cluster = start_cluster();
    let deck_file = write_deck_file(
        &cluster,
        "a.json",
        &[("r0", json!({"header": "x-zero"})), ("r1", json!({}))],
    );
    run_on_file(&cluster, "apply", &deck_file, &["-y"]).ok();

    // The new schema allows five characters, which `x-zero` exceeds.
    let strict_release = plugins::working(cluster.temp(), "golden", "2.0.0");
    let schema = strict_release.join("kong/plugins/golden/schema.lua");
    let strict_schema = plugins::SCHEMA
        .replace("NAME", "golden")
        .replace("default =", "len_max = 5, default =");
    std::fs::write(schema, strict_schema.replace("x-tried", "x")).unwrap();
    let install = [
        "plugin",
        "install",
        strict_release.to_str().unwrap(),
        "--all-nodes",
        "--yes",
    ];
    let assert_upgrade_is_refused = |preflight| {
        let output = cluster.kctl(&[&install[..], &["--preflight", preflight]].concat());
        let text = output.stdout + &output.stderr;
        assert_eq!(output.code, exit_code::OPERATION_FAILED, "{text}");
        assert!(text.contains("CONFIG_BREAKS"), "{text}");
        assert!(text.contains("route r0 ("), "{text}");
    };
    assert_upgrade_is_refused("canary");

    // `--force-config` installs the release anyway.
    let is_installed = |version| cluster.json(&["plugin", "list"])[0]["version"] == version;
    assert!(is_installed("1.0.0"));
    let output = cluster.kctl(&[&install[..], &["--force-config"]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    assert!(is_installed("2.0.0"), "{output:?}");

    // After an undo, the same upgrade is rejected again: the agent must not reuse the result of
    // the check that `--force-config` let pass.
    cluster.undo_release("golden", &[]).ok();
    assert_upgrade_is_refused("parse");
}

#[test]
fn a_plugin_that_a_node_lacks_cannot_be_configured() {
    let cluster = Cluster::start(1, 2);
    let golden = plugins::working(cluster.temp(), "golden", "1.0.0");
    cluster
        .kctl(&[
            "plugin",
            "install",
            golden.to_str().unwrap(),
            "--node",
            "kong-1",
        ])
        .ok();
    let output = cluster.kctl(&["config", "set", "golden", "-y"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(
        output.stderr.contains("CONFIG_PLUGIN_NOT_EVERYWHERE"),
        "{output:?}"
    );
    assert!(output.stderr.contains("kong-2"), "{output:?}");
}

#[test]
fn a_field_may_have_the_prefix_of_the_admin_api() {
    let cluster = start_cluster();
    cluster
        .kctl(&["config", "set", "golden", "config.header=x", "-y"])
        .ok();
    assert_eq!(entities(&cluster)[0]["config"]["header"], "x");
}

#[test]
fn delete_takes_a_plugin_with_its_exact_scope() {
    let cluster = start_cluster();
    let routes = [("r0", json!({})), ("r1", json!({"header": "kept"}))];
    let file = write_deck_file(&cluster, "kong.json", &routes);
    run_on_file(&cluster, "apply", &file, &["-y"]).ok();
    let delete =
        |scope: &[&str]| cluster.kctl(&[&["config", "delete", "golden", "-y"], scope].concat());

    delete(&[]).fails_with("golden has no global configuration");
    delete(&["--route", "r2"]).fails_with("golden has no configuration for route r2");
    delete(&["--route", "r0"]).ok();

    let left = entities(&cluster);
    assert_eq!(left.len(), 1);
    assert_eq!(left[0]["config"]["header"], "kept");
}

#[test]
fn the_first_export_of_a_running_gateway_names_the_options_that_it_needs() {
    let cluster = start_cluster();
    let url = format!("{}/plugins", admin_url(&cluster));
    request(Method::POST, &url, Some(json!({"name": "golden"}))).unwrap();
    assert_contains(&cluster.kctl(&["config", "export"]).stderr, "add --all");
    assert_contains(
        &cluster.kctl(&["config", "export", "--all"]).stderr,
        "needs --adopt",
    );
}

#[test]
fn deleting_only_a_suspended_configuration_names_no_undo() {
    let cluster = start_cluster();
    cluster
        .kctl(&["config", "set", "golden", "header=x-one", "-y"])
        .ok();
    cluster.remove("golden").ok();
    let result = cluster.kctl(&["config", "delete", "golden", "-y"]).ok();
    assert_contains(&result, "Deleted 1 configuration");
    assert!(!result.contains("undo:"), "{result}");
}

#[test]
fn with_a_database_a_plugin_without_a_config_is_rejected_before_the_write() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::without_config(cluster.temp(), "bare", "1.0.0"))
        .ok();

    let output = cluster.kctl(&["config", "set", "bare", "-y"]);
    assert_eq!(output.code, 1, "{output:?}");
    assert_contains(&output.stdout, "its schema has no field `config`");
    assert_contains(&output.stdout, "nothing was changed");

    // Kong itself has no way either.
    let url = format!("{}/plugins", admin_url(&cluster));
    for (body, error) in [
        (json!({"name": "bare"}), "primary key violation"),
        (
            json!({"name": "bare", "config": {}}),
            "abstract field was not specialized",
        ),
    ] {
        let (_, answer) = request(Method::POST, &url, Some(body)).unwrap();
        assert_contains(&answer.to_string(), error);
    }
}
