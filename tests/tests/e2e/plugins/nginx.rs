//! nginx settings that a plugin needs: kctl names them, sets them only on request, and removes them with the plugin.

use std::fs;
use std::path::Path;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

const KEY: &str = "nginx_http_lua_shared_dict";
const NEED: &str = "nginx_http_lua_shared_dict = my_cache 10m";
const DECLARED: &str = "[nginx]\nnginx_http_lua_shared_dict = \"my_cache 10m\"\n";

fn install(cluster: &Cluster, path: &Path, more: &[&str]) -> KctlOutput {
    cluster.kctl(
        &[
            &["plugin", "install", path.to_str().unwrap(), "--all-nodes"],
            more,
        ]
        .concat(),
    )
}

fn conf(node: &Value) -> String {
    fs::read_to_string(node["conf"].as_str().unwrap()).unwrap()
}

fn confs(cluster: &Cluster) -> Vec<String> {
    cluster.nodes().iter().map(conf).collect()
}

/// A plugin that brings a module of its own, `resty.both`.
fn with_module(root: &Path, name: &str, text: &str) -> std::path::PathBuf {
    let handler = "local shared = require \"resty.both\"\nreturn { PRIORITY = 801, VERSION = \"1.0.0\", x = shared }\n";
    let base = plugins::write(root, name, name, Some(handler), Some(plugins::SCHEMA));
    fs::create_dir_all(base.join("resty")).unwrap();
    fs::write(base.join("resty/both.lua"), text).unwrap();
    base
}

/// The lines of the node's kong.conf that define shared dictionaries.
fn lines(node: &Value) -> Vec<String> {
    conf(node)
        .lines()
        .filter(|l| l.starts_with(KEY))
        .map(str::to_owned)
        .collect()
}

