//! Who may do what on an encrypted cluster, and how machines join it.

mod authorities;
mod callers;
mod expiry;
mod flood;
mod forwarded;
mod groups;
mod import;
mod lagging_follower;
mod machines;
mod rest;
mod sealing;
mod tokens;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kctl_control_plane::access::table::{AccessRule, TABLE};
use kctl_control_plane::state::access::Role;
use kctl_net::network::{Dialer, Tcp, Timeouts, dialer};
use kctl_net::tls::{Authority, Keys, LIFETIME, Material, Token, new_key};
use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::net::{MEMBERS, NODES, Net};
use kctl_tests::newcomer::new_node;
use kctl_tests::process::kill;
use kctl_tests::wait::{deadline, within};
use kctl_tests::web::{follow, status};
use kctl_tests::{plugins, until};
use tonic::codegen::{Service as _, http};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    keepalive: Duration::from_secs(5),
};

/// Somebody with credentials, or without.
struct Caller {
    name: &'static str,
    token: Option<String>,
    dialer: Dialer,
    /// What the table must say for this caller.
    may: fn(&AccessRule) -> bool,
}

/// The cluster's own authority, with which a development cluster starts.
fn authority(cluster: &Cluster) -> Authority {
    let read = |name: &str| std::fs::read_to_string(cluster.dir.join(name)).unwrap();
    Authority {
        certificate: read("ca.pem"),
        cross: String::new(),
        key: read("ca-key.pem"),
    }
}

/// Connections with a certificate for `subject`, or without one.
fn connections(
    cluster: &Cluster,
    issuer: &Authority,
    subject: Option<&str>,
    valid: Duration,
) -> Dialer {
    let mut material = Material {
        trusted: authority(cluster).certificate,
        ..Material::default()
    };
    if let Some(subject) = subject {
        let (key, request) = new_key().unwrap();
        let subject: Subject = subject.parse().unwrap();
        material.chain = issuer.issue(&subject.into(), &request, &[], valid).unwrap();
        material.key = key;
    }
    dialer(Arc::new(Tcp), false).with_keys(Keys::new(material).unwrap())
}

fn token(cluster: &Cluster, args: &[&str]) -> String {
    let created = cluster.json(&[&["auth", "token", "create"], args].concat());
    created["token"].as_str().unwrap().to_owned()
}

/// Calls a gRPC method with an empty message. Returns the code of the fault, or an empty one.
async fn call(caller: &Caller, url: &str, method: &str) -> String {
    match send(caller, url, method, EMPTY).await {
        Ok(answer) => {
            let code = answer.and_then(|answer| answer.headers().get("kctl-code").cloned());
            code.map(|code| code.to_str().unwrap().to_owned())
                .unwrap_or_default()
        }
        Err(fault) => fault.code.to_string(),
    }
}

/// Returns the beginning of the answer. Streams that wait for another message have none.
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
const EMPTY: &str = "\0\0\0\0\0";

const REFUSED: [&str; 4] = [
    "CREDENTIALS_REQUIRED",
    "TOKEN_EXPIRED",
    "ROLE_TOO_LOW",
    "NOT_ALLOWED",
];

fn expected(row: &AccessRule, caller: &Caller) -> bool {
    row.open || (caller.may)(row)
}

