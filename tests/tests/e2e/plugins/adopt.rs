//! Plugins that were installed by hand: kctl finds them, adopts them without a change, and then
//! upgrades and removes them like any other plugin.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::reload_by_hand;
use kctl_tests::output::assert_contains;
use kctl_tests::{DevNode, plugins, until};
use serde_json::Value;

/// Installs a plugin by hand: files in a directory of the node's own, two lines in its kong.conf,
/// prepare, reload. Returns the plugin's directory.
fn install_by_hand(cluster: &Cluster, node: &DevNode, sources: &Path, name: &str) -> PathBuf {
    let lua_root = cluster.temp().join(format!("hand-{}", node.id));
    let plugin_dir = lua_root.join("kong/plugins").join(name);
    fs::create_dir_all(&plugin_dir).unwrap();
    for file in ["handler.lua", "schema.lua"] {
        fs::copy(
            sources.join("kong/plugins").join(name).join(file),
            plugin_dir.join(file),
        )
        .unwrap();
    }

    let conf = &node.conf;
    let text = fs::read_to_string(conf).unwrap();
    let path = format!(
        "lua_package_path = {}/?.lua;./?.lua;./?/init.lua;",
        lua_root.display()
    );
    fs::write(conf, format!("{text}\nplugins = bundled,{name}\n{path}\n")).unwrap();

    reload_by_hand(node);
    until("the plugin of this node", || {
        cluster.loaded_version(node, name)
    });
    plugin_dir
}

/// Installs a plugin by hand on every node, and returns its directory on each.
fn install_by_hand_everywhere(cluster: &Cluster, name: &str, version: &str) -> Vec<PathBuf> {
    let sources = plugins::working(cluster.temp(), name, version);
    cluster
        .nodes()
        .iter()
        .map(|node| install_by_hand(cluster, node, &sources, name))
        .collect()
}

/// The plugins that the node has, but that kctl does not manage.
fn unmanaged_plugins(cluster: &Cluster, node: &str) -> Value {
    cluster.json(&["node", "get", node])["found"].clone()
}

#[test]
fn a_plugin_installed_by_hand_is_adopted_without_a_change() {
    let cluster = Cluster::start(1, 2);
    let plugin_dirs = install_by_hand_everywhere(&cluster, "handmade", "1.0.0");
    let reports = until("both nodes to report it", || {
        let reports = ["kong-1", "kong-2"].map(|id| unmanaged_plugins(&cluster, id)[0].clone());
        reports
            .iter()
            .all(|plugin| plugin["name"] == "handmade" && plugin["loaded"] == true)
            .then_some(reports)
    });
    assert_eq!(reports[0]["version"], "1.0.0");
    assert_eq!(reports[0]["dir"], plugin_dirs[0].to_str().unwrap());
    assert_eq!(reports[0]["digest"], reports[1]["digest"]);

    // kctl does not manage it yet, so it rejects an install.
    let sources = cluster.temp().join("handmade-1.0.0");
    cluster.install(&sources).fails_with("PLUGIN_NOT_OURS");

    // The adoption changes no file and reloads no node.
    let before: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| (cluster.footprint(n), cluster.sighup_count(n)))
        .collect();
    cluster
        .kctl(&["node", "adopt", "kong-1", "handmade", "--yes"])
        .ok();
    let after: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| (cluster.footprint(n), cluster.sighup_count(n)))
        .collect();
    assert_eq!(after, before);

    let plugin = cluster.json(&["plugin", "get", "handmade"]);
    assert_eq!(plugin["version"], "1.0.0");
    assert_eq!(plugin["nodes_enabled"], 2);
    until("nothing to be left to adopt", || {
        unmanaged_plugins(&cluster, "kong-1")
            .as_array()
            .unwrap()
            .is_empty()
            .then_some(())
    });
    cluster
        .kctl(&["node", "adopt", "kong-1"])
        .fails_with("NOTHING_TO_ADOPT");

    // From now on it is managed like any other plugin, but files that were installed by hand are
    // never deleted.
    let upgrade = plugins::working(cluster.temp(), "handmade", "2.0.0");
    cluster.install_with(&upgrade, &["--method", "store"]).ok();
    assert_eq!(
        cluster.loaded_versions("handmade"),
        vec![Some("2.0.0".to_owned()); 2]
    );

    cluster.remove("handmade").ok();
    assert_eq!(cluster.loaded_versions("handmade"), vec![None; 2]);
    assert!(plugin_dirs.iter().all(|p| p.join("handler.lua").is_file()));
}

