//! A harmful change goes back as a whole, also during other changes, faults and clock steps (I34).
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. The value
//! `x-fails` makes it answer with 500.

use std::time::{Duration, Instant};
use std::{fs, slice};

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::container::{Container, Pod};
use kctl_tests::daemon::{Daemon, kctl_days_ahead};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::create_entity;
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, kill, signal, stop};
use kctl_tests::wait::within;
use kctl_tests::{exit_code, plugins, until};
use serde_json::{Value, json};

use super::faults::start_light_clients;
use super::groupwide::{MISBEHAVES_BY_CONFIG, set_header, start_with_managed_config};
use super::{LiveRoute, PLUGIN, access_phase, find_problem, install, until_all_answer};

/// Returns the id of the change once Kong serves its value. The rehearsal would stop it.
fn set_failing_value(cluster: &Cluster) -> String {
    let id = set_header(cluster, "x-fails", &["--detach"]).ok();
    until_all_answer(&cluster.nodes(), 500);
    id.trim().to_owned()
}

fn wait_for_end(cluster: &Cluster, id: &str) -> Value {
    until("the end of the change", || {
        let change = cluster.try_json(&["history", id])?;
        (change["outcome"] != "running").then_some(change)
    })
}

#[track_caller]
fn assert_taken_back(cluster: &Cluster, id: &str) {
    let change = wait_for_end(cluster, id);
    assert_eq!(change["outcome"], "failed", "{change:#}");
    assert_eq!(change["error"]["code"], "ERRORS_ROSE", "{change:#}");
    until_all_answer(&cluster.nodes(), 200);
}

#[test]
fn of_two_changes_at_one_time_only_the_harmful_one_goes_back() {
    let LiveRoute { cluster, upstream } = &start_with_managed_config(1);
    create_entity(
        cluster,
        "/services",
        json!({"name": "y", "url": upstream.url}),
    );
    create_entity(
        cluster,
        "/services/y/routes",
        json!({"name": "y", "paths": ["/y"]}),
    );
    let _clients = start_light_clients(&cluster.nodes());
    for (max_age, flags) in [
        ("max_age=1", &[][..]),
        ("max_age=2", &["--no-traffic-check"]),
    ] {
        let harmless = [
            &["config", "set", "cors", max_age, "--route", "y", "-y"],
            flags,
        ]
        .concat();
        // The leader remembers the rehearsal, so the real command is quick enough to overlap.
        cluster.kctl(&[&harmless[..], &["--dry-run"]].concat()).ok();
        let id = set_header(cluster, "x-fails", &["--detach"]).ok();
        cluster
            .kctl(&[&harmless[..], &["--max-watch", "8s"]].concat())
            .ok();
        assert_taken_back(cluster, id.trim());
        let cors = &cluster.entities(&cluster.nodes()[0], "cors").unwrap()[0];
        assert_eq!(format!("max_age={}", cors["config"]["max_age"]), max_age);
    }
}

#[test]
fn a_value_goes_back_although_its_writer_is_away_for_longer_than_a_watch() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(1);
    let nodes = cluster.nodes();
    let clients = start_light_clients(&nodes);
    let id = set_failing_value(cluster);
    kill(&nodes[0].agent_pid);
    clients.wait_for_more_requests(105);
    let _agent = Daemon::agent(&agent_config(&nodes[0]));
    assert_taken_back(cluster, &id);
}

#[test]
fn a_watch_waits_for_a_route_whose_only_node_has_gone() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(2);
    let nodes = cluster.nodes();
    let (staying, leaving) = nodes.split_at(1);
    let _other_clients = Clients::start_at_rate(staying, "/other", 5);
    let clients = start_light_clients(leaving);
    let id = set_header(cluster, "x-fails", &["--detach"]).ok();
    let id = id.trim();
    // The agent reports the routes of the change before Kong serves its value.
    clients.wait_for_more_requests(3);
    kill(&leaving[0].agent_pid);
    until("the node to be gone", || {
        let output = cluster.kctl(&["node", "decommission", "kong-2", "--attest", "-y"]);
        (output.code == 0).then_some(())
    });

    until("the wait for its route", || {
        let change = cluster.try_json(&["history", id])?;
        assert_eq!(change["outcome"], "running", "{change:#}");
        change
            .to_string()
            .contains("the routes that kong-2 had")
            .then_some(())
    });
    let _moved_clients = start_light_clients(staying);
    let change = wait_for_end(cluster, id);
    assert_eq!(change["error"]["code"], "ERRORS_ROSE", "{change:#}");
    until_all_answer(staying, 200);
}

