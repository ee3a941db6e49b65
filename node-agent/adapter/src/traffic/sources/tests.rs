//! Feeds a log file, a counter and metrics to the sources, on a simulated clock.

use std::fs::{self, File};
use std::io::Write as _;

use kctl_kong::admin_api::scrape;
use kctl_kong::logs::access_log::{choose_readable, choose_stream_log};
use kctl_kong::logs::log_file::LogFile;
use kctl_protocol::routes::RouteCounts;
use kctl_protocol::time::Period;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::BlindSpots;

use super::super::listeners::StreamListeners;
use super::super::log_files::Sharing;
use super::super::responses::{AccessLog, Written};
use super::super::sent_probes::SentProbes;
use super::super::stream_proxy::StreamProxy;
use super::*;

const CONF: &str = "http { log_format plain '$status $request_uri';
    log_format timed '$status $request_uri $msec';
    log_format upstream '$status $request_uri $upstream_status';
    log_format lasting '$status $request_uri $request_time';
    log_format grpc '$status $request_uri $upstream_status '
        '$sent_http_grpc_status $sent_trailer_grpc_status';
    log_format bare '$request_uri';
    log_format tall '{\n$status\n$request_uri }'; }";
/// The key under which a log counts the routes 1 and 2 together.
const GROUP: RouteKey = 12;

/// A route's path and label are its key.
#[derive(Default)]
struct World {
    has_hosts: bool,
    has_clients: bool,
    has_grpc_routes: bool,
}

impl RouteLookup for World {
    fn find_by_label(&mut self, label: &str) -> Option<RouteKey> {
        label.parse().ok()
    }

    fn matches_by_host(&self) -> bool {
        self.has_hosts
    }

    fn has_grpc_routes(&self) -> bool {
        self.has_grpc_routes
    }

    fn list_groups(&self) -> RouteGroups {
        vec![(GROUP, vec![1, 2]), (34, vec![3, 4]), (23, vec![2, 3])]
    }
}

struct Node {
    _prefix: tempfile::TempDir,
    writer: File,
    log: Option<AccessLog>,
    stream_proxy: StreamProxy,
    sources: Sources,
    world: World,
    probes: SentProbes,
    now: Timestamp,
    worker: i32,
    old_worker: Option<i32>,
    failures: FailureCounts,
    metrics: Option<String>,
    has_counter: bool,
}

impl Node {
    /// The first sample is at second 100.
    fn start(setting: &str) -> Self {
        let prefix = tempfile::tempdir().unwrap();
        let path = prefix.path().join("log");
        fs::write(prefix.path().join("nginx.conf"), CONF).unwrap();
        let chosen = choose_readable(
            prefix.path(),
            |key| (key == "proxy_access_log").then_some(setting),
            |_| true,
        );
        let mut sources = Sources::default();
        sources.log.set(chosen.clone());
        sources.begin(Timestamp(0), None);
        let writer = File::create(&path).unwrap();
        let listen = |key: &str| (key == "stream_listen").then_some("[::]:7, [::]:8 udp");
        let stream_proxy = StreamProxy::new(
            StreamListeners::of(listen).unwrap(),
            choose_stream_log(prefix.path(), listen, |_| true),
            |_| LogFile::near_end(&path, 0),
        );
        let mut node = Self {
            _prefix: prefix,
            writer,
            stream_proxy,
            log: chosen
                .ok()
                .map(|log| AccessLog::new(LogFile::near_end(&path, 0), log, Sharing::Exclusive)),
            sources,
            world: World::default(),
            probes: SentProbes::default(),
            now: Timestamp(99_000),
            worker: 1,
            old_worker: None,
            failures: FailureCounts::new(),
            metrics: None,
            has_counter: true,
        };
        node.sample(0, "");
        node
    }

