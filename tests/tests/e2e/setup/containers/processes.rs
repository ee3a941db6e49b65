//! `kctl node-agent run` as the supervisor of a container: it forwards signals, returns its
//! command's exit code, reaps orphans and restarts the agent.
//!
//! A [`Pod`] simulates a container with a directory and environment variables. Its
//! `supervised_command` runs under `kctl node-agent run`, whose boot gate first fetches the group's
//! plugins from a member of the control plane.

use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::container::Pod;
use kctl_tests::process::{freeze, kill, signal, wait_for_exit};
use kctl_tests::{plugins, until};
use serde_json::json;

use super::{start_with_plugin_in_use, wait_for_version, wait_until_pod_has_left, write_script};

// A process that a signal ends is reported as 128 plus the signal's number.
const ENDED_BY_SIGQUIT: i32 = 131;
const ENDED_BY_SIGKILL: i32 = 137;
const ENDED_BY_SIGTERM: i32 = 143;

#[test]
fn kong_outlives_a_killed_agent_and_does_not_wait_for_a_stopped_one() {
    let cluster = start_with_plugin_in_use();
    let pod = Pod::new(&cluster, "pod");
    let mut container = pod.start(&cluster);
    let master = container.master_pid();
    let first_agent = container.agent_pid().unwrap();

    kill(&first_agent);
    let second_agent = until("another agent", || {
        container.agent_pid().filter(|agent| *agent != first_agent)
    });
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "2.0.0"))
        .ok();
    assert_eq!(container.master_pid(), master);

    // A frozen agent delays neither a reload nor the end of the container.
    freeze(&second_agent);
    let reloads = || container.read_log().matches("(SIGHUP) received").count();
    let before = reloads();
    signal(&container.pid(), "HUP");
    until("the reload in the log", || {
        (reloads() > before).then_some(())
    });
    wait_for_version(&pod, "2.0.0");

    assert_eq!(container.stop("TERM"), Some(0));
    wait_for_exit(&second_agent);
    wait_until_pod_has_left(&cluster);
}

#[test]
fn the_container_ends_with_the_code_of_its_command() {
    let cluster = Cluster::start(1, 1);
    let pod = Pod::new(&cluster, "pod");

    // A killed master ends the container with all its processes.
    let mut container = pod.start(&cluster);
    let processes = container.descendants();
    kill(&container.master_pid());

    // A real `kong start` stays above the master, and reports its death with 1.
    let code = if std::env::var_os("KCTL_TEST_KONG").is_some() {
        1
    } else {
        ENDED_BY_SIGKILL
    };
    assert_eq!(container.wait_for_exit(), Some(code));
    for pid in processes {
        wait_for_exit(&pid.into());
    }

    // Output that is larger than a pipe, and not even text, is passed on completely.
    let noisy_script = write_script(
        &pod,
        "noisy",
        "head -c 20000000 /dev/zero >&2; printf 'last words' >&2; exit 42",
    );
    let mut container = pod.spawn(pod.supervised_command(&[&noisy_script, "kong", "docker-start"]));
    assert_eq!(container.wait_for_exit(), Some(42));
    let log = container.read_log();
    assert!(log.contains("\0last words"));
    assert_eq!(log.matches('\0').count(), 20_000_000);

    // The supervisor also copies the output into files for the agent. Of 20 MB, under 9 MiB remain.
    let file_sizes = fs::read_dir(pod.path("kctl/run"))
        .unwrap()
        .map(|file| file.unwrap().metadata().unwrap().len());
    assert!(file_sizes.sum::<u64>() < 9 << 20);

    assert_eq!(pod.start(&cluster).stop("INT"), Some(0));
    wait_until_pod_has_left(&cluster);
}

