//! Commands for nodes and groups: hold, windows, drain, decommission, approve.
//!
//! A hold, or a closed maintenance window, makes operations wait. A drain takes a node out of its
//! load balancer. A decommission takes it out of the cluster, until a person approves it again.

mod boot_gate;
mod doctor;
mod leaving;
mod lost_or_cloned;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, kill, signal};
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::{Value, json};

fn id(node: &DevNode) -> String {
    node.id.clone()
}

/// The node as `kctl node list` shows it; `Null` if it is not known.
fn node_status(cluster: &Cluster, id: &str) -> Value {
    let all = cluster.json(&["node", "list"]);
    let nodes = all
        .as_array()
        .or_else(|| all["nodes"].as_array())
        .cloned()
        .unwrap_or_default();
    nodes
        .into_iter()
        .find(|n| n["id"] == id)
        .unwrap_or_default()
}

fn has_condition(node: &Value, code: &str) -> bool {
    node["conditions"]
        .as_array()
        .is_some_and(|conditions| conditions.iter().any(|condition| condition["code"] == code))
}

fn weekday_in_three_days() -> &'static str {
    // Day 0 of the Unix epoch was a Thursday.
    const WEEKDAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    let today = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400;
    WEEKDAYS[((today + 3) % 7) as usize]
}

/// Starts an install on all nodes, and returns the id of its operation.
fn start_install(cluster: &Cluster, sources: &Path) -> String {
    let output = cluster.install_with(sources, &["--detach"]);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout.trim().to_owned()
}

#[test]
fn operations_wait_for_held_nodes_held_groups_and_closed_windows() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let held_id = id(&cluster.nodes()[1]);
    cluster
        .kctl(&["node", "hold", &held_id, "-m", "being measured"])
        .ok();
    until("the node to be held", || {
        (node_status(&cluster, &held_id)["state"] == "Held").then_some(())
    });
    assert_contains(&cluster.kctl(&["node", "list"]).ok(), "‖ Held");

    // An install waits for the held node, and then for the held group.
    let first = start_install(&cluster, &plugins::working(root, "golden", "1.0.0"));
    cluster.wait_for_reason(&first, "NODE_HELD");
    assert!(
        !cluster
            .plugins_directive(&cluster.nodes()[1])
            .contains("golden")
    );
    cluster.kctl(&["group", "hold", "-m", "night shift"]).ok();
    cluster.kctl(&["node", "unhold", &held_id]).ok();
    cluster.wait_for_reason(&first, "GROUP_HELD");
    cluster.kctl(&["group", "unhold"]).ok();
    assert_eq!(cluster.wait_until_ended(&first)["phase"], "Succeeded");

    // An install waits for a closed window. This one cannot open during the test.
    let day = weekday_in_three_days();
    let output = cluster.kctl(&["group", "set", "--window", "whenever"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("WINDOW_INVALID"), "{output:?}");

    cluster
        .kctl(&["group", "set", "--window", &format!("{day} 10:00-10:30")])
        .ok();
    let output = cluster.kctl(&["group", "list"]);
    assert!(
        output.stdout.contains(&format!("{day} 10:00-10:30 UTC")),
        "{output:?}"
    );

    let second = start_install(&cluster, &plugins::working(root, "silver", "1.0.0"));
    cluster.wait_for_reason(&second, "WINDOW_CLOSED");
    for node in &cluster.nodes() {
        assert!(!cluster.plugins_directive(node).contains("silver"));
    }
    cluster.kctl(&["group", "set", "--no-windows"]).ok();
    assert_eq!(cluster.wait_until_ended(&second)["phase"], "Succeeded");

    assert_removal_needs_all_expected_nodes(&cluster);

    // Every command is in the audit log.
    let audit = cluster.kctl(&["audit"]);
    for verb in [
        "node.hold",
        "node.unhold",
        "group.hold",
        "group.unhold",
        "group.windows",
        "group.expect-nodes",
    ] {
        assert!(audit.stdout.contains(verb), "{verb} in {audit:?}");
    }
}

