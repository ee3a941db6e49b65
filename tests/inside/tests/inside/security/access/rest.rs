//! The gRPC methods as REST, called with curl on a follower of an encrypted cluster.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kctl_control_plane::access::table::TABLE;
use kctl_net::tls::CERTIFICATE_LIFETIME;
use kctl_package::{LoadOptions, NoEvaluator, Package, load, rock};
use kctl_protocol::proto::v1::GetOperationRequest;
use kctl_protocol::proto::v1::operation_service_client::OperationServiceClient;
use kctl_stand_in::dev::access::load_admin_credentials;
use kctl_state::state::access::Role;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::web::{self, block_on};
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

use super::{Caller, TIMEOUTS, cluster_authority, create_token, make_dialer, should_have_access};

const JSON: &str = "Content-Type: application/json";

/// curl, with the address of a member and perhaps a token.
pub struct Curl<'a> {
    cluster: &'a Cluster,
    url: String,
    token: Option<String>,
}

impl<'a> Curl<'a> {
    /// Creates a token with `role`, if one is given, and waits until the member accepts it.
    pub fn new(cluster: &'a Cluster, member: &Value, role: Option<&str>) -> Self {
        let token = role.map(|role| create_token(cluster, &["--role", role, "--name", "script"]));
        let curl = Self {
            cluster,
            url: format!("{}/api/v1", member["http"].as_str().unwrap()),
            token,
        };
        until("the member to know the token", || {
            (role.is_none() || curl.get("cluster").0 == 200).then_some(())
        });
        curl
    }

    pub fn with_token(self, token: String) -> Self {
        Self {
            token: Some(token),
            ..self
        }
    }

    fn command(&self, path: &str, args: &[&str]) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-qsSN", "--noproxy", "*", "--max-time", "120", "--cacert"])
            .arg(self.cluster.dir.join("ca.pem"));
        curl.args(
            self.token
                .iter()
                .flat_map(|token| ["--oauth2-bearer", token]),
        );
        curl.args(args).arg(format!("{}/{path}", self.url));
        curl
    }

    fn text(&self, path: &str, args: &[&str]) -> String {
        KctlOutput::from(self.command(path, args).output().unwrap()).ok()
    }

    /// Returns the status and the body. curl appends the three digits of the status to the body.
    fn request(&self, path: &str, args: &[&str]) -> (u16, Value) {
        let text = self.text(path, &[args, &["-w", "%{http_code}"]].concat());
        let (body, status) = text.split_at(text.len() - 3);
        (
            status.parse().unwrap(),
            serde_json::from_str(body).unwrap_or_else(|e| panic!("{e}: {text}")),
        )
    }

    fn get(&self, path: &str) -> (u16, Value) {
        self.request(path, &[])
    }

    pub fn post(&self, method: &str, body: &Value) -> (u16, Value) {
        let file = self.cluster.temp().join("body.json");
        std::fs::write(&file, body.to_string()).unwrap();
        self.request(
            method,
            &["-H", JSON, "--data-binary", &format!("@{}", file.display())],
        )
    }

    /// The answer of a call that must succeed.
    pub fn call(&self, method: &str, body: &Value) -> Value {
        let (status, answer) = self.post(method, body);
        assert_eq!(status, 200, "{method}: {answer}");
        answer
    }

    pub fn import(&self, file: &Path, query: &str) -> (u16, Value) {
        self.request(
            &format!("ArtifactService/Import{query}"),
            &["--data-binary", &format!("@{}", file.display())],
        )
    }
}

pub fn build_package(cluster: &Cluster, name: &str) -> Package {
    load(
        &plugins::working(cluster.temp(), name, "1.0.0"),
        &LoadOptions::default(),
        &NoEvaluator,
    )
    .unwrap()
}

/// Reduces a response to its HTTP status and kctl's error code.
fn status_and_code((status, answer): (u16, Value)) -> (u16, String) {
    (
        status,
        answer["code"].as_str().unwrap_or_default().to_owned(),
    )
}

