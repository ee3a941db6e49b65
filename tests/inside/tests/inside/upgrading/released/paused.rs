//! Today's member and agents take over a cluster of 0.6.0, in which an `apply` is paused at its
//! canary. The member's store has a snapshot, and log entries after it.
//!
//! tests/released/README.md lists the changes of this cluster.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use kctl_protocol::digest::Digest;
use kctl_tests::cluster::{get, kctl_binary, proxy_header};
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, free_addresses};
use kctl_tests::kong_nodes::{restart_with_settings, run_kong};
use kctl_tests::{DevNode, until};
use serde_json::{Value, json};

use super::local::V0_6;
use super::{ReleaseArchive, assert_no_field_lost};

/// The numbers of the recorded changes.
const REMOVAL_BEFORE_THE_SNAPSHOT: &str = "2";
const SET_AFTER_THE_SNAPSHOT: &str = "3";
const PAUSED_APPLY: &str = "4";

/// The member's URL in the recorded files.
const RECORDED_MEMBER: &str = "http://127.0.0.1:9720";

/// The recorded member and its two nodes, as after a reboot, with other ports.
struct PausedCluster {
    nodes: Vec<DevNode>,
    workstation: Workstation,
    /// Killed before `released` deletes their files.
    _daemons: Vec<Daemon>,
    released: ReleaseArchive,
}

impl PausedCluster {
    fn start() -> Self {
        let released = ReleaseArchive::unpack(V0_6);
        let member = MemberFile::write(released.0.path(), 1, "http", "");
        fs::rename(released.path("paused/member"), &member.data_dir).unwrap();
        let mut daemons = vec![Daemon::member(&member.path)];

        // The agents' files name this executable. Under Kong's name, kctl is the stand-in.
        fs::create_dir(released.path("bin")).unwrap();
        symlink(kctl_binary(), released.path("bin/kong")).unwrap();

        let mut nodes = Vec::new();
        for id in ["kong-1", "kong-2"] {
            let dir = released.path(&format!("paused/{id}"));
            relocate_node(&dir, released.0.path(), &member);
            nodes.push(start_kong(id, &dir, &released.path("bin/kong")));
            daemons.push(Daemon::agent(&dir.join("agent.toml")));
        }

        let workstation = Workstation::default();
        let context = format!(
            "current = \"paused\"\n[contexts.paused]\nendpoints = [{:?}]\n",
            member.grpc
        );
        fs::write(workstation.dir().join("kctl.toml"), context).unwrap();

        let cluster = Self {
            nodes,
            workstation,
            _daemons: daemons,
            released,
        };
        for node in &cluster.nodes {
            until(&format!("{} to have its newest spec", node.id), || {
                let view = cluster.try_json(&["node", "get", &node.id])?;
                (view["has_newest_spec"] == true && view["ready"] == true).then_some(())
            });
        }
        cluster
    }

    /// Runs a command that must succeed, and returns what it printed.
    #[track_caller]
    fn kctl(&self, args: &[&str]) -> String {
        self.workstation.kctl(args).ok()
    }

    /// Runs a command with `-o json`. Returns `None` if it prints no JSON.
    fn try_json(&self, args: &[&str]) -> Option<Value> {
        let output = self.workstation.kctl(&[args, &["-o", "json"]].concat());
        serde_json::from_str(&output.stdout).ok()
    }

    /// Checks that a command still prints all that the release printed into `paused/FILE`.
    #[track_caller]
    fn assert_prints_as_recorded(&self, args: &[&str], file: &str) {
        let recorded = self.released.json(&format!("paused/{file}"));
        assert_no_field_lost(&recorded, &self.try_json(args).unwrap(), file);
    }

    /// Waits until kong-1 and kong-2 answer with these versions in `header`.
    #[track_caller]
    fn until_served(&self, header: &str, versions: [&str; 2]) {
        for (node, version) in self.nodes.iter().zip(versions) {
            until(&format!("{header}: {version} on {}", node.id), || {
                (proxy_header(node, "/r", header)? == version).then_some(())
            });
        }
    }

    /// The only entity of `plugin` in Kong.
    #[track_caller]
    fn entity(&self, plugin: &str) -> Value {
        let (_status, page) = get(&format!("{}/plugins", self.nodes[0].admin)).unwrap();
        let mut entities = page["data"].as_array().unwrap().iter();
        let entity = entities.find(|entity| entity["name"] == plugin);
        entity.expect(plugin).clone()
    }

    /// Checks that both nodes have what they had before the paused change.
    #[track_caller]
    fn assert_apply_is_undone(&self) {
        self.until_served("x-before", ["0.1.0"; 2]);
        assert_eq!(
            self.entity("alpha")["config"],
            json!({"header": "x-before", "size": 5, "token": "first-secret"})
        );
    }
}

