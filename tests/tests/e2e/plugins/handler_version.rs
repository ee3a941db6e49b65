//! The handler's VERSION does not matter: a release has the version of its rockspec, and the agent
//! verifies files and workers.

use std::path::{Path, PathBuf};

use kctl_tests::cluster::Cluster;
use kctl_tests::plugins::{self, SCHEMA};

/// A repository with `version` in its rockspec. `handler_version` is the expression for the
/// handler's VERSION.
fn write_repository(root: &Path, name: &str, version: &str, handler_version: &str) -> PathBuf {
    let handler =
        format!("-- {version}\nreturn {{ PRIORITY = 812, VERSION = {handler_version} }}\n");
    let base = plugins::write(
        root,
        &format!("{name}-{version}"),
        name,
        Some(&handler),
        Some(SCHEMA),
    );
    let module =
        |part: &str| format!("['kong.plugins.{name}.{part}'] = 'kong/plugins/{name}/{part}.lua'");
    let rockspec = format!(
        "package = '{name}' version = '{version}-1' source = {{ url = 'git://x' }}\n\
         build = {{ modules = {{ {}, {} }} }}\n",
        module("handler"),
        module("schema")
    );
    std::fs::write(base.join(format!("{name}-{version}-1.rockspec")), rockspec).unwrap();
    base
}

#[test]
fn a_computed_or_unchanged_handler_version_does_not_fail_an_install() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    // Each case has the handler's VERSION, and the version that Kong then reports.
    for (name, handler_version, reported_version) in [
        ("of-kong", "require('kong.meta').version", "3.9.1"),
        ("forgotten", "'0.0.1'", "0.0.1"),
    ] {
        for version in ["1.0.1", "1.0.2"] {
            let output = cluster.install(&write_repository(root, name, version, handler_version));
            assert_eq!(output.code, 0, "{name} {version}: {output:?}");
            assert_eq!(cluster.json(&["plugin", "get", name])["version"], version);
            assert_eq!(
                cluster.loaded_versions(name),
                vec![Some(reported_version.to_owned()); 2]
            );
        }
    }

    // Neither a rockspec nor the handler has a fixed version.
    let handler = "return { PRIORITY = 812, VERSION = require('kong.meta').version }";
    cluster
        .install(&plugins::write(
            root,
            "unsaid",
            "unsaid",
            Some(handler),
            Some(SCHEMA),
        ))
        .ok();
}

/// In a shared tree, an upgrade replaces files in place, so the workers need a reload to load the
/// new ones.
#[test]
fn files_that_are_replaced_in_place_are_loaded() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();
    let install = |version| {
        let sources = write_repository(root, "forgotten", version, "'0.0.1'");
        let flags = ["--all-nodes", "--tree", tree.to_str().unwrap()];
        cluster
            .kctl(
                &[
                    &["plugin", "install", sources.to_str().unwrap()],
                    &flags[..],
                ]
                .concat(),
            )
            .ok();
    };

    install("1.0.1");
    let reloads_before = cluster.sighup_count(&node);
    install("1.0.2");
    assert!(cluster.sighup_count(&node) > reloads_before);
}
