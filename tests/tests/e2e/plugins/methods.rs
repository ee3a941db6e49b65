//! Install methods: each places and removes files in its own way, on the same nodes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::plugins;
use kctl_tests::process::kill;
use kctl_tests::until;
use serde_json::Value;

fn install(cluster: &Cluster, path: &Path, method: &[&str]) -> KctlOutput {
    cluster.kctl(
        &[
            &["plugin", "install", path.to_str().unwrap(), "--all-nodes"],
            method,
        ]
        .concat(),
    )
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn words(ran: &KctlOutput) -> String {
    format!("{}{}", ran.out, ran.err)
}

fn luarocks(tree: &Path, args: &[&str]) -> String {
    let mut command = Command::new("luarocks");
    command
        .args(["--lua-version=5.1", "--tree"])
        .arg(tree)
        .args(args);
    let ran = command
        .output()
        .expect("luarocks is installed (tests/run does it)");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

/// The directory from which a node's Kong loads the plugin.
fn loaded_from(cluster: &Cluster, node: &Value, plugin: &str) -> PathBuf {
    let conf = fs::read_to_string(node["conf"].as_str().unwrap()).unwrap();
    let line = conf
        .lines()
        .rev()
        .find(|l| l.starts_with("lua_package_path"))
        .unwrap();
    let entry = line
        .split_once('=')
        .unwrap()
        .1
        .trim()
        .split(';')
        .next()
        .unwrap();
    let found = entry.replace('?', &format!("kong/plugins/{plugin}/handler"));
    let _alive = cluster;
    fs::canonicalize(found)
        .unwrap()
        .parent()
        .unwrap()
        .to_path_buf()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

#[test]
fn all_methods_work_on_the_same_nodes_and_clean_up() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let by_hand = root.join("by-hand");
    copy(&plugins::good(&root, "manual", "1.0.0"), &by_hand);
    let methods: [(&str, Vec<&str>); 4] = [
        ("native", vec![]),
        ("rocky", vec!["--method", "luarocks"]),
        ("shared", vec!["--tree", text(&tree), "--make"]),
        ("manual", vec!["--method", "path", "--path", text(&by_hand)]),
    ];
    for (name, method) in &methods {
        let ran = install(&cluster, &plugins::good(&root, name, "1.0.0"), method);
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        assert_eq!(
            cluster.loaded_on(name),
            vec![Some("1.0.0".to_owned()); 2],
            "{name}"
        );
    }
    // kctl remembers the method and shows it.
    for (name, method, place) in [
        ("native", "store", ""),
        ("rocky", "luarocks", ""),
        ("shared", "luarocks", text(&tree)),
        ("manual", "path", text(&by_hand)),
    ] {
        let view = cluster.json(&["plugin", "get", name]);
        assert_eq!(
            (view["method"].as_str(), view["place"].as_str()),
            (Some(method), Some(place)),
            "{name}"
        );
        for node in cluster.nodes() {
            let view = cluster.json(&["node", "get", node["id"].as_str().unwrap()]);
            let plugin = view["plugins"]
                .as_array()
                .unwrap()
                .iter()
                .find(|p| p["name"] == name)
                .unwrap();
            assert_eq!(
                (plugin["method"].as_str(), plugin["place"].as_str()),
                (Some(method), Some(place)),
                "{name}"
            );
        }
    }
    let canonical = |path: &Path| fs::canonicalize(path).unwrap();
    for node in cluster.nodes() {
        let own = canonical(Path::new(node["lua_dir"].as_str().unwrap()));
        assert!(loaded_from(&cluster, &node, "native").starts_with(own.join("store")));
        let rocky = loaded_from(&cluster, &node, "rocky");
        assert!(rocky.starts_with(own.join("luarocks")));
        assert!(rocky.ends_with("share/lua/5.1/kong/plugins/rocky"));
        assert!(loaded_from(&cluster, &node, "shared").starts_with(canonical(&tree)));
        assert!(loaded_from(&cluster, &node, "manual").starts_with(canonical(&by_hand)));
    }
    assert!(luarocks(&tree, &["list", "--porcelain"]).contains("kong-plugin-shared\t1.0.0-1"));

    // An upgrade keeps the method.
    for name in ["rocky", "shared"] {
        let ran = cluster.install(&plugins::good(&root, name, "1.1.0"));
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        assert_eq!(
            cluster.loaded_on(name),
            vec![Some("1.1.0".to_owned()); 2],
            "{name}"
        );
        assert_eq!(cluster.json(&["plugin", "get", name])["method"], "luarocks");
    }
    let listed = luarocks(&tree, &["list", "--porcelain"]);
    assert!(listed.contains("\t1.1.0-1"), "{listed}");
    assert!(!listed.contains("\t1.0.0-1"), "{listed}");

    // A release can change its method; nothing is left of the former placement.
    let ran = install(
        &cluster,
        &plugins::good(&root, "rocky", "1.1.0"),
        &["--method", "store"],
    );
    assert_eq!(ran.code, 0, "{ran:?}");
    for node in cluster.nodes() {
        let former = Path::new(node["lua_dir"].as_str().unwrap()).join("luarocks/rocky");
        until(
            "the former placement to be deleted after its last workers",
            || (!former.exists()).then_some(()),
        );
    }
    let again = install(
        &cluster,
        &plugins::good(&root, "rocky", "1.1.0"),
        &["--method", "store"],
    );
    assert!(again.out.contains("nothing to do"), "{again:?}");

    for (name, _) in &methods {
        let ran = cluster.remove(name);
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        assert_eq!(cluster.loaded_on(name), vec![None; 2], "{name}");
        assert!(
            cluster
                .nodes()
                .iter()
                .all(|n| cluster.files(n, name).is_empty()),
            "{name}"
        );
    }
    assert_eq!(luarocks(&tree, &["list", "--porcelain"]), "");
    assert!(!tree.join("share/lua/5.1/kong").exists());
    assert!(
        by_hand.join("kong/plugins/manual/handler.lua").exists(),
        "files that were installed by hand must stay"
    );
    let last = cluster.newest_operation();
    let purge = last["steps"]
        .as_array()
        .unwrap()
        .iter()
        .find(|s| s["name"] == "purge")
        .unwrap()
        .clone();
    assert!(
        purge["summary"].as_str().unwrap().contains("left in place"),
        "{purge}"
    );
}

#[test]
fn conflicting_files_and_invalid_methods_change_nothing() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let plugin = plugins::good(&root, "fresh", "1.0.0");
    let tree = root.join("tree");
    let copied = tree.join("share/lua/5.1/kong/plugins/fresh");
    fs::create_dir_all(&copied).unwrap();
    fs::write(copied.join("handler.lua"), "return {}").unwrap();
    let other = root.join("other");
    copy(&plugins::good(&root, "fresh", "2.0.0"), &other);
    let node = cluster.nodes()[0].clone();
    let before = cluster.footprint(&node);
    for (method, code, exit) in [
        (vec!["--tree", text(&tree)], "MODULE_OWNED_BY", 3),
        (
            vec!["--method", "path", "--path", text(&other)],
            "PATH_DIFFERS",
            3,
        ),
        (vec!["--method", "path"], "PATH_NOT_FOUND", 3),
        (
            vec!["--method", "luarocks", "--tree", "relative"],
            "METHOD_INVALID",
            64,
        ),
        (
            vec!["--method", "store", "--tree", text(&tree)],
            "METHOD_INVALID",
            64,
        ),
        (vec!["--method", "path", "--make"], "METHOD_INVALID", 64),
    ] {
        let ran = install(&cluster, &plugin, &method);
        assert_eq!(ran.code, exit, "{method:?}: {ran:?}");
        assert!(words(&ran).contains(code), "{method:?}: {ran:?}");
        assert_eq!(cluster.footprint(&node), before, "{method:?}");
        assert!(cluster.files(&node, "fresh").is_empty(), "{method:?}");
    }
    assert_eq!(
        fs::read_to_string(copied.join("handler.lua")).unwrap(),
        "return {}"
    );
    assert_eq!(fs::read_dir(&copied).unwrap().count(), 1);
}

/// Kubernetes mounts a ConfigMap as links to files, and replaces all files at once.
#[test]
fn a_mounted_config_map_is_used_in_place() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let mount = root.join("mount/kong/plugins/mounted");
    let publish = |version: &str| {
        let sources = plugins::good(&root, "mounted", version);
        copy(
            &sources.join("kong/plugins/mounted"),
            &mount.join(format!("..{version}")),
        );
        let _former = fs::remove_file(mount.join("..data"));
        symlink(format!("..{version}"), mount.join("..data")).unwrap();
        sources
    };
    let first = publish("1.0.0");
    for file in ["handler.lua", "schema.lua"] {
        symlink(format!("..data/{file}"), mount.join(file)).unwrap();
    }
    let place = root.join("mount");
    let method = ["--method", "path", "--path", text(&place)];
    // The sources can also be a mounted ConfigMap.
    for sources in [&first, &mount] {
        let ran = install(&cluster, sources, &method);
        assert_eq!(ran.code, 0, "{ran:?}");
        assert_eq!(cluster.loaded_on("mounted"), vec![Some("1.0.0".to_owned())]);
    }
    let ran = install(&cluster, &publish("1.1.0"), &method);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(cluster.loaded_on("mounted"), vec![Some("1.1.0".to_owned())]);
}