#[test]
fn a_plugin_that_differs_between_nodes_is_replaced_not_adopted() {
    let cluster = Cluster::start(1, 2);
    let plugin_dirs = install_by_hand_everywhere(&cluster, "handmade", "1.0.0");
    fs::write(plugin_dirs[1].join("more.lua"), "return {}\n").unwrap();
    let id = cluster.nodes()[0].id.clone();
    let other_id = cluster.nodes()[1].id.clone();
    until("both nodes to report it", || {
        let first_report = unmanaged_plugins(&cluster, &id);
        let second_report = unmanaged_plugins(&cluster, &other_id);

        // A report from between the edit of kong.conf and `kong prepare` has the name, but no
        // digest.
        let has_files = |plugin: &Value| {
            plugin["name"] == "handmade"
                && plugin["digest"]
                    .as_str()
                    .is_some_and(|digest| !digest.is_empty())
        };
        (has_files(&first_report[0])
            && has_files(&second_report[0])
            && first_report[0]["digest"] != second_report[0]["digest"])
            .then_some(())
    });
    cluster
        .kctl(&["node", "adopt", &id, "--yes"])
        .fails_with("ADOPT_DIFFERS");

    let upgrade = plugins::working(cluster.temp(), "handmade", "2.0.0");
    let upgrade = upgrade.to_str().unwrap();
    cluster
        .kctl(&["plugin", "install", upgrade, "--all-nodes"])
        .fails_with("--replace");
    cluster
        .kctl(&["plugin", "install", upgrade, "--all-nodes", "--replace"])
        .ok();
    assert_eq!(
        cluster.loaded_versions("handmade"),
        vec![Some("2.0.0".to_owned()); 2]
    );
    assert!(plugin_dirs.iter().all(|p| p.join("handler.lua").is_file()));
    cluster.remove("handmade").ok();
    assert_eq!(cluster.loaded_versions("handmade"), vec![None; 2]);
}

#[test]
fn a_plugin_on_luas_default_path_is_adopted_and_a_skipped_one_is_named() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let working_dir = plugins::working(cluster.temp(), "handmade", "1.0.0");
    let other_root = plugins::working(cluster.temp(), "odd", "1.0.0");
    symlink("/nowhere", other_root.join("kong/plugins/odd/link.lua")).unwrap();

    // Of Lua's default path, only `./?.lua` leads to a directory that a test may write.
    let text = fs::read_to_string(&node.conf).unwrap();
    let lua_path = format!("lua_package_path = {}/?.lua", other_root.display());
    let plugins = "plugins = bundled,handmade,odd";
    fs::write(&node.conf, format!("{text}\n{plugins}\n{lua_path}\n")).unwrap();
    let mut restart = Command::new(&node.kong);
    restart.args(["restart", "-c", &node.conf, "-p", &node.prefix]);
    let restarted = restart.current_dir(working_dir).output().unwrap();
    assert!(restarted.status.success(), "{restarted:?}");
    until("the agent to find the files", || {
        let found = &unmanaged_plugins(&cluster, "kong-1")[0];
        (found["loaded"] == true && found["dir"] != "").then_some(())
    });

    let reloads = cluster.sighup_count(&node);
    let output = cluster.kctl(&["node", "adopt", "kong-1", "--yes"]);
    assert_contains(&output.stderr, "cannot read or pack the files of odd");
    assert_contains(&output.ok(), "Adopted handmade 1.0.0");
    assert_eq!(cluster.sighup_count(&node), reloads);
}
