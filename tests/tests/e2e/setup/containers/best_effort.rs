//! `KCTL_BEST_EFFORT`: a container starts although no member answers.
//!
//! Kong gets the plugins that the image or the volume already has. The agent joins once a member is
//! back, and then brings the node up to date.
//!
//! A [`Pod`] simulates a container with a directory and environment variables. Its
//! `supervised_command` runs under `kctl node-agent run`, whose boot gate first fetches the group's
//! plugins from a member of the control plane.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::{Container, Pod};
use kctl_tests::daemon::Daemon;
use kctl_tests::kong_nodes::{str_field, use_on_route};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, signal, stop};
use kctl_tests::{plugins, until};
use serde_json::json;

use super::{has_loaded, require_signatures, wait_for_version, write_entrypoint};

const BEST_EFFORT_NOTICE: &str = "--best-effort: starting with the plugins that this container has";

/// A cluster with the plugin `moody` 1.0.0, whose member stays down once it is stopped.
pub(super) fn start_cluster() -> Cluster {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    cluster
}

fn best_effort_pod(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    let token = cluster.json(&["node", "token", "create", "--uses", "unlimited"]);
    pod.set_variable("KCTL_JOIN_TOKEN", str_field(&token, "token"));
    pod.set_variable("KCTL_BEST_EFFORT", "true");
    pod.set_variable("KCTL_WAIT", "200ms");
    pod
}

pub(super) fn restart_member(cluster: &Cluster) -> Daemon {
    let member = Daemon::member(&cluster.member_config(1));
    until("the member", || {
        (cluster.kctl(&["status"]).code == 0).then_some(())
    });
    member
}

/// Starts Kong, and waits until it answers. Unlike [`Pod::start`], this needs no member.
pub(super) fn start_kong(pod: &Pod) -> Container {
    let container = pod.spawn(pod.supervised_command(&[pod.kong(), "start"]));
    until("the pod's Kong", || pod.loaded_plugins());
    container
}

/// Waits until the agent has verified `count` plugins, and reports no problem.
fn wait_until_verified(cluster: &Cluster, pod: &Pod, count: usize) {
    until("the pod's plugins to be proven", || {
        let node = pod.view(cluster)?;
        let plugins = node["plugins"].as_array()?;
        let is_proven = plugins
            .iter()
            .all(|p| p["stage"] == "Enabled" && p["state"] == "healthy");
        (plugins.len() == count && is_proven && node["conditions"] == json!([])).then_some(())
    });
}

