//! Before and during an upgrade of Kong: the linter names what would break, and the status warns of
//! the next restart.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::kong_nodes::{restart_with_settings, str_field};
use kctl_tests::{DevNode, exit_code, plugins, skip, until};
use serde_json::{Value, json};

/// Lua code that works on Kong 3.4, but not on 3.9, where the module has moved.
const REQUIRE_OLD_MODULE: &str = "require 'kong.tracing.propagation'";

/// A cluster of stand-ins (simulated Kongs) for 3.4; `None` if the tests run with a real Kong.
fn start_kong_3_4_cluster(nodes: usize) -> Option<Cluster> {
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

/// Lists a plugin in the node's kong.conf, as a person would. Returns the path of its handler.
fn install_by_hand(
    cluster: &Cluster,
    node: &DevNode,
    code: &str,
    extra_settings: &[(&str, &str)],
) -> PathBuf {
    let root = plugins::with_code(&cluster.temp().join(&node.id), "by-hand", "1.0.0", code);
    let path = format!("{}/?.lua;;", root.display());
    restart_with_settings(
        node,
        &[
            &[("plugins", "bundled,by-hand"), ("lua_package_path", &path)],
            extra_settings,
        ]
        .concat(),
    );
    root.join("kong/plugins/by-hand/handler.lua")
}

/// Replaces Kong's executable with that of a version in a LuaRocks tree, as a package would.
fn replace_kong_executable(cluster: &Cluster, version: &str) {
    let tree = cluster.temp().join(format!("tree-{version}"));
    // The tree has Kong, its dependency `lpeg`, and an unrelated rock. `R` marks one as installed.
    let manifest = format!(
        "dependencies = {{ kong = {{ ['{version}-0'] = {{ {{ name = 'lpeg' }} }} }} }}\n\
         repository = {{ kong = {{ ['{version}-0'] = R }}, lpeg = {{ ['1.1.0-2'] = R }}, \
         added = {{ ['1-1'] = R }} }}"
    );
    write(
        &tree.join("lib/luarocks/rocks-5.1/manifest"),
        &manifest.replace('R', "{ { arch = 'installed' } }"),
    );

    // The stand-in takes its version from the name of its executable.
    let kong = tree.join(format!("kong-{version}"));
    let script = tree.join("script");
    // The link exists already if this version was installed before.
    let _ = symlink(kctl_binary(), &kong);
    write(
        &script,
        &format!("#!/bin/sh\nexec {} \"$@\"\n", kong.display()),
    );
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(script, &cluster.nodes()[0].kong).unwrap();
}

/// The ids of the nodes that report the condition `code`.
fn nodes_with_condition<'a>(status: &'a Value, code: &str) -> Vec<&'a str> {
    let mut ids = Vec::new();
    for node in status["nodes"].as_array().unwrap() {
        let conditions = node["conditions"].as_array().unwrap();
        if conditions.iter().any(|condition| condition["code"] == code) {
            ids.push(str_field(node, "id"));
        }
    }
    ids
}

/// Waits until all agents have tested the Kong on their disk, and exactly these nodes would not
/// restart. Returns the status.
fn wait_for_restart_warnings(cluster: &Cluster, expected: &[&str]) -> Value {
    until(&format!("a warning for {expected:?}"), || {
        let status = cluster.json(&["status"]);
        let are_all_tested = nodes_with_condition(&status, "VERSION_SKEW").is_empty();
        let failing_nodes = nodes_with_condition(&status, "RESTART_WOULD_FAIL");
        (are_all_tested && failing_nodes == expected).then_some(status)
    })
}

/// `PLUGIN VERDICT RULE…` for one plugin's lint report. Leaves out notes, and the warning that the
/// test plugins share one priority.
fn summarize(report: &Value) -> String {
    let mut words = vec![str_field(report, "plugin"), str_field(report, "verdict")];
    for finding in report["findings"].as_array().unwrap() {
        if finding["severity"] != "note" && finding["rule"] != "PRIORITY_TAKEN" {
            words.push(str_field(finding, "rule"));
        }
    }
    words.join(" ")
}

