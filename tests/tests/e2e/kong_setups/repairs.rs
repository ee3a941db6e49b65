//! Faults outside an operation that a reload does not cure.

use std::fs;

use kctl_tests::cluster::Cluster;
use kctl_tests::shapes::{kong, reshape, text};
use kctl_tests::{plugins, until};

#[test]
fn the_agent_stops_after_three_reloads_until_a_person_asks_again() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.nodes().remove(0);
    let marker = cluster.temp().join("poison");
    let declared = cluster.temp().join("kong.yml");
    fs::write(
        &declared,
        "_format_version: '3.0'\nroutes:\n- paths: [/r]\n",
    )
    .unwrap();
    reshape(
        &node,
        &[
            ("database", "off"),
            ("declarative_config", declared.to_str().unwrap()),
        ],
    );
    let plugin = plugins::good(cluster.temp(), "hello", "1.0.0");
    let api = format!(
        "if io.open('{}') then error('poisoned') end\nreturn {{}}\n",
        marker.display()
    );
    fs::write(plugin.join("kong/plugins/hello/api.lua"), api).unwrap();
    cluster.install_unjudged(&plugin).ok();
    let status = |words: &str| {
        until(words, || {
            Some(cluster.kctl(&["status"]).out).filter(|status| status.contains(words))
        })
    };

    fs::write(&marker, "").unwrap();
    kong(
        &node,
        &[
            "reload",
            "-p",
            text(&node, "prefix"),
            "-c",
            text(&node, "conf"),
        ],
    );
    let said = status("REPAIR_STOPPED");
    assert!(said.contains("500"), "{said}");
    assert!(
        said.contains(&format!("kctl node reconcile {}", text(&node, "id"))),
        "{said}"
    );
    // The install, the reload by hand, and three by the agent.
    assert_eq!(cluster.hups(&node), 5);

    fs::remove_file(&marker).unwrap();
    cluster.kctl(&["node", "reconcile", text(&node, "id")]).ok();
    status("Nothing needs attention");
    assert_eq!(cluster.hups(&node), 6);
}
