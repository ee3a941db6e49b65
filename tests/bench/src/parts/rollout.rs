//! Times plugin changes on three idle nodes with default options. It compares an upgrade with two
//! baselines: a *shell loop* that follows Kong's guide, and *bare signals*, which only reload Kong.

pub(super) mod by_hand;

use std::time::{Duration, Instant};

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{attach, use_on_route};
use kctl_tests::plugins;

use self::by_hand::ByHand;
use crate::harness::figures::median_by;
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

/// How long an upgrade may take, as a multiple of the shell loop.
const SHELL_LOOP_TARGET: Target = Target::AtMost(0.8);
/// How long a change of a batch may take, as a multiple of the same change of one plugin.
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
    batch_install: f64,
    batch_upgrade: f64,
}

/// Measures `rounds` of all changes, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    let cluster = harness::start_cluster(3, 3, real_kong);
    let mut by_hand = ByHand::new(harness::start_cluster(1, 3, real_kong));
    warm_up(&cluster, &mut by_hand);
    let rounds = Vec::from_iter((1..=rounds).map(|round| measure(&cluster, &mut by_hand, round)));
    let rounds = rounds.as_slice();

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
        median_by(rounds, |round| round.batch_upgrade / round.upgrade),
        "×",
        if_real_kong(BATCH_TARGET),
    );
    report.figure(
        "First install of one plugin",
        median_by(rounds, |round| round.install),
        "s",
    );
    report.figure(
        "First install of ten plugins",
        median_by(rounds, |round| round.batch_install),
        "s",
    );
    report.check(
        "First install of ten plugins ÷ that of one",
        median_by(rounds, |round| round.batch_install / round.install),
        "×",
        if_real_kong(BATCH_TARGET),
    );
    report.figure(
        "First install of ten plugins ÷ upgrade of one",
        median_by(rounds, |round| round.batch_install / round.upgrade),
        "×",
    );
    report.figure(
        "Removal of a plugin in use",
        median_by(rounds, |round| round.removal),
        "s",
    );
}

/// Fills the caches of both sides, and creates the route.
fn warm_up(cluster: &Cluster, by_hand: &mut ByHand) {
    let source = plugins::working(cluster.temp(), NAME, "0.1.0");
    by_hand.install(&source, NAME, "0.1.0");
    cluster.install(&source).ok();
    use_on_route(cluster, NAME);
    cluster.remove(NAME).ok();
}

fn measure(cluster: &Cluster, by_hand: &mut ByHand, round: usize) -> Round {
    let old_version = format!("{round}.0.0");
    let new_version = format!("{round}.1.0");
    let install = time_install(cluster, &[NAME.to_owned()], &old_version);
    let upgrade = time_install(cluster, &[NAME.to_owned()], &new_version);

    let source = plugins::working(cluster.temp(), NAME, &new_version);
    let shell_loop = time_after_rest(|| by_hand.install(&source, NAME, &new_version));
    let signals = time_after_rest(|| by_hand.signal(NAME, &new_version));

    attach(cluster, NAME);
    let removal = time_after_rest(|| drop(cluster.remove(NAME).ok()));

    let names = Vec::from_iter((0..BATCH_SIZE).map(|n| format!("{NAME}-{round}-{n}")));
    let batch_install = time_install(cluster, &names, &old_version);
    let batch_upgrade = time_install(cluster, &names, &new_version);
    let mut remove_batch = vec!["plugin", "remove", "--all-nodes", "--yes"];
    remove_batch.extend(names.iter().map(String::as_str));
    cluster.kctl(&remove_batch).ok();

    Round {
        install,
        upgrade,
        shell_loop,
        signals,
        removal,
        batch_install,
        batch_upgrade,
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
