//! The install methods, which decide how a release gets onto a node:
//!
//! - `store`: the agent unpacks it into its own directory.
//! - `luarocks`: LuaRocks installs it, into a private tree or a shared one (`--tree`).
//! - `path`: the files are there already, and the agent only verifies them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::reload_by_hand;
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::{DevNode, exit_code, plugins, until};

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn all_output(output: &KctlOutput) -> String {
    format!("{}{}", output.stdout, output.stderr)
}

fn luarocks(tree: &Path, args: &[&str]) -> String {
    let mut command = Command::new("luarocks");
    command
        .args(["--lua-version=5.1", "--tree"])
        .arg(tree)
        .args(args);
    let output = command
        .output()
        .expect("luarocks is installed (tests/run does it)");
    String::from_utf8_lossy_owned(output.stdout)
}

/// The directory from which a node's Kong loads the plugin.
fn loaded_from(node: &DevNode, plugin: &str) -> PathBuf {
    let conf = fs::read_to_string(&node.conf).unwrap();
    let line = conf
        .lines()
        .rev()
        .find(|l| l.starts_with("lua_package_path"))
        .unwrap();
    let (_, lua_path) = line.split_once('=').unwrap();
    let first_entry = lua_path.trim().split(';').next().unwrap();
    let handler_file = first_entry.replace('?', &format!("kong/plugins/{plugin}/handler"));
    fs::canonicalize(handler_file)
        .unwrap()
        .parent()
        .unwrap()
        .to_path_buf()
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let destination = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &destination);
        } else {
            fs::copy(entry.path(), destination).unwrap();
        }
    }
}

#[test]
fn all_methods_work_on_the_same_nodes_and_clean_up() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let tree = root.join("tree");
    let by_hand = root.join("by-hand");
    copy_dir(&plugins::working(root, "manual", "1.0.0"), &by_hand);

    // One plugin for each method, with its flags.
    let methods: [(&str, Vec<&str>); 4] = [
        ("native", vec![]),
        ("rocky", vec!["--method", "luarocks"]),
        ("shared", vec!["--tree", path_str(&tree), "--make"]),
        (
            "manual",
            vec!["--method", "path", "--path", path_str(&by_hand)],
        ),
    ];

    for (name, method) in &methods {
        let output = cluster.install_with(&plugins::working(root, name, "1.0.0"), method);
        assert_eq!(output.code, 0, "{name}: {output:?}");
        assert_loaded(&cluster, name, "1.0.0");
    }

    assert_methods_are_shown(&cluster, &tree, &by_hand);
    assert_plugins_load_from_their_places(&cluster, &tree, &by_hand);

    // An upgrade without flags keeps the method, and replaces the rock in the shared tree.
    for name in ["rocky", "shared"] {
        cluster.install(&plugins::working(root, name, "1.1.0")).ok();
        assert_loaded(&cluster, name, "1.1.0");
        assert_eq!(cluster.json(&["plugin", "get", name])["method"], "luarocks");
    }
    let rock_list = luarocks(&tree, &["list", "--porcelain"]);
    assert_contains(&rock_list, "\t1.1.0-1");
    assert!(!rock_list.contains("\t1.0.0-1"), "{rock_list}");

    // The same release can move to another method, which deletes the files of the former one.
    let rocky = plugins::working(root, "rocky", "1.1.0");
    cluster.install_with(&rocky, &["--method", "store"]).ok();
    wait_until_private_tree_is_gone(&cluster, "rocky");
    let repeated = cluster.install_with(&rocky, &["--method", "store"]);
    assert_contains(&repeated.stdout, "nothing to do");

    // A removal deletes the files that kctl placed, and no others.
    for (name, _) in &methods {
        let output = cluster.remove(name);
        assert_eq!(output.code, 0, "{name}: {output:?}");
        assert_eq!(cluster.loaded_versions(name), vec![None; 2], "{name}");
        for node in &cluster.nodes() {
            assert!(cluster.plugin_files(node, name).is_empty(), "{name}");
        }
    }
    assert_eq!(luarocks(&tree, &["list", "--porcelain"]), "");
    assert!(!tree.join("share/lua/5.1/kong").exists());
    assert!(
        by_hand.join("kong/plugins/manual/handler.lua").exists(),
        "files that were installed by hand must stay"
    );
    assert_contains(&read_last_purge_summary(&cluster), "left in place");
}

