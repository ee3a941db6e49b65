//! Many nodes with several plugins each: commands and the pages of all members show every node,
//! also on a member that joins later.
//!
//! `KCTL_TEST_NODES` sets the number of nodes (default 300). Thousands of nodes need optimised
//! executables.

use std::path::Path;
use std::process::Command;

use kctl_inside_tests::fleet::agents::Agents;
use kctl_inside_tests::fleet::members::Members;
use kctl_tests::cluster::{KctlOutput, get, kctl_binary};
use kctl_tests::random::env_number;
use kctl_tests::{plugins, until};
use serde_json::Value;

const PLUGINS: [&str; 5] = ["one", "two", "three", "four", "five"];

fn kctl_json(servers: &[String], args: &[&str]) -> Value {
    let mut command = Command::new(kctl_binary());
    let servers = servers.iter().flat_map(|server| ["--server", server]);
    command
        .args(servers)
        .args(["-o", "json"])
        .args(args)
        .env("NO_COLOR", "1");
    let output: KctlOutput = command.output().unwrap().into();
    assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
    serde_json::from_str(&output.stdout).unwrap()
}

/// Installs all plugins with one command, on all nodes at once.
fn install(root: &Path, servers: &[String]) {
    let sources = PLUGINS.map(|name| {
        plugins::working(root, name, "1.0.0")
            .to_str()
            .unwrap()
            .to_owned()
    });
    let mut args = vec!["plugin", "install"];
    args.extend(sources.iter().map(String::as_str));
    args.extend(["--all-nodes", "--waves", "100%", "--max-parallel", "100%"]);
    kctl_json(servers, &args);
}

/// Whether the list has `count` nodes, each with all plugins.
fn is_complete_list(nodes: &Value, count: usize) -> bool {
    let nodes = nodes.as_array().unwrap();
    let has_all_plugins = |node: &Value| {
        node["plugins"]
            .as_array()
            .is_some_and(|p| p.len() == PLUGINS.len())
    };
    nodes.len() == count && nodes.iter().all(has_all_plugins)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_are_shown_by_every_member_and_one_that_joins() {
    let count = usize::try_from(env_number("KCTL_TEST_NODES", 300)).unwrap();
    let temp = tempfile::tempdir().unwrap();
    let mut members = Members::start(&temp.path().join("members"), false);
    let leader = members.leader().await;
    let agents = Agents::start(count, &members, &temp.path().join("lua"));
    agents.wait_until_connected_to(|url| *url == leader).await;
    let root = temp.path().to_owned();
    let servers = members.urls();

    // The command waits for its operations, so the agents must run at the same time.
    tokio::task::spawn_blocking(move || install(&root, &servers))
        .await
        .unwrap();

    // A fourth member joins. Then the commands and every member's API must show all nodes.
    members.join(4).await;
    tokio::task::spawn_blocking(move || {
        let servers = members.urls();
        until("all nodes to be listed with their plugins", || {
            is_complete_list(&kctl_json(&servers, &["node", "list"]), count).then_some(())
        });
        assert_eq!(
            kctl_json(&servers, &["status"])["nodes"]
                .as_array()
                .map(Vec::len),
            Some(count)
        );

        // The text form summarizes the nodes instead of listing them.
        let status = Command::new(kctl_binary())
            .args(["--server", &servers[0], "status"])
            .output();
        let status = KctlOutput::from(status.unwrap()).stdout;
        assert!(
            status.contains(&format!("{count}/{count} nodes")),
            "{status}"
        );
        assert!(status.lines().count() < 100, "{status}");
        for http in members.http_urls() {
            until(&format!("{http} to know all nodes"), || {
                get(&format!("{http}/api/v1/nodes"))
                    .ok()
                    .filter(|(_, body)| is_complete_list(&body["nodes"], count))
            });
            let (status, page) = get(&http).unwrap();
            assert_eq!(status, 200, "{page}");
        }
    })
    .await
    .unwrap();
    agents.stop().await;
}
