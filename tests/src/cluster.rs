//! A development cluster of real processes. Tests change it through `kctl` and inspect it through
//! Kong's own interfaces.
//!
//! `kctl dev` starts the processes and lists them in `dev.json`. A [`DevNode`] is an entry of that
//! file. So is a `member` of type [`Value`]: it has `id`, URLs such as `http`, `data_dir` and `pid`.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{LazyLock, OnceLock};

use kctl_protocol::proto::v1::ChangeView;
use reqwest::header::HeaderMap;
use serde_json::Value;
use tempfile::TempDir;

use crate::dev_node::DevNode;
use crate::process::{State, state};
use crate::wait::{record_observation, until};

/// How many lines of each log a failed test prints.
const LOG_TAIL_LINES: usize = 25;

/// A running cluster in a temporary directory. Dropping it stops all its processes.
#[derive(Debug)]
pub struct Cluster {
    pub dir: PathBuf,
    temp: TempDir,
}

/// The output and exit code of a `kctl` command.
#[derive(Debug)]
pub struct KctlOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl KctlOutput {
    /// Checks that the command succeeded, and returns what it printed.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.stdout
    }

    /// Checks that the command failed with an error that contains `words`.
    #[track_caller]
    pub fn fails_with(self, words: &str) {
        assert!(self.code != 0, "{words}: {self:?}");
        assert!(self.stderr.contains(words), "{words}: {self:?}");
    }
}

impl From<Output> for KctlOutput {
    fn from(output: Output) -> Self {
        record_observation(Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy_owned(output.stdout),
            stderr: String::from_utf8_lossy_owned(output.stderr),
        })
    }
}

static CHOSEN_KCTL: OnceLock<PathBuf> = OnceLock::new();

/// Makes [`kctl_binary`] return `path` for the rest of this process.
pub fn use_kctl_binary(path: PathBuf) {
    CHOSEN_KCTL.set(path).unwrap();
}

/// The executable built from this workspace, unless another one was chosen.
pub fn kctl_binary() -> PathBuf {
    match CHOSEN_KCTL.get() {
        Some(chosen) => chosen.clone(),
        None => find_built("kctl"),
    }
}

/// Finds an executable of this workspace. Cargo puts it beside `bench`, and some directories above
/// the tests' executables.
pub(crate) fn find_built(name: &str) -> PathBuf {
    let running = std::env::current_exe().unwrap();
    let mut candidates = running.ancestors().skip(1).map(|dir| dir.join(name));
    candidates.find(|path| path.is_file()).unwrap_or_else(|| {
        panic!(
            "{name} is not built near {}: cargo build --workspace --bins",
            running.display()
        )
    })
}

impl Cluster {
    /// Starts members, nodes and agents, and waits until all are healthy.
    ///
    /// The nodes are stand-ins (simulated Kongs), unless `KCTL_TEST_KONG` and `KCTL_TEST_PG` name a
    /// real Kong and a Postgres server.
    pub fn start(members: usize, nodes: usize) -> Self {
        Self::start_with(members, nodes, &[])
    }

    /// Like [`Self::start`], with more flags for `kctl dev`. With `--no-restart`, a process that a
    /// test ends stays down.
    pub fn start_with(members: usize, nodes: usize, extra_flags: &[&str]) -> Self {
        Self::start_with_binary(&kctl_binary(), members, nodes, extra_flags)
    }

    /// Like [`Self::start_with`], with the processes of another executable.
    pub fn start_with_binary(
        kctl: &Path,
        members: usize,
        nodes: usize,
        extra_flags: &[&str],
    ) -> Self {
        let temp = tempfile::Builder::new()
            .prefix("kctl-e2e-")
            .tempdir()
            .unwrap();
        // The workers of a real Kong run as another user.
        std::fs::set_permissions(
            temp.path(),
            std::os::unix::fs::PermissionsExt::from_mode(0o755),
        )
        .unwrap();
        let cluster = Self {
            dir: temp.path().join("dev"),
            temp,
        };

        let dir = cluster.dir.to_str().unwrap().to_owned();
        let members = members.to_string();
        let nodes = nodes.to_string();
        let mut args = vec![
            "dev",
            "--detach",
            "--dir",
            &dir,
            "--members",
            &members,
            "--nodes",
            &nodes,
        ];
        args.extend(extra_flags);
        let real_kong = ["KCTL_TEST_KONG", "KCTL_TEST_PG"].map(|key| std::env::var(key).ok());
        if let [Some(kong), Some(postgres)] = &real_kong {
            args.extend(["--kong", kong]);
            if !extra_flags.contains(&"--pg") {
                args.extend(["--pg", postgres]);
            }
        }
        KctlOutput::from(cluster.command_with_binary(kctl, &args).output().unwrap()).ok();
        cluster
    }

