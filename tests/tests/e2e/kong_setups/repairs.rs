//! The agent reloads Kong at most three times to repair a fault that appears outside an operation
//! (I21).

use std::fs;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{restart_with_settings, run_kong};
use kctl_tests::output::wait_for_status;
use kctl_tests::plugins;

#[test]
fn the_agent_stops_after_three_reloads_until_a_person_asks_again() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.nodes().remove(0);
    let marker = cluster.temp().join("poison");
    let declarative_file = cluster.temp().join("kong.yml");
    fs::write(
        &declarative_file,
        "_format_version: '3.0'\nroutes:\n- paths: [/r]\n",
    )
    .unwrap();
    restart_with_settings(
        &node,
        &[
            ("database", "off"),
            ("declarative_config", declarative_file.to_str().unwrap()),
        ],
    );

    // This plugin breaks the Admin API whenever it is loaded while the marker file exists.
    let plugin = plugins::working(cluster.temp(), "hello", "1.0.0");
    let api = format!(
        "if io.open('{}') then error('poisoned') end\nreturn {{}}\n",
        marker.display()
    );
    fs::write(plugin.join("kong/plugins/hello/api.lua"), api).unwrap();
    cluster.install_without_lint(&plugin).ok();

    // Break Kong with a reload by hand. The agent's own reloads cannot help.
    fs::write(&marker, "").unwrap();
    run_kong(&node, &["reload", "-p", &node.prefix, "-c", &node.conf]);
    let status = wait_for_status(&cluster, "REPAIR_STOPPED");
    assert!(status.contains("500"), "{status}");
    assert!(
        status.contains(&format!("kctl node reconcile {}", node.id)),
        "{status}"
    );

    // The install, the reload by hand, and three by the agent.
    assert_eq!(cluster.sighup_count(&node), 5);

    // Once the cause is gone, `node reconcile` allows another reload.
    fs::remove_file(&marker).unwrap();
    cluster.kctl(&["node", "reconcile", &node.id]).ok();
    wait_for_status(&cluster, "Nothing needs attention");
    assert_eq!(cluster.sighup_count(&node), 6);
}
