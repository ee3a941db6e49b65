//! Authentication and authorization on an encrypted cluster.
//!
//! People have tokens with a role. Members and nodes have certificates, which they get with a join
//! token. The access table ([`TABLE`]) says which of them may call each gRPC method and HTTP route.

mod authorities;
mod callers;
mod expiry;
mod flood;
mod forwarded;
mod groups;
mod import;
mod lagging_follower;
mod machines;
mod rehearsals;
mod rest;
mod sealing;
mod tokens;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kctl_control_plane::access::table::{AccessRule, TABLE};
use kctl_net::network::{Dialer, Tcp, Timeouts, dialer};
use kctl_net::tls::{Authority, CERTIFICATE_LIFETIME, Keys, Material, Token, new_key};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_state::state::access::Role;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node;
use kctl_tests::network_cluster::{Encryption, MEMBERS, NODES, NetworkCluster};
use kctl_tests::process::kill;
use kctl_tests::wait::{deadline, within};
use kctl_tests::web::{block_on, follow_lines, status};
use kctl_tests::{exit_code, plugins, until};
use tonic::codegen::{Service as _, http};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    keepalive: Duration::from_secs(5),
};

/// A client with a token, a certificate, or neither.
struct Caller {
    name: &'static str,
    token: Option<String>,
    dialer: Dialer,
    /// Whether this caller should pass a rule of the access table.
    passes_rule: fn(&AccessRule) -> bool,
}

impl Caller {
    /// A caller that has only its dialer's certificate, for tests that do not use the table.
    fn without_token(dialer: Dialer) -> Self {
        Self {
            name: "",
            token: None,
            dialer,
            passes_rule: |_| false,
        }
    }
}

/// The cluster's own authority, with which a development cluster starts.
fn cluster_authority(cluster: &Cluster) -> Authority {
    let read = |name: &str| std::fs::read_to_string(cluster.dir.join(name)).unwrap();
    Authority {
        certificate: read("ca.pem"),
        cross: String::new(),
        key: read("ca-key.pem"),
    }
}

/// A dialer that trusts the cluster. With a `subject`, it presents a certificate from `issuer`.
fn make_dialer(
    cluster: &Cluster,
    issuer: &Authority,
    subject: Option<&str>,
    lifetime: Duration,
) -> Dialer {
    let mut material = Material {
        trusted: cluster_authority(cluster).certificate,
        ..Material::default()
    };
    if let Some(subject) = subject {
        let (key, request) = new_key().unwrap();
        let subject: CertificateSubject = subject.parse().unwrap();
        material.chain = issuer
            .issue(&subject.into(), &request, &[], lifetime)
            .unwrap();
        material.key = key;
    }
    dialer(Arc::new(Tcp), false).with_keys(Keys::new(material).unwrap())
}

/// A dialer that trusts the cluster, and presents no certificate.
fn anonymous_dialer(cluster: &Cluster) -> Dialer {
    dialer_as(cluster, None)
}

/// A dialer with a valid certificate of the cluster for `subject`, such as `node/kong-1`, if given.
fn dialer_as(cluster: &Cluster, subject: Option<&str>) -> Dialer {
    let authority = cluster_authority(cluster);
    make_dialer(cluster, &authority, subject, CERTIFICATE_LIFETIME)
}

fn create_token(cluster: &Cluster, args: &[&str]) -> String {
    let new_token = cluster.json(&[&["auth", "token", "create"], args].concat());
    new_token["token"].as_str().unwrap().to_owned()
}

/// Calls a gRPC method with an empty message. Returns the error code, or `""` without an error.
async fn call(caller: &Caller, url: &str, method: &str) -> String {
    match send(caller, url, method, EMPTY_MESSAGE).await {
        Ok(answer) => {
            let code = answer.and_then(|answer| answer.headers().get("kctl-code").cloned());
            code.map(|code| code.to_str().unwrap().to_owned())
                .unwrap_or_default()
        }
        Err(fault) => fault.code.to_string(),
    }
}

