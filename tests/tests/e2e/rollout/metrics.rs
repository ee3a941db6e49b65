//! The Prometheus metrics of rollouts, and the alert rules and the Grafana dashboard in
//! deploy/monitoring that use them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::kong_nodes::{str_field, use_on_route};
use kctl_tests::process::stop;
use kctl_tests::{exit_code, plugins, repository_path, skip, until};
use serde_json::{Value, json};

use super::start_install;

fn scrape(cluster: &Cluster, member: &Value) -> String {
    until("the metrics", || {
        let (status, page) = cluster.page(&format!("{}/metrics", str_field(member, "http")))?;
        (status == 200).then(|| page.as_str().unwrap().to_owned())
    })
}

/// The sum of the samples that begin with `prefix`; `None` if there are none.
fn sum_samples(page: &str, prefix: &str) -> Option<u64> {
    let samples = page.lines().filter(|line| line.starts_with(prefix));
    samples
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
        .reduce(|a, b| a + b)
}

/// Waits until the member reports all these sums at once.
pub fn wait_for_metrics(cluster: &Cluster, member: &Value, expected: &[(&str, u64)]) {
    until(&format!("{expected:?} on member {}", member["id"]), || {
        let page = scrape(cluster, member);
        expected
            .iter()
            .all(|(prefix, value)| sum_samples(&page, prefix) == Some(*value))
            .then_some(())
    });
}

