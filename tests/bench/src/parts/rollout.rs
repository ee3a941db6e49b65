//! Times plugin changes on three idle nodes with default options. It compares an upgrade with two
//! baselines: a *shell loop* that follows Kong's guide, and *bare signals*, which only reload Kong.

pub(super) mod by_hand;

use std::time::{Duration, Instant};

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{attach, use_on_route};
use kctl_tests::plugins;

use self::by_hand::ByHand;
use crate::harness::figures::{median, median_by};
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

/// How long an upgrade may take, as a multiple of the shell loop.
const SHELL_LOOP_TARGET: Target = Target::AtMost(0.8);
/// How long the upgrade of a batch may take, as a multiple of that of one plugin.
const BATCH_TARGET: Target = Target::AtMost(1.5);
const BATCH_SIZE: usize = 10;
const NAME: &str = "rolled";
/// Time between two measurements, in which old workers end and agents clean up.
const REST: Duration = Duration::from_millis(1500);

/// The seconds that each change of one round took.
struct Round {
    install: f64,
    upgrade: f64,
    shell_loop: f64,
    signals: f64,
    removal: f64,
}

/// Measures `rounds` of all changes, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    let cluster = harness::start_cluster(3, 3, real_kong);
    let by_hand = ByHand::new(harness::start_cluster(1, 3, real_kong));

    let rounds: Vec<Round> = (0..=rounds)
        .map(|round| measure(&cluster, &by_hand, round))
        .collect();
    let names: Vec<String> = (0..BATCH_SIZE).map(|n| format!("{NAME}-{n}")).collect();
    let batches: Vec<f64> = (0..rounds.len())
        .map(|n| time_install(&cluster, &names, &format!("{n}.0.0")))
        .collect();

    // The first round and the first batch do not count.
    let rounds = &rounds[1..];
    // The stand-in's commands take almost no time, so with it there is no target.
    let if_real_kong = |target| real_kong.is_some().then_some(target);

    report.figure(
        "Upgrade on three nodes",
        median_by(rounds, |round| round.upgrade),
        "s",
    );
    report.figure(
        "The same with a shell loop",
        median_by(rounds, |round| round.shell_loop),
        "s",
    );
    report.figure(
        "Three bare signals",
        median_by(rounds, |round| round.signals),
        "s",
    );
    report.check(
        "Upgrade ÷ shell loop",
        median_by(rounds, |round| round.upgrade / round.shell_loop),
        "×",
        if_real_kong(SHELL_LOOP_TARGET),
    );
    report.figure(
        "Upgrade ÷ bare signals",
        median_by(rounds, |round| round.upgrade / round.signals),
        "×",
    );
    report.check(
        "Upgrade of ten plugins ÷ that of one",
        median(&batches[1..]) / median_by(rounds, |round| round.upgrade),
        "×",
        if_real_kong(BATCH_TARGET),
    );
    report.figure(
        "Install on three nodes",
        median_by(rounds, |round| round.install),
        "s",
    );
    report.figure(
        "Removal of a plugin in use",
        median_by(rounds, |round| round.removal),
        "s",
    );
}

fn measure(cluster: &Cluster, by_hand: &ByHand, round: usize) -> Round {
    let old_version = format!("{round}.0.0");
    let new_version = format!("{round}.1.0");
    let install = time_install(cluster, &[NAME.to_owned()], &old_version);
    let upgrade = time_install(cluster, &[NAME.to_owned()], &new_version);

    let source = plugins::working(cluster.temp(), NAME, &new_version);
    let shell_loop = time_after_rest(|| by_hand.install(&source, NAME, &new_version));
    let signals = time_after_rest(|| by_hand.signal(NAME, &new_version));

    // The route stays from the first round; each removal deletes only the plugin's entity.
    if round == 0 {
        use_on_route(cluster, NAME);
    } else {
        attach(cluster, NAME);
    }
    let removal = time_after_rest(|| drop(cluster.remove(NAME).ok()));
    Round {
        install,
        upgrade,
        shell_loop,
        signals,
        removal,
    }
}

fn time_install(cluster: &Cluster, names: &[String], version: &str) -> f64 {
    let mut command = cluster.command(&["plugin", "install", "--all-nodes"]);
    command.args(
        names
            .iter()
            .map(|name| plugins::working(cluster.temp(), name, version)),
    );
    time_after_rest(|| drop(KctlOutput::from(command.output().unwrap()).ok()))
}

/// Waits for [`REST`], then returns the seconds that `change` takes.
pub(super) fn time_after_rest(change: impl FnOnce()) -> f64 {
    std::thread::sleep(REST);
    let start = Instant::now();
    change();
    start.elapsed().as_secs_f64()
}
