//! One Kong in a temporary directory, without an agent or a cluster.
//!
//! A test starts a [`Node`], and observes Kong from outside.
//!
//! The Kong is the *stand-in*, this project's imitation, unless `KCTL_TEST_KONG` names a real one.
//! A *link directory*, `gen/N`, has the plugins that one configuration of Kong loads.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use kctl_stand_in::dev::ports;
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::find_built;
use crate::database::Database;
use crate::skip;

/// A valid schema. `NAME` stands for the plugin's name.
pub const SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"
return { name = "NAME", fields = {
  { protocols = typedefs.protocols_http },
  { config = { type = "record", fields = { { value = { type = "string", default = "hi" } } } } },
} }
"#;

/// A handler that contains `extra_code`.
pub fn handler(version: &str, extra_code: &str) -> String {
    format!(
        "local H = {{ PRIORITY = 1000, VERSION = \"{version}\" }}\n\
         {extra_code}\n\
         function H:access() end\n\
         return H\n"
    )
}

/// Everything on a node that a rejected change must not modify.
#[derive(Debug, PartialEq)]
pub struct Footprint {
    conf: String,
    /// The sorted lines of `.kong_env`, which `kong prepare` writes.
    pub prepared_settings: Vec<String>,
    worker_pids: Vec<i64>,
}

#[derive(Debug)]
pub struct Node {
    pub temp: TempDir,
    pub bin: PathBuf,
    /// The ports of the proxy, the Admin API and the Status API.
    pub ports: [u16; 3],
    /// Environment of `kong start`.
    pub environment: BTreeMap<String, String>,
    /// The user who runs Kong's commands; by default the user of the test.
    pub user: Option<u32>,
    /// Major and minor version of this Kong.
    pub version: (u16, u16),
    next_link_dir: std::sync::atomic::AtomicU64,
}

/// The real Kong that `KCTL_TEST_KONG` names, or else the stand-in.
pub fn kong_binary() -> PathBuf {
    std::env::var_os("KCTL_TEST_KONG").map_or_else(|| find_built("kong"), PathBuf::from)
}

/// Whether an answer to `GET /` lists fewer workers than Kong is to have. Old versions list none.
fn lacks_workers(root: &Value) -> bool {
    let wanted = root["configuration"]["nginx_main_worker_processes"]
        .as_str()
        .and_then(|count| count.parse().ok());
    let listed = root["pids"]["workers"].as_array().map(Vec::len);
    listed
        .zip(wanted)
        .is_some_and(|(listed, wanted)| listed < wanted)
}

impl Node {
    /// A node that is not started. It has no database, unless `extra_conf` names one.
    pub fn new(extra_conf: &str) -> Self {
        let temp = tempfile::Builder::new()
            .prefix("kctl-gw-")
            .tempdir()
            .unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let node = Self {
            temp,
            bin: kong_binary(),
            ports: ports::reserve(3).unwrap().try_into().unwrap(),
            environment: BTreeMap::new(),
            user: None,
            version: (3, 9),
            next_link_dir: 1.into(),
        };
        fs::create_dir_all(node.lua_dir().join("gen")).unwrap();

        let database = if extra_conf.contains("database =") {
            ""
        } else {
            "database = off\n"
        };
        let [proxy, admin, status] = node.ports;
        let text = format!(
            "# a node\n\
             prefix = {}\n\
             {database}proxy_listen = 127.0.0.1:{proxy}\n\
             admin_listen = 127.0.0.1:{admin}\n\
             status_listen = 127.0.0.1:{status}\n\
             admin_gui_listen = off\n\
             anonymous_reports = off\n\
             nginx_worker_processes = 2\n\
             {extra_conf}",
            node.prefix().display()
        );
        node.write_conf(&text);
        node
    }