#[test]
fn the_enabled_nodes_never_dip_during_an_upgrade_and_it_is_counted_once() {
    const ENABLED: &str = "kctl_plugin_nodes_enabled{";
    const ENABLED_NEW_VERSION: &str =
        r#"kctl_plugin_nodes_enabled{group="default",plugin="moody",version="2.0.0"}"#;
    let cluster = Cluster::start_with(3, 3, &["--no-restart"]);
    let leader = cluster.leader();
    let follower = cluster.follower();
    for member in cluster.members() {
        wait_for_metrics(
            &cluster,
            &member,
            &[
                (r#"kctl_nodes{state="Live"}"#, 3),
                ("kctl_reloads_total", 0),
            ],
        );
    }

    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    for member in [&leader, &follower] {
        wait_for_metrics(&cluster, member, &[(ENABLED, 3)]);
    }

    // Each wave waits for a promotion, so that every mix of versions is scraped.
    let waves = [
        "--canary",
        "1",
        "--waves",
        "1,2,100%",
        "--pause-after",
        "1",
        "--pause-after",
        "2",
    ];
    let id = start_install(
        &cluster,
        &plugins::working(cluster.temp(), "moody", "2.0.0"),
        &waves,
    );

    for wave in 1..=3 {
        until(&format!("wave {wave}"), || {
            let pages = [&leader, &follower].map(|member| scrape(&cluster, member));
            for page in &pages {
                assert_eq!(sum_samples(page, ENABLED), Some(3), "{page}");
            }
            let [leader_page, _] = &pages;
            let has_paused = leader_page.contains("_PAUSED");
            let has_ended = sum_samples(leader_page, "kctl_operations{") == Some(0);
            // Each wave upgrades one more node.
            let is_wave_enabled = sum_samples(leader_page, ENABLED_NEW_VERSION) == Some(wave);
            (is_wave_enabled && (has_paused || has_ended)).then_some(())
        });
        if wave < 3 {
            cluster
                .kctl(&["operation", "promote", &id, "--detach"])
                .ok();
        }
    }

    // Every member counts two operations, and two reloads for each of the three nodes.
    let expected_counts = [
        (
            r#"kctl_operations_ended_total{kind="upgrade",outcome="Succeeded"}"#,
            1,
        ),
        ("kctl_operations_ended_total", 2),
        ("kctl_operation_duration_seconds_count", 2),
        (r#"kctl_node_step_duration_seconds_count{step="enable"}"#, 6),
        (r#"kctl_reloads_total{group="default"}"#, 6),
        ("kctl_rollbacks_total", 0),
    ];

    for member in cluster.members() {
        wait_for_metrics(&cluster, &member, &expected_counts);
    }

    // The former leader replays its log and starts at 0. The others keep their counts under the new
    // leader.
    stop(&leader["pid"]);
    let _restarted = Daemon::member(&cluster.member_config(leader["id"].as_u64().unwrap()));
    wait_for_metrics(
        &cluster,
        &leader,
        &[
            (ENABLED, 3),
            ("kctl_operations_ended_total", 0),
            ("kctl_reloads_total", 0),
        ],
    );
    wait_for_metrics(
        &cluster,
        &follower,
        &[&expected_counts[..], &[(ENABLED, 3)]].concat(),
    );
}

#[test]
fn errors_and_rollbacks_are_counted() {
    let cluster = Cluster::start(1, 1);
    let member = cluster.leader();
    let errors = r#"kctl_plugin_errors_total{group="default",plugin="moody"}"#;
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    wait_for_metrics(&cluster, &member, &[(errors, 0)]);

    // A failed upgrade counts as one rollback.
    assert_eq!(
        cluster
            .install(&plugins::broken_init_worker(
                cluster.temp(),
                "moody",
                "2.0.0"
            ))
            .code,
        exit_code::OPERATION_FAILED
    );

    let expected_counts = [
        (
            r#"kctl_operations_ended_total{kind="upgrade",outcome="Failed"}"#,
            1,
        ),
        (r#"kctl_rollbacks_total{kind="upgrade",cause="failure"}"#, 1),
        ("kctl_rollbacks_total", 1),
        ("kctl_rollback_duration_seconds_count", 1),
    ];
    wait_for_metrics(&cluster, &member, &expected_counts);

    // Without traffic, a release that throws gets installed. Its errors count once clients come.
    let throwing_code = "function Handler:access(conf) return conf.limits.minute end";
    cluster
        .install_with(
            &plugins::with_live_code(cluster.temp(), "moody", "3.0.0", throwing_code),
            &[],
        )
        .ok();
    let before = sum_samples(&scrape(&cluster, &member), errors);
    use_on_route(&cluster, "moody");
    let _clients = Clients::start(&cluster.nodes());
    let page = until("the errors to count", || {
        Some(scrape(&cluster, &member)).filter(|page| sum_samples(page, errors) > before)
    });

    assert_metrics_match_docs_and_rules(&page);
    let file = cluster.temp().join("metrics");
    fs::write(&file, page).unwrap();
    run_promtool(
        Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(File::open(file).unwrap()),
    );
}

/// Checks that the manual lists every exported metric, and that the manual, the alerts and the
/// dashboard name no other.
fn assert_metrics_match_docs_and_rules(page: &str) {
    let metric_names = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words
            .filter(|word| word.starts_with("kctl_"))
            .map(str::to_owned)
            .collect()
    };

    let manual = fs::read_to_string(repository_path("docs/reference/monitoring.md")).unwrap();
    for line in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let metric = line.split(' ').next().unwrap();
        assert!(
            manual.contains(&format!("| `{metric}` |")),
            "docs/reference/monitoring.md lacks {metric}"
        );
    }

    let exported = metric_names(page);
    for file in [
        "docs/reference/monitoring.md",
        "deploy/monitoring/alerts.yml",
        "deploy/monitoring/grafana-dashboard.json",
    ] {
        let used = metric_names(&fs::read_to_string(repository_path(file)).unwrap());
        assert!(used.len() > 5, "{file} names only {used:?}");
        let unknown: Vec<_> = used.difference(&exported).collect();
        assert!(unknown.is_empty(), "{file}: {unknown:?}");
    }
}

/// Checks that the command succeeds. Marks the test as skipped if promtool cannot run.
fn run_promtool(command: &mut Command) {
    match command.output() {
        Ok(output) => drop(KctlOutput::from(output).ok()),
        Err(error) => skip(format!("promtool: {error}")),
    }
}

#[test]
fn promtool_accepts_the_rules_and_the_queries_of_the_dashboard() {
    let directory = repository_path("deploy/monitoring");
    run_promtool(
        Command::new("promtool")
            .args(["check", "rules"])
            .arg(directory.join("alerts.yml")),
    );
    run_promtool(
        Command::new("promtool")
            .args(["test", "rules"])
            .arg(directory.join("alerts.test.yml")),
    );

    // promtool cannot read a dashboard, so wrap each of its queries in a recording rule.
    let dashboard = fs::read_to_string(directory.join("grafana-dashboard.json")).unwrap();
    let dashboard = dashboard
        .replace("$__rate_interval", "5m")
        .replace("$__range", "6h");
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|p| p["targets"].as_array().unwrap());
    let rules: Vec<_> = targets
        .enumerate()
        .map(|(n, target)| json!({"record": format!("query:{n}"), "expr": target["expr"]}))
        .collect();
    assert!(!rules.is_empty());

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &file,
        json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string(),
    )
    .unwrap();
    run_promtool(
        Command::new("promtool")
            .args(["check", "rules"])
            .arg(file.path()),
    );
}
