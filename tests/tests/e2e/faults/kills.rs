//! Kills agents at random moments of installs, upgrades and removals, and checks the nodes' files
//! all the time.
//!
//! `KCTL_TEST_KILLS` sets the number of kills (default 30) and `KCTL_TEST_SEED` their moments. The
//! test prints both, so that a failure can be repeated.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kctl_tests::node_invariants::NodeInvariants;
use kctl_tests::plugins;
use kctl_tests::process::{kill, wait_for_exit};
use kctl_tests::random::{SeededRng, env_number};
use kctl_tests::{Cluster, until};
use tokio_util::sync::CancellationToken;

const NAME: &str = "tough";
/// Maximum wait before a kill: about as long as an install on an idle machine.
const MAX_KILL_DELAY_MS: u64 = 1_800;

#[test]
fn random_kills_of_agents_never_leave_a_node_with_incomplete_files() {
    let wanted_kills = env_number("KCTL_TEST_KILLS", 30);
    let (mut rng, seed) = SeededRng::from_env();
    let replay_command = format!(
        "KCTL_TEST_KILLS={wanted_kills} KCTL_TEST_SEED={seed} ./tests/run -P long -E \
         'test(/^faults::kills::/)'"
    );
    println!("{replay_command}");
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let first_release = plugins::working(root, NAME, "1.0.0");
    let second_release = plugins::working(root, NAME, "2.0.0");
    let releases = [
        plugins::files(&first_release, NAME),
        plugins::files(&second_release, NAME),
    ];
    let invariants: Vec<NodeInvariants> = cluster
        .nodes()
        .iter()
        .map(|n| NodeInvariants::new(n, NAME, &releases))
        .collect();
    let done = CancellationToken::new();
    let check_count = AtomicUsize::new(0);

    // One thread checks the nodes' files, while this one runs operations and kills agents.
    std::thread::scope(|threads| {
        // The scope waits for the watcher, so a failed assertion has to end it too.
        let _cancel_on_panic = done.drop_guard_ref();
        let watcher = threads.spawn(|| {
            while !done.is_cancelled() {
                for node in &invariants {
                    node.check().unwrap_or_else(|violation| {
                        panic!("{}: {violation}\n{replay_command}", node.conf.display())
                    });
                }
                check_count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let kill_count = run_operations_with_kills(
            &cluster,
            &mut rng,
            wanted_kills,
            &[&first_release, &second_release],
            &replay_command,
            &|| watcher.is_finished(),
        );
        done.cancel();
        assert!(watcher.join().is_ok(), "{replay_command}");
        assert!(
            check_count.load(Ordering::Relaxed) > 100,
            "{replay_command}"
        );

        println!(
            "{kill_count} kills during operations, {} checks",
            check_count.load(Ordering::Relaxed)
        );
    });
}

/// One operation of the cycle that the test repeats.
struct Change<'a> {
    args: Vec<&'a str>,
    /// The version that Kong runs afterwards; `None` after the removal.
    version: Option<&'static str>,
}

/// Installs, upgrades and removes the plugin in turns, until `wanted_kills` agents were killed.
/// Returns the number of kills.
fn run_operations_with_kills(
    cluster: &Cluster,
    rng: &mut SeededRng,
    wanted_kills: u64,
    sources: &[&Path; 2],
    replay_command: &str,
    has_watcher_failed: &dyn Fn() -> bool,
) -> u64 {
    let [first_source, second_source] = sources;
    let changes = [
        Change {
            args: vec!["plugin", "install", first_source.to_str().unwrap()],
            version: Some("1.0.0"),
        },
        Change {
            args: vec!["plugin", "install", second_source.to_str().unwrap()],
            version: Some("2.0.0"),
        },
        Change {
            args: vec!["plugin", "remove", NAME, "--yes"],
            version: None,
        },
    ];
    let mut kill_count = 0;
    for Change { args, version } in changes.iter().cycle() {
        let output = cluster.kctl(&[&args[..], &["--all-nodes", "--detach"]].concat());
        assert_eq!(output.code, 0, "{args:?}: {output:?}\n{replay_command}");
        let id = output.stdout.trim().to_owned();

        kill_count += kill_agents_during(cluster, rng, &id);

        // Despite the kills, the operation succeeds on every node.
        let operation = cluster.wait_until_ended(&id);
        assert!(
            !has_watcher_failed(),
            "{args:?}: see the panic of the watcher\n{replay_command}"
        );
        assert_eq!(
            operation["phase"], "Succeeded",
            "{args:?}: {operation:#}\n{replay_command}"
        );
        assert_eq!(
            cluster.loaded_versions(NAME),
            vec![version.map(str::to_owned); 2],
            "{args:?}\n{replay_command}"
        );

        for node in cluster.nodes() {
            let files = cluster.plugin_files(&node, NAME);
            assert_eq!(
                version.is_some(),
                !files.is_empty(),
                "{args:?}: {files:?}\n{replay_command}"
            );
        }
        // Stop only after a removal, so that the last cycle is complete.
        if kill_count >= wanted_kills && version.is_none() {
            break;
        }
    }
    kill_count
}

/// Kills up to three agents while the operation runs, and waits for each to start again. Returns
/// the number of kills.
fn kill_agents_during(cluster: &Cluster, rng: &mut SeededRng, operation_id: &str) -> u64 {
    let mut kill_count = 0;
    for _ in 0..=rng.below(3) {
        // The kill comes at a random moment, so there is no condition to wait for.
        std::thread::sleep(Duration::from_millis(rng.below(MAX_KILL_DELAY_MS)));
        let nodes = cluster.nodes();
        let victim = rng.pick(&nodes);
        let has_ended = !cluster.operation(operation_id)["finished_at"].is_null();
        if has_ended {
            break;
        }
        kill(&victim.agent_pid);
        kill_count += 1;

        let killed_pid = victim.agent_pid.as_u64().unwrap();
        let node_id = &victim.id;
        kctl_tests::until("the agent to be started again", || {
            // An agent that does not run has the pid 0.
            let pid = cluster.node(node_id).agent_pid.as_u64()?;
            (pid > 0 && pid != killed_pid).then_some(())
        });
    }
    kill_count
}

#[test]
fn a_scratch_kong_ends_with_its_killed_agent() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let hang = "function Handler:init_worker() while true do end end";
    let source = plugins::with_code(cluster.temp(), NAME, "1.0.0", hang);
    cluster
        .install_with(&source, &["--no-lint", "--detach"])
        .ok();

    let agent = &cluster.nodes()[0].agent_pid;
    let (directory, master) = until("a scratch Kong", || {
        let directory = find_scratch_directory(agent.as_i64()?)?;
        let pid = std::fs::read_to_string(directory.join("p/pids/nginx.pid")).ok()?;
        Some((directory, pid.trim().parse::<i64>().ok()?))
    });
    kill(agent);
    wait_for_exit(&master.into());
    until("its directory to go", || {
        (!directory.exists()).then_some(())
    });
}

/// The directory of a started scratch Kong, as the agent has told it to a child.
fn find_scratch_directory(agent: i64) -> Option<PathBuf> {
    let processes = procfs::process::all_processes().ok()?.flatten();
    processes
        .filter(|process| {
            process
                .stat()
                .is_ok_and(|stat| i64::from(stat.ppid) == agent)
        })
        .filter_map(|child| child.cmdline().ok()?.pop().map(PathBuf::from))
        .find(|directory| directory.join("p/pids/nginx.pid").exists())
}
