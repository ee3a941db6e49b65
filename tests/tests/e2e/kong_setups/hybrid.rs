//! Kong's hybrid mode: a control plane and its data planes, in one group and in two.

use std::fs;

use kctl_sandbox::dev::ports;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::new_node_in;
use kctl_tests::process::kill;
use kctl_tests::relay::Relay;
use kctl_tests::shapes::{comes, goes, kong, reshape, text, until_served, use_on_route};
use kctl_tests::{go, plugins, until};
use serde_json::{Value, json};

/// Where the control plane listens for data planes: the address of its proxy, because a control plane has none.
fn outlet(control: &Value) -> &str {
    text(control, "proxy").strip_prefix("http://").unwrap()
}

/// Paths of the certificate and the key that all nodes of a hybrid cluster share.
type Pair = [String; 2];

fn new_pair(cluster: &Cluster, node: &Value) -> Pair {
    let pair =
        ["cluster.crt", "cluster.key"].map(|file| cluster.temp().join(file).display().to_string());
    let said = kong(node, &["hybrid", "gen_cert", &pair[0], &pair[1]]);
    assert!(said.contains("Successfully generated"), "{said}");
    pair
}

pub fn make_control(cluster: &Cluster, node: &Value) -> Pair {
    let pair = new_pair(cluster, node);
    let lines = [("role", "control_plane"), ("cluster_listen", outlet(node))];
    reshape(node, &[&lines[..], &secured(&pair)].concat());
    pair
}

fn secured([certificate, key]: &Pair) -> [(&str, &str); 2] {
    [("cluster_cert", certificate), ("cluster_cert_key", key)]
}

pub fn make_data(node: &Value, control: &Value, pair: &Pair, more: &[(&str, &str)]) {
    let lines = [
        ("role", "data_plane"),
        ("database", "off"),
        ("cluster_control_plane", outlet(control)),
    ];
    reshape(node, &[&lines[..], &secured(pair), more].concat());
}

pub fn until_known(control: &Value, count: usize) {
    let url = format!("{}/clustering/data-planes", text(control, "admin"));
    until("the control plane to know its data planes", || {
        let (_, planes) = get(&url).ok()?;
        (planes["data"].as_array()?.len() == count).then_some(())
    });
}

#[test]
fn a_hybrid_cluster_can_be_one_group() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let nodes = cluster.nodes();
    let pair = make_control(&cluster, &nodes[0]);
    make_data(
        &nodes[1],
        &nodes[0],
        &pair,
        &[("cluster_dp_labels", "deployment:test,region:north")],
    );
    make_data(&nodes[2], &nodes[0], &pair, &[("admin_listen", "")]);
    until_known(&nodes[0], 2);
    comes(&cluster, "golden", || use_on_route(&cluster, "golden"));
    goes(&cluster, "golden");
}

#[test]
fn a_control_plane_knows_a_plugin_in_go_without_running_it() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let pair = make_control(&cluster, &nodes[0]);
    make_data(&nodes[1], &nodes[0], &pair, &[("admin_listen", "")]);
    until_known(&nodes[0], 1);
    let install = |version| {
        cluster
            .install(&go::build(cluster.temp(), version, go::Mode::Good))
            .ok()
    };
    let servers = || {
        Vec::from_iter(
            nodes
                .iter()
                .map(|node| go::processes(text(node, "lua_dir"), go::NAME).len()),
        )
    };

    install("1.0.0");
    go::guard_route(&nodes[0], go::NAME);
    go::until_guarded(&nodes[1..]);
    assert_eq!(servers(), [0, 1]);
    assert_eq!(
        go::wrong_answers(&nodes[1..], || drop(install("1.1.0"))),
        [].into()
    );

    cluster.remove(go::NAME).ok();
    assert_eq!(servers(), [0, 0]);
}