#[test]
fn the_linter_names_installed_plugins_that_the_next_kong_breaks() {
    struct Case<'a> {
        name: &'a str,
        /// Lua code in the plugin's handler.
        code: &'a str,
        /// The path and text of a module that is packed with the plugin.
        own_module: Option<(&'a str, &'a str)>,
    }

    let Some(cluster) = start_kong_3_4_cluster(1) else {
        return;
    };
    let lint = |extra_args: &[&str]| {
        cluster.kctl(&[&["plugin", "lint", "--installed"], extra_args].concat())
    };
    assert!(lint(&[]).ok().starts_with("✔ no plugins"));

    // Install one plugin outside kctl, and with kctl one for each way to depend on the old Kong.
    install_by_hand(&cluster, &cluster.nodes()[0], "", &[]);
    let fallback = format!(
        "if not pcall(require, 'kong.observability.tracing.propagation') \
         then {REQUIRE_OLD_MODULE} end"
    );
    let require_in_log_phase =
        |module: &str| format!("function Handler:log() require '{module}' end");
    let mut sources = Vec::new();

    let cases = [
        Case {
            name: "at-load",
            code: REQUIRE_OLD_MODULE,
            own_module: None,
        },
        Case {
            name: "later",
            code: &require_in_log_phase("kong.tracing.propagation"),
            own_module: None,
        },
        Case {
            name: "guarded",
            code: "pcall(require, 'kong.tracing.propagation')",
            own_module: None,
        },
        Case {
            name: "both",
            code: &fallback,
            own_module: None,
        },
        // Kong 3.9 bundles a plugin of this name, and has the module that the next one brings.
        Case {
            name: "redirect",
            code: "",
            own_module: None,
        },
        Case {
            name: "brings",
            code: "require 'resty.ljsonschema'",
            own_module: Some(("resty/ljsonschema.lua", "return {}")),
        },
        Case {
            name: "extra",
            code: "require 'acme.trace'",
            own_module: Some(("acme/trace.lua", REQUIRE_OLD_MODULE)),
        },
        Case {
            name: "borrows",
            code: &require_in_log_phase("acme.trace"),
            own_module: None,
        },
    ];
    for Case {
        name,
        code,
        own_module,
    } in cases
    {
        let root = plugins::with_code(cluster.temp(), name, "1.0.0", code);
        if let Some((path, text)) = own_module {
            write(&root.join(path), text);
        }
        sources.push(root.display().to_string());
    }

    let sources: Vec<&str> = sources.iter().map(String::as_str).collect();
    cluster
        .kctl(&[&["plugin", "install", "--all-nodes"], &sources[..]].concat())
        .ok();

    // For Kong 3.9, only the plugins that can do without the old module still load.
    let output = lint(&["--kong", "3.9", "-o", "json"]);
    let reports: Vec<Value> = serde_json::from_str(&output.stdout).unwrap();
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
    assert_eq!(reports.iter().map(summarize).collect::<Vec<_>>(), expected);
    assert_eq!(output.code, exit_code::ERROR);
    assert_eq!(reports[0]["nodes"], json!(["kong-1"]));

    // The last line sums up: `✔` if all is well, and `?` if kctl cannot tell.
    let last_line = |extra_args: &[&str]| lint(extra_args).ok().lines().last().unwrap().to_owned();
    assert_eq!(
        last_line(&["--kong", "3.4"]),
        "? no errors for Kong 3.4, but kctl cannot tell for by-hand"
    );
    assert!(last_line(&["--name", "later", "--policy", "MODULE_GONE=warning"]).starts_with('✔'));
    assert!(last_line(&["--name", "both", "--kong", "3.99"]).starts_with('?'));
    lint(&["--name", "other"]).fails_with("PLUGIN_NOT_INSTALLED");
    lint(&["--group", "other"]).fails_with("GROUP_NOT_FOUND");
    assert_eq!(lint(&["./source"]).code, exit_code::USAGE);
    assert_eq!(cluster.kctl(&["plugin", "lint"]).code, exit_code::USAGE);
}

#[test]
fn the_status_warns_while_the_kong_on_the_disk_would_not_start() {
    let Some(cluster) = start_kong_3_4_cluster(2) else {
        return;
    };
    let nodes = cluster.nodes();
    let handler = install_by_hand(&cluster, &nodes[0], REQUIRE_OLD_MODULE, &[]);
    install_by_hand(
        &cluster,
        &nodes[1],
        REQUIRE_OLD_MODULE,
        &[("admin_listen", "off")],
    );
    until("the agent to see the restarted Kong", || {
        let node = cluster.json(&["node", "get", "kong-2"]);
        (node["has_admin_api"] == false && node["found"][0]["loaded"] == true).then_some(())
    });
    assert_eq!(
        cluster.json(&["node", "get", "kong-1"]).get("kong_rocks"),
        None
    );
    let reloads = cluster.sighup_count(&nodes[0]);

    // The new Kong is on the disk, while the old one still runs.
    replace_kong_executable(&cluster, "3.9.1");
    let status = wait_for_restart_warnings(&cluster, &["kong-1", "kong-2"]);
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(str_field(node, "kong_version"), "3.4.2");
        assert_eq!(node.get("kong_rocks"), None);
    }

    let status_text = cluster.kctl(&["status"]).ok();
    for expected_text in [
        "kong-1, kong-2: Kong 3.9.1 has replaced the running 3.4.2",
        "kong.tracing.propagation",
        "--installed --kong 3.9.1",
        "would not start",
    ] {
        assert!(
            status_text.contains(expected_text),
            "{expected_text}: {status_text}"
        );
    }

    // The node reports Kong's own rocks, without the unrelated one.
    let rocks = json!({ "kong": "3.9.1-0", "lpeg": "1.1.0-2" });
    until("the rocks", || {
        (cluster.json(&["node", "get", "kong-1"])["kong_rocks"] == rocks).then_some(())
    });

    // Fixing the plugin ends the warning, and so does a return to the old Kong. Nothing reloads.
    write(
        &handler,
        &fs::read_to_string(&handler)
            .unwrap()
            .replace(REQUIRE_OLD_MODULE, ""),
    );
    wait_for_restart_warnings(&cluster, &["kong-2"]);
    replace_kong_executable(&cluster, "3.4.2");
    wait_for_restart_warnings(&cluster, &[]);
    assert_eq!(cluster.sighup_count(&nodes[0]), reloads);
}
