//! Before and during an upgrade of Kong: the linter names what would break, and the status warns of the next restart.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, skip, until};
use serde_json::{Value, json};

const OLD: &str = "require 'kong.tracing.propagation'";

/// A cluster of stand-ins for Kong 3.4; `None` if the tests run with a real Kong.
fn old_cluster(nodes: usize) -> Option<Cluster> {
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        skip("it needs the stand-in, which plays two versions of Kong");
        return None;
    }
    Some(Cluster::start_with(
        1,
        nodes,
        &["--no-restart", "--kong-version", "3.4.2"],
    ))
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Lists a plugin in the node's kong.conf, as a person would. Returns its handler.
fn install_by_hand(cluster: &Cluster, node: &Value, code: &str, more: &[(&str, &str)]) -> PathBuf {
    let root = plugins::with_code(
        &cluster.temp().join(text(node, "id")),
        "by-hand",
        "1.0.0",
        code,
    );
    let path = format!("{}/?.lua;;", root.display());
    reshape(
        node,
        &[
            &[("plugins", "bundled,by-hand"), ("lua_package_path", &path)],
            more,
        ]
        .concat(),
    );
    root.join("kong/plugins/by-hand/handler.lua")
}

/// Replaces Kong's executable with that of a version in a LuaRocks tree, as a package would.
fn put_on_disk(cluster: &Cluster, version: &str) {
    let tree = cluster.temp().join(format!("tree-{version}"));
    let manifest = format!(
        "dependencies = {{ kong = {{ ['{version}-0'] = {{ {{ name = 'lpeg' }} }} }} }}\n\
         repository = {{ kong = {{ ['{version}-0'] = R }}, lpeg = {{ ['1.1.0-2'] = R }}, added = {{ ['1-1'] = R }} }}"
    );
    write(
        &tree.join("lib/luarocks/rocks-5.1/manifest"),
        &manifest.replace('R', "{ { arch = 'installed' } }"),
    );

    let kong = tree.join(format!("kong-{version}"));
    let script = tree.join("script");
    let _exists = symlink(kctl_binary(), &kong);
    write(
        &script,
        &format!("#!/bin/sh\nexec {} \"$@\"\n", kong.display()),
    );
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(script, text(&cluster.nodes()[0], "kong")).unwrap();
}

/// Waits until exactly these nodes would not restart, and no test of a new Kong is open.
fn until_failing(cluster: &Cluster, expected: &[&str]) -> Value {
    until(&format!("a warning for {expected:?}"), || {
        let status = cluster.json(&["status"]);
        let with = |code: &str| -> Vec<&str> {
            let nodes = status["nodes"].as_array().unwrap().iter();
            let has = |node: &&Value| {
                node["conditions"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|c| c["code"] == code)
            };
            nodes.filter(has).map(|node| text(node, "id")).collect()
        };
        (with("RESTART_WOULD_FAIL") == expected && with("VERSION_SKEW").is_empty())
            .then(|| status.clone())
    })
}

