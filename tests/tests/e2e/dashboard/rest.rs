//! The REST API behind the dashboard, in a cluster with many operations or a Kong that is down.

use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node_in;
use kctl_tests::kong_nodes::{stop_kong, str_field};
use kctl_tests::{exit_code, plugins, until};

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
            .map(|name| plugins::working(cluster.temp(), name, "1.0.0"))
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

    // One operation in the group `calm`, then more than a page (50) of newer ones in `default`.
    install("calm", vec!["early".into()]);
    for batch in ["a", "b"] {
        install(
            "default",
            (0..26).map(|number| format!("{batch}{number}")).collect(),
        )
        .ok();
    }

    let leader = cluster.leader();
    let get_json = |path: &str| {
        cluster
            .page(&format!("{}{path}", str_field(&leader, "http")))
            .unwrap()
            .1
    };
    let count_operations = |query| {
        get_json(&format!("/api/v1/operations{query}"))["operations"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(count_operations(""), 50);
    assert_eq!(count_operations("?group=default"), 50);
    assert_eq!(count_operations("?group=calm"), 1);
    assert_eq!(count_operations("?group=none"), 0);
}

#[test]
fn a_kong_that_is_down_makes_a_request_unavailable() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    stop_kong(&cluster.nodes()[0]);

    let url = format!(
        "{}/api/v1/ConfigService/List",
        str_field(&cluster.leader(), "http")
    );
    let (status, fault) = until("the request to fail", || {
        cluster.post(&url).filter(|(status, _)| *status != 200)
    });
    assert_eq!(status, 503);
    assert_eq!(str_field(&fault, "code"), "ADMIN_API_UNREACHABLE");
    assert_eq!(cluster.kctl(&["config", "list"]).code, exit_code::ERROR);
}
