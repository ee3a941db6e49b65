//! Kong's hybrid mode: a control plane and its data planes, in one group and in two.
//!
//! In this file, "control plane" means the Kong with that role, not kctl's members. A *group* is
//! a set of nodes that kctl changes together. A *revision* is one version of the plugin
//! configurations that kctl manages; it is applied only when the data planes run it.

use std::fs;

use kctl_stand_in::dev::ports;
use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::{agent_config, new_node_in};
use kctl_tests::kong_nodes::{
    create_entity, install_upgrade_and_undo, remove_and_verify, restart_with_settings, run_kong,
    use_on_route, wait_until_served,
};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::process::kill;
use kctl_tests::relay::Relay;
use kctl_tests::{DevNode, exit_code, go, plugins, until};

/// Where the control plane listens for data planes. It serves no clients, so it can reuse the
/// node's proxy address.
fn cluster_address(control: &DevNode) -> &str {
    control.proxy.strip_prefix("http://").unwrap()
}

/// Paths of the certificate and the key that all nodes of a hybrid cluster share.
pub struct CertificateFiles {
    cert: String,
    key: String,
}

fn generate_certificate(cluster: &Cluster, node: &DevNode) -> CertificateFiles {
    let certificate = CertificateFiles {
        cert: cluster.temp().join("cluster.crt").display().to_string(),
        key: cluster.temp().join("cluster.key").display().to_string(),
    };
    let kong_output = run_kong(
        node,
        &["hybrid", "gen_cert", &certificate.cert, &certificate.key],
    );
    assert!(
        kong_output.contains("Successfully generated"),
        "{kong_output}"
    );
    certificate
}

/// Restarts the node's Kong as a control plane. Returns the certificate for its data planes.
pub fn make_control_plane(cluster: &Cluster, node: &DevNode) -> CertificateFiles {
    let certificate = generate_certificate(cluster, node);
    let lines = [
        ("role", "control_plane"),
        ("cluster_listen", cluster_address(node)),
    ];
    restart_with_settings(
        node,
        &[&lines[..], &certificate_settings(&certificate)].concat(),
    );
    certificate
}

fn certificate_settings(files: &CertificateFiles) -> [(&str, &str); 2] {
    [
        ("cluster_cert", files.cert.as_str()),
        ("cluster_cert_key", files.key.as_str()),
    ]
}

/// Restarts the node's Kong as a data plane of `control`. Only the field `proxy` of `control` is
/// read, so a test can pass any address in that form.
pub fn make_data_plane(
    node: &DevNode,
    control: &DevNode,
    certificate: &CertificateFiles,
    extra_settings: &[(&str, &str)],
) {
    let lines = [
        ("role", "data_plane"),
        ("database", "off"),
        ("cluster_control_plane", cluster_address(control)),
    ];
    restart_with_settings(
        node,
        &[
            &lines[..],
            &certificate_settings(certificate),
            extra_settings,
        ]
        .concat(),
    );
}

/// Restarts every Kong as a data plane whose control plane never answers.
pub fn make_lone_data_planes(cluster: &Cluster) {
    let absent_control_plane = DevNode {
        proxy: format!("http://127.0.0.1:{}", ports::reserve(1).unwrap()[0]),
        ..DevNode::default()
    };
    let nodes = cluster.nodes();
    let certificate = generate_certificate(cluster, &nodes[0]);
    for node in &nodes {
        make_data_plane(node, &absent_control_plane, &certificate, &[]);
    }
}

pub fn wait_for_data_planes(control: &DevNode, count: usize) {
    let url = format!("{}/clustering/data-planes", control.admin);
    until("the control plane to know its data planes", || {
        let (_, planes) = get(&url).ok()?;
        (planes["data"].as_array()?.len() == count).then_some(())
    });
}

#[test]
fn a_hybrid_cluster_can_be_one_group() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let nodes = cluster.nodes();
    let certificate = make_control_plane(&cluster, &nodes[0]);
    make_data_plane(
        &nodes[1],
        &nodes[0],
        &certificate,
        &[("cluster_dp_labels", "deployment:test,region:north")],
    );
    make_data_plane(&nodes[2], &nodes[0], &certificate, &[("admin_listen", "")]);
    wait_for_data_planes(&nodes[0], 2);
    install_upgrade_and_undo(&cluster, "golden", || use_on_route(&cluster, "golden"));
    remove_and_verify(&cluster, "golden");
}

