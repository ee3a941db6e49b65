//! What users and the log learn when members go away.

use std::fs;
use std::process::Stdio;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::{exit_code, plugins, until};

#[test]
fn an_absent_member_is_one_line_in_the_leaders_log() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let log_path = cluster
        .dir
        .join(format!("log/member-{}.log", cluster.leader_id()));
    let follower = cluster.follower();
    let start = fs::read_to_string(&log_path).unwrap().len();
    let wait_for_line = |words: &str| {
        until(words, || {
            let log = fs::read_to_string(&log_path).unwrap().split_off(start);
            log.contains(words).then_some(log)
        })
    };

    kill(&follower["pid"]);
    wait_for_line("has not answered");
    let id = follower["id"].as_u64().unwrap();
    let _member = Daemon::member(&cluster.member_config(id));
    let log = wait_for_line("answers again");

    let warnings: Vec<_> = log.lines().filter(|line| line.contains("WARN")).collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert_contains(warnings[0], &format!("member {id} (http"));
}

#[test]
fn a_command_that_loses_the_members_says_how_to_follow_its_change() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let source = plugins::working(cluster.temp(), "slow", "1.0.0");
    let install = [
        "plugin",
        "install",
        source.to_str().unwrap(),
        "--all-nodes",
        "--bake",
        "1h",
    ];
    let mut command = cluster.command(&install);
    let running = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let id = until("the operation", || {
        let status = cluster.json(&["status"]);
        let operation = status["operations"].get(0)?;
        Some(str_field(operation, "id").to_owned())
    });
    cluster.wait_for_reason(&id, "BAKING");

    kill(&cluster.members()[0]["pid"]);
    let output = KctlOutput::from(running.wait_with_output().unwrap());
    assert_eq!(output.code, exit_code::UNAVAILABLE, "{output:?}");
    assert_contains(&output.stderr, "the change continues");
    assert_contains(&output.stderr, "kctl operation status 1 -w");
    assert!(!output.stderr.contains("--local"), "{output:?}");
}