/// Upgrades to a release that fails `/r`, which only a pod serves. `lose_pod` runs once the pod has
/// the release. `bring_pod` runs once the rollout waits for its route.
fn upgrade_while_pod_is_lost(
    lose_pod: impl FnOnce(&mut Container),
    bring_pod: impl FnOnce(&Cluster, &Pod, &mut Container),
) {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let _other_clients = Clients::start_at_rate(&cluster.nodes(), "/other", 5);
    let pod = Pod::new(cluster, "pod");
    let mut container = pod.start(cluster);
    let pods = slice::from_ref(&pod.node);
    // At this rate, the pod is lost before its errors prove anything.
    let clients = Clients::start_at_rate(pods, "/r", 1);
    clients.wait_for_more_requests(12);

    let code = access_phase("return kong.response.exit(500)");
    let id = install(cluster, "2.0.0", &code, &["--detach"]).ok();
    let id = id.trim();
    until("the pod to load the release", || {
        (pod.loaded_plugins()?[PLUGIN]["version"] == "2.0.0").then_some(())
    });
    lose_pod(&mut container);
    drop(clients);
    until("the wait for its route", || {
        let operation = cluster.try_json(&["operation", "status", id])?;
        assert_eq!(operation["phase"], "Progressing", "{operation:#}");
        let waits = operation.to_string().contains("the routes that pod had");
        waits.then_some(())
    });

    bring_pod(cluster, &pod, &mut container);
    // A load balancer needs a moment too, so the pod's first report has no request.
    let returned = Instant::now();
    until("the pod's first reports", || {
        let operation = cluster.try_json(&["operation", "status", id])?;
        assert_eq!(operation["phase"], "Progressing", "{operation:#}");
        (returned.elapsed() > Duration::from_secs(3)).then_some(())
    });
    let _clients = Clients::start_at_rate(pods, "/r", 2);
    let operation = until("the end of the rollout", || {
        let operation = cluster.try_json(&["operation", "status", id])?;
        (!operation["finished_at"].is_null()).then_some(operation)
    });
    assert_eq!(operation["error"]["code"], "ERRORS_ROSE", "{operation:#}");
    until_all_answer(pods, 200);
}

#[test]
fn a_release_goes_back_although_the_only_pod_of_its_route_is_replaced() {
    upgrade_while_pod_is_lost(
        |container| assert_eq!(container.stop("QUIT"), Some(0)),
        |cluster, pod, container| *container = pod.start(cluster),
    );
}

#[test]
fn a_release_goes_back_although_the_only_pod_of_its_route_falls_silent() {
    upgrade_while_pod_is_lost(
        |container| freeze(&container.agent_pid().unwrap()),
        |_, _, container| signal(&container.agent_pid().unwrap(), "CONT"),
    );
}

#[test]
fn an_agent_without_a_leader_takes_back_a_value_that_fails_every_request() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(1);
    let nodes = cluster.nodes();
    let _clients = start_light_clients(&nodes);
    let member = &cluster.members()[0]["pid"];
    let id = set_failing_value(cluster);
    freeze(member);
    // The lease, the agent's own watch, and the time until Kong's workers have the value.
    within(Duration::from_secs(40), "good answers", || {
        let (status, _) = get(&format!("{}/r", nodes[0].proxy)).ok()?;
        (status == 200).then_some(())
    });
    signal(member, "CONT");
    assert_taken_back(cluster, &id);
}

#[test]
fn an_apply_whose_value_fails_takes_its_release_back_too() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(1);
    let _clients = start_light_clients(&cluster.nodes());
    let code = access_phase(MISBEHAVES_BY_CONFIG);
    let release = plugins::with_live_code(cluster.temp(), PLUGIN, "2.0.0", &code);
    let file = cluster.temp().join("kong.json");
    let commit = json!({
        "_format_version": "3.0",
        "_kctl": {"plugins": [{"name": PLUGIN, "source": release}]},
        "plugins": [{"name": PLUGIN, "route": "r", "config": {"header": "x-fails"}}],
    });
    fs::write(&file, commit.to_string()).unwrap();

    let output = cluster.kctl(&["apply", "-y", "-f", file.to_str().unwrap()]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&output.stderr, "everything is as before");
    assert_eq!(cluster.loaded_versions(PLUGIN), [Some("1.0.0".to_owned())]);
    assert_taken_back(cluster, "3");
}

#[test]
fn a_member_whose_clock_was_a_day_ahead_is_named_and_still_stops_harm() {
    let LiveRoute { cluster, .. } = &start_with_managed_config(1);
    let config = cluster.member_config(1);
    stop(&cluster.members()[0]["pid"]);
    let member = Daemon::start(kctl_days_ahead(1), "control-plane", &config);
    member.wait_for_log("this member is the leader");
    let problem = until("the warning", || find_problem(cluster, "CLOCK_WRONG"));
    assert_contains(&problem.to_string(), "member 1 is 24 hours ahead");
    set_header(cluster, "x-other", &[]).ok();
    member.stop();

    let member = Daemon::member(&config);
    member.wait_for_log("this member is the leader");
    until("the agent", || {
        (cluster.try_json(&["status"])?["attention"] == json!([])).then_some(())
    });
    let _clients = start_light_clients(&cluster.nodes());
    let fails = access_phase("return kong.response.exit(500)");
    install(cluster, "2.0.0", &fails, &[]).fails_with("ERRORS_ROSE");
    until_all_answer(&cluster.nodes(), 200);

    // The history has the times of the corrected clock.
    let created_at = |id| cluster.json(&["history", id])["created_at"].to_string();
    assert!(created_at("4") < created_at("3"));
}
