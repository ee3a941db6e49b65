//! The fixture of the conformance tests: one stand-in Kong in a temporary directory.
//!
//! Every node has two workers and the test plugin `golden`, which sets a response header. Commands,
//! output and logs use placeholders such as `<CONF>` and `<PREFIX>` for the node's paths, as the
//! recordings of the real Kong do.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub const PROXY_PORT: u16 = 8000;
pub const ADMIN_PORT: u16 = 8001;
pub const STATUS_PORT: u16 = 8007;
pub const WORKERS: usize = 2;
/// The status of an [`Answer`] if the connection was refused or closed.
pub const NO_ANSWER: u16 = 0;

/// The handler of `golden`, a valid plugin. Its header shows its version and its configured value.
pub const GOLDEN_HANDLER: &str = r#"local H = { PRIORITY = 1000, VERSION = "1.0.0" }
function H:header_filter(conf)
  kong.response.set_header("X-Golden", "golden " .. H.VERSION .. " " .. tostring(conf.value))
end
return H
"#;

/// The schema of `golden`. Other test plugins use it too.
pub const GOLDEN_SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"
return {
  name = "golden",
  fields = {
    { protocols = typedefs.protocols_http },
    { config = {
        type = "record",
        fields = {
          { value = { type = "string", required = true, default = "hi" } },
          { limit = { type = "integer", between = { 1, 10 } } },
          { mode = { type = "string", one_of = { "a", "b" } } },
        },
    } },
  },
}
"#;

/// A configuration with the route `/a`. The stand-in itself answers for the host `standin-delay`,
/// after the seconds in the query's `delay`.
pub const ONE_ROUTE_CONFIG: &str = r#"_format_version: "3.0"
services:
- name: s1
  url: http://standin-delay
  routes:
  - name: r1
    paths: ["/a"]
"#;

/// A declarative configuration without entities.
pub const EMPTY_CONFIG: &str = "_format_version: \"3.0\"\n";

/// How long a request waits for data.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// An HTTP answer; header names are lower case.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// The answer of `/status/ready`.
#[derive(Debug)]
pub struct Readiness {
    pub status: u16,
    pub message: String,
}

