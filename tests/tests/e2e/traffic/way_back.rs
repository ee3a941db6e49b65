//! After a rollback or an undo, the former release works as it did before.

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::{plugins, until};
use reqwest::Method;
use serde_json::json;

use super::PLUGIN;

/// A release with these fields, which denies all requests if its field `closed` is set.
fn install(cluster: &Cluster, version: &str, fields: &str) {
    let handler = format!(
        "return {{ PRIORITY = 801, VERSION = '{version}', access = function(_, conf) \
         return kong.response.exit(conf.closed and 403 or 200) end }}"
    );
    let schema = format!(
        "return {{ name = 'NAME', fields = {{ {{ config = {{ type = 'record', fields = {{ {fields} }} }} }} }} }}"
    );
    let root = cluster.temp();
    let release = plugins::write(root, version, PLUGIN, Some(&handler), Some(&schema));
    cluster.install_with(&release, &["--no-traffic-check"]).ok();
}

#[test]
fn a_configuration_that_was_posted_meanwhile_gets_the_former_defaults() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    restart_with_settings(&node, &[("database", "off")]);
    let post_config = |path: &str| {
        let service = json!({"url": "http://127.0.0.1:1", "routes": [{"paths": [path]}]});
        let config =
            json!({"_format_version": "3.0", "services": [service], "plugins": [{"name": PLUGIN}]});
        let url = format!("{}/config", node.admin);
        until("Kong to accept the configuration", || {
            (request(Method::POST, &url, Some(config.clone())).ok()?.0 == 201).then_some(())
        });
    };
    let wait_for_status = |path: &str, status: u16| {
        until(&format!("{status} on {path}"), || {
            (get(&format!("{}{path}", node.proxy)).ok()?.0 == status).then_some(())
        });
    };

    install(
        &cluster,
        "1.0.0",
        "{ closed = { type = 'boolean', default = true } }",
    );
    post_config("/old");
    wait_for_status("/old", 403);
    install(&cluster, "2.0.0", "");
    post_config("/new");
    wait_for_status("/new", 200);

    cluster.undo_release(PLUGIN, &[]).ok();
    wait_for_status("/new", 403);
    assert_eq!(cluster.json(&["status"])["attention"], json!([]));
}

#[test]
fn a_cache_that_kctl_cannot_purge_makes_the_undo_partial() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let code = "function Handler:access() kong.cache:get('role', nil, function() return 1 end) end";
    let install_both = |versions: [&str; 2]| {
        for version in versions {
            let release = plugins::with_code(cluster.temp(), PLUGIN, version, code);
            cluster.install(&release).ok();
        }
    };
    install_both(["1.0.0", "2.0.0"]);
    cluster.undo_release(PLUGIN, &[]).ok();
    let log = std::fs::read_to_string(format!("{}/logs/admin_access.log", node.prefix)).unwrap();
    assert_eq!(log.matches("DELETE /cache").count(), 1);

    restart_with_settings(&node, &[("admin_listen", "off")]);
    install_both(["3.0.0", "4.0.0"]);
    let undo = cluster.undo_release(PLUGIN, &["--force-config"]);
    undo.fails_with("restart Kong");
    assert!(super::find_problem(&cluster, "RETURN_INCOMPLETE").is_some());

    restart_with_settings(&node, &[]);
    until("the restart to end the problem", || {
        let problem = super::find_problem(&cluster, "RETURN_INCOMPLETE");
        problem.is_none().then_some(())
    });
}