#[test]
fn a_failed_upgrade_restores_the_former_release_in_a_shared_tree() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let handler = tree.join("share/lua/5.1/kong/plugins/late/handler.lua");
    assert_eq!(
        install(
            &cluster,
            &plugins::good(&root, "late", "1.0.0"),
            &["--tree", text(&tree)]
        )
        .code,
        0
    );
    let before = fs::read_to_string(&handler).unwrap();
    let ran = cluster.install(&plugins::broken_init_worker(&root, "late", "2.0.0"));
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(words(&ran).contains("init_worker went wrong"), "{ran:?}");
    assert_eq!(fs::read_to_string(&handler).unwrap(), before);
    assert_eq!(cluster.loaded_on("late"), vec![Some("1.0.0".to_owned())]);
    let listed = luarocks(&tree, &["list", "--porcelain"]);
    assert!(listed.contains("\t1.0.0-1"), "{listed}");
    assert!(!listed.contains("\t2.0.0-1"), "{listed}");
    assert_eq!(cluster.remove("late").code, 0);
    assert!(!handler.exists());
}

#[test]
fn a_restarted_agent_finishes_an_interrupted_luarocks_run() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let dir = tree.join("share/lua/5.1/kong/plugins/tough");
    let go = |args: &[&str], killed_when: &dyn Fn() -> bool| {
        let ran = cluster.kctl(&[args, &["--all-nodes", "--yes", "--detach"]].concat());
        assert_eq!(ran.code, 0, "{ran:?}");
        until("the moment for the kill", || killed_when().then_some(()));
        kill(&cluster.nodes()[0]["agent_pid"]);
        let view = cluster.wait_ended(ran.out.trim());
        assert_eq!(view["phase"], "Succeeded", "{args:?}: {view:#}");
    };
    let claim = tree.join("lib/luarocks/kctl/tough.json");
    let first = plugins::good(&root, "tough", "1.0.0");
    // Kill the agent right after it claimed the tree, before or while LuaRocks writes.
    go(
        &["plugin", "install", text(&first), "--tree", text(&tree)],
        &|| claim.exists(),
    );
    assert_eq!(cluster.loaded_on("tough"), vec![Some("1.0.0".to_owned())]);
    let second = plugins::good(&root, "tough", "2.0.0");
    let claimed = |version: &str| fs::read_to_string(&claim).is_ok_and(|c| c.contains(version));
    go(&["plugin", "install", text(&second)], &|| claimed("2.0.0"));
    assert_eq!(cluster.loaded_on("tough"), vec![Some("2.0.0".to_owned())]);
    assert!(
        fs::read_to_string(dir.join("handler.lua"))
            .unwrap()
            .contains("2.0.0")
    );
    go(&["plugin", "remove", "tough"], &|| {
        !cluster.directive(&cluster.nodes()[0]).contains("tough")
    });
    assert!(!dir.exists());
    assert!(!claim.exists());
    assert_eq!(luarocks(&tree, &["list", "--porcelain"]), "");
}