/// What the newest operation, a removal, says about the step that deletes files.
fn read_last_purge_summary(cluster: &Cluster) -> String {
    let removal = cluster.newest_operation();
    let steps = removal["steps"].as_array().unwrap();
    let purge = steps.iter().find(|step| step["name"] == "purge").unwrap();
    purge["summary"].as_str().unwrap().to_owned()
}

/// An agent deletes a plugin's private LuaRocks tree only after its last workers have ended.
fn wait_until_private_tree_is_gone(cluster: &Cluster, plugin: &str) {
    for node in cluster.nodes() {
        let tree = Path::new(&node.lua_dir).join("luarocks").join(plugin);
        until("the private tree to be deleted", || {
            (!tree.exists()).then_some(())
        });
    }
}

/// Every node's Kong has loaded this version.
#[track_caller]
fn assert_loaded(cluster: &Cluster, plugin: &str, version: &str) {
    let expected = vec![Some(version.to_owned()); cluster.nodes().len()];
    assert_eq!(cluster.loaded_versions(plugin), expected, "{plugin}");
}

/// kctl shows each plugin's method, and as its `place` the directory from its flag, if any.
fn assert_methods_are_shown(cluster: &Cluster, tree: &Path, by_hand: &Path) {
    for (name, method, place) in [
        ("native", "store", ""),
        ("rocky", "luarocks", ""),
        ("shared", "luarocks", path_str(tree)),
        ("manual", "path", path_str(by_hand)),
    ] {
        let details = cluster.json(&["plugin", "get", name]);
        assert_eq!(details["method"].as_str(), Some(method), "{name}");
        assert_eq!(details["place"].as_str(), Some(place), "{name}");

        for node in cluster.nodes() {
            let details = cluster.json(&["node", "get", &node.id]);
            let plugin = details["plugins"]
                .as_array()
                .unwrap()
                .iter()
                .find(|p| p["name"] == name)
                .unwrap();
            assert_eq!(plugin["method"].as_str(), Some(method), "{name}");
            assert_eq!(plugin["place"].as_str(), Some(place), "{name}");
        }
    }
}

/// Kong loads each plugin from the place of its method.
fn assert_plugins_load_from_their_places(cluster: &Cluster, tree: &Path, by_hand: &Path) {
    let canonical = |path: &Path| fs::canonicalize(path).unwrap();
    for node in cluster.nodes() {
        let agent_dir = canonical(Path::new(&node.lua_dir));
        assert!(loaded_from(&node, "native").starts_with(agent_dir.join("store")));
        let rocky = loaded_from(&node, "rocky");
        assert!(rocky.starts_with(agent_dir.join("luarocks")));
        assert!(rocky.ends_with("share/lua/5.1/kong/plugins/rocky"));
        assert!(loaded_from(&node, "shared").starts_with(canonical(tree)));
        assert!(loaded_from(&node, "manual").starts_with(canonical(by_hand)));
    }
    assert!(luarocks(tree, &["list", "--porcelain"]).contains("kong-plugin-shared\t1.0.0-1"));
}

