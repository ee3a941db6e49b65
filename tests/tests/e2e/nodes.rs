//! Commands for nodes and groups: hold, windows, drain, decommission, approve.

mod boot_gate;
mod doctor;
mod leaving;
mod lost_or_cloned;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::{hold, kill, signal};
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

fn id(node: &Value) -> String {
    node["id"].as_str().unwrap().to_owned()
}

/// The node as `kctl node list` shows it; `Null` if it is not known.
fn shown(cluster: &Cluster, id: &str) -> Value {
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

fn says(node: &Value, code: &str) -> bool {
    node["conditions"]
        .as_array()
        .is_some_and(|c| c.iter().any(|c| c["code"] == code))
}

fn begin(cluster: &Cluster, sources: &Path) -> String {
    let ran = cluster.kctl(&[
        "plugin",
        "install",
        sources.to_str().unwrap(),
        "--all-nodes",
        "--detach",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out.trim().to_owned()
}

#[test]
fn operations_wait_for_held_nodes_held_groups_and_closed_windows() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let held = id(&cluster.nodes()[1]);
    assert_eq!(
        cluster
            .kctl(&["node", "hold", &held, "-m", "being measured"])
            .code,
        0
    );
    until("the node to be held", || {
        (shown(&cluster, &held)["state"] == "Held").then_some(())
    });
    assert!(cluster.kctl(&["node", "list"]).ok().contains("‖ Held"));
    let first = begin(&cluster, &plugins::good(&root, "golden", "1.0.0"));
    cluster.waits_for(&first, "NODE_HELD");
    assert!(!cluster.directive(&cluster.nodes()[1]).contains("golden"));
    assert_eq!(
        cluster.kctl(&["group", "hold", "-m", "night shift"]).code,
        0
    );
    assert_eq!(cluster.kctl(&["node", "unhold", &held]).code, 0);
    cluster.waits_for(&first, "GROUP_HELD");
    assert_eq!(cluster.kctl(&["group", "unhold"]).code, 0);
    assert_eq!(cluster.wait_ended(&first)["phase"], "Succeeded");

    // A window that is days away, so that it cannot open during the test.
    let days = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400;
    let day = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"][((days + 3) % 7) as usize];
    let refused = cluster.kctl(&["group", "set", "--window", "whenever"]);
    assert!(refused.code == 1, "{refused:?}");
    assert!(refused.err.contains("WINDOW_INVALID"), "{refused:?}");
    assert_eq!(
        cluster
            .kctl(&["group", "set", "--window", &format!("{day} 10:00-10:30")])
            .code,
        0
    );
    let listed = cluster.kctl(&["group", "list"]);
    assert!(
        listed.out.contains(&format!("{day} 10:00-10:30 UTC")),
        "{listed:?}"
    );
    let second = begin(&cluster, &plugins::good(&root, "silver", "1.0.0"));
    cluster.waits_for(&second, "WINDOW_CLOSED");
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| !cluster.directive(n).contains("silver"))
    );
    assert_eq!(cluster.kctl(&["group", "set", "--no-windows"]).code, 0);
    assert_eq!(cluster.wait_ended(&second)["phase"], "Succeeded");

    // The database has a node without an agent.
    assert_eq!(
        cluster.kctl(&["group", "set", "--expect-nodes", "3"]).code,
        0
    );
    let refused = cluster.kctl(&["plugin", "remove", "silver", "--all-nodes", "--yes"]);
    assert!(refused.code == 6, "{refused:?}");
    assert!(refused.err.contains("UNEXPECTED_NODES"), "{refused:?}");
    assert!(
        refused
            .err
            .contains("kctl group set default --expect-nodes 2"),
        "{refused:?}"
    );
    assert!(cluster.kctl(&["group", "list"]).out.contains("2 of 3"));
    assert_eq!(
        cluster.kctl(&["group", "set", "--expect-nodes", "2"]).code,
        0
    );
    let removed = cluster.kctl(&["plugin", "remove", "silver", "--all-nodes", "--yes"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    assert_eq!(cluster.kctl(&["group", "set"]).code, 64);
    let audit = cluster.kctl(&["audit"]);
    for verb in [
        "node.hold",
        "node.unhold",
        "group.hold",
        "group.unhold",
        "group.windows",
        "group.expect-nodes",
    ] {
        assert!(audit.out.contains(verb), "{verb} in {audit:?}");
    }
}

/// Adds load balancer hooks to a node's agent. They log each call, and whether kong.conf listed the plugin at that
/// moment.
fn balance(cluster: &Cluster, node: &Value) -> std::path::PathBuf {
    let config = agent_config(node);
    let dir = config.parent().unwrap().to_owned();
    let script = dir.join("lb");
    let log = dir.join("lb.log");
    let full = dir.join("lb.full");
    let text = format!(
        "#!/bin/sh\n[ $1 = out ] && [ -e {full} ] && echo no room elsewhere && exit 1\n\
         echo \"$1 $KCTL_NODE $(grep -c '^plugins.*golden' {conf})\" >> {log}\n",
        full = full.display(),
        conf = node["conf"].as_str().unwrap(),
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
    kill(&node["agent_pid"]);
    let name = id(node);
    let old = node["agent_pid"].clone();
    until("the agent to be started again", || {
        (cluster.node(&name)["agent_pid"] != old).then_some(())
    });
    dir
}

#[test]
fn a_node_is_drained_while_its_kong_reloads() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp().to_owned();
    let node = cluster.nodes()[1].clone();
    let name = id(&node);
    let dir = balance(&cluster, &node);
    let log = || fs::read_to_string(dir.join("lb.log")).unwrap_or_default();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    assert_eq!(log(), format!("out {name} 0\nin {name} 1\n"));

    // If the node cannot be drained, the agent changes nothing and reports why.
    fs::write(dir.join("lb.full"), "").unwrap();
    let hups = cluster.hups(&cluster.node(&name));
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let removal = ran.out.trim().to_owned();
    cluster.waits_for(&removal, "DRAIN_FAILED");
    assert_eq!(cluster.hups(&cluster.node(&name)), hups);
    assert!(cluster.directive(&cluster.node(&name)).contains("golden"));
    fs::remove_file(dir.join("lb.full")).unwrap();
    assert_eq!(cluster.wait_ended(&removal)["phase"], "Succeeded");
    assert!(
        log().ends_with(&format!("out {name} 1\nin {name} 0\n")),
        "{}",
        log()
    );

    // Drain by hand, until the undrain.
    let lines = log().lines().count();
    assert_eq!(cluster.kctl(&["node", "drain", &name]).code, 0);
    until("the node to be drained", || {
        (log().lines().count() == lines + 1).then_some(())
    });
    until("the node's state to be Draining", || {
        (shown(&cluster, &name)["state"] == "Draining").then_some(())
    });
    assert_eq!(cluster.kctl(&["node", "undrain", &name]).code, 0);
    until("the node to be undrained", || {
        log()
            .ends_with(&format!("out {name} 0\nin {name} 0\n"))
            .then_some(())
    });
}

#[test]
fn a_decommissioned_node_returns_only_after_approval() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );
    let node = cluster.nodes()[2].clone();
    let name = id(&node);
    let live = cluster.kctl(&["node", "decommission", &name, "--attest", "--yes"]);
    assert!(live.code == 6, "{live:?}");
    assert!(live.err.contains("NODE_IS_LIVE"), "{live:?}");
    let ran = cluster.kctl(&["node", "decommission", &name, "--yes", "-m", "rack is sold"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(cluster.files(&node, "golden").is_empty());
    assert!(!cluster.directive(&node).contains("golden"));
    // Its agent keeps connecting, and is rejected.
    until("the node to be rejected", || {
        says(&shown(&cluster, &name), "NODE_DECOMMISSIONED").then_some(())
    });
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "silver", "1.0.0"))
            .code,
        0,
        "operations must continue without the node"
    );
    assert!(!cluster.directive(&node).contains("silver"));
    assert_eq!(
        cluster
            .kctl(&["node", "approve", &name, "-m", "bought back"])
            .code,
        0
    );
    until("the node to have all plugins again", || {
        let directive = cluster.directive(&node);
        (directive.contains("golden") && directive.contains("silver")).then_some(())
    });
    assert_eq!(shown(&cluster, &name)["state"], "Live");
}