#[test]
fn a_control_plane_knows_a_plugin_in_go_without_running_it() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let certificate = make_control_plane(&cluster, &nodes[0]);
    make_data_plane(&nodes[1], &nodes[0], &certificate, &[("admin_listen", "")]);
    wait_for_data_planes(&nodes[0], 1);
    let install = |version| {
        cluster
            .install(&go::build(cluster.temp(), version, go::Mode::Good))
            .ok()
    };
    let server_counts = || {
        Vec::from_iter(
            nodes
                .iter()
                .map(|node| go::processes(&node.lua_dir, go::NAME).len()),
        )
    };

    install("1.0.0");
    go::guard_route(&nodes[0], go::NAME);
    go::wait_until_guarded(&nodes[1..]);
    // Only the data plane runs the plugin's server, and its clients do not notice an upgrade.
    assert_eq!(server_counts(), [0, 1]);
    assert_eq!(
        go::wrong_statuses_during(&nodes[1..], || drop(install("1.1.0"))),
        [].into()
    );

    cluster.remove(go::NAME).ok();
    assert_eq!(server_counts(), [0, 0]);
}

#[test]
fn data_planes_run_a_configuration_when_kctl_says_that_it_is_applied() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let certificate = make_control_plane(&cluster, &nodes[0]);
    make_data_plane(&nodes[1], &nodes[0], &certificate, &[("admin_listen", "")]);
    wait_for_data_planes(&nodes[0], 1);
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    wait_until_served(&nodes[1..], Some("1.0.0"));
    let config_hash = || {
        let (_, planes) = get(&format!("{}/clustering/data-planes", nodes[0].admin)).unwrap();
        planes["data"][0]["config_hash"].clone()
    };
    let before = config_hash();
    cluster
        .kctl(&["config", "set", "golden", "header=x-other", "-y"])
        .ok();
    assert_ne!(config_hash(), before);
}

#[test]
fn a_change_waits_for_a_data_plane_that_is_cut_off() {
    let (cluster, relay) = start_with_relay(&[("admin_listen", "")]);
    let nodes = cluster.nodes();
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    use_on_route(&cluster, "golden");
    wait_until_served(&nodes[1..], Some("1.0.0"));
    for change in [
        &["config", "set", "golden", "header=x-other"][..],
        &["plugin", "remove", "golden", "--all-nodes"],
    ] {
        // The change times out and names the data plane. It ends once the connection is back.
        relay.disconnect();
        let output = cluster.kctl(&[change, &["--yes", "--timeout", "15s"]].concat());
        let names_data_plane = output
            .stderr
            .contains(&format!("data plane {}", nodes[1].id));
        assert_eq!(output.code, exit_code::IN_PROGRESS, "{output:?}");
        assert!(names_data_plane, "{output:?}");
        wait_until_served(&nodes[1..], Some("1.0.0"));
        relay.reconnect();
        until("the change to end", || {
            let changes = cluster.json(&["history"]);
            let mut changes = changes.as_array()?.iter();
            changes
                .all(|change| change["outcome"] == "succeeded")
                .then_some(())
        });
    }
    wait_until_served(&nodes[1..], None);
}

