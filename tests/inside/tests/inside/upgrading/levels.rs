//! Feature levels, which let different builds of kctl run in one cluster.
//!
//! The cluster's level rises once all members support a higher one. A member *marks* its data
//! directory with that level, in the file `feature-level`, and rejects data of a level above its
//! own. An older agent gets its desired state (its spec) without the fields that it does not know.

use std::path::Path;
use std::process::Command;

use kctl_inside_tests::raft_members::Members;
use kctl_protocol::codes::Code;
use kctl_protocol::level::FeatureLevel;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as AgentBody;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_protocol::proto::agent::control_message::Body as LeaderBody;
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_raft::{MemberAddress, seed};
use kctl_state::state::members::{Member, MemberState};
use kctl_state::state::{self, ClusterState};
use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, free_addresses};
use kctl_tests::output::assert_contains;
use kctl_tests::process::stop;
use kctl_tests::wait::deadline;
use kctl_tests::web::block_on;
use kctl_tests::{Cluster, until};
use tokio_stream::StreamExt as _;

/// The level of a future build.
const FUTURE_LEVEL: FeatureLevel = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);

/// The log position of the stores that these tests write.
const LOG_INDEX: u64 = 7;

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

fn until_marked(data: &Path, level: FeatureLevel) {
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
    assert_eq!(
        status["cluster"]["feature_level"],
        FeatureLevel::SUPPORTED.0
    );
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
    let mark = data.join("feature-level");
    until_marked(&data, FeatureLevel::SUPPORTED);
    stop(&cluster.members()[0]["pid"]);
    std::fs::write(&mark, format!("{FUTURE_LEVEL}\n")).unwrap();
    let before = checksums(&data);
    Daemon::member(&cluster.member_config(1)).fails_with("FEATURE_LEVEL");
    assert_eq!(checksums(&data), before);
}

/// Writes the member's store at level 3, with a member 2 that is still joining and never answers.
fn seed_store_at_level_3(member: &MemberFile) {
    let dead_url = format!("http://{}", free_addresses(1)[0]);
    let own_address = MemberAddress {
        grpc: member.grpc.clone(),
        raft: dead_url.clone(),
        ..MemberAddress::default()
    };
    let dead_address = MemberAddress {
        grpc: dead_url.clone(),
        raft: dead_url,
        ..MemberAddress::default()
    };
    let members = [
        (
            1,
            Member {
                address: own_address.clone(),
                standing: MemberState::Voter,
            },
        ),
        (
            2,
            Member {
                address: dead_address,
                standing: MemberState::Joining,
            },
        ),
    ];
    let mut state = ClusterState {
        members: members.into(),
        ..ClusterState::default()
    };
    let stamp = state::LogStamp {
        index: 1,
        offset: 0,
        proposed_at: state.clock,
    };
    state::apply(
        &mut state,
        stamp,
        state::Command::RaiseFeatureLevel {
            level: FeatureLevel::THREE,
        },
    )
    .unwrap();
    seed(
        &member.data_dir,
        1,
        &[(1, own_address)].into(),
        LOG_INDEX,
        &state,
    )
    .unwrap();
}

#[test]
fn a_cluster_at_level_3_is_marked_and_rises_once_no_member_holds_it_back() {
    let workstation = Workstation::default();
    let member = MemberFile::write(workstation.dir(), 1, "http", "");
    seed_store_at_level_3(&member);

    let _running = Daemon::member(&member.path);
    let kctl = |args: &[&str]| workstation.kctl(&[&["--server", &member.grpc], args].concat());
    until("a leader", || (kctl(&["status"]).code == 0).then_some(()));
    until_marked(&member.data_dir, FeatureLevel::THREE);

    kctl(&["cluster", "remove", "2", "--yes"]).ok();
    until_marked(&member.data_dir, FeatureLevel::SUPPORTED);
}

#[test]
fn a_snapshot_of_a_later_build_is_rejected_without_the_mark() {
    let workstation = Workstation::default();
    let member = MemberFile::write(workstation.dir(), 1, "http", "");
    let future_state = ClusterState {
        feature_level: FUTURE_LEVEL,
        ..ClusterState::default()
    };
    seed(
        &member.data_dir,
        1,
        &[(1, MemberAddress::default())].into(),
        LOG_INDEX,
        &future_state,
    )
    .unwrap();
    Daemon::member(&member.path).fails_with("FEATURE_LEVEL");
}

#[tokio::test]
async fn a_log_of_a_later_build_is_rejected_without_the_mark() {
    let temp = tempfile::tempdir().unwrap();
    let mut members = Members::new(temp.path(), &free_addresses(1), 1_000);
    members.start_all().await.unwrap();
    let raise = vec![state::Command::RaiseFeatureLevel {
        level: FUTURE_LEVEL,
    }];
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
fn receive_specs(url: &str, status: &NodeStatus, count: usize) -> Vec<NodeSpec> {
    let hello = pb::Hello {
        node: "old".into(),
        group: "default".into(),
        install_nonce: "nonce".into(),
        agent_version: "0.1.0".into(),
        status: Some(status.into()),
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
        let specs = answers.filter_map(|message| match message.unwrap().body {
            Some(LeaderBody::Spec(spec)) => Some(spec.try_into().unwrap()),
            _ => None,
        });
        tokio::time::timeout(deadline(), specs.take(count).collect())
            .await
            .unwrap()
    })
}

#[test]
fn an_agent_of_the_first_release_gets_only_fields_it_knows_and_blocks_encryption() {
    let workstation = Workstation::default();
    let member = MemberFile::write(workstation.dir(), 1, "http", "");
    let _running = Daemon::member(&member.path);
    let kctl = |args: &[&str]| workstation.kctl(&[&["--server", &member.grpc], args].concat());
    until("a leader", || (kctl(&["status"]).code == 0).then_some(()));
    // The first connection registers the node `old`.
    receive_specs(&member.grpc, &NodeStatus::default(), 1);
    kctl(&["group", "set", "--secret-fields", "my-auth=config.token"]).ok();

    let has_secrets = |status: &NodeStatus, count| -> Vec<bool> {
        receive_specs(&member.grpc, status, count)
            .iter()
            .map(|spec| !spec.secrets.is_empty())
            .collect()
    };

    // Two builds call themselves 0.1.0. Only the one that reports `configures` knows secret fields.
    // Before the first report the leader cannot tell them apart, and sends a spec for each.
    let first_report = NodeStatus {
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
                ..first_report.clone()
            },
            1
        ),
        [true]
    );
    assert_eq!(has_secrets(&first_report, 1), [false]);

    kctl(&["cluster", "encrypt"]).fails_with("the agents of old have level 1");
    assert_contains(&kctl(&["status"]).ok(), "its agent runs kctl 0.1.0");
}
