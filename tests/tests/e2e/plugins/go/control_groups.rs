//! The server of a plugin in Go outlives the login session or the systemd unit that started it.
//!
//! systemd ends a session or a unit by killing all processes of its control group, so the server
//! must move to Kong's group. These tests create control groups and kill them in the same way.
//!
//! A *keeper* process restarts the server. The test plugin *guards* a route by checking a key, so
//! `probe_statuses` equals `EXPECTED_STATUSES` only while its server runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::go::{
    self, EXPECTED_STATUSES, Mode, NAME, guard_route, probe_statuses, processes, wait_until_guarded,
};
use kctl_tests::kong_nodes::stop_kong;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::process::kill;
use kctl_tests::{DevNode, plugins, skip, until};
use procfs::process::Process;
use serde_json::Value;

use super::{KEEPER, NEWEST_KONG, files, start_guarded_cluster, wait_for_single_server};

/// Makes [`Unit::run`] run its command directly.
const NO_WRAPPER: &str = "";

/// A simulated systemd unit: a new control group in each hierarchy (v1 and v2) that systemd uses.
struct Unit {
    groups: Vec<PathBuf>,
}

impl Unit {
    /// Returns `None`, and marks the test as skipped, if no control group can be created.
    fn create() -> Option<Self> {
        let name = format!("kctl-test-{}", uuid::Uuid::now_v7());
        let mut groups = Vec::new();
        for mount in Process::myself().unwrap().mountinfo().unwrap() {
            let is_v2 = mount.fs_type == "cgroup2";
            let is_systemd_v1 = mount.super_options.get("name") == Some(&Some("systemd".into()));
            if !is_v2 && !is_systemd_v1 {
                continue;
            }
            let group = mount.mount_point.join(&name);
            if fs::create_dir(&group).is_ok() {
                groups.push(group);
            }
        }
        if groups.is_empty() {
            skip("this user cannot create control groups");
            return None;
        }
        Some(Self { groups })
    }

    /// The files that list the unit's processes. Writing a pid there moves the process in.
    fn procs_files(&self) -> impl Iterator<Item = PathBuf> {
        self.groups.iter().map(|group| group.join("cgroup.procs"))
    }

    fn add(&self, pid: &Value) {
        for procs_file in self.procs_files() {
            fs::write(procs_file, pid.to_string()).unwrap();
        }
    }

    fn pids(&self) -> Vec<String> {
        let text: String = self
            .procs_files()
            .map(|procs_file| fs::read_to_string(procs_file).unwrap())
            .collect();
        text.lines().map(str::to_owned).collect()
    }

    /// Runs a command in the unit. `wrapper` is a command to run it under, such as `unshare`, or
    /// [`NO_WRAPPER`].
    fn run(&self, wrapper: &str, command: &Command) -> KctlOutput {
        // A shell moves itself into the unit, and then replaces itself with the command.
        let enter: String = self
            .procs_files()
            .map(|procs_file| format!("echo $$ > {}; ", procs_file.display()))
            .collect();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{enter} exec {wrapper} \"$@\""), "sh"]);
        shell.arg(command.get_program()).args(command.get_args());
        shell.envs(
            command
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        shell.output().unwrap().into()
    }

    fn start_kong(&self, node: &DevNode) {
        let start = ["start", "-c", &node.conf, "-p", &node.prefix];
        self.run(NO_WRAPPER, Command::new(&node.kong).args(start))
            .ok();
    }

    /// Kills all processes of the unit, as systemd would.
    fn stop(&self) {
        until("an empty unit", || {
            let pids = self.pids();
            let _ = Command::new("kill").arg("-KILL").args(&pids).output();
            pids.is_empty().then_some(())
        });
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.stop();
        for group in &self.groups {
            until("the group to go", || fs::remove_dir(group).ok());
        }
    }
}

/// A Kong in a unit, and a second unit for the login session in which a user runs kctl.
struct Machine {
    kong: LocalKong,
    kong_unit: Unit,
    login: Unit,
}

impl Machine {
    fn start() -> Option<Self> {
        if !go::can_build() {
            return None;
        }
        let kong_unit = Unit::create()?;
        let kong = LocalKong::start();
        stop_kong(&kong.node);
        kong_unit.start_kong(&kong.node);
        Some(Self {
            kong,
            kong_unit,
            login: Unit::create()?,
        })
    }

