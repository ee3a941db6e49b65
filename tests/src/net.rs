//! Members, nodes and a user's desk on simulated hosts.
//!
//! If this machine does not allow network namespaces, the tests are skipped, unless `KCTL_TESTS_STRICT` is 1.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::{KctlOutput, kctl_binary, waiting};
use crate::hosts::{Daemon, Hosts};
use crate::{skip, until};

pub const MEMBERS: [u8; 3] = [1, 2, 3];
pub const NODES: [u8; 3] = [4, 5, 6];
/// The host on which users run kctl.
pub const DESK: u8 = 7;

#[derive(Debug)]
pub struct Net {
    _daemons: Vec<Daemon>,
    pub hosts: Hosts,
    pub dir: TempDir,
    encrypted: bool,
}

impl Net {
    /// Starts members and nodes on their hosts and waits until all are healthy. If `encrypted`, the first member starts alone and
    /// the others join it with tokens. Returns `None` without network namespaces.
    pub fn start(encrypted: bool) -> Option<Self> {
        let hosts = match Hosts::new(DESK) {
            Ok(hosts) => hosts,
            Err(why) => {
                skip(why);
                return None;
            }
        };
        let dir = tempfile::Builder::new()
            .prefix("kctl-net-")
            .tempdir()
            .unwrap();
        fs::set_permissions(
            dir.path(),
            std::os::unix::fs::PermissionsExt::from_mode(0o755),
        )
        .unwrap();
        let mut net = Self {
            _daemons: Vec::new(),
            hosts,
            dir,
            encrypted,
        };
        std::os::unix::fs::symlink(kctl_binary(), net.path("kong")).unwrap();
        fs::create_dir(net.path("datastore")).unwrap();
        for member in MEMBERS {
            net.member(member);
            if encrypted && member == MEMBERS[0] {
                net.log_in();
            }
        }
        for node in NODES {
            net.node(node);
        }
        until("all nodes to be ready", || {
            let view: Value =
                serde_json::from_str(&net.kctl(&["status", "-o", "json"]).out).ok()?;
            let nodes = view["nodes"].as_array()?;
            let ready = nodes
                .iter()
                .filter(|n| n["state"] == "Live" && n["ready"] == true)
                .count();
            (ready == NODES.len()).then_some(())
        });
        Some(net)
    }

    /// Uses the token that the first member made for its administrator.
    fn log_in(&self) {
        let token = until("the first member to lead", || {
            fs::read_to_string(self.path("data-1/admin-token"))
                .ok()
                .filter(|token| !token.is_empty())
        });
        until("the first login", || {
            let ran = self.kctl(&[
                "auth",
                "login",
                &self.url(MEMBERS[0], 7101),
                "--token",
                token.trim(),
            ]);
            (ran.code == 0).then_some(())
        });
    }

