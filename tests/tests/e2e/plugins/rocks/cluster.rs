//! Installs by name on a cluster, and what happens when the server has newer rocks later.
//!
//! The LuaRocks server is the folder `server`. The usual test plugin, `guard`, needs the library
//! `middle`, which needs `bottom`.

use std::path::Path;

use kctl_tests::cluster::{Cluster, KctlOutput, proxy_header, request};
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::TestRock;
use kctl_tests::until;
use serde_json::json;

use super::{assert_fails_with, guard_with_libraries};

/// Runs a command line in the cluster's temporary directory.
pub fn kctl(cluster: &Cluster, line: &str) -> KctlOutput {
    let mut command = cluster.command(&Vec::from_iter(line.split_whitespace()));
    command
        .current_dir(cluster.temp())
        .env("XDG_CACHE_HOME", cluster.temp())
        .output()
        .unwrap()
        .into()
}

/// Waits until every node sends this header of the plugin: `VERSION with LIBRARY_VERSION`.
fn wait_for_version_header(cluster: &Cluster, plugin: &str, expected: &str) {
    let name = format!("x-{plugin}");
    until(&format!("{name} is {expected}"), || {
        cluster
            .nodes()
            .iter()
            .all(|node| proxy_header(node, "/", &name).as_deref() == Some(expected))
            .then_some(())
    });
}

#[test]
fn a_plugin_is_installed_by_name_and_kept_current() {
    let cluster = Cluster::start(1, 2);
    let server = cluster.temp().join("server");
    for rock in &guard_with_libraries() {
        rock.publish(&server);
    }
    let install = "plugin install kong-plugin-guard 1.0.0 --all-nodes --rocks-server server";

    // A dry run writes no lock. The install shows the checksums before it uploads anything.
    kctl(&cluster, &format!("{install} --lock my.lock --dry-run")).ok();
    assert!(!cluster.temp().join("my.lock").exists());
    let first = kctl(&cluster, &format!("{install} --lock my.lock -v"));
    assert_eq!(first.code, 0, "{first:?}");
    assert!(
        first.stderr.find("SHA-256").unwrap() < first.stderr.find("uploaded").unwrap(),
        "{first:?}"
    );

    enable_guard(&cluster);
    wait_for_version_header(&cluster, "guard", "1.0.0-1 with 2.1-1");
    assert_contains(
        &kctl(&cluster, "plugin outdated").ok(),
        "no plugin has a newer version",
    );

    // Repeating the install changes nothing, although the server now has a newer `middle`.
    TestRock::library("middle", "2.2-1", &["bottom"]).publish(&server);
    let before = cluster.json(&["plugin", "get", "guard"]);
    let reloads = cluster.sighup_count(&cluster.nodes()[0]);
    kctl(&cluster, install).ok();
    assert_eq!(cluster.sighup_count(&cluster.nodes()[0]), reloads);
    assert_eq!(before["origin"]["rock"], "kong-plugin-guard");

    // Plugins on a node share their modules. So the newest `audit`, which needs the newer `middle`,
    // conflicts with the installed `guard`.
    TestRock::plugin("audit", "1.0-1", &["middle"], Some("middle")).publish(&server);
    TestRock::plugin("audit", "2.0-1", &["middle >= 2.2"], Some("middle")).publish(&server);
    let newest = kctl(
        &cluster,
        "plugin install kong-plugin-audit --all-nodes --rocks-server server",
    );
    assert_fails_with(
        &newest,
        &[
            "DEPENDENCY_CONFLICT",
            "middle.lua differs from that of guard 1.0.0",
        ],
    );

    assert_apply_needs_server(&cluster);
    assert_upgrade_remembers_server(&cluster, &server);

    // A copy of the plugin under another name keeps that name and its priority in an upgrade.
    kctl(&cluster, &format!("{install} --as edge --priority 950")).ok();
    let output = kctl(&cluster, "plugin upgrade edge");
    assert!(output.stdout.contains("edge 1.0.0 → 1.1.0"), "{output:?}");
    assert!(output.stderr.contains("priority   950"), "{output:?}");

    // A server that is gone makes `outdated` fail.
    std::fs::remove_dir_all(&server).unwrap();
    assert_fails_with(
        &kctl(&cluster, "plugin outdated"),
        &["not checked guard", "DOWNLOAD_FAILED"],
    );
}

