//! What REST and the pages answer in a cluster that is busy or partly silent.

use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::new_node_in;
use kctl_tests::shapes::{stop_kong, text};
use kctl_tests::{plugins, until};

#[test]
fn a_busy_group_hides_no_operation_of_another() {
    let cluster = Cluster::start(1, 1);
    let _agent = Daemon::agent(&new_node_in(&cluster, "calm-1", "calm").1);
    until("the other node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });
    let install = |group, names: Vec<String>| {
        let paths: Vec<_> = names
            .iter()
            .map(|name| plugins::good(cluster.temp(), name, "1.0.0"))
            .collect();
        let mut args = vec![
            "plugin",
            "install",
            "--group",
            group,
            "--no-lint",
            "--preflight",
            "parse",
        ];
        args.extend(paths.iter().map(|path| path.to_str().unwrap()));
        cluster.kctl(&args)
    };
    install("calm", vec!["early".into()]);
    for batch in ["a", "b"] {
        install(
            "default",
            (0..26).map(|number| format!("{batch}{number}")).collect(),
        )
        .ok();
    }

    let leader = cluster.leader();
    let page = |path: &str| {
        cluster
            .page(&format!("{}{path}", text(&leader, "http")))
            .unwrap()
            .1
    };
    let listed = |query| {
        page(&format!("/api/v1/operations{query}"))["operations"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(
        ["", "?group=default", "?group=calm", "?group=none"].map(listed),
        [50, 50, 1, 0]
    );
}

#[test]
fn a_kong_that_is_down_makes_a_request_unavailable() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    stop_kong(&cluster.nodes()[0]);

    let url = format!(
        "{}/api/v1/ConfigService/List",
        text(&cluster.leader(), "http")
    );
    let (status, fault) = until("the request to fail", || {
        cluster.post(&url).filter(|(status, _)| *status != 200)
    });
    assert_eq!(
        (status, text(&fault, "code")),
        (503, "ADMIN_API_UNREACHABLE")
    );
    assert_eq!(cluster.kctl(&["config", "list"]).code, 1);
}
