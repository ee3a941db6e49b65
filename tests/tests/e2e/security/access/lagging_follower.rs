//! A follower that lags behind knows a new token all the same, and strangers cannot use that to load the leader.

use std::fmt::Debug;
use std::fs;
use std::process::Stdio;
use std::time::Instant;

use kctl_net::tls::{LIFETIME, Token};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::nonce;
use kctl_shared::proto::agent::BootRequest;
use kctl_shared::proto::agent::agent_service_client::AgentServiceClient;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::{Daemon, MemberFile};
use kctl_tests::relay::Relay;
use kctl_tests::shapes::text;
use kctl_tests::until;
use kctl_tests::web::{block_on, status};
use tokio::task::JoinSet;

use super::{TIMEOUTS, authority, connections, token};

const QUESTIONS: &str = "kctl_raft_catch_ups_total";

/// A fourth member, which gets its entries through a relay.
struct Follower {
    file: MemberFile,
    entries: Relay,
    _process: Daemon,
}

impl Follower {
    fn join(cluster: &Cluster) -> Self {
        let file = cluster.waiting_member(4, &cluster.leader()["grpc"].to_string());
        let config = fs::read_to_string(&file.path).unwrap();
        let (before, raft) = config.rsplit_once("https://").unwrap();
        let entries = Relay::to(raft.trim_end().trim_end_matches('"')).unwrap();
        fs::write(
            &file.path,
            format!("{before}https://{}\"\n", entries.address),
        )
        .unwrap();

        let follower = Self {
            _process: Daemon::member(&file.path),
            file,
            entries,
        };
        until("the fourth member to vote", || {
            (cluster.try_json(&["cluster", "members"])?[3]["role"] == "voter").then_some(())
        });
        until("it to know the administrator", || {
            cluster.metric(&follower.file.http, QUESTIONS)
        });
        follower
    }

    /// Lets `ask` use a token whose entry arrives only after the follower has asked the leader.
    fn lags<T: Send + Debug>(
        &self,
        cluster: &Cluster,
        create: impl Fn() -> String,
        ask: impl Fn(&str) -> T + Sync,
    ) -> T {
        self.entries.cut();
        let token = create();
        let asked = cluster.metric(&self.file.http, QUESTIONS);
        let has_asked = || cluster.metric(&self.file.http, QUESTIONS) > asked;

        let answer = std::thread::scope(|threads| {
            let answer = threads.spawn(|| ask(&token));
            until("the follower to ask the leader", || {
                (answer.is_finished() || has_asked()).then_some(())
            });
            self.entries.mend();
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
    let dialer = connections(&cluster, &authority(&cluster), None, LIFETIME);
    let viewer = || token(&cluster, &["--role", "viewer"]);
    let get = |token: &str| {
        block_on(status(
            &dialer,
            Some(token),
            "GET",
            &format!("{http}/api/v1/status"),
        ))
    };

    assert_eq!(follower.lags(&cluster, viewer, get), 200);

    let log_in = |token: &str| {
        let mut login = cluster.command(&["auth", "login", grpc, "--token", token]);
        login
            .env("KCTL_CONFIG", cluster.temp().join("desk.toml"))
            .stdin(Stdio::null());
        KctlOutput::from(login.output().unwrap())
    };
    follower.lags(&cluster, viewer, log_in).ok();

    let for_nodes = || text(&cluster.json(&["node", "token", "create"]), "token").to_owned();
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
    assert_eq!(follower.lags(&cluster, for_nodes, boot), Ok::<(), Code>(()));

    // A follower that gets no entries at all says that it cannot tell.
    follower.entries.cut();
    assert_eq!(get(&viewer()), 503);
}

#[test]
fn unknown_tokens_cause_at_most_ten_questions_a_second() {
    let cluster = Cluster::start(3, 1);
    let http = text(&cluster.follower(), "http").to_owned();
    let dialer = connections(&cluster, &authority(&cluster), None, LIFETIME);
    let pin = token(&cluster, &["--role", "viewer"])
        .parse::<Token>()
        .unwrap()
        .pin();
    let begun = Instant::now();
    let before = cluster.metric(&http, QUESTIONS).unwrap();

    let answers = block_on(async {
        let mut strangers = JoinSet::new();
        for stranger in 0..40 {
            let dialer = dialer.clone();
            let url = format!("{http}/api/v1/status");
            strangers.spawn(async move {
                let mut answers = Vec::new();
                for attempt in 0..10 {
                    let mut secret = [stranger; 30];
                    secret[0] = attempt;
                    let unknown = Token::new(secret, pin, Vec::new()).to_string();
                    answers.push(status(&dialer, Some(&unknown), "GET", &url).await);
                }
                answers
            });
        }
        strangers.join_all().await.concat()
    });

    let questions = cluster.metric(&http, QUESTIONS).unwrap() - before;
    let allowed = 1 + u64::try_from(begun.elapsed().as_millis() / 100).unwrap();
    assert_eq!(answers, [401; 400]);
    assert!(
        (10..=allowed).contains(&questions),
        "{questions} questions, at most {allowed} are allowed"
    );
}