#[test]
fn a_hybrid_cluster_of_two_groups_removes_from_the_control_plane_first() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let control = cluster.nodes()[0].clone();
    let certificate = make_control_plane(&cluster, &control);

    // The control plane is in the group `default`, and two data planes are in `edge`.
    let nodes_and_agents =
        ["edge-1", "edge-2"].map(|id| start_edge_node(&cluster, id, &control, &certificate));
    let edge_nodes = nodes_and_agents.each_ref().map(|(node, _)| node.clone());
    wait_for_data_planes(&control, 2);
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    let install = |group, extra_args: &[&str]| {
        let args = [
            "plugin",
            "install",
            plugin.to_str().unwrap(),
            "--group",
            group,
        ];
        cluster.kctl(&[&args, extra_args].concat())
    };

    // An install in one group reminds the user of the other.
    until("the two groups to be known as one hybrid cluster", || {
        install("default", &["--dry-run"])
            .stdout
            .contains("--group edge")
            .then_some(())
    });
    let first = install("default", &[]);
    assert_eq!(first.code, 0, "{first:?}");
    assert!(first.stdout.contains("--group edge"), "{first:?}");

    let second = install("edge", &[]);
    assert_eq!(second.code, 0, "{second:?}");
    assert!(!second.stdout.contains("kctl plugin"), "{second:?}");

    // Each group has a change 1, so the number alone names none.
    cluster
        .kctl(&["operation", "status", "1"])
        .fails_with("GROUP_AMBIGUOUS");
    let of_edge = cluster.json(&["operation", "status", "1", "--group", "edge"]);
    assert_eq!(of_edge["group"], "edge");

    use_on_route(&cluster, "golden");
    wait_until_served(&edge_nodes, Some("1.0.0"));

    // The data planes cannot drop the plugin while the control plane has it.
    let remove = |group| cluster.kctl(&["plugin", "remove", "golden", "--group", group, "--yes"]);
    let output = remove("edge");
    assert_ne!(output.code, 0, "{output:?}");
    assert!(
        output
            .stderr
            .contains("kctl plugin remove golden --group default"),
        "{output:?}"
    );
    wait_until_served(&edge_nodes, Some("1.0.0"));

    for group in ["default", "edge"] {
        remove(group).ok();
    }
    wait_until_served(&edge_nodes, None);
}

#[test]
fn a_removal_from_data_planes_whose_control_plane_has_no_agent_needs_a_confirmation() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.nodes()[0].clone();
    let change = |verb, extra_args: &[&str]| {
        cluster.kctl(
            &[
                &["plugin", verb, "golden", "--all-nodes", "--yes"],
                extra_args,
            ]
            .concat(),
        )
    };
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();

    // With `--configs-gone`, the user confirms that Kong has no configuration of the plugin. kctl
    // rejects the flag while it can check that itself.
    change("remove", &["--configs-gone"]).fails_with("leave --configs-gone out");

    // On a data plane alone, kctl cannot check. So every form of removal asks for the flag.
    make_lone_data_planes(&cluster);
    let command = "kctl plugin remove golden --all-nodes --configs-gone";
    until("the refusal", || {
        change("remove", &["--dry-run"])
            .stderr
            .contains(command)
            .then_some(())
    });
    cluster
        .undo_release("golden", &[])
        .fails_with("--configs-gone");
    change("disable", &[]).fails_with(&format!("{command} --step disable"));

    assert_contains(
        &change("disable", &["--configs-gone"]).ok(),
        "kctl did not check",
    );
    cluster.kctl(&["plugin", "enable", "golden"]).ok();
    assert_contains(
        &change("remove", &["--configs-gone"]).ok(),
        "kctl did not check",
    );
    assert!(cluster.plugin_files(&node, "golden").is_empty());
    assert!(!cluster.plugins_directive(&node).contains("golden"));
    assert_contains(&cluster.json(&["audit"]).to_string(), "--configs-gone");
    assert_contains(
        &cluster.undo_release("golden", &[]).ok(),
        "upload schema.lua",
    );
}

/// Adds a data plane of `control` to the group `edge`. Returns the node and its agent.
fn start_edge_node(
    cluster: &Cluster,
    id: &str,
    control: &DevNode,
    certificate: &CertificateFiles,
) -> (DevNode, Daemon) {
    let (home, config) = new_node_in(cluster, id, "edge");
    let conf = home.join("kong.conf");
    let conf_text = fs::read_to_string(&conf).unwrap();
    let proxy = conf_text
        .lines()
        .find_map(|line| line.strip_prefix("proxy_listen = "))
        .unwrap();
    let node = DevNode {
        id: id.into(),
        kong: control.kong.clone(),
        conf: conf.display().to_string(),
        prefix: home.join("prefix").display().to_string(),
        proxy: format!("http://{proxy}"),
        ..DevNode::default()
    };
    make_data_plane(&node, control, certificate, &[]);
    (node, Daemon::agent(&config))
}

/// Starts a control plane, and a data plane that reaches it through a relay that tests can cut.
fn start_with_relay(data_plane_settings: &[(&str, &str)]) -> (Cluster, Relay) {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let certificate = make_control_plane(&cluster, &nodes[0]);
    let relay = Relay::start(cluster_address(&nodes[0])).unwrap();
    make_data_plane(
        &nodes[1],
        &DevNode {
            proxy: format!("http://{}", relay.address),
            ..DevNode::default()
        },
        &certificate,
        data_plane_settings,
    );
    wait_for_data_planes(&nodes[0], 1);
    (cluster, relay)
}