    /// Installs the plugin from the login, and guards the route with it.
    fn install_and_guard(&self, wrapper: &str) {
        self.install(wrapper, &go::build(self.kong.temp(), "1.0.0", Mode::Good));
        guard_route(&self.kong.node, NAME);
        wait_until_guarded(std::slice::from_ref(&self.kong.node));
    }

    fn install(&self, wrapper: &str, source: &Path) {
        let output = self.login.run(
            wrapper,
            &self
                .kong
                .command(&["plugin", "install", source.to_str().unwrap()]),
        );
        assert!(!output.stderr.contains("control group"), "{output:?}");
        output.ok();
    }

    #[track_caller]
    fn log_out_and_assert_server_runs(&self) {
        self.login.stop();
        assert_eq!(probe_statuses(&self.kong.node), EXPECTED_STATUSES);
        assert!(!processes(self.kong.directory(), KEEPER).is_empty());
    }
}

#[test]
fn the_server_outlives_the_login_of_a_local_command() {
    let Some(machine) = Machine::start() else {
        return;
    };
    machine.install_and_guard(NO_WRAPPER);
    machine.log_out_and_assert_server_runs();

    // While Kong is down, a command such as `kong migrations` asks the keeper for the plugin's
    // schema. That happens in the login, and must not tie the server to it.
    stop_kong(&machine.kong.node);
    machine.kong_unit.stop();
    let keeper = files(&machine.kong.directory())
        .into_iter()
        .find(|file| file.ends_with(KEEPER))
        .unwrap();
    machine
        .login
        .run(NO_WRAPPER, Command::new(keeper).arg("query"))
        .ok();
    machine.kong_unit.start_kong(&machine.kong.node);
    machine.log_out_and_assert_server_runs();
}

#[test]
fn a_caller_that_may_not_move_the_server_lets_kong_start_it_or_warns() {
    let Some(machine) = Machine::start() else {
        return;
    };

    // The caller gets a mount namespace in which it cannot move processes into Kong's unit.
    let script = machine.kong.temp().join("restricted");
    let mounts: String = machine
        .kong_unit
        .procs_files()
        .map(|procs_file| format!("mount -o bind,ro {0} {0}\n", procs_file.display()))
        .collect();
    fs::write(&script, format!("{mounts}exec \"$@\"\n")).unwrap();
    let restricted = format!("unshare --mount sh -e {}", script.display());
    machine.install_and_guard(&restricted);
    machine.log_out_and_assert_server_runs();

    // Move the server into the login's group. `status` then warns that it may end.
    machine
        .login
        .add(&processes(machine.kong.directory(), NAME)[0].into());
    let status = machine
        .login
        .run(&restricted, &machine.kong.command(&["status"]));
    assert!(
        status.stdout.contains("PLUGIN_SERVER_MAY_END"),
        "{status:?}"
    );

    // The next reload starts a new server in the right group.
    machine.install(
        &restricted,
        &plugins::working(machine.kong.temp(), "hello", "1.0.0"),
    );
    machine.log_out_and_assert_server_runs();
}

#[test]
fn the_server_outlives_the_unit_of_the_agent() {
    let Some((kong_unit, agent_unit)) = Unit::create().zip(Unit::create()) else {
        return;
    };
    let Some((cluster, nodes)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &nodes[0];
    stop_kong(node);
    kong_unit.start_kong(node);
    agent_unit.add(&node.agent_pid);
    cluster
        .install(&plugins::working(cluster.temp(), "hello", "1.0.0"))
        .ok();

    // The agent also starts the successor of a killed keeper.
    let keeper = wait_for_single_server(node).keeper;
    kill(&keeper.into());
    let pids_before = until("another keeper in Kong's unit", || {
        let pids = wait_for_single_server(node);
        let keeper = pids.keeper.to_string();
        (kong_unit.pids().contains(&keeper) && !agent_unit.pids().contains(&keeper)).then_some(pids)
    });
    agent_unit.stop();
    assert_eq!(wait_for_single_server(node), pids_before);
    assert_eq!(probe_statuses(node), EXPECTED_STATUSES);
}