    /// Takes a sample after a second in which nginx has `counted` requests, and written `text`.
    fn sample(&mut self, counted: u64, text: &str) -> TrafficSample {
        self.now = self.now.plus_ms(1_000);
        let now = self.now;
        self.writer.write_all(text.as_bytes()).unwrap();
        let written = self.sources.log.date_new_lines(now);
        let lines = self.log.as_mut().map(|log| {
            log.read(written, &mut self.probes, &mut |response, _| {
                str::from_utf8(&response.target?[1..]).ok()?.parse().ok()
            })
        });
        let scrape = self.metrics.take().map(|body| {
            let mut parser = scrape::Scrape::default();
            parser.feed(body.as_bytes());
            Scrape {
                period: Period {
                    earliest: now,
                    latest: now,
                },
                counters: parser.end(),
                is_during_change: false,
            }
        });
        let inputs = Inputs {
            is_disk_full: false,
            lines: lines.unwrap_or_default(),
            connections: self
                .stream_proxy
                .read(Written::SinceLastSample, now, |port| {
                    port.map(RouteKey::from)
                }),
            failures: Some(std::mem::take(&mut self.failures)),
            counted: self.has_counter.then_some(counted),
            scrape,
        };
        let mut sample = TrafficSample {
            serving: [self.worker].into(),
            draining: self.old_worker.into_iter().collect(),
            least_in_flight: Some(0),
            ..TrafficSample::default()
        };
        let clients = ProxyClients {
            is_any_open: self.world.has_clients,
            ..ProxyClients::default()
        };
        self.sources
            .combine(inputs, &mut self.world, |_| clients, &mut sample, now);
        sample
    }

    /// The last of ten equal samples.
    fn settle(&mut self, counted: u64, text: &str) -> TrafficSample {
        for _ in 1..10 {
            self.sample(counted, text);
        }
        self.sample(counted, text)
    }

    fn reload(&mut self) {
        self.old_worker = Some(self.worker);
        self.worker += 1;
        self.sample(0, "");
    }
}

fn sum_route(sample: &TrafficSample, route: RouteKey) -> RouteCounts {
    let batches = sample
        .responses
        .iter()
        .filter(|batch| batch.route == Some(route));
    batches.map(|batch| batch.counts).sum()
}

fn metric(route: RouteKey, code: u16, source: &str, total: u64) -> String {
    format!(
        "kong_http_requests_total{{route=\"{route}\",code=\"{code}\",source=\"{source}\"}} {total}\n"
    )
}

#[test]
fn a_5xx_is_the_upstreams_only_if_its_last_status_was_one() {
    let sample = Node::start("log upstream").sample(3, "500 /1 502, 200\n503 /1 -\n500 /2 500\n");
    assert_eq!(sum_route(&sample, 1).upstream_errors, 0);
    assert_eq!(sum_route(&sample, 2).upstream_errors, 1);
    assert_eq!(sample.counts.upstream_errors, 1);
}

#[test]
fn failures_wait_for_buffered_lines_and_excuse_no_other_route() {
    let mut node = Node::start("log plain buffer=1m flush=10s");
    node.failures.insert(Some(1), 6);
    node.settle(0, "");
    let sample = node.sample(0, "503 /2\n502 /1\n");
    assert_eq!(sum_route(&sample, 1).upstream_errors, 1);
    assert_eq!(sum_route(&sample, 2).upstream_errors, 0);
}

#[test]
fn a_request_may_have_several_lines() {
    let mut node = Node::start("log tall");
    assert_eq!(node.sample(1, "/9 }\n{\n200\n/1 }\n{\n").counts.requests, 1);
    assert_eq!(
        sum_route(&node.sample(1, "500\n/2 }\n"), 2).server_errors,
        1
    );
}

#[test]
fn buffered_lines_stay_on_their_side_of_a_reload() {
    let mut node = Node::start("log timed buffer=1m flush=5s");
    node.reload();
    let sample = node.sample(7, "500 /1 99.000\n500 /1 100.500\n200 /1 101.500\n");
    assert!(sample.are_statuses_delayed);
    assert_eq!(
        sample.counts,
        Counts {
            requests: 7,
            successes: 1,
            ..Counts::default()
        }
    );
    let times: Vec<_> = sample
        .responses
        .iter()
        .map(|batch| batch.period.unwrap().earliest.0)
        .collect();
    assert_eq!(times, [99_000, 101_500]);
}

#[test]
fn lines_without_a_time_count_once_no_old_worker_can_have_written_them() {
    let mut node = Node::start("log plain buffer=1m");
    node.reload();
    node.settle(0, "");
    node.old_worker = None;
    let sample = node.sample(0, "500 /1\n");
    assert_eq!((sample.counts.answers(), sample.responses.len()), (0, 0));
    assert!(sample.blind_spots.statuses.is_some());
    assert_eq!(node.settle(1, "200 /1\n").counts.successes, 1);
}

