//! `--local`: one Kong, without a cluster.
//!
//! Each command runs an embedded member and agent, which keep their state in a directory. Nothing
//! runs between two commands, so the next one must finish what an interrupted one began.

use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, proxy_header};
use kctl_tests::kong_nodes::{
    restart_with_settings, run_kong, str_field, use_on_route, wait_until_served,
};
use kctl_tests::local_kong::{LocalKong, listening_ports, path_with_kong};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{signal, stop};
use kctl_tests::{DevNode, exit_code, plugins, until};
use procfs::process::{FDTarget, Process};

const RESPONDS_200: &str = "function Handler:access() return kong.response.exit(200) end";
const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";
const RESPONDS_500: &str = "function Handler:access() return kong.response.exit(500) end";

/// A Kong whose route `/r` uses `moody` 1.0.0 with this code.
fn start_with_plugin(code: &str) -> LocalKong {
    let local_kong = LocalKong::start();
    local_kong
        .install(&plugins::with_code(
            local_kong.temp(),
            "moody",
            "1.0.0",
            code,
        ))
        .ok();
    use_on_route(&local_kong.cluster, "moody");
    wait_for_version(&local_kong, Some("1.0.0"));
    local_kong
}

fn wait_for_version(local_kong: &LocalKong, version: Option<&str>) {
    wait_until_served(std::slice::from_ref(&local_kong.node), version);
}

fn start_traffic(local_kong: &LocalKong) -> Clients {
    let clients = Clients::start(std::slice::from_ref(&local_kong.node));
    until("some traffic", || {
        (clients.fewest_requests() > 80).then_some(())
    });
    clients
}

/// Starts a command, and returns once the embedded agent has logged `log_text` once more.
fn spawn_until_logged(local_kong: &LocalKong, args: &[&str], log_text: &str, out: Stdio) -> Child {
    let count = || {
        fs::read_to_string(local_kong.directory().join("state/log"))
            .unwrap_or_default()
            .matches(log_text)
            .count()
    };
    let before = count();
    let child = local_kong
        .command(args)
        .stdout(out)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    until(log_text, || (count() > before).then_some(()));
    child
}

/// Kills a command once it has logged `log_text`. Also checks that it listens on no port.
fn kill_when_logged(local_kong: &LocalKong, args: &[&str], log_text: &str) {
    // The stand-in can finish a change between two polls of the log. So give the command a full
    // standard output, on which it blocks before it can end.
    let (mut full_socket, _unread) = UnixStream::pair().unwrap();
    full_socket.set_nonblocking(true).unwrap();
    while full_socket.write(&[0; 4096]).is_ok() {}
    full_socket.set_nonblocking(false).unwrap();

    let mut child = spawn_until_logged(
        local_kong,
        args,
        log_text,
        OwnedFd::from(full_socket).into(),
    );
    let ports = listening_ports(child.id());
    child.kill().unwrap();

    let output = child.wait_with_output().unwrap();
    assert_eq!(
        output.status.code(),
        None,
        "{args:?} ended before the kill: {output:?}"
    );
    assert_eq!(ports, Vec::<u16>::new());
}

fn count_changes(local_kong: &LocalKong) -> usize {
    local_kong.json(&["history"]).as_array().unwrap().len()
}

#[test]
fn install_rollback_removal_and_undo_each_take_one_command() {
    let local_kong = LocalKong::start();
    let conf = fs::read_to_string(&local_kong.node.conf).unwrap();
    let output = local_kong.install(&plugins::with_code(
        local_kong.temp(),
        "moody",
        "1.0.0",
        RESPONDS_200,
    ));
    assert!(
        output
            .stderr
            .contains("Other nodes that share it need the same plugins"),
        "{output:?}"
    );
    assert_contains(&output.ok(), "✔ Installed moody 1.0.0 on 1 node");
    use_on_route(&local_kong.cluster, "moody");
    wait_for_version(&local_kong, Some("1.0.0"));

    // Harmful upgrades are rolled back.
    let clients = start_traffic(&local_kong);
    for (version, code, error_code) in [
        ("2.0.0", THROWS, "PLUGIN_THROWS"),
        ("3.0.0", RESPONDS_500, "ERRORS_ROSE"),
    ] {
        let output = local_kong.install(&plugins::with_live_code(
            local_kong.temp(),
            "moody",
            version,
            code,
        ));
        assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
        assert!(
            output.stderr.contains("kctl history --local "),
            "{output:?}"
        );
        output.fails_with(error_code);
        assert_eq!(local_kong.loaded_version("moody").as_deref(), Some("1.0.0"));
    }
    drop(clients);

    // A removal restores kong.conf, and its undo brings the plugin back on its route.
    let stdout = local_kong
        .kctl(&["plugin", "remove", "moody", "--yes"])
        .ok();
    assert!(stdout.contains("undo: kctl undo --local 4\n"), "{stdout}");
    assert_eq!(fs::read_to_string(&local_kong.node.conf).unwrap(), conf);
    assert_eq!(local_kong.json(&["plugin", "list"]), serde_json::json!([]));

    local_kong.kctl(&["undo", "4"]).ok();
    wait_for_version(&local_kong, Some("1.0.0"));
    let status = local_kong.kctl(&["status"]).ok();
    assert!(status.contains("1/1 node\n  moody 1.0.0"), "{status}");
    assert!(!status.contains("MEMBER"), "{status}");
}