/// A removal is refused while the group expects a node that has no agent.
fn assert_removal_needs_all_expected_nodes(cluster: &Cluster) {
    cluster.kctl(&["group", "set", "--expect-nodes", "3"]).ok();
    let output = cluster.kctl(&["plugin", "remove", "silver", "--all-nodes", "--yes"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("UNEXPECTED_NODES"), "{output:?}");
    assert!(
        output
            .stderr
            .contains("kctl group set default --expect-nodes 2"),
        "{output:?}"
    );
    assert_contains(&cluster.kctl(&["group", "list"]).stdout, "2 of 3");

    cluster.kctl(&["group", "set", "--expect-nodes", "2"]).ok();
    cluster
        .kctl(&["plugin", "remove", "silver", "--all-nodes", "--yes"])
        .ok();
    assert_eq!(cluster.kctl(&["group", "set"]).code, exit_code::USAGE);
}

/// Adds load balancer hooks to a node's agent, and returns their directory.
///
/// Each call appends `out|in NODE LISTED` to `lb.log`; `LISTED` is 1 if kong.conf lists the plugin
/// at that moment. Draining fails while a file `lb.full` exists.
fn add_load_balancer_hooks(cluster: &Cluster, node: &DevNode) -> std::path::PathBuf {
    let config = agent_config(node);
    let dir = config.parent().unwrap().to_owned();
    let script = dir.join("lb");
    let log = dir.join("lb.log");
    let full = dir.join("lb.full");
    let text = format!(
        "#!/bin/sh\n[ $1 = out ] && [ -e {full} ] && echo no room elsewhere && exit 1\n\
         echo \"$1 $KCTL_NODE $(grep -c '^plugins.*golden' {conf})\" >> {log}\n",
        full = full.display(),
        conf = node.conf,
        log = log.display(),
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let hooks = format!(
        "\n[hooks]\ndrain = [\"{0}\", \"out\"]\nundrain = [\"{0}\", \"in\"]\n",
        script.display()
    );
    fs::write(&config, fs::read_to_string(&config).unwrap() + &hooks).unwrap();

    // The agent's supervisor restarts it with the new configuration.
    kill(&node.agent_pid);
    let name = id(node);
    let old_pid = node.agent_pid.clone();
    until("the agent to be started again", || {
        (cluster.node(&name).agent_pid != old_pid).then_some(())
    });
    dir
}

/// A Kong that an agent starts inherits the switch.
#[test]
fn an_agent_neither_switches_huge_pages_off_nor_asks_for_them() {
    let read_switch = |pid: &str| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find(|line| line.starts_with("THP_enabled"));
        line.map(str::to_owned)
    };
    let cluster = Cluster::start(1, 1);
    let agent = cluster.nodes()[0].agent_pid.to_string();

    assert_eq!(read_switch(&agent), read_switch("self"));

    let mappings = fs::read_to_string(format!("/proc/{agent}/smaps")).unwrap();
    let mut flags = mappings.lines().filter(|line| line.starts_with("VmFlags"));
    assert_eq!(flags.find(|line| line.contains(" hg")), None);
}

#[test]
fn a_node_is_drained_while_its_kong_reloads() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let node = cluster.nodes()[1].clone();
    let name = id(&node);
    let dir = add_load_balancer_hooks(&cluster, &node);
    let log = || fs::read_to_string(dir.join("lb.log")).unwrap_or_default();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    // The node left the balancer before the change, and returned after it.
    assert_eq!(log(), format!("out {name} 0\nin {name} 1\n"));

    // If the node cannot be drained, the agent changes nothing and reports why.
    fs::write(dir.join("lb.full"), "").unwrap();
    let reloads = cluster.sighup_count(&cluster.node(&name));
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let removal = output.stdout.trim().to_owned();
    cluster.wait_for_reason(&removal, "DRAIN_FAILED");
    assert_eq!(cluster.sighup_count(&cluster.node(&name)), reloads);
    assert!(
        cluster
            .plugins_directive(&cluster.node(&name))
            .contains("golden")
    );

    fs::remove_file(dir.join("lb.full")).unwrap();
    assert_eq!(cluster.wait_until_ended(&removal)["phase"], "Succeeded");
    assert!(
        log().ends_with(&format!("out {name} 1\nin {name} 0\n")),
        "{}",
        log()
    );

    // Drain by hand, until the undrain.
    let lines = log().lines().count();
    cluster.kctl(&["node", "drain", &name]).ok();
    until("the node to be drained", || {
        (log().lines().count() == lines + 1).then_some(())
    });
    until("the node's state to be Draining", || {
        (node_status(&cluster, &name)["state"] == "Draining").then_some(())
    });
    cluster.kctl(&["node", "undrain", &name]).ok();
    until("the node to be undrained", || {
        log()
            .ends_with(&format!("out {name} 0\nin {name} 0\n"))
            .then_some(())
    });
}