#[test]
fn a_probe_counts_for_no_route() {
    // The recorder subtracts a probe that is logged at once.
    for (setting, denials) in [("log plain", 1), ("log plain buffer=1m flush=1s", 0)] {
        let mut node = Node::start(setting);
        node.probes.add("/1?key", node.now);
        node.probes.set_status("/1?key", 401);
        let sample = node.sample(2, "200 /1\n401 /1\n");
        assert_eq!(sum_route(&sample, 1), RouteCounts::of(1, 200, None));
        assert_eq!(sample.counts.client_errors, denials);
    }
}

#[test]
fn a_silent_log_is_named_until_lines_come() {
    for (text, cause) in [("", "stays empty"), ("other\n", "log_format plain")] {
        let mut node = Node::start("log plain");
        node.world.has_clients = true;
        let sample = node.settle(20, &text.repeat(20));
        assert_eq!(sample.counts.requests, 20);
        assert!(sample.blind_spots.statuses.unwrap().contains(cause));
        assert!(node.settle(0, "").blind_spots.paths.is_some());
        assert_eq!(
            node.sample(20, &"200 /1\n".repeat(20)).blind_spots.statuses,
            None
        );
    }
}

#[test]
fn requests_to_the_apis_leave_a_node_idle() {
    for setting in ["log plain", "log plain buffer=1m flush=1s"] {
        let mut node = Node::start(setting);
        for _ in 0..2 {
            node.settle(50, "");
            let sample = node.settle(50, "");
            assert_eq!(
                (sample.counts.requests, sample.blind_spots.statuses),
                (0, None)
            );
            // A client sends one request, and keeps its connection.
            node.world.has_clients = true;
            node.sample(1, "200 /1\n");
        }
    }
}

#[test]
fn without_a_log_the_metrics_give_routes_and_times() {
    let mut node = Node::start("off");
    assert_eq!(
        node.sample(0, "").blind_spots.paths.unwrap(),
        "proxy_access_log = off"
    );
    node.metrics = Some(metric(1, 500, "kong", 5));
    node.sample(0, "");
    let times = "kong_request_latency_ms_bucket{route=\"1\",le=\"250\"} 3\n\
        kong_request_latency_ms_bucket{route=\"1\",le=\"+Inf\"} 3\n";
    node.metrics = Some(metric(1, 500, "kong", 6) + &metric(1, 503, "service", 2) + times);
    let sample = node.sample(3, "");
    let counts = sum_route(&sample, 1);
    assert_eq!((counts.server_errors, counts.upstream_errors), (3, 2));
    assert_eq!(counts.slower, [3, 3, 0, 0, 0, 0, 0, 0]);
    assert_eq!(
        sample.responses[0].period.unwrap().earliest,
        Timestamp(101_000)
    );
    assert_eq!(sample.blind_spots, BlindSpots::default());
    assert!(sample.are_statuses_delayed);

    node.reload();
    node.metrics = Some(metric(1, 500, "kong", 9));
    assert_eq!(node.sample(3, "").counts.answers(), 0);
}

#[test]
fn metrics_replace_only_the_groups_that_they_cover() {
    let mut node = Node::start("log plain");
    node.world.has_hosts = true;
    let mut sample_at = |total| {
        node.metrics = Some(
            [1, 2, 5]
                .map(|route| metric(route, 200, "service", total))
                .concat(),
        );
        let sample = node.sample(4, "200 /12\n200 /12\n200 /34\n200 /5\n");
        assert_eq!(sample.counts.successes, 4);
        let answers = [1, 2, GROUP, 34, 5].map(|route| sum_route(&sample, route).answers());
        assert!(answers.iter().sum::<u64>() <= 4);
        answers
    };
    let growing: Vec<_> = (1..10).map(&mut sample_at).collect();
    assert_eq!(growing.last(), Some(&[1, 1, 0, 1, 1]));
    // The counters stand still once the plugin is deleted.
    let frozen = [9; 20].map(sample_at);
    assert_eq!(frozen.last(), Some(&[0, 0, 2, 1, 1]));
}