impl Drop for PausedCluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            run_kong(node, &["stop", "-p", &node.prefix]);
        }
    }
}

/// Replaces the directory and the member that the files of the node in `dir` name.
fn relocate_node(dir: &Path, root: &Path, member: &MemberFile) {
    for file in [
        "kong.conf",
        "agent.toml",
        "agent/kong.json",
        "agent/kong_env",
        "agent/master.json",
        "agent/ledger",
    ] {
        let relocated = fs::read_to_string(dir.join(file))
            .unwrap()
            .replace(&format!("/tmp/kctl-{V0_6}"), root.to_str().unwrap())
            .replace(RECORDED_MEMBER, &member.grpc);
        fs::write(dir.join(file), relocated).unwrap();
    }

    // The edited ledger needs a new checksum.
    let file = dir.join("agent/ledger");
    let ledger = fs::read_to_string(&file).unwrap();
    let (_checksum, body) = ledger.split_once('\n').unwrap();
    fs::write(file, format!("{}\n{body}", Digest::of(body.as_bytes()))).unwrap();
}

fn start_kong(id: &str, dir: &Path, kong: &Path) -> DevNode {
    let addresses = free_addresses(2);
    let [proxy, admin] = [0, 1].map(|n: usize| addresses[n].as_str());
    let node = DevNode {
        id: id.into(),
        kong: kong.display().to_string(),
        conf: dir.join("kong.conf").display().to_string(),
        prefix: dir.join("prefix").display().to_string(),
        proxy: format!("http://{proxy}"),
        admin: format!("http://{admin}"),
        ..DevNode::default()
    };
    restart_with_settings(&node, &[("proxy_listen", proxy), ("admin_listen", admin)]);
    node
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[test]
fn a_paused_change_stays_paused_and_keeps_its_history_and_audit() {
    let cluster = PausedCluster::start();
    cluster.until_served("x-before", ["0.2.0", "0.1.0"]);

    cluster.assert_prints_as_recorded(&["history"], "changes.json");
    for number in ["1", "2", "3", "4"] {
        cluster.assert_prints_as_recorded(&["history", number], &format!("change-{number}.json"));
    }

    // The figures of traffic are left out, because a restart loses them.
    let recorded = cluster.released.json("paused/operation.json");
    let current = cluster
        .try_json(&["operation", "status", PAUSED_APPLY])
        .unwrap();
    for field in ["id", "phase", "steps", "notes", "policy", "rehearsal"] {
        assert_no_field_lost(&recorded[field], &current[field], field);
    }
    assert_eq!(current["waiting_on"][0]["reason"], "CANARY_PAUSED");

    let archive = fs::read_to_string(cluster.released.path("paused/audit.jsonl")).unwrap();
    let recorded = parse_lines(&archive);
    let mut current = parse_lines(&cluster.kctl(&["audit", "-o", "jsonl"]));
    // This start has added records.
    current.truncate(recorded.len());
    assert_no_field_lost(&Value::Array(recorded), &current, "audit");
    cluster.kctl(&["audit", "verify"]);
}

#[test]
fn a_paused_change_can_be_promoted_and_then_undone() {
    let cluster = PausedCluster::start();

    cluster.kctl(&["operation", "promote", PAUSED_APPLY, "--detach"]);
    let change = until("the change to end", || {
        let change = cluster.try_json(&["history", PAUSED_APPLY])?;
        (change["outcome"] != "running").then_some(change)
    });
    assert_eq!(change["outcome"], "succeeded", "{change:#}");
    cluster.until_served("x-after", ["0.2.0"; 2]);
    // The release had sealed these values for the second step.
    assert_eq!(
        cluster.entity("alpha")["config"],
        json!({"header": "x-after", "size": 2, "token": "second-secret"})
    );

    cluster.kctl(&["undo", PAUSED_APPLY, "--yes"]);
    cluster.assert_apply_is_undone();
}

#[test]
fn a_paused_change_can_be_undone_and_so_can_the_changes_on_both_sides_of_the_snapshot() {
    let cluster = PausedCluster::start();

    cluster.kctl(&["undo", PAUSED_APPLY, "--yes"]);
    cluster.assert_apply_is_undone();

    cluster.kctl(&["undo", SET_AFTER_THE_SNAPSHOT, "--yes"]);
    assert_eq!(cluster.entity("alpha")["config"]["size"], 1);

    cluster.kctl(&["undo", REMOVAL_BEFORE_THE_SNAPSHOT, "--yes"]);
    cluster.until_served("x-saved", ["0.1.0"; 2]);
    let restored = cluster.entity("gamma");
    assert_eq!(restored["config"]["token"], "saved-secret");
    let removal = cluster
        .released
        .json(&format!("paused/change-{REMOVAL_BEFORE_THE_SNAPSHOT}.json"));
    assert_eq!(restored["id"], removal["steps"][0]["configs"][0]["id"]);
}
