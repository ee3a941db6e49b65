//! The first page of the dashboard with thousands of nodes, three of which fail: its size, its speed, what it shows first, and how
//! soon a change reaches an open page.

use std::path::Path;
use std::time::{Duration, Instant};

use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use kctl_tests::fleet::agents::Agents;
use kctl_tests::fleet::members::Members;
use kctl_tests::plugins;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::harness;
use crate::harness::client::Client;
use crate::harness::figures::{median, millis, quantile};
use crate::harness::report::{Report, Target};

/// The stream that the page's script reads, and the name of its events with HTML.
const LIVE: &str = "/?live";
const FRAGMENT: &str = "fragment";
/// Where the table of nodes begins in the page.
const NODE_TABLE: &str = "id=\"nodes\"";

/// Size of the page in KB, without compression.
const SIZE: Target = Target::AtMost(150.0);
/// Milliseconds from connecting to the last byte of the page.
const PAGE: Target = Target::AtMost(500.0);
/// Seconds from an agent's report to the end of the event that shows it.
const CHANGE: Target = Target::AtMost(1.0);

const PLUGINS: [&str; 5] = ["first", "second", "third", "fourth", "fifth"];
/// Two nodes fail for the first reason, one for the second.
const REASONS: [Code; 2] = [Code::FILES_CHANGED, Code::FILES_MISSING];
/// The pause before each change grows by this, so that changes meet the members' timers in different phases.
const STAGGER: Duration = Duration::from_millis(130);
/// How long a change may take before the run ends as broken.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measures `rounds` of each figure with `count` agents. Then keeps the cluster running for `keep`.
pub fn run(report: &mut Report, rounds: usize, count: usize, keep: Duration) {
    harness::runtime().block_on(async {
        let temp = harness::directory("kctl-bench-dashboard-");
        let members = Members::start(&temp.path().join("members"), true);
        let leader = members.leader().await;
        let agents = Agents::start(count, &members, &temp.path().join("lua"));
        agents.are_connected().await;
        install(Client(members.connect(&leader).await.unwrap()), temp.path()).await;

        let missing = count - 1;
        let changed = [count / 3, count / 2];
        for number in changed {
            let message = "the files of first 1.0.0 differ from its release";
            agents.fail(number, Failure::new(REASONS[0].clone(), message));
        }
        let change = |round: usize| {
            let message = format!("part{round}.lua of second 1.0.0 is missing");
            agents.fail(missing, Failure::new(REASONS[1].clone(), &message));
            message
        };

        let follower = members
            .urls()
            .into_iter()
            .find(|url| *url != leader)
            .unwrap();
        let roles = [("leader", &leader), ("follower", &follower)];
        for (index, (role, member)) in roles.into_iter().enumerate() {
            let who = format!("{count} simulated agents, {role}");
            let mut page = OpenPage::new(&members, member).await;
            let mut seconds = Vec::new();
            // The first round does not count: it waits until the member shows the whole fleet.
            for round in 0..=rounds {
                tokio::time::sleep(STAGGER * u32::try_from(round).unwrap()).await;
                let start = Instant::now();
                page.shows(&change(index * (rounds + 1) + round)).await;
                seconds.push(start.elapsed().as_secs_f64());
            }
            drop(page);

            first_page(report, &who, &members, member, rounds).await;
            report.figure(
                &format!("{who}: a change shows, median"),
                median(&seconds[1..]),
                "s",
            );
            report.check(
                &format!("{who}: a change shows, slowest"),
                quantile(&seconds[1..], 1.0),
                "s",
                CHANGE,
            );
        }

        if !keep.is_zero() {
            println!(
                "\nThe cluster runs for {} more seconds.\n{}",
                keep.as_secs(),
                members.how_to_log_in(&leader)
            );
            tokio::time::sleep(keep).await;
        }
        agents.stop().await;
    });
}

async fn install(mut client: Client, root: &Path) {
    for name in PLUGINS {
        let package = load(
            &plugins::good(root, name, "1.0.0"),
            &LoadOptions::default(),
            &NoEvaluator,
        )
        .unwrap();
        client.upload(&package).await;
        let operation = client.install(&package).await;
        client.ended(&operation).await;
    }
}

async fn first_page(
    report: &mut Report,
    who: &str,
    members: &Members,
    member: &str,
    rounds: usize,
) {
    let mut page = String::new();
    let mut times = Vec::new();
    for _ in 0..rounds {
        page.clear();
        let start = Instant::now();
        // A connection that is closed without a TLS farewell is complete too.
        let _cut = members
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

    let (before, _) = page
        .split_once(NODE_TABLE)
        .expect("the page has no table of nodes");
    let named = REASONS
        .iter()
        .filter(|code| before.contains(code.as_str()))
        .count();
    let both = Target::AtLeast(REASONS.len() as f64);
    report.check(
        &format!("{who}: size of the first page"),
        page.len() as f64 / 1000.0,
        "KB",
        SIZE,
    );
    report.check(
        &format!("{who}: time for the first page"),
        median(&times),
        "ms",
        PAGE,
    );
    report.check(
        &format!("{who}: reasons named before the table of nodes"),
        named as f64,
        "",
        both,
    );
}

/// Reads the live stream all the time, as a browser does.
struct OpenPage {
    fragment: watch::Receiver<String>,
    _reader: JoinSet<()>,
}

impl OpenPage {
    async fn new(members: &Members, member: &str) -> Self {
        let mut lines = members.open(member, LIVE).await.lines();
        let (newest, fragment) = watch::channel(String::new());
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let mut is_fragment = false;
            let mut data = String::new();
            while let Ok(Some(line)) = lines.next_line().await {
                match line.split_once(':') {
                    Some(("event", name)) => is_fragment = name.trim() == FRAGMENT,
                    Some(("data", more)) if is_fragment => data.push_str(more),
                    None if std::mem::take(&mut is_fragment) => {
                        drop(newest.send(std::mem::take(&mut data)))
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

    async fn shows(&mut self, text: &str) {
        let shown =
            tokio::time::timeout(TIMEOUT, self.fragment.wait_for(|html| html.contains(text))).await;
        assert!(matches!(shown, Ok(Ok(_))), "{LIVE} never showed {text:?}");
    }
}
