//! What a scratch Kong takes from its node, and what it reports when it cannot run.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kctl_node_agent::gateway::kong::{Kong, KongConfig, Limits};
use kctl_node_agent::gateway::{Changes as _, Preflight, Runtime as _, WantedPlugins};
use kctl_sandbox::dev::ports;
use kctl_shared::codes::Code;
use kctl_tests::{skip, until};

use super::NO_CONFIGS;
use crate::fixtures::node::{Node, enact, refused};

/// An executable that runs the shell code `first`, and then Kong.
pub fn wrapped(node: &Node, first: &str) -> PathBuf {
    let path = node.path("wrapped");
    fs::write(
        &path,
        format!("#!/bin/sh\n{first}\nexec {} \"$@\"\n", node.bin.display()),
    )
    .unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[tokio::test]
async fn a_scratch_kong_starts_without_the_nodes_listeners_files_and_peers() {
    let port = ports::reserve(1).unwrap()[0];
    let theirs = format!(
        "debug_listen = 127.0.0.1:{port}\nportal_gui_listen = 127.0.0.1:{port}\nfuture_cmd = /theirs\n\
         tracing_write_endpoint = /theirs\nlua_max_post_args = 77\n"
    );
    let node = Node::new(&theirs).with_environment(&[("KONG_PG_HOST", "/theirs")]);
    node.start();
    let seen = node.path("seen");
    let bin = wrapped(
        &node,
        &format!(
            "[ \"$1\" = start ] && (env; cat \"$3\") >{}",
            seen.display()
        ),
    );

    let kong = node.gateway_on(bin, Limits::default());
    kong.preflight(
        &node.plugin("hello", "1.0.0", ""),
        Preflight::Boot,
        NO_CONFIGS,
    )
    .await
    .unwrap();
    let seen = fs::read_to_string(seen).unwrap();
    assert!(seen.contains("lua_max_post_args = 77"), "{seen}");
    assert!(!seen.contains("/theirs"), "{seen}");
    assert!(!seen.contains(&format!(":{port}")), "{seen}");
}

#[tokio::test]
async fn a_scratch_kong_has_the_variables_of_the_running_one_or_says_that_it_does_not() {
    if !rustix::process::geteuid().is_root() {
        return skip("reading the memory of Kong's master may need root");
    }
    let node = Node::new("").with_environment(&[("HELLO_REGION", "north")]);
    node.start();
    let kong = node.gateway();
    let wanted = node.plugin("hello", "1.0.0", "assert(os.getenv('HELLO_REGION'))");
    kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();

    node.stop();
    kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();

    fs::remove_file(node.path("state/master.json")).unwrap();
    let failure = node
        .gateway()
        .preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap_err();
    assert!(
        failure.message.contains("set it for the agent too"),
        "{failure}"
    );
}

#[tokio::test]
async fn no_command_in_a_scratch_prefix_opens_the_nodes_store() {
    let node = Node::new("");
    let store = node.path("store");
    let away = node.path("away");
    node.write_conf(&format!(
        "{}lmdb_environment_path = {}\n",
        node.read_conf(),
        store.display()
    ));
    node.start();
    let kong = node.gateway();
    let wanted = node.plugin("hello", "1.0.0", "");

    // Kong creates a store that is missing.
    fs::rename(&store, &away).unwrap();
    kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();
    assert!(!store.exists());
    fs::rename(&away, &store).unwrap();
    enact(&kong, &wanted, &WantedPlugins::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_template_for_a_database_needs_no_lmdb() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let conf = node.conf();
    let template = node.path("custom.template");
    fs::write(&template, "pid pids/nginx.pid;\nerror_log logs/error.log notice;\nworker_processes 2;\nevents { worker_connections 4096; }\nhttp {\n include 'nginx-kong.conf';\n}\n")
        .unwrap();
    node.stop();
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

    let kong = Kong::new(KongConfig {
        nginx_conf: Some(template),
        ..node.config()
    });
    let wanted = node.plugin("hello", "1.0.0", "");
    kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();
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
    let wanted = node.plugin("hello", "1.0.0", "");
    kong.preflight(&wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .unwrap();
    enact(&kong, &wanted, &WantedPlugins::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_master_that_kong_reload_cannot_find_is_not_down() {
    let node = Node::started("");
    let file = node.prefix().join("pids/nginx.pid");
    let pid = node.pid().unwrap();
    fs::remove_file(&file).unwrap();
    let outcome = enact(
        &node.gateway(),
        &node.plugin("hello", "1.0.0", ""),
        &WantedPlugins::default(),
    )
    .await;
    fs::write(file, pid.to_string()).unwrap();

    let failure = refused(outcome);
    assert!(failure.code == Code::RELOAD_FAILED, "{failure}");
    assert!(
        failure.message.contains(&format!("must hold {pid}")),
        "{failure}"
    );
}

#[tokio::test]
async fn a_time_out_is_no_broken_node() {
    let node = Node::started("");
    let bin = wrapped(&node, "case $1 in config | start) exec sleep 600 ;; esac");
    let kong = node.gateway_on(
        bin,
        Limits {
            command: Duration::from_secs(5),
            ..Limits::default()
        },
    );
    for how in [Preflight::Parse, Preflight::Boot] {
        let failure = kong
            .preflight(&node.plugin("hello", "1.0.0", ""), how, NO_CONFIGS)
            .await
            .unwrap_err();
        assert_eq!(failure.code, Code::KONG_HANGS, "{failure}");
    }
}

#[tokio::test]
async fn without_memory_the_list_is_only_parsed_and_the_node_says_so() {
    let node = Node::started("");
    let started = node.path("started");
    let bin = wrapped(
        &node,
        &format!("[ \"$1\" = start ] && touch {}", started.display()),
    );
    let kong = node.gateway_on(
        bin,
        Limits {
            scratch_memory: u64::MAX,
            ..Limits::default()
        },
    );

    kong.preflight(
        &node.plugin("hello", "1.0.0", ""),
        Preflight::Boot,
        NO_CONFIGS,
    )
    .await
    .unwrap();
    let limits = kong.observe().await.limits;
    assert!(
        limits
            .iter()
            .any(|l| l.code == Code::NO_PREFLIGHT && l.message.contains("memory limit")),
        "{limits:?}"
    );

    for (code, expected) in [
        ("end", Code::PLUGIN_SYNTAX_ERROR),
        ("error('no')", Code::NO_PREFLIGHT),
    ] {
        let failure = kong
            .preflight(
                &node.plugin("hello", "2.0.0", code),
                Preflight::Boot,
                NO_CONFIGS,
            )
            .await
            .unwrap_err();
        assert_eq!(failure.code, expected, "{failure}");
    }
    assert!(!started.exists());
}