#[test]
fn a_reinstalled_node_is_approved_and_a_lost_one_is_attested() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(&root, "golden", "1.0.0"))
            .code,
        0
    );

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
    kill(&node["agent_pid"]);
    until("the node to be rejected", || {
        says(&shown(&cluster, &name), "NODE_ID_IN_USE").then_some(())
    });
    assert_eq!(cluster.kctl(&["node", "approve", &name]).code, 0);
    until("the node to be accepted", || {
        (shown(&cluster, &name)["state"] == "Live").then_some(())
    });
    until("its plugin to be verified again", || {
        let loaded = cluster.loaded(&cluster.node(&name), "golden");
        let node = shown(&cluster, &name);
        let stage = node["plugins"]
            .as_array()?
            .iter()
            .find(|p| p["name"] == "golden")?["stage"]
            .clone();
        (loaded.is_some() && stage == "Enabled").then_some(())
    });

    // A removal waits for an unreachable node until a person attests that it is gone.
    let gone = cluster.nodes()[2].clone();
    hold(&gone["agent_pid"]);
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let removal = ran.out.trim().to_owned();
    cluster.waits_for(&removal, "AGENT_UNREACHABLE");
    until("its connection to time out", || {
        let ran = cluster.kctl(&[
            "node",
            "decommission",
            &id(&gone),
            "--attest",
            "--yes",
            "-m",
            "fire",
        ]);
        assert!(ran.code == 0 || ran.err.contains("NODE_IS_LIVE"), "{ran:?}");
        (ran.code == 0).then_some(())
    });
    let ended = cluster.wait_ended(&removal);
    assert_eq!(
        (&ended["phase"], &ended["partial"]),
        (&"Succeeded".into(), &false.into()),
        "{ended:#}"
    );
    signal(&gone["agent_pid"], "CONT");
    until("the node to be rejected", || {
        says(&shown(&cluster, &id(&gone)), "NODE_DECOMMISSIONED").then_some(())
    });
}

