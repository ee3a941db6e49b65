//! Nodes with an auth plugin in a plugin server that was set up by hand.
//!
//! With a real Kong, `KCTL_TEST_GO_AUTH` names a build of that plugin with go-pdk; see `src/bin/plugin_server.rs`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::go::{RIGHT, answers, guard_route, until_guarded};
use kctl_tests::process::kill;
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, skip, until};
use serde_json::Value;

struct Guarded {
    cluster: Cluster,
    node: Value,
    /// Has the socket, the start script, and a file with the pid of every server that was started.
    home: PathBuf,
    /// Reloads before the server was set up.
    earlier_reloads: usize,
    /// Reloads after which a new server has taken over.
    settled: AtomicUsize,
}

impl Guarded {
    /// One node whose only route needs a key. It also has the Lua plugin `handmade`. A real Kong has its own version.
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
        let flags = ["--no-restart", "--kong-version", version];
        let cluster = Cluster::start_with(1, 1, &flags[..if is_real { 1 } else { 3 }]);
        let node = cluster.nodes().remove(0);
        let home = cluster.temp().join("go");

        fs::create_dir(&home).unwrap();
        fs::set_permissions(&home, fs::Permissions::from_mode(0o777)).unwrap();
        let dir = home.display();
        let program = program.display();
        let script = format!(
            "echo $$ >>{dir}/pids\n[ -e {dir}/broken ] && exit 3\nexec {program} -kong-prefix {dir}\n"
        );
        fs::write(home.join("start"), script).unwrap();
        let lua = plugins::good(cluster.temp(), "handmade", "1.0.0");
        reshape(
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
        let earlier_reloads = cluster.hups(&node);
        let guarded = Self {
            cluster,
            node,
            home,
            earlier_reloads,
            settled: AtomicUsize::new(0),
        };
        until_guarded(std::slice::from_ref(&guarded.node));
        Some(guarded)
    }

    fn reloads(&self) -> usize {
        self.cluster.hups(&self.node) - self.earlier_reloads
    }

    fn servers(&self) -> Vec<u32> {
        fs::read_to_string(self.home.join("pids"))
            .unwrap()
            .lines()
            .map(|pid| pid.parse().unwrap())
            .collect()
    }

    /// Checks that Kong was reloaded `reloads` times in all, and that only its start and these reloads started a server.
    #[track_caller]
    fn settle(&self, reloads: usize) {
        assert_eq!(self.reloads(), reloads);
        let runs =
            |pid: &u32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
        until("the newest server to take over", || {
            let servers = self.servers();
            assert!(servers.len() <= reloads + 1, "{servers:?}");
            let is_alone = servers.len() == reloads + 1 && !servers[..reloads].iter().any(runs);
            (is_alone && answers(&self.node) == RIGHT).then_some(())
        });
        self.settled.store(reloads, Ordering::SeqCst);
    }

    /// Runs `work` under traffic. Returns the wrong answers, except those while a reload replaces the server, as any reload does.
    fn wrong_answers(&self, work: impl FnOnce()) -> Vec<[u16; 2]> {
        std::thread::scope(|scope| {
            let (working, over) = channel::<()>();
            let client = scope.spawn(move || {
                let mut wrong = Vec::new();
                while over.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout)
                {
                    let settled = self.settled.load(Ordering::SeqCst);
                    let answers = answers(&self.node);
                    wrong
                        .extend((answers != RIGHT && self.reloads() == settled).then_some(answers));
                }
                wrong
            });
            work();
            drop(working);
            client.join().unwrap()
        })
    }

    fn doctor(&self) -> KctlOutput {
        let conf = text(&self.node, "conf");
        let kong = text(&self.node, "kong");
        self.cluster
            .kctl(&["doctor", "--local", "--conf", conf, "--kong", kong])
    }

    fn status(&self, words: &str) -> String {
        until(words, || {
            Some(self.cluster.kctl(&["status"]).out).filter(|status| status.contains(words))
        })
    }
}

fn changes_leave_the_server_alone(version: &str) {
    let Some(guarded) = Guarded::start(version) else {
        return;
    };
    let cluster = &guarded.cluster;
    let id = text(&guarded.node, "id");
    let release = |version: &str| -> PathBuf { plugins::good(cluster.temp(), "hello", version) };

    let wrong = guarded.wrong_answers(|| {
        let status = guarded.status("EXTERNAL PLUGINS");
        assert!(status.contains("go-auth"), "{status}");
        assert!(!status.contains(&format!("adopt {id} go-auth")), "{status}");
        assert!(guarded.doctor().ok().contains("external plugins: go-auth"));
        guarded.status(&format!("adopt {id} handmade"));
        cluster
            .kctl(&["node", "adopt", id, "go-auth", "--yes"])
            .fails_with("plugin server");
        cluster.kctl(&["node", "adopt", id, "--yes"]).ok();
        let broken = plugins::broken_init_worker(cluster.temp(), "hello", "0.1.0");
        cluster
            .install_unjudged(&broken)
            .fails_with("INIT_WORKER_FAILED");
        guarded.settle(0);

        cluster.install(&release("1.0.0")).ok();
        guarded.settle(1);
        cluster.install(&release("2.0.0")).ok();
        guarded.settle(2);
        cluster.remove("hello").ok();
        guarded.settle(3);
        guarded.status("Nothing needs attention");
    });
    assert_eq!((wrong, guarded.reloads()), (Vec::new(), 3));
}

#[test]
fn changes_leave_the_server_of_kong_3_9_alone() {
    changes_leave_the_server_alone("3.9.1");
}

#[test]
fn changes_leave_the_server_of_kong_3_4_alone() {
    changes_leave_the_server_alone("3.4.2");
}

#[test]
fn a_dead_socket_and_a_server_that_exits_are_named() {
    let Some(guarded) = Guarded::start("3.4.2") else {
        return;
    };
    let is_old = guarded
        .cluster
        .json(&["node", "get", text(&guarded.node, "id")])["kong_version"]
        == "3.4.2";
    let effect = if is_old {
        "lets requests through"
    } else {
        "requests get 500"
    };
    let is_named = |words: &str| {
        for said in [guarded.status(words), guarded.doctor().out] {
            assert!(
                [words, effect, "PLUGIN_SERVER_DOWN"]
                    .iter()
                    .all(|part| said.contains(part)),
                "{said}"
            );
            assert!(!said.contains("PLUGIN_THROWS"), "{said}");
        }
    };

    fs::remove_file(guarded.home.join("go-auth.socket")).unwrap();
    is_named("`go-auth` does not listen");

    fs::write(guarded.home.join("broken"), "").unwrap();
    kill(&guarded.servers()[0].into());
    assert_ne!(answers(&guarded.node), RIGHT);
    is_named("`go-auth` exited (exit 3)");
    assert_eq!(guarded.reloads(), 0);
}