/// Sends one gRPC message, and returns the head of the response. Returns `None` for a streaming
/// method that waits for another message.
async fn send(
    caller: &Caller,
    url: &str,
    method: &str,
    message: &str,
) -> Result<Option<http::Response<tonic::body::Body>>, Fault> {
    let mut channel = caller.dialer.connect(url, TIMEOUTS).await?;
    let mut request = http::Request::post(format!("{url}/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(message.to_owned()))
        .unwrap();
    if let Some(token) = &caller.token {
        request
            .headers_mut()
            .insert("authorization", format!("Bearer {token}").parse().unwrap());
    }

    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .unwrap();
    let answer = tokio::time::timeout(Duration::from_secs(3), channel.call(request)).await;
    Ok(answer.ok().map(Result::unwrap))
}

/// An empty message: no compression, length 0.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

const DENIAL_CODES: [&str; 4] = [
    "CREDENTIALS_REQUIRED",
    "TOKEN_EXPIRED",
    "ROLE_TOO_LOW",
    "NOT_ALLOWED",
];

fn should_have_access(rule: &AccessRule, caller: &Caller) -> bool {
    rule.open || (caller.passes_rule)(rule)
}

/// Calls the method or route of `rule` on a member, and returns whether the caller got access.
async fn gets_access(caller: &Caller, member: &serde_json::Value, rule: &AccessRule) -> bool {
    // A route is written as `GET /path`, and a gRPC method as `package.Service/Method`.
    let Some((method, route)) = rule.endpoint.split_once(' ') else {
        let port = if rule.endpoint.starts_with("kctl.raft") {
            "raft"
        } else {
            "grpc"
        };
        let code = call(caller, member[port].as_str().unwrap(), rule.endpoint).await;
        return !DENIAL_CODES.contains(&code.as_str());
    };

    let path = route
        .replace("{digest}", "sha256:00")
        .replace(['{', '}'], "");
    let url = format!("{}{path}", member["http"].as_str().unwrap());
    let answer = status(&caller.dialer, caller.token.as_deref(), method, &url).await;

    // A POST route is a form of the dashboard, which also needs a browser session. This request has
    // none, so a refusal says nothing about a caller who should have access.
    let is_allowed_form = method == "POST" && should_have_access(rule, caller);
    ![401, 403].contains(&answer) || is_allowed_form
}

#[test]
fn every_method_and_route_follows_the_access_table() {
    let cluster = Cluster::start(3, 1);
    let expired = create_token(&cluster, &["--role", "admin", "--ttl", "1s"]);
    let [viewer, operator, admin] =
        ["viewer", "operator", "admin"].map(|role| create_token(&cluster, &["--role", role]));

    // Let the first token expire.
    std::thread::sleep(Duration::from_secs(1));

    let person = |name, token: String, passes_rule| Caller {
        name,
        token: Some(token),
        dialer: anonymous_dialer(&cluster),
        passes_rule,
    };
    let machine = |name, subject, passes_rule| Caller {
        name,
        token: None,
        dialer: dialer_as(&cluster, Some(subject)),
        passes_rule,
    };
    let callers = [
        Caller {
            name: "anonymous",
            token: None,
            dialer: anonymous_dialer(&cluster),
            passes_rule: |_| false,
        },
        person("expired", expired, |_| false),
        person("viewer", viewer, |rule| rule.role == Some(Role::Viewer)),
        person("operator", operator, |rule| {
            rule.role.is_some_and(|role| role <= Role::Operator)
        }),
        machine("agent", "node/kong-1", |rule| rule.nodes),
        machine("other agent", "node/kong-2", |rule| rule.nodes),
        machine("member", "member/7", |rule| rule.members),
        person("admin", admin, |rule| rule.role.is_some()),
    ];

    // Call a follower: it checks the caller first, and the leader checks forwarded requests again.
    let member = cluster.follower();
    let mut mismatches = Vec::new();

    // Logging out revokes the caller's token, so it comes last.
    let mut rules: Vec<&AccessRule> = TABLE.iter().collect();
    rules.sort_by_key(|rule| rule.endpoint.ends_with("/Logout"));
    for rule in rules {
        for caller in &callers {
            let has_access = block_on(gets_access(caller, &member, rule));
            if has_access != should_have_access(rule, caller) {
                mismatches.push(format!(
                    "{} as {}: {has_access}",
                    rule.endpoint, caller.name
                ));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn an_agent_reads_only_its_own_node() {
    let cluster = Cluster::start(1, 1);
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    // A gRPC frame of 8 bytes, with a `GetNodeRequest` for kong-1.
    let request = "\0\0\0\0\x08\x0a\x06kong-1";

    for (subject, code) in [
        ("node/kong-1", None),
        ("node/kong-2", Some("NODE_MISMATCH")),
    ] {
        let dialer = dialer_as(&cluster, Some(subject));
        let caller = Caller::without_token(dialer);
        let answer = block_on(send(&caller, &url, "kctl.v1.NodeService/Get", request))
            .unwrap()
            .unwrap();
        assert_eq!(
            answer
                .headers()
                .get("kctl-code")
                .map(|code| code.to_str().unwrap()),
            code
        );
    }
}

#[test]
fn invalid_certificates_and_tokens_are_refused_with_the_reason() {
    let cluster = Cluster::start(1, 1);
    let own_authority = cluster_authority(&cluster);
    let foreign_authority = Authority::new(None).unwrap();
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    let session = "kctl.agent.v1.AgentService/Session";

    // Open an agent's session with each certificate. Only the last one is accepted.
    for (issuer, subject, lifetime, code) in [
        (
            &foreign_authority,
            "node/kong-1",
            CERTIFICATE_LIFETIME,
            "CERTIFICATE_FOREIGN",
        ),
        (
            &own_authority,
            "node/kong-1",
            Duration::ZERO,
            "CERTIFICATE_EXPIRED",
        ),
        (
            &own_authority,
            "member/1",
            CERTIFICATE_LIFETIME,
            "NOT_ALLOWED",
        ),
        (&own_authority, "node/kong-1", CERTIFICATE_LIFETIME, ""),
    ] {
        let dialer = make_dialer(&cluster, issuer, Some(subject), lifetime);
        let caller = Caller::without_token(dialer);

        // Validity has a resolution of one second, so the expiry may take a moment.
        within(
            Duration::from_secs(5),
            &format!("{subject} to get {code:?}"),
            || (block_on(call(&caller, &url, session)) == code).then_some(()),
        );
    }

    // A client likewise rejects a member whose authority it does not trust.
    let trusts_another = Material {
        trusted: foreign_authority.certificate,
        ..Material::default()
    };
    let dialer = dialer(Arc::new(Tcp), false).with_keys(Keys::new(trusts_another).unwrap());
    let outcome = block_on(dialer.connect(&url, TIMEOUTS)).map(drop);
    assert_eq!(
        outcome.map_err(|fault: Fault| fault.code),
        Err(Code::CERTIFICATE_FOREIGN)
    );

    assert_invalid_tokens_are_denied(&cluster);
}

/// Tries tokens that are truncated, unknown, meant for joining, or revoked.
fn assert_invalid_tokens_are_denied(cluster: &Cluster) {
    let assert_token_is_denied = |token: &str, code: &str| {
        let output = cluster
            .command(&["status"])
            .env("KCTL_TOKEN", token)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(exit_code::DENIED), "{stderr}");
        assert!(stderr.contains(code), "{stderr}");
        assert_eq!(stderr.lines().count(), 2, "{stderr}");
    };
    let new_token = cluster.json(&["auth", "token", "create", "--role", "viewer"]);
    let secret = new_token["token"].as_str().unwrap();
    assert_token_is_denied(&secret[..secret.len() - 1], "TOKEN_MISTYPED");
    assert_token_is_denied(
        &Token::new([1; 30], secret.parse::<Token>().unwrap().pin(), Vec::new()).to_string(),
        "TOKEN_UNKNOWN",
    );

    let join = cluster.json(&["node", "token", "create"]);
    assert_token_is_denied(join["token"].as_str().unwrap(), "TOKEN_WRONG_PURPOSE");
    cluster
        .kctl(&["auth", "token", "revoke", new_token["id"].as_str().unwrap()])
        .ok();
    assert_token_is_denied(secret, "TOKEN_REVOKED");
}

#[test]
fn a_revoked_token_ends_streams_and_a_group_limits_changes() {
    let cluster = Cluster::start(1, 1);

    assert_revocation_ends_stream(&cluster);

    // An operator of another group cannot install here.
    let group_token = create_token(&cluster, &["--role", "operator", "--group", "elsewhere"]);
    let source = plugins::working(cluster.temp(), "limited", "1.0.0");
    let install = ["plugin", "install", source.to_str().unwrap(), "--all-nodes"];
    let output = cluster
        .command(&install)
        .env("KCTL_TOKEN", &group_token)
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("GROUP_NOT_ALLOWED"),
        "{output:?}"
    );

    assert_group_admin_cannot_back_up(&cluster);

    // An operator of this group can install.
    let group_token = create_token(&cluster, &["--role", "operator", "--group", "default"]);
    let output = cluster
        .command(&install)
        .env("KCTL_TOKEN", &group_token)
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

/// Follows the event stream with a viewer's token, and revokes the token after the first event.
fn assert_revocation_ends_stream(cluster: &Cluster) {
    let new_token = cluster.json(&["auth", "token", "create", "--role", "viewer"]);
    let events = format!("{}/events", cluster.members()[0]["http"].as_str().unwrap());
    let dir = cluster.dir.clone();
    let secret = new_token["token"].as_str().unwrap().to_owned();
    let (event_sender, event_receiver) = std::sync::mpsc::channel();
    let stream = std::thread::spawn(move || {
        follow_lines(&dir, Some(&secret), &events, |_| {
            let _ = event_sender.send(());
            true
        });
    });
    event_receiver.recv_timeout(deadline()).unwrap();
    cluster
        .kctl(&["auth", "token", "revoke", new_token["id"].as_str().unwrap()])
        .ok();
    let revoked_at = Instant::now();
    stream.join().unwrap();
    assert!(
        revoked_at.elapsed() < Duration::from_secs(5),
        "{:?}",
        revoked_at.elapsed()
    );
}

/// An administrator of one group cannot act on the whole cluster, but can log out.
fn assert_group_admin_cannot_back_up(cluster: &Cluster) {
    let group_token = create_token(cluster, &["--role", "admin", "--group", "default"]);
    let client_config = cluster.temp().join("new/kctl.toml");
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    let kctl_with_own_config = |args: &[&str]| {
        cluster
            .command(args)
            .env("KCTL_CONFIG", &client_config)
            .output()
            .unwrap()
    };
    let output = kctl_with_own_config(&["auth", "login", &url, "--token", &group_token]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");

    let output = kctl_with_own_config(&[
        "cluster",
        "backup",
        cluster.temp().join("stolen").to_str().unwrap(),
    ]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("GROUP_NOT_ALLOWED"),
        "{output:?}"
    );
    assert_eq!(
        kctl_with_own_config(&["auth", "logout"]).status.code(),
        Some(0)
    );
}

#[test]
fn a_join_token_has_limited_uses_and_rotating_the_authority_loses_no_node() {
    let cluster = Cluster::start(3, 1);
    let start_agent_with_token = |config: &Path, token: &str| {
        let text = std::fs::read_to_string(config).unwrap();
        let text = text
            .lines()
            .filter(|line| !line.starts_with("join_token"))
            .collect::<Vec<_>>()
            .join("\n");
        std::fs::write(config, format!("join_token = \"{token}\"\n{text}")).unwrap();
        Daemon::agent(config)
    };

    // Two nodes compete for a token with one use.
    let new_token = cluster.json(&["node", "token", "create", "--uses", "1"]);
    let token = new_token["token"].as_str().unwrap();
    let configs = ["kong-8", "kong-9"].map(|id| new_node(&cluster, id).1);
    let mut agents = configs.map(|config| start_agent_with_token(&config, token));
    let live_node_count = || {
        let nodes = cluster.json(&["node", "list"]);
        nodes
            .as_array()
            .unwrap()
            .iter()
            .filter(|n| n["state"] == "Live")
            .count()
    };
    let exit_status = until("one of the agents to be refused", || {
        agents.iter_mut().find_map(Daemon::try_exit_code)
    });
    assert_eq!(exit_status, Some(1));
    until("the other one to join", || {
        (live_node_count() == 2).then_some(())
    });

    rotate_authority_during_install(&cluster);

    // During a rotation the agent trusts two authorities.
    let is_renewed = || {
        let file = Path::new(&cluster.nodes()[0].agent_dir).join("certificates");
        Material::load(&file)
            .unwrap()
            .unwrap()
            .trusted
            .matches("BEGIN")
            .count()
            == 2
    };
    until(
        "the agent to have a certificate of the new authority",
        || is_renewed().then_some(()),
    );
    until(
        "all machines to have a certificate of the new authority",
        || (cluster.kctl(&["cluster", "ca", "rotate", "--retire"]).code == 0).then_some(()),
    );

    // With the old authority retired, the nodes can connect to another leader.
    cluster.settle();
    kill(&cluster.leader()["pid"]);
    until("all nodes to be back", || {
        (live_node_count() == 2).then_some(())
    });

    // kctl still connects, although its own configuration has only the retired authority.
    cluster.kctl(&["status"]).ok();
}

/// The authority changes while a plugin is rolled out, and the leader is killed.
fn rotate_authority_during_install(cluster: &Cluster) {
    let source = plugins::working(cluster.temp(), "rotated", "1.0.0");
    let node_id = cluster.nodes().remove(0).id.clone();
    cluster
        .kctl(&["node", "hold", &node_id, "-m", "a new authority"])
        .ok();
    let id = cluster
        .kctl(&[
            "plugin",
            "install",
            source.to_str().unwrap(),
            "--node",
            &node_id,
            "--detach",
        ])
        .ok();
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    kill(&cluster.leader()["pid"]);
    assert!(cluster.operation(id.trim())["finished_at"].is_null());
    cluster.kctl(&["node", "unhold", &node_id]).ok();
    assert_eq!(cluster.wait_until_ended(id.trim())["phase"], "Succeeded");
}

#[test]
fn a_cluster_grows_from_one_member_with_tokens_only() {
    let Some(net) = NetworkCluster::start(Encryption::On) else {
        return;
    };
    let voters = || {
        let list: serde_json::Value =
            serde_json::from_str(&net.kctl(&["cluster", "members", "-o", "json"]).stdout).ok()?;
        let members = list
            .as_array()
            .or_else(|| list["members"].as_array())?
            .clone();
        (members.iter().filter(|m| m["role"] == "voter").count() == MEMBERS.len()).then_some(())
    };
    until("all members to vote", voters);
    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    net.wait_for_success(&net.start_operation(&["plugin", "install", source.to_str().unwrap()]));
    assert_eq!(NODES.map(|n| net.sighup_count(n)), [1; 3]);
    net.wait_for_success(&net.start_operation(&["plugin", "remove", "remote", "--yes"]));
}

#[test]
fn a_running_cluster_turns_on_encryption_without_losing_an_operation() {
    let Some(net) = NetworkCluster::start(Encryption::Off) else {
        return;
    };
    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    let id = net.start_paused_operation(&["plugin", "install", source.to_str().unwrap()]);
    net.kctl(&["cluster", "encrypt"]).ok();
    net.kctl(&["operation", "promote", &id, "--detach"]).ok();
    net.wait_for_success(&id);
    assert_eq!(NODES.map(|n| net.sighup_count(n)), [1; 3]);

    let members = net.kctl(&["cluster", "members"]);
    assert_eq!(members.code, 0, "{members:?}");
    assert_eq!(
        members.stdout.matches("https://").count(),
        MEMBERS.len(),
        "{members:?}"
    );

    // A client that still speaks plain HTTP no longer reaches the member.
    let mut plain_client = net.hosts.command(7, &kctl_tests::cluster::kctl_binary());
    plain_client
        .args(["--insecure", "--server", "http://10.99.0.1:7101", "status"])
        .env("KCTL_CONFIG", "/dev/null");
    let output = plain_client.output().unwrap();
    assert_eq!(
        output.status.code(),
        Some(exit_code::UNAVAILABLE),
        "{output:?}"
    );
}
