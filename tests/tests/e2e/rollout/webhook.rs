//! The leader posts an event to a webhook when an operation ends, or *stalls* by waiting too long.
//! The webhook's URL and headers can hold secrets, which must stay out of the logs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};

use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::{Daemon, MemberFile, prepend};
use kctl_tests::kong_nodes::str_field;
use kctl_tests::plugins;
use kctl_tests::process::stop;
use kctl_tests::wait::deadline;
use serde_json::Value;

use super::metrics::wait_for_metrics;
use super::start_install;

const SECRET: &str = "opensesame";

/// An HTTP server that records the events.
struct WebhookReceiver {
    url: String,
    /// The head and the body of each request.
    requests: Receiver<(String, Value)>,
}

impl WebhookReceiver {
    /// The server answers its first requests with `statuses`, and later ones with 200.
    fn start(statuses: &'static [u16]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/{SECRET}", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::channel();
        std::thread::spawn(move || {
            for (index, stream) in listener.incoming().enumerate() {
                let status = statuses.get(index).unwrap_or(&200);
                let mut stream = BufReader::new(stream.unwrap());
                let head: Vec<_> = stream
                    .by_ref()
                    .lines()
                    .map(Result::unwrap)
                    .take_while(|l| !l.is_empty())
                    .collect();
                let length = head
                    .iter()
                    .find_map(|line| line.strip_prefix("content-length: "))
                    .unwrap();
                let body =
                    serde_json::from_reader(stream.by_ref().take(length.parse().unwrap())).unwrap();
                write!(
                    stream.get_mut(),
                    "HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n"
                )
                .unwrap();
                let _ = sender.send((head.join("\n"), body));
            }
        });
        Self { url, requests }
    }

    fn next_event(&self) -> Value {
        self.next_event_matching(|_| true)
    }

    /// The next event that `is_wanted` accepts.
    fn next_event_matching(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        loop {
            let (head, body) = self.requests.recv_timeout(deadline()).unwrap();
            assert!(head.starts_with(&format!("POST /{SECRET} ")), "{head}");
            assert!(head.contains(&format!("x-key: {SECRET}")), "{head}");
            if is_wanted(&body) {
                return body;
            }
        }
    }
}

#[track_caller]
fn assert_event(event: &Value, kind: &str, change: &str) {
    assert_eq!(str_field(event, "event"), kind, "{event:#}");
    assert_eq!(
        event["operation"]["change"].to_string(),
        change,
        "{event:#}"
    );
}