#[test]
fn a_harmful_configuration_is_undone_each_time_and_refused_without_an_access_log() {
    let code = "function Handler:access(conf) assert(conf.header ~= 'bad') \
        return kong.response.exit(200) end";
    let local_kong = start_with_plugin(code);
    local_kong
        .kctl(&[
            "config",
            "adopt",
            str_field(
                &local_kong
                    .cluster
                    .entities(&local_kong.node, "moody")
                    .unwrap()[0],
                "id",
            ),
            "--yes",
        ])
        .ok();

    // Twice with an access log, and then without one.
    for log in ["logs/access.log", "logs/access.log", "off"] {
        if log == "off" {
            restart_with_settings(&local_kong.node, &[("proxy_access_log", log)]);
        }
        let _clients = start_traffic(&local_kong);
        let output = local_kong.kctl(&[
            "config",
            "set",
            "moody",
            "header=bad",
            "--accept=rehearsal",
            "--route",
            "r",
            "--yes",
        ]);

        // Without an access log there is no history, so kctl first measures a baseline.
        assert_eq!(
            output.stderr.contains("measuring the traffic"),
            log == "off",
            "{output:?}"
        );
        output.fails_with(match log {
            "off" => "STATUSES_UNSEEN",
            _ => "↺ Rolled back",
        });
        wait_for_version(&local_kong, Some("1.0.0"));
    }
}

#[test]
fn the_next_command_finishes_a_killed_one_and_a_repeat_does_nothing_twice() {
    let local_kong = LocalKong::start();
    let source = plugins::with_code(local_kong.temp(), "moody", "1.0.0", RESPONDS_200);

    // Kill an install during its preflight. Even a command that only reads finishes it.
    kill_when_logged(
        &local_kong,
        &["plugin", "install", source.to_str().unwrap()],
        "trying a scratch Kong",
    );
    assert_eq!(local_kong.json(&["plugin", "list"])[0]["stage"], "Enabled");
    use_on_route(&local_kong.cluster, "moody");
    wait_for_version(&local_kong, Some("1.0.0"));

    // Kill a harmful upgrade. The next command rolls it back.
    let clients = start_traffic(&local_kong);
    let bad_release = plugins::with_live_code(local_kong.temp(), "moody", "2.0.0", THROWS);
    // `kill_when_logged` needs a command that writes to standard output. After a rollback, kctl
    // does that only with `-o json`.
    kill_when_logged(
        &local_kong,
        &[
            "plugin",
            "install",
            bad_release.to_str().unwrap(),
            "-o",
            "json",
        ],
        "changing the running Kong",
    );
    local_kong.kctl(&["status"]).ok();
    assert_eq!(local_kong.loaded_version("moody").as_deref(), Some("1.0.0"));
    drop(clients);

    // Kill a removal and an undo. Repeating each finishes it, and starts no second one.
    let remove = ["plugin", "remove", "moody", "--yes"];
    kill_when_logged(&local_kong, &remove, "trying a scratch Kong without");
    assert_contains(&local_kong.kctl(&remove).ok(), "✔ Removed moody");

    let undo = ["undo", "--plugin", "moody", "--yes"];
    let before = count_changes(&local_kong);
    kill_when_logged(&local_kong, &undo, "trying a scratch Kong with");
    assert_contains(&local_kong.kctl(&undo).ok(), "✔ Undid change 3");
    assert_eq!(count_changes(&local_kong), before + 1);
    wait_for_version(&local_kong, Some("1.0.0"));

    // The same for the undo of that undo, which removes the plugin again.
    let undo = ["undo", "--yes"];
    kill_when_logged(&local_kong, &undo, "trying a scratch Kong without");
    assert_contains(&local_kong.kctl(&undo).ok(), "✔ Undid change 4");
    assert_eq!(count_changes(&local_kong), before + 2);
}

