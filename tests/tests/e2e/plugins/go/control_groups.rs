//! A server outlives the login or the unit that started it. Like systemd, these tests end all processes of its control group.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::go::{self, Mode, NAME, RIGHT, answers, guard_route, processes, until_guarded};
use kctl_tests::lone::LoneKong;
use kctl_tests::process::kill;
use kctl_tests::shapes::{stop_kong, text};
use kctl_tests::{plugins, skip, until};
use procfs::process::Process;
use serde_json::Value;

use super::{KEEPER, NEWEST, files, guarded, only_server};

/// A new control group in each hierarchy that systemd would use, of version 1 and 2.
struct Unit(Vec<PathBuf>);

impl Unit {
    fn create() -> Option<Self> {
        let name = format!("kctl-test-{}", uuid::Uuid::now_v7());
        let mounts = Process::myself().unwrap().mountinfo().unwrap().into_iter();
        let tracking = mounts.filter(|mount| {
            mount.fs_type == "cgroup2"
                || mount.super_options.get("name") == Some(&Some("systemd".into()))
        });
        let groups = tracking.map(|mount| mount.mount_point.join(&name));
        let unit = Self(
            groups
                .filter(|group| fs::create_dir(group).is_ok())
                .collect(),
        );
        if unit.0.is_empty() {
            skip("this user cannot create control groups");
            return None;
        }
        Some(unit)
    }

    fn lists(&self) -> impl Iterator<Item = PathBuf> {
        self.0.iter().map(|group| group.join("cgroup.procs"))
    }

    fn add(&self, pid: &Value) {
        self.lists()
            .for_each(|list| fs::write(list, pid.to_string()).unwrap());
    }

    fn pids(&self) -> Vec<String> {
        let text: String = self
            .lists()
            .map(|list| fs::read_to_string(list).unwrap())
            .collect();
        text.lines().map(str::to_owned).collect()
    }

    /// Runs a command in the unit, behind the words of `wrapper`.
    fn run(&self, wrapper: &str, command: &Command) -> KctlOutput {
        let enter: String = self
            .lists()
            .map(|list| format!("echo $$ > {}; ", list.display()))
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

    fn start_kong(&self, node: &Value) {
        let start = [
            "start",
            "-c",
            text(node, "conf"),
            "-p",
            text(node, "prefix"),
        ];
        self.run("", Command::new(text(node, "kong")).args(start))
            .ok();
    }

    fn stop(&self) {
        until("an empty unit", || {
            let pids = self.pids();
            let _some_have_ended = Command::new("kill").arg("-KILL").args(&pids).output();
            pids.is_empty().then_some(())
        });
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.stop();
        for group in &self.0 {
            until("the group to go", || fs::remove_dir(group).ok());
        }
    }
}

/// A Kong in a unit, and a login beside it.
struct Machine {
    kong: LoneKong,
    service: Unit,
    login: Unit,
}

impl Machine {
    fn start() -> Option<Self> {
        let service = go::can_build().then(Unit::create)??;
        let kong = LoneKong::start();
        stop_kong(&kong.node);
        service.start_kong(&kong.node);
        Some(Self {
            kong,
            service,
            login: Unit::create()?,
        })
    }

    /// Installs the plugin from the login, and guards the route with it.
    fn guard(&self, wrapper: &str) {
        self.install(wrapper, &go::build(self.kong.temp(), "1.0.0", Mode::Good));
        guard_route(&self.kong.node, NAME);
        until_guarded(std::slice::from_ref(&self.kong.node));
    }

    fn install(&self, wrapper: &str, source: &Path) {
        let done = self.login.run(
            wrapper,
            &self
                .kong
                .command(&["plugin", "install", source.to_str().unwrap()]),
        );
        assert!(!done.err.contains("control group"), "{done:?}");
        done.ok();
    }

    #[track_caller]
    fn assert_outlives_login(&self) {
        self.login.stop();
        assert_eq!(answers(&self.kong.node), RIGHT);
        assert!(!processes(self.kong.directory(), KEEPER).is_empty());
    }
}

#[test]
fn the_server_outlives_the_login_of_a_local_command() {
    let Some(machine) = Machine::start() else {
        return;
    };
    machine.guard("");
    machine.assert_outlives_login();

    // While Kong is down, a command such as `kong migrations` runs the query in the login.
    stop_kong(&machine.kong.node);
    machine.service.stop();
    let keeper = files(&machine.kong.directory())
        .into_iter()
        .find(|file| file.ends_with(KEEPER))
        .unwrap();
    machine
        .login
        .run("", Command::new(keeper).arg("query"))
        .ok();
    machine.service.start_kong(&machine.kong.node);
    machine.assert_outlives_login();
}

#[test]
fn a_caller_that_may_not_move_the_server_lets_kong_start_it_or_warns() {
    let Some(machine) = Machine::start() else {
        return;
    };
    // The caller has a view of its own, in which it cannot write the lists of Kong's unit.
    let script = machine.kong.temp().join("restricted");
    let mounts: String = machine
        .service
        .lists()
        .map(|list| format!("mount -o bind,ro {0} {0}\n", list.display()))
        .collect();
    fs::write(&script, format!("{mounts}exec \"$@\"\n")).unwrap();
    let restricted = format!("unshare --mount sh -e {}", script.display());
    machine.guard(&restricted);
    machine.assert_outlives_login();

    machine
        .login
        .add(&processes(machine.kong.directory(), NAME)[0].into());
    let status = machine
        .login
        .run(&restricted, &machine.kong.command(&["status"]));
    assert!(status.out.contains("PLUGIN_SERVER_MAY_END"), "{status:?}");

    machine.install(
        &restricted,
        &plugins::good(machine.kong.temp(), "hello", "1.0.0"),
    );
    machine.assert_outlives_login();
}

#[test]
fn the_server_outlives_the_unit_of_the_agent() {
    let Some((service, agent)) = Unit::create().zip(Unit::create()) else {
        return;
    };
    let Some((cluster, nodes)) = guarded(1, NEWEST) else {
        return;
    };
    let node = &nodes[0];
    stop_kong(node);
    service.start_kong(node);
    agent.add(&node["agent_pid"]);
    cluster
        .install(&plugins::good(cluster.temp(), "hello", "1.0.0"))
        .ok();

    // The agent also starts the successor of a killed keeper.
    let (_, keeper) = only_server(node);
    kill(&keeper.into());
    let running = until("another keeper in Kong's unit", || {
        let (server, keeper) = only_server(node);
        let pid = keeper.to_string();
        (service.pids().contains(&pid) && !agent.pids().contains(&pid)).then_some((server, keeper))
    });
    agent.stop();
    assert_eq!(only_server(node), running);
    assert_eq!(answers(node), RIGHT);
}
