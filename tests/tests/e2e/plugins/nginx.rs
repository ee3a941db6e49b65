//! nginx settings that a plugin needs: kctl names them, sets them only on request, and removes them
//! with the plugin.

use std::fs;
use std::path::Path;

use kctl_tests::cluster::Cluster;
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::json;

const KEY: &str = "nginx_http_lua_shared_dict";
/// The line of kong.conf that the test plugins need.
const SETTING: &str = "nginx_http_lua_shared_dict = my_cache 10m";
/// The kctl.toml with which a plugin declares that need.
const DECLARATION: &str = "[nginx]\nnginx_http_lua_shared_dict = \"my_cache 10m\"\n";

fn conf(node: &DevNode) -> String {
    fs::read_to_string(&node.conf).unwrap()
}

fn confs(cluster: &Cluster) -> Vec<String> {
    cluster.nodes().iter().map(conf).collect()
}

/// A plugin that brings a module of its own, `resty.both`.
fn write_plugin_with_module(root: &Path, name: &str, text: &str) -> std::path::PathBuf {
    let handler = "local shared = require \"resty.both\"\n\
        return { PRIORITY = 801, VERSION = \"1.0.0\", x = shared }\n";
    let base = plugins::write(root, name, name, Some(handler), Some(plugins::SCHEMA));
    fs::create_dir_all(base.join("resty")).unwrap();
    fs::write(base.join("resty/both.lua"), text).unwrap();
    base
}

/// The lines of the node's kong.conf that define shared dictionaries.
fn shared_dict_lines(node: &DevNode) -> Vec<String> {
    conf(node)
        .lines()
        .filter(|l| l.starts_with(KEY))
        .map(str::to_owned)
        .collect()
}

#[test]
fn an_nginx_setting_is_set_only_on_request_and_removed_with_the_plugin() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let before = confs(&cluster);
    let needy = plugins::with_shared_dict(root, "needy", "1.0.0", "my_cache", Some(DECLARATION));

    // Without the flag kctl only names the setting. The install fails with Kong's error and leaves
    // nothing behind.
    let output = cluster.install_with(&needy, &[]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(output.stderr.contains(SETTING), "{output:?}");
    assert!(output.stderr.contains("--set-nginx"), "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("my_cache"),
        "{output:?}"
    );
    assert_eq!(confs(&cluster), before);

    // With the flag kctl sets it. On one node, the user already has a line with the same key.
    let nodes = cluster.nodes();
    let user_conf = format!("{}{KEY} = mine 1m\n", before[0]);
    fs::write(&nodes[0].conf, &user_conf).unwrap();
    cluster.install_with(&needy, &["--set-nginx"]).ok();
    assert_eq!(
        cluster.loaded_versions("needy"),
        vec![Some("1.0.0".to_owned()); 2]
    );

    let merged_line = format!("{KEY} = mine 1m; lua_shared_dict my_cache 10m # added by kctl");
    assert_eq!(
        shared_dict_lines(&nodes[0]),
        [format!("{KEY} = mine 1m"), merged_line]
    );
    assert_eq!(
        shared_dict_lines(&nodes[1]),
        [format!("{SETTING} # added by kctl")]
    );

    let details = cluster.json(&["plugin", "get", "needy"]);
    assert_eq!(details["nginx"], json!([SETTING]));
    assert_eq!(details["set_nginx"], true);
    let text = cluster.kctl(&["plugin", "get", "needy"]).stdout;
    assert!(text.contains(SETTING), "{text}");
    assert!(text.contains("set by kctl"), "{text}");

    install_plugins_with_same_dictionary(&cluster, root);
    assert_deleted_line_is_restored(&nodes);

    // An upgrade inherits `--set-nginx` from the installed release.
    let newer = plugins::with_shared_dict(root, "needy", "1.1.0", "my_cache", Some(DECLARATION));
    cluster.install_with(&newer, &[]).ok();
    assert_eq!(
        cluster.loaded_versions("needy"),
        vec![Some("1.1.0".to_owned()); 2]
    );

    assert_failed_upgrade_leaves_no_setting(&cluster, root);

    // The line is deleted with the last plugin that needs it. The user's line never changed.
    cluster.remove("also").ok();
    assert_eq!(
        shared_dict_lines(&nodes[1]),
        [format!("{SETTING} # added by kctl")]
    );
    cluster.remove("needy").ok();
    assert_eq!(conf(&nodes[0]), user_conf);
    assert_eq!(conf(&nodes[1]), before[1]);
}

