//! Replaces the members and agents of a released build as the manual says, under traffic.
//!
//! `KCTL_TEST_RELEASED` names the released `kctl`. `tests/scripts/soak` builds it from git.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::{create_entity, use_on_route, wait_until_served};
use kctl_tests::output::assert_contains;
use kctl_tests::process::stop;
use kctl_tests::{plugins, skip, until};
use serde_json::json;

struct Upgrade {
    /// The processes of the new build. This field is first, so that they end before the cluster's
    /// directory is deleted.
    new_processes: Vec<Daemon>,
    cluster: Cluster,
    released_kctl: PathBuf,
}

impl Upgrade {
    /// Starts a cluster of the released build.
    fn start(members: usize, nodes: usize) -> Option<Self> {
        let released_kctl = PathBuf::from(std::env::var_os("KCTL_TEST_RELEASED")?);
        Some(Self {
            new_processes: Vec::new(),
            cluster: Cluster::start_with_binary(&released_kctl, members, nodes, &["--no-restart"]),
            released_kctl,
        })
    }

    /// Runs the released kctl, as people do until the upgrade's last step.
    fn old_kctl(&self, command_line: &str) -> KctlOutput {
        let args: Vec<_> = command_line.split_whitespace().collect();
        self.cluster
            .command_with_binary(&self.released_kctl, &args)
            .output()
            .unwrap()
            .into()
    }

    fn old_install(&self, name: &str, version: &str, flags: &str) -> KctlOutput {
        let source = plugins::working(self.cluster.temp(), name, version);
        self.old_kctl(&format!(
            "plugin install {} --all-nodes {flags}",
            source.display()
        ))
    }

    fn make_leader(&self, id: u64) {
        until(&format!("member {id} to lead"), || {
            (self.old_kctl(&format!("cluster transfer-leader {id}")).code == 0).then_some(())
        });
    }

    /// Restarts a member with the new build.
    fn replace_member(&mut self, id: u64) {
        stop(&self.cluster.members()[id as usize - 1]["pid"]);
        self.new_processes
            .push(Daemon::member(&self.cluster.member_config(id)));
    }

    fn replace_agent(&mut self, id: &str) {
        let node = self.cluster.node(id);
        stop(&node.agent_pid);
        self.new_processes.push(Daemon::agent(&agent_config(&node)));
        until("the new agent", || {
            (self.cluster.json(&["node", "get", id])["agent_version"] == env!("CARGO_PKG_VERSION"))
                .then_some(())
        });
    }

    fn count_reloads(&self) -> usize {
        let nodes = self.cluster.nodes();
        nodes
            .iter()
            .map(|node| self.cluster.sighup_count(node))
            .sum()
    }