#[test]
fn a_command_waits_until_the_former_one_has_closed_its_store() {
    let local_kong = LocalKong::start();
    local_kong.kctl(&["config", "set", "cors", "-y"]).ok();
    let stores = fs::read_dir(local_kong.directory().join("state/member")).unwrap();
    let mut locks = stores.map(|store| store.unwrap().path().join("lock"));
    let path = locks.find(|path| path.exists()).unwrap();
    let lock = fs::File::open(&path).unwrap();
    lock.lock().unwrap();

    let mut command = local_kong.command(&["history"]);
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let process = Process::new(child.id().cast_signed()).unwrap();
    let target = FDTarget::Path(path);
    until("the command's look at the lock", || {
        process.fd().ok()?.flatten().find(|fd| fd.target == target)
    });
    drop(lock);
    assert!(child.wait().unwrap().success());
}

#[test]
fn ctrl_c_lets_a_harmful_release_roll_back() {
    let local_kong = start_with_plugin(RESPONDS_200);
    let _clients = start_traffic(&local_kong);
    let bad_release = plugins::with_live_code(local_kong.temp(), "moody", "2.0.0", RESPONDS_500);
    let child = spawn_until_logged(
        &local_kong,
        &["plugin", "install", bad_release.to_str().unwrap()],
        "changing the running Kong",
        Stdio::piped(),
    );

    signal(&child.id().into(), "INT");
    KctlOutput::from(child.wait_with_output().unwrap()).fails_with("↺ Rolled back");
    assert_eq!(local_kong.loaded_version("moody").as_deref(), Some("1.0.0"));
}

#[test]
fn drift_is_repaired_only_by_a_command_that_changes_something() {
    let local_kong = LocalKong::start();
    let source = plugins::working(local_kong.temp(), "moody", "1.0.0");
    let conf = &local_kong.node.conf;
    let prefix = &local_kong.node.prefix;
    let original = fs::read(conf).unwrap();
    local_kong.install(&source).ok();

    // A person restores the original kong.conf. Neither `status` nor a dry run undoes that.
    fs::write(conf, &original).unwrap();
    run_kong(&local_kong.node, &["restart", "-c", conf, "-p", prefix]);
    until("Kong", || {
        (local_kong.json(&["status"])["nodes"][0]["ready"] == true).then_some(())
    });

    let status = local_kong.kctl(&["status"]).ok();
    assert!(status.contains("DRIFT_CONF"), "{status}");
    assert!(status.contains("the next change repairs this"), "{status}");
    local_kong
        .kctl(&["plugin", "install", source.to_str().unwrap(), "--dry-run"])
        .ok();
    assert_eq!(fs::read(conf).unwrap(), original);
    assert_eq!(local_kong.loaded_version("moody"), None);

    local_kong.install(&source).ok();
    assert_eq!(local_kong.loaded_version("moody").as_deref(), Some("1.0.0"));

    assert_hold_stops_change(&local_kong);
}

/// A hold stops a change. The only node cannot be excused, so kctl does not suggest that.
fn assert_hold_stops_change(local_kong: &LocalKong) {
    local_kong
        .kctl(&["node", "hold", "local", "-m", "see kctl status"])
        .ok();
    let upgrade = plugins::working(local_kong.temp(), "moody", "2.0.0");
    let install = local_kong.kctl(&[
        "plugin",
        "install",
        upgrade.to_str().unwrap(),
        "--timeout",
        "3s",
    ]);
    assert_eq!(install.code, exit_code::IN_PROGRESS, "{install:?}");
    let operation = local_kong.kctl(&["operation", "status", "moody"]).ok();
    for output in [install.stderr, operation] {
        assert_contains(
            &output,
            "(see kctl status); to continue: kctl node unhold --local local",
        );
        assert!(!output.contains("excuse"), "{output}");
    }
}

#[test]
fn status_shows_errors_from_before_the_command() {
    let local_kong = start_with_plugin(RESPONDS_200);
    local_kong
        .kctl(&[
            "plugin",
            "install",
            plugins::with_live_code(local_kong.temp(), "moody", "2.0.0", THROWS)
                .to_str()
                .unwrap(),
            "--no-traffic-check",
        ])
        .ok();
    assert!(!local_kong.kctl(&["status"]).ok().contains("PLUGIN_THROWS"));

    // One request fails while no command runs.
    proxy_header(&local_kong.node, "/r", "x-tried");
    let status = local_kong.kctl(&["status"]).ok();
    assert!(status.contains("PLUGIN_THROWS"), "{status}");
    assert!(!status.contains('✔'), "{status}");
    let fix = status.lines().find(|line| line.contains("fix: kctl undo "));
    assert!(
        fix.is_some_and(|line| line.contains(" --local")),
        "{status}"
    );
}

