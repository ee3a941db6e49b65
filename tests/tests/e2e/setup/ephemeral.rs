//! Ephemeral nodes, such as the machines of an autoscaling group. They join and leave without an
//! approval, and get their plugins as long as any one member answers.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kctl_net::tls::{Token, fingerprint};
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::daemon::{Daemon, prepend};
use kctl_tests::extra_nodes::new_node;
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, kill, signal, stop, wait_for_exit};
use kctl_tests::{plugins, until};
use serde_json::Value;

/// An ephemeral node beside the permanent one of the development cluster.
struct Machine {
    home: PathBuf,
    config: PathBuf,
}

impl Machine {
    /// `keys` are further lines for the agent's configuration.
    fn new(cluster: &Cluster, id: &str, keys: &str) -> Self {
        let (home, config) = new_node(cluster, id);
        prepend(&config, &format!("ephemeral = true\n{keys}"));
        Self { home, config }
    }

    /// Replaces a top-level key of the agent's configuration.
    fn set(&self, key: &str, value: &str) {
        let text = fs::read_to_string(&self.config).unwrap();
        let other_lines = text
            .lines()
            .filter(|line| !line.starts_with(&format!("{key} =")));
        fs::write(
            &self.config,
            format!(
                "{key} = {value:?}\n{}",
                other_lines.collect::<Vec<_>>().join("\n")
            ),
        )
        .unwrap();
    }

    /// Runs the boot gate, which prepares the plugins before Kong starts.
    fn sync(&self) -> KctlOutput {
        let mut sync = Command::new(kctl_binary());
        sync.args(["node-agent", "sync", "--once", "--wait", "5s", "--config"])
            .arg(&self.config);
        sync.output().unwrap().into()
    }

    fn kong(&self, args: &[&str]) {
        let text = fs::read_to_string(&self.config).unwrap();
        let bin = text
            .lines()
            .find_map(|line| line.strip_prefix("bin = "))
            .unwrap()
            .trim_matches('"');
        KctlOutput::from(
            Command::new(bin)
                .args(args)
                .current_dir(&self.home)
                .output()
                .unwrap(),
        )
        .ok();
    }

    /// Starts as systemd would. Returns the agent, and the plugins that Kong started with.
    fn boot(&self) -> (Daemon, String) {
        self.sync().ok();
        let plugins = self.plugins();
        self.kong(&["start", "-c", self.home.join("kong.conf").to_str().unwrap()]);
        (Daemon::agent(&self.config), plugins)
    }

    fn stop_kong(&self) {
        let master = fs::read_to_string(self.home.join("prefix/pids/nginx.pid")).unwrap();
        self.kong(&["stop", "-p", self.home.join("prefix").to_str().unwrap()]);
        wait_for_exit(&master.trim().parse().unwrap());
    }

    /// The value of `plugins` in kong.conf.
    fn plugins(&self) -> String {
        let text = fs::read_to_string(self.home.join("kong.conf")).unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix("plugins = "))
            .unwrap()
            .replace(' ', "")
    }
}

fn find_node(cluster: &Cluster, id: &str) -> Option<Value> {
    let nodes: Value =
        serde_json::from_str(&cluster.kctl(&["node", "list", "-o", "json"]).stdout).unwrap();
    nodes
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["id"] == id)
        .cloned()
}

/// Waits until the node has proven exactly these plugins.
fn wait_for_plugins(cluster: &Cluster, id: &str, plugins: &[&str]) {
    until(&format!("{id} to run {plugins:?}"), || {
        let nodes: Value =
            serde_json::from_str(&cluster.kctl(&["node", "list", "-o", "json"]).stdout).ok()?;
        let node = nodes.as_array()?.iter().find(|node| node["id"] == id)?;
        let reported = node["plugins"].as_array()?;
        let names: Vec<_> = reported.iter().map(|plugin| &plugin["name"]).collect();
        let are_proven = reported.iter().all(|plugin| plugin["stage"] == "Enabled");
        let is_up =
            node["state"] == "Live" && node["kong_state"] == "running" && node["ephemeral"] == true;
        (is_up && are_proven && names == plugins).then_some(())
    });
}

fn wait_until_forgotten(cluster: &Cluster, id: &str) {
    until(&format!("{id} to be forgotten"), || {
        find_node(cluster, id).is_none().then_some(())
    });
}

fn install(cluster: &Cluster, name: &str) -> KctlOutput {
    cluster.install(&plugins::working(cluster.temp(), name, "1.0.0"))
}

#[test]
fn a_machine_deregisters_and_returns_with_the_current_plugins() {
    let cluster = Cluster::start(1, 1);
    install(&cluster, "old").ok();
    let machine = Machine::new(&cluster, "auto-1", "");
    let audit = cluster.kctl(&["audit", "-o", "jsonl"]).ok();

    let (agent, plugins) = machine.boot();
    assert_eq!(plugins, "bundled,old");
    wait_for_plugins(&cluster, "auto-1", &["old"]);

    // An agent that restarts beside its Kong does not leave.
    agent.stop();
    assert!(find_node(&cluster, "auto-1").is_some());
    let agent = Daemon::agent(&machine.config);
    agent.wait_for_log("connected");

    // An agent that stops after its Kong leaves. Neither joining nor leaving adds an audit record.
    machine.stop_kong();
    agent.stop();
    assert_eq!(find_node(&cluster, "auto-1"), None);
    assert_eq!(cluster.kctl(&["audit", "-o", "jsonl"]).ok(), audit);

    cluster.remove("old").ok();
    assert_contains(&install(&cluster, "new").ok(), "on 1 node ");

    // The machine has used up its join token, so it joins again with its certificate.
    let (_agent, plugins) = machine.boot();
    assert_eq!(plugins, "bundled,new");
    wait_for_plugins(&cluster, "auto-1", &["new"]);
}

