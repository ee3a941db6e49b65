//! Harmful changes that meet a fault: a reboot, full log disks, a lost log, or no leader (I33).
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. The *canary* is
//! the node that gets a release first.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::{
    restart_with_settings, run_kong, stop_kong, str_field, wait_until_served,
};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, kill, signal};
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::wait::within;
use kctl_tests::{DevNode, exit_code, until};
use serde_json::Value;

use super::{LiveRoute, PLUGIN, access_phase, find_problem, install, until_all_answer};

const FAILS: &str = "return kong.response.exit(500)";
const THROWS: &str = "error('no backend')";
/// Light traffic leaves a test the time to act before the leader has a verdict.
const REQUESTS_PER_SECOND: u32 = 3;

pub(super) fn start_light_clients(nodes: &[DevNode]) -> Clients {
    let clients = Clients::start_at_rate(nodes, "/r", REQUESTS_PER_SECOND);
    clients.wait_for_more_requests(15);
    clients
}

/// Returns the id of the operation.
fn start_upgrade(cluster: &Cluster, version: &str, body: &str, flags: &[&str]) -> String {
    let flags = [flags, &["--no-lint", "--detach"]].concat();
    install(cluster, version, &access_phase(body), &flags).ok();
    str_field(&cluster.newest_operation(), "id").to_owned()
}

fn wait_for_failing_canary(nodes: &[DevNode]) -> &DevNode {
    until("a node to answer with 500", || {
        let fails = |node: &&DevNode| {
            get(&format!("{}/r", node.proxy)).is_ok_and(|(status, _)| status == 500)
        };
        nodes.iter().find(fails)
    })
}

fn count_changed_nodes(operation: &Value) -> usize {
    let steps = operation["steps"].as_array().unwrap().iter();
    let waves = steps.filter(|step| step["name"] == "enable");
    let nodes = waves.flat_map(|wave| wave["nodes"].as_array().unwrap());
    nodes.filter(|node| !node["started_at"].is_null()).count()
}

/// Waits for the rollback, and returns the ended operation.
#[track_caller]
fn assert_stopped_at_canary(cluster: &Cluster, id: &str) -> Value {
    let operation = cluster.wait_until_ended(id);
    assert_eq!(operation["phase"], "Failed", "{operation:#}");
    assert_eq!(count_changed_nodes(&operation), 1, "{operation:#}");
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    operation
}

fn start_kong(node: &DevNode) {
    let output = run_kong(node, &["start", "-c", &node.conf, "-p", &node.prefix]);
    assert_contains(&output, "Kong started");
}

/// Reboots the canary at its first 500. Kong then serves for a while before the agent is back.
fn reboot_canary(node_count: usize, loses_logs: bool) -> Value {
    let LiveRoute { cluster, .. } = &LiveRoute::start(node_count, "");
    let nodes = cluster.nodes();
    let clients = start_light_clients(&nodes);
    let id = start_upgrade(cluster, "2.0.0", FAILS, &[]);

    let canary = wait_for_failing_canary(&nodes);
    kill(&canary.agent_pid);
    stop_kong(canary);
    if loses_logs {
        fs::remove_file(Path::new(&canary.prefix).join("logs/access.log")).unwrap();
    }
    start_kong(canary);
    clients.wait_for_more_requests(30);
    let _agent = Daemon::agent(&agent_config(canary));
    assert_stopped_at_canary(cluster, &id)
}

#[test]
fn a_reboot_of_the_canary_does_not_make_its_errors_its_past() {
    let operation = reboot_canary(2, false);
    assert_eq!(operation["error"]["code"], "ERRORS_ROSE", "{operation:#}");
    assert_contains(&operation["steps"].to_string(), "at least ");
}

#[test]
fn the_only_node_fails_a_harmful_release_after_a_reboot_without_its_logs() {
    let operation = reboot_canary(1, true);
    assert_eq!(operation["error"]["code"], "ERRORS_ROSE", "{operation:#}");
}

/// Moves the logs of all nodes to one small disk.
fn give_logs_their_own_disk(cluster: &Cluster) -> Option<SmallFilesystem> {
    let dir = cluster.temp().join("logs");
    let disk = SmallFilesystem::mount(&dir, "size=4m")?;
    for node in cluster.nodes() {
        let [access, error] =
            ["access", "error"].map(|log| format!("{}/{}-{log}.log", dir.display(), node.id));
        restart_with_settings(
            &node,
            &[("proxy_access_log", &access), ("proxy_error_log", &error)],
        );
    }
    Some(disk)
}

/// Also fills the last page of each log, which would take some more lines. Returns the ballast.
fn fill_to_last_byte(disk: &SmallFilesystem) -> PathBuf {
    let ballast = disk.fill(0);
    for entry in fs::read_dir(ballast.parent().unwrap()).unwrap() {
        let mut file = File::options()
            .append(true)
            .open(entry.unwrap().path())
            .unwrap();
        while file.write_all(b"\n").is_ok() {}
    }
    ballast
}

fn wait_until_all_are_blind(cluster: &Cluster) -> Value {
    until("status to show the fault on every node", || {
        let nodes = cluster.json(&["status"])["nodes"].take();
        let is_blind = |node: &Value| node["conditions"].to_string().contains("TRAFFIC_UNSEEN");
        nodes.as_array()?.iter().all(is_blind).then_some(())?;
        find_problem(cluster, "TRAFFIC_UNSEEN")
    })
}

