//! What weeks and months do to a cluster. libfaketime moves the clocks of its processes.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::daemon::{Daemon, Workstation};
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::stop;
use kctl_tests::{plugins, until};

use super::authorities::{EC, authority, member_with};

/// kctl with a clock that is `days` ahead. The command `faketime` would stay between the test and the process.
fn after(days: u32) -> Command {
    let library = Command::new("faketime")
        .args(["-m", "now", "printenv", "LD_PRELOAD"])
        .output()
        .unwrap();
    let mut kctl = Command::new(kctl_binary());
    kctl.env("LD_PRELOAD", KctlOutput::from(library).ok().trim())
        .env("FAKETIME", format!("+{days}d"));
    kctl.env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("NO_FAKE_STAT", "1");
    kctl
}

#[test]
fn after_a_month_registered_nodes_return_by_themselves_but_not_revoked_or_late_ones() {
    let cluster = Cluster::start_with(3, 3, &["--no-restart"]);
    // The first certificates of a development cluster last a year. Those that the cluster issues last a week.
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    until("new certificates", || {
        (cluster.kctl(&["cluster", "ca", "rotate", "--retire"]).code == 0).then_some(())
    });
    let nodes = cluster.nodes();
    nodes.iter().for_each(|node| stop(&node["agent_pid"]));
    let attest = [
        "node",
        "decommission",
        "kong-3",
        "--attest",
        "--yes",
        "-m",
        "stolen",
    ];
    until("the node to be gone", || {
        (cluster.kctl(&attest).code == 0).then_some(())
    });
    cluster
        .members()
        .iter()
        .for_each(|member| stop(&member["pid"]));
    let members = |days| {
        [1, 2, 3].map(|id| Daemon::start(after(days), "control-plane", &cluster.member_config(id)))
    };
    let agent = |days, n: usize| Daemon::start(after(days), "node-agent", &agent_config(&nodes[n]));

    let running = (members(30), [0, 1, 2].map(|n| agent(30, n)));
    let source = plugins::good(cluster.temp(), "later", "1.0.0");
    running
        .0
        .iter()
        .for_each(|member| member.until_said("member is up"));
    let mut install = after(30);
    install
        .args(["plugin", "install", "--all-nodes"])
        .arg(source)
        .env("KCTL_CONFIG", cluster.dir.join("kctl.toml"));
    KctlOutput::from(install.output().unwrap()).ok();
    assert_eq!(
        cluster.loaded_on("later"),
        [Some("1.0.0".into()), Some("1.0.0".into()), None]
    );
    running.1[2].until_said("CERTIFICATE_REVOKED");
    drop(running);

    // The renewed certificates ended on day 37.
    let running = members(128);
    agent(128, 0).until_said("CERTIFICATE_EXPIRED");
    drop(running);
    for id in 1..=3 {
        let config = cluster.member_config(id);
        fs::write(
            &config,
            fs::read_to_string(&config).unwrap() + "renew_expired_days = 100\n",
        )
        .unwrap();
    }
    let _running = members(128);
    agent(128, 0).until_said("renewed this node's certificate");
}

#[test]
fn the_end_of_the_authority_and_of_a_login_is_announced() {
    let desk = Workstation::default();
    authority(&desk, "ca", EC, "");
    let member = member_with(&desk, 1, "ca");
    let running = Daemon::member(&member.path);
    desk.login(&member);
    desk.kctl(&["doctor"]).ok();

    // The authority lasts 100 days, a login 90.
    drop(running);
    let running = Daemon::start(after(80), "control-plane", &member.path);
    running.until_said("member is up");
    for verb in ["status", "doctor"] {
        let ran = desk.run(after(80), &[verb]);
        assert!(ran.out.contains("AUTHORITY_EXPIRING"), "{ran:?}");
        assert!(ran.out.contains("TOKEN_EXPIRING"), "{ran:?}");
    }
}

#[test]
fn a_failing_renewal_shows_at_once_and_every_expiry_is_a_metric() {
    let cluster = Cluster::start(1, 1);
    let file = Path::new(cluster.nodes()[0]["agent_dir"].as_str().unwrap()).join("certificates");
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    let fails = || cluster.kctl(&["status"]).ok().contains("RENEWAL_FAILED");
    until("the warning", || fails().then_some(()));

    let url = format!("{}/metrics", cluster.members()[0]["http"].as_str().unwrap());
    let kinds = ["authority", "member", "node", "token"]
        .map(|kind| format!("_timestamp_seconds{{kind=\"{kind}\""));
    until("the metrics", || {
        let metrics = cluster.page(&url)?.1.as_str()?.to_owned();
        (metrics.contains("code=\"RENEWAL_FAILED\"")
            && kinds.iter().all(|kind| metrics.contains(kind)))
        .then_some(())
    });

    fs::remove_dir(&file).unwrap();
    until("the warning to end", || (!fails()).then_some(()));
}