#[test]
fn an_nginx_setting_is_set_only_on_request_and_removed_with_the_plugin() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let before = confs(&cluster);
    let needy = plugins::needs_dict(&root, "needy", "1.0.0", "my_cache", Some(DECLARED));

    // Without the flag kctl only names the setting. The install fails with Kong's error and leaves nothing behind.
    let ran = install(&cluster, &needy, &[]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.err.contains(NEED), "{ran:?}");
    assert!(ran.err.contains("--set-nginx"), "{ran:?}");
    assert!(
        format!("{}{}", ran.out, ran.err).contains("my_cache"),
        "{ran:?}"
    );
    assert_eq!(confs(&cluster), before);

    // With the flag kctl sets it. One node already has a line of its user's.
    let nodes = cluster.nodes();
    let theirs = format!("{}{KEY} = mine 1m\n", before[0]);
    fs::write(nodes[0]["conf"].as_str().unwrap(), &theirs).unwrap();
    let ran = install(&cluster, &needy, &["--set-nginx"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        cluster.loaded_on("needy"),
        vec![Some("1.0.0".to_owned()); 2]
    );
    let ours = format!("{KEY} = mine 1m; lua_shared_dict my_cache 10m # added by kctl");
    assert_eq!(lines(&nodes[0]), [format!("{KEY} = mine 1m"), ours]);
    assert_eq!(lines(&nodes[1]), [format!("{NEED} # added by kctl")]);
    let view = cluster.json(&["plugin", "get", "needy"]);
    assert_eq!(
        (&view["nginx"], &view["set_nginx"]),
        (&json!([NEED]), &json!(true))
    );
    let shown = cluster.kctl(&["plugin", "get", "needy"]).out;
    assert!(shown.contains(NEED), "{shown}");
    assert!(shown.contains("set by kctl"), "{shown}");

    // Another plugin with the same need shares the line. A plugin with a conflicting need changes nothing.
    let also = plugins::needs_dict(&root, "also", "1.0.0", "my_cache", Some(DECLARED));
    assert_eq!(install(&cluster, &also, &["--set-nginx"]).code, 0);
    let with_both = confs(&cluster);
    let clash = DECLARED.replace("10m", "20m");
    let clash = plugins::needs_dict(&root, "clash", "1.0.0", "my_cache", Some(&clash));
    let ran = install(&cluster, &clash, &["--set-nginx"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(
        format!("{}{}", ran.out, ran.err).contains("NGINX_CONFLICT"),
        "{ran:?}"
    );
    assert_eq!(confs(&cluster), with_both);

    // The agent restores a line that a person deleted, like the name in `plugins`.
    let whole = conf(&nodes[1]);
    let without: String = whole
        .lines()
        .filter(|l| !l.starts_with(KEY))
        .map(|l| format!("{l}\n"))
        .collect();
    fs::write(nodes[1]["conf"].as_str().unwrap(), without).unwrap();
    until("the agent to restore kong.conf", || {
        (conf(&nodes[1]).contains(NEED)).then_some(())
    });

    // An upgrade keeps the flag.
    let newer = plugins::needs_dict(&root, "needy", "1.1.0", "my_cache", Some(DECLARED));
    assert_eq!(install(&cluster, &newer, &[]).code, 0);
    assert_eq!(
        cluster.loaded_on("needy"),
        vec![Some("1.1.0".to_owned()); 2]
    );

    // A failed upgrade is rolled back together with its settings.
    let more = format!("{DECLARED}nginx_http_etag = \"off\"\n");
    let broken = plugins::broken_init_worker(&root, "needy", "1.2.0");
    fs::write(broken.join("kong/plugins/needy/kctl.toml"), more).unwrap();
    let ran = install(&cluster, &broken, &["--no-lint"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(
        confs(&cluster)
            .iter()
            .all(|c| !c.contains("nginx_http_etag"))
    );
    assert_eq!(
        cluster.loaded_on("needy"),
        vec![Some("1.1.0".to_owned()); 2]
    );

    // The line goes with the last plugin that needs it. The user's line never changed.
    assert_eq!(cluster.remove("also").code, 0);
    assert_eq!(lines(&nodes[1]), [format!("{NEED} # added by kctl")]);
    assert_eq!(cluster.remove("needy").code, 0);
    assert_eq!(conf(&nodes[0]), theirs);
    assert_eq!(conf(&nodes[1]), before[1]);
}

#[test]
fn nginx_settings_of_the_user_are_never_changed() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    let node = cluster.nodes().remove(0);
    let path = node["conf"].as_str().unwrap().to_owned();
    let theirs = format!("{}{NEED}\n", conf(&node));
    fs::write(&path, &theirs).unwrap();
    let needy = plugins::needs_dict(&root, "needy", "1.0.0", "my_cache", Some(DECLARED));
    // A dictionary that the user defined is enough, without the flag.
    let ran = install(&cluster, &needy, &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(cluster.loaded_on("needy"), vec![Some("1.0.0".to_owned())]);
    let ran = install(&cluster, &needy, &["--set-nginx"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(lines(&node), [NEED]);
    let again = install(&cluster, &needy, &["--set-nginx"]);
    assert!(again.out.contains("nothing to do"), "{again:?}");
    assert_eq!(cluster.remove("needy").code, 0);
    assert_eq!(conf(&node), theirs);

    // kctl does not change a conflicting value of the user's.
    let other = theirs.replace("my_cache 10m", "my_cache 5m");
    fs::write(&path, &other).unwrap();
    let ran = install(&cluster, &needy, &["--set-nginx"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(
        format!("{}{}", ran.out, ran.err).contains("NGINX_CONFLICT"),
        "{ran:?}"
    );
    assert_eq!(conf(&node), other);
}

#[test]
fn conflicting_modules_are_found_before_the_upload() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp().to_owned();
    assert_eq!(
        install(&cluster, &with_module(&root, "first", "return 1"), &[]).code,
        0
    );
    let second = with_module(&root, "second", "return 2");
    let lint = |more: &[&str]| {
        cluster.kctl(&[&["plugin", "lint", second.to_str().unwrap()], more].concat())
    };
    assert!(!lint(&[]).out.contains("MODULE_CLASH"));
    let ran = lint(&["--against-cluster"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("MODULE_CLASH"), "{ran:?}");
    assert!(ran.out.contains("first 1.0.0"), "{ran:?}");
    let ran = install(&cluster, &second, &[]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("MODULE_CONFLICT"), "{ran:?}");
    assert!(!ran.err.contains("uploaded"), "{ran:?}");
}