/// Enables the plugin and adds a route, so that its header shows the versions that run.
fn enable_guard(cluster: &Cluster) {
    for (path, body) in [
        (
            "services",
            json!({"name": "s", "url": "http://127.0.0.1:9"}),
        ),
        ("services/s/routes", json!({"paths": ["/"]})),
        ("plugins", json!({"name": "guard"})),
    ] {
        let url = format!("{}/{path}", cluster.nodes()[0].admin);
        assert_eq!(
            request(reqwest::Method::POST, &url, Some(body)).unwrap().0,
            201
        );
    }
}

/// `apply` finds a plugin without a source only if it is given a server.
fn assert_apply_needs_server(cluster: &Cluster) {
    let file = "_format_version: '3.0'\n\
        _kctl: {plugins: [{name: audit, version: '1.0'}]}\n\
        plugins: [{name: audit}]\n";
    std::fs::write(cluster.temp().join("kong.yaml"), file).unwrap();
    assert_fails_with(
        &kctl(cluster, "apply -f kong.yaml --yes"),
        &["names no source"],
    );
    kctl(cluster, "apply -f kong.yaml --yes --rocks-server server").ok();
    wait_for_version_header(cluster, "audit", "1.0-1 with 2.1-1");
    kctl(cluster, "diff -f kong.yaml --exit-code").ok();

    // A lock also covers the rocks that are installed already.
    kctl(cluster, "apply -f kong.yaml --yes --lock apply.lock").ok();
    assert_contains(
        &std::fs::read_to_string(cluster.temp().join("apply.lock")).unwrap(),
        "2.1-1",
    );
    kctl(cluster, "diff -f kong.yaml --exit-code --lock apply.lock").ok();
}

/// `outdated` and `upgrade` remember the server of the install.
fn assert_upgrade_remembers_server(cluster: &Cluster, server: &Path) {
    TestRock::plugin("guard", "1.1.0-1", &["middle"], Some("middle")).publish(server);
    assert_eq!(
        kctl(cluster, "plugin outdated -o name").ok(),
        "plugin/audit\nplugin/guard\n"
    );

    kctl(cluster, "plugin upgrade guard --lock my.lock").ok();
    wait_for_version_header(cluster, "guard", "1.1.0-1 with 2.1-1");
    assert_contains(
        &std::fs::read_to_string(cluster.temp().join("my.lock")).unwrap(),
        "1.1.0-1",
    );
    assert_contains(
        &kctl(cluster, "plugin upgrade kong-plugin-guard").ok(),
        "up to date",
    );
    assert_fails_with(&kctl(cluster, "plugin upgrade guard@1.0.0"), &["DOWNGRADE"]);
    assert_fails_with(
        &kctl(cluster, "plugin upgrade other"),
        &["PLUGIN_NOT_INSTALLED"],
    );
}

#[test]
fn a_bundle_installs_its_plugins_together_and_an_upgrade_keeps_their_nodes() {
    let cluster = Cluster::start(1, 2);
    let server = cluster.temp().join("server");
    for rock in &guard_with_libraries() {
        rock.publish(&server);
    }

    TestRock::plugin(
        "audit",
        "1.0-1",
        &["kong-plugin-guard >= 1", "bottom"],
        Some("bottom"),
    )
    .publish(&server);
    kctl(
        &cluster,
        "plugin bundle kong-plugin-audit kong-plugin-guard --file x.tar --rocks-server server",
    )
    .ok();
    std::fs::remove_dir_all(&server).unwrap();

    kctl(&cluster, "plugin install x.tar --node kong-1").ok();

    // `audit` contains only `bottom`, and `guard` contains `middle` and `bottom`.
    let module_count = |plugin| {
        cluster.json(&["plugin", "get", plugin])["modules"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(module_count("audit"), 1);
    assert_eq!(module_count("guard"), 2);

    // The upgrade reaches only the node that had the plugin.
    TestRock::plugin("audit", "1.1-1", &["kong-plugin-guard >= 1"], None).publish(&server);
    kctl(&cluster, "plugin upgrade audit").ok();
    assert_eq!(cluster.json(&["plugin", "get", "audit"])["version"], "1.1");
    let versions = cluster.loaded_versions("audit");
    assert!(matches!(versions[..], [Some(_), None]), "{versions:?}");
}
