//! The expiry and renewal of certificates, authorities and tokens. libfaketime moves the clocks of
//! the processes ahead by weeks and months.

use std::fs;
use std::path::Path;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::{Daemon, Workstation, kctl_days_ahead};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::process::stop;
use kctl_tests::{plugins, until};

use super::authorities::{GENERATE_EC_KEY, write_authority, write_member_config};

#[test]
fn an_expired_node_certificate_is_renewed_unless_it_is_revoked_or_too_old() {
    let cluster = Cluster::start_with(3, 3, &["--no-restart"]);
    // The first certificates of a development cluster last a year. Rotate the authority to replace
    // them with regular ones, which last a week.
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    until("new certificates", || {
        (cluster.kctl(&["cluster", "ca", "rotate", "--retire"]).code == 0).then_some(())
    });

    // Revoke one node, and shut the whole cluster down.
    let nodes = cluster.nodes();
    for node in &nodes {
        stop(&node.agent_pid);
    }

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

    for member in &cluster.members() {
        stop(&member["pid"]);
    }
    let start_members = |days| {
        [1, 2, 3].map(|id| {
            Daemon::start(
                kctl_days_ahead(days),
                "control-plane",
                &cluster.member_config(id),
            )
        })
    };
    let start_agent = |days, n: usize| {
        Daemon::start(
            kctl_days_ahead(days),
            "node-agent",
            &agent_config(&nodes[n]),
        )
    };

    // On day 30 the certificates have expired. The registered nodes renew theirs all the same.
    let members = start_members(30);
    let agents = [0, 1, 2].map(|n| start_agent(30, n));
    let source = plugins::working(cluster.temp(), "later", "1.0.0");
    for member in &members {
        member.wait_for_log("member is up");
    }

    let mut install = kctl_days_ahead(30);
    install
        .args(["plugin", "install", "--all-nodes"])
        .arg(source)
        .env("KCTL_CONFIG", cluster.dir.join("kctl.toml"));
    KctlOutput::from(install.output().unwrap()).ok();
    assert_eq!(
        cluster.loaded_versions("later"),
        [Some("1.0.0".into()), Some("1.0.0".into()), None]
    );

    agents[2].wait_for_log("CERTIFICATE_REVOKED");
    drop(members);
    drop(agents);

    // The renewed certificates ended on day 37. On day 128 that is 91 days ago, which is too long
    // for a renewal until the members' limit is raised to 100 days.
    let members = start_members(128);
    start_agent(128, 0).wait_for_log("CERTIFICATE_EXPIRED");
    drop(members);
    for id in 1..=3 {
        let config = cluster.member_config(id);
        fs::write(
            &config,
            fs::read_to_string(&config).unwrap() + "renew_expired_days = 100\n",
        )
        .unwrap();
    }
    let _running = start_members(128);
    start_agent(128, 0).wait_for_log("renewed this node's certificate");
}

#[test]
fn the_end_of_the_authority_and_of_a_login_is_announced() {
    let workstation = Workstation::default();
    write_authority(&workstation, "ca", GENERATE_EC_KEY, "");
    let member = write_member_config(&workstation, 1, "ca");
    let member_process = Daemon::member(&member.path);
    workstation.login(&member);
    workstation.kctl(&["doctor"]).ok();

    // The authority lasts 100 days and a login 90, so both are about to expire on day 80.
    drop(member_process);
    let member_process = Daemon::start(kctl_days_ahead(80), "control-plane", &member.path);
    member_process.wait_for_log("member is up");
    for verb in ["status", "doctor"] {
        let output = workstation.run(kctl_days_ahead(80), &[verb]);
        assert!(output.stdout.contains("AUTHORITY_EXPIRING"), "{output:?}");
        assert!(output.stdout.contains("TOKEN_EXPIRING"), "{output:?}");
    }
}

#[test]
fn a_failing_renewal_shows_at_once_and_every_expiry_is_a_metric() {
    let cluster = Cluster::start(1, 1);
    // A directory in the place of the file makes the agent's renewal fail.
    let file = Path::new(&cluster.nodes()[0].agent_dir).join("certificates");
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    let is_failure_reported = || cluster.kctl(&["status"]).ok().contains("RENEWAL_FAILED");
    until("the warning", || is_failure_reported().then_some(()));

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
    until("the warning to end", || {
        (!is_failure_reported()).then_some(())
    });
}
