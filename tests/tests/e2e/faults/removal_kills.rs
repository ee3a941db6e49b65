//! Kills members and agents at random moments of a removal, and checks the order of its steps all
//! the time.
//!
//! A removal first deletes the plugin's entities (its configurations in Kong), then takes it out
//! of every kong.conf and reloads, and deletes its files last.
//!
//! `KCTL_TEST_KILLS` sets the number of kills (default 30) and `KCTL_TEST_SEED` their moments. The
//! test prints both, so that a failure can be repeated.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kctl_tests::cluster::request;
use kctl_tests::node_invariants::{Files, NodeInvariants};
use kctl_tests::process::kill;
use kctl_tests::random::{SeededRng, env_number};
use kctl_tests::{Cluster, DevNode, plugins};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

const NAME: &str = "tough";
const MEMBERS: usize = 3;
const NODES: usize = 8;
/// The longest wait before a kill.
const MAX_KILL_DELAY_MS: u64 = 900;
/// One node at a time, so that many kills fit into one removal.
const ONE_NODE_AT_A_TIME: [&str; 4] = ["--waves", "1,25%,50%,75%,100%", "--max-parallel", "1"];

/// The number of the plugin's entities, if the node's Admin API answers.
fn count_entities(cluster: &Cluster, node: &DevNode) -> Option<usize> {
    Some(cluster.entities(node, NAME)?.len())
}

/// Checks all nodes once. No files may be deleted while any node lists or runs the plugin, and no
/// node may drop the plugin while an entity of it exists.
fn check_removal_order(
    cluster: &Cluster,
    nodes: &[DevNode],
    invariants: &[NodeInvariants],
) -> Result<(), String> {
    invariants.iter().try_for_each(|node| {
        node.check()
            .map_err(|e| format!("{}: {e}", node.conf.display()))
    })?;

    // Read in the reverse order of the steps: if a later step has begun, the earlier ones must be
    // complete.
    let purged_node = nodes
        .iter()
        .find(|n| cluster.plugin_files(n, NAME).is_empty());
    let listing_node = nodes
        .iter()
        .find(|n| cluster.plugins_directive(n).contains(NAME));
    let running_node = nodes
        .iter()
        .find(|n| cluster.loaded_version(n, NAME).is_some());
    if let Some(purged_node) = purged_node
        && let Some(other) = listing_node.or(running_node)
    {
        return Err(format!(
            "{} has no files of the plugin while {} lists or runs it",
            purged_node.id, other.id
        ));
    }

    let disabled_node = nodes
        .iter()
        .find(|n| !cluster.plugins_directive(n).contains(NAME));
    if let Some(disabled_node) = disabled_node
        && let Some(entity_count) = nodes.iter().find_map(|n| count_entities(cluster, n))
        && entity_count > 0
    {
        return Err(format!(
            "{} dropped the plugin while it has {entity_count} entities",
            disabled_node.id
        ));
    }
    Ok(())
}

/// Kills one process, or sometimes all members at once. Returns the number of killed processes.
fn kill_random_processes(cluster: &Cluster, rng: &mut SeededRng) -> u64 {
    let dev = cluster.dev_json();
    let pids = |list: &str, key: &str| -> Vec<Value> {
        let all = dev[list].as_array().unwrap().iter().map(|p| p[key].clone());
        // A process that does not run has the pid 0.
        all.filter(|pid| pid.as_u64().is_some_and(|pid| pid > 0))
            .collect()
    };
    let members = pids("members", "pid");
    let agents = pids("nodes", "agent_pid");

    // Of 12 kills, one hits all members, four hit one member, and the others hit an agent.
    let victims = match rng.below(12) {
        0 => members,
        1..=4 if !members.is_empty() => vec![rng.pick(&members).clone()],
        _ if agents.is_empty() => return 0,
        _ => vec![rng.pick(&agents).clone()],
    };
    victims.iter().for_each(kill);
    victims.len() as u64
}

