//! Starts while no member answers.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::{Container, Pod};
use kctl_tests::daemon::Daemon;
use kctl_tests::process::{hold, signal, stop};
use kctl_tests::shapes::{text, use_on_route};
use kctl_tests::{plugins, until};
use serde_json::json;

use super::{entrypoint, until_serves};

const ANNOUNCED: &str = "--best-effort: starting with the plugins that this container has";

/// A cluster with the plugin `moody` 1.0.0, whose member stays down once it is stopped.
pub(super) fn cluster() -> Cluster {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "1.0.0"))
        .ok();
    cluster
}

fn impatient_pod(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    let token = cluster.json(&["node", "token", "create", "--uses", "unlimited"]);
    pod.set("KCTL_JOIN_TOKEN", text(&token, "token"));
    pod.set("KCTL_BEST_EFFORT", "true");
    pod.set("KCTL_WAIT", "200ms");
    pod
}

pub(super) fn restart_member(cluster: &Cluster) -> Daemon {
    let member = Daemon::member(&cluster.member_config(1));
    until("the member", || {
        (cluster.kctl(&["status"]).code == 0).then_some(())
    });
    member
}

/// Starts Kong, and returns which of `names` it has loaded.
pub(super) fn start<const N: usize>(pod: &Pod, names: [&str; N]) -> (Container, [bool; N]) {
    let container = pod.spawn(pod.under_run(&[pod.kong(), "start"]));
    let loaded = until("the pod's Kong", || pod.loaded());
    (container, names.map(|name| loaded.get(name).is_some()))
}

fn until_proven(cluster: &Cluster, pod: &Pod, count: usize) {
    until("the pod's plugins to be proven", || {
        let view = pod.view(cluster)?;
        let plugins = view["plugins"].as_array()?;
        let is_proven = plugins
            .iter()
            .all(|p| p["stage"] == "Enabled" && p["state"] == "healthy");
        (plugins.len() == count && is_proven && view["conditions"] == json!([])).then_some(())
    });
}

