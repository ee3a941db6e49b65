//! A refused reload erases Kong's shared memory. The old workers keep serving, but the node is no
//! longer ready and `GET /` lists no workers. These tests show what repairs that.
//!
//! Each node has two workers. Listing `absent`, a plugin without files, makes a reload fail.

use crate::node::{Node, ONE_ROUTE_CONFIG, cli_error, kill_worker};

/// The number of workers that `GET /` lists.
fn listed_workers(node: &Node) -> usize {
    node.get("/").json()["pids"]["workers"]
        .as_array()
        .map_or(0, Vec::len)
}

#[test]
fn on_a_database_nothing_but_a_good_reload_heals_readiness() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    assert_eq!(node.readiness().status, 200);
    assert_eq!(listed_workers(&node), 2);

    node.set_conf("plugins", "bundled,golden,absent");
    node.reload_expecting_refusal();
    node.assert_readiness(503, "router builds not yet complete");
    assert_eq!(node.proxy("/a").status, 200);
    assert_eq!(listed_workers(&node), 0);
    for worker in 0..2 {
        let line = format!(
            "could not get worker process id for worker #{worker}: not found, client: 127."
        );
        assert!(node.log().contains(&line), "{line}");
    }
    node.wait_until("the cluster events lost their place", || {
        node.log()
            .contains("[cluster_events] no 'at' in shm, polling events from: ")
    });

    // A new route counts as a router build and nothing more.
    node.create("/services/s1/routes", r#"{"name":"r2","paths":["/b"]}"#);
    node.wait_until("the router was rebuilt", || {
        node.readiness().message == "plugins iterator build not yet complete"
    });
    node.wait_until("the route is in service", || node.proxy("/b").status == 200);
    assert_eq!(node.readiness().status, 503);

    // New workers show their pids again and are not ready either.
    let old = node.workers();
    for pid in old.keys() {
        kill_worker(*pid);
    }
    node.wait_until("both are back", || {
        node.workers().keys().all(|pid| !old.contains_key(pid))
            && node.get("/").status == 200
            && listed_workers(&node) == 2
    });
    assert_eq!(node.readiness().status, 503);

    node.set_conf("plugins", "bundled,golden");
    node.reload_and_wait();
    assert_eq!(listed_workers(&node), 2);
}

#[test]
fn without_a_database_a_posted_configuration_heals_readiness() {
    let node = Node::dbless();
    let hash = node.get("/status").json()["configuration_hash"].clone();
    node.set_conf("plugins", "bundled,golden,absent");
    node.reload_expecting_refusal();
    assert_eq!(node.get("/status").json()["configuration_hash"], hash);

    // A posted configuration restores readiness, but not the list of workers.
    let config = ONE_ROUTE_CONFIG.replace(r#"["/a"]"#, "[/a, /b]");
    assert_eq!(node.post_config(&config).status, 201);
    node.wait_until("readiness is back", || node.readiness().status == 200);
    assert_eq!(node.proxy("/b").status, 200);
    assert_eq!(listed_workers(&node), 0);

    node.set_conf("plugins", "bundled,golden");
    node.reload_and_wait();
    assert_eq!(listed_workers(&node), 2);
}

#[test]
fn a_database_that_is_down_stops_reloads_and_not_prepares() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("pg");
    std::fs::create_dir(&store).unwrap();
    let node = Node::database(&store);

    // The stand-in's database is down while its directory is missing.
    let away = directory.path().join("away");
    std::fs::rename(&store, &away).unwrap();
    let old = node.workers();
    assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
    let output = node.kong("reload -c <CONF> -p <PREFIX>");
    assert_eq!(output.code, 1);
    assert_eq!(
        output.stderr,
        cli_error(
            "[PostgreSQL error] failed to retrieve PostgreSQL server_version_num: connection \
             refused"
        )
    );
    assert_eq!(node.get("/status").json()["database"]["reachable"], false);
    assert_eq!(node.get("/plugins").status, 500);
    assert_eq!(node.proxy("/a").status, 200);
    assert_eq!(node.workers(), old, "no HUP was sent");

    // A manual HUP makes the node not ready, even after the database is back.
    node.send_hup();
    node.wait_until("the HUP is refused", || {
        node.log().contains("init_by_lua error: ")
    });
    std::fs::rename(&away, &store).unwrap();
    node.assert_readiness(503, "router builds not yet complete");
    node.reload_and_wait();
    assert_eq!(node.get("/plugins").status, 200);
}
