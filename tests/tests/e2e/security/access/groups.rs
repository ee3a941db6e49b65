//! The plugin configurations of a group are closed to the people and nodes of another, and their secrets to its viewers.

use std::pin::Pin;
use std::time::Duration;

use kctl_control_plane::access::table::TABLE;
use kctl_net::tls::LIFETIME;
use kctl_shared::proto::agent::agent_service_client::AgentServiceClient;
use kctl_shared::proto::agent::{ConfigWork, Grant};
use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::new_node_in;
use kctl_tests::shapes::reshape;
use kctl_tests::until;
use kctl_tests::web::{block_on, exchange};
use serde_json::json;
use tonic::codegen::Body as _;

use super::machines::grpc;
use super::{Caller, EMPTY, TIMEOUTS, authority, connections, send, token};

const SET: [&str; 5] = [
    "config",
    "set",
    "request-termination",
    "message=opensesame",
    "-y",
];

#[test]
fn a_token_for_one_group_reads_no_configurations_of_another() {
    let cluster = Cluster::start(1, 1);
    assert_eq!(cluster.kctl(&SET).code, 0);
    let run = |group, args: &[&str]| -> KctlOutput {
        let token = token(&cluster, &["--role", "operator", "--group", group]);
        cluster
            .command(args)
            .env("KCTL_TOKEN", token)
            .output()
            .unwrap()
            .into()
    };

    let export = ["config", "export", "--with-secrets"];
    assert!(run("default", &export).out.contains("opensesame"));
    for args in [
        &export[..],
        &["config", "list"],
        &["config", "history"],
        &["config", "undo", "--dry-run"],
        &SET,
    ] {
        let ran = run("test", args);
        assert!(ran.err.contains("GROUP_NOT_ALLOWED"), "{args:?}: {ran:?}");
        assert!(ran.out.is_empty(), "{args:?}: {ran:?}");
    }
}

