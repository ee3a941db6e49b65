//! Today's commands work on what a released kctl left behind: directories of `--local`, with
//! plugins in Lua and in Go, saved plans, saved behaviour, and exports.

mod changes;
mod v0_6;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kctl_kong::servers::ReleaseServer;
use kctl_kong_adapter::adapter_state::AdapterState;
use kctl_node_agent::boot_gate::fallback::Fallback;
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::digest::Digest;
use kctl_protocol::export::{ExportManifest, MANIFEST};
use kctl_protocol::proto::v1::{ChangeStepView, ChangeView};
use kctl_stand_in::dev::ports;
use kctl_tests::cluster::{KctlOutput, kctl_binary, proxy_header};
use kctl_tests::daemon::Workstation;
use kctl_tests::go::{probe_statuses, processes};
use kctl_tests::kong_nodes::{restart_with_settings, run_kong};
use kctl_tests::local_kong::path_with_kong;
use kctl_tests::output::assert_contains;
use kctl_tests::{DevNode, plugins, skip, until};
use serde_json::Value;

use super::{ReleaseArchive, assert_no_field_lost};

/// The commits whose archives have these parts. tests/released/README.md tells their history.
const V0_3: &str = "32f999f";
const V0_4: &str = "4438af0";
pub(super) const V0_5: &str = "ca7d861";
pub(super) const V0_6: &str = "e9a690f";

/// A recorded Kong with its directory of `--local`, as after a reboot.
struct Machine {
    released: ReleaseArchive,
    dir: PathBuf,
    node: DevNode,
}

impl Machine {
    /// Starts a Kong on the folder `part` of the archive.
    fn start(commit: &str, part: &str) -> Self {
        let released = ReleaseArchive::unpack(commit);
        let dir = released.path(part);
        // The files name the directory in which they were recorded.
        let read_relocated = |file| {
            let recorded = fs::read_to_string(dir.join(file)).unwrap();
            recorded.replace(
                &format!("/tmp/kctl-{commit}"),
                released.0.path().to_str().unwrap(),
            )
        };
        for file in [
            "kong.conf",
            "kctl/local.toml",
            "kctl/state/agent/kong.json",
            "kctl/state/agent/kong_env",
        ] {
            fs::write(dir.join(file), read_relocated(file)).unwrap();
        }
        // Since 0.4.0.
        let file = "kctl/state/agent/master.json";
        if dir.join(file).exists() {
            fs::write(dir.join(file), read_relocated(file)).unwrap();
        }

        // The edited ledger needs a new checksum.
        let file = "kctl/state/agent/ledger";
        let ledger = read_relocated(file);
        let (_checksum, body) = ledger.split_once('\n').unwrap();
        fs::write(
            dir.join(file),
            format!("{}\n{body}", Digest::of(body.as_bytes())),
        )
        .unwrap();

        // The archive has no copy of kctl.
        for home in ReleaseServer::homes(&dir.join("kctl/lua")) {
            std::os::unix::fs::symlink(kctl_binary(), home.join("kctl-keeper")).unwrap();
        }

        let ports = ports::reserve(2).unwrap();
        let [proxy, admin] = [0, 1].map(|n: usize| format!("127.0.0.1:{}", ports[n]));
        let node = DevNode {
            kong: kctl_binary().with_file_name("kong").display().to_string(),
            conf: dir.join("kong.conf").display().to_string(),
            prefix: dir.join("prefix").display().to_string(),
            proxy: format!("http://{proxy}"),
            admin: format!("http://{admin}"),
            ..DevNode::default()
        };
        restart_with_settings(&node, &[("proxy_listen", &proxy), ("admin_listen", &admin)]);
        Self {
            released,
            dir,
            node,
        }
    }

    /// Runs a command that must succeed, and returns what it printed.
    #[track_caller]
    fn kctl(&self, args: &[&str]) -> String {
        self.try_kctl(args).ok()
    }

    fn try_kctl(&self, args: &[&str]) -> KctlOutput {
        let mut command = Command::new(kctl_binary());
        command
            .args(args)
            .arg("--local")
            .env("KCTL_LOCAL_DIR", self.dir.join("kctl"));
        command
            .env("PATH", path_with_kong(&self.node.kong))
            .env("KCTL_TEST_ETC", self.dir.join("etc"));
        command.output().unwrap().into()
    }

    /// Runs a command with `-o json`, and parses its output.
    #[track_caller]
    fn json(&self, command: &str) -> Value {
        let args: Vec<_> = command.split(' ').chain(["-o", "json"]).collect();
        serde_json::from_str(&self.kctl(&args)).unwrap()
    }

