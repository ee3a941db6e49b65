//! A follower forwards requests to the leader, together with the caller's identity. So a client or
//! an agent needs to reach only one member.

use kctl_net::tls::Token;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::StatusRequest;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::{Daemon, Workstation};
use kctl_tests::extra_nodes::new_node;
use kctl_tests::network_cluster::{Encryption, MEMBERS, NODES, NetworkCluster, WORKSTATION};
use kctl_tests::relay::Relay;
use kctl_tests::web::block_on;
use kctl_tests::{plugins, until};

use super::{TIMEOUTS, create_token, dialer_as};

#[test]
fn a_person_and_a_node_that_reach_only_a_follower_can_do_everything() {
    let Some(net) = NetworkCluster::start(Encryption::On) else {
        return;
    };
    until("all members to vote", || {
        let members = net.kctl(&["cluster", "members"]).stdout;
        (members.matches("voter").count() == 3).then_some(())
    });
    let token = net
        .kctl(&[
            "auth", "token", "create", "--role", "operator", "--name", "remote",
        ])
        .ok();

    // Cut the user's machine and one node off from all members but one follower.
    let leader = net.leader(None);
    let follower = MEMBERS
        .into_iter()
        .find(|member| *member != leader)
        .unwrap();
    for member in MEMBERS.into_iter().filter(|member| *member != follower) {
        for host in [WORKSTATION, NODES[0]] {
            net.hosts.drop_packets(member, host);
        }
    }

    // Log in at the follower, then install and remove a plugin through it.
    let url = format!("https://{}:7101", net.hosts.address(follower));
    net.kctl(&[
        "auth",
        "login",
        &url,
        "--token",
        token.trim(),
        "--context",
        "remote",
    ])
    .ok();
    let kctl = |args: &[&str]| net.kctl(&[&["--context", "remote"], args].concat());
    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    let stdout = kctl(&["plugin", "install", source.to_str().unwrap(), "--all-nodes"]).ok();
    assert!(stdout.contains("on 3 nodes"), "{stdout}");

    let removal = kctl(&[
        "plugin",
        "remove",
        "remote",
        "--all-nodes",
        "--yes",
        "--detach",
    ])
    .ok();
    kctl(&["operation", "status", removal.trim(), "-w"]).ok();

    // Every node took part, and the leader applied the user's identity and role.
    assert_eq!(NODES.map(|n| net.sighup_count(n)), [2; 3]);
    assert!(
        kctl(&["audit", "--plugin", "remote"])
            .ok()
            .contains("remote ("),
        "the token is the author"
    );
    kctl(&["auth", "token", "list"]).fails_with("ROLE_TOO_LOW");
}

#[test]
fn a_login_and_a_join_work_through_a_forwarded_port() {
    let cluster = Cluster::start(3, 1);
    let relay = Relay::start(
        cluster.follower()["grpc"]
            .as_str()
            .unwrap()
            .trim_start_matches("https://"),
    )
    .unwrap();
    let url = format!("https://{}", relay.address);
    let workstation = Workstation::default();
    let viewer = create_token(&cluster, &["--role", "viewer"]);
    workstation
        .kctl(&["auth", "login", &url, "--token", &viewer])
        .ok();

    // Give a new agent only the relay's address. Its join token, the first quoted value of its
    // configuration, also lists the members, so remove them from it.
    let (_, config) = new_node(&cluster, "kong-9");
    let text = std::fs::read_to_string(&config).unwrap();
    let mut join: Token = text.split('"').nth(1).unwrap().parse().unwrap();
    join.members.clear();
    let other_lines = text
        .lines()
        .filter(|line| !line.starts_with("join_token") && !line.starts_with("control_plane"));
    let other_lines = other_lines.collect::<Vec<_>>().join("\n");
    std::fs::write(
        &config,
        format!("join_token = \"{join}\"\ncontrol_plane = [{url:?}]\n{other_lines}"),
    )
    .unwrap();
    let _agent = Daemon::agent(&config);
    until("the node to join", || {
        workstation
            .kctl(&["node", "list"])
            .ok()
            .contains("kong-9")
            .then_some(())
    });
}

#[test]
fn only_members_may_forward_a_request() {
    let cluster = Cluster::start(1, 1);
    let url = cluster.leader()["grpc"].as_str().unwrap().to_owned();
    // Sends a request that claims to be forwarded, and returns its error.
    let send_as_forwarded = |subject| {
        let dialer = dialer_as(&cluster, subject);
        let mut request = tonic::Request::new(StatusRequest {});

        // This header describes the original caller. The value is `null` in Base64, which stands
        // for a caller without a certificate.
        request
            .metadata_mut()
            .insert("kctl-forwarded", "bnVsbA==".parse().unwrap());
        let answer = block_on(async {
            ClusterServiceClient::new(dialer.connect(&url, TIMEOUTS).await.unwrap())
                .status(request)
                .await
        });
        Fault::from_status(&answer.unwrap_err()).0
    };

    assert_eq!(
        send_as_forwarded(Some("member/2")).code,
        Code::CREDENTIALS_REQUIRED,
        "it gets none of the member's rights"
    );
    for subject in [None, Some("node/kong-1")] {
        assert_eq!(
            send_as_forwarded(subject).message,
            "only members forward requests"
        );
    }
}