#[test]
fn a_kong_with_an_agent_or_another_directory_is_rejected() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let cluster_node = cluster.node("kong-2");
    let directory = cluster.temp().join("second");
    let source = plugins::working(cluster.temp(), "moody", "1.0.0");
    cluster
        .kctl(&[
            "plugin",
            "install",
            source.to_str().unwrap(),
            "--node",
            "kong-2",
        ])
        .ok();
    let local_kong = LocalKong::from_cluster(cluster);
    let list = |node: &DevNode, directory: &std::path::Path| {
        let mut command = local_kong
            .cluster
            .command(&["plugin", "list", "--local", "--conf", &node.conf]);
        KctlOutput::from(
            command
                .env("KCTL_LOCAL_DIR", directory)
                .env("PATH", path_with_kong(&node.kong))
                .output()
                .unwrap(),
        )
    };

    // A node of a cluster is rejected, even while its agent is stopped.
    list(&cluster_node, &directory).fails_with("AGENT_RUNNING");
    stop(&cluster_node.agent_pid);
    list(&cluster_node, &directory).fails_with("AGENT_RUNNING");

    // A Kong cannot have a second state directory, and a directory cannot serve a second Kong.
    local_kong.install(&source).ok();
    list(&local_kong.node, &directory).fails_with(&format!(
        "KCTL_LOCAL_DIR={}",
        local_kong.directory().display()
    ));
    list(&cluster_node, &local_kong.directory()).fails_with("ALREADY_SET_UP");
    assert!(!directory.exists());

    // Options and commands that need a cluster are usage errors.
    for args in [
        &["undo", "1", "--all-nodes"][..],
        &["undo", "1", "--detach"],
        &["dashboard"],
    ] {
        assert_eq!(local_kong.kctl(args).code, exit_code::USAGE, "{args:?}");
    }
}

#[test]
fn a_teardown_waits_until_a_later_command_needs_it() {
    let local_kong = LocalKong::start();
    let conf = &local_kong.node.conf;
    local_kong
        .install(&plugins::with_migrations(
            local_kong.temp(),
            "moody",
            "1.0.0",
            &[("000_base", false)],
        ))
        .ok();
    local_kong
        .install(&plugins::with_migrations(
            local_kong.temp(),
            "moody",
            "2.0.0",
            &[("000_base", false), ("001_more", true)],
        ))
        .ok();

    let list_migrations = || run_kong(&local_kong.node, &["migrations", "list", "-c", conf]);
    assert!(list_migrations().contains("Pending"));
    assert_eq!(
        local_kong.json(&["status"])["attention"],
        serde_json::json!([])
    );

    let all = [("000_base", false), ("001_more", true), ("002_last", false)];
    let third = plugins::with_migrations(local_kong.temp(), "moody", "3.0.0", &all);
    local_kong.install(&third).ok();
    let migration_list = list_migrations();
    assert!(migration_list.contains("002_last"), "{migration_list}");
    assert!(!migration_list.contains("Pending"), "{migration_list}");
    assert_eq!(
        local_kong.json(&["status"])["attention"],
        serde_json::json!([])
    );

    // Each command starts the member and the agent again, and they still know of the teardown.
    let lacking = plugins::working(local_kong.temp(), "moody", "4.0.0");
    local_kong
        .install(&lacking)
        .fails_with("MIGRATION_IRREVERSIBLE");
}

#[test]
fn a_missing_member_or_agent_state_is_an_error_and_changes_nothing() {
    let local_kong = LocalKong::start();
    local_kong
        .install(&plugins::working(local_kong.temp(), "moody", "1.0.0"))
        .ok();
    let aside = local_kong.temp().join("aside");

    for name in ["state/member", "state/agent"] {
        let state_dir = local_kong.directory().join(name);
        std::fs::rename(&state_dir, &aside).unwrap();
        local_kong
            .kctl(&["plugin", "remove", "moody", "--yes"])
            .fails_with("do not belong together");
        std::fs::remove_dir_all(&state_dir).unwrap();
        std::fs::rename(&aside, &state_dir).unwrap();
    }

    assert_eq!(local_kong.loaded_version("moody").as_deref(), Some("1.0.0"));
    local_kong
        .kctl(&["plugin", "remove", "moody", "--yes"])
        .ok();
}
