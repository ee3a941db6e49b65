//! A configuration that locks clients out is a problem until it is undone or accepted.
//!
//! The plugin `moody` authenticates: a request needs a key under the name in the field `header`.

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, until};

use super::groupwide::{adopt_config, set_header};
use super::{LiveRoute, access_phase, find_problem, install};

const CHECKS_KEY: &str = "if kong.request.get_query_arg(conf.header) ~= 'opensesame' then \
    return kong.response.exit(401) end";
const TARGET: &str = "/r?x-tried=opensesame";
const CODE: &str = "CONFIG_DENIES";

/// Waits until the route has steady successes, and no problem.
fn wait_until_healthy(cluster: &Cluster, clients: &Clients) {
    let url = format!("{}{TARGET}", cluster.nodes()[0].proxy);
    until("a success", || (get(&url).ok()?.0 == 200).then_some(()));
    wait_for_gauge(cluster, 0);
    clients.wait_for_more_requests(100);
}

fn wait_for_gauge(cluster: &Cluster, value: u32) {
    let url = format!("{}/metrics", cluster.members()[0]["http"].as_str().unwrap());
    let sample = format!("kctl_config_denials{{group=\"default\"}} {value}");
    until(&sample, || {
        let (_, page) = cluster.page(&url)?;
        page.as_str()?.contains(&sample).then_some(())
    });
}

#[test]
fn a_lockout_is_a_problem_until_it_is_undone_or_accepted() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    install(
        cluster,
        "1.1.0",
        &access_phase(CHECKS_KEY),
        &["--no-traffic-check"],
    )
    .ok();
    adopt_config(cluster);
    let clients = Clients::start_at_rate(&cluster.nodes(), TARGET, 20);
    wait_until_healthy(cluster, &clients);

    let output = set_header(cluster, "x-renamed", &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert_contains(&output.stderr, "kctl config accept");
    wait_for_gauge(cluster, 1);
    let problem = find_problem(cluster, CODE).unwrap();
    assert_contains(problem["message"].as_str().unwrap(), "moody, route r");
    let fix = problem["fix"].as_str().unwrap();
    assert_eq!(fix, format!("kctl undo {}", problem["undo"]["id"]));
    assert_contains(&output.stderr, fix);
    cluster.kctl(&Vec::from_iter(fix.split(' ').skip(1))).ok();
    wait_until_healthy(cluster, &clients);

    set_header(cluster, "x-renamed", &[]).ok();
    assert_contains(
        &cluster.kctl(&["config", "accept", "--dry-run"]).ok(),
        "Would accept",
    );
    assert_contains(&cluster.kctl(&["config", "accept"]).ok(), "Accepted");
    wait_for_gauge(cluster, 0);
    assert_contains(
        &cluster.kctl(&["config", "accept"]).ok(),
        "Nothing to accept",
    );
    assert_contains(&cluster.kctl(&["audit"]).ok(), "config.accept");
    cluster.kctl(&["undo", "--yes"]).ok();
    wait_until_healthy(cluster, &clients);

    let group = cluster.json(&["group", "set", "--config-denials", "undo"]);
    assert_eq!(group["config_denials"], "undo");
    let output = set_header(cluster, "x-renamed", &[]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&output.stderr, "--accept 4xx");
    wait_until_healthy(cluster, &clients);

    let stdout = set_header(cluster, "x-renamed", &["--accept", "4xx"]).ok();
    assert_contains(&stdout, "were 4xx");
    assert_eq!(find_problem(cluster, CODE), None);
}
