//! What a member does with data and agents of another format, and that it leaves a snapshot.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kctl_net::network::{Tcp, dialer};
use kctl_net::tls::{Keys, Material};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::format::Format;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as AgentBody;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_protocol::proto::agent::control_message::Body as LeaderBody;
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_raft::{Disks as _, PEER_TIMEOUTS, Sled};
use kctl_state::state::format_migration::replay::FORMAT_FILE;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::output::assert_contains;
use kctl_tests::process::stop;
use kctl_tests::wait::deadline;
use kctl_tests::web::block_on;
use kctl_tests::{Cluster, DevNode, plugins, until};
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

/// Connects in place of the node's stopped agent, like one of 0.6.0. Returns the spec that it gets.
fn connect_old_agent(url: &str, node: &DevNode) -> NodeSpec {
    let state_dir = Path::new(&node.conf).with_file_name("agent");
    let ledger = Ledger::peek(&state_dir).unwrap();
    let material = Material::load(&state_dir.join("certificates")).unwrap();
    let keys = Keys::new(material.unwrap()).unwrap();
    let stored_spec = ledger.spec.unwrap();
    let hello = pb::Hello {
        node: node.id.clone(),
        group: "default".into(),
        install_nonce: ledger.nonce,
        boot_counter: ledger.boot,
        epoch: stored_spec.epoch,
        generation: stored_spec.generation,
        agent_version: "0.6.0".into(),
        format: 7,
        status: Some((&NodeStatus::default()).into()),
        ..pb::Hello::default()
    };
    let messages = tokio_stream::once(pb::AgentMessage {
        body: Some(AgentBody::Hello(hello)),
    });
    block_on(async {
        let dialer = dialer(Arc::new(Tcp), false).with_keys(keys);
        let channel = dialer.channel(url, PEER_TIMEOUTS).unwrap();
        let answers = AgentServiceClient::new(channel)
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

    let node = cluster.node("kong-1");
    stop(&node.agent_pid);
    let spec = connect_old_agent(cluster.members()[0]["grpc"].as_str().unwrap(), &node);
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

    let _upgraded_agent = Daemon::agent(&agent_config(&node));
    until("the group to take changes", || {
        (cluster.kctl(&set).code == 0).then_some(())
    });
}
