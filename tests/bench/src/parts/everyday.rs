//! Times ordinary changes on two nodes with many routes and light traffic: with the checks on
//! traffic, without them, and by hand.

mod baseline;
mod timeline;

use std::ops::Range;

use jiff::Timestamp;
use kctl_tests::everyday::traffic::Traffic;
use kctl_tests::everyday::{self, CHECKS_KEY, PLUGIN, SERVICES};
use kctl_tests::{Cluster, plugins};
use serde_json::json;

use crate::harness::figures::median_by;
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

const CONFIG: &str = "Change of a value";
const UPGRADE: &str = "Upgrade";
const REMOVAL: &str = "Removal of one plugin";
/// The changes that the README shows: their titles there, and their names in the report.
pub const HEADLINE: [(&str, &str); 3] = [
    ("Set a value", CONFIG),
    ("Upgrade a plugin", UPGRADE),
    ("Remove a plugin", REMOVAL),
];

const CONFIG_TARGET: Target = Target::AtMost(8.0);
const UPGRADE_TARGET: Target = Target::AtMost(10.0);
/// The times of the [`HEADLINE`]'s changes, divided by those by hand.
const RATIO_TARGETS: [Target; 3] = [
    Target::AtMost(6.0),
    Target::AtMost(2.0),
    Target::AtMost(2.3),
];
const BATCH_TARGET: Target = Target::AtMost(1.3);
const REQUESTS_PER_SECOND: f64 = 10.0;
/// kctl does not wait for a route without a past, so earlier changes would be too fast.
const WARM_UP_REQUESTS: usize = 400;
/// Lets the old workers of the previous change exit.
const REST_REQUESTS: usize = 20;
/// It has about a seventh of the requests.
const CONFIGURED_SERVICE: &str = "orders";
const BATCH_SIZE: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Checks {
    Off,
    On,
}

/// The seconds that one kind of change took in one round.
struct Times {
    unchecked: f64,
    checked: f64,
    /// When the checked command ran.
    checked_command: Range<Timestamp>,
}

impl Times {
    fn measure(time_change: impl Fn(Checks) -> Range<Timestamp>) -> Self {
        let unchecked = count_seconds(&time_change(Checks::Off));
        let checked_command = time_change(Checks::On);
        Self {
            unchecked,
            checked: count_seconds(&checked_command),
            checked_command,
        }
    }
}

fn count_seconds(times: &Range<Timestamp>) -> f64 {
    times.end.duration_since(times.start).as_secs_f64()
}

/// Measures `rounds` of each change, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    let cluster = harness::start_cluster(1, 2, real_kong);
    let _upstream = everyday::set_up(&cluster);
    let traffic = Traffic::start_random(cluster.nodes(), &SERVICES, REQUESTS_PER_SECOND);
    traffic.wait_for_more_answers(WARM_UP_REQUESTS);
    let gateway = Gateway { traffic, cluster };

    let mut configs = Vec::new();
    let mut upgrades = Vec::new();
    let mut removals = Vec::new();
    let mut batches = Vec::new();
    for round in 1..=rounds {
        gateway.install_removable_plugins();
        configs.push(Times::measure(|checks| gateway.time_config(round, checks)));
        upgrades.push(Times::measure(|checks| gateway.time_upgrade(round, checks)));
        removals.push(Times::measure(|checks| gateway.time_removal(1, checks)));
        batches.push(Times::measure(|checks| {
            gateway.time_removal(BATCH_SIZE, checks)
        }));
    }

    // The stand-in's commands take almost no time, so with it there is no target.
    let has_targets = real_kong.is_some();
    add_rows(
        report,
        CONFIG,
        &configs,
        has_targets.then_some(CONFIG_TARGET),
    );
    add_rows(
        report,
        UPGRADE,
        &upgrades,
        has_targets.then_some(UPGRADE_TARGET),
    );
    add_rows(report, REMOVAL, &removals, None);
    add_rows(report, "Removal of four plugins", &batches, None);
    report.check(
        "Removal of four plugins ÷ that of one, with the checks",
        median_by(&batches, |times| times.checked) / median_by(&removals, |times| times.checked),
        "×",
        has_targets.then_some(BATCH_TARGET),
    );
    let wrong_answers = gateway.traffic.take_wrong_answers();
    report.figure(
        "Answers with a wrong status during these changes",
        wrong_answers.len() as f64,
        "",
    );

    let mut changes = [(CONFIG, configs), (UPGRADE, upgrades), (REMOVAL, removals)];
    for (change, rounds) in &mut changes {
        rounds.sort_by(|a, b| a.checked.total_cmp(&b.checked));
        let median_command = &rounds[rounds.len() / 2].checked_command;
        let picture = timeline::draw(&gateway.cluster.dir.join("log"), median_command);
        report.picture(&label_checked(change), &picture);
    }

    let by_hand = baseline::measure(gateway, rounds);
    for (index, (change, rounds)) in changes.iter().enumerate() {
        let seconds = median_by(&by_hand, |round| round[index]);
        report.figure(&label_by_hand(change), seconds, "s");
        report.check(
            &format!("{} ÷ by hand", label_checked(change)),
            median_by(rounds, |times| times.checked) / seconds,
            "×",
            has_targets.then_some(RATIO_TARGETS[index]),
        );
    }
}

