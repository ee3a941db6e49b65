//! A control plane and a data plane with different plugins.

use crate::node::{DECLARATIVE, Datastore, GOLDEN_HANDLER, GOLDEN_SCHEMA, Node};

/// Status and configuration hash that the control plane reports for its only data plane.
fn told(control: &Node) -> Option<(String, String)> {
    let planes = control.get("/clustering/data-planes").json();
    let text = |key: &str| planes["data"][0][key].as_str().map(str::to_owned);
    Some((text("sync_status")?, text("config_hash")?))
}

fn until_told(control: &Node, status: &str) {
    control.until(&format!("the data plane is {status}"), || {
        told(control).is_some_and(|(s, _)| s == status)
    });
}

#[test]
fn a_data_plane_without_a_plugin_in_use_keeps_what_it_has() {
    let directory = tempfile::tempdir().unwrap();
    let control = Node::new(&Datastore::Database(directory.path()));
    let data = Node::new(&Datastore::Declarative(DECLARATIVE));
    let [certificate, key] =
        ["crt", "key"].map(|file| directory.path().join(file).display().to_string());
    assert_eq!(
        control
            .kong(&format!("hybrid gen_cert {certificate} {key}"))
            .code,
        0
    );
    for (node, role) in [(&control, "control_plane"), (&data, "data_plane")] {
        node.set("role", role);
        node.set("cluster_cert", &certificate);
        node.set("cluster_cert_key", &key);
    }
    control.set("cluster_listen", &format!("{}:8005", control.ip));
    data.set("cluster_control_plane", &format!("{}:8005", control.ip));
    data.unset("declarative_config");
    data.set("plugins", "bundled");
    control.start();
    assert_eq!(
        control
            .post("/services", r#"{"name":"s1","url":"http://standin-delay"}"#)
            .status,
        201
    );
    assert_eq!(
        control
            .post("/services/s1/routes", r#"{"name":"r1","paths":["/a"]}"#)
            .status,
        201
    );
    assert_eq!(data.kong("start -c <CONF>").code, 0);
    data.until("the data plane has the route", || {
        data.proxy("/a").status == 200
    });
    assert_eq!(
        (control.proxy("/a").status, data.get("/").status),
        (0, 0),
        "neither has the other's listeners"
    );
    until_told(&control, "normal");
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
        "cert_details config_hash hostname id ip labels last_seen rpc_capabilities sync_status ttl updated_at version"
    );

    assert_eq!(control.post("/plugins", r#"{"name":"golden"}"#).status, 201);
    until_told(&control, "plugin_set_incompatible");
    assert!(
        control
            .log()
            .contains("configured golden plugin 1.0.0 is missing from data plane")
    );
    assert_eq!(
        control
            .post("/services/s1/routes", r#"{"name":"r2","paths":["/b"]}"#)
            .status,
        201
    );
    let before = told(&control);
    assert_eq!(
        (
            data.proxy("/a").status,
            data.proxy("/b").status,
            data.golden()
        ),
        (200, 404, None)
    );

    data.set("plugins", "bundled,golden");
    data.reload();
    data.until("the plugin is applied", || {
        data.golden().as_deref() == Some("golden 1.0.0 hi")
    });
    assert_eq!(data.proxy("/b").status, 200);
    until_told(&control, "normal");
    assert_ne!(told(&control), before);

    let newer = GOLDEN_HANDLER.replace("1.0.0", "2.0.0");
    control.plugin("golden", &[("handler", &newer), ("schema", GOLDEN_SCHEMA)]);
    control.reload();
    until_told(&control, "plugin_version_incompatible");
    assert_eq!(data.golden().as_deref(), Some("golden 1.0.0 hi"));
}