#[test]
fn files_stay_while_another_plugin_requires_them() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();
    let at = |key: &str| node[key].as_str().unwrap().to_owned();
    // Put the tree into the node's Lua path, where /usr/local always is.
    let conf = fs::read_to_string(at("conf")).unwrap();
    fs::write(
        at("conf"),
        format!(
            "{conf}\nlua_package_path = {}/share/lua/5.1/?.lua;;\n",
            tree.display()
        ),
    )
    .unwrap();
    for args in [
        vec!["prepare", "-c", &at("conf"), "-p", &at("prefix")],
        vec!["reload", "-p", &at("prefix")],
    ] {
        let done = Command::new(at("kong")).args(&args).output().unwrap();
        assert!(done.status.success(), "{done:?}");
    }
    assert_eq!(
        install(
            &cluster,
            &plugins::good(&root, "alpha", "1.0.0"),
            &["--tree", text(&tree)]
        )
        .code,
        0
    );
    let beta = plugins::good(&root, "beta", "1.0.0");
    let handler = beta.join("kong/plugins/beta/handler.lua");
    let source = fs::read_to_string(&handler).unwrap();
    fs::write(
        &handler,
        format!("local alpha = require \"kong.plugins.alpha.schema\"\n{source}"),
    )
    .unwrap();
    let ran = cluster.install(&beta);
    assert_eq!(ran.code, 0, "{ran:?}");

    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "alpha",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let id = ran.out.trim().to_owned();
    until("the removal to report why it waits", || {
        let view = cluster.operation(&id);
        (view["waiting_on"][0]["reason"] == "STILL_REQUIRED").then_some(())
    });
    assert!(
        tree.join("share/lua/5.1/kong/plugins/alpha/schema.lua")
            .exists()
    );
    assert_eq!(cluster.remove("beta").code, 0);
    assert_eq!(cluster.wait_ended(&id)["phase"], "Succeeded");
    assert!(!tree.join("share/lua/5.1/kong").exists());
}

