//! A Kong with its files, and the agent's adapter to it. `KCTL_TEST_KONG` names a real Kong to use instead of the
//! stand-in.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use kctl_node_agent::gateway::kong::{Apply, Kong, KongConfig, Limits};
use kctl_node_agent::gateway::{Changes as _, EnactError, Preflight, WantedPlugins};
use kctl_package::hash_tree;
use kctl_sandbox::dev::ports;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, ReleaseRef};
use kctl_tests::skip;
use serde_json::Value;
use tempfile::TempDir;

use crate::database::Database;

pub const SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"
return { name = "NAME", fields = {
  { protocols = typedefs.protocols_http },
  { config = { type = "record", fields = { { value = { type = "string", default = "hi" } } } } },
} }
"#;

/// Name, version, and files with their content.
pub type Plugin<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);

/// A handler that contains the code `more`.
pub fn handler(version: &str, more: &str) -> String {
    format!(
        "local H = {{ PRIORITY = 1000, VERSION = \"{version}\" }}\n{more}\nfunction H:access() end\nreturn H\n"
    )
}

#[derive(Debug)]
pub struct Node {
    pub temp: TempDir,
    pub bin: PathBuf,
    pub ports: [u16; 3],
    /// Environment of `kong start`.
    pub environment: BTreeMap<String, String>,
    /// The user who runs Kong's commands; by default the user of the test.
    pub user: Option<u32>,
    /// Major and minor version of this Kong.
    pub version: (u16, u16),
    next: std::sync::atomic::AtomicU64,
}

fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("KCTL_TEST_KONG") {
        return path.into();
    }
    let tests = std::env::current_exe().unwrap();
    let path = tests.parent().and_then(Path::parent).unwrap().join("kong");
    assert!(
        path.exists(),
        "{} is not built: cargo build -p kctl-sandbox",
        path.display()
    );
    path
}

impl Node {
    /// A node without a database, not started.
    pub fn new(more: &str) -> Self {
        let temp = tempfile::Builder::new()
            .prefix("kctl-gw-")
            .tempdir()
            .unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let node = Self {
            temp,
            bin: binary(),
            ports: ports::reserve(3).unwrap().try_into().unwrap(),
            environment: BTreeMap::new(),
            user: None,
            version: (3, 9),
            next: 1.into(),
        };
        fs::create_dir_all(node.lua_dir().join("gen")).unwrap();
        let database = if more.contains("database =") {
            ""
        } else {
            "database = off\n"
        };
        let [proxy, admin, status] = node.ports;
        let text = format!(
            "# a node\nprefix = {}\n{database}proxy_listen = 127.0.0.1:{proxy}\nadmin_listen = 127.0.0.1:{admin}\nstatus_listen = \
             127.0.0.1:{status}\nadmin_gui_listen = off\nanonymous_reports = off\nnginx_worker_processes = 2\n{more}",
            node.prefix().display()
        );
        node.write_conf(&text);
        node
    }

    /// A started stand-in that plays this version of Kong. Returns `None` if the tests run on a real Kong.
    pub fn of_version(version: &str) -> Option<Self> {
        if std::env::var_os("KCTL_TEST_KONG").is_some() {
            skip("only the stand-in plays other versions");
            return None;
        }
        let mut node = Self::new("");
        let mut parts = version.split('.').map(|part| part.parse().unwrap());
        node.version = (parts.next().unwrap(), parts.next().unwrap());
        let bin = node.path(&format!("kong-{version}"));
        std::os::unix::fs::symlink(&node.bin, &bin).unwrap();
        node.bin = bin;
        let store = node.path("datastore");
        fs::create_dir(&store).unwrap();
        let [proxy, admin, _] = node.ports;
        let store = store.display();
        if !node.since(0, 9) {
            let prefix = node.prefix();
            let (list, listens, database) = if node.since(0, 6) {
                (
                    "custom_plugins:\n  - # none yet\n",
                    format!(
                        "proxy_listen: \"127.0.0.1:{proxy}\"\nadmin_api_listen: \"127.0.0.1:{admin}\"\n"
                    ),
                    format!(
                        "database: postgres\npostgres:\n  host: \"{store}\"\n  database: kong\n"
                    ),
                )
            } else {
                (
                    "plugins_available:\n  - jwt\n  - acl\n",
                    format!("proxy_port: {proxy}\nadmin_api_port: {admin}\n"),
                    format!(
                        "databases_available:\n  cassandra:\n    properties:\n      contact_points:\n        - \"{store}\"\n"
                    ),
                )
            };
            let list = list.replace("  - # none yet\n", "");
            node.write_conf(&format!(
                "## A node\n{list}\nnginx_working_dir: {}\n{listens}{database}nginx: |\n  worker_processes 2;\n  http {{\n    lua_package_path \
                 ';;';\n  }}\n",
                prefix.display()
            ));
        } else if !node.since(1, 1) {
            let database = format!("database = postgres\npg_host = {store}\npg_database = kong\n");
            node.write_conf(&node.read_conf().replace("database = off\n", &database));
        }
        node.start();
        Some(node)
    }

