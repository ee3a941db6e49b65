//! Isolation of plugin configurations. People and nodes of one group cannot read those of another,
//! and viewers cannot read the secret fields of their own group.

use std::pin::Pin;
use std::time::Duration;

use kctl_control_plane::access::table::TABLE;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_protocol::proto::agent::{ConfigWork, Grant};
use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node_in;
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::output::assert_contains;
use kctl_tests::web::{block_on, send_raw_request};
use kctl_tests::{exit_code, until};
use serde_json::json;
use tonic::codegen::Body as _;

use super::machines::grpc_url;
use super::rest::Curl;
use super::{Caller, EMPTY_MESSAGE, TIMEOUTS, create_token, dialer_as, send};

/// Configures a plugin in the group `default`, with the secret `opensesame`.
const SET_SECRET: [&str; 5] = [
    "config",
    "set",
    "request-termination",
    "message=opensesame",
    "-y",
];

#[test]
fn a_token_for_one_group_reads_no_configurations_of_another() {
    let cluster = Cluster::start(1, 1);
    cluster.kctl(&SET_SECRET).ok();
    let run = |group, args: &[&str]| -> KctlOutput {
        let token = create_token(&cluster, &["--role", "operator", "--group", group]);
        cluster
            .command(args)
            .env("KCTL_TOKEN", token)
            .output()
            .unwrap()
            .into()
    };

    let export = ["config", "export", "--with-secrets"];
    assert_contains(&run("default", &export).stdout, "opensesame");
    for args in [
        &export[..],
        &["config", "list"],
        &["history"],
        &["undo", "--dry-run"],
        &SET_SECRET,
    ] {
        let output = run("test", args);
        assert!(
            output.stderr.contains("GROUP_NOT_ALLOWED"),
            "{args:?}: {output:?}"
        );
        assert!(output.stdout.is_empty(), "{args:?}: {output:?}");
    }
}