#[test]
fn conflicting_files_and_invalid_methods_change_nothing() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let plugin = plugins::working(root, "fresh", "1.0.0");
    let tree = root.join("tree");

    // The tree has files of this plugin that no rock owns, and `other` has a different release.
    let unowned_dir = tree.join("share/lua/5.1/kong/plugins/fresh");
    fs::create_dir_all(&unowned_dir).unwrap();
    fs::write(unowned_dir.join("handler.lua"), "return {}").unwrap();
    let other = root.join("other");
    copy_dir(&plugins::working(root, "fresh", "2.0.0"), &other);
    let node = cluster.nodes()[0].clone();
    let before = cluster.footprint(&node);

    for (method, code, exit_status) in [
        (
            vec!["--tree", path_str(&tree)],
            "MODULE_OWNED_BY",
            exit_code::OPERATION_FAILED,
        ),
        (
            vec!["--method", "path", "--path", path_str(&other)],
            "PATH_DIFFERS",
            exit_code::OPERATION_FAILED,
        ),
        (
            vec!["--method", "path"],
            "PATH_NOT_FOUND",
            exit_code::OPERATION_FAILED,
        ),
        (
            vec!["--method", "luarocks", "--tree", "relative"],
            "METHOD_INVALID",
            exit_code::USAGE,
        ),
        (
            vec!["--method", "store", "--tree", path_str(&tree)],
            "METHOD_INVALID",
            exit_code::USAGE,
        ),
        (
            vec!["--path", path_str(&other), "--nginx", "nginx_http_etag=off"],
            "METHOD_INVALID",
            exit_code::USAGE,
        ),
        (
            vec!["--method", "path", "--make"],
            "METHOD_INVALID",
            exit_code::USAGE,
        ),
    ] {
        let output = cluster.install_with(&plugin, &method);
        assert_eq!(output.code, exit_status, "{method:?}: {output:?}");
        assert!(all_output(&output).contains(code), "{method:?}: {output:?}");
        assert_eq!(cluster.footprint(&node), before, "{method:?}");
        assert!(
            cluster.plugin_files(&node, "fresh").is_empty(),
            "{method:?}"
        );
    }
    assert_eq!(
        fs::read_to_string(unowned_dir.join("handler.lua")).unwrap(),
        "return {}"
    );
    assert_eq!(fs::read_dir(&unowned_dir).unwrap().count(), 1);
}

/// Kubernetes mounts a ConfigMap as links to files, and replaces all files at once.
#[test]
fn a_mounted_config_map_is_used_in_place() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let mount = root.join("mount/kong/plugins/mounted");

    // As in Kubernetes, each file links to `..data/FILE`, and `..data` to the current version.
    let publish = |version: &str| {
        let sources = plugins::working(root, "mounted", version);
        copy_dir(
            &sources.join("kong/plugins/mounted"),
            &mount.join(format!("..{version}")),
        );
        let _ = fs::remove_file(mount.join("..data"));
        symlink(format!("..{version}"), mount.join("..data")).unwrap();
        sources
    };
    let first = publish("1.0.0");

    for file in ["handler.lua", "schema.lua"] {
        symlink(format!("..data/{file}"), mount.join(file)).unwrap();
    }
    let place = root.join("mount");
    let method = ["--method", "path", "--path", path_str(&place)];

    // The sources can also be a mounted ConfigMap.
    for sources in [&first, &mount] {
        cluster.install_with(sources, &method).ok();
        assert_loaded(&cluster, "mounted", "1.0.0");
    }
    cluster.install_with(&publish("1.1.0"), &method).ok();
    assert_loaded(&cluster, "mounted", "1.1.0");
}

#[test]
fn a_failed_upgrade_restores_the_former_release_in_a_shared_tree() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let tree = root.join("tree");
    let handler = tree.join("share/lua/5.1/kong/plugins/late/handler.lua");
    cluster
        .install_with(
            &plugins::working(root, "late", "1.0.0"),
            &["--tree", path_str(&tree)],
        )
        .ok();
    let before = fs::read_to_string(&handler).unwrap();
    let output = cluster.install(&plugins::broken_init_worker(root, "late", "2.0.0"));
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        all_output(&output).contains("init_worker went wrong"),
        "{output:?}"
    );
    assert_eq!(fs::read_to_string(&handler).unwrap(), before);
    assert_loaded(&cluster, "late", "1.0.0");

    let rock_list = luarocks(&tree, &["list", "--porcelain"]);
    assert!(rock_list.contains("\t1.0.0-1"), "{rock_list}");
    assert!(!rock_list.contains("\t2.0.0-1"), "{rock_list}");
    cluster.remove("late").ok();
    assert!(!handler.exists());
}

