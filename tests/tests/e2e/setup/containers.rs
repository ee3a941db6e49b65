//! `kctl node-agent run` and `copy-to`: Kong and its agent in one container.
//!
//! `run` wraps the container's command. It first runs the *boot gate*, which fetches the group's
//! plugins, and then supervises Kong and the agent. `copy-to` puts kctl on a volume, with a *hook*
//! for `BASH_ENV` that makes an unchanged Kong image do the same. A [`Pod`] simulates a container
//! with a directory and environment variables.

mod best_effort;
mod fallback;
mod processes;
mod settings;
mod troubleshooting;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary, proxy_header};
use kctl_tests::container::Pod;
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::output::assert_contains;
use kctl_tests::wait::within;
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";
/// A public key that has signed no plugin.
const UNUSED_SIGNING_KEY: &str = "RWQBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJico";

/// Makes the pod's agent reject every plugin as unsigned.
fn require_signatures(pod: &mut Pod) {
    let config = pod.path("agent.toml");
    fs::write(&config, format!("signed_by = [{UNUSED_SIGNING_KEY:?}]\n")).unwrap();
    pod.set_variable("KCTL_AGENT_CONFIG", &config);
}

/// A cluster whose plugin `moody` 1.0.0 is in use.
fn start_with_plugin_in_use() -> Cluster {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    use_on_route(&cluster, "moody");
    cluster
}

fn wait_for_version(pod: &Pod, version: &str) {
    until(&format!("the pod to answer with {version}"), || {
        proxy_header(&pod.node, "/r", "x-tried").filter(|served| served == version)
    });
}

fn has_loaded(pod: &Pod, plugin: &str) -> bool {
    pod.loaded_plugins().unwrap().get(plugin).is_some()
}

fn node_ids(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["status"])["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["id"].clone())
        .collect()
}

/// Waits until the pod has deregistered. The limit is short, because later the cluster would
/// forget a silent node anyway.
fn wait_until_pod_has_left(cluster: &Cluster) {
    within(Duration::from_secs(10), "the pod's node to leave", || {
        (node_ids(cluster) == ["kong-1"]).then_some(())
    });
}