#[test]
fn a_decommissioned_node_returns_only_after_approval() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();
    let node = cluster.nodes()[2].clone();
    let name = id(&node);

    // With `--attest`, the user declares that the machine is gone. A live node contradicts that.
    let output = cluster.kctl(&["node", "decommission", &name, "--attest", "--yes"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("NODE_IS_LIVE"), "{output:?}");
    cluster
        .kctl(&["node", "decommission", &name, "--yes", "-m", "rack is sold"])
        .ok();
    assert!(cluster.plugin_files(&node, "golden").is_empty());
    assert!(!cluster.plugins_directive(&node).contains("golden"));

    // Its agent keeps connecting, and is rejected.
    until("the node to be rejected", || {
        has_condition(&node_status(&cluster, &name), "NODE_DECOMMISSIONED").then_some(())
    });
    assert_eq!(
        cluster
            .install(&plugins::working(root, "silver", "1.0.0"))
            .code,
        0,
        "operations must continue without the node"
    );
    assert!(!cluster.plugins_directive(&node).contains("silver"));

    cluster
        .kctl(&["node", "approve", &name, "-m", "bought back"])
        .ok();
    until("the node to have all plugins again", || {
        let directive = cluster.plugins_directive(&node);
        (directive.contains("golden") && directive.contains("silver")).then_some(())
    });
    assert_eq!(node_status(&cluster, &name)["state"], "Live");
}

#[test]
fn a_reinstalled_node_is_approved_and_a_lost_one_is_attested() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    cluster
        .install(&plugins::working(root, "golden", "1.0.0"))
        .ok();

    // The agent lost its state, so it looks like another installation with the same name.
    let node = cluster.nodes()[1].clone();
    let name = id(&node);
    let config = fs::read_to_string(agent_config(&node)).unwrap();
    let state_dir = config
        .lines()
        .find_map(|l| l.strip_prefix("state_dir = "))
        .unwrap()
        .trim_matches('"');
    let token = cluster.json(&["node", "token", "create"])["token"].clone();
    fs::write(
        agent_config(&node),
        format!("join_token = {token}\n{config}"),
    )
    .unwrap();
    fs::rename(state_dir, format!("{state_dir}.lost")).unwrap();
    kill(&node.agent_pid);
    until("the node to be rejected", || {
        has_condition(&node_status(&cluster, &name), "NODE_ID_IN_USE").then_some(())
    });
    cluster.kctl(&["node", "approve", &name]).ok();
    until("the node to be accepted", || {
        (node_status(&cluster, &name)["state"] == "Live").then_some(())
    });
    until("its plugin to be verified again", || {
        let loaded = cluster.loaded_version(&cluster.node(&name), "golden");
        let node = node_status(&cluster, &name);
        let stage = node["plugins"]
            .as_array()?
            .iter()
            .find(|p| p["name"] == "golden")?["stage"]
            .clone();
        (loaded.is_some() && stage == "Enabled").then_some(())
    });

    assert_removal_waits_for_attestation(&cluster);
}

