//! Plugin configurations on nodes without a database. There kctl edits each node's declarative
//! file, and must keep everything else that the file or the running Kong has.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::{DevNode, exit_code, plugins, until};
use reqwest::Method;
use serde_json::json;

use super::other_tools::{config_id, kctl_ok, only_config};

const SHOP_YAML: &str = "_format_version: '3.0'
services:
- name: shop
  url: http://127.0.0.1:9/v1
  plugins: [{name: cors, config: {max_age: 3}}]
  routes:
  - paths: [/unnamed]
  - name: cart
    paths: [/cart]
    plugins:
    - name: key-auth
consumers:
- custom_id: acme
  keyauth_credentials: [{key: first-key}]
  plugins:
  - {name: rate-limiting, config: {hour: 7}}
";

fn declarative_file(node: &DevNode) -> PathBuf {
    Path::new(&node.conf).with_file_name("release.yml")
}

fn read_file(node: &DevNode) -> String {
    fs::read_to_string(declarative_file(node)).unwrap()
}

/// Starts one node for each text of a declarative file, and allows kctl to edit these files.
/// Kong reaches its file through a symbolic link.
fn start_cluster(texts: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(1, texts.len(), &["--no-restart"]);
    for (node, yaml) in cluster.nodes().iter().zip(texts) {
        let link = declarative_file(node).with_file_name("current.yml");
        fs::write(declarative_file(node), yaml).unwrap();
        std::os::unix::fs::symlink("release.yml", &link).unwrap();
        restart_with_settings(
            node,
            &[
                ("database", "off"),
                ("declarative_config", link.to_str().unwrap()),
            ],
        );
    }

    // An install ends only when every agent has seen its restarted Kong.
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    until("the files to be kctl's", || {
        (cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    cluster
}

/// Loads a configuration into the running Kong, without changing its file.
fn post_config(node: &DevNode, config: &str) {
    let url = format!("{}/config", node.admin);
    let (code, answer) = request(Method::POST, &url, Some(json!({ "config": config }))).unwrap();
    assert_eq!(code, 201, "{answer}");
}

#[test]
fn nested_plugins_are_adopted_in_linked_files() {
    // The second file has a byte order mark and an end-of-document marker.
    let cluster = start_cluster(&[SHOP_YAML, &format!("\u{feff}{SHOP_YAML}...\n")]);
    let nodes = cluster.nodes();

    // kctl must not take this file of the user's for a temporary one.
    let draft = declarative_file(&nodes[0]).with_extension("new");
    fs::write(&draft, "the owner's").unwrap();

    // An adoption keeps the values of a plugin on a service, on a route and on a consumer.
    for plugin in ["cors", "key-auth", "rate-limiting"] {
        let before = only_config(&cluster, plugin);
        kctl_ok(
            &cluster,
            &format!(
                "config adopt {} -y --timeout 30s",
                config_id(&cluster, plugin)
            ),
        );
        let after = only_config(&cluster, plugin);
        assert_eq!(after["state"], "in sync", "{after}");
        assert_eq!(
            after["config"]["config"], before["config"]["config"],
            "{after}"
        );
    }

    // After an edit and an undo, each of the three adopted plugins still has the tag `kctl`, and
    // the limit is 7 again. The symbolic link and the user's draft are intact.
    kctl_ok(
        &cluster,
        "config set rate-limiting hour=8 --consumer acme -y --timeout 30s",
    );
    kctl_ok(&cluster, "undo --to 1 --timeout 30s");
    for node in &nodes {
        assert_eq!(
            read_file(node).matches("kctl").count(),
            3,
            "{}",
            read_file(node)
        );
        assert_eq!(
            cluster.entities(node, "rate-limiting").unwrap()[0]["config"]["hour"],
            7
        );
        assert!(
            declarative_file(node)
                .with_file_name("current.yml")
                .is_symlink()
        );
    }
    assert!(draft.exists());

    // The file's owner restores an entry that kctl deleted. Kong gives it the same id, but kctl no
    // longer manages it.
    kctl_ok(
        &cluster,
        &format!(
            "config delete {} -y --timeout 30s",
            config_id(&cluster, "key-auth")
        ),
    );

    for node in &nodes {
        fs::write(declarative_file(node), SHOP_YAML).unwrap();
        post_config(node, SHOP_YAML);
    }
    kctl_ok(&cluster, "config set golden -y --timeout 30s");
    assert_eq!(only_config(&cluster, "key-auth")["managed"], false);
}

#[test]
fn a_change_is_refused_while_a_running_kong_differs_from_its_file() {
    let cluster = start_cluster(&[SHOP_YAML, SHOP_YAML]);
    let nodes = cluster.nodes();

    // Load other configurations through the Admin API. A change by kctl would load the file and
    // lose them, so kctl refuses. It names the difference, but not the consumer's secret key.
    for (posted_config, expected_text) in [
        (
            SHOP_YAML.replace("first-key", "other-key"),
            "differs in key",
        ),
        (
            SHOP_YAML.replace("  url:", "  retries: 1\n  url:"),
            "service shop differs in retries",
        ),
        (
            SHOP_YAML.replace("max_age: 3", "max_age: 4"),
            "differs in config.max_age",
        ),
        (
            SHOP_YAML.replace("  - paths: [/unnamed]\n", ""),
            "is only in the file",
        ),
        (
            format!("{SHOP_YAML}routes: [{{name: extra, paths: [/x]}}]\n"),
            "route extra is only in Kong",
        ),
    ] {
        post_config(&nodes[1], &posted_config);
        let output = cluster.kctl(&["config", "set", "golden", "-y", "--timeout", "10s"]);
        assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
        assert!(output.stderr.contains(expected_text), "{output:?}");
        assert!(!output.stderr.contains("-key"), "{output:?}");
    }

    // An upgrade reloads Kong, so it is refused too.
    let upgrade = plugins::working(cluster.temp(), "golden", "2.0.0");
    let output = cluster.install(&upgrade);
    assert_ne!(output.code, 0, "{output:?}");
    assert!(format!("{output:?}").contains("route extra"), "{output:?}");
    assert_eq!(
        get(&format!("{}/routes/extra", nodes[1].admin)).unwrap().0,
        200
    );

    for node in &nodes {
        assert_eq!(read_file(node), SHOP_YAML);
    }

    // Another text with the same meaning is no obstacle.
    post_config(
        &nodes[1],
        &SHOP_YAML.replace(
            "url: http://127.0.0.1:9/v1",
            "host: 127.0.0.1\n  port: 9\n  path: /v1",
        ),
    );
    kctl_ok(&cluster, "config set golden -y --timeout 30s");
    cluster.install(&upgrade).ok();
}

#[test]
fn a_configuration_that_only_one_file_has_is_not_overwritten() {
    let cluster = start_cluster(&[
        SHOP_YAML,
        &format!("{SHOP_YAML}plugins: [{{name: key-auth}}]\n"),
    ]);
    let output = cluster.kctl(&["config", "set", "key-auth", "--enabled", "false", "-y"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stdout.contains("kong-2"), "{output:?}");
    assert!(output.stdout.contains("CONFIG_NOT_OURS"), "{output:?}");
    assert_eq!(read_file(&cluster.nodes()[0]), SHOP_YAML);
}

#[test]
fn a_removal_and_its_undo_leave_the_rest_of_the_file() {
    let original_text =
        format!("{SHOP_YAML}plugins:\n- {{name: correlation-id, tags: [kctl]}} # copied\n...\n");
    let cluster = start_cluster(&[&original_text]);
    let node = cluster.node("kong-1");
    kctl_ok(&cluster, "config set golden --route cart -y --timeout 30s");
    let configured_text = read_file(&node);

    kctl_ok(
        &cluster,
        "plugin remove golden --all-nodes --yes --timeout 60s",
    );
    assert_eq!(read_file(&node), original_text);
    kctl_ok(&cluster, "undo --plugin golden --yes --timeout 60s");
    until("the configuration to return", || {
        (read_file(&node) == configured_text).then_some(())
    });
}

#[test]
fn a_release_and_the_file_change_together_and_go_back_together() {
    let cluster = start_cluster(&[SHOP_YAML]);
    let node = &cluster.nodes()[0];
    let write_release = |version: &str, unit: &str| {
        let source = plugins::working(cluster.temp(), "quota", version);
        let field = format!("{{ per = {{ type = 'string', one_of = {{ '{unit}' }} }} }}");
        let config = format!("{{ config = {{ type = 'record', fields = {{ {field} }} }} }}");
        let schema = format!("return {{ name = 'quota', fields = {{ {config} }} }}");
        fs::write(source.join("kong/plugins/quota/schema.lua"), schema).unwrap();
        let text = format!("{SHOP_YAML}plugins:\n- {{name: quota, config: {{per: {unit}}}}}\n");
        fs::write(declarative_file(node), text).unwrap();
        source
    };
    let served_unit = || cluster.entities(node, "quota").unwrap()[0]["config"]["per"].clone();
    cluster.install(&write_release("1.0.0", "min")).ok();

    let source = write_release("2.0.0", "minute");
    for flags in [&["--dry-run", "--rehearse"][..], &[]] {
        let output = cluster.install_with(&source, flags);
        assert!(output.stderr.contains("undo would revert"), "{output:?}");
        output.ok();
    }
    assert_eq!(served_unit(), "minute");
    let owners_text = read_file(node);

    let output = kctl_ok(&cluster, "undo --plugin quota --yes --timeout 60s");
    assert!(output.stderr.contains("has reverted"), "{output:?}");
    assert_eq!(served_unit(), "min");
    let backup = declarative_file(node).with_extension("yml.rolled-back");
    assert_eq!(fs::read_to_string(backup).unwrap(), owners_text);
}

#[test]
fn a_plugin_without_a_config_is_configured_and_keeps_the_values_of_another_release() {
    let cluster = start_cluster(&[SHOP_YAML]);
    let node = cluster.node("kong-1");
    let configured_header =
        || cluster.entities(&node, "bare").unwrap()[0]["config"]["header"].clone();
    cluster
        .install(&plugins::without_config(cluster.temp(), "bare", "1.0.0"))
        .ok();
    cluster.kctl(&["config", "set", "bare", "-y"]).ok();
    assert_eq!(configured_header(), json!(null));

    cluster
        .install(&plugins::working(cluster.temp(), "bare", "2.0.0"))
        .ok();
    cluster
        .kctl(&["config", "set", "bare", "header=x-kept", "-y"])
        .ok();
    cluster.undo_release("bare", &[]).ok();
    assert_eq!(configured_header(), json!(null));
    assert!(read_file(&node).contains("x-kept"));
}

#[test]
fn an_undo_restores_a_stated_value_that_equals_a_later_default() {
    let cluster = start_cluster(&[SHOP_YAML]);
    let node = cluster.node("kong-1");
    let header = "{ header = { type = 'string', default = 'x-guard' } }";
    let install = |version: &str, default: &str| {
        let source = plugins::working(cluster.temp(), "guard", version);
        let field = |name| format!("{{ {name} = {{ type = 'string', default = '{default}' }} }}");
        let fields = [header.to_owned(), field("stated"), field("omitted")].join(", ");
        let config = format!("{{ config = {{ type = 'record', fields = {{ {fields} }} }} }}");
        let schema = format!("return {{ name = 'guard', fields = {{ {config} }} }}");
        fs::write(source.join("kong/plugins/guard/schema.lua"), schema).unwrap();
        cluster.install(&source).ok();
    };
    install("1.0.0", "lax");
    kctl_ok(&cluster, "config set guard stated=strict -y");
    install("2.0.0", "strict");
    kctl_ok(&cluster, "config set guard stated=off omitted=off -y");

    kctl_ok(&cluster, "undo 5 --yes");
    kctl_ok(&cluster, "undo 4 --yes");
    let config = &cluster.entities(&node, "guard").unwrap()[0]["config"];
    let expected = json!({"header": "x-guard", "stated": "strict", "omitted": "lax"});
    assert_eq!(*config, expected);
}
