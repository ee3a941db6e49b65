//! Harm to one configuration of a gateway with many routes and light traffic.
//!
//! The faulty releases harm only clients of the service `partners`. `--accept rehearsal` lets them
//! reach a node.

use std::time::Duration;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::everyday::traffic::{Request, Traffic, send};
use kctl_tests::everyday::{
    KEYS, PARTNERS, ROUTES_PER_SERVICE, SERVICES, WRONG_KEY, format_path, set_up, write_release,
};
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::assert_contains;
use kctl_tests::until;

use super::releases::assert_rolled_back;
use super::{find_problem, format_undo_of_newest, reload_counts};

const NODES: usize = 2;
/// The requests a second for the other services, on all nodes together.
const OTHERS_PER_SECOND: usize = 8;
const ACCEPTS_ALL: &str = "";
const DENIES_ALL: &str = "return kong.response.exit(403)";
const FAILS: &str = "return kong.response.exit(500)";

fn start_other_clients(cluster: &Cluster) -> Traffic {
    let services = Vec::from_iter(SERVICES.into_iter().filter(|name| *name != PARTNERS));
    Traffic::start_random(cluster.nodes(), &services, OTHERS_PER_SECOND as f64)
}

/// Sends each node one request a second, for the routes in turn. Every second key is wrong.
fn start_partners(cluster: &Cluster) -> Traffic {
    let nodes = cluster.nodes();
    Traffic::start((0_usize..).map(move |number| {
        let second = number / NODES;
        Request {
            gap: Duration::from_secs(1) / NODES as u32,
            node: nodes[number % NODES].clone(),
            path: format_path(PARTNERS, second % ROUTES_PER_SERVICE),
            key: [KEYS[0], WRONG_KEY][second % 2],
        }
    }))
}

fn upgrade(cluster: &Cluster, version: &str, code: &str) -> KctlOutput {
    let source = write_release(cluster.temp(), version, code);
    cluster.install_with(&source, &["--accept", "rehearsal"])
}

#[track_caller]
fn assert_partners_are_served(cluster: &Cluster) {
    let path = format_path(PARTNERS, 0);
    for node in cluster.nodes() {
        assert_eq!(send(&node, &path, KEYS[0]), Some(200), "{}", node.id);
        assert_eq!(send(&node, &path, WRONG_KEY), Some(401), "{}", node.id);
    }
}

#[test]
fn the_rehearsal_keeps_accepted_wrong_keys_and_errors_from_every_node() {
    let cluster = &Cluster::start_with(1, NODES, &["--no-restart"]);
    let _upstream = set_up(cluster);
    let before = reload_counts(cluster);

    for (version, code) in [("2.0.0", ACCEPTS_ALL), ("2.1.0", FAILS)] {
        let source = write_release(cluster.temp(), version, code);
        let output = cluster.install_with(&source, &[]);
        assert_rolled_back(&output, &["REHEARSAL_FAILED"]);
        let trial = format!("kctl plugin try {}", source.display());
        assert!(output.stderr.contains(&trial), "{output:?}");
    }
    assert_eq!(reload_counts(cluster), before);
}

#[test]
fn a_release_that_harms_a_quiet_configuration_reaches_one_node() {
    let cluster = &Cluster::start_with(1, NODES, &["--no-restart"]);
    let _upstream = set_up(cluster);
    let _others = start_other_clients(cluster);
    let partners = start_partners(cluster);
    partners.wait_for_more_answers(30 * NODES);

    for (version, code, status, error) in [
        ("2.0.0", ACCEPTS_ALL, 200, "DENIALS_VANISHED"),
        ("2.1.0", DENIES_ALL, 403, "REJECTIONS_ROSE"),
        ("2.2.0", FAILS, 500, "ERRORS_ROSE"),
    ] {
        let before = reload_counts(cluster);
        let output = upgrade(cluster, version, code);
        assert_rolled_back(&output, &[error]);
        let counts = reload_counts(cluster).into_iter().zip(before);
        let reloaded = counts.filter(|(now, before)| now > before).count();
        assert_eq!(reloaded, 1, "{output:?}");

        partners.wait_for_more_answers(ROUTES_PER_SERVICE * NODES);
        assert_partners_are_served(cluster);
        let mut harm = partners.take_wrong_answers();
        harm.retain(|answer| answer.status == status);
        let first = harm.first().expect("no client met the release");
        assert!(
            harm.iter().all(|answer| answer.node == first.node),
            "{harm:?}"
        );
        let duration = harm.last().unwrap().at - first.at;
        println!("{error}: {} wrong answers in {duration:.1?}", harm.len());
    }
}

#[test]
fn harm_on_a_rare_route_shows_later_with_the_undo_of_its_change() {
    let cluster = &Cluster::start_with(1, NODES, &["--no-restart"]);
    let _upstream = set_up(cluster);
    let others = start_other_clients(cluster);
    let nodes = cluster.nodes();
    let path = format_path(PARTNERS, 0);
    for node in nodes.iter().cycle().take(12) {
        others.wait_for_more_answers(OTHERS_PER_SECOND / 2);
        assert_eq!(send(node, &path, KEYS[0]), Some(200));
    }
    // After this pause, the watch expects no request on the route.
    others.wait_for_more_answers(10 * OTHERS_PER_SECOND);

    upgrade(cluster, "2.0.0", DENIES_ALL).ok();
    let undo = format_undo_of_newest(cluster);
    cluster
        .kctl(&["config", "set", "cors", "--service", "search", "-y"])
        .ok();
    assert_ne!(format_undo_of_newest(cluster), undo);

    let mut turns = nodes.iter().cycle();
    let problem = until("a problem with an undo", || {
        assert_eq!(send(turns.next()?, &path, KEYS[0]), Some(403));
        let status = cluster.json(&["status"]);
        let mut problems = status["attention"].as_array()?.iter();
        problems.find(|item| item["undo"].is_object()).cloned()
    });
    assert_eq!(str_field(&problem, "fix"), undo, "{problem}");
    assert_contains(&cluster.kctl(&["status"]).stdout, &undo);

    cluster.kctl(&Vec::from_iter(undo.split(' ').skip(1))).ok();
    assert_partners_are_served(cluster);
    until("the problem to end", || {
        find_problem(cluster, str_field(&problem, "code"))
            .is_none()
            .then_some(())
    });
    assert_eq!(cluster.entities(&nodes[0], "cors").unwrap().len(), 1);
}