#[test]
fn with_full_log_disks_a_rollout_pauses_unless_a_probe_passes() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    let Some(disk) = give_logs_their_own_disk(cluster) else {
        return;
    };
    let _clients = start_light_clients(&cluster.nodes());
    let ballast = fill_to_last_byte(&disk);
    assert_contains(&wait_until_all_are_blind(cluster).to_string(), "Free space");
    assert_eq!(find_problem(cluster, "STATUSES_UNSEEN"), None);

    // Once there is space, the watch sees the harm.
    let id = start_upgrade(cluster, "2.0.0", THROWS, &[]);
    let paused = cluster.wait_for_reason(&id, "TRAFFIC_UNSEEN");
    assert_contains(
        &paused["waiting_on"].to_string(),
        &format!("kctl operation resume {}", cluster.operation(&id)["change"]),
    );
    assert_eq!(paused["new_traffic"]["incomplete"], true, "{paused:#}");
    fs::remove_file(ballast).unwrap();
    cluster.kctl(&["operation", "resume", &id, "--detach"]).ok();
    assert_stopped_at_canary(cluster, &id);

    // A person may go on without the check, and is asked only once.
    fill_to_last_byte(&disk);
    wait_until_all_are_blind(cluster);
    let id = start_upgrade(cluster, "3.0.0", "", &[]);
    cluster.wait_for_reason(&id, "TRAFFIC_UNSEEN");
    let resumed = cluster.kctl(&["operation", "resume", &id]);
    assert_eq!(resumed.code, exit_code::SUCCESS, "{resumed:?}");
    assert_contains(&resumed.stdout, "cannot read the error log");
    assert!(!resumed.stdout.contains(" errors\n"), "{resumed:?}");

    let probed = install(cluster, "4.0.0", "", &["--probe", "GET /r"]).ok();
    assert_contains(&probed, "2 probes passed");
}

#[test]
fn with_full_log_disks_a_harmful_value_is_undone_once_there_is_space() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let Some(disk) = give_logs_their_own_disk(cluster) else {
        return;
    };
    let nodes = cluster.nodes();
    let _clients = start_light_clients(&nodes);
    let ballast = fill_to_last_byte(&disk);
    wait_until_all_are_blind(cluster);

    let set = [
        "config",
        "set",
        "request-termination",
        "status_code=500",
        "--accept",
        "rehearsal",
    ];
    cluster.kctl(&[&set[..], &["-y", "--detach"]].concat()).ok();
    until_all_answer(&nodes, 500);
    let problem = until("the change to wait", || {
        find_problem(cluster, "CONFIG_WAITING")
    });
    assert_contains(&problem.to_string(), "TRAFFIC_UNSEEN");

    fs::remove_file(ballast).unwrap();
    until_all_answer(&nodes, 200);
}

#[test]
fn a_deleted_log_is_a_fault_until_kong_reopens_it() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let node = &cluster.nodes()[0];
    kill(&node.agent_pid);
    fs::remove_file(Path::new(&node.prefix).join("logs/access.log")).unwrap();
    let _agent = Daemon::agent(&agent_config(node));
    assert_contains(
        &wait_until_all_are_blind(cluster).to_string(),
        "access.log was deleted",
    );

    run_kong(node, &["reload", "-p", &node.prefix]);
    until("the fault to end", || {
        find_problem(cluster, "TRAFFIC_UNSEEN")
            .is_none()
            .then_some(())
    });
}

#[test]
fn an_agent_without_a_leader_rolls_back_a_release_that_fails_every_request() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    let nodes = cluster.nodes();
    let _clients = start_light_clients(&nodes);
    let member = &cluster.members()[0]["pid"];
    let id = start_upgrade(cluster, "2.0.0", FAILS, &[]);

    let canary = wait_for_failing_canary(&nodes);
    freeze(member);
    // The manual promises this time: the lease, and one rollback.
    within(Duration::from_secs(30), "good answers", || {
        let (status, _) = get(&format!("{}/r", canary.proxy)).ok()?;
        (status == 200).then_some(())
    });

    signal(member, "CONT");
    let operation = assert_stopped_at_canary(cluster, &id);
    assert_eq!(operation["error"]["code"], "ERRORS_ROSE", "{operation:#}");
    assert_eq!(
        cluster.loaded_version(canary, PLUGIN).as_deref(),
        Some("1.0.0")
    );
}

#[test]
fn excusing_a_silent_canary_warns_that_it_may_serve_the_release() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    let nodes = cluster.nodes();
    let id = start_upgrade(
        cluster,
        "2.0.0",
        FAILS,
        &["--no-traffic-check", "--bake", "1h"],
    );
    let canary = wait_for_failing_canary(&nodes);
    kill(&canary.agent_pid);
    cluster.kctl(&["operation", "abort", &id, "--detach"]).ok();
    let waiting = cluster.wait_for_reason(&id, "AGENT_UNREACHABLE");
    assert_contains(
        &waiting["waiting_on"].to_string(),
        "it may still serve the release",
    );

    let output = cluster.kctl(&[
        "operation",
        "excuse",
        &id,
        "--node",
        &canary.id,
        "-m",
        "gone",
    ]);
    assert_eq!(output.code, exit_code::SUCCESS, "{output:?}");
    assert_contains(
        &output.stderr,
        &format!("{} may still serve moody 2.0.0", canary.id),
    );
}