#[test]
fn a_new_pod_starts_through_the_hook_and_joins_later() {
    let cluster = cluster();
    cluster
        .install(&plugins::good(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = impatient_pod(&cluster, "pod");
    let volume = pod.unset("KCTL_DIR").unwrap();
    cluster.kctl(&["node-agent", "copy-to", &volume]).ok();
    pod.set("BASH_ENV", &format!("{volume}/hook"));
    let entrypoint = entrypoint(&pod);
    stop(&cluster.members()[0]["pid"]);

    let job = pod
        .command(&[&entrypoint, "sh", "-c", "echo $KONG_PLUGINS; exit 7"])
        .output()
        .unwrap();
    let job = KctlOutput::from(job);
    assert!(job.code == 7, "{job:?}");
    assert!(job.out == "bundled\n", "{job:?}");
    assert!(job.err.contains(ANNOUNCED), "{job:?}");

    let mut container = pod.spawn(pod.command(&[&entrypoint, "kong", "docker-start"]));
    assert_eq!(until("the pod's Kong", || pod.loaded()).get("moody"), None);
    assert!(container.said().contains(ANNOUNCED));
    until("the agent to look for a member", || {
        container
            .said()
            .contains("no certificate yet")
            .then_some(())
    });
    let master = container.master();

    let _member = restart_member(&cluster);
    until_proven(&cluster, &pod, 2);
    use_on_route(&cluster, "moody");
    until_serves(&pod, "1.0.0");
    assert_eq!(container.master(), master);
    assert_eq!(container.said().matches("(SIGHUP) received").count(), 1);
    assert_eq!(container.stop("QUIT"), Some(0));
}

#[test]
fn a_copy_in_the_image_serves_until_a_hanging_member_answers() {
    let cluster = cluster();
    use_on_route(&cluster, "moody");
    let mut pod = impatient_pod(&cluster, "pod");
    let copy = plugins::good(cluster.temp(), "moody", "0.9.0");
    pod.set("KONG_PLUGINS", "bundled,moody");
    pod.set(
        "KONG_LUA_PACKAGE_PATH",
        &format!("{}/?.lua;;", copy.display()),
    );
    let member = &cluster.members()[0]["pid"];
    hold(member);

    let (container, _) = start(&pod, []);
    until_serves(&pod, "0.9.0");
    until("the agent to look for a member", || {
        container
            .said()
            .contains("no certificate yet")
            .then_some(())
    });

    signal(member, "CONT");
    until_serves(&pod, "1.0.0");
    until_proven(&cluster, &pod, 1);
}

#[test]
fn a_volume_gives_its_intact_plugins_to_any_container() {
    let cluster = cluster();
    cluster
        .install(&plugins::good(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = impatient_pod(&cluster, "pod");
    let mut container = pod.start(&cluster);
    until_proven(&cluster, &pod, 2);
    assert_eq!(container.stop("QUIT"), Some(0));
    stop(&cluster.members()[0]["pid"]);

    let (mut container, loaded) = start(&pod, ["moody", "second"]);
    assert_eq!((loaded, container.stop("QUIT")), ([true, true], Some(0)));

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
    let (mut container, loaded) = start(&pod, ["moody", "second"]);
    assert!(container.said().contains("it lacks second 1.0.0"));
    assert_eq!((loaded, container.stop("QUIT")), ([true, false], Some(0)));

    // Under another name, the node has no spec.
    pod.set("KCTL_NODE", "successor");
    pod.node["id"] = "successor".into();
    let (_container, loaded) = start(&pod, ["moody", "second"]);
    assert_eq!(loaded, [true, false]);

    let _member = restart_member(&cluster);
    until_proven(&cluster, &pod, 2);
    assert!(pod.loaded().unwrap().get("second").is_some());
}

#[test]
fn a_missing_plugin_that_kong_needs_is_named_and_ends_a_job_that_retries() {
    let cluster = cluster();
    use_on_route(&cluster, "moody");
    let mut pod = impatient_pod(&cluster, "pod");
    let mut dbless = impatient_pod(&cluster, "dbless");
    fs::write(
        dbless.path("kong.yml"),
        "_format_version: '3.0'\nplugins:\n- name: moody\n",
    )
    .unwrap();
    dbless.set("KONG_DATABASE", "off");
    dbless.set("KONG_DECLARATIVE_CONFIG", &dbless.path("kong.yml"));
    stop(&cluster.members()[0]["pid"]);

    let fails = |pod: &Pod, words: &[&str]| {
        let mut container = pod.spawn(pod.under_run(words));
        until("the container to end", || {
            (!container.is_running()).then_some(())
        });
        assert_ne!(container.exit_code(), Some(0));
        let said = container.said();
        let last = said.lines().last().unwrap();
        assert!(last.contains("IN_USE_NOT_ENABLED"), "{said}");
        assert!(last.contains("configuration uses moody,"), "{said}");
    };
    fails(&pod, &[pod.kong(), "start"]);
    fails(&dbless, &[dbless.kong(), "start"]);

    pod.set("KONG_NGINX_DAEMON", "on");
    fails(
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
    let cluster = cluster();
    let mut pod = impatient_pod(&cluster, "pod");
    let starts_despite = |pod: &Pod, code: &str| {
        let ran = KctlOutput::from(
            pod.under_run(&["sh", "-c", "echo $KONG_PLUGINS"])
                .output()
                .unwrap(),
        );
        assert!(ran.err.contains(code), "{ran:?}");
        assert!(ran.err.contains(ANNOUNCED), "{ran:?}");
        assert_eq!(ran.ok(), "bundled\n");
    };
    pod.set("KCTL_WAIT", "60s");

    let key = "RWQBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJico";
    fs::write(pod.path("agent.toml"), format!("signed_by = [{key:?}]\n")).unwrap();
    pod.set("KCTL_AGENT_CONFIG", &pod.path("agent.toml"));
    starts_despite(&pod, "SIGNATURE_MISSING");

    fs::write(pod.path("kctl/state/ledger"), "damaged").unwrap();
    starts_despite(&pod, "LEDGER_CORRUPT");
}

#[test]
fn the_advice_of_no_spec_works_and_no_line_blames_the_token() {
    let cluster = cluster();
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
        let words = [&run[..], flags, &["--", "echo", "kong", "docker-start"]].concat();
        let ran = KctlOutput::from(pod.command(&words).output().unwrap());
        assert!(ran.err.contains("NO_SPEC"), "{ran:?}");
        assert!(!ran.err.contains("CONFIG_INVALID"), "{ran:?}");
        ran
    };

    run(&[]).fails_with("--best-effort, or KCTL_BEST_EFFORT=true");
    assert_eq!(run(&["--best-effort"]).ok(), "kong docker-start\n");

    // A machine without a certificate has the same cause.
    let dir = pod.path("machine");
    let conf = pod.path("kong.conf");
    let keys = format!(
        "state_dir = '{dir}/state'\nlua_dir = '{dir}/lua'\nkong = {{ bin = '{}', conf = '{conf}', prefix = '{dir}/prefix' }}",
        pod.kong()
    );
    fs::write(&conf, "").unwrap();
    fs::write(pod.path("agent.toml"), keys).unwrap();
    let sync = [
        "node-agent",
        "sync",
        "--once",
        "--wait",
        "200ms",
        "--config",
        "agent.toml",
    ];
    let synced = pod
        .command(&[kctl.to_str().unwrap()])
        .args(sync)
        .output()
        .unwrap();
    KctlOutput::from(synced).fails_with("NO_SPEC: no control plane member answered");
}
