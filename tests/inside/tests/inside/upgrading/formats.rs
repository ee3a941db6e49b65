//! What a member does with data and agents of another format, and that it leaves a snapshot.

use std::path::Path;
use std::process::Command;

use kctl_protocol::format::Format;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as AgentBody;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_protocol::proto::agent::control_message::Body as LeaderBody;
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_raft::{Disks as _, Sled};
use kctl_state::state::format_migration::replay::FORMAT_FILE;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::Daemon;
use kctl_tests::output::assert_contains;
use kctl_tests::process::stop;
use kctl_tests::wait::deadline;
use kctl_tests::web::block_on;
use kctl_tests::{Cluster, plugins, until};
use tokio_stream::StreamExt as _;

const FUTURE_FORMAT: Format = Format(Format::CURRENT.0 + 1);

fn checksums(dir: &Path) -> String {
    let mut find = Command::new("find");
    KctlOutput::from(
        find.arg(dir)
            .args(["-type", "f", "-exec", "cksum", "{}", "+"])
            .output()
            .unwrap(),
    )
    .ok()
}

#[test]
fn a_cluster_shows_every_version_and_leaves_the_store_of_a_later_build_unchanged() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let version = env!("CARGO_PKG_VERSION");
    let status = until("all versions", || {
        let status = cluster.json(&["status"]);
        let members = status["cluster"]["members"].as_array()?.clone();
        members
            .iter()
            .all(|member| member["version"] == version)
            .then_some(status)
    });
    assert_eq!(status["cluster"]["format"], Format::CURRENT.0);
    assert_eq!(status["nodes"][0]["agent_version"], version);

    // Three members and one agent.
    assert_eq!(
        cluster
            .kctl(&["status", "-v"])
            .ok()
            .matches(version)
            .count(),
        4
    );

    // With the mark of a later build, the member refuses to start and changes no file.
    let data = cluster.dir.join("members/1/data");
    let mark = data.join(FORMAT_FILE);
    until("the mark of this format", || {
        (std::fs::read_to_string(&mark).ok()? == format!("{}\n", Format::CURRENT)).then_some(())
    });
    stop(&cluster.members()[0]["pid"]);
    std::fs::write(&mark, format!("{FUTURE_FORMAT}\n")).unwrap();
    let before = checksums(&data);
    Daemon::member(&cluster.member_config(1)).fails_with("FORMAT_MISMATCH");
    assert_eq!(checksums(&data), before);
}

#[test]
fn a_member_that_stops_leaves_a_snapshot_of_its_format() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    cluster
        .kctl(&["node", "hold", "kong-1", "-m", "<the last write>"])
        .ok();
    stop(&cluster.members()[0]["pid"]);

    let disk = Sled
        .open(&cluster.dir.join("members/1/data/state"))
        .unwrap();
    let records = disk.scan(b"snap/").unwrap();
    let snapshot: Vec<u8> = records.into_iter().flat_map(|(_, part)| part).collect();
    assert_eq!(u32::from(snapshot[0]), Format::CURRENT.0);
    assert_contains(&String::from_utf8_lossy(&snapshot), "<the last write>");
}

/// Connects like an agent of 0.6.0 on the node `old`, and returns the spec that it gets.
fn connect_old_agent(url: &str) -> NodeSpec {
    let hello = pb::Hello {
        node: "old".into(),
        group: "default".into(),
        install_nonce: "nonce".into(),
        agent_version: "0.6.0".into(),
        format: 7,
        status: Some((&NodeStatus::default()).into()),
        ..pb::Hello::default()
    };
    let messages = tokio_stream::once(pb::AgentMessage {
        body: Some(AgentBody::Hello(hello)),
    });
    block_on(async {
        let mut member = AgentServiceClient::connect(url.to_owned()).await.unwrap();
        let answers = member
            .session(messages.chain(tokio_stream::pending()))
            .await
            .unwrap()
            .into_inner();
        let mut specs = answers.filter_map(|message| match message.unwrap().body {
            Some(LeaderBody::Spec(spec)) => Some(spec.try_into().unwrap()),
            _ => None,
        });
        tokio::time::timeout(deadline(), specs.next())
            .await
            .unwrap()
            .unwrap()
    })
}

#[test]
fn an_agent_of_another_format_gets_its_plugins_and_stops_all_but_the_undo_of_a_release() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let release = |version| plugins::working(cluster.temp(), "hello", version);
    cluster.install(&release("1.0.0")).ok();
    cluster.install(&release("2.0.0")).ok();
    cluster
        .kctl(&["config", "set", "hello", "header=x-hello", "--yes"])
        .ok();

    let spec = connect_old_agent(cluster.members()[0]["grpc"].as_str().unwrap());
    assert!(spec.plugins.values().any(|plugin| plugin.enabled.is_some()));
    until("the status to name the agent", || {
        let status = cluster.kctl(&["status"]).stdout;
        status.contains("its agent runs kctl 0.6.0").then_some(())
    });

    cluster
        .install(&release("3.0.0"))
        .fails_with("FORMAT_MISMATCH");
    cluster.remove("hello").fails_with("FORMAT_MISMATCH");
    let set = ["config", "set", "hello", "header=x-other", "--yes"];
    cluster.kctl(&set).fails_with("FORMAT_MISMATCH");
    cluster
        .kctl(&["undo", "3", "--yes"])
        .fails_with("FORMAT_MISMATCH");
    cluster.kctl(&["undo", "2", "--dry-run"]).ok();

    cluster
        .kctl(&[
            "node",
            "decommission",
            "old",
            "--attest",
            "--yes",
            "-m",
            "replaced",
        ])
        .ok();
    cluster.kctl(&set).ok();
}