#[test]
fn each_event_arrives_once_although_the_leader_changes() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "earlier", "1.0.0"))
        .ok();

    // Restart all members with the webhook configured.
    let hook = WebhookReceiver::start(&[503, 200, 404]);
    let url = root.join("url");
    let headers = root.join("headers");
    fs::write(&url, format!("{}\n", hook.url)).unwrap();
    fs::write(&headers, format!("X-Key: {SECRET}\n")).unwrap();
    let table = format!(
        "webhook = {{ url_file = {url:?}, headers_file = {headers:?}, stalled_after = \"1s\" }}"
    );

    for member in cluster.members() {
        stop(&member["pid"]);
        prepend(
            &cluster.member_config(member["id"].as_u64().unwrap()),
            &table,
        );
    }
    let start = |id| Daemon::member(&cluster.member_config(id));
    let mut members = BTreeMap::from([1, 2, 3].map(|id| (id, start(id))));

    // Kills and restarts the leader, waits for an election, and returns the old leader's log.
    let mut kill_leader = || {
        let id = cluster.leader_id();

        // Dropping the `Daemon` kills its process.
        let log = members.remove(&id).unwrap().read_log();
        members.insert(id, start(id));
        cluster.leader_id();
        log
    };
    // Wait for the first election.
    cluster.leader_id();

    // Make an install stall by holding its group. That is the first event: the members replay the
    // earlier install from their Raft log, but do not report it.
    cluster
        .kctl(&["group", "hold", "default", "-m", "<!channel>"])
        .ok();
    let first = start_install(&cluster, &plugins::working(root, "first", "1.0.0"), &[]);
    let stall_event = hook.next_event();
    assert_event(&stall_event, "operation.stalled", &first);

    let message = str_field(&stall_event, "text");
    assert!(
        message.contains("GROUP_HELD: group default is held"),
        "{message}"
    );
    // The hold's reason is escaped, so that a chat does not take it for a mention.
    assert!(message.contains("&lt;!channel&gt;"), "{message}");

    // The receiver answered 503, so the same event comes again.
    assert_eq!(hook.next_event(), stall_event);

    // A 404 is not retried: the leader drops the event, and logs that without the secret.
    let second = start_install(&cluster, &plugins::working(root, "second", "1.0.0"), &[]);
    assert_event(&hook.next_event(), "operation.stalled", &second);
    let dropped = [(r#"kctl_webhook_events_total{outcome="dropped"}"#, 1)];
    wait_for_metrics(&cluster, &cluster.leader(), &dropped);
    let log = kill_leader();
    assert!(log.contains("404 Not Found"), "{log}");
    assert!(!log.contains(SECRET), "{log}");

    // Wait for the restarted member, which ignores operations that end while it replays its log.
    cluster.settle();

    // Skip other events from here on: on a slow machine, any step may stall for a second.
    cluster.kctl(&["group", "unhold", "default"]).ok();
    let is_end = |event: &Value| event["event"] == "operation.ended";
    let ended_changes = [
        hook.next_event_matching(is_end),
        hook.next_event_matching(is_end),
    ]
    .map(|event| event["operation"]["change"].to_string());
    assert_eq!(
        BTreeSet::from(ended_changes),
        BTreeSet::from([first, second])
    );

    // The next leader does not repeat these events, if it saw the operations end as a follower.
    for member in cluster.members() {
        wait_for_metrics(&cluster, &member, &[("kctl_operations_ended_total", 2)]);
    }
    kill_leader();
    let broken = start_install(
        &cluster,
        &plugins::broken_init_worker(root, "broken", "1.0.0"),
        &[],
    );
    let end_event = hook.next_event_matching(is_end);
    assert_event(&end_event, "operation.ended", &broken);

    let message = str_field(&end_event, "text");
    assert!(
        message.contains("install broken 1.0.0 in group default ended: Failed"),
        "{message}"
    );
    assert!(message.contains("init_worker went wrong"), "{message}");
}

#[test]
fn a_bad_webhook_setting_is_rejected_without_quoting_secrets() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("secret");
    fs::write(&file, SECRET).unwrap();
    let url = format!("\"http://127.0.0.1:1/{SECRET}\"");

    for (table, expected_text) in [
        (url.clone(), "line 1: expected a table"),
        (format!("{{ uri = {url} }}"), "unknown field `uri`"),
        (format!("{{ url = {url}"), "member-1.toml, line"),
        ("{}".into(), "either url or url_file"),
        (
            format!("{{ url = {url}, url_file = {file:?} }}"),
            "either url or url_file",
        ),
        (format!("{{ url_file = {url} }}"), "cannot read url_file"),
        (
            format!("{{ url_file = {file:?} }}"),
            "url_file must hold one URL",
        ),
        (
            format!("{{ url = {url}, headers_file = {file:?} }}"),
            "line 1 of headers_file",
        ),
        (
            format!("{{ url = {url}, stalled_after = \"0s\" }}"),
            "positive duration",
        ),
    ] {
        let config = MemberFile::write(root.path(), 1, "http", &format!("webhook = {table}")).path;
        Daemon::member(&config).fails_with(expected_text);
        let log = fs::read_to_string(config.with_extension("log")).unwrap();
        assert!(log.contains("CONFIG_INVALID"), "{log}");
        assert!(!log.contains(SECRET), "{log}");
    }
}
