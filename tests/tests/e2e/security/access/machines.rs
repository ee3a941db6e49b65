//! A certificate counts only for the installation that it was issued to, and only while that belongs to the cluster.

use std::path::Path;
use std::sync::Arc;

use kctl_net::network::{Tcp, dialer};
use kctl_net::tls::{Keys, LIFETIME, Material, certify, new_key};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::CertifyRequest;
use kctl_shared::proto::v1::auth_service_client::AuthServiceClient;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::kill;
use kctl_tests::until;
use kctl_tests::web::block_on;

use super::{Caller, TIMEOUTS, authority, call, connections};

pub fn grpc(cluster: &Cluster) -> String {
    cluster.members()[0]["grpc"].as_str().unwrap().to_owned()
}

pub fn join_token(cluster: &Cluster) -> String {
    cluster.json(&["node", "token", "create"])["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn start_with_token(cluster: &Cluster, node: &serde_json::Value) -> Daemon {
    let config = agent_config(node);
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        format!("join_token = {:?}\n{text}", join_token(cluster)),
    )
    .unwrap();
    Daemon::agent(&config)
}

/// Whether the holder of the certificate is kept from both secrets and renewal.
fn is_revoked(cluster: &Cluster, material: &Material) -> bool {
    let dialer = dialer(Arc::new(Tcp), false).with_keys(Keys::new(material.clone()).unwrap());
    let caller = Caller {
        name: "",
        token: None,
        dialer,
        may: |_| false,
    };
    [
        "kctl.agent.v1.AgentService/FetchConfigs",
        "kctl.v1.AuthService/Renew",
    ]
    .iter()
    .all(|method| block_on(call(&caller, &grpc(cluster), method)) == "CERTIFICATE_REVOKED")
}

#[test]
fn a_second_installation_and_a_decommissioned_node_get_nothing() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let state = Path::new(node["agent_dir"].as_str().unwrap());
    let own = Material::load(&state.join("certificates"))
        .unwrap()
        .unwrap();
    let token = join_token(&cluster).parse().unwrap();
    let subject = "node/kong-1".parse().unwrap();
    let second = block_on(certify(
        Arc::new(Tcp),
        &token,
        &subject,
        Vec::new(),
        "second".into(),
    ))
    .unwrap();
    assert!(is_revoked(&cluster, &second));
    assert!(!is_revoked(&cluster, &own));

    assert_eq!(
        cluster
            .kctl(&["node", "decommission", "kong-1", "--yes", "-m", "sold"])
            .code,
        0
    );
    until("the certificate to be revoked", || {
        is_revoked(&cluster, &own).then_some(())
    });

    // With an empty ledger, the machine looks like a new node.
    kill(&node["agent_pid"]);
    until("the agent to end", || {
        (cluster.node("kong-1")["agent_pid"] == 0).then_some(())
    });
    std::fs::remove_file(state.join("ledger")).unwrap();
    let agent = Daemon::agent(&agent_config(&node));
    until("the member to reject the agent", || {
        let log = std::fs::read_to_string(cluster.dir.join("log/member-1.log")).unwrap();
        log.contains("CERTIFICATE_REVOKED").then_some(())
    });

    drop(agent);
    let _agent = start_with_token(&cluster, &node);
    until("the node to join again", || {
        (cluster.json(&["node", "list"])[0]["state"] == "Live").then_some(())
    });
}

#[test]
fn one_use_of_a_token_certifies_one_node() {
    let cluster = Cluster::start(1, 1);
    let token = join_token(&cluster);
    let (_, request) = new_key().unwrap();
    let dialer = connections(&cluster, &authority(&cluster), None, LIFETIME);
    let ask = |subject: &str, request: &[u8]| {
        let token = token.clone();
        let subject = subject.to_owned();
        let request = request.to_vec();
        block_on(async {
            let mut client =
                AuthServiceClient::new(dialer.connect(&grpc(&cluster), TIMEOUTS).await.unwrap());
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
    assert_eq!(ask("node/a", b"no request"), Err(Code::CERTIFICATE_INVALID));
    assert_eq!(ask("node/a", &request), Ok(()));
    assert_eq!(
        ask("node/a", &request),
        Ok(()),
        "a retry after a lost answer"
    );
    assert_eq!(ask("node/b", &request), Err(Code::TOKEN_USED));
}

#[test]
fn retiring_an_authority_locks_an_absent_node_out_only_by_force_and_a_token_brings_it_back() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let away = cluster.node("kong-2");
    kill(&away["agent_pid"]);
    assert_eq!(cluster.kctl(&["cluster", "ca", "rotate"]).code, 0);
    let ran = cluster.kctl(&["cluster", "ca", "rotate", "--retire"]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("from node/kong-2\n"), "{ran:?}");
    let ran = cluster.kctl(&["cluster", "ca", "rotate", "--retire", "--force"]);
    assert_eq!(ran.code, 0, "{ran:?}");

    until("the member to trust one authority", || {
        let own = Material::load(&cluster.dir.join("members/1/data/certificates")).unwrap()?;
        (own.trusted.matches("BEGIN").count() == 1).then_some(())
    });
    let _agent = start_with_token(&cluster, &away);
    let ran = cluster.kctl(&["cluster", "ca", "rotate", "--retire"]);
    assert_eq!(ran.code, 0, "{ran:?}");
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
