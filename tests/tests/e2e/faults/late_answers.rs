//! An agent or a Kong that is healthy, but answers a few seconds late.

use std::path::Path;
use std::thread;
use std::time::Duration;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::process::{freeze, kill, signal};
use kctl_tests::workers::Workers;
use kctl_tests::{Cluster, plugins, until};
use serde_json::Value;

const NAME: &str = "steady";
const DELAY: Duration = Duration::from_secs(4);

/// Runs `command`, and lets the frozen processes continue after [`DELAY`].
fn run_while_frozen(pids: &[Value], command: impl FnOnce() -> KctlOutput) -> KctlOutput {
    thread::scope(|scope| {
        scope.spawn(|| {
            // The test needs the full time, so it waits for no condition.
            thread::sleep(DELAY);
            for pid in pids {
                signal(pid, "CONT");
            }
        });
        command()
    })
}

fn start_with_plugin(members: usize, nodes: usize) -> Cluster {
    let cluster = Cluster::start(members, nodes);
    let source = plugins::working(cluster.temp(), NAME, "1.0.0");
    cluster.install(&source).ok();
    cluster
}

#[test]
fn a_new_leader_waits_for_an_agent_before_it_judges_a_configuration() {
    let cluster = start_with_plugin(3, 2);
    let agent = cluster.node("kong-2").agent_pid;
    let old_leader = cluster.leader();
    let old_term = cluster.json(&["cluster", "status"])["term"].as_u64();
    freeze(&agent);
    kill(&old_leader["pid"]);
    // `kctl dev` starts the member again, so it may win the election itself.
    until("the leader of a later term", || {
        let status = cluster.try_json(&["cluster", "status"])?;
        (status["leader"].is_number() && status["term"].as_u64() > old_term).then_some(())
    });

    let set = || cluster.kctl(&["config", "set", NAME, "--yes"]);
    run_while_frozen(&[agent], set).ok();
    let entities = cluster.entities(&cluster.node("kong-2"), NAME);
    assert_eq!(entities.unwrap().len(), 1);
}

#[test]
fn slow_workers_do_not_spare_an_upgrade_the_test_of_its_configurations() {
    let cluster = start_with_plugin(1, 1);
    use_on_route(&cluster, NAME);
    let source = plugins::working(cluster.temp(), NAME, "2.0.0");
    // The agent notices a stall soon only on a busy node.
    let clients = Clients::start_at_rate(&cluster.nodes(), "/r", 20);
    clients.wait_for_more_requests(40);
    let workers = Workers::of(Path::new(&cluster.node("kong-1").prefix)).serving;
    let workers = Vec::from_iter(workers.into_iter().map(Value::from));
    workers.iter().for_each(freeze);

    let install = || cluster.install_with(&source, &["--no-traffic-check"]);
    let output = run_while_frozen(&workers, install);
    assert!(!output.stderr.contains("not checked"), "{output:?}");
    output.ok();
}
