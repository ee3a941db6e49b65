//! Nodes with an auth plugin in a plugin server that was set up by hand.
//!
//! Kong starts that server, and replaces it at each reload. kctl must start no further one, for
//! example in the temporary Kong of a preflight, and must report a server that is down.
//!
//! With a real Kong, `KCTL_TEST_GO_AUTH` names a build of that plugin with go-pdk; see
//! `src/bin/plugin_server.rs`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::go::{EXPECTED_STATUSES, guard_route, probe_statuses, wait_until_guarded};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::{DevNode, plugins, skip, until};

struct NodeWithServer {
    cluster: Cluster,
    node: DevNode,
    /// Has the socket, the start script, and a file with the pid of every server that was started.
    server_dir: PathBuf,
    /// Reloads before the server was set up.
    earlier_reloads: usize,
    /// Reloads after which a new server has taken over.
    finished_reloads: AtomicUsize,
}

impl NodeWithServer {
    /// Starts one node whose only route needs a key. It also has the Lua plugin `handmade`. A real
    /// Kong ignores `version`.
    fn start(version: &str) -> Option<Self> {
        let is_real = std::env::var_os("KCTL_TEST_KONG").is_some();
        let program = match std::env::var_os("KCTL_TEST_GO_AUTH") {
            Some(program) => PathBuf::from(program),
            None if is_real => {
                skip("a real Kong needs KCTL_TEST_GO_AUTH");
                return None;
            }
            None => kctl_binary().with_file_name("plugin-server"),
        };
        let mut flags = vec!["--no-restart"];
        if !is_real {
            flags.extend(["--kong-version", version]);
        }
        let cluster = Cluster::start_with(1, 1, &flags);
        let node = cluster.nodes().remove(0);
        let server_dir = cluster.temp().join("go");

        fs::create_dir(&server_dir).unwrap();
        fs::set_permissions(&server_dir, fs::Permissions::from_mode(0o777)).unwrap();
        let dir = server_dir.display();
        let program = program.display();

        // The start script records its pid, and fails while a file `broken` exists.
        let script = format!(
            "echo $$ >>{dir}/pids\n\
             [ -e {dir}/broken ] && exit 3\n\
             exec {program} -kong-prefix {dir}\n"
        );
        fs::write(server_dir.join("start"), script).unwrap();
        let lua = plugins::working(cluster.temp(), "handmade", "1.0.0");
        restart_with_settings(
            &node,
            &[
                ("plugins", "bundled,go-auth,handmade"),
                ("lua_package_path", &format!("{}/?.lua;;", lua.display())),
                ("pluginserver_names", "go-auth"),
                (
                    "pluginserver_go_auth_socket",
                    &format!("{dir}/go-auth.socket"),
                ),
                (
                    "pluginserver_go_auth_start_cmd",
                    &format!("/bin/sh {dir}/start"),
                ),
                (
                    "pluginserver_go_auth_query_cmd",
                    &format!("{program} -dump"),
                ),
            ],
        );

        guard_route(&node, "go-auth");
        let earlier_reloads = cluster.sighup_count(&node);
        let fixture = Self {
            cluster,
            node,
            server_dir,
            earlier_reloads,
            finished_reloads: AtomicUsize::new(0),
        };
        wait_until_guarded(std::slice::from_ref(&fixture.node));
        Some(fixture)
    }

    fn reloads(&self) -> usize {
        self.cluster.sighup_count(&self.node) - self.earlier_reloads
    }

    fn started_server_pids(&self) -> Vec<u32> {
        fs::read_to_string(self.server_dir.join("pids"))
            .unwrap()
            .lines()
            .map(|pid| pid.parse().unwrap())
            .collect()
    }

    /// Checks that Kong was reloaded `reloads` times, and started one server at first and one
    /// for each reload. Waits until only the newest runs, and marks the reloads as finished.
    #[track_caller]
    fn finish_reloads(&self, reloads: usize) {
        assert_eq!(self.reloads(), reloads);
        let is_running =
            |pid: &u32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
        until("the newest server to take over", || {
            let servers = self.started_server_pids();
            assert!(servers.len() <= reloads + 1, "{servers:?}");
            if servers.len() <= reloads {
                return None;
            }
            let former_servers = &servers[..reloads];
            if former_servers.iter().any(is_running) {
                return None;
            }
            (probe_statuses(&self.node) == EXPECTED_STATUSES).then_some(())
        });
        self.finished_reloads.store(reloads, Ordering::SeqCst);
    }

