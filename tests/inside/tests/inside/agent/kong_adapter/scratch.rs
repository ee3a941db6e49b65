//! The scratch Kong: a second Kong in a temporary prefix, in which a preflight tests plugins.
//!
//! It must touch nothing of the running Kong. These tests check which settings it inherits,
//! and what the agent reports when it cannot run.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kctl_kong::config::KongConfig;
use kctl_kong_adapter::{Kong, Limits};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::PreflightCheck;
use kctl_reconcile::gateway::{PluginListChanges as _, Preflight, Runtime as _};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_stand_in::dev::ports;
use kctl_tests::single_node::Node;
use kctl_tests::{skip, until};

use super::{NO_CONFIGS, boot_preflight};
use crate::fixtures::adapter::{WithAdapter as _, enact, expect_refused};

/// An executable that runs `shell_code`, and then Kong.
pub fn write_kong_wrapper(node: &Node, shell_code: &str) -> PathBuf {
    let path = node.path("wrapped");
    fs::write(
        &path,
        format!(
            "#!/bin/sh\n{shell_code}\nexec {} \"$@\"\n",
            node.bin.display()
        ),
    )
    .unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[tokio::test]
async fn a_scratch_kong_starts_without_the_nodes_listeners_files_and_peers() {
    // The port and the value `/node-only` mark the settings that must not reach the scratch Kong.
    let port = ports::reserve(1).unwrap()[0];
    // Of these settings, only `lua_max_post_args` is safe to inherit.
    let node_settings = format!(
        "debug_listen = 127.0.0.1:{port}\n\
         portal_gui_listen = 127.0.0.1:{port}\n\
         future_cmd = /node-only\n\
         tracing_write_endpoint = /node-only\n\
         lua_max_post_args = 77\n"
    );
    let node = Node::new(&node_settings).with_environment(&[("KONG_PG_HOST", "/node-only")]);
    node.start();

    // Record the environment and the kong.conf of the scratch Kong.
    let recording = node.path("seen");
    let bin = write_kong_wrapper(
        &node,
        &format!(
            "[ \"$1\" = start ] && (env; cat \"$3\") >{}",
            recording.display()
        ),
    );

    let kong = node.gateway_on(bin, Limits::default());
    boot_preflight(&kong, &node.write_plugin("hello", "1.0.0", ""))
        .await
        .unwrap();
    let recording = fs::read_to_string(recording).unwrap();
    assert!(recording.contains("lua_max_post_args = 77"), "{recording}");
    assert!(!recording.contains("/node-only"), "{recording}");
    assert!(!recording.contains(&format!(":{port}")), "{recording}");
}

#[tokio::test]
async fn a_scratch_kong_inherits_the_environment_of_the_running_kong() {
    if !rustix::process::geteuid().is_root() {
        return skip("reading the memory of Kong's master may need root");
    }
    let node = Node::new("").with_environment(&[("HELLO_REGION", "north")]);
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "assert(os.getenv('HELLO_REGION'))");
    boot_preflight(&kong, &wanted).await.unwrap();

    // The agent remembers the master's variables, so it still has them while Kong is down.
    node.stop();
    boot_preflight(&kong, &wanted).await.unwrap();

    // No setting names the variable, so a new agent lacks it. The error says how to supply it.
    let failure = boot_preflight(&node.gateway(), &wanted).await.unwrap_err();
    assert!(
        failure.message.contains("set it for the agent too"),
        "{failure}"
    );
}