#[test]
fn a_restarted_agent_finishes_an_interrupted_luarocks_run() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let tree = root.join("tree");
    let dir = tree.join("share/lua/5.1/kong/plugins/tough");
    let run_and_kill_agent = |args: &[&str], should_kill: &dyn Fn() -> bool| {
        let output = cluster.kctl(&[args, &["--all-nodes", "--yes", "--detach"]].concat());
        assert_eq!(output.code, 0, "{output:?}");
        until("the moment for the kill", || should_kill().then_some(()));
        kill(&cluster.nodes()[0].agent_pid);
        let operation = cluster.wait_until_ended(output.stdout.trim());
        assert_eq!(operation["phase"], "Succeeded", "{args:?}: {operation:#}");
    };
    // The agent writes this file to claim the plugin's place in the tree.
    let claim = tree.join("lib/luarocks/kctl/tough.json");
    let first = plugins::working(root, "tough", "1.0.0");

    // Kill the agent right after it claimed the tree, before or while LuaRocks writes.
    run_and_kill_agent(
        &[
            "plugin",
            "install",
            path_str(&first),
            "--tree",
            path_str(&tree),
        ],
        &|| claim.exists(),
    );
    assert_loaded(&cluster, "tough", "1.0.0");

    let second = plugins::working(root, "tough", "2.0.0");
    let is_claimed = |version: &str| fs::read_to_string(&claim).is_ok_and(|c| c.contains(version));
    run_and_kill_agent(&["plugin", "install", path_str(&second)], &|| {
        is_claimed("2.0.0")
    });
    assert_loaded(&cluster, "tough", "2.0.0");
    assert_contains(
        &fs::read_to_string(dir.join("handler.lua")).unwrap(),
        "2.0.0",
    );

    // Kill it during the removal too, once the plugin has left kong.conf.
    run_and_kill_agent(&["plugin", "remove", "tough"], &|| {
        !cluster
            .plugins_directive(&cluster.nodes()[0])
            .contains("tough")
    });
    assert!(!dir.exists());
    assert!(!claim.exists());
    assert_eq!(luarocks(&tree, &["list", "--porcelain"]), "");
}

#[test]
fn files_stay_while_another_plugin_requires_them() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();

    // Put the tree into the node's Lua path, where /usr/local always is.
    let conf = fs::read_to_string(&node.conf).unwrap();
    fs::write(
        &node.conf,
        format!(
            "{conf}\nlua_package_path = {}/share/lua/5.1/?.lua;;\n",
            tree.display()
        ),
    )
    .unwrap();

    reload_by_hand(&node);

    // `beta` requires a module of `alpha`.
    cluster
        .install_with(
            &plugins::working(root, "alpha", "1.0.0"),
            &["--tree", path_str(&tree)],
        )
        .ok();
    let beta = plugins::working(root, "beta", "1.0.0");
    let handler = beta.join("kong/plugins/beta/handler.lua");
    let source = fs::read_to_string(&handler).unwrap();
    fs::write(
        &handler,
        format!("local alpha = require \"kong.plugins.alpha.schema\"\n{source}"),
    )
    .unwrap();
    cluster.install(&beta).ok();

    // The removal of `alpha` keeps its files until `beta` is gone.
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "alpha",
        "--all-nodes",
        "--yes",
        "--detach",
        "--accept=rehearsal",
    ]);
    assert_eq!(output.code, 0, "{output:?}");

    let id = output.stdout.trim().to_owned();
    until("the removal to report why it waits", || {
        let operation = cluster.operation(&id);
        (operation["waiting_on"][0]["reason"] == "STILL_REQUIRED").then_some(())
    });
    assert!(
        tree.join("share/lua/5.1/kong/plugins/alpha/schema.lua")
            .exists()
    );
    cluster.remove("beta").ok();
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    assert!(!tree.join("share/lua/5.1/kong").exists());
}

