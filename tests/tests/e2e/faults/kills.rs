//! Kills agents at random moments of installs, upgrades and removals, and checks the nodes' files all the time.
//!
//! `KCTL_TEST_KILLS` sets the number of kills (default 30) and `KCTL_TEST_SEED` their moments. The test prints both, so
//! that a failure can be repeated.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kctl_tests::Cluster;
use kctl_tests::dice::{Dice, number};
use kctl_tests::node_invariants::NodeInvariants;
use kctl_tests::plugins;
use kctl_tests::process::kill;

const NAME: &str = "tough";
/// Maximum wait before a kill: about as long as an install on an idle machine.
const MOMENTS_MS: u64 = 1_800;

#[test]
fn random_kills_of_agents_never_leave_a_node_with_incomplete_files() {
    let kills = number("KCTL_TEST_KILLS", 30);
    let (mut dice, seed) = Dice::seeded();
    let again = format!(
        "KCTL_TEST_KILLS={kills} KCTL_TEST_SEED={seed} ./tests/run -P long -E 'test(/^faults::kills::/)'"
    );
    println!("{again}");
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let one = plugins::good(&root, NAME, "1.0.0");
    let two = plugins::good(&root, NAME, "2.0.0");
    let releases = [plugins::files(&one, NAME), plugins::files(&two, NAME)];
    let watched: Vec<NodeInvariants> = cluster
        .nodes()
        .iter()
        .map(|n| NodeInvariants::new(n, NAME, &releases))
        .collect();
    let done = AtomicBool::new(false);
    let looks = AtomicUsize::new(0);
    std::thread::scope(|threads| {
        let watcher = threads.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                for node in &watched {
                    node.look().unwrap_or_else(|wrong| {
                        panic!("{}: {wrong}\n{again}", node.conf.display())
                    });
                }
                looks.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let killed = rounds(&cluster, &mut dice, kills, &[&one, &two], &again, &|| {
            watcher.is_finished()
        });
        done.store(true, Ordering::Relaxed);
        let told = watcher.join();
        assert!(told.is_ok(), "{again}");
        assert!(looks.load(Ordering::Relaxed) > 100, "{again}");
        println!(
            "{killed} kills during operations, {} checks",
            looks.load(Ordering::Relaxed)
        );
    });
}

/// Installs, upgrades and removes the plugin in turns, until `kills` agents were killed. Returns the number of kills.
fn rounds(
    cluster: &Cluster,
    dice: &mut Dice,
    kills: u64,
    sources: &[&Path; 2],
    again: &str,
    gone_wrong: &dyn Fn() -> bool,
) -> u64 {
    let mut killed = 0;
    for round in 0.. {
        let (args, version): (Vec<&str>, _) = match round % 3 {
            0 => (
                vec!["plugin", "install", sources[0].to_str().unwrap()],
                Some("1.0.0"),
            ),
            1 => (
                vec!["plugin", "install", sources[1].to_str().unwrap()],
                Some("2.0.0"),
            ),
            _ => (vec!["plugin", "remove", NAME, "--yes"], None),
        };
        let ran = cluster.kctl(&[&args[..], &["--all-nodes", "--detach"]].concat());
        assert_eq!(ran.code, 0, "{args:?}: {ran:?}\n{again}");
        let id = ran.out.trim().to_owned();
        for _ in 0..=dice.below(3) {
            // A random moment, so there is no condition to wait for.
            std::thread::sleep(Duration::from_millis(dice.below(MOMENTS_MS)));
            let nodes = cluster.nodes();
            let victim = dice.pick(&nodes);
            let goes_on = cluster.operation(&id)["finished_at"].is_null();
            if !goes_on {
                break;
            }
            kill(&victim["agent_pid"]);
            killed += 1;
            let pid = victim["agent_pid"].as_u64().unwrap();
            let id = victim["id"].as_str().unwrap().to_owned();
            kctl_tests::until("the agent to be started again", || {
                cluster.node(&id)["agent_pid"]
                    .as_u64()
                    .filter(|now| *now > 0 && *now != pid)
            });
        }
        let view = cluster.wait_ended(&id);
        assert!(
            !gone_wrong(),
            "{args:?}: see the panic of the watcher\n{again}"
        );
        assert_eq!(view["phase"], "Succeeded", "{args:?}: {view:#}\n{again}");
        assert_eq!(
            cluster.loaded_on(NAME),
            vec![version.map(str::to_owned); 2],
            "{args:?}\n{again}"
        );
        for node in cluster.nodes() {
            let files = cluster.files(&node, NAME);
            assert_eq!(
                version.is_some(),
                !files.is_empty(),
                "{args:?}: {files:?}\n{again}"
            );
        }
        if killed >= kills && version.is_none() {
            break;
        }
    }
    killed
}