    /// Checks that `command` still prints all that the release printed into `local/FILE`.
    #[track_caller]
    fn assert_prints_as_recorded(&self, command: &str, file: &str) {
        let recorded = self.released.json(&format!("local/{file}"));
        assert_no_field_lost(&recorded, &self.json(command), file);
    }

    /// The number of the change that has a step for which `is_wanted` holds.
    #[track_caller]
    fn find_change(&self, is_wanted: impl Fn(&ChangeStepView) -> bool) -> String {
        let changes: Vec<ChangeView> = serde_json::from_value(self.json("history")).unwrap();
        let change = changes
            .iter()
            .find(|change| change.steps.iter().any(&is_wanted));
        change
            .expect("the history has lost a change")
            .id
            .to_string()
    }

    /// The numbers of the changes with the plugin's recorded installs and removals, oldest first.
    fn find_recorded_changes(&self, plugin: &str) -> Vec<String> {
        let recorded = self.released.json(&format!("local/history-{plugin}.json"));
        let mut numbers = Vec::new();
        for entry in recorded.as_array().unwrap() {
            numbers.push(self.find_change(|step| {
                let mut releases = step.releases.iter();
                releases.any(|release| entry["operation"] == release.operation)
            }));
        }
        numbers
    }

    #[track_caller]
    fn until_served(&self, name: &str, version: &str) {
        until(name, || {
            (proxy_header(&self.node, "/r", name)? == version).then_some(())
        });
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        run_kong(&self.node, &["stop", "-p", &self.node.prefix]);
    }
}

/// Takes about 20 seconds, so each release has its own test.
fn check_history_and_undo_each_change(commit: &str) {
    let machine = Machine::start(commit, "local");
    machine.until_served("x-second", "0.2.0");
    let upgrade = machine.find_recorded_changes("alpha").pop().unwrap();
    let removal = machine.find_recorded_changes("gamma").pop().unwrap();
    let recorded = machine.released.json("local/history-configs.json");
    let newest = recorded["revisions"].as_array().unwrap().last().unwrap();
    let edit = machine.find_change(|step| newest["number"] == step.revision);

    // Undo the recorded removal, change of configuration and upgrade.
    machine.kctl(&["undo", &removal]);
    machine.until_served("x-saved", "0.1.0");
    machine.kctl(&["undo", &edit]);
    machine.until_served("x-first", "0.2.0");
    machine.kctl(&["undo", &upgrade]);
    machine.until_served("x-first", "0.1.0");
}

#[test]
fn a_local_directory_of_0_3_keeps_its_history_and_each_change_can_be_undone() {
    check_history_and_undo_each_change(V0_3);
}

#[test]
fn a_local_directory_of_0_4_keeps_its_history_and_each_change_can_be_undone() {
    check_history_and_undo_each_change(V0_4);
}

#[test]
fn a_local_directory_of_0_5_keeps_its_history_and_each_change_can_be_undone() {
    check_history_and_undo_each_change(V0_5);
}

#[test]
fn the_reports_of_rehearsals_keep_their_differences() {
    let reports = [
        (
            "rehearsal-passed.json",
            "the client now gets the header x-added",
        ),
        (
            "rehearsal-failed.json",
            "uncaught error in alpha/handler.lua:4",
        ),
    ];
    for commit in [V0_4, V0_5] {
        let machine = Machine::start(commit, "local");
        for (file, difference) in reports {
            let recorded = machine.released.json(&format!("local/{file}"));
            assert_contains(&recorded["rehearsal"].to_string(), difference);
            let id = recorded["id"].as_str().unwrap();
            machine.assert_prints_as_recorded(&format!("operation status {id}"), file);
        }
    }
}

#[test]
fn a_pruned_release_stays_in_the_history_and_out_of_the_catalogue() {
    let machine = Machine::start(V0_4, "local");
    let install = &machine.find_recorded_changes("delta")[0];
    assert_contains(
        &machine.kctl(&["history", install]),
        "release 0.1.0 was pruned",
    );
    // This lists every release of the catalogue.
    machine.assert_prints_as_recorded("plugin prune --keep 0 --dry-run", "releases.json");
}

#[test]
fn saved_plans_apply_without_their_sources() {
    for (commit, file, header, version) in [
        (V0_4, "plan-configs.json", "x-planned", "0.2.0"),
        (V0_4, "plan-release.json", "x-epsilon", "0.1.0"),
        (V0_5, "plan-configs.json", "x-planned", "0.2.0"),
        (V0_5, "plan-release.json", "x-zeta", "0.1.0"),
        (V0_6, "plan-configs.json", "x-planned", "0.2.0"),
        (V0_6, "plan-release.json", "x-zeta", "0.1.0"),
    ] {
        let machine = Machine::start(commit, "local");
        let plan = machine.dir.join(file);
        machine.kctl(&["apply", "--plan", plan.to_str().unwrap(), "--yes"]);
        machine.until_served(header, version);
    }
}