    /// The arguments with which a machine joins.
    fn joins(&self, who: &str) -> Vec<String> {
        if !self.encrypted {
            return Vec::new();
        }
        let ran = self.kctl(&[who, "token", "create"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        vec![
            "--join-token".into(),
            ran.out.split_whitespace().last().unwrap().to_owned(),
        ]
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn url(&self, host: u8, port: u16) -> String {
        let scheme = if self.encrypted { "https" } else { "http" };
        format!("{scheme}://{}:{port}", self.hosts.address(host))
    }

    fn daemon(&mut self, host: u8, verb: &str, config: &str, more: &[String]) {
        let path = self.path(&format!("{verb}-{host}.toml"));
        fs::write(&path, config).unwrap();
        let log = fs::File::create(path.with_extension("log")).unwrap();
        let mut command = self.hosts.command(host, &kctl_binary());
        command
            .arg(verb)
            .arg("--config")
            .arg(path)
            .args(more)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self._daemons.push(Daemon(command.spawn().unwrap()));
    }

    fn member(&mut self, id: u8) {
        let at = self.hosts.address(id);
        let joins = if id == MEMBERS[0] {
            Vec::new()
        } else {
            self.joins("cluster")
        };
        let insecure = if self.encrypted {
            ""
        } else {
            "insecure = true\n"
        };
        let mut config = format!(
            "id = {id}\ndata_dir = {:?}\n{insecure}[listen]\ngrpc = \"{at}:7101\"\nhttp = \"{at}:7102\"\nraft = \"{at}:7103\"\n",
            self.path(&format!("data-{id}"))
        );
        for m in MEMBERS.into_iter().filter(|m| !self.encrypted || *m == id) {
            let [grpc, http, raft] = [7101, 7102, 7103].map(|port| self.url(m, port));
            config +=
                &format!("[members.{m}]\ngrpc = {grpc:?}\nhttp = {http:?}\nraft = {raft:?}\n");
        }
        self.daemon(id, "control-plane", &config, &joins);
    }

    fn node(&mut self, n: u8) {
        let [conf, prefix, state, lua] =
            ["conf", "prefix", "state", "lua"].map(|part| self.path(&format!("{part}-{n}")));
        for dir in [&prefix, &lua] {
            fs::create_dir(dir).unwrap();
        }
        let text = format!(
            "prefix = {}\ndatabase = postgres\npg_host = {}\npg_database = kong\nproxy_listen = 127.0.0.1:8000\n\
             admin_listen = 127.0.0.1:8001\nstatus_listen = 127.0.0.1:8007\nadmin_gui_listen = off\n\
             nginx_main_worker_processes = 1\nplugins = bundled\n",
            prefix.display(),
            self.path("datastore").display()
        );
        fs::write(&conf, text).unwrap();
        let kong = self.path("kong");
        let mut start = self.hosts.command(n, &kong);
        let started = start
            .arg("start")
            .arg("-c")
            .arg(&conf)
            .arg("-p")
            .arg(&prefix)
            .status()
            .unwrap();
        assert!(started.success());
        let endpoints = MEMBERS.map(|m| self.url(m, 7101));
        // A join token names the members.
        let members = if self.encrypted {
            String::new()
        } else {
            format!("control_plane = {endpoints:?}\ninsecure = true\n")
        };
        let config = format!(
            "node = \"n{n}\"\n{members}state_dir = {state:?}\nlua_dir = {lua:?}\n\
             [kong]\nbin = {kong:?}\nconf = {conf:?}\nprefix = {prefix:?}\n"
        );
        let joins = self.joins("node");
        self.daemon(n, "node-agent", &config, &joins);
    }

    /// Runs `kctl` on host `host`.
    pub fn kctl_on(&self, host: u8, members: &[u8], args: &[&str]) -> KctlOutput {
        let mut command = self.hosts.command(host, &kctl_binary());
        command
            .env("NO_COLOR", "1")
            .env("HOME", self.dir.path())
            .env_remove("KCTL_CONFIG");
        // Once there is a context with credentials, it names the members.
        if !self.encrypted && !self.path(".config/kctl/config.toml").exists() {
            command.arg("--insecure");
            members.iter().for_each(|m| {
                command.args(["--server", &self.url(*m, 7101)]);
            });
        }
        command.args(args).output().unwrap().into()
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.kctl_on(DESK, &MEMBERS, args)
    }

    pub fn operation(&self, id: &str) -> Option<Value> {
        serde_json::from_str(&self.kctl(&["operation", "status", id, "-o", "json"]).out).ok()
    }

    /// The leader according to the reachable members, but not `not`.
    pub fn leader(&self, not: Option<u8>) -> u8 {
        until("a leader", || {
            let view: Value =
                serde_json::from_str(&self.kctl(&["cluster", "status", "-o", "json"]).out).ok()?;
            let leader = u8::try_from(view["leader"].as_u64()?).ok()?;
            (Some(leader) != not).then_some(leader)
        })
    }

    pub fn begin(&self, args: &[&str]) -> String {
        let ran = self.kctl(&[args, &["--all-nodes", "--detach"]].concat());
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.out.trim().to_owned()
    }

    /// Begins an operation, and returns when it has paused after its first node.
    pub fn begin_paused(&self, args: &[&str]) -> String {
        let id = self.begin(&[args, &["--canary", "1", "--pause-after", "canary"]].concat());
        until("the pause after the canary", || {
            waiting(self.operation(&id)?, "CANARY_PAUSED")
        });
        id
    }

    pub fn succeeds(&self, id: &str) -> Value {
        until(&format!("operation {id} to succeed"), || {
            let view = self.operation(id)?;
            assert!(
                view["finished_at"].is_null() || view["phase"] == "Succeeded",
                "{view:#}"
            );
            (view["phase"] == "Succeeded").then_some(view)
        })
    }

    pub fn hups(&self, n: u8) -> usize {
        let log = self.path(&format!("prefix-{n}")).join("logs/error.log");
        fs::read_to_string(log)
            .unwrap()
            .matches("signal 1 (SIGHUP) received")
            .count()
    }

    pub fn waits_for(&self, id: &str, node: &str) -> Option<()> {
        let view = self.operation(id)?;
        let mut waiting = view["waiting_on"].as_array()?.iter();
        waiting
            .any(|w| w["node"] == node && w["reason"] == "AGENT_UNREACHABLE")
            .then_some(())
    }
}