/// Configures the plugin once globally, and on two services.
fn create_entities(cluster: &Cluster) {
    let admin = cluster.nodes()[0].admin.clone();
    let post = |path: &str, body| {
        request(reqwest::Method::POST, &format!("{admin}{path}"), Some(body)).unwrap()
    };
    for n in 0..3 {
        // The service may exist from an earlier round, so any status will do.
        post(
            "/services",
            json!({"name": format!("s{n}"), "url": "http://127.0.0.1:9"}),
        );

        let path = if n == 0 {
            "/plugins".to_owned()
        } else {
            format!("/services/s{n}/plugins")
        };
        let config = json!({"header": format!("x-{n}")});
        let entity = json!({"name": NAME, "config": config, "instance_name": format!("i{n}")});
        let (status, answer) = post(&path, entity);
        assert_eq!(status, 201, "{answer}");
    }
}

/// Checks that the node has no files or entities of the plugin, and neither lists nor runs it.
fn assert_plugin_is_gone(cluster: &Cluster, node: &DevNode, context: &str) {
    assert!(cluster.plugin_files(node, NAME).is_empty(), "{context}");
    assert!(!cluster.plugins_directive(node).contains(NAME), "{context}");
    assert_eq!(cluster.loaded_version(node, NAME), None, "{context}");
    assert_eq!(count_entities(cluster, node), Some(0), "{context}");
}

#[test]
fn random_kills_of_members_and_agents_never_break_the_order_of_a_removal() {
    let wanted_kills = env_number("KCTL_TEST_KILLS", 30);
    let (mut rng, seed) = SeededRng::from_env();
    let replay_command = format!(
        "KCTL_TEST_KILLS={wanted_kills} KCTL_TEST_SEED={seed} ./tests/run -P long -E \
         'test(/^faults::removal_kills::/)'"
    );
    println!("{replay_command}");
    let cluster = Cluster::start(MEMBERS, NODES);
    let source = plugins::working(cluster.temp(), NAME, "1.0.0");
    let releases: [Files; 1] = [plugins::files(&source, NAME)];
    let check_count = AtomicUsize::new(0);
    let mut kill_count = 0;
    while kill_count < wanted_kills {
        assert_eq!(cluster.install(&source).code, 0, "{replay_command}");
        create_entities(&cluster);

        // One thread checks the order, while this one removes the plugin and kills processes.
        let nodes = cluster.nodes();
        let invariants: Vec<_> = nodes
            .iter()
            .map(|n| NodeInvariants::new(n, NAME, &releases))
            .collect();
        let done = CancellationToken::new();
        let id = std::thread::scope(|threads| {
            // The scope waits for the watcher, so a failed assertion has to end it too.
            let _cancel_on_panic = done.drop_guard_ref();
            let watcher = threads.spawn(|| {
                while !done.is_cancelled() {
                    check_removal_order(&cluster, &nodes, &invariants)
                        .unwrap_or_else(|violation| panic!("{violation}\n{replay_command}"));
                    check_count.fetch_add(1, Ordering::Relaxed);
                }
            });
            let args = ["plugin", "remove", NAME, "--yes", "--all-nodes", "--detach"];
            let output = cluster.kctl(&[&args[..], &ONE_NODE_AT_A_TIME].concat());
            assert_eq!(output.code, 0, "{output:?}\n{replay_command}");
            let id = output.stdout.trim().to_owned();

            // Kill processes until the removal succeeds. The watcher ends early only if it finds a
            // violation.
            let kills_before = kill_count;
            while kill_count < wanted_kills && !watcher.is_finished() {
                // A random moment, so there is no condition to wait for.
                std::thread::sleep(Duration::from_millis(rng.below(MAX_KILL_DELAY_MS)));
                let status = cluster.kctl(&["operation", "status", &id, "-o", "json"]);
                if status.stdout.contains("\"Succeeded\"") {
                    break;
                }
                kill_count += kill_random_processes(&cluster, &mut rng);
            }

            // Despite the kills, the removal succeeds.
            let operation = cluster.wait_until_ended(&id);
            done.cancel();
            assert!(
                watcher.join().is_ok(),
                "see the panic of the watcher\n{replay_command}"
            );
            assert_eq!(
                operation["phase"], "Succeeded",
                "{operation:#}\n{replay_command}"
            );
            println!(
                "{} processes killed during one removal",
                kill_count - kills_before
            );
            id
        });

        for node in cluster.nodes() {
            assert_plugin_is_gone(&cluster, &node, &format!("{id} {replay_command}"));
        }
    }

    let check_count = check_count.load(Ordering::Relaxed);
    assert!(
        check_count > 20,
        "only {check_count} checks\n{replay_command}"
    );
    println!("{kill_count} processes killed, {check_count} checks of {NODES} nodes");
}
