//! When a node without a database reports that it is ready, and which failed reloads change that.

use crate::node::{
    Datastore, EMPTY_CONFIG, NO_ANSWER, Node, ONE_ROUTE_CONFIG, STATUS_PORT, kill_worker,
};

const NO_CONFIGURATION: &str = "no configuration available (empty configuration present)";
/// Kong's error code for an invalid declarative configuration.
const INVALID_DECLARATIVE_CONFIG: u64 = 14;

#[test]
fn only_a_good_reload_brings_readiness_back() {
    let node = Node::dbless();
    node.wait_until("every worker is ready", || node.readiness().status == 200);
    node.assert_readiness(200, "ready");
    node.reload_and_wait();

    // The plugin `absent` has no files, so this reload fails.
    node.set_conf("plugins", "bundled,golden,absent");
    node.reload_expecting_refusal();
    node.assert_readiness(
        503,
        "router builds not yet complete, router ready in 0 of 2 workers",
    );
    assert_eq!(node.http("GET", STATUS_PORT, "/status", None).status, 200);

    // Once the node is ready again, the death of a worker does not change that.
    node.set_conf("plugins", "bundled,golden");
    node.reload_and_wait();
    let worker = *node.workers().keys().next().unwrap();
    kill_worker(worker);
    node.wait_until("the worker is back", || {
        node.workers().len() == 2 && !node.workers().contains_key(&worker)
    });
    node.wait_until("nothing has changed", || node.readiness().status == 200);
}

#[test]
fn an_empty_configuration_is_not_ready_until_one_is_posted_and_kept() {
    let node = Node::new(&Datastore::Declarative(EMPTY_CONFIG));
    node.start();
    node.assert_readiness(503, NO_CONFIGURATION);

    // The same holds for a new prefix without any file.
    assert_eq!(node.kong("quit -p <PREFIX>").code, 0);
    node.unset_conf("declarative_config");
    std::fs::remove_dir_all(node.prefix()).unwrap();
    node.start();
    node.assert_readiness(503, NO_CONFIGURATION);
    assert_eq!(
        node.get("/status").json()["configuration_hash"],
        "0".repeat(32)
    );

    let posted = node.post_config(ONE_ROUTE_CONFIG);
    assert_eq!(posted.status, 201, "{posted:?}");
    assert_eq!(posted.json()["services"].as_object().unwrap().len(), 1);
    node.wait_until("every worker has it", || node.readiness().status == 200);
    assert_eq!(node.proxy("/a").status, 200);

    node.reload_and_wait();
    assert_eq!(node.proxy("/a").status, 200, "kept over a reload");
    assert_eq!(node.kong("restart -c <CONF>").code, 0);
    node.wait_until("kept over a restart", || node.proxy("/a").status == 200);

    let refused = node.post_config("a: [");
    assert_eq!(refused.status, 400);
    assert_eq!(
        refused.json()["code"].as_u64(),
        Some(INVALID_DECLARATIVE_CONFIG)
    );
}

#[test]
fn files_that_do_not_parse_are_refused_by_the_master() {
    let node = Node::dbless();
    std::fs::write(
        node.path("config.yml"),
        "_format_version: \"3.0\"\nservices: [",
    )
    .unwrap();
    let log = node.reload_expecting_refusal();
    assert!(
        log.contains(
            "init.lua:731: error parsing declarative config file <TMP>/config.yml:\n\
                      failed parsing declarative configuration: "
        ),
        "{log}"
    );

    std::fs::remove_file(node.path("config.yml")).unwrap();
    let log = node.reload_expecting_refusal();
    assert!(
        log.contains(
            "<TMP>/config.yml:\n<TMP>/config.yml: No such file or directory\nstack traceback:\n"
        ),
        "{log}"
    );
    assert_eq!(node.proxy("/a").status, 200);
}

#[test]
fn settings_that_nginx_refuses_are_seen_by_the_command() {
    let node = Node::dbless();
    let old = node.workers();
    node.set_conf("nginx_proxy_no_such_directive", "1");
    let output = node.kong("reload -c <CONF> -p <PREFIX>");
    assert_eq!(output.code, 1);
    assert!(
        output.stderr.starts_with(
            "Error: nginx configuration is invalid (exit code 1):\n\
             nginx: [emerg] unknown directive \"no_such_directive\" in <PREFIX>/nginx-kong.conf:"
        ),
        "{}",
        output.stderr
    );
    assert!(
        output.stderr.contains(
            "nginx: configuration file <PREFIX>/nginx.conf test failed\n\n\n  Run with --v"
        ),
        "{}",
        output.stderr
    );
    assert_eq!(node.workers(), old);
    assert_eq!(node.readiness().status, 200);

    // The line stays in .kong_env, so correcting the file is not enough; `kong prepare` is needed
    // too.
    node.unset_conf("nginx_proxy_no_such_directive");
    assert_eq!(node.kong("reload -c <CONF> -p <PREFIX>").code, 1);
    assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
    node.reload_and_wait();
}

#[test]
fn listeners_move_with_a_reload_unless_their_address_is_taken() {
    let node = Node::dbless();
    let other = Node::dbless();

    // The other node holds this address.
    node.set_conf("proxy_listen", &format!("{}:8000", other.ip));
    let log_offset = node.log().len();
    node.reload();
    node.wait_until("nginx gives up binding", || {
        node.log()[log_offset..].contains("still could not bind()")
    });
    assert_eq!(node.readiness().status, 503);
    assert_eq!(node.proxy("/a").status, 200, "the old socket is kept");

    // With a free address, the reload moves the listener.
    node.set_conf("proxy_listen", &format!("{}:8000", node.ip));
    node.set_conf("admin_listen", &format!("{}:9001", node.ip));
    node.reload();
    node.wait_until("the Admin API moved", || {
        node.http("GET", 9001, "/status", None).status == 200
    });
    node.wait_until("the old address is closed", || {
        node.get("/status").status == NO_ANSWER
    });
}
