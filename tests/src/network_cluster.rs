//! A cluster on seven simulated hosts, for tests of network partitions: three members, three nodes,
//! and a user's workstation. Members and nodes are identified by the numbers of their hosts.
//!
//! If this machine does not allow network namespaces, the tests are skipped, unless
//! `KCTL_TESTS_STRICT` is 1.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::{KctlOutput, kctl_binary, view_if_waiting};
use crate::hosts::{HostProcess, Hosts};
use crate::{skip, until};

pub const MEMBERS: [u8; 3] = [1, 2, 3];
pub const NODES: [u8; 3] = [4, 5, 6];
/// The host on which users run kctl.
pub const WORKSTATION: u8 = 7;

const GRPC_PORT: u16 = 7101;
const HTTP_PORT: u16 = 7102;
const RAFT_PORT: u16 = 7103;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    On,
    Off,
}

#[derive(Debug)]
pub struct NetworkCluster {
    daemons: Vec<HostProcess>,
    pub hosts: Hosts,
    pub dir: TempDir,
    encrypted: bool,
}

impl NetworkCluster {
    /// Starts members and nodes on their hosts and waits until all are healthy. With encryption,
    /// the first member starts alone and the others join it with tokens. Returns `None` without
    /// network namespaces.
    pub fn start(encryption: Encryption) -> Option<Self> {
        let encrypted = encryption == Encryption::On;
        // The workstation has the highest number.
        let host_count = WORKSTATION;
        let hosts = match Hosts::new(host_count) {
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
            daemons: Vec::new(),
            hosts,
            dir,
            encrypted,
        };
        // Under this name, kctl acts as the stand-in, its imitation of Kong.
        std::os::unix::fs::symlink(kctl_binary(), net.path("kong")).unwrap();
        fs::create_dir(net.path("datastore")).unwrap();

        for member in MEMBERS {
            net.start_member(member);
            if encrypted && member == MEMBERS[0] {
                net.log_in();
            }
        }
        for node in NODES {
            net.start_node(node);
        }

        until("all nodes to be ready", || {
            let view: Value =
                serde_json::from_str(&net.kctl(&["status", "-o", "json"]).stdout).ok()?;
            let nodes = view["nodes"].as_array()?;
            let ready_count = nodes
                .iter()
                .filter(|n| n["state"] == "Live" && n["ready"] == true)
                .count();
            (ready_count == NODES.len()).then_some(())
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
            let output = self.kctl(&[
                "auth",
                "login",
                &self.url(MEMBERS[0], GRPC_PORT),
                "--token",
                token.trim(),
            ]);
            (output.code == 0).then_some(())
        });
    }

