//! Measures the first page of the dashboard with thousands of nodes, three of which fail: its size,
//! its speed, what it shows first, and how soon a change reaches an open page.

use std::path::Path;
use std::time::{Duration, Instant};

use kctl_inside_tests::fleet::agents::Agents;
use kctl_inside_tests::fleet::members::Members;
use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_tests::plugins;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::harness;
use crate::harness::client::Client;
use crate::harness::figures::{median, millis, quantile};
use crate::harness::report::{Report, Target};

/// The stream that the page's script reads, and the name of its events with HTML.
const LIVE_PATH: &str = "/?live";
const FRAGMENT_EVENT: &str = "fragment";
/// Where the table of nodes begins in the page.
const NODE_TABLE: &str = "id=\"nodes\"";

/// Size of the page in KB, without compression.
const SIZE_TARGET: Target = Target::AtMost(150.0);
/// Milliseconds from connecting to the last byte of the page.
const LOAD_TARGET: Target = Target::AtMost(500.0);
/// Seconds from an agent's report to the end of the event that shows it.
const UPDATE_TARGET: Target = Target::AtMost(1.0);

const PLUGINS: [&str; 5] = ["first", "second", "third", "fourth", "fifth"];
/// Two nodes fail for the first reason, one for the second.
const REASONS: [Code; 2] = [Code::FILES_CHANGED, Code::FILES_MISSING];
/// The pause before each change grows by this, so that changes meet the members' timers in
/// different phases.
const STAGGER: Duration = Duration::from_millis(130);
/// How long a change may take before the run ends as broken.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Measures `rounds` of each figure with `count` agents. Then keeps the cluster running for `keep`.
pub fn run(report: &mut Report, rounds: usize, count: usize, keep: Duration) {
    harness::runtime().block_on(async {
        let temp = harness::create_temp_dir("kctl-bench-dashboard-");
        let members = Members::start(&temp.path().join("members"), true);
        let leader = members.leader().await;
        let agents = Agents::start(count, &members, &temp.path().join("lua"));
        agents.wait_until_connected().await;
        install(Client(members.connect(&leader).await.unwrap()), temp.path()).await;

        // Two nodes fail now. The third reports a new failure in each round below.
        let node_with_missing_files = count - 1;
        let nodes_with_changed_files = [count / 3, count / 2];
        for number in nodes_with_changed_files {
            let message = "the files of first 1.0.0 differ from its release";
            agents.fail(number, Failure::new(Code::FILES_CHANGED, message));
        }

        // Measure the dashboard of the leader, and then that of a follower.
        let follower = members
            .urls()
            .into_iter()
            .find(|url| *url != leader)
            .unwrap();
        let roles = [("leader", &leader), ("follower", &follower)];
        for (index, (role, member)) in roles.into_iter().enumerate() {
            let label = format!("{count} simulated agents, {role}");
            let page = OpenPage::new(&members, member).await;
            let first_file = index * (rounds + 1);
            let seconds =
                time_updates(page, &agents, node_with_missing_files, first_file, rounds).await;

            measure_first_page(report, &label, &members, member, rounds).await;
            report.figure(
                &format!("{label}: a change shows, median"),
                median(&seconds),
                "s",
            );
            report.check(
                &format!("{label}: a change shows, slowest"),
                quantile(&seconds, 1.0),
                "s",
                UPDATE_TARGET,
            );
        }

        if !keep.is_zero() {
            println!(
                "\nThe cluster runs for {} more seconds.\n{}",
                keep.as_secs(),
                members.prepare_login(&leader)
            );
            tokio::time::sleep(keep).await;
        }
        agents.stop().await;
    });
}

/// Lets `node` report a missing file in each round, and returns the seconds until `page` shows it.
///
/// The files are numbered from `first_file`. So each message is new, and the page cannot show it
/// before the agent has reported it.
async fn time_updates(
    mut page: OpenPage,
    agents: &Agents,
    node: usize,
    first_file: usize,
    rounds: usize,
) -> Vec<f64> {
    let mut seconds = Vec::new();
    for round in 0..=rounds {
        tokio::time::sleep(STAGGER * u32::try_from(round).unwrap()).await;
        let start = Instant::now();
        let message = format!("part{}.lua of second 1.0.0 is missing", first_file + round);
        agents.fail(node, Failure::new(Code::FILES_MISSING, &message));
        page.wait_for_text(&message).await;
        // Round 0 does not count: it waits until the member shows the whole fleet.
        if round > 0 {
            seconds.push(start.elapsed().as_secs_f64());
        }
    }
    seconds
}

async fn install(mut client: Client, root: &Path) {
    for name in PLUGINS {
        let package = load(
            &plugins::working(root, name, "1.0.0"),
            &LoadOptions::default(),
            &NoEvaluator,
        )
        .unwrap();
        client.upload(&package).await;
        let operation = client.install(&package).await;
        client.wait_for_success(&operation).await;
    }
}

async fn measure_first_page(
    report: &mut Report,
    label: &str,
    members: &Members,
    member: &str,
    rounds: usize,
) {
    let mut page = String::new();
    let mut times = Vec::new();
    for _ in 0..rounds {
        page.clear();
        let start = Instant::now();
        // A response that ends without TLS's `close_notify` is complete too.
        let _ = members
            .open(member, "/")
            .await
            .read_to_string(&mut page)
            .await;
        times.push(millis(start.elapsed()));
        assert!(
            page.trim_end().ends_with("</html>"),
            "the page is incomplete"
        );
    }

    let (above_table, _) = page
        .split_once(NODE_TABLE)
        .expect("the page has no table of nodes");
    let reasons_shown = REASONS
        .iter()
        .filter(|code| above_table.contains(code.as_str()))
        .count();
    let all_reasons = Target::AtLeast(REASONS.len() as f64);
    report.check(
        &format!("{label}: size of the first page"),
        page.len() as f64 / 1000.0,
        "KB",
        SIZE_TARGET,
    );
    report.check(
        &format!("{label}: time for the first page"),
        median(&times),
        "ms",
        LOAD_TARGET,
    );
    report.check(
        &format!("{label}: reasons named before the table of nodes"),
        reasons_shown as f64,
        "",
        all_reasons,
    );
}

/// Reads the live stream all the time, as a browser does.
struct OpenPage {
    /// The HTML of the latest event.
    fragment: watch::Receiver<String>,
    _reader: JoinSet<()>,
}

impl OpenPage {
    async fn new(members: &Members, member: &str) -> Self {
        let mut lines = members.open(member, LIVE_PATH).await.lines();
        let (sender, fragment) = watch::channel(String::new());
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let mut is_fragment = false;
            let mut data = String::new();
            while let Ok(Some(line)) = lines.next_line().await {
                match line.split_once(':') {
                    Some(("event", name)) => is_fragment = name.trim() == FRAGMENT_EVENT,
                    Some(("data", chunk)) if is_fragment => data.push_str(chunk),
                    // An empty line ends a server-sent event.
                    None if is_fragment => {
                        is_fragment = false;
                        let _ = sender.send(std::mem::take(&mut data));
                    }
                    _ => {}
                }
            }
        });
        Self {
            fragment,
            _reader: reader,
        }
    }

    async fn wait_for_text(&mut self, text: &str) {
        let result =
            tokio::time::timeout(TIMEOUT, self.fragment.wait_for(|html| html.contains(text))).await;
        assert!(
            matches!(result, Ok(Ok(_))),
            "{LIVE_PATH} never showed {text:?}"
        );
    }
}
