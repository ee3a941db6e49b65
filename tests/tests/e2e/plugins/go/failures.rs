//! Failures of plugins in Go: releases that do not start or that panic, killed servers and keepers
//! (the processes that restart servers), and deleted files.
//!
//! The test plugin *guards* a route by checking a key. `wrong_statuses_during` sends requests with
//! and without that key, and returns the nodes that answered one wrongly.

use std::fs;

use kctl_tests::go::{
    EXPECTED_STATUSES, Mode, NAME, probe_statuses, processes, wait_until_guarded,
    wrong_statuses_during,
};
use kctl_tests::kong_nodes::{run_kong, stop_kong};
use kctl_tests::output::wait_for_status;
use kctl_tests::process::{kill, wait_for_exit};
use kctl_tests::{DevNode, until};

use super::{
    KEEPER, NEWEST_KONG, ServerPids, conf, files, install, lua_dir, start_guarded_cluster,
    wait_for_single_server,
};

const MIB: u64 = 1 << 20;

#[test]
fn a_release_that_cannot_start_fails_before_any_reload() {
    let Some((cluster, nodes)) = start_guarded_cluster(2, "3.4.2") else {
        return;
    };
    let state = || {
        Vec::from_iter(nodes.iter().map(|node| {
            (
                cluster.sighup_count(node),
                conf(node),
                wait_for_single_server(node),
            )
        }))
    };
    let before = state();

    let affected_nodes = wrong_statuses_during(&nodes, || {
        install(&cluster, "2.0.0", Mode::NoStart)
            .fails_with("does not start: it exited with code 1: ");
    });
    assert_eq!(affected_nodes, [].into());
    assert_eq!(state(), before);
}

#[test]
fn a_release_that_panics_reaches_one_node_and_is_rolled_back() {
    let Some((cluster, nodes)) = start_guarded_cluster(3, NEWEST_KONG) else {
        return;
    };

    for (version, mode) in [("2.0.0", Mode::Panic), ("3.0.0", Mode::PanicSome)] {
        let affected_nodes = wrong_statuses_during(&nodes, || {
            let output = install(&cluster, version, mode);
            // The panic quotes the key.
            assert!(!output.stderr.contains("secret"), "{output:?}");
            let expected_parts = ["PLUGIN_SERVER_DOWN", "panic: ", "(at main.go:"];
            assert_ne!(output.code, 0, "{output:?}");
            for part in expected_parts {
                assert!(output.stderr.contains(part), "{part}: {output:?}");
            }
        });

        // Only the clients of one node were affected.
        assert_eq!(affected_nodes.len(), 1, "{affected_nodes:?}");
        assert_eq!(
            cluster.loaded_versions(NAME),
            vec![Some("1.0.0".to_owned()); 3]
        );
        for node in &nodes {
            assert_eq!(probe_statuses(node), EXPECTED_STATUSES);
        }
    }
}

fn has_server_log_open(pid: u32) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .filter_map(|descriptor| descriptor.path().read_link().ok())
        .any(|path| path.ends_with("output.log"))
}

