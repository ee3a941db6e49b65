//! Kongs under `kctl node-agent run`, set up like containers: by variables, and with their logs on standard error.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kctl_sandbox::dev::ports;
use procfs::process::Process;
use serde_json::{Value, json};

use crate::cluster::{Cluster, get, kctl_binary};
use crate::process::signal;
use crate::shapes::text;
use crate::until;

/// The files and variables of a container. They outlive its processes, like the volumes of a pod.
#[derive(Debug)]
pub struct Pod {
    pub home: PathBuf,
    /// Like an entry of `dev.json`: `id`, `kong`, `prefix`, `admin` and `proxy`.
    pub node: Value,
    pub variables: Vec<(String, String)>,
}

impl Pod {
    /// A pod of the default group, on the database of the cluster's first node.
    pub fn new(cluster: &Cluster, id: &str) -> Self {
        let first = &cluster.nodes()[0];
        let home = cluster.temp().join(id);
        fs::create_dir_all(&home).unwrap();
        let addresses: Vec<_> = ports::reserve(3)
            .unwrap()
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        let [admin, proxy, status] = [0, 1, 2].map(|n: usize| &addresses[n]);
        let node = json!({
            "id": id, "kong": first["kong"], "prefix": home.join("prefix"),
            "admin": format!("http://{admin}"), "proxy": format!("http://{proxy}"),
        });
        let mut pod = Self {
            home,
            node,
            variables: Vec::new(),
        };

        let conf = fs::read_to_string(text(first, "conf")).unwrap();
        for (key, value) in conf.lines().filter_map(|line| line.split_once(" = ")) {
            if key == "database" || key.starts_with("pg_") {
                pod.set(&format!("KONG_{}", key.to_uppercase()), value);
            }
        }
        let token = cluster.json(&["node", "token", "create"]);
        let [dir, prefix, etc] = ["kctl", "prefix/", "etc"].map(|name| pod.path(name));
        let bin = Path::new(text(first, "kong")).parent().unwrap().display();
        let path = format!("{bin}:{}", std::env::var("PATH").unwrap());
        for (name, value) in [
            ("PATH", path.as_str()),
            ("KCTL_JOIN_TOKEN", text(&token, "token")),
            ("KCTL_NODE", id),
            ("KCTL_DIR", &dir),
            ("KCTL_TEST_ETC", &etc),
            ("KONG_PREFIX", &prefix),
            ("KONG_ADMIN_LISTEN", admin),
            ("KONG_PROXY_LISTEN", proxy),
            ("KONG_STATUS_LISTEN", status),
            ("KONG_ADMIN_GUI_LISTEN", "off"),
            ("KONG_ANONYMOUS_REPORTS", "off"),
            ("KONG_NGINX_DAEMON", "off"),
            ("KONG_NGINX_WORKER_PROCESSES", "1"),
            ("KONG_PLUGINS", "bundled"),
            ("KONG_LUA_PACKAGE_PATH", "/opt/?.lua;/opt/?/init.lua;;"),
            ("KONG_PROXY_ERROR_LOG", "/dev/stderr"),
            ("KONG_ADMIN_ERROR_LOG", "/dev/stderr"),
        ] {
            pod.set(name, value);
        }
        pod
    }

    /// The path of Kong's executable. Without it, the stand-in would read the machine's kong.conf.
    pub fn kong(&self) -> &str {
        text(&self.node, "kong")
    }

    /// The path of a file in the pod's directory.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.home.display())
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.unset(name);
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// Returns the former value.
    pub fn unset(&mut self, name: &str) -> Option<String> {
        let at = self.variables.iter().position(|(known, _)| known == name)?;
        Some(self.variables.remove(at).1)
    }

