//! Nodes whose nginx has more than Kong's own configuration: a custom template, edits by hand, the stream subsystem.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;

use kctl_node_agent::gateway::kong::{Apply, Kong, KongConfig};
use kctl_node_agent::gateway::{Changes as _, Preflight, WantedPlugins};
use kctl_sandbox::dev::ports;
use kctl_shared::codes::Code;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::until;

use super::NO_CONFIGS;
use crate::fixtures::node::{Node, enact, refused, rolled_back, without};

/// Starts a node with a template that adds a server on the returned port, and a dictionary from a file in the prefix.
fn customized() -> (Node, PathBuf, u16) {
    let node = Node::new("");
    let port = ports::reserve(1).unwrap()[0];
    let conf = node.conf();
    let template = node.path("custom.template");
    assert!(
        node.kong(&["prepare", "-c", conf.to_str().unwrap()])
            .status
            .success()
    );
    let more = format!(
        "http {{\n include mine.conf;\n server {{ listen 127.0.0.1:{port}; return 204; }}\n"
    );
    let usual = fs::read_to_string(node.prefix().join("nginx.conf")).unwrap();
    fs::write(&template, usual.replace("http {\n", &more)).unwrap();
    fs::write(
        node.prefix().join("mine.conf"),
        "lua_shared_dict mine 1m;\n",
    )
    .unwrap();

    let started = node.kong(&[
        "start",
        "-c",
        conf.to_str().unwrap(),
        "--nginx-conf",
        template.to_str().unwrap(),
    ]);
    assert!(started.status.success(), "{started:?}");
    until("both workers", || {
        node.get("/").ok()?.1["pids"]["workers"].get(1).map(drop)
    });
    (node, template, port)
}

fn assert_serves(node: &Node, port: u16) {
    assert!(
        fs::read_to_string(node.prefix().join("nginx.conf"))
            .unwrap()
            .contains(&format!(":{port};"))
    );
    TcpStream::connect(("127.0.0.1", port)).unwrap();
}

#[tokio::test]
async fn a_template_survives_install_failed_upgrade_and_removal() {
    for apply in [Apply::Reload, Apply::Restart] {
        let (node, template, port) = customized();
        let kong = Kong::new(KongConfig {
            nginx_conf: Some(template),
            apply,
            ..node.config()
        });
        let first = node.plugin("hello", "1.0.0", "ngx.shared.mine:set('a', 1)");
        kong.preflight(&first, Preflight::Boot, NO_CONFIGS)
            .await
            .unwrap();
        enact(&kong, &first, &WantedPlugins::default())
            .await
            .unwrap();
        assert_serves(&node, port);

        let failure =
            rolled_back(enact(&kong, &node.plugin("hello", "2.0.0", "error('no')"), &first).await);
        assert!(failure.message.starts_with("Kong said: "), "{failure}");
        assert_serves(&node, port);

        enact(&kong, &without("hello", None), &first).await.unwrap();
        assert_serves(&node, port);
    }
}

#[tokio::test]
async fn an_unknown_or_edited_template_stops_the_change() {
    let (node, template, port) = customized();
    let wanted = node.plugin("hello", "1.0.0", "");
    let before = node.footprint();
    let failure = node
        .gateway()
        .preflight(&wanted, Preflight::Parse, NO_CONFIGS)
        .await
        .unwrap_err();
    assert_eq!(failure.code, Code::NGINX_CONF_DIFFERS);
    assert!(
        failure
            .message
            .contains(&format!("`listen 127.0.0.1:{port}`")),
        "{failure}"
    );
    assert!(failure.message.contains("kong.nginx_conf"), "{failure}");
    assert!(!failure.message.contains("Kong said"), "{failure}");

    let kong = Kong::new(KongConfig {
        nginx_conf: Some(template.clone()),
        ..node.config()
    });
    kong.preflight(&wanted, Preflight::Parse, NO_CONFIGS)
        .await
        .unwrap();
    fs::write(
        &template,
        fs::read_to_string(&template)
            .unwrap()
            .replace("return 204", "return 403"),
    )
    .unwrap();
    let failure = refused(enact(&kong, &wanted, &WantedPlugins::default()).await);
    assert!(failure.message.contains("add `return 403`"), "{failure}");
    assert_eq!(node.footprint(), before);
}

#[tokio::test]
async fn an_edit_in_the_prefix_stops_a_later_change() {
    let node = Node::started("");
    let kong = node.gateway();
    let first = node.plugin("hello", "1.0.0", "");
    enact(&kong, &first, &WantedPlugins::default())
        .await
        .unwrap();

    let file = node.prefix().join("nginx-kong.conf");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "\ngzip on;\n").unwrap();
    let failure = refused(enact(&kong, &without("hello", None), &first).await);
    assert!(failure.message.contains("lose `gzip on`"), "{failure}");
}

#[test]
fn the_doctor_repairs_only_with_the_template() {
    let (node, template, port) = customized();
    node.write_conf(&(node.read_conf() + "plugins = \"bundled\"\n"));
    let fix = |more: &[&str]| -> KctlOutput {
        let mut doctor = std::process::Command::new(kctl_binary());
        doctor.env("KCTL_TEST_ETC", node.path("etc"));
        doctor
            .args(["doctor", "--local", "--fix", "--yes", "--conf"])
            .arg(node.conf());
        doctor
            .arg("--kong")
            .arg(&node.bin)
            .args(more)
            .output()
            .unwrap()
            .into()
    };

    let ran = fix(&[]);
    assert!(ran.out.contains("NGINX_CONF_DIFFERS"), "{ran:?}");
    assert!(node.read_conf().contains('"'), "{ran:?}");
    let ran = fix(&["--nginx-conf", template.to_str().unwrap()]);
    assert!(ran.out.contains("✔ fixed"), "{ran:?}");
    assert!(!node.read_conf().contains('"'), "{ran:?}");
    assert_serves(&node, port);
}

#[tokio::test]
async fn the_preflight_loads_the_stream_subsystem_where_the_node_has_one() {
    let plain = Node::started("");
    let http_only = "require 'ngx.resp'";
    plain
        .gateway()
        .preflight(
            &plain.plugin("hello", "1.0.0", http_only),
            Preflight::Boot,
            NO_CONFIGS,
        )
        .await
        .unwrap();

    let node = Node::started(&format!(
        "stream_listen = 127.0.0.1:{}\n",
        ports::reserve(1).unwrap()[0]
    ));
    let kong = node.gateway();
    let failure = kong
        .preflight(
            &node.plugin("hello", "1.0.0", http_only),
            Preflight::Parse,
            NO_CONFIGS,
        )
        .await
        .unwrap_err();
    assert!(
        failure.message.contains("unsupported subsystem: stream"),
        "{failure}"
    );

    let good = node.plugin("hello", "2.0.0", "");
    kong.preflight(&good, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();
    enact(&kong, &good, &WantedPlugins::default())
        .await
        .unwrap();
    enact(&kong, &without("hello", None), &good).await.unwrap();
}
