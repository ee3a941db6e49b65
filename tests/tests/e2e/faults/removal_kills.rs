//! Kills members and agents at random moments of a removal, and checks the order of its steps all the time.
//!
//! `KCTL_TEST_KILLS` sets the number of kills (default 30) and `KCTL_TEST_SEED` their moments. The test prints both, so
//! that a failure can be repeated.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kctl_tests::Cluster;
use kctl_tests::cluster::request;
use kctl_tests::dice::{Dice, number};
use kctl_tests::node_invariants::{Files, NodeInvariants};
use kctl_tests::plugins;
use kctl_tests::process::kill;
use serde_json::{Value, json};

const NAME: &str = "tough";
const NODES: usize = 8;
const MOMENTS_MS: u64 = 900;
/// One node at a time, so that many kills fit into one removal.
const SLOWLY: [&str; 4] = ["--waves", "1,25%,50%,75%,100%", "--max-parallel", "1"];

/// The number of the plugin's entities, if the node's Admin API answers.
fn references(cluster: &Cluster, node: &Value) -> Option<usize> {
    Some(cluster.entities(node, NAME)?.len())
}

/// Checks all nodes once. No files may be deleted while any node lists or runs the plugin, and no node may drop the
/// plugin while an entity of it exists.
fn look(cluster: &Cluster, nodes: &[Value], watched: &[NodeInvariants]) -> Result<(), String> {
    watched.iter().try_for_each(|node| {
        node.look()
            .map_err(|e| format!("{}: {e}", node.conf.display()))
    })?;
    // Read in the reverse order of the steps: if a later step has begun, the earlier ones must be complete.
    let gone = nodes.iter().find(|n| cluster.files(n, NAME).is_empty());
    let listed = nodes.iter().find(|n| cluster.directive(n).contains(NAME));
    let running = nodes.iter().find(|n| cluster.loaded(n, NAME).is_some());
    if let (Some(gone), Some(other)) = (gone, listed.or(running)) {
        return Err(format!(
            "{} has no files of the plugin while {} lists or runs it",
            gone["id"], other["id"]
        ));
    }
    let dropped = nodes.iter().find(|n| !cluster.directive(n).contains(NAME));
    if let Some(dropped) = dropped
        && let Some(left @ 1..) = nodes.iter().find_map(|n| references(cluster, n))
    {
        return Err(format!(
            "{} dropped the plugin while it has {left} entities",
            dropped["id"]
        ));
    }
    Ok(())
}

/// Kills one process, or sometimes all members at once. Returns the number of killed processes.
fn kill_some(cluster: &Cluster, dice: &mut Dice) -> u64 {
    let dev = cluster.dev();
    let pids = |list: &str, key: &str| -> Vec<Value> {
        let all = dev[list].as_array().unwrap().iter().map(|p| p[key].clone());
        all.filter(|pid| pid.as_u64().is_some_and(|pid| pid > 0))
            .collect()
    };
    let members = pids("members", "pid");
    let agents = pids("nodes", "agent_pid");
    let victims = match dice.below(12) {
        0 => members,
        1..=4 if !members.is_empty() => vec![dice.pick(&members).clone()],
        _ if agents.is_empty() => return 0,
        _ => vec![dice.pick(&agents).clone()],
    };
    victims.iter().for_each(kill);
    victims.len() as u64
}

#[test]
fn random_kills_of_members_and_agents_never_break_the_order_of_a_removal() {
    let kills = number("KCTL_TEST_KILLS", 30);
    let (mut dice, seed) = Dice::seeded();
    let again = format!(
        "KCTL_TEST_KILLS={kills} KCTL_TEST_SEED={seed} ./tests/run -P long -E 'test(/^faults::removal_kills::/)'"
    );
    println!("{again}");
    let cluster = Cluster::start(3, NODES);
    let source = plugins::good(cluster.temp(), NAME, "1.0.0");
    let releases: [Files; 1] = [plugins::files(&source, NAME)];
    let done = AtomicBool::new(false);
    let looks = AtomicUsize::new(0);
    let mut killed = 0;
    while killed < kills {
        assert_eq!(cluster.install(&source).code, 0, "{again}");
        for n in 0..3 {
            let body = json!({"name": NAME, "config": {"header": format!("x-{n}")}, "instance_name": format!("i{n}")});
            let path = if n == 0 {
                "/plugins".to_owned()
            } else {
                format!("/services/s{n}/plugins")
            };
            let admin = cluster.nodes()[0]["admin"].as_str().unwrap().to_owned();
            let service = json!({"name": format!("s{n}"), "url": "http://127.0.0.1:9"});
            let _exists = request(
                reqwest::Method::POST,
                &format!("{admin}/services"),
                Some(service),
            )
            .unwrap();
            let (code, answer) =
                request(reqwest::Method::POST, &format!("{admin}{path}"), Some(body)).unwrap();
            assert_eq!(code, 201, "{answer}");
        }
        let nodes = cluster.nodes();
        let watched: Vec<_> = nodes
            .iter()
            .map(|n| NodeInvariants::new(n, NAME, &releases))
            .collect();
        done.store(false, Ordering::Relaxed);
        let id = std::thread::scope(|threads| {
            let watcher = threads.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    look(&cluster, &nodes, &watched)
                        .unwrap_or_else(|wrong| panic!("{wrong}\n{again}"));
                    looks.fetch_add(1, Ordering::Relaxed);
                }
            });
            let args = ["plugin", "remove", NAME, "--yes", "--all-nodes", "--detach"];
            let ran = cluster.kctl(&[&args[..], &SLOWLY].concat());
            assert_eq!(ran.code, 0, "{ran:?}\n{again}");
            let id = ran.out.trim().to_owned();
            let before = killed;
            let mut died = 0;
            while killed < kills && !watcher.is_finished() {
                // A random moment, so there is no condition to wait for.
                std::thread::sleep(Duration::from_millis(dice.below(MOMENTS_MS)));
                let status = cluster.kctl(&["operation", "status", &id, "-o", "json"]);
                if status.out.contains("\"Succeeded\"") {
                    break;
                }
                died += kill_some(&cluster, &mut dice);
                killed = before + died;
            }
            let view = cluster.wait_ended(&id);
            done.store(true, Ordering::Relaxed);
            assert!(
                watcher.join().is_ok(),
                "see the panic of the watcher\n{again}"
            );
            assert_eq!(view["phase"], "Succeeded", "{view:#}\n{again}");
            println!("{died} processes killed during one removal");
            id
        });
        for node in cluster.nodes() {
            assert!(cluster.files(&node, NAME).is_empty(), "{id} {again}");
            assert!(!cluster.directive(&node).contains(NAME), "{id} {again}");
            assert_eq!(cluster.loaded(&node, NAME), None, "{id} {again}");
            assert_eq!(references(&cluster, &node), Some(0), "{id} {again}");
        }
    }
    let looks = looks.load(Ordering::Relaxed);
    assert!(looks > 20, "only {looks} checks\n{again}");
    println!("{killed} processes killed, {looks} checks of {NODES} nodes");
}