#[test]
fn an_install_with_curl_alone_is_followed_to_its_end_by_grpc_watch() {
    let cluster = Cluster::start(3, 2);
    let follower = cluster.follower();
    let curl = Curl::new(&cluster, &follower, Some("operator"));
    let package = build_package(&cluster, "curled");
    let file = cluster.temp().join("curled.rock");
    std::fs::write(&file, rock::write_rock(&package).unwrap()).unwrap();

    let (status, release) = curl.import(&file, "");
    assert_eq!(status, 200, "{release}");
    assert_eq!(
        release["digest"],
        json!(package.digest().to_string()),
        "{release}"
    );

    let install = json!({
        "plugin": release["plugin"], "version": release["version"], "digest": release["digest"],
        "target": { "all_nodes": true }, "policy": { "waves": ["1", "100%"], "pause_after": ["1"] },
    });
    let id = curl.call("PluginService/Install", &install)["operation"]["id"]
        .as_str()
        .unwrap()
        .to_owned();

    // A second install conflicts, unless it has the same request id.
    let (status, code) = status_and_code(curl.post("PluginService/Install", &install));
    assert_eq!(status, 409);
    assert_eq!(code.as_str(), "PLUGIN_BUSY");
    let mut repeated_install = install;
    repeated_install["request_id"] = json!(id);
    assert_eq!(
        curl.call("PluginService/Install", &repeated_install)["operation"]["id"],
        id
    );

    // Follow the operation over gRPC, and resume it over REST when it pauses.
    let final_state = block_on(async {
        let (dialer, bearer) = load_admin_credentials(&cluster.dir).unwrap();
        let channel = dialer
            .connect(follower["grpc"].as_str().unwrap(), TIMEOUTS)
            .await
            .unwrap();
        let mut client = OperationServiceClient::with_interceptor(channel, bearer);
        let mut views = client
            .watch(GetOperationRequest { id: id.clone() })
            .await
            .unwrap()
            .into_inner();
        while views.message().await.unwrap().unwrap().phase != "Paused" {}
        curl.call("OperationService/Resume", &json!({ "id": id }));
        let mut final_state = None;
        while let Some(view) = views.message().await.unwrap() {
            final_state = Some(view);
        }
        final_state.unwrap()
    });
    assert_eq!(final_state.phase, "Succeeded");
    assert_eq!(
        cluster.loaded_versions("curled"),
        [Some("1.0.0".to_owned()), Some("1.0.0".to_owned())]
    );

    let audit = curl.call("ClusterService/Audit", &json!({ "operation": id }));
    assert!(
        audit["records"][0]["who"]
            .as_str()
            .unwrap()
            .starts_with("script ("),
        "{audit}"
    );

    // Over REST, watching an ended operation returns only its final state.
    let response = curl.post("OperationService/Watch", &json!({ "id": id }));
    assert_eq!(response, (200, json!({ "result": final_state })));

    // The member adds a missing request id, also in a nested message such as `step_in`. So this
    // request is valid, and fails only because the operation has ended.
    let (status, answer) = curl.post(
        "OperationService/Retry",
        &json!({ "step_in": { "id": id } }),
    );
    assert_eq!(status, 409, "{answer}");

    assert_get_routes_match_methods(&curl);
}

/// Each GET route answers like its method.
fn assert_get_routes_match_methods(curl: &Curl<'_>) {
    for (path, method, request) in [
        ("status", "ClusterService/Status", json!({})),
        ("nodes", "NodeService/List", json!({})),
        ("plugins", "PluginService/List", json!({})),
        ("operations", "OperationService/List", json!({})),
        ("audit", "ClusterService/Audit", json!({})),
    ] {
        until(&format!("{method} to equal GET {path}"), || {
            (curl.get(path).1 == curl.call(method, &request)).then_some(())
        });
    }
}