/// The hook is a script for `BASH_ENV` that makes an unchanged Kong image start under kctl.
#[test]
fn a_new_pod_starts_through_the_hook_and_joins_later() {
    let cluster = start_cluster();
    cluster
        .install(&plugins::working(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = best_effort_pod(&cluster, "pod");
    let volume = pod.unset_variable("KCTL_DIR").unwrap();
    cluster.kctl(&["node-agent", "copy-to", &volume]).ok();
    pod.set_variable("BASH_ENV", &format!("{volume}/hook"));
    let entrypoint = write_entrypoint(&pod);
    stop(&cluster.members()[0]["pid"]);

    // Both a job and Kong start without the group's plugins.
    let job = pod
        .command(&[&entrypoint, "sh", "-c", "echo $KONG_PLUGINS; exit 7"])
        .output()
        .unwrap();
    let job = KctlOutput::from(job);
    assert_eq!(job.code, 7, "{job:?}");
    assert_eq!(job.stdout, "bundled\n", "{job:?}");
    assert!(job.stderr.contains(BEST_EFFORT_NOTICE), "{job:?}");

    let mut container = pod.spawn(pod.command(&[&entrypoint, "kong", "docker-start"]));
    assert_eq!(
        until("the pod's Kong", || pod.loaded_plugins()).get("moody"),
        None
    );
    assert_contains(&container.read_log(), BEST_EFFORT_NOTICE);
    until("the agent to look for a member", || {
        container
            .read_log()
            .contains("no certificate yet")
            .then_some(())
    });
    let master = container.master_pid();

    // With the member back, one reload adds both plugins.
    let _member = restart_member(&cluster);
    wait_until_verified(&cluster, &pod, 2);
    use_on_route(&cluster, "moody");
    wait_for_version(&pod, "1.0.0");
    assert_eq!(container.master_pid(), master);
    assert_eq!(container.read_log().matches("(SIGHUP) received").count(), 1);
    assert_eq!(container.stop("QUIT"), Some(0));
}

#[test]
fn a_copy_in_the_image_serves_until_a_hanging_member_answers() {
    let cluster = start_cluster();
    use_on_route(&cluster, "moody");
    let mut pod = best_effort_pod(&cluster, "pod");
    let copy = plugins::working(cluster.temp(), "moody", "0.9.0");
    pod.set_variable("KONG_PLUGINS", "bundled,moody");
    pod.set_variable(
        "KONG_LUA_PACKAGE_PATH",
        &format!("{}/?.lua;;", copy.display()),
    );
    let member = &cluster.members()[0]["pid"];
    freeze(member);

    let container = start_kong(&pod);
    wait_for_version(&pod, "0.9.0");
    until("the agent to look for a member", || {
        container
            .read_log()
            .contains("no certificate yet")
            .then_some(())
    });

    signal(member, "CONT");
    wait_for_version(&pod, "1.0.0");
    wait_until_verified(&cluster, &pod, 1);
}

#[test]
fn a_volume_gives_its_intact_plugins_to_any_container() {
    let cluster = start_cluster();
    cluster
        .install(&plugins::working(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = best_effort_pod(&cluster, "pod");
    let mut container = pod.start(&cluster);
    wait_until_verified(&cluster, &pod, 2);
    assert_eq!(container.stop("QUIT"), Some(0));
    stop(&cluster.members()[0]["pid"]);

    // Without a member, the next container loads both plugins from the volume.
    let mut container = start_kong(&pod);
    assert!(has_loaded(&pod, "moody"));
    assert!(has_loaded(&pod, "second"));
    assert_eq!(container.stop("QUIT"), Some(0));

    // A damaged release is left out.
    let release = fs::read_dir(pod.path("kctl/lua/store/second"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    fs::write(
        release.join("kong/plugins/second/handler.lua"),
        "error('damaged')",
    )
    .unwrap();
    let mut container = start_kong(&pod);
    assert_contains(&container.read_log(), "it lacks second 1.0.0");
    assert!(has_loaded(&pod, "moody"));
    assert!(!has_loaded(&pod, "second"));
    assert_eq!(container.stop("QUIT"), Some(0));

    // Under another name the node has no saved desired state, but still uses the intact files.
    pod.set_variable("KCTL_NODE", "successor");
    pod.node.id = "successor".into();
    let _container = start_kong(&pod);
    assert!(has_loaded(&pod, "moody"));
    assert!(!has_loaded(&pod, "second"));

    let _member = restart_member(&cluster);
    wait_until_verified(&cluster, &pod, 2);
    assert!(has_loaded(&pod, "second"));
}

#[test]
fn a_missing_plugin_that_kong_needs_is_named_and_ends_a_job_that_retries() {
    let cluster = start_cluster();
    use_on_route(&cluster, "moody");
    let mut pod = best_effort_pod(&cluster, "pod");
    let mut dbless = best_effort_pod(&cluster, "dbless");
    fs::write(
        dbless.path("kong.yml"),
        "_format_version: '3.0'\nplugins:\n- name: moody\n",
    )
    .unwrap();
    dbless.set_variable("KONG_DATABASE", "off");
    dbless.set_variable("KONG_DECLARATIVE_CONFIG", &dbless.path("kong.yml"));
    stop(&cluster.members()[0]["pid"]);

    let assert_container_fails = |pod: &Pod, args: &[&str]| {
        let mut container = pod.spawn(pod.supervised_command(args));
        until("the container to end", || {
            (!container.is_running()).then_some(())
        });
        assert_ne!(container.wait_for_exit(), Some(0));
        let log = container.read_log();
        let last_line = log.lines().last().unwrap();
        assert!(last_line.contains("IN_USE_NOT_ENABLED"), "{log}");
        assert!(last_line.contains("configuration uses moody,"), "{log}");
    };
    assert_container_fails(&pod, &[pod.kong(), "start"]);
    assert_container_fails(&dbless, &[dbless.kong(), "start"]);

    // A job that would retry forever is ended too.
    pod.set_variable("KONG_NGINX_DAEMON", "on");
    assert_container_fails(
        &pod,
        &[
            "bash",
            "-c",
            &format!("until {} start; do sleep 1; done", pod.kong()),
        ],
    );
}

#[test]
fn other_failures_of_the_boot_gate_start_the_command_without_the_rejected_plugins() {
    let cluster = start_cluster();
    let mut pod = best_effort_pod(&cluster, "pod");
    let assert_starts_despite = |pod: &Pod, code: &str| {
        let output = KctlOutput::from(
            pod.supervised_command(&["sh", "-c", "echo $KONG_PLUGINS"])
                .output()
                .unwrap(),
        );
        assert!(output.stderr.contains(code), "{output:?}");
        assert!(output.stderr.contains(BEST_EFFORT_NOTICE), "{output:?}");
        assert_eq!(output.ok(), "bundled\n");
    };
    pod.set_variable("KCTL_WAIT", "60s");

    require_signatures(&mut pod);
    assert_starts_despite(&pod, "SIGNATURE_MISSING");

    fs::write(pod.path("kctl/state/ledger"), "damaged").unwrap();
    assert_starts_despite(&pod, "LEDGER_CORRUPT");
}

#[test]
fn without_a_member_the_error_is_no_spec_and_its_hint_works() {
    let cluster = start_cluster();
    let pod = Pod::new(&cluster, "pod");
    stop(&cluster.members()[0]["pid"]);
    let kctl = kctl_binary();
    let run = |flags: &[&str]| {
        let run = [
            kctl.to_str().unwrap(),
            "node-agent",
            "run",
            "--wait",
            "200ms",
        ];
        let args = [&run[..], flags, &["--", "echo", "kong", "docker-start"]].concat();
        let output = KctlOutput::from(pod.command(&args).output().unwrap());
        assert!(output.stderr.contains("NO_SPEC"), "{output:?}");
        assert!(!output.stderr.contains("CONFIG_INVALID"), "{output:?}");
        output
    };

    run(&[]).fails_with("--best-effort, or KCTL_BEST_EFFORT=true");
    assert_eq!(run(&["--best-effort"]).ok(), "kong docker-start\n");

    // The boot gate of an ordinary machine without a certificate gives the same error.
    let dir = pod.path("machine");
    let conf = pod.path("kong.conf");
    let agent_config = format!(
        "state_dir = '{dir}/state'\n\
         lua_dir = '{dir}/lua'\n\
         kong = {{ bin = '{}', conf = '{conf}', prefix = '{dir}/prefix' }}",
        pod.kong()
    );
    fs::write(&conf, "").unwrap();
    fs::write(pod.path("agent.toml"), agent_config).unwrap();
    let sync = [
        "node-agent",
        "sync",
        "--once",
        "--wait",
        "200ms",
        "--config",
        "agent.toml",
    ];
    let output = pod
        .command(&[kctl.to_str().unwrap()])
        .args(sync)
        .output()
        .unwrap();
    KctlOutput::from(output).fails_with("NO_SPEC: no control plane member answered");
}