#[test]
fn the_server_outlives_its_keeper_and_the_agent_and_is_restarted() {
    let Some((cluster, nodes)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &nodes[0];
    let ServerPids { server, keeper } = wait_for_single_server(node);

    // A new keeper takes the running server over from a killed one.
    let affected_nodes = wrong_statuses_during(&nodes, || {
        kill(&keeper.into());
        until("another keeper", || {
            (wait_for_single_server(node).keeper != keeper).then_some(())
        });

        // The keeper opens the log once it has found the server.
        until("the takeover", || {
            has_server_log_open(wait_for_single_server(node).keeper).then_some(())
        });
    });
    assert_eq!(affected_nodes, [].into());
    assert_eq!(wait_for_single_server(node).server, server);

    // An exit shows in the status, with the release.
    kill(&server.into());
    wait_for_status(&cluster, "my-auth 1.0.0 crashes: its server ");
    wait_until_guarded(&nodes);

    // The server does not need the agent.
    let server = wait_for_single_server(node).server;
    let affected_nodes = wrong_statuses_during(&nodes, || {
        kill(&node.agent_pid);
        wait_for_exit(&node.agent_pid);
        wait_until_guarded(&nodes);
    });
    assert_eq!(affected_nodes, [].into());

    // The keeper restarts the server without the agent too.
    kill(&server.into());
    until("another server", || {
        (wait_for_single_server(node).server != server).then_some(())
    });
    wait_until_guarded(&nodes);
}

#[test]
fn after_a_reboot_without_an_agent_the_first_request_is_checked() {
    let Some((_cluster, nodes)) = start_guarded_cluster(1, "3.4.2") else {
        return;
    };
    let node = &nodes[0];

    // Simulate a reboot: end every process of the node.
    let ServerPids { server, keeper } = wait_for_single_server(node);
    kill(&node.agent_pid);
    stop_kong(node);
    for pid in [keeper, server].map(Into::into) {
        kill(&pid);
        wait_for_exit(&pid);
    }

    let kong_output = run_kong(node, &["start", "-c", &node.conf, "-p", &node.prefix]);
    assert_eq!(probe_statuses(node), EXPECTED_STATUSES, "{kong_output}");

    // The server inherited none of Kong's ports: with Kong stopped, nothing answers (status 0).
    stop_kong(node);
    assert_eq!(probe_statuses(node), [0, 0]);
    assert_eq!(processes(lua_dir(node), KEEPER).len(), 1);
}

#[test]
fn deleted_settings_and_server_directories_are_restored_and_the_log_is_rotated() {
    let Some((cluster, nodes)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &nodes[0];
    let original_conf = conf(node);
    let reloads = cluster.sighup_count(node);
    let lines = |conf: &str| std::collections::BTreeSet::from_iter(conf.lines().map(str::to_owned));

    // The agent restores a deleted setting without a reload.
    let remaining_lines = original_conf
        .lines()
        .filter(|line| !line.contains("_socket"));
    fs::write(
        &node.conf,
        remaining_lines
            .map(|line| format!("{line}\n"))
            .collect::<String>(),
    )
    .unwrap();
    until("the setting", || {
        (lines(&conf(node)) == lines(&original_conf)).then_some(())
    });
    assert_eq!(cluster.sighup_count(node), reloads);

    assert_log_is_rotated(node);

    // Each directory `gen/N` has links to the releases that Kong loads. Delete all these links; the
    // agent's cleanup must still keep the running server. To see that a cleanup has run, create the
    // unused directory `gen/0` and wait until it is gone.
    let pids = wait_for_single_server(node);
    for link in &files(&lua_dir(node).join("gen")) {
        fs::remove_file(link).unwrap();
    }
    fs::create_dir(lua_dir(node).join("gen/0")).unwrap();
    until("a collection", || {
        (!lua_dir(node).join("gen/0").exists()).then_some(())
    });
    assert_eq!(wait_for_single_server(node), pids);
    assert_eq!(probe_statuses(node), EXPECTED_STATUSES);

    // If the server's own directory disappears, a new server starts.
    until("the home to go", || {
        fs::rename(lua_dir(node).join("run"), cluster.temp().join("gone")).ok()
    });
    until("another server", || {
        (wait_for_single_server(node).server != pids.server).then_some(())
    });
    wait_until_guarded(&nodes);
}

/// A log of 5 MiB is rotated, and 1 MiB of it is kept.
fn assert_log_is_rotated(node: &DevNode) {
    let log = files(lua_dir(node))
        .into_iter()
        .find(|file| file.ends_with("output.log"))
        .unwrap();
    fs::write(&log, vec![b'x'; 5 << 20]).unwrap();
    let size = |file| fs::metadata(file).map_or(0, |file| file.len());
    until("a short log", || {
        (size(log.clone()) < MIB && size(log.with_extension("log.1")) == MIB).then_some(())
    });
}
