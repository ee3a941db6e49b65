//! The certificates of nodes. Each is valid only for the agent installation that it was issued to,
//! and only while that node belongs to the cluster.

use std::path::Path;
use std::sync::Arc;

use kctl_control_plane::access::MAX_ANONYMOUS_MESSAGE;
use kctl_net::network::{Tcp, dialer};
use kctl_net::tls::{Keys, Material, new_key, request_certificate};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent::BootRequest;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_protocol::proto::v1::CertifyRequest;
use kctl_protocol::proto::v1::auth_service_client::AuthServiceClient;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::process::kill;
use kctl_tests::web::block_on;
use kctl_tests::{DevNode, exit_code, until};

use super::{Caller, TIMEOUTS, anonymous_dialer, call};

pub fn grpc_url(cluster: &Cluster) -> String {
    cluster.members()[0]["grpc"].as_str().unwrap().to_owned()
}

pub fn create_join_token(cluster: &Cluster) -> String {
    cluster.json(&["node", "token", "create"])["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn start_with_token(cluster: &Cluster, node: &DevNode) -> Daemon {
    let config = agent_config(node);
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        format!("join_token = {:?}\n{text}", create_join_token(cluster)),
    )
    .unwrap();
    Daemon::agent(&config)
}

/// Whether the member rejects the certificate as revoked, both for secrets and for a renewal.
fn is_revoked(cluster: &Cluster, material: &Material) -> bool {
    let dialer = dialer(Arc::new(Tcp), false).with_keys(Keys::new(material.clone()).unwrap());
    let caller = Caller::without_token(dialer);
    [
        "kctl.agent.v1.AgentService/FetchConfigs",
        "kctl.v1.AuthService/Renew",
    ]
    .iter()
    .all(|method| block_on(call(&caller, &grpc_url(cluster), method)) == "CERTIFICATE_REVOKED")
}

#[test]
fn certificates_of_a_second_installation_and_of_a_decommissioned_node_are_revoked() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let state_dir = Path::new(&node.agent_dir);
    let certificates = Material::load(&state_dir.join("certificates"))
        .unwrap()
        .unwrap();

    // Another machine gets a certificate under the name of the registered node.
    let token = create_join_token(&cluster).parse().unwrap();
    let subject = "node/kong-1".parse().unwrap();
    let second_certificates = block_on(request_certificate(
        Arc::new(Tcp),
        &token,
        &subject,
        Vec::new(),
        "second".into(),
    ))
    .unwrap();
    assert!(is_revoked(&cluster, &second_certificates));
    assert!(!is_revoked(&cluster, &certificates));

    cluster
        .kctl(&["node", "decommission", "kong-1", "--yes", "-m", "sold"])
        .ok();
    until("the certificate to be revoked", || {
        is_revoked(&cluster, &certificates).then_some(())
    });

    // Without its ledger, the agent's state file, the machine looks like a new node.
    kill(&node.agent_pid);
    until("the agent to end", || {
        (cluster.node("kong-1").agent_pid == 0).then_some(())
    });
    std::fs::remove_file(state_dir.join("ledger")).unwrap();
    let agent = Daemon::agent(&agent_config(&node));
    until("the member to reject the agent", || {
        let log = std::fs::read_to_string(cluster.dir.join("log/member-1.log")).unwrap();
        log.contains("CERTIFICATE_REVOKED").then_some(())
    });

    // Only a new join token lets it in again.
    drop(agent);
    let _agent = start_with_token(&cluster, &node);
    until("the node to join again", || {
        (cluster.json(&["node", "list"])[0]["state"] == "Live").then_some(())
    });
}

#[test]
fn a_node_without_a_certificate_cannot_send_a_large_message() {
    let cluster = Cluster::start(1, 1);
    let dialer = anonymous_dialer(&cluster);
    let request = BootRequest {
        token: "x".repeat(MAX_ANONYMOUS_MESSAGE),
        ..BootRequest::default()
    };
    let status = block_on(async {
        let channel = dialer.connect(&grpc_url(&cluster), TIMEOUTS).await.unwrap();
        AgentServiceClient::new(channel)
            .boot_spec(request)
            .await
            .unwrap_err()
    });
    assert_eq!(status.code(), tonic::Code::OutOfRange, "{status}");
}

#[test]
fn one_use_of_a_token_certifies_one_node() {
    let cluster = Cluster::start(1, 1);
    let token = create_join_token(&cluster);
    let (_, request) = new_key().unwrap();
    let dialer = anonymous_dialer(&cluster);
    let request_certificate = |subject: &str, request: &[u8]| {
        let token = token.clone();
        let subject = subject.to_owned();
        let request = request.to_vec();
        block_on(async {
            let mut client = AuthServiceClient::new(
                dialer.connect(&grpc_url(&cluster), TIMEOUTS).await.unwrap(),
            );
            let answer = client
                .certify(CertifyRequest {
                    token,
                    subject,
                    request,
                    ..CertifyRequest::default()
                })
                .await;
            answer
                .map(drop)
                .map_err(|status| Fault::from_status(&status).0.code)
        })
    };

    // An invalid request does not use the token up.
    assert_eq!(
        request_certificate("node/a", b"no request"),
        Err(Code::CERTIFICATE_INVALID)
    );
    assert_eq!(request_certificate("node/a", &request), Ok(()));
    assert_eq!(
        request_certificate("node/a", &request),
        Ok(()),
        "a retry after a lost answer"
    );
    assert_eq!(
        request_certificate("node/b", &request),
        Err(Code::TOKEN_USED)
    );
}

#[test]
fn retiring_the_authority_of_an_absent_node_needs_force_and_a_new_join_token() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let absent_node = cluster.node("kong-2");
    kill(&absent_node.agent_pid);
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    let output = cluster.kctl(&["cluster", "ca", "rotate", "--retire"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("from node/kong-2\n"), "{output:?}");
    cluster
        .kctl(&["cluster", "ca", "rotate", "--retire", "--force"])
        .ok();

    until("the member to trust one authority", || {
        let certificates =
            Material::load(&cluster.dir.join("members/1/data/certificates")).unwrap()?;
        (certificates.trusted.matches("BEGIN").count() == 1).then_some(())
    });

    // The absent node returns by using up a new join token.
    let _agent = start_with_token(&cluster, &absent_node);
    cluster.kctl(&["cluster", "ca", "rotate", "--retire"]).ok();
    let tokens = cluster.json(&["auth", "token", "list"]);
    assert!(
        tokens
            .as_array()
            .unwrap()
            .iter()
            .any(|token| token["state"] == "used"),
        "{tokens:#}"
    );
}