#[test]
fn a_new_machine_needs_no_approval_under_a_used_name_or_with_the_state_of_another() {
    let cluster = Cluster::start(1, 1);
    let token = cluster.json(&["node", "token", "create", "--uses", "unlimited"]);
    install(&cluster, "old").ok();
    let machine = Machine::new(&cluster, "auto-1", "");
    machine.set("join_token", token["token"].as_str().unwrap());
    let (agent, _) = machine.boot();
    wait_for_plugins(&cluster, "auto-1", &["old"]);

    // A second machine under the same name gets its plugins, and the conflict is reported.
    let duplicate = Machine::new(&cluster, "namesake", "");
    duplicate.set("node", "auto-1");
    let (_agent, plugins) = duplicate.boot();
    assert_eq!(plugins, "bundled,old");
    let is_cloned = || {
        find_node(&cluster, "auto-1").unwrap()["conditions"]
            .to_string()
            .contains("NODE_ID_IN_USE")
    };
    until("the two to be noticed", || is_cloned().then_some(()));

    // Once the first machine is gone, rollouts reach the second one.
    drop(agent);
    machine.stop_kong();
    install(&cluster, "new").ok();
    cluster.remove("old").ok();
    assert_eq!(duplicate.plugins(), "bundled,new");

    // Reuse the first machine's files under a new name, as if its disk were the image of another.
    machine.set("node", "auto-2");
    machine.sync().ok();

    // That machine's Kong has not started yet, but will have the plugin. So kctl accepts a
    // configuration of the plugin.
    cluster
        .kctl(&["config", "set", "new", "header=x-new", "--yes"])
        .ok();
    let (_agent, plugins) = machine.boot();
    assert_eq!(plugins, "bundled,new");

    wait_for_plugins(&cluster, "auto-2", &["new"]);

    // Each of the two names has used the token once.
    let tokens = cluster.json(&["auth", "token", "list"]);
    assert_eq!(
        tokens
            .as_array()
            .unwrap()
            .iter()
            .find(|t| t["id"] == token["id"])
            .unwrap()["used"],
        2
    );
}

#[test]
fn a_silent_machine_is_named_then_forgotten_and_catches_up_when_it_is_back() {
    let cluster = Cluster::start(1, 1);
    let machine = Machine::new(&cluster, "auto-1", "forget_after = \"40s\"");
    let (agent, _) = machine.boot();
    wait_for_plugins(&cluster, "auto-1", &[]);

    freeze(&agent.pid());
    let output = install(&cluster, "probe");
    assert!(
        output
            .stdout
            .contains("▲ Installed probe 1.0.0 on 1/2 nodes"),
        "{output:?}"
    );
    output.fails_with("excused auto-1: silent since");
    wait_until_forgotten(&cluster, "auto-1");

    signal(&agent.pid(), "CONT");
    wait_for_plugins(&cluster, "auto-1", &["probe"]);
}

#[test]
fn a_new_machine_starts_with_its_plugins_while_any_one_member_answers() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let [first, second, third] =
        ["auto-1", "auto-2", "auto-3"].map(|id| Machine::new(&cluster, id, ""));
    install(&cluster, "probe").ok();
    let members = cluster.members();
    cluster.settle();

    // One member of three is enough. None is not.
    for member in &members[1..] {
        stop(&member["pid"]);
    }
    let (_agent, plugins) = first.boot();
    assert_eq!(plugins, "bundled,probe");

    kill(&members[0]["pid"]);
    third.sync().fails_with("NO_SPEC");

    // A member that has restarted alone still knows the last change.
    let only_member = Daemon::member(&cluster.member_config(1));
    only_member.wait_for_log("member is up");
    assert_contains(&second.sync().ok(), "probe 1.0.0");

    let _majority = Daemon::member(&cluster.member_config(2));
    wait_for_plugins(&cluster, "auto-1", &["probe"]);
}

#[test]
fn a_token_from_a_file_serves_its_own_group_until_it_is_revoked() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    install(&cluster, "probe").ok();

    // Make up a token, as a deployment tool would, and configure the member with its file.
    let member = &cluster.members()[0];
    let pin = fingerprint(&fs::read_to_string(cluster.dir.join("ca.pem")).unwrap()).unwrap();
    let token = Token::new(
        [7; 30],
        Some(pin),
        vec![member["grpc"].as_str().unwrap().into()],
    );
    let file = cluster.temp().join("token");
    fs::write(&file, format!("{token}\n")).unwrap();
    let [same_group, other_group, after_revocation] =
        ["own", "other", "late"].map(|id| Machine::new(&cluster, id, ""));

    for machine in [&same_group, &other_group, &after_revocation] {
        machine.set("join_token", &token.to_string());
    }

    stop(&member["pid"]);
    prepend(
        &cluster.member_config(1),
        &format!("node_tokens = {{ default = {file:?} }}"),
    );
    let _member = Daemon::member(&cluster.member_config(1));
    until("the token to count", || {
        cluster
            .kctl(&["auth", "token", "list"])
            .stdout
            .contains(&token.id())
            .then_some(())
    });
    assert_contains(&same_group.sync().ok(), "probe 1.0.0");

    other_group.set("group", "eu");
    other_group.sync().fails_with("WRONG_GROUPING");
    cluster.kctl(&["auth", "token", "revoke", &token.id()]).ok();
    after_revocation.sync().fails_with("TOKEN_REVOKED");
}