    /// A command with only the pod's variables, as `kubectl exec` runs it.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .env_clear()
            .envs(self.variables.iter().cloned());
        command.current_dir(&self.home).stdin(Stdio::null());
        command
    }

    /// `kctl node-agent run -- WORDS`.
    pub fn under_run(&self, words: &[&str]) -> Command {
        self.command(
            &[
                &[kctl_binary().to_str().unwrap(), "node-agent", "run", "--"],
                words,
            ]
            .concat(),
        )
    }

    pub fn spawn(&self, mut command: Command) -> Container {
        let log = self.home.join("container.log");
        let file = File::create(&log).unwrap();
        command.stdout(Stdio::null()).stderr(file);
        Container {
            child: command.spawn().unwrap(),
            log,
            prefix: self.home.join("prefix"),
        }
    }

    /// Runs `kong start` under `run`, and waits until the cluster shows the node with its Kong.
    pub fn start(&self, cluster: &Cluster) -> Container {
        let container = self.spawn(self.under_run(&[self.kong(), "start"]));
        self.until_up(cluster);
        container
    }

    pub fn until_up(&self, cluster: &Cluster) {
        until("the pod's Kong", || self.loaded());
        until("the pod's agent", || {
            self.view(cluster).filter(|node| node["ready"] == true)
        });
    }

    /// The plugins that the pod's Kong has loaded, if it answers.
    pub fn loaded(&self) -> Option<Value> {
        let (_, root) = get(text(&self.node, "admin")).ok()?;
        Some(root["plugins"]["available_on_server"].clone()).filter(Value::is_object)
    }

    /// The pod's entry in the cluster's list of nodes.
    pub fn view(&self, cluster: &Cluster) -> Option<Value> {
        let status = cluster.json(&["status"]);
        status["nodes"]
            .as_array()?
            .iter()
            .find(|node| node["id"] == self.node["id"])
            .cloned()
    }
}

/// The first process of a container. Dropping it kills all processes of the container.
#[derive(Debug)]
pub struct Container {
    child: Child,
    log: PathBuf,
    prefix: PathBuf,
}

impl Container {
    pub fn pid(&self) -> Value {
        self.child.id().into()
    }

    /// The pid of nginx's master.
    pub fn master(&self) -> Value {
        fs::read_to_string(self.prefix.join("pids/nginx.pid"))
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    }

    /// The pid of the agent, while one runs.
    pub fn agent(&self) -> Option<Value> {
        let is_agent = |pid: &u32| {
            let words = Process::new(pid.cast_signed()).and_then(|process| process.cmdline());
            words.is_ok_and(|words| {
                words
                    .first()
                    .is_some_and(|program| program == "kctl-node-agent")
            })
        };
        children(self.child.id())
            .into_iter()
            .find(is_agent)
            .map(Value::from)
    }

    /// The pids of all processes below the first one.
    pub fn descendants(&self) -> Vec<u32> {
        let mut found = children(self.child.id());
        let mut at = 0;
        while let Some(pid) = found.get(at) {
            found.extend(children(*pid));
            at += 1;
        }
        found
    }

    /// Its standard error.
    pub fn said(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits for its end.
    pub fn exit_code(&mut self) -> Option<i32> {
        until("the container to end", || self.child.try_wait().unwrap()).code()
    }

    /// Sends a signal, named as for `kill`, and waits for the end.
    pub fn stop(&mut self, name: &str) -> Option<i32> {
        signal(&self.pid(), name);
        self.exit_code()
    }
}

fn children(pid: u32) -> Vec<u32> {
    let listed =
        Process::new(pid.cast_signed()).and_then(|process| process.task_main_thread()?.children());
    listed.unwrap_or_default()
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let said = self.said();
            let tail: Vec<_> = said.lines().rev().take(60).collect();
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                tail.into_iter().rev().collect::<Vec<_>>().join("\n")
            );
        }
        if self.is_running() {
            let pids = [self.child.id()]
                .into_iter()
                .chain(self.descendants())
                .map(|pid| pid.to_string());
            let _gone = Command::new("kill").arg("-KILL").args(pids).output();
            let _gone = self.child.wait();
        }
    }
}