#[test]
fn every_method_and_route_answers_only_those_that_the_table_names() {
    let cluster = Cluster::start(3, 1);
    let own = authority(&cluster);
    let expired = token(&cluster, &["--role", "admin", "--ttl", "1s"]);
    let [viewer, operator, admin] =
        ["viewer", "operator", "admin"].map(|role| token(&cluster, &["--role", role]));
    std::thread::sleep(Duration::from_secs(1));
    let person = |name, token: String, may| Caller {
        name,
        token: Some(token),
        dialer: connections(&cluster, &own, None, LIFETIME),
        may,
    };
    let machine = |name, subject, may| Caller {
        name,
        token: None,
        dialer: connections(&cluster, &own, Some(subject), LIFETIME),
        may,
    };
    let callers = [
        Caller {
            name: "anonymous",
            token: None,
            dialer: connections(&cluster, &own, None, LIFETIME),
            may: |_| false,
        },
        person("expired", expired, |_| false),
        person("viewer", viewer, |row| row.role == Some(Role::Viewer)),
        person("operator", operator, |row| {
            row.role.is_some_and(|role| role <= Role::Operator)
        }),
        machine("agent", "node/kong-1", |row| row.nodes),
        machine("other agent", "node/kong-2", |row| row.nodes),
        machine("member", "member/7", |row| row.members),
        person("admin", admin, |row| row.role.is_some()),
    ];
    // A follower decides first, and then the leader about the same caller.
    let member = cluster.follower();
    let url = |port: &str| member[port].as_str().unwrap().to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut wrong = Vec::new();
    // Logging out revokes the caller's token, so it comes last.
    let (last, first): (Vec<&AccessRule>, Vec<&AccessRule>) =
        TABLE.iter().partition(|row| row.what.ends_with("/Logout"));
    for row in first.into_iter().chain(last) {
        for caller in &callers {
            let answered = match row.what.split_once(' ') {
                Some((method, route)) => {
                    let route = route
                        .replace("{digest}", "sha256:00")
                        .replace(['{', '}'], "");
                    let url = url("http") + &route;
                    let answer = runtime.block_on(status(
                        &caller.dialer,
                        caller.token.as_deref(),
                        method,
                        &url,
                    ));
                    ![401, 403].contains(&answer)
                        // A form without a session is refused whoever sends it.
                        || method == "POST" && expected(row, caller)
                }
                None => {
                    let port = if row.what.starts_with("kctl.raft") {
                        "raft"
                    } else {
                        "grpc"
                    };
                    let code = runtime.block_on(call(caller, &url(port), row.what));
                    !REFUSED.contains(&code.as_str())
                }
            };
            if answered != expected(row, caller) {
                wrong.push(format!("{} as {}: {answered}", row.what, caller.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn an_agent_reads_only_its_own_node() {
    let cluster = Cluster::start(1, 1);
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    // A `GetNodeRequest` for kong-1.
    let request = "\0\0\0\0\x08\x0a\x06kong-1";

    for (subject, code) in [
        ("node/kong-1", None),
        ("node/kong-2", Some("NODE_MISMATCH")),
    ] {
        let dialer = connections(&cluster, &authority(&cluster), Some(subject), LIFETIME);
        let caller = Caller {
            name: "",
            token: None,
            dialer,
            may: |_| false,
        };
        let answer = runtime
            .block_on(send(&caller, &url, "kctl.v1.NodeService/Get", request))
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
fn every_certificate_and_token_that_does_not_count_is_refused_with_its_reason() {
    let cluster = Cluster::start(1, 1);
    let own = authority(&cluster);
    let foreign = Authority::new(None).unwrap();
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let session = "kctl.agent.v1.AgentService/Session";
    for (issuer, subject, valid, code) in [
        (&foreign, "node/kong-1", LIFETIME, "CERTIFICATE_FOREIGN"),
        (&own, "node/kong-1", Duration::ZERO, "CERTIFICATE_EXPIRED"),
        (&own, "member/1", LIFETIME, "NOT_ALLOWED"),
        (&own, "node/kong-1", LIFETIME, ""),
    ] {
        let dialer = connections(&cluster, issuer, Some(subject), valid);
        let caller = Caller {
            name: "",
            token: None,
            dialer,
            may: |_| false,
        };
        // Certificates count in whole seconds.
        within(
            Duration::from_secs(5),
            &format!("{subject} to get {code:?}"),
            || (runtime.block_on(call(&caller, &url, session)) == code).then_some(()),
        );
    }

    // A member whose certificate does not count is refused by its clients, too.
    let trusts_another = Material {
        trusted: foreign.certificate,
        ..Material::default()
    };
    let dialer = dialer(Arc::new(Tcp), false).with_keys(Keys::new(trusts_another).unwrap());
    let refused = runtime.block_on(dialer.connect(&url, TIMEOUTS)).map(drop);
    assert_eq!(
        refused.map_err(|fault: Fault| fault.code),
        Err(Code::CERTIFICATE_FOREIGN)
    );

    let refuses = |token: &str, code: &str| {
        let ran = cluster
            .command(&["status"])
            .env("KCTL_TOKEN", token)
            .output()
            .unwrap();
        let told = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(ran.status.code() == Some(4), "{told}");
        assert!(told.contains(code), "{told}");
        assert!(told.lines().count() == 2, "{told}");
    };
    let created = cluster.json(&["auth", "token", "create", "--role", "viewer"]);
    let secret = created["token"].as_str().unwrap();
    refuses(&secret[..secret.len() - 1], "TOKEN_MISTYPED");
    refuses(
        &Token::new([1; 30], secret.parse::<Token>().unwrap().pin(), Vec::new()).to_string(),
        "TOKEN_UNKNOWN",
    );
    let join = cluster.json(&["node", "token", "create"]);
    refuses(join["token"].as_str().unwrap(), "TOKEN_WRONG_PURPOSE");
    assert_eq!(
        cluster
            .kctl(&["auth", "token", "revoke", created["id"].as_str().unwrap()])
            .code,
        0
    );
    refuses(secret, "TOKEN_REVOKED");
}

#[test]
fn a_revoked_token_ends_streams_and_a_group_limits_changes() {
    let cluster = Cluster::start(1, 1);
    let created = cluster.json(&["auth", "token", "create", "--role", "viewer"]);
    let events = format!("{}/events", cluster.members()[0]["http"].as_str().unwrap());
    let dir = cluster.dir.clone();
    let secret = created["token"].as_str().unwrap().to_owned();
    let (began, begun) = std::sync::mpsc::channel();
    let stream = std::thread::spawn(move || {
        follow(&dir, Some(&secret), &events, |_| {
            let _told = began.send(());
            true
        });
    });
    begun.recv_timeout(deadline()).unwrap();
    assert_eq!(
        cluster
            .kctl(&["auth", "token", "revoke", created["id"].as_str().unwrap()])
            .code,
        0
    );
    let revoked = Instant::now();
    stream.join().unwrap();
    assert!(
        revoked.elapsed() < Duration::from_secs(5),
        "{:?}",
        revoked.elapsed()
    );

    let limited = token(&cluster, &["--role", "operator", "--group", "elsewhere"]);
    let source = plugins::good(cluster.temp(), "limited", "1.0.0");
    let install = ["plugin", "install", source.to_str().unwrap(), "--all-nodes"];
    let ran = cluster
        .command(&install)
        .env("KCTL_TOKEN", &limited)
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&ran.stderr).contains("GROUP_NOT_ALLOWED"),
        "{ran:?}"
    );
    // What concerns the whole cluster is closed to an administrator of one group, too. Logging out is not.
    let limited = token(&cluster, &["--role", "admin", "--group", "default"]);
    let own = cluster.temp().join("new/kctl.toml");
    let url = cluster.members()[0]["grpc"].as_str().unwrap().to_owned();
    let with_own = |args: &[&str]| {
        cluster
            .command(args)
            .env("KCTL_CONFIG", &own)
            .output()
            .unwrap()
    };
    let ran = with_own(&["auth", "login", &url, "--token", &limited]);
    assert_eq!(ran.status.code(), Some(0), "{ran:?}");
    let ran = with_own(&[
        "cluster",
        "backup",
        cluster.temp().join("stolen").to_str().unwrap(),
    ]);
    assert!(
        String::from_utf8_lossy(&ran.stderr).contains("GROUP_NOT_ALLOWED"),
        "{ran:?}"
    );
    assert_eq!(with_own(&["auth", "logout"]).status.code(), Some(0));

    let limited = token(&cluster, &["--role", "operator", "--group", "default"]);
    let ran = cluster
        .command(&install)
        .env("KCTL_TOKEN", &limited)
        .output()
        .unwrap();
    assert_eq!(ran.status.code(), Some(0), "{ran:?}");
}

#[test]
fn a_token_lets_as_many_nodes_join_as_it_says_and_a_new_authority_loses_none() {
    let cluster = Cluster::start(3, 1);
    let join = |config: &Path, token: &str| {
        let text = std::fs::read_to_string(config).unwrap();
        let text = text
            .lines()
            .filter(|line| !line.starts_with("join_token"))
            .collect::<Vec<_>>()
            .join("\n");
        std::fs::write(config, format!("join_token = \"{token}\"\n{text}")).unwrap();
        Daemon::agent(config)
    };
    let created = cluster.json(&["node", "token", "create", "--uses", "1"]);
    let token = created["token"].as_str().unwrap();
    let configs = ["kong-8", "kong-9"].map(|id| new_node(&cluster, id).1);
    let mut agents = configs.map(|config| join(&config, token));
    let joined = || {
        let nodes = cluster.json(&["node", "list"]);
        nodes
            .as_array()
            .unwrap()
            .iter()
            .filter(|n| n["state"] == "Live")
            .count()
    };
    let ended = until("one of the agents to be refused", || {
        agents.iter_mut().find_map(Daemon::ended)
    });
    assert_eq!(ended, Some(1));
    until("the other one to join", || (joined() == 2).then_some(()));

    // The authority changes while a plugin is rolled out, and the leader is killed.
    let source = plugins::good(cluster.temp(), "rotated", "1.0.0");
    let kong = cluster.nodes().remove(0)["id"].as_str().unwrap().to_owned();
    cluster
        .kctl(&["node", "hold", &kong, "-m", "a new authority"])
        .ok();
    let id = cluster
        .kctl(&[
            "plugin",
            "install",
            source.to_str().unwrap(),
            "--node",
            &kong,
            "--detach",
        ])
        .ok();
    assert_eq!(cluster.kctl(&["cluster", "ca", "rotate"]).code, 0);
    kill(&cluster.leader()["pid"]);
    assert!(cluster.operation(id.trim())["finished_at"].is_null());
    cluster.kctl(&["node", "unhold", &kong]).ok();
    assert_eq!(cluster.wait_ended(id.trim())["phase"], "Succeeded");
    let renewed = || {
        let file =
            Path::new(cluster.nodes()[0]["agent_dir"].as_str().unwrap()).join("certificates");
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
        || renewed().then_some(()),
    );
    until(
        "all machines to have a certificate of the new authority",
        || (cluster.kctl(&["cluster", "ca", "rotate", "--retire"]).code == 0).then_some(()),
    );
    cluster.settle();
    kill(&cluster.leader()["pid"]);
    until("all nodes to be back", || (joined() == 2).then_some(()));
    // The context still knows only the first authority.
    assert_eq!(cluster.kctl(&["status"]).code, 0);
}

#[test]
fn a_cluster_grows_from_one_member_with_tokens_only() {
    let Some(net) = Net::start(true) else { return };
    let voters = || {
        let view: serde_json::Value =
            serde_json::from_str(&net.kctl(&["cluster", "members", "-o", "json"]).out).ok()?;
        let members = view
            .as_array()
            .or_else(|| view["members"].as_array())?
            .clone();
        (members.iter().filter(|m| m["role"] == "voter").count() == MEMBERS.len()).then_some(())
    };
    until("all members to vote", voters);
    let source = plugins::good(net.dir.path(), "remote", "1.0.0");
    net.succeeds(&net.begin(&["plugin", "install", source.to_str().unwrap()]));
    assert_eq!(NODES.map(|n| net.hups(n)), [1; 3]);
    net.succeeds(&net.begin(&["plugin", "remove", "remote", "--yes"]));
}

#[test]
fn a_running_cluster_turns_on_encryption_without_losing_an_operation() {
    let Some(net) = Net::start(false) else { return };
    let source = plugins::good(net.dir.path(), "remote", "1.0.0");
    let id = net.begin_paused(&["plugin", "install", source.to_str().unwrap()]);
    let ran = net.kctl(&["cluster", "encrypt"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    net.kctl(&["operation", "promote", &id, "--detach"]).ok();
    net.succeeds(&id);
    assert_eq!(NODES.map(|n| net.hups(n)), [1; 3]);
    let members = net.kctl(&["cluster", "members"]);
    assert!(members.code == 0, "{members:?}");
    assert!(
        members.out.matches("https://").count() == MEMBERS.len(),
        "{members:?}"
    );
    let mut stranger = net.hosts.command(7, &kctl_tests::cluster::kctl_binary());
    stranger
        .args(["--insecure", "--server", "http://10.99.0.1:7101", "status"])
        .env("KCTL_CONFIG", "/dev/null");
    let refused = stranger.output().unwrap();
    assert_eq!(refused.status.code(), Some(7), "{refused:?}");
}