    /// A started stand-in that plays this version of Kong. Returns `None` if the tests run on a
    /// real Kong.
    pub fn of_version(version: &str) -> Option<Self> {
        if std::env::var_os("KCTL_TEST_KONG").is_some() {
            skip("only the stand-in plays other versions");
            return None;
        }
        let mut node = Self::new("");
        let mut parts = version.split('.').map(|part| part.parse().unwrap());
        node.version = (parts.next().unwrap(), parts.next().unwrap());

        // The stand-in takes its version from the name of its executable.
        let bin = node.path(&format!("kong-{version}"));
        std::os::unix::fs::symlink(&node.bin, &bin).unwrap();
        node.bin = bin;
        let store = node.path("datastore");
        fs::create_dir(&store).unwrap();
        if !node.is_at_least(0, 9) {
            node.write_yaml_conf(&store);
        } else if !node.is_at_least(1, 1) {
            // DB-less mode does not exist yet.
            let store = store.display();
            let database = format!("database = postgres\npg_host = {store}\npg_database = kong\n");
            node.write_conf(&node.read_conf().replace("database = off\n", &database));
        }
        node.start();
        Some(node)
    }

    /// Writes the YAML configuration that Kong had before 0.9. Its keys changed in 0.6.
    fn write_yaml_conf(&self, store: &Path) {
        let [proxy, admin, _] = self.ports;
        let store = store.display();
        let plugins = if self.is_at_least(0, 6) {
            "custom_plugins:\n"
        } else {
            "plugins_available:\n  - jwt\n  - acl\n"
        };
        let listeners_and_database = if self.is_at_least(0, 6) {
            format!(
                "proxy_listen: \"127.0.0.1:{proxy}\"\nadmin_api_listen: \"127.0.0.1:{admin}\"\n\
                 database: postgres\npostgres:\n  host: \"{store}\"\n  database: kong\n"
            )
        } else {
            format!(
                "proxy_port: {proxy}\nadmin_api_port: {admin}\n\
                 databases_available:\n  cassandra:\n    properties:\n      \
                 contact_points:\n        - \"{store}\"\n"
            )
        };
        self.write_conf(&format!(
            "## A node\n{plugins}\nnginx_working_dir: {}\n{listeners_and_database}\
             nginx: |\n  worker_processes 2;\n  http {{\n    lua_package_path ';;';\n  }}\n",
            self.prefix().display()
        ));
    }

    /// Whether this Kong has at least the given version.
    pub fn is_at_least(&self, major: u16, minor: u16) -> bool {
        self.version >= (major, minor)
    }

    /// Whether the running Kong reports that it loaded the plugin.
    pub fn has_loaded(&self, plugin: &str) -> bool {
        let root = self.get("/").unwrap().1;
        let available = &root["plugins"]["available_on_server"];
        // Old versions list the names; newer ones have an object with a key for each.
        let listed = available
            .as_array()
            .is_some_and(|names| names.contains(&plugin.into()));
        listed || !available[plugin].is_null()
    }

    /// A started node with a database of its own, if a database is available.
    pub fn on_database() -> Option<(Self, Database)> {
        let node = Self::new("database = off\n");
        let database = Database::create(node.temp.path())?;
        let text = node
            .read_conf()
            .replace("database = off\n", &database.conf());
        node.write_conf(&(text + "db_update_frequency = 1\nworker_state_update_frequency = 1\n"));
        if database.needs_bootstrap() {
            let output = node.kong(&[
                "migrations",
                "bootstrap",
                "-c",
                node.conf().to_str().unwrap(),
            ]);
            assert!(output.status.success(), "{output:?}");
        }
        node.start();
        Some((node, database))
    }

    pub fn started(extra_conf: &str) -> Self {
        let node = Self::new(extra_conf);
        node.start();
        node
    }

    pub fn with_environment(mut self, pairs: &[(&str, &str)]) -> Self {
        self.environment = pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        self
    }