pub fn label_by_hand(change: &str) -> String {
    format!("{change} by hand")
}

pub fn label_checked(change: &str) -> String {
    format!("{change} with the checks")
}

fn add_rows(report: &mut Report, label: &str, rounds: &[Times], target: Option<Target>) {
    let checked = median_by(rounds, |times| times.checked);
    let unchecked = median_by(rounds, |times| times.unchecked);
    let added = median_by(rounds, |times| times.checked - times.unchecked);
    report.figure(&label_checked(label), checked, "s");
    report.figure(&format!("{label} without the checks"), unchecked, "s");
    report.check(
        &format!("{label}: time that the checks add"),
        added,
        "s",
        target,
    );
}

struct Gateway {
    traffic: Traffic,
    cluster: Cluster,
}

impl Gateway {
    /// Installs the plugins for all removals of a round. Each is configured on two services, and
    /// no two of a batch on the same pair.
    fn install_removable_plugins(&self) {
        let mut sources = Vec::new();
        let mut configs = Vec::new();
        for checks in [Checks::Off, Checks::On] {
            for count in [1, BATCH_SIZE] {
                for (name, services) in name_plugins(count, checks).iter().zip(SERVICES.windows(2))
                {
                    let source = plugins::working(self.cluster.temp(), name, "1.0.0");
                    sources.push(json!({"name": name, "source": source}));
                    for service in services {
                        configs.push(json!({"name": name, "service": service}));
                    }
                }
            }
        }
        everyday::apply_unchecked(&self.cluster, &sources, &configs);
    }

    fn time_config(&self, round: usize, checks: Checks) -> Range<Timestamp> {
        let value = format!("header=x-{round}-{}", checks as u8);
        self.time_command(
            &[
                "config",
                "set",
                PLUGIN,
                &value,
                "--service",
                CONFIGURED_SERVICE,
            ],
            checks,
        )
    }

    fn time_upgrade(&self, round: usize, checks: Checks) -> Range<Timestamp> {
        let version = format!("1.{round}.{}", checks as u8);
        let source = everyday::write_release(self.cluster.temp(), &version, CHECKS_KEY);
        let install = ["plugin", "install", source.to_str().unwrap(), "--all-nodes"];
        let times = self.time_command(&install, checks);

        // A rehearsal that gives up is fast, so its time would mean nothing.
        let listed = self.cluster.newest_operation();
        let operation = self.cluster.operation(listed["id"].as_str().unwrap());
        let rehearsed = operation["rehearsal"]["rehearsed"].as_u64().unwrap_or(0);
        assert_eq!(rehearsed > 0, checks == Checks::On, "{operation}");
        times
    }

    fn time_removal(&self, count: usize, checks: Checks) -> Range<Timestamp> {
        let names = name_plugins(count, checks);
        let mut args = vec!["plugin", "remove", "--all-nodes"];
        args.extend(names.iter().map(String::as_str));
        self.time_command(&args, checks)
    }

    /// Also prints the result of a checked command, which says how much traffic kctl saw.
    fn time_command(&self, args: &[&str], checks: Checks) -> Range<Timestamp> {
        let flags: &[&str] = match checks {
            Checks::Off => &["--yes", "--no-traffic-check"],
            Checks::On => &["--yes"],
        };
        self.traffic.wait_for_more_answers(REST_REQUESTS);
        let started_at = Timestamp::now();
        let result = self.cluster.kctl(&[args, flags].concat()).ok();
        let times = started_at..Timestamp::now();
        if checks == Checks::On {
            println!("  {:.1} s: {}", count_seconds(&times), result.trim_end());
        }
        times
    }
}

/// The plugins of one removal.
fn name_plugins(count: usize, checks: Checks) -> Vec<String> {
    let prefix = match checks {
        Checks::Off => "unchecked",
        Checks::On => "checked",
    };
    Vec::from_iter((1..=count).map(|number| format!("{prefix}-{number}-of-{count}")))
}