/// A directory with one module, `resty.foo`, and its rockspec.
fn write_dependency(root: &Path, dir: &str, content: &str) -> PathBuf {
    let dir = root.join(dir);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("foo.lua"), content).unwrap();
    let spec = "package = \"lua-resty-foo\"\nversion = \"1.0-1\"\nsource = { url = \"file://x\" }\n\
                build = { type = \"builtin\", modules = { [\"resty.foo\"] = \"foo.lua\" } }\n";
    fs::write(dir.join("lua-resty-foo-1.0-1.rockspec"), spec).unwrap();
    dir
}

/// A working plugin whose handler requires that module.
fn write_dependent_plugin(root: &Path, name: &str, version: &str) -> PathBuf {
    let plugin = plugins::working(root, name, version);
    let handler = plugin.join("kong/plugins").join(name).join("handler.lua");
    let source = fs::read_to_string(&handler).unwrap();
    fs::write(
        &handler,
        format!("local foo = require \"resty.foo\"\n{source}"),
    )
    .unwrap();
    plugin
}

#[test]
fn dependencies_are_installed_and_removed_with_their_plugin() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();
    let module_v1 = write_dependency(root, "one", "return 1");
    let module_v2 = write_dependency(root, "two", "return 2");

    // Without the module Kong cannot load the plugin.
    let output = cluster.install(&write_dependent_plugin(root, "alpha", "1.0.0"));
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(all_output(&output).contains("resty.foo"), "{output:?}");

    for (name, method) in [
        ("alpha", vec![]),
        ("beta", vec!["--method", "luarocks"]),
        ("gamma", vec!["--tree", path_str(&tree)]),
    ] {
        let plugin = write_dependent_plugin(root, name, "1.0.0");
        let output =
            cluster.install_with(&plugin, &[&[path_str(&module_v1)], &method[..]].concat());
        assert_eq!(output.code, 0, "{name}: {output:?}");
        assert_loaded(&cluster, name, "1.0.0");
        assert_eq!(
            cluster.json(&["plugin", "get", name])["modules"][0]["path"],
            "resty/foo.lua"
        );
    }
    assert_eq!(
        fs::read_to_string(tree.join("share/lua/5.1/resty/foo.lua")).unwrap(),
        "return 1"
    );

    // The same module with other content would also change the other plugins, so it is rejected.
    let before = cluster.footprint(&node);
    let output = cluster.install_with(
        &write_dependent_plugin(root, "delta", "1.0.0"),
        &[path_str(&module_v2)],
    );
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(
        all_output(&output).contains("MODULE_CONFLICT"),
        "{output:?}"
    );
    assert_eq!(cluster.footprint(&node), before);

    for name in ["alpha", "beta"] {
        assert_eq!(cluster.remove(name).code, 0, "{name}");
    }

    // Now only one plugin has the module, so it can bring another version of it.
    cluster
        .install_with(
            &write_dependent_plugin(root, "gamma", "2.0.0"),
            &[path_str(&module_v2)],
        )
        .ok();
    assert_eq!(
        fs::read_to_string(tree.join("share/lua/5.1/resty/foo.lua")).unwrap(),
        "return 2"
    );

    cluster.remove("gamma").ok();
    assert!(!tree.join("share/lua/5.1/resty").exists());
    assert!(!tree.join("share/lua/5.1/kong").exists());
    let leftover_count = fs::read_dir(Path::new(&node.lua_dir).join("store"))
        .unwrap()
        .count();
    assert_eq!(leftover_count, 0);
}
