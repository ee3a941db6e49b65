//! A follower that does not know a token catches up with the leader before it rejects it.
//!
//! So a new token works at once on every member. The catch-ups are rate-limited, so that invalid
//! tokens cannot overload the leader.

use std::fmt::Debug;
use std::fs;
use std::process::Stdio;
use std::time::Instant;

use kctl_net::tls::Token;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::nonce;
use kctl_protocol::proto::agent::BootRequest;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::{Daemon, MemberFile};
use kctl_tests::kong_nodes::str_field;
use kctl_tests::relay::Relay;
use kctl_tests::until;
use kctl_tests::web::{block_on, status};
use tokio::task::JoinSet;

use super::{TIMEOUTS, anonymous_dialer, create_token};

const CATCH_UPS_METRIC: &str = "kctl_raft_catch_ups_total";

/// A fourth member, which gets its Raft entries through a relay that the test can cut.
struct Follower {
    file: MemberFile,
    relay: Relay,
    _process: Daemon,
}

impl Follower {
    fn join(cluster: &Cluster) -> Self {
        let file = cluster.configure_joining_member(4, &cluster.leader()["grpc"].to_string());
        let config = fs::read_to_string(&file.path).unwrap();
        // The last URL in the file is the Raft address that the member advertises.
        let (before, raft) = config.rsplit_once("https://").unwrap();
        let relay = Relay::start(raft.trim_end().trim_end_matches('"')).unwrap();
        fs::write(&file.path, format!("{before}https://{}\"\n", relay.address)).unwrap();

        let follower = Self {
            _process: Daemon::member(&file.path),
            file,
            relay,
        };
        until("the fourth member to vote", || {
            (cluster.try_json(&["cluster", "members"])?[3]["role"] == "voter").then_some(())
        });
        until("it to know the administrator", || {
            cluster.metric(&follower.file.http, CATCH_UPS_METRIC)
        });
        follower
    }

    /// Creates a token while the relay is cut, and passes it to `send_request`. Reconnects the
    /// relay only after the follower has begun to catch up. Returns the result of the request.
    fn request_with_delayed_token<T: Send + Debug>(
        &self,
        cluster: &Cluster,
        create_new_token: impl Fn() -> String,
        send_request: impl Fn(&str) -> T + Sync,
    ) -> T {
        self.relay.disconnect();
        let token = create_new_token();
        let catch_ups_before = cluster.metric(&self.file.http, CATCH_UPS_METRIC);
        let has_asked = || cluster.metric(&self.file.http, CATCH_UPS_METRIC) > catch_ups_before;

        let answer = std::thread::scope(|threads| {
            let answer = threads.spawn(|| send_request(&token));
            until("the follower to ask the leader", || {
                (answer.is_finished() || has_asked()).then_some(())
            });
            self.relay.reconnect();
            answer.join().unwrap()
        });
        assert!(has_asked(), "the follower answered by itself: {answer:?}");
        answer
    }
}

#[test]
fn a_new_token_works_on_a_follower_whose_entries_are_delayed() {
    let cluster = Cluster::start(3, 1);
    let follower = Follower::join(&cluster);
    let MemberFile { grpc, http, .. } = &follower.file;
    let dialer = anonymous_dialer(&cluster);
    let create_viewer_token = || create_token(&cluster, &["--role", "viewer"]);
    let get = |token: &str| {
        block_on(status(
            &dialer,
            Some(token),
            "GET",
            &format!("{http}/api/v1/status"),
        ))
    };

    // A new token works for the REST API.
    assert_eq!(
        follower.request_with_delayed_token(&cluster, create_viewer_token, get),
        200
    );

    // It works for a login.
    let log_in = |token: &str| {
        let mut login = cluster.command(&["auth", "login", grpc, "--token", token]);
        login
            .env("KCTL_CONFIG", cluster.temp().join("desk.toml"))
            .stdin(Stdio::null());
        KctlOutput::from(login.output().unwrap())
    };
    follower
        .request_with_delayed_token(&cluster, create_viewer_token, log_in)
        .ok();

    // A starting container can fetch its list of plugins with a new join token.
    let create_join_token =
        || str_field(&cluster.json(&["node", "token", "create"]), "token").to_owned();
    let boot = |token: &str| {
        let node = "pod".into();
        let group = "default".into();
        let install_nonce = nonce::ephemeral(&GroupName::parse("default").unwrap(), "new");
        let request = BootRequest {
            node,
            group,
            install_nonce,
            token: token.into(),
            ..BootRequest::default()
        };
        block_on(async {
            let mut client = AgentServiceClient::new(dialer.connect(grpc, TIMEOUTS).await.unwrap());
            client
                .boot_spec(request)
                .await
                .map(drop)
                .map_err(|status| Fault::from_status(&status).0.code)
        })
    };
    assert_eq!(
        follower.request_with_delayed_token(&cluster, create_join_token, boot),
        Ok::<(), Code>(())
    );

    // A follower that cannot catch up answers 503, not 401: the token might be valid.
    follower.relay.disconnect();
    assert_eq!(get(&create_viewer_token()), 503);
}

#[test]
fn unknown_tokens_cause_at_most_ten_catch_ups_a_second() {
    let cluster = Cluster::start(3, 1);
    let http = str_field(&cluster.follower(), "http").to_owned();
    let dialer = anonymous_dialer(&cluster);
    let pin = create_token(&cluster, &["--role", "viewer"])
        .parse::<Token>()
        .unwrap()
        .pin();
    let started_at = Instant::now();
    let before = cluster.metric(&http, CATCH_UPS_METRIC).unwrap();

    // 40 clients try 10 different invalid tokens each.
    let answers = block_on(async {
        let mut clients = JoinSet::new();
        for client in 0..40 {
            let dialer = dialer.clone();
            let url = format!("{http}/api/v1/status");
            clients.spawn(async move {
                let mut answers = Vec::new();
                for attempt in 0..10 {
                    let mut secret = [client; 30];
                    secret[0] = attempt;
                    let unknown_token = Token::new(secret, pin, Vec::new()).to_string();
                    answers.push(status(&dialer, Some(&unknown_token), "GET", &url).await);
                }
                answers
            });
        }
        clients.join_all().await.concat()
    });

    // The limit is one catch-up in 100 ms. Clients can share a catch-up, but each of a client's 10
    // consecutive tries needs a new one.
    let catch_ups = cluster.metric(&http, CATCH_UPS_METRIC).unwrap() - before;
    let limit = 1 + u64::try_from(started_at.elapsed().as_millis() / 100).unwrap();
    assert_eq!(answers, [401; 400]);
    assert!(
        (10..=limit).contains(&catch_ups),
        "{catch_ups} catch-ups, at most {limit} are allowed"
    );
}