#[test]
fn saved_behaviour_passes_the_same_code_and_fails_changed_code() {
    check_saved_behaviour(V0_5);
    check_saved_behaviour(V0_6);
}

fn check_saved_behaviour(commit: &str) {
    let released = ReleaseArchive::unpack(commit);
    let guard = released.path("local/guard");
    let file = released.path("local/behaviour.yaml");
    // The file has the other field, but leaves out this secret.
    let args = [
        "plugin",
        "try",
        guard.to_str().unwrap(),
        "key=open-sesame",
        "--against",
        file.to_str().unwrap(),
    ];
    let workstation = Workstation::default();

    let text = workstation.kctl(&args).ok();
    assert_contains(&text, "Compared 42 requests");
    assert_contains(&text, "no differences");

    let handler = guard.join("kong/plugins/guard/handler.lua");
    let code = fs::read_to_string(&handler).unwrap();
    fs::write(&handler, code.replace("401", "403")).unwrap();
    workstation.kctl(&args).fails_with("401 → 403");
}

#[test]
fn a_release_in_go_runs_gets_a_new_server_and_returns_from_its_artifact() {
    // The recorded plugin answers every request with this status.
    const TEAPOT: [u16; 2] = [418; 2];
    if !cfg!(all(target_arch = "x86_64", target_env = "gnu")) {
        return skip("the recorded executable needs amd64 and glibc");
    }

    let machine = Machine::start(V0_3, "go");
    let servers = || processes(&machine.dir, "teapot");
    let first_server = servers()[0];
    assert_eq!(probe_statuses(&machine.node), TEAPOT);
    assert_contains(
        &fs::read_to_string(format!("/proc/{first_server}/environ")).unwrap(),
        "REALM=shop",
    );

    // Reading keeps the server, and a reload replaces it.
    machine.kctl(&["status"]);
    assert_eq!(servers(), [first_server]);
    machine.kctl(&[
        "plugin",
        "install",
        plugins::working(&machine.dir, "hello", "1.0.0")
            .to_str()
            .unwrap(),
    ]);
    assert!(!servers().contains(&first_server));
    assert_eq!(probe_statuses(&machine.node), TEAPOT);

    machine.kctl(&["plugin", "remove", "teapot", "--yes"]);
    assert!(servers().is_empty());
    machine.kctl(&["undo", "--plugin", "teapot", "--yes"]);
    until("the restored plugin", || {
        (probe_statuses(&machine.node) == TEAPOT).then_some(())
    });
}

#[test]
fn the_state_of_local_agents_loses_no_field() {
    for (commit, part) in [
        (V0_3, "local"),
        (V0_3, "go"),
        (V0_4, "local"),
        (V0_5, "local"),
        (V0_6, "local"),
    ] {
        let released = ReleaseArchive::unpack(commit);
        let dir = released.path(&format!("{part}/kctl/state/agent"));
        let ledger = fs::read_to_string(dir.join("ledger")).unwrap();
        let (_checksum, body) = ledger.split_once('\n').unwrap();
        assert_no_field_lost(
            &serde_json::from_str(body).unwrap(),
            &Ledger::peek(&dir).unwrap(),
            part,
        );

        let adapter_state = released.json(&format!("{part}/kctl/state/agent/kong.json"));
        assert_no_field_lost(
            &adapter_state,
            &serde_json::from_value::<AdapterState>(adapter_state.clone()).unwrap(),
            part,
        );
    }
}

#[test]
fn an_export_opens_as_a_fallback_and_a_new_export_replaces_it() {
    for (commit, part, plugin) in [
        (V0_3, "export", "alpha"),
        (V0_3, "export-go", "teapot"),
        (V0_4, "export", "alpha"),
        (V0_5, "export", "alpha"),
        (V0_6, "export", "alpha"),
    ] {
        let released = ReleaseArchive::unpack(commit);
        let hello = plugins::working(released.0.path(), "hello", "1.0.0");
        let dir = released.path(part);
        let manifest = released.json(&format!("{part}/{MANIFEST}"));
        assert_no_field_lost(
            &manifest,
            &serde_json::from_value::<ExportManifest>(manifest.clone()).unwrap(),
            part,
        );
        assert!(
            Fallback::read(&dir)
                .unwrap()
                .releases
                .keys()
                .any(|name| name.as_str() == plugin)
        );

        Workstation::default()
            .kctl(&[
                "plugin",
                "export",
                hello.to_str().unwrap(),
                "--to",
                dir.to_str().unwrap(),
            ])
            .ok();
        assert!(dir.join("kong/plugins/hello").exists());
        assert!(!dir.join("kong/plugins").join(plugin).exists());
    }
}
