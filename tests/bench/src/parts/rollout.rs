//! Changes plugins on three idle nodes with default options, and compares that with the same upgrade by hand.

mod by_hand;

use std::path::Path;
use std::time::{Duration, Instant};

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::plugins;
use kctl_tests::shapes::{attach, use_on_route};

use self::by_hand::ByHand;
use crate::harness;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};

/// How long an upgrade may take, as a multiple of the shell loop.
const OF_LOOP: Target = Target::AtMost(0.9);
/// How long the upgrade of a batch may take, as a multiple of that of one plugin.
const OF_ONE: Target = Target::AtMost(1.5);
const BATCH: usize = 10;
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
pub fn run(report: &mut Report, real: Option<(&Path, &str)>, rounds: usize) {
    let cluster = harness::cluster(3, 3, real);
    let by_hand = ByHand::new(harness::cluster(1, 3, real));
    // The first round does not count.
    let rounds: Vec<Round> = (0..=rounds)
        .map(|round| measure(&cluster, &by_hand, round))
        .collect();
    let names: Vec<String> = (0..BATCH).map(|n| format!("{NAME}-{n}")).collect();
    let batches: Vec<f64> = (0..rounds.len())
        .map(|n| install(&cluster, &names, &format!("{n}.0.0")))
        .collect();

    let middle = |of: fn(&Round) -> f64| median(&rounds[1..].iter().map(of).collect::<Vec<_>>());
    // The stand-in's commands take almost no time, so with it there is no target.
    let target = |target| real.map(|_| target);

    report.figure("Upgrade on three nodes", middle(|r| r.upgrade), "s");
    report.figure("The same with a shell loop", middle(|r| r.shell_loop), "s");
    report.figure("Three bare signals", middle(|r| r.signals), "s");
    report.check(
        "Upgrade ÷ shell loop",
        middle(|r| r.upgrade / r.shell_loop),
        "×",
        target(OF_LOOP),
    );
    report.figure(
        "Upgrade ÷ bare signals",
        middle(|r| r.upgrade / r.signals),
        "×",
    );
    report.check(
        "Upgrade of ten plugins ÷ that of one",
        median(&batches[1..]) / middle(|r| r.upgrade),
        "×",
        target(OF_ONE),
    );
    report.figure("Install on three nodes", middle(|r| r.install), "s");
    report.figure("Removal of a plugin in use", middle(|r| r.removal), "s");
}

fn measure(cluster: &Cluster, by_hand: &ByHand, round: usize) -> Round {
    let [first, second] = [0, 1].map(|minor| format!("{round}.{minor}.0"));
    let [install, upgrade] =
        [&first, &second].map(|version| install(cluster, &[NAME.to_owned()], version));
    let source = plugins::good(cluster.temp(), NAME, &second);
    let shell_loop = timed(|| by_hand.install(&source, NAME, &second));
    let signals = timed(|| by_hand.signal(NAME, &second));

    if round == 0 {
        use_on_route(cluster, NAME);
    } else {
        attach(cluster, NAME);
    }
    let removal = timed(|| drop(cluster.remove(NAME).ok()));
    Round {
        install,
        upgrade,
        shell_loop,
        signals,
        removal,
    }
}

fn install(cluster: &Cluster, names: &[String], version: &str) -> f64 {
    let mut command = cluster.command(&["plugin", "install", "--all-nodes"]);
    command.args(
        names
            .iter()
            .map(|name| plugins::good(cluster.temp(), name, version)),
    );
    timed(|| drop(KctlOutput::from(command.output().unwrap()).ok()))
}

pub(super) fn timed(change: impl FnOnce()) -> f64 {
    std::thread::sleep(REST);
    let start = Instant::now();
    change();
    start.elapsed().as_secs_f64()
}
