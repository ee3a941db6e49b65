//! kctl beside other tools and teams that use the same database.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, request};
use reqwest::Method;
use serde_json::{Value, json};

use super::{admin, run};

pub fn send(cluster: &Cluster, method: Method, path: &str, body: Value) -> Value {
    let (code, answer) = request(method, &format!("{}{path}", admin(cluster)), Some(body)).unwrap();
    assert!(code < 300, "{path}: {code} {answer}");
    answer
}

pub fn ok(cluster: &Cluster, command: &str) -> KctlOutput {
    let ran = cluster.kctl(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{command}: {ran:?}");
    ran
}

/// The only configuration of a plugin, as kctl lists it.
pub fn listed(cluster: &Cluster, plugin: &str) -> Value {
    let found = cluster.json(&["config", "list", plugin]);
    assert_eq!(found.as_array().unwrap().len(), 1, "{found:#}");
    found[0].clone()
}

pub fn id_of(cluster: &Cluster, plugin: &str) -> String {
    listed(cluster, plugin)["config"]["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
fn an_id_is_ours_from_its_creation_until_its_deletion() {
    let cluster = Cluster::start(1, 1);
    ok(&cluster, "group set --config-drift heal");
    ok(&cluster, "config set key-auth -y");
    let id = id_of(&cluster, "key-auth");
    let write = || {
        send(
            &cluster,
            Method::PUT,
            &format!("/plugins/{id}"),
            json!({"name": "key-auth"}),
        )
    };
    let is_untagged =
        || cluster.entities(&cluster.nodes()[0], "key-auth").unwrap()[0]["tags"].is_null();

    // As decK writes it.
    write();
    ok(&cluster, "config set cors -y");
    assert!(listed(&cluster, "key-auth")["state"] == "in sync");
    assert!(is_untagged());
    assert!(
        ok(&cluster, "config set key-auth --dry-run")
            .out
            .contains("no differences")
    );

    ok(&cluster, &format!("config delete {id} -y"));
    write();
    ok(&cluster, "config set cors max_age=1 -y");
    assert_eq!(listed(&cluster, "key-auth")["managed"], false);

    // Others take the id between the plan and its write.
    send(
        &cluster,
        Method::DELETE,
        &format!("/plugins/{id}"),
        json!({}),
    );
    ok(&cluster, "group hold");
    ok(
        &cluster,
        "config set key-auth hide_credentials=true -y --detach",
    );
    write();
    ok(&cluster, "group unhold");
    kctl_tests::until("the refusal", || {
        ok(&cluster, "config history")
            .out
            .contains("without 1")
            .then_some(())
    });
    assert!(listed(&cluster, "key-auth")["managed"] == false);
    assert!(is_untagged());
}

#[test]
fn a_configuration_stays_with_its_renamed_route() {
    let cluster = Cluster::start(1, 1);
    send(
        &cluster,
        Method::PUT,
        "/routes/pay",
        json!({"paths": ["/a"]}),
    );
    ok(&cluster, "group set --config-drift heal");
    ok(&cluster, "config set key-auth --route pay -y");
    send(
        &cluster,
        Method::PATCH,
        "/routes/pay",
        json!({"name": "pay-old"}),
    );
    send(
        &cluster,
        Method::PUT,
        "/routes/pay",
        json!({"paths": ["/b"]}),
    );

    for command in ["config set cors -y", "config undo"] {
        ok(&cluster, command);
        let view = listed(&cluster, "key-auth");
        assert!(view["state"] == "in sync", "{view}");
        assert!(view["config"]["route"] == "pay-old", "{view}");
    }
}

#[test]
fn a_directory_holds_the_files_of_two_teams() {
    let cluster = Cluster::start(1, 1);
    let partner = send(
        &cluster,
        Method::POST,
        "/consumers",
        json!({"custom_id": "acme"}),
    );
    send(
        &cluster,
        Method::POST,
        "/consumers",
        json!({"username": "acme"}),
    );
    let teams = cluster.temp().join("teams");
    fs::create_dir_all(teams.join("red")).unwrap();
    let limit =
        "consumers: [{custom_id: acme, plugins: [{name: rate-limiting, config: {hour: 7}}]}]";
    for (name, tag, rest) in [
        ("red/a.yml", "red", "plugins: [{name: cors}]"),
        ("b.yaml", "blue", limit),
        ("notes.txt", "", "]"),
    ] {
        fs::write(
            teams.join(name),
            format!("_format_version: '3.0'\n_info: {{select_tags: [{tag}]}}\n{rest}"),
        )
        .unwrap();
    }

    let together = run(&cluster, "apply", &teams, &["-y", "--prune"]);
    assert!(together.code == 1, "{together:?}");
    assert!(together.out.contains("select_tags"), "{together:?}");
    ok(&cluster, &format!("apply -y -f {}", teams.display()));
    ok(
        &cluster,
        &format!("apply -y --prune -f {}/red", teams.display()),
    );
    ok(
        &cluster,
        "config set rate-limiting day=9 --consumer custom_id=acme -y",
    );
    let kept = &listed(&cluster, "rate-limiting")["config"];
    assert_eq!(
        (&kept["consumer"], &kept["config"]),
        (&partner["id"], &json!({"hour": 7, "day": 9}))
    );
}

#[test]
fn plans_mask_values_from_the_environment() {
    let cluster = Cluster::start(1, 1);
    let [file, plan] =
        ["a.yml", "plan"].map(|name| cluster.temp().join(name).display().to_string());
    let text = "_format_version: '3.0'\nplugins:\n- name: cors\n  config:\n    headers: ['x-${{ env \"DECK_X\" }}']\n";
    fs::write(&file, text).unwrap();
    let shown = |value: &str, args: &[&str]| {
        String::from_utf8(
            cluster
                .command(args)
                .env("DECK_X", value)
                .output()
                .unwrap()
                .stdout,
        )
        .unwrap()
    };

    for out in [
        shown("hush-1", &["apply", "-f", &file, "-y", "-o", "json"]),
        shown("hush-2", &["diff", "-f", &file, "--plan-out", &plan]),
        shown("", &["apply", "--plan", &plan, "--dry-run", "-o", "yaml"]),
    ] {
        assert!(out.contains("x-****"), "{out}");
        assert!(!out.contains("hush"), "{out}");
    }
    assert!(shown("hush-2", &["diff", "-f", &file, "--show-env-values"]).contains("x-hush-2"));
}
