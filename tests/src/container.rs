//! Imitates containers in which Kong runs under `kctl node-agent run`, without a container runtime.
//!
//! As in a container, variables hold all settings and logs go to standard error. A [`Pod`] has the
//! files and variables; a [`Container`] is one run of its processes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kctl_stand_in::dev::ports;
use procfs::process::Process;
use serde_json::Value;

use crate::cluster::{Cluster, get, kctl_binary, print_log_tail};
use crate::dev_node::DevNode;
use crate::kong_nodes::str_field;
use crate::process::{signal, wait_for_exit};
use crate::until;

/// How many lines of the log a failed test prints.
const LOG_TAIL_LINES: usize = 60;

/// The files and variables of a container. They outlive its processes, like the volumes of a pod.
#[derive(Debug)]
pub struct Pod {
    pub home: PathBuf,
    /// Has only `id`, `kong`, `prefix`, `admin` and `proxy`.
    pub node: DevNode,
    pub variables: Vec<(String, String)>,
}

impl Pod {
    /// A pod of the default group, on the database of the cluster's first node.
    pub fn new(cluster: &Cluster, id: &str) -> Self {
        let first_node = &cluster.nodes()[0];
        let home = cluster.temp().join(id);
        fs::create_dir_all(&home).unwrap();
        let addresses: Vec<_> = ports::reserve(3)
            .unwrap()
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        let [admin, proxy, status] = [0, 1, 2].map(|n: usize| &addresses[n]);
        let node = DevNode {
            id: id.into(),
            kong: first_node.kong.clone(),
            prefix: home.join("prefix").display().to_string(),
            admin: format!("http://{admin}"),
            proxy: format!("http://{proxy}"),
            ..DevNode::default()
        };
        let mut pod = Self {
            home,
            node,
            variables: Vec::new(),
        };

        let conf = fs::read_to_string(&first_node.conf).unwrap();
        for (key, value) in conf.lines().filter_map(|line| line.split_once(" = ")) {
            if key == "database" || key.starts_with("pg_") {
                pod.set_variable(&format!("KONG_{}", key.to_uppercase()), value);
            }
        }

        let token = cluster.json(&["node", "token", "create"]);
        let [dir, prefix, etc] = ["kctl", "prefix/", "etc"].map(|name| pod.path(name));
        let bin = Path::new(&first_node.kong).parent().unwrap().display();
        let path = format!("{bin}:{}", std::env::var("PATH").unwrap());
        for (name, value) in [
            ("PATH", path.as_str()),
            ("KCTL_JOIN_TOKEN", str_field(&token, "token")),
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
            pod.set_variable(name, value);
        }
        pod
    }

    /// The path of Kong's executable. Tests call it by this path, because the stand-in would
    /// otherwise read the machine's kong.conf.
    pub fn kong(&self) -> &str {
        &self.node.kong
    }

    /// The path of a file in the pod's directory.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.home.display())
    }

    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.unset_variable(name);
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// Removes a variable and returns its value.
    pub fn unset_variable(&mut self, name: &str) -> Option<String> {
        let index = self.variables.iter().position(|(key, _)| key == name)?;
        Some(self.variables.remove(index).1)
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

    /// Builds the command `kctl node-agent run -- WORDS`.
    pub fn supervised_command(&self, words: &[&str]) -> Command {
        let kctl = kctl_binary();
        let mut command = self.command(&[kctl.to_str().unwrap(), "node-agent", "run", "--"]);
        command.args(words);
        command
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
        let container = self.spawn(self.supervised_command(&[self.kong(), "start"]));
        self.wait_until_ready(cluster);
        container
    }

    pub fn wait_until_ready(&self, cluster: &Cluster) {
        until("the pod's Kong", || self.loaded_plugins());
        until("the pod's agent", || {
            self.view(cluster).filter(|node| node["ready"] == true)
        });
    }

    /// The plugins that the pod's Kong has loaded, if it answers.
    pub fn loaded_plugins(&self) -> Option<Value> {
        let (_, root) = get(&self.node.admin).ok()?;
        Some(root["plugins"]["available_on_server"].clone()).filter(Value::is_object)
    }

    /// The pod's entry in the cluster's list of nodes.
    pub fn view(&self, cluster: &Cluster) -> Option<Value> {
        let status = cluster.json(&["status"]);
        status["nodes"]
            .as_array()?
            .iter()
            .find(|node| node["id"] == self.node.id)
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
    pub fn master_pid(&self) -> Value {
        fs::read_to_string(self.prefix.join("pids/nginx.pid"))
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    }

    /// The pid of the agent, while one runs.
    pub fn agent_pid(&self) -> Option<Value> {
        children(self.child.id())
            .into_iter()
            .find(|pid| is_agent(*pid))
            .map(Value::from)
    }

    /// The pids of all processes below the first one.
    pub fn descendants(&self) -> Vec<u32> {
        let mut pids = children(self.child.id());
        let mut index = 0;
        while let Some(pid) = pids.get(index) {
            pids.extend(children(*pid));
            index += 1;
        }
        pids
    }

    /// Everything that the container has written to standard error.
    pub fn read_log(&self) -> String {
        String::from_utf8_lossy_owned(fs::read(&self.log).unwrap_or_default())
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until the container ends. Returns its exit code, or `None` if a signal ended it.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        until("the container to end", || self.child.try_wait().unwrap()).code()
    }

    /// Sends a signal, named as for `kill`, and waits for the end.
    pub fn stop(&mut self, name: &str) -> Option<i32> {
        signal(&self.pid(), name);
        self.wait_for_exit()
    }
}

fn is_agent(pid: u32) -> bool {
    let words = Process::new(pid.cast_signed())
        .and_then(|process| process.cmdline())
        .unwrap_or_default();
    words
        .first()
        .is_some_and(|program| program == "kctl-node-agent")
}

fn children(pid: u32) -> Vec<u32> {
    let pids =
        Process::new(pid.cast_signed()).and_then(|process| process.task_main_thread()?.children());
    pids.unwrap_or_default()
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print_log_tail(&self.log, &self.read_log(), LOG_TAIL_LINES);
        }
        if self.is_running() {
            let pids = [vec![self.child.id()], self.descendants()].concat();
            let words = pids.iter().map(ToString::to_string);
            let _ = Command::new("kill").arg("-KILL").args(words).output();
            let _ = self.child.wait();
            // A runtime restarts a container only when all its processes have ended.
            if !std::thread::panicking() {
                pids.into_iter().for_each(|pid| wait_for_exit(&pid.into()));
            }
        }
    }
}
