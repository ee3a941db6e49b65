//! `kctl node-agent run` and `copy-to`: Kong and its agent in one container.

mod best_effort;
mod fallback;
mod processes;
mod settings;
mod troubleshooting;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, header, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::shapes::use_on_route;
use kctl_tests::wait::within;
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";

/// A cluster whose plugin `moody` 1.0.0 is in use.
fn with_plugin() -> Cluster {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "1.0.0"))
        .ok();
    use_on_route(&cluster, "moody");
    cluster
}

fn until_serves(pod: &Pod, version: &str) {
    until(&format!("the pod to answer with {version}"), || {
        header(&pod.node, "/r", "x-tried").filter(|served| served == version)
    });
}

fn node_ids(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["status"])["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["id"].clone())
        .collect()
}

/// A silent node is forgotten too, but later.
fn until_left(cluster: &Cluster) {
    within(Duration::from_secs(10), "the pod's node to leave", || {
        (node_ids(cluster) == ["kong-1"]).then_some(())
    });
}

fn script(pod: &Pod, name: &str, text: &str) -> String {
    let path = pod.path(name);
    fs::write(&path, format!("#!/usr/bin/env bash\nset -e\n{text}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Does what the entrypoint of Kong's image does, and keeps its environment in the file `environment`.
fn entrypoint(pod: &Pod) -> String {
    let kong = pod.kong();
    let nginx = pod.path("nginx");
    let start = if std::env::var_os("KCTL_TEST_KONG").is_some() {
        format!("{kong} start")
    } else {
        std::os::unix::fs::symlink(kctl_binary(), &nginx).unwrap();
        format!("{nginx} -c nginx.conf")
    };
    let text = format!(
        r#"env >environment
[ -z "$KONG_PG_HOST_FILE" ] || export KONG_PG_HOST="$(<"$KONG_PG_HOST_FILE")"
[ "$2" = docker-start ] || exec "$@"
{kong} prepare -p "$KONG_PREFIX" "$@"
ln -sfn /dev/stderr "$KONG_PREFIX/logs/error.log"
exec {start} -p "$KONG_PREFIX""#
    );
    script(pod, "docker-entrypoint.sh", &text)
}

#[test]
fn plugins_come_change_and_go_in_one_kong_process() {
    let cluster = Cluster::start(1, 1);
    let pod = Pod::new(&cluster, "pod");
    let mut container = pod.start(&cluster);
    let master = container.master();

    cluster
        .install(&plugins::good(cluster.temp(), "moody", "1.0.0"))
        .ok();
    use_on_route(&cluster, "moody");
    until_serves(&pod, "1.0.0");
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "2.0.0"))
        .ok();
    until_serves(&pod, "2.0.0");
    assert_eq!(pod.view(&cluster).unwrap()["conditions"], json!([]));

    // Only the pod has traffic, so only its standard error can show the errors.
    let clients = Clients::of(std::slice::from_ref(&pod.node));
    let thrown = cluster.install(&plugins::with_code(
        cluster.temp(),
        "moody",
        "3.0.0",
        THROWS,
    ));
    assert!(thrown.err.contains("pod failed"), "{thrown:?}");
    thrown.fails_with("PLUGIN_THROWS");
    until_serves(&pod, "2.0.0");
    assert!(
        container
            .said()
            .contains("handler.lua:2: attempt to index field 'limits'")
    );
    drop(clients);

    fs::write(pod.path("prefix/poison"), "").unwrap();
    cluster
        .install(&plugins::poisonable(cluster.temp(), "moody", "4.0.0"))
        .fails_with("this node is poisoned");
    until_serves(&pod, "2.0.0");

    cluster.remove("moody").ok();
    assert_eq!(pod.loaded().unwrap().get("moody"), None);
    assert_eq!(container.master(), master);
    assert_eq!(container.stop("QUIT"), Some(0));
    until_left(&cluster);
}

#[test]
fn the_hook_serves_an_init_container_and_then_the_proxy() {
    let cluster = with_plugin();
    cluster
        .install(&plugins::good(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    let volume = pod.unset("KCTL_DIR").unwrap();
    for _ in 0..2 {
        cluster.kctl(&["node-agent", "copy-to", &volume]).ok();
    }
    pod.set("BASH_ENV", &format!("{volume}/hook"));
    // As in the image, where the logs are links, and with a secret in a file.
    pod.unset("KONG_PROXY_ERROR_LOG");
    fs::write(pod.path("host"), pod.unset("KONG_PG_HOST").unwrap()).unwrap();
    pod.set("KONG_PG_HOST_FILE", &pod.path("host"));
    let entrypoint = entrypoint(&pod);

    let other = pod
        .command(&[&script(&pod, "other.sh", "echo $KONG_PLUGINS")])
        .output()
        .unwrap();
    assert_eq!(KctlOutput::from(other).ok(), "bundled\n");

    let kong = pod.kong();
    let wait_for_db =
        format!("export KONG_NGINX_DAEMON=on KONG_PREFIX=$PWD/job; {kong} start; {kong} stop");
    let mut job = pod.spawn(pod.command(&[&entrypoint, "bash", "-ec", &wait_for_db]));
    assert_eq!(job.exit_code(), Some(0));
    assert_eq!(node_ids(&cluster), ["kong-1"]);

    let mut container = pod.spawn(pod.command(&[&entrypoint, "kong", "docker-start"]));
    pod.until_up(&cluster);
    until_serves(&pod, "1.0.0");
    let environment = fs::read_to_string(pod.path("environment")).unwrap();
    assert!(
        environment.contains("KONG_PLUGINS=bundled,moody,second\n"),
        "{environment}"
    );
    assert!(
        environment.contains(&format!("KONG_LUA_PACKAGE_PATH={volume}/lua/")),
        "{environment}"
    );
    assert!(!environment.contains("KCTL_JOIN_TOKEN"), "{environment}");
    assert!(!environment.contains("BASH_ENV"), "{environment}");
    until("both plugins to be proven", || {
        let plugins = pod.view(&cluster)?["plugins"].as_array()?.clone();
        (plugins
            .iter()
            .filter(|plugin| plugin["stage"] == "Enabled")
            .count()
            == 2)
            .then_some(())
    });
    assert!(
        !container.said().contains("SIGHUP"),
        "the proof needs no reload"
    );

    let _clients = Clients::of(std::slice::from_ref(&pod.node));
    let thrown = cluster.install(&plugins::with_code(
        cluster.temp(),
        "moody",
        "2.0.0",
        THROWS,
    ));
    thrown.fails_with("PLUGIN_THROWS");

    let quit = pod.command(&[kong, "quit", "--wait=1"]).spawn();
    assert_eq!(container.exit_code(), Some(0));
    quit.unwrap().wait().unwrap();
    until_left(&cluster);
}

#[test]
fn a_job_gets_the_plugins_and_registers_nothing() {
    let cluster = with_plugin();
    let pod = Pod::new(&cluster, "job");
    let run = |words: &[&str]| KctlOutput::from(pod.under_run(words).output().unwrap());

    run(&[pod.kong(), "migrations", "up"]).ok();
    let ran = run(&["sh", "-c", "echo $KONG_PLUGINS $KCTL_JOIN_TOKEN; exit 7"]);
    assert_eq!(
        (ran.code, ran.out.as_str()),
        (7, "bundled,moody\n"),
        "{ran:?}"
    );
    let missing = cluster.temp().join("no-such-command");
    run(&[missing.to_str().unwrap()]).fails_with("KONG_NOT_FOUND");
    assert_eq!(node_ids(&cluster), ["kong-1"]);
}

#[test]
fn the_agent_repairs_a_reload_with_the_containers_variables() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    let container = pod.start(&cluster);
    let until_repaired = |pod: &Pod, reloads: usize| {
        until("the plugin to be back", || {
            let prepared = fs::read_to_string(pod.path("prefix/.kong_env")).ok()?;
            let is_prepared = prepared.contains("bundled,moody") && prepared.contains("/kctl/lua/");
            let has_reloaded = container.said().matches("(SIGHUP) received").count() >= reloads;
            let view = pod.view(&cluster)?;
            let is_healthy = view["ready"] == true && view["plugins"][0]["state"] == "healthy";
            let is_loaded = is_healthy && pod.loaded()?.get("moody").is_some();
            (is_prepared && has_reloaded && is_loaded).then_some(())
        });
    };
    until("the proof", || {
        (pod.view(&cluster)?["plugins"][0]["stage"] == "Enabled").then_some(())
    });

    // This reload succeeds without the plugin.
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    until_repaired(&pod, 1);

    // This one fails, because the plugin is in use.
    use_on_route(&cluster, "moody");
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    until_repaired(&pod, 2);

    // This one fails, because Kong cannot find the plugin that stays listed.
    pod.unset("KONG_PLUGINS");
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    until_repaired(&pod, 3);

    let kept = pod
        .under_run(&["sh", "-c", "echo $KONG_PLUGINS"])
        .output()
        .unwrap();
    assert_eq!(KctlOutput::from(kept).ok(), "bundled,moody\n");
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "2.0.0"))
        .ok();
}