#[test]
fn data_planes_run_a_configuration_when_kctl_says_that_it_is_applied() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let pair = make_control(&cluster, &nodes[0]);
    make_data(&nodes[1], &nodes[0], &pair, &[("admin_listen", "")]);
    until_known(&nodes[0], 1);
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    use_on_route(&cluster, "golden");
    until_served(&nodes[1..], Some("1.0.0"));
    let hash = || {
        let (_, planes) = get(&format!(
            "{}/clustering/data-planes",
            text(&nodes[0], "admin")
        ))
        .unwrap();
        planes["data"][0]["config_hash"].clone()
    };
    let before = hash();
    let ran = cluster.kctl(&["config", "set", "golden", "header=x-other", "-y"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_ne!(hash(), before);
}

#[test]
fn a_change_waits_for_a_data_plane_that_is_cut_off() {
    let (cluster, relay) = relayed(&[("admin_listen", "")]);
    let nodes = cluster.nodes();
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    use_on_route(&cluster, "golden");
    until_served(&nodes[1..], Some("1.0.0"));
    for change in [
        &["config", "set", "golden", "header=x-other"][..],
        &["plugin", "remove", "golden", "--all-nodes"],
    ] {
        relay.cut();
        let waits = cluster.kctl(&[change, &["--yes", "--timeout", "15s"]].concat());
        let named = waits
            .err
            .contains(&format!("data plane {}", text(&nodes[1], "id")));
        assert!(waits.code == 8, "{waits:?}");
        assert!(named, "{waits:?}");
        until_served(&nodes[1..], Some("1.0.0"));
        relay.mend();
        until("the change to end", || {
            let configs = cluster.json(&["config", "history"]);
            let operations = cluster.json(&["operation", "list"]);
            let applied = configs["revisions"]
                .as_array()?
                .iter()
                .all(|r| r["applied"] == true);
            let ended = operations
                .as_array()?
                .iter()
                .all(|o| o["phase"] == "Succeeded");
            (applied && ended).then_some(())
        });
    }
    until_served(&nodes[1..], None);
}

#[test]
fn a_hybrid_cluster_of_two_groups_removes_from_the_control_plane_first() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let control = cluster.nodes()[0].clone();
    let pair = make_control(&cluster, &control);
    let started = ["edge-1", "edge-2"].map(|id| {
        let (home, config) = new_node_in(&cluster, id, "edge");
        let conf = home.join("kong.conf");
        let read = fs::read_to_string(&conf).unwrap();
        let proxy = read.lines().find_map(|line| line.strip_prefix("proxy_listen = ")).unwrap();
        let node = json!({
            "id": id, "kong": control["kong"], "conf": conf, "prefix": home.join("prefix"), "proxy": format!("http://{proxy}"),
        });
        make_data(&node, &control, &pair, &[]);
        (node, Daemon::agent(&config))
    });
    let edge = started.each_ref().map(|(node, _)| node.clone());
    until_known(&control, 2);
    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    let install = |group, more: &[&str]| {
        let args = [
            "plugin",
            "install",
            plugin.to_str().unwrap(),
            "--group",
            group,
        ];
        cluster.kctl(&[&args, more].concat())
    };
    until("the two groups to be known as one hybrid cluster", || {
        install("default", &["--dry-run"])
            .out
            .contains("--group edge")
            .then_some(())
    });
    let first = install("default", &[]);
    assert!(first.code == 0, "{first:?}");
    assert!(first.out.contains("--group edge"), "{first:?}");
    let second = install("edge", &[]);
    assert!(second.code == 0, "{second:?}");
    assert!(!second.out.contains("--group"), "{second:?}");
    use_on_route(&cluster, "golden");
    until_served(&edge, Some("1.0.0"));

    let remove = |group| cluster.kctl(&["plugin", "remove", "golden", "--group", group, "--yes"]);
    let early = remove("edge");
    assert!(early.code != 0, "{early:?}");
    assert!(
        early
            .err
            .contains("kctl plugin remove golden --group default"),
        "{early:?}"
    );
    until_served(&edge, Some("1.0.0"));
    for group in ["default", "edge"] {
        let removed = remove(group);
        assert_eq!(removed.code, 0, "{removed:?}");
    }
    until_served(&edge, None);
}

