//! Replaces the members and agents of a released build one by one, while operations run.
//!
//! `KCTL_TEST_RELEASED` names the released `kctl`. `tests/scripts/soak` builds it from git.
//!
//! The cluster's *feature level* rises only when all members support a higher one. Until then, a
//! new leader must reject what the old members would not understand.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use kctl_protocol::level::FeatureLevel;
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
    /// Runs the released kctl, as scripts do during and after the upgrade.
    fn old_kctl(&self, command_line: &str) -> KctlOutput {
        let args: Vec<_> = command_line.split_whitespace().collect();
        self.cluster
            .command_with_binary(&self.released_kctl, &args)
            .output()
            .unwrap()
            .into()
    }

    fn write_plugin(&self, name: &str) -> String {
        plugins::working(self.cluster.temp(), name, "1.0.0")
            .display()
            .to_string()
    }

    fn make_leader(&self, id: u64) {
        until(&format!("member {id} to lead"), || {
            (self.old_kctl(&format!("cluster transfer-leader {id}")).code == 0).then_some(())
        });
    }

    /// Restarts a member with the new build, and makes it the leader.
    fn replace_member(&mut self, id: u64) {
        stop(&self.cluster.members()[id as usize - 1]["pid"]);
        self.new_processes
            .push(Daemon::member(&self.cluster.member_config(id)));
        self.make_leader(id);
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

    /// Lets the operations go on to their next wave.
    fn promote(&self, operations: &[String]) {
        for id in operations {
            until(&format!("{id} to pause"), || {
                (self.cluster.operation(id)["phase"] == "Paused").then_some(())
            });
        }
        for id in operations {
            self.old_kctl(&format!("operation promote {id} --detach"))
                .ok();
        }
    }

    fn level(&self) -> u64 {
        self.cluster.json(&["status"])["cluster"]["feature_level"]
            .as_u64()
            .unwrap()
    }
}