#[test]
fn the_linter_names_what_the_next_kong_breaks_or_takes() {
    let Some(cluster) = old_cluster(1) else {
        return;
    };
    let lint = |more: &[&str]| cluster.kctl(&[&["plugin", "lint", "--installed"], more].concat());
    assert!(lint(&[]).ok().starts_with("✔ no plugins"));

    install_by_hand(&cluster, &cluster.nodes()[0], "", &[]);
    let fallback =
        format!("if not pcall(require, 'kong.observability.tracing.propagation') then {OLD} end");
    let later = |module: &str| format!("function Handler:log() require '{module}' end");
    let mut sources = Vec::new();
    for (name, code, extra) in [
        ("at-load", OLD, None),
        ("later", &later("kong.tracing.propagation"), None),
        (
            "guarded",
            "pcall(require, 'kong.tracing.propagation')",
            None,
        ),
        ("both", &fallback, None),
        ("redirect", "", None),
        (
            "brings",
            "require 'resty.ljsonschema'",
            Some(("resty/ljsonschema.lua", "return {}")),
        ),
        (
            "extra",
            "require 'acme.trace'",
            Some(("acme/trace.lua", OLD)),
        ),
        ("borrows", &later("acme.trace"), None),
    ] {
        let root = plugins::with_code(cluster.temp(), name, "1.0.0", code);
        extra
            .iter()
            .for_each(|(path, text)| write(&root.join(path), text));
        sources.push(root.display().to_string());
    }
    let sources: Vec<&str> = sources.iter().map(String::as_str).collect();
    cluster
        .kctl(&[&["plugin", "install", "--all-nodes"], &sources[..]].concat())
        .ok();

    let ran = lint(&["--kong", "3.9", "-o", "json"]);
    let reports: Vec<Value> = serde_json::from_str(&ran.out).unwrap();
    let line = |report: &Value| {
        let findings = report["findings"].as_array().unwrap().iter();
        let shown = findings.filter(|f| f["severity"] != "note" && f["rule"] != "PRIORITY_TAKEN");
        let rules: String = shown
            .map(|finding| format!(" {}", text(finding, "rule")))
            .collect();
        format!(
            "{} {}{rules}",
            text(report, "plugin"),
            text(report, "verdict")
        )
    };
    let expected = [
        "at-load refused MODULE_NOT_FOUND",
        "borrows refused MODULE_GONE",
        "both loads",
        "brings refused MODULE_TAKEN",
        "extra refused MODULE_NOT_FOUND",
        "guarded loads DEPENDENCY_OPTIONAL",
        "later refused MODULE_GONE",
        "redirect refused PLUGIN_BUNDLED",
        "by-hand unchecked PLUGIN_NOT_OURS",
    ];
    assert_eq!(reports.iter().map(line).collect::<Vec<_>>(), expected);
    assert_eq!((ran.code, &reports[0]["nodes"]), (1, &json!(["kong-1"])));

    let last = |more: &[&str]| lint(more).ok().lines().last().unwrap().to_owned();
    assert_eq!(
        last(&["--kong", "3.4"]),
        "? no errors for Kong 3.4, but kctl cannot tell for by-hand"
    );
    assert!(last(&["--name", "later", "--policy", "MODULE_GONE=warning"]).starts_with('✔'));
    assert!(last(&["--name", "both", "--kong", "3.99"]).starts_with('?'));
    lint(&["--name", "other"]).fails_with("PLUGIN_NOT_INSTALLED");
    lint(&["--group", "other"]).fails_with("GROUP_NOT_FOUND");
    assert_eq!(
        (
            lint(&["./source"]).code,
            cluster.kctl(&["plugin", "lint"]).code
        ),
        (64, 64)
    );
}

#[test]
fn the_status_warns_while_the_kong_on_the_disk_would_not_start() {
    let Some(cluster) = old_cluster(2) else {
        return;
    };
    let nodes = cluster.nodes();
    let handler = install_by_hand(&cluster, &nodes[0], OLD, &[]);
    install_by_hand(&cluster, &nodes[1], OLD, &[("admin_listen", "off")]);
    until("the agent to see the restarted Kong", || {
        let node = cluster.json(&["node", "get", "kong-2"]);
        (node["has_admin_api"] == false && node["found"][0]["loaded"] == true).then_some(())
    });
    assert_eq!(
        cluster.json(&["node", "get", "kong-1"]).get("kong_rocks"),
        None
    );
    let reloads = cluster.hups(&nodes[0]);

    put_on_disk(&cluster, "3.9.1");
    let status = until_failing(&cluster, &["kong-1", "kong-2"]);
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(
            (text(node, "kong_version"), node.get("kong_rocks")),
            ("3.4.2", None)
        );
    }
    let shown = cluster.kctl(&["status"]).ok();
    for words in [
        "kong-1, kong-2: Kong 3.9.1 has replaced the running 3.4.2",
        "kong.tracing.propagation",
        "--installed --kong 3.9.1",
        "✖ would not restart",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    let rocks = json!({ "kong": "3.9.1-0", "lpeg": "1.1.0-2" });
    until("the rocks", || {
        (cluster.json(&["node", "get", "kong-1"])["kong_rocks"] == rocks).then_some(())
    });

    write(
        &handler,
        &fs::read_to_string(&handler).unwrap().replace(OLD, ""),
    );
    until_failing(&cluster, &["kong-2"]);
    put_on_disk(&cluster, "3.4.2");
    until_failing(&cluster, &[]);
    assert_eq!(cluster.hups(&nodes[0]), reloads);
}
