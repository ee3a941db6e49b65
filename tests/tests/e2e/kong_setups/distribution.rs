//! A distribution of Kong, such as Kong Enterprise, that has more than kctl's built-in tables list:
//! a fourth number in its version, more bundled plugins, and more Lua modules.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kctl_tests::cluster::{Cluster, kctl_binary, request};
use kctl_tests::kong_nodes::{restart_with_settings, str_field};
use kctl_tests::output::wait_for_status;
use kctl_tests::{DevNode, plugins, skip, until};
use serde_json::json;

const VERSION: &str = "3.9.1.2";
/// A plugin that only Kong Enterprise bundles.
const PAID_PLUGIN: &str = "rate-limiting-advanced";

/// `None` if the tests run with a real Kong.
fn start_enterprise_cluster(nodes: usize) -> Option<Cluster> {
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
fn assert_needs_no_attention(cluster: &Cluster) {
    cluster
        .install(&plugins::working(cluster.temp(), "mine", "1.0.0"))
        .ok();

    wait_for_status(cluster, "Nothing needs attention");
    for node in cluster.nodes() {
        let details = cluster.json(&["node", "get", &node.id]);
        assert_eq!(str_field(&details, "kong_version"), VERSION, "{details}");
        assert_eq!(details["found"], json!([]), "{details}");

        let kong_flags = [
            "--conf",
            &node.conf,
            "--prefix",
            &node.prefix,
            "--kong",
            &node.kong,
        ];
        let doctor = cluster
            .kctl(&[&["doctor", "--local"][..], &kong_flags].concat())
            .ok();
        assert!(!doctor.contains(PAID_PLUGIN), "{doctor}");
    }
}

#[test]
fn a_paid_plugin_in_the_database_needs_no_attention() {
    let Some(cluster) = start_enterprise_cluster(2) else {
        return;
    };
    let nodes = cluster.nodes();
    let url = format!("{}/plugins", nodes[0].admin);
    assert_eq!(
        request(
            reqwest::Method::POST,
            &url,
            Some(json!({ "name": PAID_PLUGIN }))
        )
        .unwrap()
        .0,
        201
    );
    restart_with_settings(&nodes[1], &[("admin_listen", "off")]);

    assert_needs_no_attention(&cluster);
}

#[test]
fn a_paid_plugin_in_the_declarative_file_needs_no_attention() {
    let Some(cluster) = start_enterprise_cluster(2) else {
        return;
    };
    let file = cluster.temp().join("kong.yml");
    fs::write(
        &file,
        format!("_format_version: '3.0'\nplugins:\n- name: {PAID_PLUGIN}\n"),
    )
    .unwrap();
    let without_database = [
        ("database", "off"),
        ("declarative_config", file.to_str().unwrap()),
    ];
    let nodes = cluster.nodes();
    restart_with_settings(&nodes[0], &without_database);
    restart_with_settings(
        &nodes[1],
        &[&without_database[..], &[("admin_listen", "off")]].concat(),
    );

    assert_needs_no_attention(&cluster);
}

/// Gives the node's Kong a directory with these modules on its own search path.
fn add_modules_to_kong(cluster: &Cluster, node: &DevNode, modules: &[&str]) {
    let root = cluster.temp().join("shipped");
    for file in modules.iter().map(|module| root.join(module)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "return {}").unwrap();
    }

    // Replace the node's `kong` with a script that sets `LUA_PATH`. The script runs kctl under the
    // name `kong-VERSION`, which makes kctl act as that version of Kong.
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
    fs::rename(script, &node.kong).unwrap();
}

#[test]
fn the_modules_that_a_node_reports_decide_what_a_plugin_may_use_and_bring() {
    let Some(cluster) = start_enterprise_cluster(1) else {
        return;
    };
    let handler = format!("kong/plugins/{PAID_PLUGIN}/handler.lua");
    let modules = [
        "kong/meta.lua",
        "kong/db/schema/typedefs.lua",
        "kong/tools/paid.lua",
        "resty/kafka.lua",
        &handler,
    ];
    add_modules_to_kong(&cluster, &cluster.nodes()[0], &modules);

    // Writes a rock that provides one module, and returns its directory.
    let write_library = |module: &str| {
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
    let dry_run_install = |name: &str, code: &str, extra_args: &[&str]| {
        let source = plugins::with_code(cluster.temp(), name, "1.0.0", code);
        cluster.kctl(
            &[
                &["plugin", "install", source.to_str().unwrap()],
                extra_args,
                &["--all-nodes", "--dry-run"],
            ]
            .concat(),
        )
    };

    // A plugin may require the modules that the node reports, and no others.
    let is_module_missing = |name: &str| {
        dry_run_install(name, &format!("require 'kong.tools.{name}'"), &[])
            .stderr
            .contains("not found")
    };
    until("the node's modules", || {
        (!is_module_missing("paid")).then_some(())
    });
    assert!(is_module_missing("unpaid"));

    // It may not replace one of them, or a bundled plugin.
    dry_run_install("brings", "", &[&write_library("resty.kafka")])
        .fails_with("Kong 3.9.1.2 has the module resty.kafka");
    dry_run_install("brings", "", &[&write_library("resty.kafka.more")]).ok();
    dry_run_install(PAID_PLUGIN, "", &[]).fails_with("PLUGIN_BUNDLED");

    // With `--kong 3.9`, the command assumes a Kong without that module. The control plane knows
    // the node's real modules, and still rejects the install.
    let source = plugins::working(cluster.temp(), "brings", "1.0.0");
    let args = [
        "plugin",
        "install",
        source.to_str().unwrap(),
        &write_library("resty.kafka"),
        "--kong",
        "3.9",
        "--all-nodes",
    ];
    cluster.kctl(&args).fails_with("MODULE_SHADOWS");
}
