//! Plugins that were installed by hand: kctl finds them, adopts them without a change, and then upgrades and removes
//! them like any other plugin.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::Cluster;
use kctl_tests::{plugins, until};
use serde_json::Value;

/// Installs a plugin by hand: files in a directory of the node's own, two lines in its kong.conf, prepare, reload.
fn by_hand(cluster: &Cluster, node: &Value, sources: &Path, name: &str) -> PathBuf {
    let lua = cluster
        .temp()
        .join(format!("hand-{}", node["id"].as_str().unwrap()));
    let place = lua.join("kong/plugins").join(name);
    fs::create_dir_all(&place).unwrap();
    for file in ["handler.lua", "schema.lua"] {
        fs::copy(
            sources.join("kong/plugins").join(name).join(file),
            place.join(file),
        )
        .unwrap();
    }
    let conf = node["conf"].as_str().unwrap();
    let text = fs::read_to_string(conf).unwrap();
    let path = format!(
        "lua_package_path = {}/?.lua;./?.lua;./?/init.lua;",
        lua.display()
    );
    fs::write(conf, format!("{text}\nplugins = bundled,{name}\n{path}\n")).unwrap();
    let kong = node["kong"].as_str().unwrap();
    let prefix = node["prefix"].as_str().unwrap();
    for args in [
        vec!["prepare", "-c", conf, "-p", prefix],
        vec!["reload", "-p", prefix],
    ] {
        let ended = Command::new(kong).args(&args).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    }
    until("the plugin of this node", || cluster.loaded(node, name));
    place
}

fn pair(cluster: &Cluster, name: &str, version: &str) -> Vec<PathBuf> {
    let sources = plugins::good(cluster.temp(), name, version);
    cluster
        .nodes()
        .iter()
        .map(|node| by_hand(cluster, node, &sources, name))
        .collect()
}

fn found(cluster: &Cluster, node: &str) -> Value {
    cluster.json(&["node", "get", node])["found"].clone()
}

#[test]
fn a_plugin_installed_by_hand_is_adopted_without_a_change() {
    let cluster = Cluster::start(1, 2);
    let places = pair(&cluster, "handmade", "1.0.0");
    let id = |n: usize| cluster.nodes()[n]["id"].as_str().unwrap().to_owned();
    let seen = until("both nodes to report it", || {
        let all = [found(&cluster, &id(0)), found(&cluster, &id(1))];
        all.iter()
            .all(|f| f[0]["name"] == "handmade" && f[0]["loaded"] == true)
            .then_some(all)
    });
    assert_eq!(seen[0][0]["version"], "1.0.0");
    assert_eq!(seen[0][0]["dir"], places[0].to_str().unwrap());
    assert_eq!(seen[0][0]["digest"], seen[1][0]["digest"]);

    // kctl does not manage it yet, so it rejects an install.
    let sources = cluster.temp().join("handmade-1.0.0");
    let refused = cluster.install(&sources);
    assert_ne!(refused.code, 0, "{refused:?}");
    assert!(refused.err.contains("PLUGIN_NOT_OURS"), "{refused:?}");

    let before: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| (cluster.footprint(n), cluster.hups(n)))
        .collect();
    let adopted = cluster.kctl(&["node", "adopt", &id(0), "handmade", "--yes"]);
    assert_eq!(adopted.code, 0, "{adopted:?}");
    let after: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| (cluster.footprint(n), cluster.hups(n)))
        .collect();
    assert_eq!(after, before);
    let plugin = cluster.json(&["plugin", "get", "handmade"]);
    assert_eq!(
        (&plugin["version"], &plugin["nodes_enabled"]),
        (&"1.0.0".into(), &2.into())
    );
    until("nothing to be left to adopt", || {
        found(&cluster, &id(0))
            .as_array()
            .unwrap()
            .is_empty()
            .then_some(())
    });
    let nothing = cluster.kctl(&["node", "adopt", &id(0)]);
    assert!(nothing.code != 0, "{nothing:?}");
    assert!(nothing.err.contains("NOTHING_TO_ADOPT"), "{nothing:?}");

    // From now on it is managed like any other plugin, but files that were installed by hand are never deleted.
    let next = plugins::good(cluster.temp(), "handmade", "2.0.0");
    let upgraded = cluster.kctl(&[
        "plugin",
        "install",
        next.to_str().unwrap(),
        "--all-nodes",
        "--method",
        "store",
    ]);
    assert_eq!(upgraded.code, 0, "{upgraded:?}");
    assert_eq!(
        cluster.loaded_on("handmade"),
        vec![Some("2.0.0".to_owned()); 2]
    );
    let removed = cluster.remove("handmade");
    assert_eq!(removed.code, 0, "{removed:?}");
    assert_eq!(cluster.loaded_on("handmade"), vec![None; 2]);
    assert!(places.iter().all(|p| p.join("handler.lua").is_file()));
}

#[test]
fn a_plugin_that_differs_between_nodes_is_replaced_not_adopted() {
    let cluster = Cluster::start(1, 2);
    let places = pair(&cluster, "handmade", "1.0.0");
    fs::write(places[1].join("more.lua"), "return {}\n").unwrap();
    let id = cluster.nodes()[0]["id"].as_str().unwrap().to_owned();
    let other = cluster.nodes()[1]["id"].as_str().unwrap().to_owned();
    until("both nodes to report it", || {
        let one = found(&cluster, &id);
        let two = found(&cluster, &other);
        // A report from between the edit of kong.conf and `kong prepare` has the name, but no digest.
        let has_files = |found: &Value| {
            found["name"] == "handmade"
                && found["digest"]
                    .as_str()
                    .is_some_and(|digest| !digest.is_empty())
        };
        (has_files(&one[0]) && has_files(&two[0]) && one[0]["digest"] != two[0]["digest"])
            .then_some(())
    });
    let refused = cluster.kctl(&["node", "adopt", &id, "--yes"]);
    assert!(refused.code != 0, "{refused:?}");
    assert!(refused.err.contains("ADOPT_DIFFERS"), "{refused:?}");

    let next = plugins::good(cluster.temp(), "handmade", "2.0.0");
    let next = next.to_str().unwrap();
    let refused = cluster.kctl(&["plugin", "install", next, "--all-nodes"]);
    assert!(refused.code != 0, "{refused:?}");
    assert!(refused.err.contains("--replace"), "{refused:?}");
    let replaced = cluster.kctl(&["plugin", "install", next, "--all-nodes", "--replace"]);
    assert_eq!(replaced.code, 0, "{replaced:?}");
    assert_eq!(
        cluster.loaded_on("handmade"),
        vec![Some("2.0.0".to_owned()); 2]
    );
    assert!(places.iter().all(|p| p.join("handler.lua").is_file()));
    let removed = cluster.remove("handmade");
    assert_eq!(removed.code, 0, "{removed:?}");
    assert_eq!(cluster.loaded_on("handmade"), vec![None; 2]);
}