/// A directory with one module, `resty.foo`, and its rockspec.
fn dependency(root: &Path, dir: &str, content: &str) -> PathBuf {
    let dir = root.join(dir);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("foo.lua"), content).unwrap();
    let spec = "package = \"lua-resty-foo\"\nversion = \"1.0-1\"\nsource = { url = \"file://x\" }\n\
                build = { type = \"builtin\", modules = { [\"resty.foo\"] = \"foo.lua\" } }\n";
    fs::write(dir.join("lua-resty-foo-1.0-1.rockspec"), spec).unwrap();
    dir
}

/// A working plugin whose handler requires that module.
fn dependent(root: &Path, name: &str, version: &str) -> PathBuf {
    let plugin = plugins::good(root, name, version);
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
    let root = cluster.temp().to_owned();
    let tree = root.join("tree");
    let node = cluster.nodes()[0].clone();
    let one = dependency(&root, "one", "return 1");
    let two = dependency(&root, "two", "return 2");
    // Without the module Kong cannot load the plugin.
    let ran = cluster.install(&dependent(&root, "alpha", "1.0.0"));
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(words(&ran).contains("resty.foo"), "{ran:?}");

    for (name, method) in [
        ("alpha", vec![]),
        ("beta", vec!["--method", "luarocks"]),
        ("gamma", vec!["--tree", text(&tree)]),
    ] {
        let plugin = dependent(&root, name, "1.0.0");
        let ran = install(&cluster, &plugin, &[&[text(&one)], &method[..]].concat());
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        assert_eq!(
            cluster.loaded_on(name),
            vec![Some("1.0.0".to_owned())],
            "{name}"
        );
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
    let ran = install(&cluster, &dependent(&root, "delta", "1.0.0"), &[text(&two)]);
    assert_eq!(ran.code, 6, "{ran:?}");
    assert!(words(&ran).contains("MODULE_CONFLICT"), "{ran:?}");
    assert_eq!(cluster.footprint(&node), before);

    for name in ["alpha", "beta"] {
        assert_eq!(cluster.remove(name).code, 0, "{name}");
    }
    // Now only one plugin has the module, so it can bring another version of it.
    let ran = install(&cluster, &dependent(&root, "gamma", "2.0.0"), &[text(&two)]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        fs::read_to_string(tree.join("share/lua/5.1/resty/foo.lua")).unwrap(),
        "return 2"
    );
    assert_eq!(cluster.remove("gamma").code, 0);
    assert!(!tree.join("share/lua/5.1/resty").exists());
    assert!(!tree.join("share/lua/5.1/kong").exists());
    let left = fs::read_dir(Path::new(node["lua_dir"].as_str().unwrap()).join("store"))
        .unwrap()
        .count();
    assert_eq!(left, 0);
}