/// A removal waits for an unreachable node until a person attests that it is gone.
fn assert_removal_waits_for_attestation(cluster: &Cluster) {
    let lost_node = cluster.nodes()[2].clone();
    freeze(&lost_node.agent_pid);
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let removal = output.stdout.trim().to_owned();
    cluster.wait_for_reason(&removal, "AGENT_UNREACHABLE");
    until("its connection to time out", || {
        let output = cluster.kctl(&[
            "node",
            "decommission",
            &id(&lost_node),
            "--attest",
            "--yes",
            "-m",
            "fire",
        ]);
        assert!(
            output.code == 0 || output.stderr.contains("NODE_IS_LIVE"),
            "{output:?}"
        );
        (output.code == 0).then_some(())
    });
    let operation = cluster.wait_until_ended(&removal);
    assert_eq!(operation["phase"], "Succeeded", "{operation:#}");
    assert_eq!(operation["partial"], false, "{operation:#}");

    signal(&lost_node.agent_pid, "CONT");
    until("the node to be rejected", || {
        has_condition(
            &node_status(cluster, &id(&lost_node)),
            "NODE_DECOMMISSIONED",
        )
        .then_some(())
    });
}

/// All nodes of a database share their plugin configurations. A node without the plugin could not
/// restart.
#[test]
fn nodes_that_could_not_restart_are_reported_everywhere_with_the_fix() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    let [first, others @ ..] = &cluster.nodes()[..] else {
        panic!("no nodes")
    };
    let sources = plugins::working(root, "golden", "1.0.0");
    let output = cluster.kctl(&[
        "plugin",
        "install",
        sources.to_str().unwrap(),
        "--node",
        &id(first),
    ]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("Do not configure the plugin yet"),
        "{output:?}"
    );

    // Configure the plugin despite the warning. Status, dashboard and doctor name the same fix.
    let admin = &first.admin;
    let (status, _) = request(
        reqwest::Method::POST,
        &format!("{admin}/plugins"),
        Some(json!({"name": "golden"})),
    )
    .unwrap();
    assert_eq!(status, 201);

    let fix_command = "kctl plugin enable golden --all-nodes";
    let problems = until("both nodes to be named", || {
        let list = cluster.json(&["status"])["attention"].clone();
        (list[0]["nodes"].as_array()?.len() == others.len()).then_some(list)
    });
    assert_eq!(problems.as_array().unwrap().len(), 1, "{problems:#}");
    assert_eq!(
        problems[0]["fix"].as_str(),
        Some(fix_command),
        "{problems:#}"
    );

    let status_text = cluster.kctl(&["status"]).stdout;
    assert!(
        others.iter().all(|node| status_text.contains(&id(node))),
        "{status_text}"
    );

    // The page follows the status a moment later.
    let address = format!("{}/", cluster.members()[0]["http"].as_str().unwrap());
    let page = until("the page's title to count both nodes", || {
        let page = cluster.page(&address)?.1.as_str()?.to_owned();
        let title = page.split_once("<title>")?.1.split_once("</title>")?.0;
        title
            .contains("IN_USE_NOT_ENABLED on 2 nodes")
            .then(|| page.clone())
    });
    assert!(status_text.contains(fix_command), "{status_text}");
    assert!(page.contains(fix_command), "{page}");
    assert!(!page.contains("tile good"), "{page}");

    let doctor = cluster.kctl(&["doctor"]);
    assert_eq!(doctor.code, exit_code::ERROR, "{doctor:?}");
    assert!(doctor.stdout.contains(fix_command), "{doctor:?}");

    cluster
        .kctl(&["plugin", "enable", "golden", "--all-nodes"])
        .ok();
    until("all problems to be gone", || {
        cluster.json(&["status"])["attention"]
            .as_array()?
            .is_empty()
            .then_some(())
    });
    cluster.kctl(&["doctor"]).ok();
}