#[test]
fn streams_carry_files_in_both_directions_and_end_with_their_error() {
    let cluster = Cluster::start(3, 1);
    let curl = Curl::new(&cluster, &cluster.follower(), Some("operator"));
    let package = build_package(&cluster, "streamed");
    let artifact = package.to_artifact();
    let digest = package.digest().to_string();

    // A request stream is a JSON array of messages.
    let header = json!({
        "plugin": "streamed",
        "version": "1.0.0",
        "digest": digest,
        "size": artifact.len(),
    });
    let chunks = artifact
        .chunks(1000)
        .map(|chunk| json!({ "chunk": BASE64_STANDARD.encode(chunk) }));
    let messages = std::iter::once(json!({ "header": header }))
        .chain(chunks)
        .collect();
    assert_eq!(
        curl.call("ArtifactService/Upload", &messages)["stored"],
        true
    );

    let request = json!({ "digest": digest }).to_string();
    assert_eq!(
        curl.text("ArtifactService/Download", &["-H", JSON, "-d", &request])
            .as_bytes(),
        artifact
    );

    // The error quotes the unknown id. Even with a huge id, it must fit into the gRPC headers in
    // which the leader returns it to the follower.
    for id in ["none".to_owned(), "x".repeat(40_000), "ü".repeat(40_000)] {
        let unknown = curl.post("OperationService/Watch", &json!({ "id": id }));
        assert_eq!(
            status_and_code(unknown),
            (404, "OPERATION_NOT_FOUND".into())
        );
    }

    // A response stream has one message a line. Logging out ends it with an error.
    let mut watch = curl.command("ClusterService/WatchStatus", &["-X", "POST"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert_eq!(lines.next().unwrap()["result"]["nodes"][0]["id"], "kong-1");
    curl.call("AuthService/Logout", &json!({}));
    assert_eq!(lines.last().unwrap()["error"]["code"], "TOKEN_REVOKED");
    assert!(watch.wait().unwrap().success());
}

#[test]
fn rest_calls_have_the_access_rules_and_size_limits_of_their_grpc_methods() {
    let cluster = Cluster::start(3, 1);
    let own_authority = cluster_authority(&cluster);
    let member = cluster.follower();
    let [anonymous, viewer, operator] =
        [None, Some("viewer"), Some("operator")].map(|role| Curl::new(&cluster, &member, role));

    // Only the last byte exceeds the limit. The member closes the connection then, and curl would
    // fail to send more.
    let just_too_large = json!({ "token": "x".repeat(65_537 - r#"{"token":""}"#.len()) });
    let (status, answer) = anonymous.post("AuthService/Certify", &just_too_large);
    assert_eq!(status, 413, "{answer}");
    assert!(
        answer["message"]
            .as_str()
            .unwrap()
            .contains("limit is 65536 bytes"),
        "{answer}"
    );

    let large = json!({ "token": "x".repeat(100 << 10) });
    assert_eq!(
        status_and_code(operator.post("AuthService/Certify", &large)),
        (413, "RESOURCE_EXHAUSTED".into())
    );
    assert_eq!(
        status_and_code(viewer.post("GroupService/Set", &json!({ "hold": "hold" }))),
        (403, "ROLE_TOO_LOW".into())
    );

    // An operator may call this method, but its handler requires more for a change of signers.
    let signers = json!({ "no_signers": true });
    assert_eq!(
        status_and_code(operator.post("GroupService/Set", &signers)),
        (403, "ROLE_TOO_LOW".into()),
        "the handler decides"
    );

    // Call every method as every kind of caller, and compare with the access table.
    let caller = |name, token: &Option<String>, subject, passes_rule| Caller {
        name,
        token: token.clone(),
        dialer: make_dialer(&cluster, &own_authority, subject, CERTIFICATE_LIFETIME),
        passes_rule,
    };
    let callers = [
        caller("anonymous", &None, None, |_| false),
        caller("viewer", &viewer.token, None, |rule| {
            rule.role == Some(Role::Viewer)
        }),
        caller("operator", &operator.token, None, |rule| {
            rule.role.is_some_and(|role| role <= Role::Operator)
        }),
        caller("agent", &None, Some("node/kong-1"), |rule| rule.nodes),
    ];
    let mut methods: Vec<_> = TABLE
        .iter()
        .filter_map(|rule| Some((rule.endpoint.strip_prefix("kctl.v1.")?, rule)))
        .collect();

    // Logging out revokes the caller's token, so it comes last.
    methods.sort_by_key(|(method, _)| method.ends_with("/Logout"));
    // Certify is open to all, but then rejects the empty token in the request itself.
    methods.retain(|(method, _)| *method != "AuthService/Certify");
    let mut mismatches = Vec::new();
    for (method, rule) in methods {
        for caller in &callers {
            let url = format!("{}/{method}", anonymous.url);
            let answer = block_on(web::status(
                &caller.dialer,
                caller.token.as_deref(),
                "POST",
                &url,
            ));
            let has_access = ![401, 403].contains(&answer);
            if has_access != should_have_access(rule, caller) || !(200..500).contains(&answer) {
                mismatches.push(format!("{method} as {}: {answer}", caller.name));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}
