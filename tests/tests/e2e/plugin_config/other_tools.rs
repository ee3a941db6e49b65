//! Plugin configurations in a database that other tools, such as decK, and other teams also change.
//!
//! kctl manages a configuration by its id, from the moment it creates it until it deletes it. The
//! tag that kctl adds does not decide that.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::exit_code;
use kctl_tests::kong_nodes::create_entity;
use kctl_tests::output::assert_contains;
use reqwest::Method;
use serde_json::{Value, json};

use super::{admin_url, run_on_file};

/// Changes Kong through its Admin API, as another tool would.
pub fn send_to_admin_api(cluster: &Cluster, method: Method, path: &str, body: Value) -> Value {
    let (code, answer) =
        request(method, &format!("{}{path}", admin_url(cluster)), Some(body)).unwrap();
    assert!(code < 300, "{path}: {code} {answer}");
    answer
}

pub fn kctl_ok(cluster: &Cluster, command: &str) -> KctlOutput {
    let output = cluster.kctl(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{command}: {output:?}");
    output
}

/// The only configuration of a plugin, as kctl lists it.
pub fn only_config(cluster: &Cluster, plugin: &str) -> Value {
    let configs = cluster.json(&["config", "list", plugin]);
    assert_eq!(configs.as_array().unwrap().len(), 1, "{configs:#}");
    configs[0].clone()
}

pub fn config_id(cluster: &Cluster, plugin: &str) -> String {
    only_config(cluster, plugin)["config"]["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Starts a cluster that heals drift, and lets kctl configure key-auth. Also returns the id of
/// that configuration.
fn start_with_managed_key_auth() -> (Cluster, String) {
    let cluster = Cluster::start(1, 1);
    kctl_ok(&cluster, "group set --config-drift heal");
    kctl_ok(&cluster, "config set key-auth -y");
    let id = config_id(&cluster, "key-auth");
    (cluster, id)
}

/// Writes key-auth under this id without kctl's tag, as decK would.
fn put_untagged_key_auth(cluster: &Cluster, id: &str) {
    let path = format!("/plugins/{id}");
    send_to_admin_api(cluster, Method::PUT, &path, json!({"name": "key-auth"}));
}

#[track_caller]
fn assert_key_auth_is_untagged(cluster: &Cluster) {
    let entities = cluster.entities(&cluster.nodes()[0], "key-auth").unwrap();
    assert_eq!(entities[0]["tags"], Value::Null);
}

#[test]
fn a_config_stays_managed_without_its_tag() {
    let (cluster, id) = start_with_managed_key_auth();
    put_untagged_key_auth(&cluster, &id);
    // Another revision makes the agent compare all managed configurations with Kong.
    kctl_ok(&cluster, "config set cors -y");

    assert_eq!(only_config(&cluster, "key-auth")["state"], "in sync");
    assert_key_auth_is_untagged(&cluster);
    let plan = kctl_ok(&cluster, "config set key-auth --dry-run").stdout;
    assert_contains(&plan, "no differences");

    // kctl can still delete it.
    kctl_ok(&cluster, &format!("config delete {id} -y"));
}

#[test]
fn a_config_that_reuses_a_deleted_id_is_not_managed() {
    let (cluster, id) = start_with_managed_key_auth();
    kctl_ok(&cluster, &format!("config delete {id} -y"));

    put_untagged_key_auth(&cluster, &id);
    kctl_ok(&cluster, "config set cors max_age=1 -y");

    assert_eq!(only_config(&cluster, "key-auth")["managed"], false);
}

#[test]
fn a_config_that_takes_a_planned_id_is_not_overwritten() {
    // kctl will choose the same id when it creates this configuration again.
    let (cluster, id) = start_with_managed_key_auth();
    kctl_ok(&cluster, &format!("config delete {id} -y"));
    // Let another revision follow the deletion.
    kctl_ok(&cluster, "config set cors -y");

    // The hold separates the plan from its write, and another tool takes the id in between.
    kctl_ok(&cluster, "group hold");
    kctl_ok(
        &cluster,
        "config set key-auth hide_credentials=true -y --detach",
    );
    put_untagged_key_auth(&cluster, &id);
    kctl_ok(&cluster, "group unhold");

    // The history shows the change as partial.
    kctl_tests::until("the refusal", || {
        kctl_ok(&cluster, "history")
            .stdout
            .contains("partial")
            .then_some(())
    });
    assert_eq!(only_config(&cluster, "key-auth")["managed"], false);
    assert_key_auth_is_untagged(&cluster);
}

#[test]
fn a_configuration_stays_with_its_renamed_route() {
    let cluster = Cluster::start(1, 1);
    send_to_admin_api(
        &cluster,
        Method::PUT,
        "/routes/pay",
        json!({"paths": ["/a"]}),
    );
    kctl_ok(&cluster, "group set --config-drift heal");
    kctl_ok(&cluster, "config set key-auth --route pay -y");

    // Rename the route, and give its former name to a new one.
    send_to_admin_api(
        &cluster,
        Method::PATCH,
        "/routes/pay",
        json!({"name": "pay-old"}),
    );
    send_to_admin_api(
        &cluster,
        Method::PUT,
        "/routes/pay",
        json!({"paths": ["/b"]}),
    );

    for command in ["config set cors -y", "undo -y"] {
        kctl_ok(&cluster, command);
        let config = only_config(&cluster, "key-auth");
        assert_eq!(config["state"], "in sync", "{config}");
        assert_eq!(config["config"]["route"], "pay-old", "{config}");
    }
}

#[test]
fn a_directory_holds_the_files_of_two_teams() {
    let cluster = Cluster::start(1, 1);
    // "acme" is the custom id of one consumer, and the username of another.
    let partner = send_to_admin_api(
        &cluster,
        Method::POST,
        "/consumers",
        json!({"custom_id": "acme"}),
    );
    send_to_admin_api(
        &cluster,
        Method::POST,
        "/consumers",
        json!({"username": "acme"}),
    );
    let teams = cluster.temp().join("teams");
    fs::create_dir_all(teams.join("red")).unwrap();
    let limit =
        "consumers: [{custom_id: acme, plugins: [{name: rate-limiting, config: {hour: 7}}]}]";

    // One file for each team, and an invalid one that kctl must ignore for its extension.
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

    // Files with different tags cannot be pruned together. One team's prune spares the other's.
    let output = run_on_file(&cluster, "apply", &teams, &["-y", "--prune"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stdout.contains("select_tags"), "{output:?}");
    kctl_ok(&cluster, &format!("apply -y -f {}", teams.display()));
    kctl_ok(
        &cluster,
        &format!("apply -y --prune -f {}/red", teams.display()),
    );

    // The limit belongs to the consumer with that custom id.
    kctl_ok(
        &cluster,
        "config set rate-limiting day=9 --consumer custom_id=acme -y",
    );
    let config = &only_config(&cluster, "rate-limiting")["config"];
    assert_eq!(config["consumer"], partner["id"]);
    assert_eq!(config["config"], json!({"hour": 7, "day": 9}));
}

#[test]
fn plans_mask_values_from_the_environment() {
    let cluster = Cluster::start(1, 1);
    let [file, plan] =
        ["a.yml", "plan"].map(|name| cluster.temp().join(name).display().to_string());
    let text = "_format_version: '3.0'\n\
        plugins:\n\
        - name: cors\n  \
        config:\n    \
        headers: ['x-${{ env \"DECK_X\" }}']\n";
    fs::write(&file, text).unwrap();
    let stdout_with_env = |value: &str, args: &[&str]| {
        String::from_utf8(
            cluster
                .command(args)
                .env("DECK_X", value)
                .env("DECK_KONNECT_TOKEN", "unused-token")
                .output()
                .unwrap()
                .stdout,
        )
        .unwrap()
    };

    for out in [
        stdout_with_env("hush-1", &["apply", "-f", &file, "-y", "-o", "json"]),
        stdout_with_env("hush-2", &["diff", "-f", &file, "--plan-out", &plan]),
        stdout_with_env("", &["apply", "--plan", &plan, "--dry-run", "-o", "yaml"]),
    ] {
        assert!(out.contains("x-****"), "{out}");
        assert!(!out.contains("hush"), "{out}");
    }
    assert!(!fs::read_to_string(&plan).unwrap().contains("unused-token"));
    assert!(
        stdout_with_env("hush-2", &["diff", "-f", &file, "--show-env-values"]).contains("x-hush-2")
    );
}

#[test]
fn a_variable_hides_no_name_of_a_route() {
    let cluster = Cluster::start(1, 1);
    let service = json!({"name": "s", "url": "http://127.0.0.1:9"});
    create_entity(&cluster, "/services", service);
    let route = json!({"name": "staging-api", "paths": ["/api"]});
    create_entity(&cluster, "/services/s/routes", route);

    for line in [
        "config set cors --route staging-api -y",
        "history 1",
        "undo 1 --dry-run",
    ] {
        let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
        let output = KctlOutput::from(command.env("DECK_STAGE", "staging").output().unwrap());
        let printed = format!("{}{}", output.stdout, output.stderr);
        assert!(!printed.contains("****"), "{printed}");
        assert_contains(&printed, "route staging-api");
    }
}
