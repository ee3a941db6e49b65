//! Replaces the members and agents of a released build one by one, while operations run.
//!
//! `KCTL_TEST_RELEASED` names the released `kctl`. `tests/soak` builds it from git.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use kctl_shared::level::Level;
use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::stop;
use kctl_tests::shapes::use_on_route;
use kctl_tests::{plugins, skip, until};

struct Upgrade {
    /// First, so that they end before the cluster's directory is deleted.
    replaced: Vec<Daemon>,
    cluster: Cluster,
    released: PathBuf,
}

impl Upgrade {
    /// Runs the released kctl, as scripts do during and after the upgrade.
    fn old(&self, words: &str) -> KctlOutput {
        let args: Vec<_> = words.split_whitespace().collect();
        self.cluster
            .command_of(&self.released, &args)
            .output()
            .unwrap()
            .into()
    }

    fn source(&self, name: &str) -> String {
        plugins::good(self.cluster.temp(), name, "1.0.0")
            .display()
            .to_string()
    }

    fn lead(&self, id: u64) {
        until(&format!("member {id} to lead"), || {
            (self.old(&format!("cluster transfer-leader {id}")).code == 0).then_some(())
        });
    }

    fn replace_member(&mut self, id: u64) {
        stop(&self.cluster.members()[id as usize - 1]["pid"]);
        self.replaced
            .push(Daemon::member(&self.cluster.member_config(id)));
        self.lead(id);
    }

    fn replace_agent(&mut self, id: &str) {
        let node = self.cluster.node(id);
        stop(&node["agent_pid"]);
        self.replaced.push(Daemon::agent(&agent_config(&node)));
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
        operations
            .iter()
            .for_each(|id| drop(self.old(&format!("operation promote {id} --detach")).ok()));
    }

    fn level(&self) -> u64 {
        self.cluster.json(&["status"])["cluster"]["feature_level"]
            .as_u64()
            .unwrap()
    }
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/soak builds them"]
fn members_and_agents_are_replaced_during_an_install_and_a_removal() {
    let Some(released) = std::env::var_os("KCTL_TEST_RELEASED").map(PathBuf::from) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    let cluster = Cluster::start_of(&released, 3, 3, &["--no-restart"]);
    let mut up = Upgrade {
        replaced: Vec::new(),
        cluster,
        released,
    };
    up.old(&format!(
        "plugin install {} --all-nodes",
        up.source("going")
    ))
    .ok();
    use_on_route(&up.cluster, "going");
    // Builds below level 3 report none.
    let former_level = up.level();
    let reports_level = former_level >= Level::THREE.0.into();
    let _traffic = Clients::of(&up.cluster.nodes());
    let slowly = "--all-nodes --detach --waves 1,2,100% --pause-after 1,2,3";
    let begin = |words: String| up.old(&format!("{words} {slowly}")).ok().trim().to_owned();
    let operations = [
        format!("plugin install {}", up.source("coming")),
        "plugin remove going --yes".into(),
    ]
    .map(begin);

    // A new leader with two old members, which must understand every entry for a quorum.
    up.replace_member(1);
    let mixed = up.source("mixed");
    if reports_level {
        up.cluster
            .kctl(&["plugin", "install", &mixed, "--all-nodes"])
            .ok();
        assert_eq!(up.level(), former_level);
    } else {
        up.cluster
            .kctl(&[
                "plugin",
                "install",
                &mixed,
                "--all-nodes",
                "--probe",
                "GET /r",
            ])
            .fails_with("but member 2 runs an older kctl");
        let ran = up
            .cluster
            .kctl(&["plugin", "install", &mixed, "--all-nodes"]);
        assert!(ran.code == 0, "{ran:?}");
        assert!(
            ran.out
                .contains("not checked (a member runs an older kctl)"),
            "{ran:?}"
        );
    }
    let has_configs = up.old("config --help").code == 0;
    let secret_fields = ["group", "set", "--secret-fields", "mixed=config.header"];
    match up.cluster.kctl(&secret_fields) {
        ran if has_configs => drop(ran.ok()),
        ran => ran.fails_with("but member 2 runs kctl 0.1.0 with level 1"),
    }
    up.replace_agent("kong-1");

    // An old leader with new members and agents.
    up.promote(&operations);
    up.replace_member(2);
    up.lead(3);
    up.replace_agent("kong-2");
    assert!(up.level() < Level::SUPPORTED.0.into());

    // New members with an old agent.
    up.promote(&operations);
    up.replace_member(3);
    until("the level to rise", || {
        (up.level() == u64::from(Level::SUPPORTED.0)).then_some(())
    });
    up.cluster.kctl(&secret_fields).ok();
    up.old(&format!("plugin install {} --all-nodes", up.source("late")))
        .ok();
    up.replace_agent("kong-3");

    up.promote(&operations);
    for id in &operations {
        assert_eq!(up.cluster.wait_ended(id)["phase"], "Succeeded");
    }
    assert_eq!(
        up.cluster.loaded_on("coming"),
        vec![Some("1.0.0".to_owned()); 3]
    );
    assert_eq!(up.cluster.loaded_on("going"), [None, None, None]);
    assert!(
        up.replaced
            .iter()
            .all(|daemon| !daemon.said().contains("SPEC_CONFLICT"))
    );

    // Each member has computed the chain of the audit log by itself.
    until("all members to agree", || {
        let head = |id| {
            up.lead(id);
            up.old("audit verify").ok()
        };
        (BTreeSet::from([1, 2, 3].map(head)).len() == 1).then_some(())
    });
    until("nothing to need attention", || {
        (up.cluster.json(&["status"])["attention"] == serde_json::json!([])).then_some(())
    });

    // The released build must not take the store for its own.
    up.replaced.clear();
    Daemon::start(
        Command::new(&up.released),
        "control-plane",
        &up.cluster.member_config(1),
    )
    .fails_with(if reports_level {
        "FEATURE_LEVEL"
    } else {
        "STORE_CORRUPT"
    });
}