    /// The current entry of a node in `dev.json`.
    pub fn node(&self, id: &str) -> DevNode {
        self.nodes().into_iter().find(|n| n.id == id).unwrap()
    }

    /// How many SIGHUPs the node's Kong master has received.
    pub fn sighup_count(&self, node: &DevNode) -> usize {
        let log = Path::new(&node.prefix).join("logs/error.log");
        std::fs::read_to_string(log)
            .unwrap()
            .matches("signal 1 (SIGHUP) received")
            .count()
    }

    /// A directory for the test's own files, which is deleted with the cluster.
    pub fn temp(&self) -> &Path {
        self.temp.path()
    }

    /// Builds a `kctl` command that talks to this cluster as its administrator.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_with_binary(&kctl_binary(), args)
    }

    /// Like [`Self::command`], with another executable.
    pub fn command_with_binary(&self, kctl: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(kctl);
        command
            .args(args)
            .env("KCTL_CONFIG", self.dir.join("kctl.toml"))
            .env("NO_COLOR", "1");
        command.env("KCTL_TEST_ETC", self.dir.join("etc"));
        command
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.command(args).output().unwrap().into()
    }

    /// Runs `kctl … -o json` and parses its output.
    pub fn json(&self, args: &[&str]) -> Value {
        let output = self.kctl(&[args, &["-o", "json"]].concat());
        assert_eq!(output.code, 0, "{args:?}: {output:?}");
        serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{args:?}: {e}: {output:?}"))
    }

    /// Like [`Self::json`], but returns `None` if the command prints no JSON. Use it for polling.
    pub fn try_json(&self, args: &[&str]) -> Option<Value> {
        serde_json::from_str(&self.kctl(&[args, &["-o", "json"]].concat()).stdout).ok()
    }

    pub fn install(&self, path: &Path) -> KctlOutput {
        self.install_with(path, &[])
    }

    /// Like [`Self::install`], with more flags.
    pub fn install_with(&self, path: &Path, flags: &[&str]) -> KctlOutput {
        let install = ["plugin", "install", path.to_str().unwrap(), "--all-nodes"];
        self.kctl(&[&install, flags].concat())
    }

    /// Installs without the linter, to see how Kong itself reacts to the plugin.
    pub fn install_without_lint(&self, path: &Path) -> KctlOutput {
        self.install_with(path, &["--no-lint"])
    }

    pub fn remove(&self, name: &str) -> KctlOutput {
        self.kctl(&["plugin", "remove", name, "--all-nodes", "--yes"])
    }

    /// Undoes the plugin's last install, upgrade or removal that has not failed. Later changes of
    /// its configurations stay.
    pub fn undo_release(&self, name: &str, flags: &[&str]) -> KctlOutput {
        let changes = self.json(&["history", "--plugin", name]);
        let changes: Vec<ChangeView> = serde_json::from_value(changes).unwrap();
        let has_release = |change: &&ChangeView| {
            let mut releases = change.steps.iter().flat_map(|step| &step.releases);
            change.outcome != "failed" && releases.any(|release| release.plugin == name)
        };
        let id = changes.iter().find(has_release).unwrap().id.to_string();
        self.kctl(&[&["undo", &id, "--plugin", name, "--yes"], flags].concat())
    }

    /// Whether Kong has the configurations of change `id`, and what the check on traffic saw.
    pub fn config_result(&self, id: &str) -> Value {
        let change = self.json(&["history", id]);
        let steps = change["steps"].as_array().unwrap().iter();
        let mut results = steps.map(|step| step["result"].clone());
        results.find(Value::is_object).unwrap_or_default()
    }

    /// The current `dev.json`. A process that has ended has the pid 0, even before the supervisor
    /// has noticed.
    pub fn dev_json(&self) -> Value {
        let text = std::fs::read_to_string(self.dir.join("dev.json")).unwrap();
        let mut dev: Value = serde_json::from_str(&text).unwrap();
        for (list, key) in [
            ("members", "pid"),
            ("nodes", "agent_pid"),
            ("nodes", "kong_pid"),
        ] {
            for entry in dev[list].as_array_mut().unwrap() {
                if state(&entry[key]) == State::Ended {
                    entry[key] = 0.into();
                }
            }
        }
        dev
    }

    pub fn nodes(&self) -> Vec<DevNode> {
        serde_json::from_value(self.dev_json()["nodes"].take()).unwrap()
    }

    pub fn members(&self) -> Vec<Value> {
        self.dev_json()["members"].as_array().unwrap().clone()
    }

    /// The version of `plugin` that the node's Admin API reports, or `None` if the plugin is not
    /// loaded.
    pub fn loaded_version(&self, node: &DevNode, plugin: &str) -> Option<String> {
        let (_, root) = get(&format!("{}/", node.admin)).ok()?;
        let entry = &root["plugins"]["available_on_server"][plugin];
        if entry.is_null() || entry == &Value::Bool(false) {
            return None;
        }
        Some(entry["version"].as_str().unwrap_or_default().to_owned())
    }

    pub fn loaded_priority(&self, node: &DevNode, plugin: &str) -> Option<u64> {
        let (_, root) = get(&format!("{}/", node.admin)).ok()?;
        root["plugins"]["available_on_server"][plugin]["priority"].as_u64()
    }

    /// The loaded version of `plugin` on each node.
    pub fn loaded_versions(&self, plugin: &str) -> Vec<Option<String>> {
        self.nodes()
            .iter()
            .map(|n| self.loaded_version(n, plugin))
            .collect()
    }

    /// The entities of `plugin` according to the node's Admin API; `None` if that does not answer.
    pub fn entities(&self, node: &DevNode, plugin: &str) -> Option<Vec<Value>> {
        let (_, list) = get(&format!("{}/plugins", node.admin)).ok()?;
        Some(
            list["data"]
                .as_array()?
                .iter()
                .filter(|p| p["name"] == plugin)
                .cloned()
                .collect(),
        )
    }

    /// The value of `plugins` in the node's kong.conf.
    pub fn plugins_directive(&self, node: &DevNode) -> String {
        let text = std::fs::read_to_string(&node.conf).unwrap();
        let line = text
            .lines()
            .rev()
            .find(|l| l.trim_start().starts_with("plugins"));
        line.and_then(|l| l.split_once('='))
            .map_or("bundled".into(), |(_, v)| v.trim().to_owned())
    }

    /// Lua files of `plugin` below a node's directory.
    pub fn plugin_files(&self, node: &DevNode, plugin: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut pending_dirs = vec![PathBuf::from(&node.lua_dir)];
        while let Some(dir) = pending_dirs.pop() {
            for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
                let path = entry.path();
                let kind = entry.file_type().unwrap();
                if kind.is_dir() {
                    pending_dirs.push(path);
                } else if kind.is_file() && path.components().any(|c| c.as_os_str() == plugin) {
                    files.push(path);
                }
            }
        }
        record_observation(files)
    }

    /// Everything on a node that a rejected plugin must not change.
    pub fn footprint(&self, node: &DevNode) -> String {
        let read = |p: PathBuf| std::fs::read_to_string(p).unwrap_or_default();
        let prefix = PathBuf::from(&node.prefix);
        let env = read(prefix.join(".kong_env"));
        let mut env: Vec<_> = env.lines().collect();
        env.sort_unstable();
        let (_, root) = get(&format!("{}/", node.admin)).unwrap();
        format!(
            "{}\n{}\n{}",
            read(node.conf.clone().into()),
            env.join("\n"),
            root["pids"]
        )
    }

    pub fn operation(&self, id: &str) -> Value {
        self.json(&["operation", "status", id])
    }

    /// The newest operation, in any phase.
    pub fn newest_operation(&self) -> Value {
        let list = self.json(&["operation", "list"]);
        let list = list
            .as_array()
            .cloned()
            .or_else(|| list["operations"].as_array().cloned())
            .unwrap();
        list.into_iter().next().unwrap()
    }

    /// Waits until the operation reports that it waits for `reason`.
    #[track_caller]
    pub fn wait_for_reason(&self, id: &str, reason: &str) -> Value {
        until(&format!("{reason} of {id}"), || {
            view_if_waiting(self.try_json(&["operation", "status", id])?, reason)
        })
    }

    /// Continues an operation that waits because of `--pause-after` or a long `--bake`.
    #[track_caller]
    pub fn promote(&self, id: &str) {
        self.kctl(&["operation", "promote", id, "--detach"]).ok();
    }

    pub fn wait_until_ended(&self, id: &str) -> Value {
        until(&format!("operation {id} to end"), || {
            let view = self.try_json(&["operation", "status", id])?;
            matches!(
                view["phase"].as_str()?,
                "Succeeded" | "Failed" | "Aborted" | "Compensated"
            )
            .then_some(view)
        })
    }

    /// The id of the leader, which may be a member that a test started itself.
    pub fn leader_id(&self) -> u64 {
        until("a leader", || {
            self.try_json(&["cluster", "status"])?["leader"].as_u64()
        })
    }

    /// A follower's entry in `dev.json`, once the cluster has [settled](Self::settle).
    pub fn follower(&self) -> Value {
        self.settle();
        let leader = self.leader_id();
        self.members()
            .into_iter()
            .find(|m| m["id"] != leader)
            .unwrap()
    }

    /// The leader's entry in `dev.json`.
    pub fn leader(&self) -> Value {
        let leader = self.leader_id();
        self.members()
            .into_iter()
            .find(|m| m["id"] == leader)
            .unwrap()
    }

    /// Stops each Kong that a test started in addition to those of `kctl dev`.
    fn stop_extra_kongs(&self) {
        let dev = std::fs::read_to_string(self.dir.join("dev.json")).unwrap_or_default();
        for home in std::fs::read_dir(self.dir.join("nodes"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let prefix = home.path().join("prefix");
            let is_in_dev_json = dev.contains(&format!("{:?}", prefix.display().to_string()));
            if !is_in_dev_json
                && let Ok(pid) = std::fs::read_to_string(prefix.join("pids/nginx.pid"))
            {
                let _ = Command::new("kill").arg(pid.trim()).output();
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let dir = self.dir.to_str().unwrap_or_default().to_owned();
        if std::thread::panicking() {
            for entry in std::fs::read_dir(self.dir.join("log"))
                .into_iter()
                .flatten()
                .flatten()
            {
                let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
                print_log_tail(&entry.path(), &text, LOG_TAIL_LINES);
            }
        }
        self.stop_extra_kongs();
        let _ = self.command(&["dev", "down", "--dir", &dir]).output();
    }
}

/// Prints the last `count` lines of the log at `path`, whose content is `text`.
pub(crate) fn print_log_tail(path: &Path, text: &str, count: usize) {
    let lines: Vec<_> = text.lines().collect();
    let tail = &lines[lines.len().saturating_sub(count)..];
    eprintln!("--- {}\n{}", path.display(), tail.join("\n"));
}

/// Returns the view of an operation if it waits for `reason`. Panics if it has ended instead.
pub(crate) fn view_if_waiting(view: Value, reason: &str) -> Option<Value> {
    let is_waiting = view["waiting_on"]
        .as_array()?
        .iter()
        .any(|wait| wait["reason"] == reason);
    assert!(
        is_waiting || view["finished_at"].is_null(),
        "it ended instead: {view:#}"
    );
    is_waiting.then_some(view)
}

/// A header of the node's proxy response for `path`.
pub fn proxy_header(node: &DevNode, path: &str, name: &str) -> Option<String> {
    let url = format!("{}{path}", node.proxy);
    let response = send_request(reqwest::Method::GET, &url, None).ok()?;
    Some(response.headers.get(name)?.to_str().ok()?.to_owned())
}

/// Sends a GET on a new connection.
pub fn get(url: &str) -> Result<(u16, Value), reqwest::Error> {
    request(reqwest::Method::GET, url, None)
}

/// Sends a request and returns its status and body. A body that is not JSON becomes a string.
pub fn request(
    method: reqwest::Method,
    url: &str,
    body: Option<Value>,
) -> Result<(u16, Value), reqwest::Error> {
    let HttpResponse { code, text, .. } = send_request(method, url, body)?;
    Ok((
        code,
        serde_json::from_str(&text).unwrap_or(Value::String(text)),
    ))
}

#[derive(Debug)]
struct HttpResponse {
    code: u16,
    headers: HeaderMap,
    text: String,
}

/// Keeps no connection, because each request has a runtime of its own.
static CLIENT: LazyLock<reqwest::Client> = LazyLock::new(|| {
    kctl_net::http::direct_client()
        .timeout(std::time::Duration::from_secs(10))
        .pool_max_idle_per_host(0)
        .build()
        .unwrap()
});

fn send_request(
    method: reqwest::Method,
    url: &str,
    body: Option<Value>,
) -> Result<HttpResponse, reqwest::Error> {
    record_observation(crate::web::block_on(async {
        let mut request = CLIENT.request(method, url).header("connection", "close");
        if let Some(body) = body {
            request = request.json(&body);
        }
        let response = request.send().await?;
        let code = response.status().as_u16();
        let headers = response.headers().clone();
        let text = response.text().await?;
        Ok(HttpResponse {
            code,
            headers,
            text,
        })
    }))
}