#[test]
fn a_removal_from_data_planes_whose_control_plane_has_no_agent_needs_a_confirmation() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.nodes()[0].clone();
    let change = |verb, more: &[&str]| {
        cluster.kctl(&[&["plugin", verb, "golden", "--all-nodes", "--yes"], more].concat())
    };
    cluster
        .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
        .ok();
    change("remove", &["--configs-gone"]).fails_with("leave --configs-gone out");

    let nobody = json!({ "proxy": format!("http://127.0.0.1:{}", ports::reserve(1).unwrap()[0]) });
    make_data(&node, &nobody, &new_pair(&cluster, &node), &[]);
    let command = "kctl plugin remove golden --all-nodes --configs-gone";
    until("the refusal", || {
        change("remove", &["--dry-run"])
            .err
            .contains(command)
            .then_some(())
    });
    change("undo", &[]).fails_with(command);
    change("disable", &[]).fails_with(&format!("{command} --step disable"));

    assert!(
        change("disable", &["--configs-gone"])
            .ok()
            .contains("kctl did not check")
    );
    cluster.kctl(&["plugin", "enable", "golden"]).ok();
    assert!(
        change("remove", &["--configs-gone"])
            .ok()
            .contains("kctl did not check")
    );
    assert!(cluster.files(&node, "golden").is_empty());
    assert!(!cluster.directive(&node).contains("golden"));
    assert!(
        cluster
            .json(&["audit"])
            .to_string()
            .contains("--configs-gone")
    );
    assert!(change("undo", &[]).ok().contains("upload schema.lua"));
}

/// A control plane, and a data plane that reaches it through the relay.
fn relayed(data_lines: &[(&str, &str)]) -> (Cluster, Relay) {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let pair = make_control(&cluster, &nodes[0]);
    let relay = Relay::to(outlet(&nodes[0])).unwrap();
    make_data(
        &nodes[1],
        &json!({ "proxy": format!("http://{}", relay.address) }),
        &pair,
        data_lines,
    );
    until_known(&nodes[0], 1);
    (cluster, relay)
}

#[test]
fn a_revision_that_a_data_plane_lacks_survives_the_agent_and_can_be_undone() {
    let (cluster, relay) = relayed(&[("plugins", "cors,key-auth")]);
    let control = cluster.nodes()[0].clone();
    let set =
        |plugin, timeout| cluster.kctl(&["config", "set", plugin, "-y", "--timeout", timeout]);
    until("a first revision", || {
        (set("cors", "30s").code == 0).then_some(())
    });

    assert_eq!(set("correlation-id", "3s").code, 8);
    until("the reason", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("plugin_set_incompatible")
            .then_some(())
    });
    let ran = cluster.kctl(&["config", "undo", "--timeout", "40s"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    until("the reason to go", || {
        (!cluster.kctl(&["status"]).out.contains("_incompatible")).then_some(())
    });

    relay.cut();
    assert_eq!(set("key-auth", "3s").code, 8);
    kill(&control["agent_pid"]);
    let _agent =
        Daemon::agent(&std::path::Path::new(text(&control, "conf")).with_file_name("agent.toml"));
    // Data planes never get a disabled plugin, so this waits only for the revision before.
    let waits = until("the new agent", || {
        let ran = cluster.kctl(&[
            "config",
            "set",
            "correlation-id",
            "--enabled",
            "false",
            "-y",
            "--timeout",
            "4s",
        ]);
        [0, 8].contains(&ran.code).then_some(ran)
    });
    assert!(waits.code == 8, "{waits:?}");
    assert!(waits.err.contains("data plane kong-2"), "{waits:?}");
    let ran = cluster.kctl(&["config", "undo", "--to", "1", "--timeout", "20s"]);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[test]
fn status_names_a_data_plane_that_is_cut_off() {
    let (cluster, relay) = relayed(&[]);
    let is_named = || {
        cluster
            .kctl(&["status"])
            .out
            .contains("data plane kong-2 has not reached")
    };
    assert!(!is_named());

    relay.cut();
    until("the data plane to be named", || is_named().then_some(()));
    relay.mend();
    until("the condition to go", || (!is_named()).then_some(()));
}