#[test]
fn a_node_fetches_only_the_configurations_of_its_own_group() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let file = cluster.temp().join("kong.yml");
    std::fs::write(&file, "_format_version: \"3.0\"\n").unwrap();
    restart_with_settings(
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
        (cluster.kctl(&SET_SECRET).code == 0).then_some(())
    });
    let _agent = Daemon::agent(&new_node_in(&cluster, "other-node", "test").1);
    until("the other node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });

    // A node fetches configurations with its grant, the log position of the entry that lets it act.
    // Another node could guess that, so try every position of this short log.
    let can_fetch_configs = |node: &str| {
        block_on(async {
            let dialer = dialer_as(&cluster, Some(&format!("node/{node}")));
            let mut client = AgentServiceClient::new(
                dialer.connect(&grpc_url(&cluster), TIMEOUTS).await.unwrap(),
            );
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
    assert!(can_fetch_configs("kong-1"));
    assert!(!can_fetch_configs("other-node"));
}

/// Two groups; `default` has the secret of [`SET_SECRET`].
fn start_with_secret() -> (Cluster, Daemon) {
    let cluster = Cluster::start(1, 1);
    cluster
        .kctl(&[
            "group",
            "set",
            "--secret-fields",
            "request-termination=config.message",
        ])
        .ok();
    cluster.kctl(&SET_SECRET).ok();
    let agent = Daemon::agent(&new_node_in(&cluster, "other-node", "test").1);
    until("the other node to join", || {
        cluster.json(&["node", "list"]).get(1).cloned()
    });
    (cluster, agent)
}

#[test]
fn changes_are_limited_to_the_group_of_a_token_and_show_no_secret() {
    let (cluster, _agent) = start_with_secret();
    let member = cluster.members().remove(0);
    let connect = |role: &str, group: &str| {
        let token = create_token(&cluster, &["--role", role, "--group", group]);
        Curl::new(&cluster, &member, None).with_token(token)
    };

    let outsider = connect("operator", "test");
    for method in ["List", "Get", "Start", "Undo"] {
        let (_, answer) = outsider.post(
            &format!("ChangeService/{method}"),
            &json!({"group": "default"}),
        );
        assert_eq!(answer["code"], "GROUP_NOT_ALLOWED", "{method}: {answer}");
    }
    // A step cannot name another group than its change.
    let removal = json!({"group": "default", "plugin": "absent", "target": {"all_nodes": true}});
    let change = json!({"group": "test", "steps": [{"removals": [removal]}]});
    let (_, answer) = outsider.post("ChangeService/Start", &change);
    assert_contains(&answer.to_string(), "in group test");

    let viewer = connect("viewer", "default");
    let details = viewer
        .call("ChangeService/Get", &json!({"id": 1}))
        .to_string();
    assert_contains(&details, "request-termination, global: created");
    assert!(!details.contains("opensesame"), "{details}");
    let (_, answer) = viewer.post("ChangeService/List", &json!({"intent": "guess"}));
    assert_eq!(answer["code"], "ROLE_TOO_LOW");

    connect("operator", "default").call("ChangeService/Undo", &json!({"id": 1}));
    until("the undo", || {
        let details = viewer.call("ChangeService/Get", &json!({"id": 1, "brief": true}));
        (details["change"]["outcome"] == "undone").then_some(())
    });
}

/// The headers and the body of the response to a gRPC request. A stream is read for half a second.
async fn response_text(caller: &Caller, url: &str, method: &str, message: &str) -> String {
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
    /// A gRPC message that sets field 2 to true: `with_secrets`, where a request has it.
    const WITH_SECRETS: &str = "\0\0\0\0\x02\x10\x01";
    let (cluster, _agent) = start_with_secret();
    let caller = |name, role: Option<&[&str]>, subject| Caller {
        name,
        token: role.map(|role| create_token(&cluster, &[&["--role"], role].concat())),
        dialer: dialer_as(&cluster, subject),
        passes_rule: |_| false,
    };
    let member = cluster.members().remove(0);
    let url = grpc_url(&cluster);
    let http = member["http"].as_str().unwrap();

    // The request does return the secret to a caller who has the right.
    let owner = caller("owner", Some(&["operator", "--group", "default"]), None);
    assert!(
        block_on(response_text(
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
        caller("node of test", None, Some("node/other-node")),
    ] {
        let bearer = match &caller.token {
            Some(token) => format!("Authorization: Bearer {token}\r\n"),
            None => String::new(),
        };

        // Logging out would revoke the token, and the event stream never ends.
        for rule in TABLE
            .iter()
            .filter(|rule| !rule.endpoint.ends_with("/Logout") && rule.endpoint != "GET /events")
        {
            // A route is written as `GET /path`, and a gRPC method has no space.
            let answers = match rule.endpoint.split_once(' ') {
                Some((_, route)) => {
                    let route = route
                        .replace("nodes/{id}", "nodes/kong-1")
                        .replace(['{', '}'], "");
                    send_raw_request(&caller.dialer, &format!("{http}{route}"), &bearer, "")
                }
                None => [EMPTY_MESSAGE, WITH_SECRETS]
                    .map(|message| block_on(response_text(&caller, &url, rule.endpoint, message)))
                    .concat(),
            };
            assert!(
                !answers.contains("opensesame"),
                "{} as {}",
                rule.endpoint,
                caller.name
            );
        }
    }
}

#[test]
fn no_output_or_exit_code_for_another_caller_depends_on_a_secret() {
    let (cluster, _agent) = start_with_secret();
    let other_tokens = [
        &["--role", "viewer"][..],
        &["--role", "admin", "--group", "test"],
    ]
    .map(|role| create_token(&cluster, role));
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

    // A diff could reveal the secret in three ways. In a file, `****` keeps the current value.
    let direct_guess = "{message: opensesame}";
    // The plan for this change has a fingerprint, which must not depend on the secret.
    let change_of_other_field = "{message: '****', status_code: 418}";
    // Kong rejects this change because of the secret field.
    let invalid_change = "{message: '****', body: opensesame}";
    let configs = [direct_guess, change_of_other_field, invalid_change];
    let answers = || {
        other_tokens
            .iter()
            .flat_map(|token| configs.map(|config| format!("{:?}", diff(token, config))))
            .collect::<Vec<_>>()
    };

    // A viewer may compare files, but not guess the secret.
    let [viewer_token, _] = &other_tokens;
    diff(viewer_token, direct_guess).fails_with("ROLE_TOO_LOW");
    diff(viewer_token, "{message: '****'}").ok();
    assert_eq!(
        diff(viewer_token, change_of_other_field).code,
        exit_code::FINDINGS
    );
    let before = answers();

    // Change the secret in Kong. All outputs must stay the same.
    let node = cluster.node("kong-1");
    let entity = cluster
        .entities(&node, "request-termination")
        .unwrap()
        .remove(0);
    let url = format!("{}/plugins/{}", node.admin, entity["id"].as_str().unwrap());
    let response = request(
        reqwest::Method::PATCH,
        &url,
        Some(json!({"config": {"message": "another"}})),
    );
    assert_eq!(response.unwrap().0, 200);
    assert_eq!(answers(), before);
}