#[tokio::test]
async fn no_command_in_a_scratch_prefix_opens_the_nodes_store() {
    let node = Node::new("");
    let store = node.path("store");
    let moved_store = node.path("away");
    node.write_conf(&format!(
        "{}lmdb_environment_path = {}\n",
        node.read_conf(),
        store.display()
    ));
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");

    // Move the node's LMDB store away. A command that opened the store would create it again.
    fs::rename(&store, &moved_store).unwrap();
    boot_preflight(&kong, &wanted).await.unwrap();
    assert!(!store.exists());
    fs::rename(&moved_store, &store).unwrap();
    enact(&kong, &wanted, &WantedPlugins::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_template_for_a_database_needs_no_lmdb() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };

    // Restart Kong with a template that has no directives for LMDB, the store of DB-less mode.
    let conf = node.conf();
    let template = node.path("custom.template");
    let text = "pid pids/nginx.pid;\n\
        error_log logs/error.log notice;\n\
        worker_processes 2;\n\
        events { worker_connections 4096; }\n\
        http {\n include 'nginx-kong.conf';\n}\n";
    fs::write(&template, text).unwrap();
    node.stop();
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

    let kong = Kong::new(KongConfig {
        nginx_conf: Some(template),
        ..node.config()
    });
    let wanted = node.write_plugin("hello", "1.0.0", "");
    boot_preflight(&kong, &wanted).await.unwrap();
    enact(&kong, &wanted, &WantedPlugins::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn commands_run_as_kongs_master_whoever_owns_the_prefix() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can give a prefix to another user");
    }
    let node = Node::started("");
    assert!(
        Command::new("chown")
            .args(["-R", "4711:4711"])
            .arg(node.prefix())
            .status()
            .unwrap()
            .success()
    );

    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    boot_preflight(&kong, &wanted).await.unwrap();
    enact(&kong, &wanted, &WantedPlugins::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_missing_pid_file_reports_reload_failed_not_kong_down() {
    let node = Node::started("");
    let file = node.prefix().join("pids/nginx.pid");
    let pid = node.pid().unwrap();
    fs::remove_file(&file).unwrap();
    let outcome = enact(
        &node.gateway(),
        &node.write_plugin("hello", "1.0.0", ""),
        &WantedPlugins::default(),
    )
    .await;
    fs::write(file, pid.to_string()).unwrap();

    let failure = expect_refused(outcome);
    assert_eq!(failure.code, Code::RELOAD_FAILED, "{failure}");
    assert!(
        failure.message.contains(&format!("must hold {pid}")),
        "{failure}"
    );
}

#[tokio::test]
async fn a_preflight_timeout_reports_kong_hangs() {
    let node = Node::started("");
    let bin = write_kong_wrapper(&node, "case $1 in config | start) exec sleep 600 ;; esac");
    let kong = node.gateway_on(
        bin,
        Limits {
            command: Duration::from_secs(5),
            ..Limits::default()
        },
    );

    for mode in [Preflight::Parse, Preflight::Boot] {
        let failure = kong
            .preflight(&node.write_plugin("hello", "1.0.0", ""), mode, NO_CONFIGS)
            .await
            .unwrap_err();
        assert_eq!(failure.code, Code::KONG_HANGS, "{failure}");
    }
}

#[tokio::test]
async fn without_enough_memory_the_preflight_only_parses_and_the_node_reports_it() {
    let node = Node::started("");
    let start_marker = node.path("started");
    let bin = write_kong_wrapper(
        &node,
        &format!("[ \"$1\" = start ] && touch {}", start_marker.display()),
    );
    let kong = node.gateway_on(
        bin,
        Limits {
            scratch_memory: u64::MAX,
            ..Limits::default()
        },
    );

    let wanted = node.write_plugin("hello", "1.0.0", "");
    let check = kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS).await;
    assert_eq!(check, Ok(PreflightCheck::Parsed));
    let warnings = kong.observe().await.warnings;
    assert!(
        warnings
            .iter()
            .any(|warning| warning.code == Code::NO_PREFLIGHT
                && warning.message.contains("memory limit")),
        "{warnings:?}"
    );

    // Broken plugins are still rejected, without a start of Kong.
    for (lua_code, expected) in [
        ("end", Code::PLUGIN_SYNTAX_ERROR),
        ("error('no')", Code::NO_PREFLIGHT),
    ] {
        let failure = boot_preflight(&kong, &node.write_plugin("hello", "2.0.0", lua_code))
            .await
            .unwrap_err();
        assert_eq!(failure.code, expected, "{failure}");
    }
    assert!(!start_marker.exists());
}