    /// Runs `work` while a client probes the route, and returns the statuses of each wrong probe.
    /// Ignores probes during a reload, because Kong itself replaces the server then.
    fn wrong_answers_during(&self, work: impl FnOnce()) -> Vec<[u16; 2]> {
        std::thread::scope(|scope| {
            // The client runs until the sender is dropped, which also happens on a panic.
            let (stop_sender, stop_receiver) = channel::<()>();
            let client = scope.spawn(move || {
                let mut wrong_answers = Vec::new();
                while stop_receiver.recv_timeout(Duration::from_millis(20))
                    == Err(RecvTimeoutError::Timeout)
                {
                    let finished_reloads = self.finished_reloads.load(Ordering::SeqCst);
                    let answers = probe_statuses(&self.node);
                    let is_reloading = self.reloads() != finished_reloads;
                    if answers != EXPECTED_STATUSES && !is_reloading {
                        wrong_answers.push(answers);
                    }
                }
                wrong_answers
            });
            work();
            drop(stop_sender);
            client.join().unwrap()
        })
    }

    fn doctor(&self) -> KctlOutput {
        let conf = &self.node.conf;
        let kong = &self.node.kong;
        self.cluster
            .kctl(&["doctor", "--local", "--conf", conf, "--kong", kong])
    }

    fn wait_for_status(&self, expected_text: &str) -> String {
        until(expected_text, || {
            Some(self.cluster.kctl(&["status"]).stdout)
                .filter(|status| status.contains(expected_text))
        })
    }
}

fn assert_changes_leave_the_server_alone(version: &str) {
    let Some(fixture) = NodeWithServer::start(version) else {
        return;
    };
    let cluster = &fixture.cluster;
    let id = fixture.node.id.as_str();
    let release = |version: &str| -> PathBuf { plugins::working(cluster.temp(), "hello", version) };

    let wrong_answers = fixture.wrong_answers_during(|| {
        // The status, the doctor, an adoption and a failed preflight start no server.
        let status = fixture.wait_for_status("EXTERNAL PLUGINS");
        assert!(status.contains("go-auth"), "{status}");
        assert!(!status.contains(&format!("adopt {id} go-auth")), "{status}");
        assert_contains(&fixture.doctor().ok(), "external plugins: go-auth");
        fixture.wait_for_status(&format!("adopt {id} handmade"));
        cluster
            .kctl(&["node", "adopt", id, "go-auth", "--yes"])
            .fails_with("plugin server");
        cluster.kctl(&["node", "adopt", id, "--yes"]).ok();
        let broken = plugins::broken_init_worker(cluster.temp(), "hello", "0.1.0");
        cluster
            .install_without_lint(&broken)
            .fails_with("INIT_WORKER_FAILED");
        fixture.finish_reloads(0);

        // Each change reloads once, which replaces the server once.
        cluster.install(&release("1.0.0")).ok();
        fixture.finish_reloads(1);
        cluster.install(&release("2.0.0")).ok();
        fixture.finish_reloads(2);
        cluster.remove("hello").ok();
        fixture.finish_reloads(3);
        fixture.wait_for_status("Nothing needs attention");
    });
    assert!(wrong_answers.is_empty(), "{wrong_answers:?}");
    assert_eq!(fixture.reloads(), 3);
}

#[test]
fn changes_leave_the_server_of_kong_3_9_alone() {
    assert_changes_leave_the_server_alone("3.9.1");
}

#[test]
fn changes_leave_the_server_of_kong_3_4_alone() {
    assert_changes_leave_the_server_alone("3.4.2");
}

#[test]
fn a_dead_socket_and_a_server_that_exits_are_named() {
    let Some(fixture) = NodeWithServer::start("3.4.2") else {
        return;
    };
    // A real Kong may have another version. The report says what the outage means for that one.
    let is_kong_3_4 =
        fixture.cluster.json(&["node", "get", &fixture.node.id])["kong_version"] == "3.4.2";
    let effect = if is_kong_3_4 {
        "lets requests through"
    } else {
        "requests get 500"
    };
    let assert_reported = |words: &str| {
        for report in [fixture.wait_for_status(words), fixture.doctor().stdout] {
            for part in [words, effect, "PLUGIN_SERVER_DOWN"] {
                assert!(report.contains(part), "{part}: {report}");
            }
            assert!(!report.contains("PLUGIN_THROWS"), "{report}");
        }
    };

    // The socket is gone.
    fs::remove_file(fixture.server_dir.join("go-auth.socket")).unwrap();
    assert_reported("`go-auth` does not listen");

    // The server exits, and cannot start again.
    fs::write(fixture.server_dir.join("broken"), "").unwrap();
    kill(&fixture.started_server_pids()[0].into());
    assert_ne!(probe_statuses(&fixture.node), EXPECTED_STATUSES);
    assert_reported("`go-auth` exited (exit 3)");
    assert_eq!(fixture.reloads(), 0);
}