#[test]
fn a_stop_signal_ends_a_container_whose_kong_has_not_started() {
    let cluster = Cluster::start(1, 1);
    let mut pod = Pod::new(&cluster, "pod");

    // An entrypoint that leaves an orphan, and takes long to start Kong.
    let slow_script = write_script(
        &pod,
        "slow",
        "(sleep 0.2 & echo $! >orphan); touch started; sleep 100",
    );
    let mut container = pod.spawn(pod.supervised_command(&[&slow_script, "kong", "docker-start"]));
    until("the entrypoint", || {
        Path::new(&pod.path("started")).exists().then_some(())
    });
    wait_for_exit(
        &fs::read_to_string(pod.path("orphan"))
            .unwrap()
            .trim()
            .parse()
            .unwrap(),
    );

    // Without a Kong to drain, the supervisor ends the entrypoint with SIGTERM.
    assert_eq!(container.stop("QUIT"), Some(ENDED_BY_SIGTERM));
    wait_until_pod_has_left(&cluster);

    // The signal also ends the wait for a member that accepts connections and never answers.
    let silent_member = TcpListener::bind("127.0.0.1:0").unwrap();
    pod.unset_variable("KCTL_JOIN_TOKEN");
    pod.set_variable(
        "KCTL_SERVER",
        &format!("http://{}", silent_member.local_addr().unwrap()),
    );
    pod.set_variable("KCTL_DIR", &pod.path("empty"));
    let mut container = pod.spawn(pod.supervised_command(&[pod.kong(), "start"]));
    silent_member.set_nonblocking(true).unwrap();
    let _connection = until("the boot gate", || silent_member.accept().ok());
    assert_eq!(container.stop("QUIT"), Some(ENDED_BY_SIGQUIT));
}

#[test]
fn a_kong_that_drains_leaves_at_once_and_fails_no_rollout() {
    let cluster = start_with_plugin_in_use();
    let upstream = TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = cluster.nodes()[0].admin.clone();
    let service =
        json!({"name": "slow", "url": format!("http://{}", upstream.local_addr().unwrap())});
    for (path, body) in [
        ("services", service),
        ("services/slow/routes", json!({"paths": ["/slow"]})),
    ] {
        assert_eq!(
            request(
                reqwest::Method::POST,
                &format!("{admin}/{path}"),
                Some(body)
            )
            .unwrap()
            .0,
            201
        );
    }

    // The name `first` sorts before `kong-1`, so the rollout changes the pod first. It then bakes:
    // it watches the pod for an hour before it continues.
    let pod = Pod::new(&cluster, "first");
    let mut container = pod.start(&cluster);

    let upgrade = plugins::working(cluster.temp(), "moody", "2.0.0");
    let args = [
        "plugin",
        "install",
        upgrade.to_str().unwrap(),
        "--all-nodes",
        "--bake",
        "1h",
        "--detach",
    ];
    let operation = cluster.kctl(&args).ok();
    wait_for_version(&pod, "2.0.0");
    cluster.wait_for_reason(operation.trim(), "BAKING");

    // An open request keeps Kong draining after the signal.
    let mut client = TcpStream::connect(pod.node.proxy.trim_start_matches("http://")).unwrap();
    client
        .write_all(b"GET /slow HTTP/1.1\r\nHost: pod\r\nConnection: close\r\n\r\n")
        .unwrap();
    upstream.set_nonblocking(true).unwrap();
    let (mut upstream_connection, _) = until("the request", || upstream.accept().ok());

    // Signal the master directly, like `kong quit`. The supervisor gets no signal.
    signal(&container.master_pid(), "QUIT");

    // The rollout ends without the pod, whose Kong still waits for the response.
    wait_until_pod_has_left(&cluster);
    cluster.wait_for_reason(operation.trim(), "BAKING");
    cluster.promote(operation.trim());
    assert_eq!(
        cluster.wait_until_ended(operation.trim())["phase"],
        "Succeeded"
    );
    assert!(container.is_running());
    assert!(container.agent_pid().is_none());
    upstream_connection
        .write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        .unwrap();
    assert_eq!(container.wait_for_exit(), Some(0));
}