#[test]
fn a_node_fetches_only_the_configurations_of_its_own_group() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let file = cluster.temp().join("kong.yml");
    std::fs::write(&file, "_format_version: \"3.0\"\n").unwrap();
    reshape(
        &cluster.nodes()[0],
        &[
            ("database", "off"),
            ("declarative_config", file.to_str().unwrap()),
        ],
    );
    until("the group to take the file", || {
        (cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    until("the configuration", || {
        (cluster.kctl(&SET).code == 0).then_some(())
    });
    let _agent = Daemon::agent(&new_node_in(&cluster, "stranger", "test").1);
    until("the other node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });

    // Grants are small numbers, so they are no secret.
    let gets_any = |node: &str| {
        block_on(async {
            let dialer = connections(
                &cluster,
                &authority(&cluster),
                Some(&format!("node/{node}")),
                LIFETIME,
            );
            let mut client =
                AgentServiceClient::new(dialer.connect(&grpc(&cluster), TIMEOUTS).await.unwrap());
            for index in 0..60 {
                let work = ConfigWork {
                    node: node.into(),
                    grant: Some(Grant { index, offset: 0 }),
                    ..ConfigWork::default()
                };
                if client.fetch_configs(work).await.is_ok() {
                    return true;
                }
            }
            false
        })
    };
    assert_eq!([gets_any("kong-1"), gets_any("stranger")], [true, false]);
}

/// Two groups; `default` has the secret of [`SET`].
fn with_secret() -> (Cluster, Daemon) {
    let cluster = Cluster::start(1, 1);
    cluster
        .kctl(&[
            "group",
            "set",
            "--secret-fields",
            "request-termination=config.message",
        ])
        .ok();
    cluster.kctl(&SET).ok();
    let agent = Daemon::agent(&new_node_in(&cluster, "stranger", "test").1);
    until("the other node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });
    (cluster, agent)
}

/// Headers and body of the answer to a gRPC request. Of a stream, what comes at once.
async fn answer(caller: &Caller, url: &str, method: &str, message: &str) -> String {
    let Some(answer) = send(caller, url, method, message).await.unwrap() else {
        return String::new();
    };
    let (head, mut body) = answer.into_parts();
    let mut text = format!("{head:?}");
    let read = async {
        while let Some(Ok(frame)) =
            std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            text += &format!("{frame:?}");
        }
    };
    let _stream = tokio::time::timeout(Duration::from_millis(500), read).await;
    text
}

#[test]
fn no_method_or_route_shows_a_secret_to_another_caller() {
    /// Sets field 2 to true: `with_secrets`, where a request has it.
    const WITH_SECRETS: &str = "\0\0\0\0\x02\x10\x01";
    let (cluster, _agent) = with_secret();
    let caller = |name, role: Option<&[&str]>, subject| Caller {
        name,
        token: role.map(|role| token(&cluster, &[&["--role"], role].concat())),
        dialer: connections(&cluster, &authority(&cluster), subject, LIFETIME),
        may: |_| false,
    };
    let member = cluster.members().remove(0);
    let url = grpc(&cluster);
    let http = member["http"].as_str().unwrap();
    let owner = caller("owner", Some(&["operator", "--group", "default"]), None);
    assert!(
        block_on(answer(
            &owner,
            &url,
            "kctl.v1.ConfigService/List",
            WITH_SECRETS
        ))
        .contains("opensesame")
    );

    for caller in [
        caller("anonymous", None, None),
        caller("viewer", Some(&["viewer"]), None),
        caller(
            "administrator of test",
            Some(&["admin", "--group", "test"]),
            None,
        ),
        caller("node of test", None, Some("node/stranger")),
    ] {
        let bearer = caller
            .token
            .iter()
            .map(|token| format!("Authorization: Bearer {token}\r\n"))
            .collect::<String>();
        for row in TABLE
            .iter()
            .filter(|row| !row.what.ends_with("/Logout") && row.what != "GET /events")
        {
            let answers = match row.what.split_once(' ') {
                Some((_, route)) => {
                    let route = route
                        .replace("nodes/{id}", "nodes/kong-1")
                        .replace(['{', '}'], "");
                    exchange(&caller.dialer, &format!("{http}{route}"), &bearer, "")
                }
                None => [EMPTY, WITH_SECRETS]
                    .map(|message| block_on(answer(&caller, &url, row.what, message)))
                    .concat(),
            };
            assert!(
                !answers.contains("opensesame"),
                "{} as {}",
                row.what,
                caller.name
            );
        }
    }
}

#[test]
fn no_output_or_exit_code_for_another_caller_depends_on_a_secret() {
    let (cluster, _agent) = with_secret();
    let others = [
        &["--role", "viewer"][..],
        &["--role", "admin", "--group", "test"],
    ]
    .map(|role| token(&cluster, role));
    let diff = |token: &str, config: &str| {
        let file = cluster.temp().join("guess.yaml");
        let text = format!(
            "_format_version: \"3.0\"\nplugins:\n- name: request-termination\n  config: {config}\n"
        );
        std::fs::write(&file, text).unwrap();
        let mut diff = cluster.command(&[
            "diff",
            "--exit-code",
            "-o",
            "json",
            "-f",
            file.to_str().unwrap(),
        ]);
        KctlOutput::from(diff.env("KCTL_TOKEN", token).output().unwrap())
    };
    // A guess; a change beside the secret, whose plan has a fingerprint; and one that Kong's validator rejects because of it.
    let configs = [
        "{message: opensesame}",
        "{message: '****', status_code: 418}",
        "{message: '****', body: opensesame}",
    ];
    let answers = || {
        others
            .iter()
            .flat_map(|token| configs.map(|config| format!("{:?}", diff(token, config))))
            .collect::<Vec<_>>()
    };
    diff(&others[0], configs[0]).fails_with("ROLE_TOO_LOW");
    diff(&others[0], "{message: '****'}").ok();
    assert_eq!(diff(&others[0], configs[1]).code, 2);
    let before = answers();

    let node = cluster.node("kong-1");
    let entity = cluster
        .entities(&node, "request-termination")
        .unwrap()
        .remove(0);
    let url = format!(
        "{}/plugins/{}",
        node["admin"].as_str().unwrap(),
        entity["id"].as_str().unwrap()
    );
    let changed = request(
        reqwest::Method::PATCH,
        &url,
        Some(json!({"config": {"message": "another"}})),
    );
    assert_eq!(changed.unwrap().0, 200);
    assert_eq!(answers(), before);
}