    pub fn since(&self, major: u16, minor: u16) -> bool {
        self.version >= (major, minor)
    }

    /// Whether the running Kong reports that it loaded the plugin.
    pub fn has(&self, plugin: &str) -> bool {
        let root = self.get("/").unwrap().1;
        let available = &root["plugins"]["available_on_server"];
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
            let ended = node.kong(&[
                "migrations",
                "bootstrap",
                "-c",
                node.conf().to_str().unwrap(),
            ]);
            assert!(ended.status.success(), "{ended:?}");
        }
        node.start();
        Some((node, database))
    }

    pub fn started(more: &str) -> Self {
        let node = Self::new(more);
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
            // Other users may have no access to the build directory, so copy Kong. Let another process copy it: a
            // process that is forked while this one has the copy open for writing would make it impossible to run the
            // copy.
            let own = self.path("kong");
            assert!(
                Command::new("cp")
                    .arg(&self.bin)
                    .arg(&own)
                    .status()
                    .unwrap()
                    .success()
            );
            self.bin = own;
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
        let ended = self.kong_in(directory, &["start", "-c", conf.to_str().unwrap()]);
        assert!(ended.status.success(), "{ended:?}");
        kctl_tests::until("the Admin API", || self.get("/").ok());
    }

    /// Runs `kong start` in the foreground, so that its process becomes the master.
    pub fn in_foreground(&self) -> std::process::Child {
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
        let _ended = self.ask_to_stop();
        kctl_tests::until("the master to end", || {
            (!pid.is_some_and(is_alive)).then_some(())
        });
    }

    fn ask_to_stop(&self) -> Output {
        let conf = self.conf();
        let prefix = self.prefix();
        if self.since(0, 9) {
            self.kong(&["stop", "-p", prefix.to_str().unwrap()])
        } else {
            self.kong(&["stop", "-c", conf.to_str().unwrap()])
        }
    }

    pub fn pid(&self) -> Option<i32> {
        let name = if self.since(0, 9) {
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

    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.ports[1])
    }

    pub fn get(&self, path: &str) -> Result<(u16, Value), String> {
        get(&self.url(path))
    }

    pub fn ready(&self) -> (u16, Value) {
        get(&format!("http://127.0.0.1:{}/status/ready", self.ports[2])).unwrap()
    }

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

    /// Everything that a rejected change must not modify.
    pub fn footprint(&self) -> (String, Vec<String>, Vec<i64>) {
        let prepared = fs::read_to_string(self.prefix().join(".kong_env")).unwrap();
        let mut prepared: Vec<String> = prepared.lines().map(str::to_owned).collect();
        prepared.sort();
        (self.read_conf(), prepared, self.workers())
    }

    pub fn gateway(&self) -> Kong {
        self.gateway_with(Preflight::Parse)
    }

    pub fn gateway_with(&self, preflight: Preflight) -> Kong {
        Kong::new(KongConfig {
            preflight,
            ..self.config()
        })
    }

    /// An adapter that applies changes by restarting Kong.
    pub fn restarting(&self) -> Kong {
        Kong::new(KongConfig {
            apply: Apply::Restart,
            ..self.config()
        })
    }

    pub fn restarting_with(&self, bin: PathBuf) -> Kong {
        Kong::new(KongConfig {
            apply: Apply::Restart,
            bin,
            ..self.config()
        })
    }

    pub fn gateway_on(&self, bin: PathBuf, limits: Limits) -> Kong {
        Kong::with_limits(
            KongConfig {
                bin,
                ..self.config()
            },
            limits,
        )
    }

    pub fn config(&self) -> KongConfig {
        KongConfig {
            bin: self.bin.clone(),
            conf: self.conf(),
            prefix: self.prefix(),
            state_dir: self.path("state"),
            lua_dir: self.lua_dir(),
            nginx_conf: None,
            preflight: Preflight::Parse,
            apply: Apply::Reload,
            credentials: Default::default(),
            former_lua_dir: None,
            starts_kong: false,
            server_env: Default::default(),
        }
    }

    /// For workers that outlived their master.
    pub fn kill_workers(&self) {
        for process in procfs::process::all_processes().unwrap().flatten() {
            let title = process.cmdline().unwrap_or_default().join(" ");
            let log = self.prefix().join("logs/error.log");
            let ours = || {
                process.fd().is_ok_and(|mut fds| {
                    fds.any(|fd| matches!(fd.map(|f| f.target), Ok(procfs::process::FDTarget::Path(p)) if p == log))
                })
            };
            if title.starts_with("nginx: worker") && ours() {
                let _ended = Command::new("kill")
                    .arg("-KILL")
                    .arg(process.pid().to_string())
                    .status();
            }
        }
    }

    /// Creates a link directory with these plugins.
    pub fn link_dir(&self, plugins: &[Plugin<'_>]) -> WantedPlugins {
        let number = self.next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let link_dir = self.lua_dir().join("gen").join(number.to_string());
        fs::create_dir_all(&link_dir).unwrap();
        let mut wanted = WantedPlugins {
            link_dir: Some(link_dir.clone()),
            ..WantedPlugins::default()
        };
        for (name, version, files) in plugins {
            let directory = link_dir.join("kong/plugins").join(name);
            fs::create_dir_all(&directory).unwrap();
            for (file, text) in *files {
                fs::write(directory.join(file), text.replace("NAME", name)).unwrap();
            }
            let name = PluginName::parse(name).unwrap();
            let (digest, _) = hash_tree(&directory, &name).unwrap();
            wanted
                .listed
                .insert(name, ReleaseRef::new(*version, digest));
        }
        wanted
    }

    /// Creates a link directory with one plugin, whose handler contains `more`.
    pub fn plugin(&self, name: &str, version: &str, more: &str) -> WantedPlugins {
        self.link_dir(&[(
            name,
            version,
            &[
                ("handler.lua", &handler(version, more)),
                ("schema.lua", SCHEMA),
            ],
        )])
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
            self.signal("CONT");
            let _ended = self.ask_to_stop();
            let start = std::time::Instant::now();
            while self.is_up() && start.elapsed().as_secs() < 10 {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        }
    }
}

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
        kctl_tests::cluster::request(method, &url, body).map_err(|e| e.to_string())
    })
    .join()
    .unwrap()
}

pub fn without(name: &str, link_dir: Option<PathBuf>) -> WantedPlugins {
    let unlisted = [PluginName::parse(name).unwrap()].into();
    WantedPlugins {
        unlisted,
        link_dir,
        ..WantedPlugins::default()
    }
}

pub async fn enact(
    kong: &Kong,
    wanted: &WantedPlugins,
    before: &WantedPlugins,
) -> Result<(), EnactError> {
    kong.enact(wanted, before, &Default::default(), &|_| {})
        .await
}

pub fn rolled_back(result: Result<(), EnactError>) -> Failure {
    match result {
        Err(EnactError::RolledBack(failure)) => failure,
        other => panic!("not rolled back: {other:?}"),
    }
}

pub fn waiting(result: Result<(), EnactError>) -> Failure {
    match result {
        Err(EnactError::Waiting(failure)) => failure,
        other => panic!("not waiting: {other:?}"),
    }
}

pub fn refused(result: Result<(), EnactError>) -> Failure {
    match result {
        Err(EnactError::Refused(failure)) => failure,
        other => panic!("not refused: {other:?}"),
    }
}
