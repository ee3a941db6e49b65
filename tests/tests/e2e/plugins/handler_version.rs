//! The handler's VERSION does not matter: a release has the version of its rockspec, and the agent verifies files and
//! workers.

use std::path::{Path, PathBuf};

use kctl_tests::cluster::Cluster;
use kctl_tests::plugins::{self, SCHEMA};

/// A repository with `version` in its rockspec. `lua` is the expression for the handler's VERSION.
fn repository(root: &Path, name: &str, version: &str, lua: &str) -> PathBuf {
    let handler = format!("-- {version}\nreturn {{ PRIORITY = 812, VERSION = {lua} }}\n");
    let base = plugins::write(
        root,
        &format!("{name}-{version}"),
        name,
        Some(&handler),
        Some(SCHEMA),
    );
    let module =
        |part: &str| format!("['kong.plugins.{name}.{part}'] = 'kong/plugins/{name}/{part}.lua'");
    let spec = format!(
        "package = '{name}' version = '{version}-1' source = {{ url = 'git://x' }}\nbuild = {{ modules = {{ {}, {} }} }}\n",
        module("handler"),
        module("schema")
    );
    std::fs::write(base.join(format!("{name}-{version}-1.rockspec")), spec).unwrap();
    base
}

#[test]
fn a_computed_or_unchanged_handler_version_does_not_fail_an_install() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let kong = cluster
        .nodes()
        .iter()
        .map(|_| Some("3.9.1".to_owned()))
        .collect::<Vec<_>>();
    for (name, lua, shown) in [
        ("of-kong", "require('kong.meta').version", &kong),
        ("forgotten", "'0.0.1'", &vec![Some("0.0.1".to_owned()); 2]),
    ] {
        for version in ["1.0.1", "1.0.2"] {
            let ran = cluster.install(&repository(&root, name, version, lua));
            assert_eq!(ran.code, 0, "{name} {version}: {ran:?}");
            assert_eq!(cluster.json(&["plugin", "get", name])["version"], version);
            assert_eq!(cluster.loaded_on(name), *shown);
        }
    }
    // Neither a rockspec nor the handler has a fixed version.
    let handler = "return { PRIORITY = 812, VERSION = require('kong.meta').version }";
    let ran = cluster.install(&plugins::write(
        &root,
        "unsaid",
        "unsaid",
        Some(handler),
        Some(SCHEMA),
    ));
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// In a shared tree, an upgrade replaces files in place, so the workers need a reload to load the new ones.
#[test]
fn files_that_are_replaced_in_place_are_loaded() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();
    let install = |version| {
        let sources = repository(&root, "forgotten", version, "'0.0.1'");
        let place = ["--all-nodes", "--tree", tree.to_str().unwrap()];
        let ran = cluster.kctl(
            &[
                &["plugin", "install", sources.to_str().unwrap()],
                &place[..],
            ]
            .concat(),
        );
        assert_eq!(ran.code, 0, "{ran:?}");
        cluster.hups(&node)
    };
    let first = install("1.0.1");
    assert!(install("1.0.2") > first);
}
