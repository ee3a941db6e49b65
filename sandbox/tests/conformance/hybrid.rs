//! In hybrid mode, a control plane sends no configuration to a data plane that lacks a configured
//! plugin, or has an incompatible version of it.

use std::path::Path;

use crate::node::{Datastore, GOLDEN_HANDLER, NO_ANSWER, Node, ONE_ROUTE_CONFIG};

/// Status and configuration hash that the control plane reports for its only data plane.
fn reported_sync(control: &Node) -> Option<(String, String)> {
    let planes = control.get("/clustering/data-planes").json();
    let text = |key: &str| planes["data"][0][key].as_str().map(str::to_owned);
    Some((text("sync_status")?, text("config_hash")?))
}

fn wait_for_sync_status(control: &Node, status: &str) {
    control.wait_until(&format!("the data plane is {status}"), || {
        reported_sync(control).is_some_and(|(reported, _)| reported == status)
    });
}

/// A control plane and its data plane, neither started. Only the control plane lists `golden`.
fn configure_planes(directory: &Path) -> (Node, Node) {
    let control = Node::new(&Datastore::Database(directory));
    let data = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    let certificate = directory.join("crt").display().to_string();
    let key = directory.join("key").display().to_string();
    assert_eq!(
        control
            .kong(&format!("hybrid gen_cert {certificate} {key}"))
            .code,
        0
    );
    for (node, role) in [(&control, "control_plane"), (&data, "data_plane")] {
        node.set_conf("role", role);
        node.set_conf("cluster_cert", &certificate);
        node.set_conf("cluster_cert_key", &key);
    }
    control.set_conf("cluster_listen", &format!("{}:8005", control.ip));
    data.set_conf("cluster_control_plane", &format!("{}:8005", control.ip));
    data.unset_conf("declarative_config");
    data.set_conf("plugins", "bundled");
    (control, data)
}

#[test]
fn a_data_plane_that_lacks_a_configured_plugin_keeps_its_old_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let (control, data) = configure_planes(directory.path());

    // While the plugin is not configured, the data plane follows.
    control.start();
    control.create("/services", r#"{"name":"s1","url":"http://standin-delay"}"#);
    control.create("/services/s1/routes", r#"{"name":"r1","paths":["/a"]}"#);
    assert_eq!(data.kong("start -c <CONF>").code, 0);
    data.wait_until("the data plane has the route", || {
        data.proxy("/a").status == 200
    });
    assert_eq!(
        control.proxy("/a").status,
        NO_ANSWER,
        "neither has the other's listeners"
    );
    assert_eq!(
        data.get("/").status,
        NO_ANSWER,
        "neither has the other's listeners"
    );
    wait_for_sync_status(&control, "normal");

    // The control plane describes its data plane with the fields of a real Kong.
    let planes = control.get("/clustering/data-planes").json();
    let mut keys: Vec<&str> = planes["data"][0]
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.sort_unstable();
    assert_eq!(
        keys.join(" "),
        "cert_details config_hash hostname id ip labels last_seen rpc_capabilities sync_status ttl \
         updated_at version"
    );

    // Once it is configured, the data plane gets no change at all, not even a new route.
    control.create("/plugins", r#"{"name":"golden"}"#);
    wait_for_sync_status(&control, "plugin_set_incompatible");
    assert!(
        control
            .log()
            .contains("configured golden plugin 1.0.0 is missing from data plane")
    );
    control.create("/services/s1/routes", r#"{"name":"r2","paths":["/b"]}"#);
    let before = reported_sync(&control);
    assert_eq!(data.proxy("/a").status, 200);
    assert_eq!(data.proxy("/b").status, 404);
    assert_eq!(data.golden_header(), None);

    // The data plane catches up when it loads the plugin.
    data.set_conf("plugins", "bundled,golden");
    data.reload();
    data.wait_until("the plugin is applied", || {
        data.golden_header().as_deref() == Some("golden 1.0.0 hi")
    });
    assert_eq!(data.proxy("/b").status, 200);
    wait_for_sync_status(&control, "normal");
    assert_ne!(reported_sync(&control), before);

    // Another major version on the control plane stops the updates again.
    let newer = GOLDEN_HANDLER.replace("1.0.0", "2.0.0");
    control.write_handler("golden", &newer);
    control.reload();
    wait_for_sync_status(&control, "plugin_version_incompatible");
    assert_eq!(data.golden_header().as_deref(), Some("golden 1.0.0 hi"));
}