/// Another plugin with the same need shares the line. A plugin with a conflicting need changes
/// nothing.
fn install_plugins_with_same_dictionary(cluster: &Cluster, root: &Path) {
    let second_plugin =
        plugins::with_shared_dict(root, "also", "1.0.0", "my_cache", Some(DECLARATION));
    cluster.install_with(&second_plugin, &["--set-nginx"]).ok();
    let confs_before = confs(cluster);
    let clash = DECLARATION.replace("10m", "20m");
    let clash = plugins::with_shared_dict(root, "clash", "1.0.0", "my_cache", Some(&clash));
    let output = cluster.install_with(&clash, &["--set-nginx"]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("NGINX_CONFLICT"),
        "{output:?}"
    );
    assert_eq!(confs(cluster), confs_before);
}

/// The agent restores a line that a person deleted, here on the second node.
fn assert_deleted_line_is_restored(nodes: &[DevNode]) {
    let complete_conf = conf(&nodes[1]);
    let edited_conf: String = complete_conf
        .lines()
        .filter(|l| !l.starts_with(KEY))
        .map(|l| format!("{l}\n"))
        .collect();
    fs::write(&nodes[1].conf, edited_conf).unwrap();
    until("the agent to restore kong.conf", || {
        (conf(&nodes[1]).contains(SETTING)).then_some(())
    });
}

/// A failed upgrade is rolled back together with its settings.
fn assert_failed_upgrade_leaves_no_setting(cluster: &Cluster, root: &Path) {
    let declaration = format!("{DECLARATION}nginx_http_etag = \"off\"\n");
    let broken = plugins::broken_init_worker(root, "needy", "1.2.0");
    fs::write(broken.join("kong/plugins/needy/kctl.toml"), declaration).unwrap();
    let output = cluster.install_with(&broken, &["--no-lint"]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        confs(cluster)
            .iter()
            .all(|c| !c.contains("nginx_http_etag"))
    );
    assert_eq!(
        cluster.loaded_versions("needy"),
        vec![Some("1.1.0".to_owned()); 2]
    );
}

#[test]
fn nginx_settings_of_the_user_are_never_changed() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let node = cluster.nodes().remove(0);
    let path = node.conf.clone();
    let user_conf = format!("{}{SETTING}\n", conf(&node));
    fs::write(&path, &user_conf).unwrap();
    let needy = plugins::with_shared_dict(root, "needy", "1.0.0", "my_cache", Some(DECLARATION));

    // A dictionary that the user defined is enough, without the flag.
    cluster.install_with(&needy, &[]).ok();
    assert_eq!(
        cluster.loaded_versions("needy"),
        vec![Some("1.0.0".to_owned())]
    );
    cluster.install_with(&needy, &["--set-nginx"]).ok();
    assert_eq!(shared_dict_lines(&node), [SETTING]);
    let output = cluster.install_with(&needy, &["--set-nginx"]);
    assert!(output.stdout.contains("nothing to do"), "{output:?}");
    cluster.remove("needy").ok();
    assert_eq!(conf(&node), user_conf);

    // kctl does not change a conflicting value of the user's.
    let conflicting_conf = user_conf.replace("my_cache 10m", "my_cache 5m");
    fs::write(&path, &conflicting_conf).unwrap();
    let output = cluster.install_with(&needy, &["--set-nginx"]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("NGINX_CONFLICT"),
        "{output:?}"
    );
    assert_eq!(conf(&node), conflicting_conf);
}

#[test]
fn conflicting_modules_are_found_before_the_upload() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    cluster
        .install_with(&write_plugin_with_module(root, "first", "return 1"), &[])
        .ok();
    let second = write_plugin_with_module(root, "second", "return 2");
    let lint = |extra_args: &[&str]| {
        cluster.kctl(&[&["plugin", "lint", second.to_str().unwrap()], extra_args].concat())
    };
    assert!(!lint(&[]).stdout.contains("MODULE_CLASH"));

    let output = lint(&["--against-cluster"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("MODULE_CLASH"), "{output:?}");
    assert!(output.stdout.contains("first 1.0.0"), "{output:?}");
    let output = cluster.install_with(&second, &[]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("MODULE_CONFLICT"), "{output:?}");
    assert!(!output.stderr.contains("uploaded"), "{output:?}");
}