fn write_script(pod: &Pod, name: &str, text: &str) -> String {
    let path = pod.path(name);
    fs::write(&path, format!("#!/usr/bin/env bash\nset -e\n{text}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Writes a script like the entrypoint of Kong's image, and returns its path. The script saves its
/// variables to the file `environment`.
fn write_entrypoint(pod: &Pod) -> String {
    let kong = pod.kong();
    let nginx = pod.path("nginx");
    let start = if std::env::var_os("KCTL_TEST_KONG").is_some() {
        format!("{kong} start")
    } else {
        // Under the name `nginx`, kctl acts as the master process of the simulated Kong.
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
    write_script(pod, "docker-entrypoint.sh", &text)
}

#[test]
fn install_upgrade_rollback_and_removal_keep_the_same_kong_master() {
    let cluster = Cluster::start(1, 1);
    let pod = Pod::new(&cluster, "pod");
    let mut container = pod.start(&cluster);
    let master = container.master_pid();

    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    use_on_route(&cluster, "moody");
    wait_for_version(&pod, "1.0.0");
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "2.0.0"))
        .ok();
    wait_for_version(&pod, "2.0.0");
    assert_eq!(pod.view(&cluster).unwrap()["conditions"], json!([]));

    // Only the pod has traffic, so only its standard error can show the errors.
    let clients = Clients::start(std::slice::from_ref(&pod.node));
    let output = cluster.install(&plugins::with_live_code(
        cluster.temp(),
        "moody",
        "3.0.0",
        THROWS,
    ));
    assert!(output.stderr.contains("✖ pod: "), "{output:?}");

    output.fails_with("PLUGIN_THROWS");
    wait_for_version(&pod, "2.0.0");
    assert_contains(
        &container.read_log(),
        "handler.lua:2: attempt to index field 'limits'",
    );
    drop(clients);

    // A release whose workers do not start is rolled back too.
    fs::write(pod.path("prefix/poison"), "").unwrap();
    cluster
        .install(&plugins::broken_on_poisoned_node(
            cluster.temp(),
            "moody",
            "4.0.0",
        ))
        .fails_with("this node is poisoned");
    wait_for_version(&pod, "2.0.0");

    cluster.remove("moody").ok();
    assert_eq!(pod.loaded_plugins().unwrap().get("moody"), None);
    assert_eq!(container.master_pid(), master);
    assert_eq!(container.stop("QUIT"), Some(0));
    wait_until_pod_has_left(&cluster);
}

#[test]
fn the_hook_serves_an_init_container_and_then_the_proxy() {
    let cluster = start_with_plugin_in_use();
    cluster
        .install(&plugins::working(cluster.temp(), "second", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    let volume = pod.unset_variable("KCTL_DIR").unwrap();

    // Copying twice does no harm.
    for _ in 0..2 {
        cluster.kctl(&["node-agent", "copy-to", &volume]).ok();
    }
    pod.set_variable("BASH_ENV", &format!("{volume}/hook"));

    // Imitate Kong's image: the error log is a link that the entrypoint creates, and a setting
    // comes from a file.
    pod.unset_variable("KONG_PROXY_ERROR_LOG");
    fs::write(
        pod.path("host"),
        pod.unset_variable("KONG_PG_HOST").unwrap(),
    )
    .unwrap();
    pod.set_variable("KONG_PG_HOST_FILE", &pod.path("host"));
    let entrypoint = write_entrypoint(&pod);

    // The hook leaves other bash scripts alone.
    let output = pod
        .command(&[&write_script(&pod, "other.sh", "echo $KONG_PLUGINS")])
        .output()
        .unwrap();
    assert_eq!(KctlOutput::from(output).ok(), "bundled\n");

    // An init container that starts and stops Kong registers no node.
    let kong = pod.kong();
    let wait_for_db =
        format!("export KONG_NGINX_DAEMON=on KONG_PREFIX=$PWD/job; {kong} start; {kong} stop");
    let mut job = pod.spawn(pod.command(&[&entrypoint, "bash", "-ec", &wait_for_db]));
    assert_eq!(job.wait_for_exit(), Some(0));
    assert_eq!(node_ids(&cluster), ["kong-1"]);

    // The proxy container starts with the plugins, and without kctl's own variables.
    let mut container = pod.spawn(pod.command(&[&entrypoint, "kong", "docker-start"]));
    pod.wait_until_ready(&cluster);
    wait_for_version(&pod, "1.0.0");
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
        let enabled = plugins.iter().filter(|plugin| plugin["stage"] == "Enabled");
        (enabled.count() == 2).then_some(())
    });
    assert!(
        !container.read_log().contains("SIGHUP"),
        "the proof needs no reload"
    );

    // The agent sees Lua errors although the log is only a link to standard error.
    let _clients = Clients::start(std::slice::from_ref(&pod.node));
    let output = cluster.install(&plugins::with_live_code(
        cluster.temp(),
        "moody",
        "2.0.0",
        THROWS,
    ));
    output.fails_with("PLUGIN_THROWS");

    // `kong quit` ends the container cleanly.
    let quit = pod.command(&[kong, "quit", "--wait=1"]).spawn();
    assert_eq!(container.wait_for_exit(), Some(0));
    quit.unwrap().wait().unwrap();
    wait_until_pod_has_left(&cluster);
}

#[test]
fn a_job_gets_the_plugins_and_registers_nothing() {
    let cluster = start_with_plugin_in_use();
    let pod = Pod::new(&cluster, "job");
    let run = |args: &[&str]| KctlOutput::from(pod.supervised_command(args).output().unwrap());

    run(&[pod.kong(), "migrations", "up"]).ok();
    let output = run(&["sh", "-c", "echo $KONG_PLUGINS $KCTL_JOIN_TOKEN; exit 7"]);
    assert_eq!(output.code, 7, "{output:?}");
    assert_eq!(output.stdout.as_str(), "bundled,moody\n", "{output:?}");
    let missing_command = cluster.temp().join("no-such-command");
    run(&[missing_command.to_str().unwrap()]).fails_with("KONG_NOT_FOUND");
    assert_eq!(node_ids(&cluster), ["kong-1"]);
}

#[test]
fn the_agent_repairs_a_reload_with_the_containers_variables() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    let container = pod.start(&cluster);

    // Waits until Kong has reloaded at least `reloads` times in all, and has the plugin again.
    let wait_until_repaired = |pod: &Pod, reloads: usize| {
        until("the plugin to be back", || {
            let kong_env = fs::read_to_string(pod.path("prefix/.kong_env")).ok()?;
            let is_prepared = kong_env.contains("bundled,moody") && kong_env.contains("/kctl/lua/");
            let has_reloaded = container.read_log().matches("(SIGHUP) received").count() >= reloads;
            let node = pod.view(&cluster)?;
            let is_healthy = node["ready"] == true && node["plugins"][0]["state"] == "healthy";
            let is_loaded = is_healthy && pod.loaded_plugins()?.get("moody").is_some();
            (is_prepared && has_reloaded && is_loaded).then_some(())
        });
    };
    until("the proof", || {
        (pod.view(&cluster)?["plugins"][0]["stage"] == "Enabled").then_some(())
    });

    // A `kong reload` in the container uses the container's variables, which lack kctl's additions.
    // The first one succeeds without the plugin.
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    wait_until_repaired(&pod, 1);

    // Kong rejects the second reload, because the plugin is in use.
    use_on_route(&cluster, "moody");
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    wait_until_repaired(&pod, 2);

    // Kong rejects the third reload, because it cannot find the plugin that stays listed.
    pod.unset_variable("KONG_PLUGINS");
    KctlOutput::from(pod.command(&[pod.kong(), "reload"]).output().unwrap()).ok();
    wait_until_repaired(&pod, 3);

    // Another command under `run` gets kctl's additions, and upgrades still work.
    let output = pod
        .supervised_command(&["sh", "-c", "echo $KONG_PLUGINS"])
        .output()
        .unwrap();
    assert_eq!(KctlOutput::from(output).ok(), "bundled,moody\n");
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "2.0.0"))
        .ok();
}