/// Where a node keeps its entities.
pub enum Datastore<'a> {
    /// No database, but a declarative file with this text.
    Declarative(&'a str),
    /// A database in this directory, which several nodes can share.
    Database(&'a Path),
}

/// A Kong node. Dropping it kills its processes.
pub struct Node {
    pub root: tempfile::TempDir,
    pub ip: String,
    /// Lines of kong.conf by key.
    conf: Mutex<BTreeMap<String, String>>,
}

impl Node {
    /// A node that is not started, with the golden plugin on disk and enabled.
    pub fn new(datastore: &Datastore<'_>) -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(1);
        let root = tempfile::tempdir().unwrap();
        // Every node has its own loopback address, so ports never clash, even with other tests.
        let pid = std::process::id();
        let last = COUNT.fetch_add(1, Ordering::Relaxed);
        let ip = format!("127.{}.{}.{last}", 1 + (pid >> 8) % 254, pid & 0xff);
        let node = Self {
            root,
            ip,
            conf: Mutex::new(BTreeMap::new()),
        };
        let lua_path = format!("{}/?.lua;;", node.lua_dir().display());
        for (key, value) in [
            ("prefix", node.prefix().display().to_string()),
            ("proxy_listen", format!("{}:{PROXY_PORT}", node.ip)),
            ("admin_listen", format!("{}:{ADMIN_PORT}", node.ip)),
            ("status_listen", format!("{}:{STATUS_PORT}", node.ip)),
            ("admin_gui_listen", "off".to_owned()),
            ("anonymous_reports", "off".to_owned()),
            ("nginx_worker_processes", WORKERS.to_string()),
            ("lua_package_path", lua_path),
            ("plugins", "bundled,golden".to_owned()),
            ("db_update_frequency", "0.2".to_owned()),
            ("worker_state_update_frequency", "0.2".to_owned()),
        ] {
            node.conf.lock().unwrap().insert(key.to_owned(), value);
        }
        match datastore {
            Datastore::Declarative(text) => {
                let file = node.path("config.yml");
                fs::write(&file, text).unwrap();
                node.set_conf("database", "off");
                node.set_conf("declarative_config", &file.display().to_string());
            }
            Datastore::Database(directory) => {
                node.set_conf("database", "postgres");
                node.set_conf("pg_host", &directory.display().to_string());
            }
        }
        node.write_handler("golden", GOLDEN_HANDLER);
        node
    }

    /// A running node without a database, with a route `/a`.
    pub fn dbless() -> Self {
        let node = Self::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
        node.start();
        node
    }

    /// A running node on a database, with a route `/a`.
    pub fn database(directory: &Path) -> Self {
        let node = Self::new(&Datastore::Database(directory));
        node.start();
        node.create("/services", r#"{"name":"s1","url":"http://standin-delay"}"#);
        node.create("/services/s1/routes", r#"{"name":"r1","paths":["/a"]}"#);
        node.reload_and_wait();
        node
    }

    /// Runs a test on a node without a database, and then on one with a database.
    pub fn on_each_datastore(test: impl Fn(&Self)) {
        test(&Self::dbless());
        let directory = tempfile::tempdir().unwrap();
        test(&Self::database(directory.path()));
    }

    pub fn has_database(&self) -> bool {
        self.conf.lock().unwrap()["database"] != "off"
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn prefix(&self) -> PathBuf {
        self.path("kong")
    }

    pub fn lua_dir(&self) -> PathBuf {
        self.path("lua")
    }

    pub fn conf_file(&self) -> PathBuf {
        self.path("kong.conf")
    }

    /// Sets a line of kong.conf.
    pub fn set_conf(&self, key: &str, value: &str) {
        self.conf
            .lock()
            .unwrap()
            .insert(key.to_owned(), value.to_owned());
        self.write_conf();
    }

    /// Deletes a line of kong.conf.
    pub fn unset_conf(&self, key: &str) {
        self.conf.lock().unwrap().remove(key);
        self.write_conf();
    }

    fn write_conf(&self) {
        let text: String = self
            .conf
            .lock()
            .unwrap()
            .iter()
            .map(|(key, value)| format!("{key} = {value}\n"))
            .collect();
        fs::write(self.conf_file(), text).unwrap();
    }

    /// Writes a plugin's modules over whatever it had before.
    pub fn write_plugin(&self, name: &str, modules: &[(&str, &str)]) {
        let directory = self.lua_dir().join("kong/plugins").join(name);
        // The directory may not exist.
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory).unwrap();
        for (module, text) in modules {
            let file = directory.join(format!("{module}.lua"));
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
    }

    /// Writes a plugin that has this handler and the schema of `golden`.
    pub fn write_handler(&self, name: &str, handler: &str) {
        let modules = [("handler", handler), ("schema", GOLDEN_SCHEMA)];
        self.write_plugin(name, &modules);
    }

    /// Runs `kong` with the words of `line`, in which `<CONF>`, `<PREFIX>` and `<TMP>` are
    /// replaced.
    pub fn kong(&self, line: &str) -> CommandOutput {
        self.kong_with_env(line, &[])
    }

    pub fn kong_with_env(&self, line: &str, env: &[(&str, &str)]) -> CommandOutput {
        let conf = self.conf_file();
        let prefix = self.prefix();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kong"));
        for word in line.split_whitespace() {
            command.arg(
                word.replace("<CONF>", &conf.display().to_string())
                    .replace("<TMP>", &self.root.path().display().to_string())
                    .replace("<PREFIX>", &prefix.display().to_string()),
            );
        }
        command
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .envs(env.iter().copied())
            .current_dir("/");
        let output = command.output().unwrap();
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: self.with_placeholders(&String::from_utf8_lossy(&output.stdout)),
            stderr: self.with_placeholders(&String::from_utf8_lossy(&output.stderr)),
        }
    }

    /// Runs `kong config parse` in a scratch prefix, which loads the plugins that kong.conf lists.
    pub fn parse_empty_config(&self) -> CommandOutput {
        fs::write(self.path("empty.yml"), EMPTY_CONFIG).unwrap();
        self.kong("config parse <TMP>/empty.yml -c <CONF> -p <TMP>/scratch")
    }

    /// The text with this node's paths replaced by the placeholders of the recordings.
    pub fn with_placeholders(&self, text: &str) -> String {
        text.replace(&self.conf_file().display().to_string(), "<CONF>")
            .replace(&self.prefix().display().to_string(), "<PREFIX>")
            .replace(&self.lua_dir().display().to_string(), "<LUA_PATH>")
            .replace(&self.root.path().display().to_string(), "<TMP>")
            .replace("/usr/local/share/lua/5.1", "<KONG_LUA>")
            .replace("/usr/local/openresty", "<OPENRESTY>")
    }

    /// Starts the node, and waits for every worker: the first one answers before the others run.
    pub fn start(&self) {
        let output = self.kong("start -c <CONF>");
        assert_eq!(output.code, 0, "{output:?}");
        let count = self.conf.lock().unwrap()["nginx_worker_processes"].clone();
        self.wait_until("every worker serves", || {
            self.workers().len().to_string() == count
                && self.get("/status").status == 200
                && !self.readiness().message.contains("not yet complete")
        });
    }

    /// Runs `kong reload` like an operator. It exits 0 even if the reload fails.
    pub fn reload(&self) {
        let output = self.kong("reload -c <CONF> -p <PREFIX>");
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(output.stdout, "Kong reloaded\n", "{output:?}");
        assert_eq!(output.stderr, "", "{output:?}");
    }

    /// Reloads, and waits until only new workers are left and the node is ready.
    pub fn reload_and_wait(&self) {
        let old = self.workers();
        self.reload();
        self.wait_until("new workers replaced the old", || self.has_replaced(&old));
        self.wait_until("the node is ready", || self.readiness().status == 200);
    }

    /// Reloads, creates a plugin entity and reloads again, so that every worker has it. Without the
    /// second reload, each worker would load it on its own timer.
    pub fn configure_plugin(&self, body: &str) -> Value {
        self.reload_and_wait();
        let created = self.post("/plugins", body);
        assert_eq!(created.status, 201, "{created:?}");
        self.reload_and_wait();
        created.json()
    }

    /// Reloads and waits for the refusal in the log; returns the log's new text.
    pub fn reload_expecting_refusal(&self) -> String {
        let old = self.workers();
        let from = self.log().len();
        self.reload();
        self.wait_until("the refusal is logged", || {
            let log = self.log();
            log[from..].contains("init_by_lua error") && log.ends_with('\n')
        });
        assert_eq!(self.workers(), old, "a refused reload keeps the workers");
        self.log()[from..].to_owned()
    }

    pub fn master_pid(&self) -> Option<i32> {
        fs::read_to_string(self.prefix().join("pids/nginx.pid"))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// Children of the master with their titles. A fresh fork has the master's title, and is no
    /// worker yet.
    pub fn workers(&self) -> BTreeMap<i32, String> {
        let Some(master) = self.master_pid() else {
            return BTreeMap::new();
        };
        let mut workers = children(master);
        workers.retain(|_, title| !title.starts_with("nginx: master process"));
        workers
    }

    /// Whether the node has a complete set of workers, and none of the `old` ones.
    pub fn has_replaced(&self, old: &BTreeMap<i32, String>) -> bool {
        let workers = self.workers();
        workers.len() == WORKERS && workers.keys().all(|pid| !old.contains_key(pid))
    }

    /// The number of workers that only finish their open requests.
    pub fn draining_workers(&self) -> usize {
        self.workers()
            .values()
            .filter(|title| *title == "nginx: worker process is shutting down")
            .count()
    }

    /// Sends HUP to the master. Unlike `kong reload`, this does not rewrite the prefix.
    pub fn send_hup(&self) {
        send_signal(self.master_pid().unwrap(), Signal::HUP).unwrap();
    }

    pub fn log(&self) -> String {
        let raw = fs::read_to_string(self.prefix().join("logs/error.log")).unwrap_or_default();
        self.with_placeholders(&raw)
    }

    /// A line of `.kong_env`.
    pub fn kong_env_line(&self, key: &str) -> Option<String> {
        let text = fs::read_to_string(self.prefix().join(".kong_env")).ok()?;
        let start = format!("{key} = ");
        text.lines()
            .find_map(|line| line.strip_prefix(&start))
            .map(str::to_owned)
    }

    /// Sends `GET` to the Admin API.
    pub fn get(&self, path: &str) -> Answer {
        self.http("GET", ADMIN_PORT, path, None)
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        self.http("POST", ADMIN_PORT, path, Some(body))
    }

    /// Creates an entity through the Admin API, which must accept it.
    #[track_caller]
    pub fn create(&self, path: &str, body: &str) -> Value {
        let answer = self.post(path, body);
        assert_eq!(answer.status, 201, "{answer:?}");
        answer.json()
    }

    /// Posts a declarative configuration to a node without a database.
    pub fn post_config(&self, yaml: &str) -> Answer {
        self.post("/config", &serde_json::json!({"config": yaml}).to_string())
    }

    pub fn send(&self, method: &str, path: &str, body: &str) -> Answer {
        self.http(method, ADMIN_PORT, path, Some(body))
    }

    pub fn delete(&self, path: &str) -> Answer {
        self.http("DELETE", ADMIN_PORT, path, None)
    }

    pub fn connect_to_proxy(&self) -> TcpStream {
        TcpStream::connect((self.ip.as_str(), PROXY_PORT)).unwrap()
    }

    /// Starts a request whose response never ends. It occupies a worker until the stream is
    /// dropped.
    pub fn open_endless_request(&self) -> TcpStream {
        let mut stream = self.connect_to_proxy();
        write!(stream, "GET /a?delay=forever HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        // The first byte shows that a worker has the request.
        stream.read_exact(&mut [0]).unwrap();
        stream
    }

    /// Sends `GET` to the proxy.
    pub fn proxy(&self, path: &str) -> Answer {
        self.http("GET", PROXY_PORT, path, None)
    }

    /// Value of the golden plugin's header on the proxy.
    pub fn golden_header(&self) -> Option<String> {
        self.proxy("/a").headers.remove("x-golden")
    }

    pub fn readiness(&self) -> Readiness {
        let answer = self.http("GET", STATUS_PORT, "/status/ready", None);
        let body = serde_json::from_str::<Value>(&answer.body).unwrap_or_default();
        Readiness {
            status: answer.status,
            message: body["message"].as_str().unwrap_or_default().to_owned(),
        }
    }

    #[track_caller]
    pub fn assert_readiness(&self, status: u16, message: &str) {
        let readiness = self.readiness();
        assert_eq!(readiness.status, status, "{readiness:?}");
        assert_eq!(readiness.message, message);
    }

    /// Whether the answering worker has loaded a plugin.
    pub fn has_loaded(&self, plugin: &str) -> bool {
        self.get("/plugins/enabled").json()["enabled_plugins"]
            .as_array()
            .unwrap()
            .iter()
            .any(|name| name == plugin)
    }

    /// Sends one request on a connection of its own.
    pub fn http(&self, method: &str, port: u16, path: &str, body: Option<&str>) -> Answer {
        let address = format!("{}:{port}", self.ip).parse().unwrap();
        http(address, method, path, body).unwrap_or(Answer {
            status: NO_ANSWER,
            headers: BTreeMap::new(),
            body: String::new(),
        })
    }

    /// Polls until `done` returns true, or fails with `what`.
    pub fn wait_until(&self, what: &str, mut done: impl FnMut() -> bool) {
        crate::wait::until(what, || {
            if done() {
                return Some(());
            }
            // A timeout then shows the error log.
            crate::wait::record_observation(self.log());
            None
        });
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let Some(master) = self.master_pid() else {
            return;
        };
        // Stop the master first, so that it forks no workers while its children are killed. Any of
        // the processes may be gone already.
        let _ = send_signal(master, Signal::STOP);
        for pid in children(master).into_keys().chain([master]) {
            let _ = send_signal(pid, Signal::KILL);
        }
    }
}

pub fn send_signal(pid: i32, signal: Signal) -> rustix::io::Result<()> {
    kill_process(Pid::from_raw(pid).ok_or(rustix::io::Errno::SRCH)?, signal)
}

pub fn kill_worker(pid: i32) {
    send_signal(pid, Signal::KILL).unwrap();
}

/// Sends a request on a connection of its own. A body is JSON or a form.
pub fn http(
    address: SocketAddr,
    method: &str,
    path: &str,
    body: Option<&str>,
) -> std::io::Result<Answer> {
    let kind = if body.is_some_and(|body| body.starts_with(['{', '['])) {
        "application/json"
    } else {
        "application/x-www-form-urlencoded"
    };
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let body = body.unwrap_or_default();
    // HTTP/1.0, so that the answer is neither chunked nor kept alive.
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\n\
         Host: {address}\r\n\
         Content-Type: {kind}\r\n\
         Content-Length: {}\r\n\r\n\
         {body}",
        body.len()
    )?;

    let mut text = Vec::new();
    stream.read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    let (head, body) = text
        .split_once("\r\n\r\n")
        .ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let mut lines = head.lines();
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1)?.parse().ok())
        .unwrap_or_default();
    let headers = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    Ok(Answer {
        status,
        headers,
        body: body.to_owned(),
    })
}

/// Pids and titles of a process's children.
pub fn children(parent: i32) -> BTreeMap<i32, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir("/proc").unwrap().filter_map(Result::ok) {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else {
            continue;
        };
        let Ok(stat) = fs::read_to_string(entry.path().join("stat")) else {
            continue;
        };
        // The state and the parent follow the name, which is in parentheses and may have spaces.
        let (_, after_name) = stat.rsplit_once(')').unwrap_or_default();
        let mut fields = after_name.split_whitespace();
        let is_zombie = fields.next() == Some("Z");
        let parent_pid = fields.next().and_then(|pid| pid.parse().ok());
        if parent_pid == Some(parent) && !is_zombie {
            let title = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let title = String::from_utf8_lossy(&title)
                .trim_end_matches('\0')
                .to_owned();
            found.insert(pid, title);
        }
    }
    found
}

/// What Kong's command line prints to stderr for an error with this message.
pub fn cli_error(message: &str) -> String {
    format!("Error: {message}\n\n  Run with --v (verbose) or --vv (debug) for more details\n")
}
