//! A plugin server for the stand-in. Its plugin answers 401 unless the header `x-key` has the configured key.
//!
//! It has the command line of a plugin that is built with go-pdk, and like that it takes over its socket from any other server.
//! The plugin is `go-auth` 1.0.0. A copy whose last line is `VERSION MODE` has that version and the name of its file; see
//! [`kctl_tests::go::Mode`].

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

static REQUESTS: AtomicU64 = AtomicU64::new(0);

fn main() -> io::Result<()> {
    let (name, version, mode) = identity()?;
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["-dump"] if mode == "rootless" && rustix::process::geteuid().is_root() => {
            Err(io::Error::other("run as root"))
        }
        ["-dump"] => {
            let config = json!({"type": "record", "fields": [{"key": {"type": "string"}}]});
            let schema = json!({"name": name, "fields": [{"config": config}]});
            let plugin = json!({"Name": name, "Version": version, "Priority": 2000, "Phases": ["access"], "Schema": schema});
            writeln!(
                io::stdout(),
                "{}",
                json!({"Protocol": "ProtoBuf:1", "Plugins": [plugin]})
            )
        }
        ["-kong-prefix", _] if mode == "nostart" => Err(io::Error::other("cannot start")),
        ["-kong-prefix", directory] => {
            let socket = Path::new(directory).join(format!("{name}.socket"));
            let _absent = std::fs::remove_file(&socket);
            let panics_every = [("panic", 1), ("panic-some", 50)]
                .into_iter()
                .find(|(name, _)| *name == mode);
            for stream in UnixListener::bind(socket)?.incoming() {
                // A check of the socket sends nothing.
                std::thread::spawn(move || {
                    answer(&stream?, panics_every.map(|(_, requests)| requests))
                });
            }
            Ok(())
        }
        _ => Err(io::Error::other(
            "usage: plugin-server -dump | -kong-prefix DIRECTORY",
        )),
    }
}

/// The plugin's name, version and mode.
fn identity() -> io::Result<(String, String, String)> {
    let file = File::open("/proc/self/exe")?;
    let mut tail = [0; 64];
    file.read_exact_at(&mut tail, file.metadata()?.len() - 64)?;
    let tail = String::from_utf8_lossy(&tail);

    Ok(
        match tail
            .strip_suffix('\n')
            .and_then(|tail| tail.rsplit('\n').next()?.split_once(' '))
        {
            Some((version, mode)) => {
                let name = std::env::current_exe()?
                    .file_name()
                    .unwrap_or_default()
                    .display()
                    .to_string();
                (name, version.into(), mode.into())
            }
            None => ("go-auth".into(), "1.0.0".into(), String::new()),
        },
    )
}

fn answer(mut stream: &UnixStream, panics_every: Option<u64>) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let request: Value = serde_json::from_str(&line)?;

    let number = REQUESTS.fetch_add(1, Ordering::Relaxed) + 1;
    if panics_every.is_some_and(|requests| number.is_multiple_of(requests)) {
        eprintln!(
            "panic: the plugin fails\n\ngoroutine 7 [running]:\nmain.Config.Access()\n\t/src/main.go:41 +0x2b4"
        );
        std::process::exit(2);
    }
    let passes = request["headers"]["x-key"] == request["config"]["key"];
    writeln!(stream, "{}", if passes { "" } else { "401" })
}