#[test]
fn a_group_stays_with_the_log_if_a_route_would_be_lost() {
    for (counted, failing) in [(&[1][..], GROUP), (&[1, 2], 23)] {
        let mut node = Node::start("log plain");
        node.world.has_hosts = true;
        for total in 1..10 {
            node.metrics = Some(
                counted
                    .iter()
                    .map(|route| metric(*route, 200, "service", 9 * total))
                    .collect(),
            );
            let sample = node.sample(10, &format!("{}500 /{failing}\n", "200 /12\n".repeat(9)));
            assert_eq!(sum_route(&sample, failing).server_errors, 1);
            assert_eq!(sum_route(&sample, GROUP).successes, 9);
        }
    }
}

#[test]
fn a_conditional_log_gives_the_routes_that_the_metrics_lack() {
    let mut node = Node::start("log plain if=$failed");
    node.metrics = Some(metric(1, 500, "kong", 1));
    node.sample(0, "");
    node.metrics = Some(metric(1, 500, "kong", 2));
    let sample = node.sample(2, "500 /1\n500 /2\n");
    assert_eq!(
        [1, 2].map(|route| sum_route(&sample, route).server_errors),
        [1, 1]
    );
}

#[test]
fn successful_retries_excuse_no_other_route() {
    let mut node = Node::start("log plain");
    node.failures.insert(Some(1), 6);
    assert_eq!(node.sample(2, "200 /1\n503 /2\n").counts.upstream_errors, 0);
}

#[test]
fn health_checks_and_stream_sessions_do_not_make_a_log_silent() {
    for text in ["", "::1 [01/Jan/1970:00:01:40 +0000] TCP 200 1 1 0.001\n"] {
        let mut node = Node::start("log");
        node.world.has_clients = true;
        assert_eq!(node.settle(2, &text.repeat(2)).blind_spots.statuses, None);
    }
}

#[test]
fn a_log_in_a_poor_format_gives_what_it_has() {
    let combined = "::1 - - [01/Jan/1970:00:01:40 +0000] \"GET /1 HTTP/1.1\" 500 5\n";
    for (setting, line, answers) in [
        ("log unknown", combined, 1),
        ("log unknown", "{}\n", 0),
        ("log bare", "/1\n", 0),
    ] {
        let mut node = Node::start(setting);
        node.has_counter = false;
        let sample = node.sample(0, line);
        assert!(sample.is_counted);
        assert!(sample.blind_spots.statuses.is_some());
        assert_eq!(sample.counts.requests, 1);
        assert_eq!(sum_route(&sample, 1).answers(), answers);
        assert_eq!(sample.blind_spots.paths.is_some(), answers == 0);
    }
}

#[test]
fn connections_count_once_beside_requests_and_have_no_latency() {
    let mut node = Node::start("log plain");
    node.failures.insert(None, 1);
    let connections = [
        "TCP 403 0 0 0.000",
        "TCP 502 0 0 0.001",
        "UDP 200 1 1 60.000",
    ]
    .map(|end| format!("::1 [01/Jan/1970:00:01:40 +0000] {end}\n"));
    let sample = node.sample(1, &format!("200 /1\n{}", connections.concat()));
    assert_eq!((sample.counts.requests, sample.counts.answers()), (4, 4));
    let tcp = sum_route(&sample, 7);
    assert_eq!((tcp.denials, tcp.upstream_errors), (1, 1));
    assert_eq!(sum_route(&sample, 8), RouteCounts::of(1, 200, None));

    let mut spots = BlindSpots::default();
    node.stream_proxy.add_blind_spots(&mut spots, node.now);
    assert!(spots.connection_statuses.unwrap().contains("last long"));
}

#[test]
fn grpc_calls_count_by_their_own_status_or_are_a_blind_spot() {
    let mut node = Node::start("log grpc");
    node.world.has_grpc_routes = true;
    let sample = node.sample(
        4,
        "200 /1 200 - 0\n200 /1 - 16 -\n200 /1 - 13 -\n200 /1 200 - 14\n",
    );
    let counts = sum_route(&sample, 1);
    assert_eq!((counts.successes, counts.denials), (1, 1));
    assert_eq!((counts.server_errors, counts.upstream_errors), (2, 1));
    assert_eq!(sample.blind_spots.grpc_statuses, None);

    let mut node = Node::start("log plain");
    node.world.has_grpc_routes = true;
    assert!(node.sample(0, "").blind_spots.grpc_statuses.is_some());
}