#[test]
fn a_revision_that_a_data_plane_lacks_survives_the_agent_and_can_be_undone() {
    let (cluster, relay) = start_with_relay(&[("plugins", "cors,key-auth")]);
    let control = cluster.nodes()[0].clone();
    let set =
        |plugin, timeout| cluster.kctl(&["config", "set", plugin, "-y", "--timeout", timeout]);
    until("a first revision", || {
        (set("cors", "30s").code == 0).then_some(())
    });

    // The data plane does not load this plugin, so it cannot take the revision.
    assert_eq!(set("correlation-id", "3s").code, exit_code::IN_PROGRESS);
    wait_for_status(&cluster, "plugin_set_incompatible");
    cluster.kctl(&["undo", "--yes", "--timeout", "40s"]).ok();
    until("the reason to go", || {
        (!cluster.kctl(&["status"]).stdout.contains("_incompatible")).then_some(())
    });

    // A restarted agent still waits for a revision that a disconnected data plane lacks.
    relay.disconnect();
    assert_eq!(set("key-auth", "3s").code, exit_code::IN_PROGRESS);
    kill(&control.agent_pid);
    let _agent = Daemon::agent(&std::path::Path::new(&control.conf).with_file_name("agent.toml"));

    // Data planes never get a disabled plugin. So if this change waits, the new agent must still
    // be waiting for the revision with key-auth.
    let output = until("the new agent", || {
        let output = cluster.kctl(&[
            "config",
            "set",
            "correlation-id",
            "--enabled",
            "false",
            "-y",
            "--timeout",
            "4s",
        ]);
        [exit_code::SUCCESS, exit_code::IN_PROGRESS]
            .contains(&output.code)
            .then_some(output)
    });
    assert_eq!(output.code, exit_code::IN_PROGRESS, "{output:?}");
    assert!(output.stderr.contains("data plane kong-2"), "{output:?}");

    cluster
        .kctl(&["undo", "--to", "1", "--timeout", "20s"])
        .ok();
}

#[test]
fn status_names_a_data_plane_that_is_cut_off() {
    let (cluster, relay) = start_with_relay(&[]);
    let is_named = || {
        cluster
            .kctl(&["status"])
            .stdout
            .contains("data plane kong-2 has not reached")
    };
    assert!(!is_named());

    relay.disconnect();
    until("the data plane to be named", || is_named().then_some(()));
    relay.reconnect();
    until("the condition to go", || (!is_named()).then_some(()));
}

#[test]
fn a_data_plane_reports_a_rejection_from_before_its_agent_until_it_accepts_a_configuration() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    for (node, field) in nodes.iter().zip(["limit", "header"]) {
        kill(&node.agent_pid);
        let source = plugins::working(&cluster.temp().join(field), "geo", "1.0.0");
        let schema = source.join("kong/plugins/geo/schema.lua");
        let text = fs::read_to_string(&schema).unwrap();
        fs::write(&schema, text.replace("header", field)).unwrap();
        let lua_path = format!("{}/?.lua;;", source.display());
        restart_with_settings(
            node,
            &[("plugins", "bundled,geo"), ("lua_package_path", &lua_path)],
        );
    }
    let certificate = make_control_plane(&cluster, &nodes[0]);
    make_data_plane(&nodes[1], &nodes[0], &certificate, &[]);
    use_on_route(&cluster, "geo");
    until("the rejection", || {
        let log = fs::read_to_string(format!("{}/logs/error.log", nodes[1].prefix)).ok()?;
        log.contains("bad config received").then_some(())
    });

    let _agent = Daemon::agent(&agent_config(&nodes[1]));
    let status = wait_for_status(&cluster, "DATA_PLANE_REJECTS_CONFIG");
    assert_contains(&status, "unknown field");

    create_entity(
        &cluster,
        "/consumers",
        serde_json::json!({ "username": "ann" }),
    );
    let route = format!("{}/routes/r", nodes[0].admin);
    request(reqwest::Method::DELETE, &route, None).unwrap();
    until("the problem to end", || {
        let status = cluster.kctl(&["status"]).stdout;
        let has_answered = !status.is_empty();
        (has_answered && !status.contains("DATA_PLANE_REJECTS_CONFIG")).then_some(())
    });
}