/// All nodes of a database share their plugin configurations. A node without the plugin could not restart.
#[test]
fn nodes_that_could_not_restart_are_reported_everywhere_with_the_fix() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    let [first, others @ ..] = &cluster.nodes()[..] else {
        panic!("no nodes")
    };
    let sources = plugins::good(&root, "golden", "1.0.0");
    let ran = cluster.kctl(&[
        "plugin",
        "install",
        sources.to_str().unwrap(),
        "--node",
        &id(first),
    ]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(
        ran.out.contains("Do not configure the plugin yet"),
        "{ran:?}"
    );
    let admin = first["admin"].as_str().unwrap();
    let (status, _) = request(
        reqwest::Method::POST,
        &format!("{admin}/plugins"),
        Some(json!({"name": "golden"})),
    )
    .unwrap();
    assert_eq!(status, 201);
    let cure = "kctl plugin enable golden --all-nodes";
    let named = until("both nodes to be named", || {
        let list = cluster.json(&["status"])["attention"].clone();
        (list[0]["nodes"].as_array()?.len() == others.len()).then_some(list)
    });
    assert_eq!(
        (named.as_array().unwrap().len(), named[0]["fix"].as_str()),
        (1, Some(cure)),
        "{named:#}"
    );
    let seen = cluster.kctl(&["status"]).out;
    assert!(others.iter().all(|node| seen.contains(&id(node))), "{seen}");
    // The page follows the status a moment later.
    let address = format!("{}/", cluster.members()[0]["http"].as_str().unwrap());
    let page = until("the page's title to count both nodes", || {
        let page = cluster.page(&address)?.1.as_str()?.to_owned();
        let title = page.split_once("<title>")?.1.split_once("</title>")?.0;
        title
            .contains("IN_USE_NOT_ENABLED on 2 nodes")
            .then(|| page.clone())
    });
    assert!(seen.contains(cure), "{page}");
    assert!(page.contains(cure), "{page}");
    assert!(!page.contains("tile good"), "{page}");
    let doctor = cluster.kctl(&["doctor"]);
    assert!(doctor.code == 1, "{doctor:?}");
    assert!(doctor.out.contains(cure), "{doctor:?}");

    assert_eq!(
        cluster
            .kctl(&["plugin", "enable", "golden", "--all-nodes"])
            .code,
        0
    );
    until("all problems to be gone", || {
        cluster.json(&["status"])["attention"]
            .as_array()?
            .is_empty()
            .then_some(())
    });
    assert_eq!(cluster.kctl(&["doctor"]).code, 0);
}
