//! Simulates how Kong uses plugin servers, the processes that run plugins in other languages.
//!
//! A server has a query command, which prints its plugins, and a start command, which Kong's first
//! worker runs.
//!
//! The protocol is the stand-in's own. For each request, it sends a line of JSON with `config` and
//! `headers`. The server answers with a status code to end the request, or with an empty line.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use crate::kong::conf::EffectiveConf;
use crate::kong::{log, version};

const RESPAWN_PAUSE: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// One entry of `pluginserver_names`.
#[derive(Debug)]
pub struct ConfiguredServer {
    name: String,
    socket: PathBuf,
    start_command: Option<String>,
    query_command: Option<String>,
}

impl ConfiguredServer {
    /// Reads the `pluginserver_NAME_*` settings, with Kong's defaults.
    fn from_conf(conf: &EffectiveConf, name: &str) -> Self {
        let name = name.to_lowercase();
        let setting =
            |key: &str| conf.get(&format!("pluginserver_{}_{key}", name.replace('-', "_")));
        let default_dir = if version::is_at_least(3, 9, 0) {
            conf.prefix()
        } else {
            "/usr/local/kong".into()
        };
        let default_command =
            Some(format!("/usr/local/bin/{name}")).filter(|path| Path::new(path).exists());
        ConfiguredServer {
            socket: setting("socket")
                .map_or_else(|| default_dir.join(format!("{name}.socket")), PathBuf::from),
            start_command: setting("start_cmd").map(str::to_owned).or(default_command),
            query_command: setting("query_cmd").map(str::to_owned),
            name,
        }
    }

    /// Kong 3.1 to 3.4 can call only the servers that they have started themselves.
    fn is_usable(&self) -> bool {
        let needs_start_command = version::is_at_least(3, 1, 0) && !version::is_at_least(3, 5, 0);
        self.start_command.is_some() || !needs_start_command
    }
}

/// The servers that `pluginserver_names` lists.
pub fn configured_servers(conf: &EffectiveConf) -> Vec<ConfiguredServer> {
    conf.text("pluginserver_names")
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(|name| ConfiguredServer::from_conf(conf, name))
        .collect()
}

/// Whether the first worker runs a server.
pub fn has_start_command(conf: &EffectiveConf) -> bool {
    configured_servers(conf)
        .iter()
        .any(|server| server.start_command.is_some())
}

/// Runs the query commands until one describes `plugin`. Adds the `Socket` of its server.
pub fn describe(servers: &[ConfiguredServer], plugin: &str) -> Result<Option<Value>, String> {
    for server in servers {
        let Some(query) = &server.query_command else {
            continue;
        };
        let dump = run_query(query)?;
        let mut plugins = dump["Plugins"].as_array().into_iter().flatten();
        if let Some(mut description) = plugins
            .find(|description| description["Name"] == plugin)
            .cloned()
        {
            // With an empty path, every call of the plugin fails to connect.
            description["Socket"] = if server.is_usable() {
                server.socket.to_string_lossy().into()
            } else {
                "".into()
            };
            return Ok(Some(description));
        }
    }
    Ok(None)
}

/// Runs a query command, which prints JSON such as `{"Plugins": [{"Name": "hello", …}]}`.
fn run_query(query: &str) -> Result<Value, String> {
    // A command that cannot run has no output, which fails as invalid JSON below.
    let stdout = std::process::Command::new("/bin/sh")
        .args(["-c", query])
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    serde_json::from_slice(&stdout).map_err(|error| {
        format!("failed loading external plugins: failed decoding plugin info: {error}")
    })
}

/// Passes a request to the server at `socket`. Returns the status with which the plugin ends it,
/// or `None` if the request continues.
pub fn call(socket: &str, request: &Value) -> io::Result<Option<u16>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    writeln!(stream, "{request}")?;

    let mut answer = String::new();
    if BufReader::new(stream).read_line(&mut answer)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(answer.trim().parse().ok())
}

/// Starts the servers that have a start command. They run until the worker ends.
pub fn start(conf: &EffectiveConf) {
    for server in configured_servers(conf) {
        if let Some(start_command) = server.start_command {
            tokio::task::spawn_local(keep_running(server.name, start_command));
        }
    }
}

/// Restarts a server whenever it exits. Gives up only if the shell itself cannot be run.
async fn keep_running(name: String, start_command: String) {
    loop {
        let mut command = tokio::process::Command::new("/bin/sh");
        command
            .args(["-c", &format!("exec {start_command}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let Ok(status) = command.status().await else {
            return;
        };

        // Imitate Kong's log line. Every signal is reported as SIGKILL.
        let cause = status
            .code()
            .map_or("signal 9".to_owned(), |code| format!("exit {code}"));
        let message = format!("external pluginserver '{name}' terminated: {cause}");
        log::write(
            "notice",
            &format!("*5 [kong] process.lua:176 {message}, context: ngx.timer"),
        );
        tokio::time::sleep(RESPAWN_PAUSE).await;
    }
}
