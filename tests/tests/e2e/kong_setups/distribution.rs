//! A Kong with more than kctl's tables know: a fourth number in its version, another bundled plugin, more modules.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kctl_tests::cluster::{Cluster, kctl_binary, request};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, skip, until};
use serde_json::{Value, json};

const VERSION: &str = "3.9.1.2";
const PAID: &str = "rate-limiting-advanced";

/// `None` if the tests run with a real Kong.
fn enterprise(nodes: usize) -> Option<Cluster> {
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        skip("it needs the stand-in, which plays Kong Enterprise");
        return None;
    }
    Some(Cluster::start_with(
        1,
        nodes,
        &["--no-restart", "--kong-version", VERSION],
    ))
}

/// Installs a plugin, and checks that neither the status nor a doctor finds anything.
fn needs_no_attention(cluster: &Cluster) {
    cluster
        .install(&plugins::good(cluster.temp(), "mine", "1.0.0"))
        .ok();

    until("a calm status", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("Nothing needs attention")
            .then_some(())
    });
    for node in cluster.nodes() {
        let view = cluster.json(&["node", "get", text(&node, "id")]);
        assert_eq!(
            (text(&view, "kong_version"), &view["found"]),
            (VERSION, &json!([])),
            "{view}"
        );

        let place = [
            "--conf",
            text(&node, "conf"),
            "--prefix",
            text(&node, "prefix"),
            "--kong",
            text(&node, "kong"),
        ];
        let doctor = cluster
            .kctl(&[&["doctor", "--local"][..], &place].concat())
            .ok();
        assert!(!doctor.contains(PAID), "{doctor}");
    }
}

#[test]
fn a_paid_plugin_in_the_database_needs_no_attention() {
    let Some(cluster) = enterprise(2) else { return };
    let nodes = cluster.nodes();
    let url = format!("{}/plugins", text(&nodes[0], "admin"));
    assert_eq!(
        request(reqwest::Method::POST, &url, Some(json!({ "name": PAID })))
            .unwrap()
            .0,
        201
    );
    reshape(&nodes[1], &[("admin_listen", "off")]);

    needs_no_attention(&cluster);
}

#[test]
fn a_paid_plugin_in_the_declarative_file_needs_no_attention() {
    let Some(cluster) = enterprise(2) else { return };
    let file = cluster.temp().join("kong.yml");
    fs::write(
        &file,
        format!("_format_version: '3.0'\nplugins:\n- name: {PAID}\n"),
    )
    .unwrap();
    let without_database = [
        ("database", "off"),
        ("declarative_config", file.to_str().unwrap()),
    ];
    let nodes = cluster.nodes();
    reshape(&nodes[0], &without_database);
    reshape(
        &nodes[1],
        &[&without_database[..], &[("admin_listen", "off")]].concat(),
    );

    needs_no_attention(&cluster);
}

/// Gives the node's Kong a directory with these modules on its own search path.
fn ship(cluster: &Cluster, node: &Value, modules: &[&str]) {
    let root = cluster.temp().join("shipped");
    for file in modules.iter().map(|module| root.join(module)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "return {}").unwrap();
    }

    let kong = root.join(format!("kong-{VERSION}"));
    let script = root.join("script");
    std::os::unix::fs::symlink(kctl_binary(), &kong).unwrap();
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nLUA_PATH='{}/?.lua;;' exec {} \"$@\"\n",
            root.display(),
            kong.display()
        ),
    )
    .unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(script, text(node, "kong")).unwrap();
}

#[test]
fn the_modules_that_a_node_reports_decide_what_a_plugin_may_use_and_bring() {
    let Some(cluster) = enterprise(1) else { return };
    let handler = format!("kong/plugins/{PAID}/handler.lua");
    let modules = [
        "kong/meta.lua",
        "kong/db/schema/typedefs.lua",
        "kong/tools/paid.lua",
        "resty/kafka.lua",
        &handler,
    ];
    ship(&cluster, &cluster.nodes()[0], &modules);
    let library = |module: &str| {
        let root = cluster.temp().join(module);
        fs::create_dir_all(&root).unwrap();
        fs::write(root.join("m.lua"), "return {}").unwrap();
        let rockspec = format!(
            "package = 'library'\nversion = '1.0-1'\nsource = {{ url = 'file://.' }}\n\
             build = {{ type = 'builtin', modules = {{ ['{module}'] = 'm.lua' }} }}"
        );
        fs::write(root.join("library-1.0-1.rockspec"), rockspec).unwrap();
        root.display().to_string()
    };
    let plan = |name: &str, code: &str, more: &[&str]| {
        let source = plugins::with_code(cluster.temp(), name, "1.0.0", code);
        cluster.kctl(
            &[
                &["plugin", "install", source.to_str().unwrap()],
                more,
                &["--all-nodes", "--dry-run"],
            ]
            .concat(),
        )
    };

    let is_missed = |name: &str| {
        plan(name, &format!("require 'kong.tools.{name}'"), &[])
            .err
            .contains("not found")
    };
    until("the node's modules", || (!is_missed("paid")).then_some(()));
    assert!(is_missed("unpaid"));
    plan("brings", "", &[&library("resty.kafka")])
        .fails_with("Kong 3.9.1.2 has the module resty.kafka");
    plan("brings", "", &[&library("resty.kafka.more")]).ok();
    plan(PAID, "", &[]).fails_with("PLUGIN_BUNDLED");

    // The leader checks too, whatever Kong the command assumes.
    let source = plugins::good(cluster.temp(), "brings", "1.0.0");
    let args = [
        "plugin",
        "install",
        source.to_str().unwrap(),
        &library("resty.kafka"),
        "--kong",
        "3.9",
        "--all-nodes",
    ];
    cluster.kctl(&args).fails_with("MODULE_SHADOWS");
}