    /// Creates a join token and returns the arguments that pass it. `subcommand` is `cluster` or
    /// `node`.
    fn create_join_args(&self, subcommand: &str) -> Vec<String> {
        if !self.encrypted {
            return Vec::new();
        }
        let output = self.kctl(&[subcommand, "token", "create"]);
        assert_eq!(output.code, 0, "{output:?}");
        vec![
            "--join-token".into(),
            output.stdout.split_whitespace().last().unwrap().to_owned(),
        ]
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn url(&self, host: u8, port: u16) -> String {
        let scheme = if self.encrypted { "https" } else { "http" };
        format!("{scheme}://{}:{port}", self.hosts.address(host))
    }

    fn start_daemon(&mut self, host: u8, verb: &str, config: &str, extra_args: &[String]) {
        let path = self.path(&format!("{verb}-{host}.toml"));
        fs::write(&path, config).unwrap();
        let log = fs::File::create(path.with_extension("log")).unwrap();
        let mut command = self.hosts.command(host, &kctl_binary());
        command
            .arg(verb)
            .arg("--config")
            .arg(path)
            .args(extra_args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.daemons.push(HostProcess(command.spawn().unwrap()));
    }

    fn start_member(&mut self, id: u8) {
        let address = self.hosts.address(id);
        let join_args = if id == MEMBERS[0] {
            Vec::new()
        } else {
            self.create_join_args("cluster")
        };
        let insecure = if self.encrypted {
            ""
        } else {
            "insecure = true\n"
        };
        let mut config = format!(
            "id = {id}\ndata_dir = {:?}\n{insecure}[listen]\ngrpc = \"{address}:{GRPC_PORT}\"\n\
             http = \"{address}:{HTTP_PORT}\"\nraft = \"{address}:{RAFT_PORT}\"\n",
            self.path(&format!("data-{id}"))
        );
        // A member with encryption lists only itself; the join token names the others.
        let listed_members: &[u8] = if self.encrypted { &[id] } else { &MEMBERS };
        for &member in listed_members {
            let [grpc, http, raft] =
                [GRPC_PORT, HTTP_PORT, RAFT_PORT].map(|port| self.url(member, port));
            config +=
                &format!("[members.{member}]\ngrpc = {grpc:?}\nhttp = {http:?}\nraft = {raft:?}\n");
        }
        self.start_daemon(id, "control-plane", &config, &join_args);
    }

    /// Starts a stand-in and its agent.
    fn start_node(&mut self, host: u8) {
        let [conf, prefix, state, lua] =
            ["conf", "prefix", "state", "lua"].map(|part| self.path(&format!("{part}-{host}")));
        for dir in [&prefix, &lua] {
            fs::create_dir(dir).unwrap();
        }
        let text = format!(
            "prefix = {}\n\
             database = postgres\n\
             pg_host = {}\n\
             pg_database = kong\n\
             proxy_listen = 127.0.0.1:8000\n\
             admin_listen = 127.0.0.1:8001\n\
             status_listen = 127.0.0.1:8007\n\
             admin_gui_listen = off\n\
             nginx_main_worker_processes = 1\n\
             plugins = bundled\n",
            prefix.display(),
            self.path("datastore").display()
        );
        fs::write(&conf, text).unwrap();

        let kong = self.path("kong");
        let mut start = self.hosts.command(host, &kong);
        let status = start
            .arg("start")
            .arg("-c")
            .arg(&conf)
            .arg("-p")
            .arg(&prefix)
            .status()
            .unwrap();
        assert!(status.success());

        let endpoints = MEMBERS.map(|member| self.url(member, GRPC_PORT));
        // A join token names the members.
        let members = if self.encrypted {
            String::new()
        } else {
            format!("control_plane = {endpoints:?}\ninsecure = true\n")
        };
        let config = format!(
            "node = \"n{host}\"\n{members}state_dir = {state:?}\nlua_dir = {lua:?}\n\
             [kong]\nbin = {kong:?}\nconf = {conf:?}\nprefix = {prefix:?}\n"
        );
        let join_args = self.create_join_args("node");
        self.start_daemon(host, "node-agent", &config, &join_args);
    }

    /// Runs `kctl` on host `host`, with the addresses of only these `members`.
    pub fn kctl_on(&self, host: u8, members: &[u8], args: &[&str]) -> KctlOutput {
        let mut command = self.hosts.command(host, &kctl_binary());
        command
            .env("NO_COLOR", "1")
            .env("HOME", self.dir.path())
            .env_remove("KCTL_CONFIG");
        // Once there is a context with credentials, it names the members.
        if !self.encrypted && !self.path(".config/kctl/config.toml").exists() {
            command.arg("--insecure");
            for member in members {
                command.args(["--server", &self.url(*member, GRPC_PORT)]);
            }
        }
        command.args(args).output().unwrap().into()
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.kctl_on(WORKSTATION, &MEMBERS, args)
    }

    pub fn operation(&self, id: &str) -> Option<Value> {
        serde_json::from_str(&self.kctl(&["operation", "status", id, "-o", "json"]).stdout).ok()
    }

    /// Waits until the reachable members name a leader other than `former_leader`.
    pub fn leader(&self, former_leader: Option<u8>) -> u8 {
        until("a leader", || {
            let view: Value =
                serde_json::from_str(&self.kctl(&["cluster", "status", "-o", "json"]).stdout)
                    .ok()?;
            let leader = u8::try_from(view["leader"].as_u64()?).ok()?;
            (Some(leader) != former_leader).then_some(leader)
        })
    }

    /// Starts an operation on all nodes and returns its id.
    pub fn start_operation(&self, args: &[&str]) -> String {
        let output = self.kctl(&[args, &["--all-nodes", "--detach"]].concat());
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout.trim().to_owned()
    }

    /// Begins an operation, and returns when it has paused after its first node.
    pub fn start_paused_operation(&self, args: &[&str]) -> String {
        let id =
            self.start_operation(&[args, &["--canary", "1", "--pause-after", "canary"]].concat());
        until("the pause after the canary", || {
            view_if_waiting(self.operation(&id)?, "CANARY_PAUSED")
        });
        id
    }

    pub fn wait_for_success(&self, id: &str) -> Value {
        until(&format!("operation {id} to succeed"), || {
            let view = self.operation(id)?;
            assert!(
                view["finished_at"].is_null() || view["phase"] == "Succeeded",
                "{view:#}"
            );
            (view["phase"] == "Succeeded").then_some(view)
        })
    }

    /// How many SIGHUPs the node's Kong master has received.
    pub fn sighup_count(&self, host: u8) -> usize {
        let log = self.path(&format!("prefix-{host}")).join("logs/error.log");
        fs::read_to_string(log)
            .unwrap()
            .matches("signal 1 (SIGHUP) received")
            .count()
    }

    /// A probe for [`until`]: `Some` if the operation waits for the unreachable agent of `node`.
    pub fn probe_unreachable_agent(&self, id: &str, node: &str) -> Option<()> {
        let view = self.operation(id)?;
        view["waiting_on"]
            .as_array()?
            .iter()
            .any(|w| w["node"] == node && w["reason"] == "AGENT_UNREACHABLE")
            .then_some(())
    }
}
