//! Nodes whose nginx has more than Kong's own configuration: a custom template, edits by hand, the
//! stream subsystem.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;

use kctl_kong::config::{Apply, KongConfig};
use kctl_kong_adapter::Kong;
use kctl_protocol::codes::Code;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_stand_in::dev::ports;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::output::assert_contains;
use kctl_tests::single_node::Node;
use kctl_tests::until;

use super::{boot_preflight, parse_preflight};
use crate::fixtures::adapter::{
    WithAdapter as _, enact, expect_refused, expect_rolled_back, without,
};

/// Starts a node with a template that adds a server, and a dictionary from a file in the prefix.
/// Returns the node, the template, and the port of the added server.
fn start_with_template() -> (Node, PathBuf, u16) {
    let node = Node::new("");
    let port = ports::reserve(1).unwrap()[0];
    let conf = node.conf();
    let template = node.path("custom.template");
    let output = node.kong(&["prepare", "-c", conf.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");

    let additions = format!(
        "http {{\n include mine.conf;\n server {{ listen 127.0.0.1:{port}; return 204; }}\n"
    );
    let default_conf = fs::read_to_string(node.prefix().join("nginx.conf")).unwrap();
    fs::write(&template, default_conf.replace("http {\n", &additions)).unwrap();
    fs::write(
        node.prefix().join("mine.conf"),
        "lua_shared_dict mine 1m;\n",
    )
    .unwrap();

    let output = node.kong(&[
        "start",
        "-c",
        conf.to_str().unwrap(),
        "--nginx-conf",
        template.to_str().unwrap(),
    ]);
    assert!(output.status.success(), "{output:?}");
    until("both workers", || {
        node.get("/").ok()?.1["pids"]["workers"].get(1).map(drop)
    });
    (node, template, port)
}

fn assert_added_server_listens(node: &Node, port: u16) {
    assert_contains(
        &fs::read_to_string(node.prefix().join("nginx.conf")).unwrap(),
        &format!(":{port};"),
    );
    TcpStream::connect(("127.0.0.1", port)).unwrap();
}

#[tokio::test]
async fn a_template_survives_install_failed_upgrade_and_removal() {
    for apply in [Apply::Reload, Apply::Restart] {
        let (node, template, port) = start_with_template();
        let kong = Kong::new(KongConfig {
            nginx_conf: Some(template),
            apply,
            ..node.config()
        });
        let first = node.write_plugin("hello", "1.0.0", "ngx.shared.mine:set('a', 1)");
        boot_preflight(&kong, &first).await.unwrap();
        enact(&kong, &first, &WantedPlugins::default())
            .await
            .unwrap();
        assert_added_server_listens(&node, port);

        let failure = expect_rolled_back(
            enact(
                &kong,
                &node.write_plugin("hello", "2.0.0", "error('no')"),
                &first,
            )
            .await,
        );
        assert!(failure.message.starts_with("Kong said: "), "{failure}");
        assert_added_server_listens(&node, port);

        enact(&kong, &without("hello"), &first).await.unwrap();
        assert_added_server_listens(&node, port);
    }
}

#[tokio::test]
async fn an_unknown_or_edited_template_stops_the_change() {
    let (node, template, port) = start_with_template();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let before = node.footprint();

    // An agent that does not know the template would drop the added server.
    let failure = parse_preflight(&node.gateway(), &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::NGINX_CONF_DIFFERS);
    assert!(
        failure
            .message
            .contains(&format!("`listen 127.0.0.1:{port}`")),
        "{failure}"
    );
    assert!(failure.message.contains("kong.nginx_conf"), "{failure}");
    assert!(!failure.message.contains("Kong said"), "{failure}");

    // An agent that knows it refuses to load an edit that the running Kong does not have.
    let kong = Kong::new(KongConfig {
        nginx_conf: Some(template.clone()),
        ..node.config()
    });
    parse_preflight(&kong, &wanted).await.unwrap();
    fs::write(
        &template,
        fs::read_to_string(&template)
            .unwrap()
            .replace("return 204", "return 403"),
    )
    .unwrap();
    let failure = expect_refused(enact(&kong, &wanted, &WantedPlugins::default()).await);
    assert!(failure.message.contains("add `return 403`"), "{failure}");
    assert_eq!(node.footprint(), before);
}

#[tokio::test]
async fn an_edit_in_the_prefix_stops_a_later_change() {
    let node = Node::started("");
    let kong = node.gateway();
    let first = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &first, &WantedPlugins::default())
        .await
        .unwrap();

    let file = node.prefix().join("nginx-kong.conf");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "\ngzip on;\n").unwrap();
    let failure = expect_refused(enact(&kong, &without("hello"), &first).await);
    assert!(failure.message.contains("lose `gzip on`"), "{failure}");
}

#[test]
fn the_doctor_repairs_only_with_the_template() {
    let (node, template, port) = start_with_template();
    // The quotes are the fault that the doctor should repair.
    node.write_conf(&(node.read_conf() + "plugins = \"bundled\"\n"));
    let run_doctor_fix = |extra_args: &[&str]| -> KctlOutput {
        let mut doctor = std::process::Command::new(kctl_binary());
        doctor.env("KCTL_TEST_ETC", node.path("etc"));
        doctor
            .args(["doctor", "--local", "--fix", "--yes", "--conf"])
            .arg(node.conf());
        doctor
            .arg("--kong")
            .arg(&node.bin)
            .args(extra_args)
            .output()
            .unwrap()
            .into()
    };

    let output = run_doctor_fix(&[]);
    assert!(output.stdout.contains("NGINX_CONF_DIFFERS"), "{output:?}");
    assert!(node.read_conf().contains('"'), "{output:?}");
    let output = run_doctor_fix(&["--nginx-conf", template.to_str().unwrap()]);
    assert!(output.stdout.contains("✔ fixed"), "{output:?}");
    assert!(!node.read_conf().contains('"'), "{output:?}");
    assert_added_server_listens(&node, port);
}

#[tokio::test]
async fn the_preflight_loads_the_stream_subsystem_where_the_node_has_one() {
    // This module loads only in nginx's HTTP subsystem, which is enough without a stream listener.
    let http_node = Node::started("");
    let http_only = "require 'ngx.resp'";
    boot_preflight(
        &http_node.gateway(),
        &http_node.write_plugin("hello", "1.0.0", http_only),
    )
    .await
    .unwrap();

    // With a stream listener, the same plugin is rejected.
    let node = Node::started(&format!(
        "stream_listen = 127.0.0.1:{}\n",
        ports::reserve(1).unwrap()[0]
    ));
    let kong = node.gateway();
    let failure = parse_preflight(&kong, &node.write_plugin("hello", "1.0.0", http_only))
        .await
        .unwrap_err();
    assert!(
        failure.message.contains("unsupported subsystem: stream"),
        "{failure}"
    );

    let good = node.write_plugin("hello", "2.0.0", "");
    boot_preflight(&kong, &good).await.unwrap();
    enact(&kong, &good, &WantedPlugins::default())
        .await
        .unwrap();
    enact(&kong, &without("hello"), &good).await.unwrap();
}