    /// Makes a write that only the audit log keeps.
    fn write(&self, reason: &str) {
        until("a leader that takes a write", || {
            let hold = self.old_kctl(&format!("node hold kong-1 -m {reason}"));
            (hold.code == 0).then_some(())
        });
        self.old_kctl("node unhold kong-1").ok();
    }
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn an_upgrade_under_traffic_reloads_nothing_and_keeps_every_write_and_paused_change() {
    let Some(mut upgrade) = Upgrade::start(3, 2) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    // Change 1 is in use. Changes 2 and 3 pause after their first node.
    upgrade.old_install("serving", "1.0.0", "").ok();
    use_on_route(&upgrade.cluster, "serving");
    wait_until_served(&upgrade.cluster.nodes(), Some("1.0.0"));
    let traffic = Clients::start(&upgrade.cluster.nodes());
    let pause = "--detach --waves 1,100% --pause-after 1";
    let [promoted, undone] = ["promoted", "undone"].map(|name| {
        let id = upgrade
            .old_install(name, "1.0.0", pause)
            .ok()
            .trim()
            .to_owned();
        until(&format!("{name} to pause"), || {
            (upgrade.cluster.operation(&id)["phase"] == "Paused").then_some(())
        });
        id
    });
    let reloads = upgrade.count_reloads();

    // The first upgraded member is the leader. It waits, and the old majority goes on without it.
    upgrade.make_leader(3);
    upgrade.replace_member(3);
    upgrade.write("<old-majority>");
    // Only member 2 can bring that write into the new majority.
    upgrade.replace_member(2);
    upgrade.write("<new-majority>");
    upgrade.replace_member(1);

    // The agents still have the former format.
    let source = plugins::working(upgrade.cluster.temp(), "late", "1.0.0");
    upgrade
        .cluster
        .install(&source)
        .fails_with("FORMAT_MISMATCH");
    assert_contains(&upgrade.cluster.kctl(&["status"]).stdout, "FORMAT_MISMATCH");
    for node in ["kong-1", "kong-2"] {
        upgrade.replace_agent(node);
    }
    traffic.wait_for_more_requests(100);
    assert_eq!(upgrade.count_reloads(), reloads);

    let cluster = &upgrade.cluster;
    cluster.promote(&promoted);
    assert_eq!(cluster.wait_until_ended(&promoted)["phase"], "Succeeded");
    let change = cluster.operation(&undone)["change"].to_string();
    cluster.kctl(&["undo", &change, "--yes"]).ok();
    assert_eq!(
        cluster.loaded_versions("promoted"),
        vec![Some("1.0.0".to_owned()); 2]
    );
    assert_eq!(cluster.loaded_versions("undone"), [None, None]);
    cluster.install(&source).ok();
    assert!(traffic.take_errors().is_empty());
    assert!(
        upgrade
            .new_processes
            .iter()
            .all(|daemon| !daemon.read_log().contains("SPEC_CONFLICT"))
    );

    // Each member has computed the chain of the audit log by itself.
    until("all members to agree", || {
        let head = |id| {
            upgrade.make_leader(id);
            upgrade.old_kctl("audit verify").ok()
        };
        (BTreeSet::from([1, 2, 3].map(head)).len() == 1).then_some(())
    });
    let audit_log = cluster.kctl(&["audit", "-o", "jsonl"]).ok();
    for text in ["<old-majority>", "<new-majority>", "cluster.migrate"] {
        assert_contains(&audit_log, text);
    }
    until("nothing to need attention", || {
        (cluster.json(&["status"])["attention"] == json!([])).then_some(())
    });

    // The released build must refuse to open the migrated store.
    upgrade.new_processes.clear();
    let config = upgrade.cluster.member_config(1);
    let mut released = Daemon::start(
        Command::new(&upgrade.released_kctl),
        "control-plane",
        &config,
    );
    assert_eq!(until("the refusal", || released.try_exit_code()), Some(1));
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn agents_of_the_released_build_undo_a_release_for_upgraded_members() {
    let Some(mut upgrade) = Upgrade::start(1, 2) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    for version in ["1.0.0", "2.0.0"] {
        upgrade.old_install("hello", version, "").ok();
    }
    upgrade.replace_member(1);
    let cluster = &upgrade.cluster;
    until("the agents to connect", || {
        let status = cluster.try_json(&["status"])?;
        let nodes = status["nodes"].as_array()?;
        nodes
            .iter()
            .all(|node| node["state"] == "Live")
            .then_some(())
    });

    cluster.kctl(&["undo", "2", "--yes"]).ok();
    assert_eq!(
        cluster.loaded_versions("hello"),
        vec![Some("1.0.0".to_owned()); 2]
    );
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn a_value_in_a_stored_error_is_masked_after_the_upgrade() {
    let Some(mut upgrade) = Upgrade::start(1, 1) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    if !upgrade
        .old_kctl("plugin install --help")
        .ok()
        .contains("--no-traffic-check")
    {
        return skip("this release reports no errors of plugins");
    }
    upgrade.old_install("leaky", "1.0.0", "").ok();
    create_entity(
        &upgrade.cluster,
        "/routes",
        json!({"name": "r", "paths": ["/r"]}),
    );
    let answer = json!({"name": "request-termination", "config": {"status_code": 200}});
    create_entity(&upgrade.cluster, "/routes/r/plugins", answer);
    upgrade
        .old_kctl("config set leaky header=sesame --route r --yes")
        .ok();
    let traffic = Clients::start(&upgrade.cluster.nodes());
    traffic.wait_for_more_requests(100);
    let code = "function Handler:access(conf) error('cannot open ' .. conf.header) end";
    let source = plugins::with_live_code(upgrade.cluster.temp(), "leaky", "2.0.0", code);
    upgrade
        .old_kctl(&format!("plugin install {} --all-nodes", source.display()))
        .fails_with("cannot open");

    upgrade.replace_member(1);
    let operations = until("the new member", || {
        upgrade.cluster.try_json(&["operation", "list"])
    });
    let history = upgrade.cluster.json(&["history"]);
    for text in [operations.to_string(), history.to_string()] {
        assert_contains(&text, "handler.lua:2: cannot open ****");
        assert!(!text.contains("sesame"), "{text}");
    }
}