    /// Makes another user own the prefix and run Kong.
    pub fn run_by(mut self, user: u32) -> Self {
        fs::create_dir(self.prefix()).unwrap();
        std::os::unix::fs::chown(self.prefix(), Some(user), Some(user)).unwrap();
        if std::env::var_os("KCTL_TEST_KONG").is_none() {
            // Other users may have no access to the build directory, so copy Kong. Use `cp`: with
            // `fs::copy`, a child that another thread forks could inherit the open file, and Linux
            // does not execute a file that is open for writing.
            let copy = self.path("kong");
            assert!(
                Command::new("cp")
                    .arg(&self.bin)
                    .arg(&copy)
                    .status()
                    .unwrap()
                    .success()
            );
            self.bin = copy;
        }
        self.user = Some(user);
        self
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    pub fn conf(&self) -> PathBuf {
        self.path("kong.conf")
    }

    pub fn prefix(&self) -> PathBuf {
        self.path("p")
    }

    pub fn lua_dir(&self) -> PathBuf {
        self.path("kctl")
    }

    pub fn read_conf(&self) -> String {
        fs::read_to_string(self.conf()).unwrap()
    }

    pub fn write_conf(&self, text: &str) {
        fs::write(self.conf(), text).unwrap();
    }

    /// Runs a `kong` command as the node's user, with the node's environment.
    pub fn kong(&self, args: &[&str]) -> Output {
        self.kong_in(Path::new("/"), args)
    }

    fn kong_in(&self, directory: &Path, args: &[&str]) -> Output {
        let mut command = Command::new(&self.bin);
        command
            .args(args)
            .current_dir(directory)
            .env_clear()
            .envs(&self.environment);
        for key in ["PATH", "HOME"] {
            command.env(key, std::env::var_os(key).unwrap_or_default());
        }
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command.output().unwrap()
    }

    pub fn start(&self) {
        self.start_in(Path::new("/"));
    }

    /// Starts Kong in `directory`. Relative entries of its Lua path are resolved from there.
    pub fn start_in(&self, directory: &Path) {
        let conf = self.conf();
        let output = self.kong_in(directory, &["start", "-c", conf.to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
        // The first worker answers before nginx has started the second.
        crate::until("the Admin API and all workers", || {
            let (_, root) = self.get("/").ok()?;
            (!lacks_workers(&root)).then_some(())
        });
    }

    /// Runs `kong start` in the foreground, so that its process becomes the master.
    pub fn start_in_foreground(&self) -> std::process::Child {
        let mut command = Command::new(&self.bin);
        command
            .args(["start", "-c"])
            .arg(self.conf())
            .current_dir("/")
            .env_clear();
        for key in ["PATH", "HOME"] {
            command.env(key, std::env::var_os(key).unwrap_or_default());
        }
        command.stdout(std::process::Stdio::null()).spawn().unwrap()
    }

    pub fn stop(&self) {
        // nginx deletes its pid file shortly before it ends.
        let pid = self.pid();
        let _ = self.ask_to_stop();
        crate::until("the master to end", || {
            (!pid.is_some_and(is_alive)).then_some(())
        });
    }

    fn ask_to_stop(&self) -> Output {
        let conf = self.conf();
        let prefix = self.prefix();
        if self.is_at_least(0, 9) {
            self.kong(&["stop", "-p", prefix.to_str().unwrap()])
        } else {
            self.kong(&["stop", "-c", conf.to_str().unwrap()])
        }
    }

    /// The pid of the nginx master, according to its pid file.
    pub fn pid(&self) -> Option<i32> {
        let name = if self.is_at_least(0, 9) {
            "pids/nginx.pid"
        } else {
            "nginx.pid"
        };
        fs::read_to_string(self.prefix().join(name))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    pub fn is_up(&self) -> bool {
        self.pid().is_some_and(is_alive)
    }

    /// Sends a signal, such as `STOP`, to the nginx master.
    pub fn signal(&self, signal: &str) {
        let pid = self.pid().unwrap();
        assert!(
            Command::new("kill")
                .arg(format!("-{signal}"))
                .arg(pid.to_string())
                .status()
                .unwrap()
                .success()
        );
    }

    /// The URL of `path` on the Admin API.
    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.ports[1])
    }

    /// Sends a GET to the Admin API. Returns the status and the body.
    pub fn get(&self, path: &str) -> Result<(u16, Value), String> {
        get(&self.url(path))
    }

    /// The answer of the Status API's readiness check.
    pub fn ready(&self) -> (u16, Value) {
        get(&format!("http://127.0.0.1:{}/status/ready", self.ports[2])).unwrap()
    }

    /// Creates an entity, or loads a configuration, through the Admin API.
    #[track_caller]
    pub fn create(&self, path: &str, body: Value) {
        let (status, answer) = self.send("POST", path, body);
        assert_eq!(status, 201, "{path}: {answer}");
    }

    /// Sends a request to the Admin API. Returns the status and the body.
    pub fn send(&self, method: &str, path: &str, body: Value) -> (u16, Value) {
        request(method, &self.url(path), Some(body)).unwrap()
    }

    /// The version that Kong reports for the plugin.
    pub fn loaded(&self, plugin: &str) -> Option<String> {
        let root = self.get("/").unwrap().1;
        root["plugins"]["available_on_server"][plugin]["version"]
            .as_str()
            .map(str::to_owned)
    }

    /// The sorted pids of the workers, according to the Admin API.
    pub fn workers(&self) -> Vec<i64> {
        let root = self.get("/").unwrap().1;
        let mut pids: Vec<i64> = root["pids"]["workers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|v| v.as_i64().unwrap())
            .collect();
        pids.sort_unstable();
        pids
    }

    /// How many SIGHUPs the master has logged.
    pub fn reload_count(&self) -> usize {
        let log = fs::read_to_string(self.prefix().join("logs/error.log")).unwrap();
        log.matches("(SIGHUP) received").count()
    }

    /// The prepared settings, without the two that kctl changes.
    pub fn unmanaged_settings(&self) -> Vec<String> {
        let mut settings = self.footprint().prepared_settings;
        settings
            .retain(|line| !line.starts_with("plugins") && !line.starts_with("lua_package_path"));
        settings
    }

    pub fn footprint(&self) -> Footprint {
        let prepared = fs::read_to_string(self.prefix().join(".kong_env")).unwrap();
        let mut prepared: Vec<String> = prepared.lines().map(str::to_owned).collect();
        prepared.sort();
        Footprint {
            conf: self.read_conf(),
            prepared_settings: prepared,
            worker_pids: self.workers(),
        }
    }

    /// Creates the next link directory, without plugins.
    pub fn create_link_dir(&self) -> PathBuf {
        let number = self
            .next_link_dir
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let link_dir = self.lua_dir().join("gen").join(number.to_string());
        fs::create_dir_all(&link_dir).unwrap();
        link_dir
    }

    /// Kills the workers that outlived their master. They still have this node's error log open.
    pub fn kill_workers(&self) {
        for process in procfs::process::all_processes().unwrap().flatten() {
            let title = process.cmdline().unwrap_or_default().join(" ");
            let log = self.prefix().join("logs/error.log");
            if title.starts_with("nginx: worker") && has_open_file(&process, &log) {
                let _ = Command::new("kill")
                    .arg("-KILL")
                    .arg(process.pid().to_string())
                    .status();
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "--- kong.conf\n{}",
                fs::read_to_string(self.conf()).unwrap_or_default()
            );
            let log = fs::read_to_string(self.prefix().join("logs/error.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "--- error.log\n{}",
                lines[lines.len().saturating_sub(40)..].join("\n")
            );
        }
        if self.is_up() {
            // The test may have left the master frozen.
            self.signal("CONT");
            let _ = self.ask_to_stop();
            let start = std::time::Instant::now();
            while self.is_up() && start.elapsed().as_secs() < 10 {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        }
    }
}

fn has_open_file(process: &procfs::process::Process, file: &Path) -> bool {
    let Ok(descriptors) = process.fd() else {
        return false;
    };
    descriptors
        .flatten()
        .any(|fd| matches!(fd.target, procfs::process::FDTarget::Path(path) if path == file))
}

/// Whether the process exists and is not a zombie.
pub fn is_alive(pid: i32) -> bool {
    procfs::process::Process::new(pid)
        .and_then(|p| p.stat())
        .is_ok_and(|stat| stat.state != 'Z')
}

pub fn get(url: &str) -> Result<(u16, Value), String> {
    request("GET", url, None)
}

/// Runs on a thread of its own, so that it also works inside an async runtime.
fn request(method: &str, url: &str, body: Option<Value>) -> Result<(u16, Value), String> {
    let method = method.parse::<reqwest::Method>().unwrap();
    let url = url.to_owned();
    std::thread::spawn(move || {
        crate::cluster::request(method, &url, body).map_err(|e| e.to_string())
    })
    .join()
    .unwrap()
}
