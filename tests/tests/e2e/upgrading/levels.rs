//! Feature levels: what a cluster shows of them, what older agents get, and data of a later build.

use std::path::Path;
use std::process::Command;

use kctl_control_plane::raft::{MemberAddress, seed};
use kctl_control_plane::state::members::{Member, MemberState};
use kctl_control_plane::state::{self, ClusterState};
use kctl_shared::codes::Code;
use kctl_shared::level::Level;
use kctl_shared::proto::agent::agent_service_client::AgentServiceClient;
use kctl_shared::proto::agent::{
    self as pb, agent_message::Body as Up, control_message::Body as Down,
};
use kctl_shared::spec::{NodeSpec, NodeStatus};
use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation};
use kctl_tests::members::Members;
use kctl_tests::process::stop;
use kctl_tests::wait::deadline;
use kctl_tests::web::block_on;
use kctl_tests::{Cluster, until};
use tokio_stream::StreamExt as _;

const LATER: Level = Level(Level::SUPPORTED.0 + 1);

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

fn until_marked(data: &Path, level: Level) {
    until(&format!("the mark of level {level}"), || {
        (std::fs::read_to_string(data.join("feature-level")).ok()? == format!("{level}\n"))
            .then_some(())
    });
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
    assert_eq!(status["cluster"]["feature_level"], Level::SUPPORTED.0);
    assert_eq!(status["nodes"][0]["agent_version"], version);
    assert_eq!(cluster.kctl(&["status"]).ok().matches(version).count(), 4);

    let data = cluster.dir.join("members/1/data");
    let mark = data.join("feature-level");
    until_marked(&data, Level::SUPPORTED);
    stop(&cluster.members()[0]["pid"]);
    std::fs::write(&mark, format!("{LATER}\n")).unwrap();
    let before = checksums(&data);
    Daemon::member(&cluster.member_config(1)).fails_with("FEATURE_LEVEL");
    assert_eq!(checksums(&data), before);
}

#[test]
fn a_cluster_at_level_3_is_marked_and_rises_once_no_member_holds_it_back() {
    let desk = Workstation::default();
    let member = MemberFile::write(desk.dir(), 1, "http", "");
    let closed = format!("http://{}", Members::free_addresses(1)[0]);
    let own = MemberAddress {
        grpc: member.grpc.clone(),
        raft: closed.clone(),
        ..MemberAddress::default()
    };
    let silent = MemberAddress {
        grpc: closed.clone(),
        raft: closed,
        ..MemberAddress::default()
    };
    let members = [
        (
            1,
            Member {
                address: own.clone(),
                standing: MemberState::Voter,
            },
        ),
        (
            2,
            Member {
                address: silent,
                standing: MemberState::Joining,
            },
        ),
    ];
    let mut state = ClusterState {
        members: members.into(),
        ..ClusterState::default()
    };
    let at = state::LogStamp {
        index: 1,
        offset: 0,
        proposed_at: state.clock,
    };
    state::apply(
        &mut state,
        at,
        state::Command::RaiseFeatureLevel {
            level: Level::THREE,
        },
    )
    .unwrap();
    seed(&member.data_dir, 1, &[(1, own)].into(), 7, &state).unwrap();

    let _running = Daemon::member(&member.path);
    let kctl = |args: &[&str]| desk.kctl(&[&["--server", &member.grpc], args].concat());
    until("a leader", || (kctl(&["status"]).code == 0).then_some(()));
    until_marked(&member.data_dir, Level::THREE);

    kctl(&["cluster", "remove", "2", "--yes"]).ok();
    until_marked(&member.data_dir, Level::SUPPORTED);
}

#[test]
fn a_snapshot_of_a_later_build_is_rejected_without_the_mark() {
    let desk = Workstation::default();
    let member = MemberFile::write(desk.dir(), 1, "http", "");
    let later = ClusterState {
        feature_level: LATER,
        ..ClusterState::default()
    };
    seed(
        &member.data_dir,
        1,
        &[(1, MemberAddress::default())].into(),
        7,
        &later,
    )
    .unwrap();
    Daemon::member(&member.path).fails_with("FEATURE_LEVEL");
}

#[tokio::test]
async fn a_log_of_a_later_build_is_rejected_without_the_mark() {
    let temp = tempfile::tempdir().unwrap();
    let mut members = Members::at(temp.path(), &Members::free_addresses(1), 1_000);
    members.start_all().await.unwrap();
    let raise = vec![state::Command::RaiseFeatureLevel { level: LATER }];
    members
        .confirmed_leader()
        .await
        .propose(raise)
        .await
        .unwrap();

    members.stop(1).await;
    assert_eq!(
        members.start(1).await.unwrap_err().code,
        Code::FEATURE_LEVEL
    );
}

/// Connects like an agent of 0.1.0 that reports `status`. Returns the first `count` specs.
fn specs_for(url: &str, status: &NodeStatus, count: usize) -> Vec<NodeSpec> {
    let hello = pb::Hello {
        node: "old".into(),
        group: "default".into(),
        install_nonce: "nonce".into(),
        agent_version: "0.1.0".into(),
        status: Some(status.into()),
        ..pb::Hello::default()
    };
    let messages = tokio_stream::once(pb::AgentMessage {
        body: Some(Up::Hello(hello)),
    });
    block_on(async {
        let mut member = AgentServiceClient::connect(url.to_owned()).await.unwrap();
        let answers = member
            .session(messages.chain(tokio_stream::pending()))
            .await
            .unwrap()
            .into_inner();
        let specs = answers.filter_map(|message| match message.unwrap().body {
            Some(Down::Spec(spec)) => Some(spec.try_into().unwrap()),
            _ => None,
        });
        tokio::time::timeout(deadline(), specs.take(count).collect())
            .await
            .unwrap()
    })
}

#[test]
fn an_agent_of_the_first_release_gets_specs_that_it_can_hash_and_is_not_encrypted_out() {
    let desk = Workstation::default();
    let member = MemberFile::write(desk.dir(), 1, "http", "");
    let _running = Daemon::member(&member.path);
    let kctl = |args: &[&str]| desk.kctl(&[&["--server", &member.grpc], args].concat());
    until("a leader", || (kctl(&["status"]).code == 0).then_some(()));
    specs_for(&member.grpc, &NodeStatus::default(), 1);
    kctl(&["group", "set", "--secret-fields", "my-auth=config.token"]).ok();

    let has_secrets = |status: &NodeStatus, count| -> Vec<bool> {
        specs_for(&member.grpc, status, count)
            .iter()
            .map(|spec| !spec.secrets.is_empty())
            .collect()
    };
    let first = NodeStatus {
        spec_hash: "any".into(),
        ..NodeStatus::default()
    };
    assert_eq!(
        has_secrets(&NodeStatus::default(), 2),
        [true, false],
        "either build, before its first report"
    );
    assert_eq!(
        has_secrets(
            &NodeStatus {
                configures: true,
                ..first.clone()
            },
            1
        ),
        [true]
    );
    assert_eq!(has_secrets(&first, 1), [false]);

    kctl(&["cluster", "encrypt"]).fails_with("the agents of old have level 1");
    assert!(kctl(&["status"]).ok().contains("its agent runs kctl 0.1.0"));
}