/// Installs a plugin through a new leader while two members are still old.
fn install_on_mixed_cluster(upgrade: &Upgrade, former_level: u64) {
    let cluster = &upgrade.cluster;
    let source = upgrade.write_plugin("mixed");
    let install = ["plugin", "install", source.as_str(), "--all-nodes"];
    if former_level >= FeatureLevel::THREE.0.into() {
        cluster.kctl(&install).ok();
        assert_eq!(upgrade.level(), former_level);
        return;
    }

    // Below level 3, a probe is rejected and the install goes without the traffic check.
    cluster
        .kctl(&[&install[..], &["--probe", "GET /r"]].concat())
        .fails_with("but member 2 runs an older kctl");
    let stdout = cluster.kctl(&install).ok();
    assert!(
        stdout.contains("not checked (a member runs an older kctl)"),
        "{stdout}"
    );
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn members_and_agents_are_replaced_during_an_install_and_a_removal() {
    let Some(released_kctl) = std::env::var_os("KCTL_TEST_RELEASED").map(PathBuf::from) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    let cluster = Cluster::start_with_binary(&released_kctl, 3, 3, &["--no-restart"]);
    let mut upgrade = Upgrade {
        new_processes: Vec::new(),
        cluster,
        released_kctl,
    };
    upgrade
        .old_kctl(&format!(
            "plugin install {} --all-nodes",
            upgrade.write_plugin("going")
        ))
        .ok();
    use_on_route(&upgrade.cluster, "going");
    // A route that reaches one node before the others would look like harm of the next install.
    wait_until_served(&upgrade.cluster.nodes(), Some("1.0.0"));

    // Builds below level 3 report none.
    let former_level = upgrade.level();
    let reports_level = former_level >= FeatureLevel::THREE.0.into();
    let _traffic = Clients::start(&upgrade.cluster.nodes());

    // Start an install and a removal that pause after each wave, so that they span the upgrade.
    let wave_flags = "--all-nodes --detach --waves 1,2,100% --pause-after 1,2,3";
    let operations = [
        format!("plugin install {}", upgrade.write_plugin("coming")),
        "plugin remove going --yes".into(),
    ]
    .map(|command| {
        let id = upgrade.old_kctl(&format!("{command} {wave_flags}")).ok();
        id.trim().to_owned()
    });

    // A new leader with two old members, which must understand every entry for a quorum.
    upgrade.replace_member(1);
    install_on_mixed_cluster(&upgrade, former_level);

    // Secret fields can be set only if the old build knows plugin configurations.
    let has_configs = upgrade.old_kctl("config --help").code == 0;
    let secret_fields = ["group", "set", "--secret-fields", "mixed=config.header"];
    let output = upgrade.cluster.kctl(&secret_fields);
    if has_configs {
        output.ok();
    } else {
        output.fails_with("but member 2 runs kctl 0.1.0 with level 1");
    }
    upgrade.replace_agent("kong-1");

    // An old leader with new members and agents.
    upgrade.promote(&operations);
    upgrade.replace_member(2);
    upgrade.make_leader(3);
    upgrade.replace_agent("kong-2");
    assert!(upgrade.level() < FeatureLevel::SUPPORTED.0.into());

    // New members with an old agent.
    upgrade.promote(&operations);
    upgrade.replace_member(3);
    until("the level to rise", || {
        (upgrade.level() == u64::from(FeatureLevel::SUPPORTED.0)).then_some(())
    });
    upgrade.cluster.kctl(&secret_fields).ok();
    upgrade
        .old_kctl(&format!(
            "plugin install {} --all-nodes",
            upgrade.write_plugin("late")
        ))
        .ok();
    upgrade.replace_agent("kong-3");

    // Everything runs the new build, and both operations finish.
    upgrade.promote(&operations);
    for id in &operations {
        assert_eq!(upgrade.cluster.wait_until_ended(id)["phase"], "Succeeded");
    }
    assert_eq!(
        upgrade.cluster.loaded_versions("coming"),
        vec![Some("1.0.0".to_owned()); 3]
    );
    assert_eq!(upgrade.cluster.loaded_versions("going"), [None, None, None]);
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
    until("nothing to need attention", || {
        (upgrade.cluster.json(&["status"])["attention"] == serde_json::json!([])).then_some(())
    });

    // The released build must refuse to open the upgraded store.
    upgrade.new_processes.clear();
    Daemon::start(
        Command::new(&upgrade.released_kctl),
        "control-plane",
        &upgrade.cluster.member_config(1),
    )
    .fails_with(if reports_level {
        "FEATURE_LEVEL"
    } else {
        "STORE_CORRUPT"
    });
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn a_value_in_a_stored_error_is_masked_after_the_upgrade() {
    let Some(released_kctl) = std::env::var_os("KCTL_TEST_RELEASED").map(PathBuf::from) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    let cluster = Cluster::start_with_binary(&released_kctl, 1, 1, &["--no-restart"]);
    let mut upgrade = Upgrade {
        new_processes: Vec::new(),
        cluster,
        released_kctl,
    };
    if upgrade.level() < FeatureLevel::THREE.0.into() {
        return skip("this release reports no errors of plugins");
    }
    let install = |source: &str| format!("plugin install {source} --all-nodes");
    upgrade
        .old_kctl(&install(&upgrade.write_plugin("leaky")))
        .ok();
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
        .old_kctl(&install(source.to_str().unwrap()))
        .fails_with("cannot open sesame");

    stop(&upgrade.cluster.members()[0]["pid"]);
    upgrade
        .new_processes
        .push(Daemon::member(&upgrade.cluster.member_config(1)));
    let operations = until("the new member", || {
        upgrade.cluster.try_json(&["operation", "list"])
    });
    let history = upgrade.cluster.json(&["history"]);
    for text in [operations.to_string(), history.to_string()] {
        assert_contains(&text, "handler.lua:2: cannot open ****");
        assert!(!text.contains("sesame"), "{text}");
    }
}
