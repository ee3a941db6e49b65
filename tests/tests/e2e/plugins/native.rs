//! Compiled modules and binary rocks, with `--allow-native`.

use std::fs;
use std::path::Path;

use kctl_package::rock::write_source_rock;
use kctl_tests::cluster::{Cluster, proxy_header};
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::native::{change_architecture, compile_module};
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, publish};
use kctl_tests::{plugins, until};

/// Publishes the binary rock `fast` for this machine.
fn publish_binary_rock(root: &Path, server: &Path) {
    let library = root.join("fast.so");
    compile_module("fast", &library);
    let files = [
        TestRock::library("fast", "1.0-1", &[]).rockspec(),
        ("rock_manifest".into(), b"rock_manifest = {}".to_vec()),
        ("lib/fast.so".into(), fs::read(library).unwrap()),
    ];
    let name = format!("fast-1.0-1.linux-{}.rock", std::env::consts::ARCH);
    publish(server, &name, &write_source_rock(&files).unwrap());
}

#[test]
fn kong_loads_a_plugins_own_module_and_that_of_a_binary_rock() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let code = "local names = require 'kong.plugins.stamp.own' .. ' ' .. require 'fast'\n\
                function Handler:access() kong.response.set_header('x-stamp', names) end";
    let source = plugins::with_code(root, "stamp", "1.0.0", code);
    let library = source.join("kong/plugins/stamp/own.so");
    compile_module("kong.plugins.stamp.own", &library);
    publish_binary_rock(root, &root.join("server"));
    let server = format!("file://{}/server", root.display());
    let install = |flags: &[&str]| {
        let words = [
            "plugin",
            "install",
            source.to_str().unwrap(),
            "fast",
            "--rocks-server",
            &server,
            "--all-nodes",
        ];
        cluster.kctl(&[&words, flags].concat())
    };

    install(&[]).fails_with("--allow-native");
    install(&["--allow-native"]).ok();
    use_on_route(&cluster, "stamp");
    let node = &cluster.nodes()[0];
    assert_eq!(
        until("the header", || proxy_header(node, "/r", "x-stamp")),
        "kong.plugins.stamp.own fast"
    );

    let pulled = root.join("pulled.all.rock");
    let pulled = pulled.to_str().unwrap();
    cluster
        .kctl(&["plugin", "pull", "stamp", "--file", pulled])
        .ok();
    assert_contains(
        &cluster
            .kctl(&["plugin", "diff", "stamp", pulled, "--allow-native"])
            .ok(),
        "no differences",
    );

    change_architecture(&library);
    install(&["--allow-native", "--as-version", "2.0.0"]).fails_with("but node kong-1 has");
}

#[test]
fn an_upgrade_keeps_allow_native_only_for_the_plugin_that_had_it() {
    let cluster = Cluster::start(1, 1);
    let server = cluster.temp().join("server");
    publish_binary_rock(cluster.temp(), &server);
    let kctl = |line: &str| {
        let line = format!("{line} --rocks-server file://{} -y", server.display());
        cluster.kctl(&Vec::from_iter(line.split(' ')))
    };
    TestRock::plugin("quick", "1.0.0-1", &["fast"], None).publish(&server);
    TestRock::plugin("plain", "1.0.0-1", &[], None).publish(&server);
    kctl("plugin install kong-plugin-quick kong-plugin-plain --allow-native --all-nodes").ok();

    for name in ["quick", "plain"] {
        TestRock::plugin(name, "1.1.0-1", &["fast"], None).publish(&server);
    }
    kctl("plugin upgrade quick plain").fails_with("plain has a compiled library");
    assert_contains(&kctl("plugin upgrade quick").ok(), "quick 1.0.0 → 1.1.0");
}
