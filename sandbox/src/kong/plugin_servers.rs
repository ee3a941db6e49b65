//! Plugin servers: Kong asks a query command for their plugins, and its first worker runs them.
//!
//! The protocol is the stand-in's own. For each request, it sends a line of JSON with `config` and `headers`. The server answers
//! with a status code to end the request, or with an empty line.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use crate::kong::conf::Conf;
use crate::kong::{log, version};

const RESPAWN_PAUSE: Duration = Duration::from_secs(1);
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// One entry of `pluginserver_names`.
#[derive(Debug)]
pub struct Server {
    name: String,
    socket: PathBuf,
    start: Option<String>,
    query: Option<String>,
}

/// The servers of these settings.
pub fn of(conf: &Conf) -> Vec<Server> {
    let server = |name: &str| {
        let name = name.to_lowercase();
        let setting =
            |key: &str| conf.get(&format!("pluginserver_{}_{key}", name.replace('-', "_")));
        let sockets = if version::since(3, 9, 0) {
            conf.prefix()
        } else {
            "/usr/local/kong".into()
        };
        let program =
            Some(format!("/usr/local/bin/{name}")).filter(|path| Path::new(path).exists());
        Server {
            socket: setting("socket")
                .map_or_else(|| sockets.join(format!("{name}.socket")), PathBuf::from),
            start: setting("start_cmd").map(str::to_owned).or(program),
            query: setting("query_cmd").map(str::to_owned),
            name,
        }
    };
    conf.text("pluginserver_names")
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(server)
        .collect()
}

/// Whether the first worker runs a server.
pub fn are_started(conf: &Conf) -> bool {
    of(conf).iter().any(|server| server.start.is_some())
}

/// What the query commands print about `plugin`, with the `Socket` of its server.
pub fn describe(servers: &[Server], plugin: &str) -> Result<Option<Value>, String> {
    for server in servers {
        let Some(query) = &server.query else { continue };
        let ended = std::process::Command::new("/bin/sh")
            .args(["-c", query])
            .output();
        let dump: Value = serde_json::from_slice(
            &ended.map(|ended| ended.stdout).unwrap_or_default(),
        )
        .map_err(|error| {
            format!("failed loading external plugins: failed decoding plugin info: {error}")
        })?;

        let mut plugins = dump["Plugins"].as_array().into_iter().flatten();
        if let Some(mut found) = plugins.find(|found| found["Name"] == plugin).cloned() {
            // These versions use a server only after they have checked it, which they do only for one that they start.
            let is_ready =
                server.start.is_some() || !version::since(3, 1, 0) || version::since(3, 5, 0);
            found["Socket"] = if is_ready {
                server.socket.to_string_lossy()
            } else {
                "".into()
            }
            .into();
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Passes a request to the server at `socket`. Returns the status with which the plugin ends it.
pub fn call(socket: &str, request: &Value) -> io::Result<Option<u16>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_TIME))?;
    writeln!(stream, "{request}")?;

    let mut answer = String::new();
    if BufReader::new(stream).read_line(&mut answer)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(answer.trim().parse().ok())
}

/// Runs the servers, each again after it exits, until the worker ends.
pub fn start(conf: &Conf) {
    for Server { name, start, .. } in of(conf) {
        let Some(start) = start else { continue };
        tokio::task::spawn_local(async move {
            loop {
                let mut command = tokio::process::Command::new("/bin/sh");
                command
                    .args(["-c", &format!("exec {start}")])
                    .stdin(Stdio::null())
                    .kill_on_drop(true);
                let Ok(status) = command
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .status()
                    .await
                else {
                    return;
                };

                let how = status
                    .code()
                    .map_or("signal 9".to_owned(), |code| format!("exit {code}"));
                let words = format!("external pluginserver '{name}' terminated: {how}");
                log::write(
                    "notice",
                    &format!("*5 [kong] process.lua:176 {words}, context: ngx.timer"),
                );
                tokio::time::sleep(RESPAWN_PAUSE).await;
            }
        });
    }
}
