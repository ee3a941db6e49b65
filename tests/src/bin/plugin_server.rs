//! A plugin server for the stand-in, kctl's simulated Kong. Its plugin answers 401 unless the
//! header `x-key` has the configured key.
//!
//! It has the command line of a plugin that is built with go-pdk: `-dump` describes the plugin, and
//! `-kong-prefix DIRECTORY` serves it on a socket in that directory. It ignores further arguments,
//! and takes its priority from `AUTH_PRIORITY`.
//!
//! By default the plugin is `go-auth` 1.0.0. To get another one without compiling, a test copies
//! this executable and appends the line `VERSION MODE`. The name of the copy is then the plugin's
//! name. [`kctl_tests::go::Mode`] lists the modes.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

/// How many bytes at the end of the executable are searched for the appended line.
const TAIL_BYTES: usize = 64;

static REQUESTS: AtomicU64 = AtomicU64::new(0);

fn main() -> io::Result<()> {
    let Identity {
        name,
        version,
        mode,
    } = read_identity()?;
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["-dump"] if mode == "rootless" && rustix::process::geteuid().is_root() => {
            Err(io::Error::other("run as root"))
        }
        ["-dump"] => print_description(&name, &version),
        ["-kong-prefix", ..] if mode == "nostart" => Err(io::Error::other("cannot start")),
        ["-kong-prefix", directory, ..] => {
            let socket = Path::new(directory).join(format!("{name}.socket"));
            serve(&socket, &mode)
        }
        _ => Err(io::Error::other(
            "usage: plugin-server -dump | -kong-prefix DIRECTORY",
        )),
    }
}

fn print_description(name: &str, version: &str) -> io::Result<()> {
    // Either field has the key. Plans mask only the first.
    let fields = json!([{"key": {"type": "string"}}, {"word": {"type": "string"}}]);
    let config = json!({"type": "record", "fields": fields});
    let priority = std::env::var("AUTH_PRIORITY")
        .ok()
        .and_then(|text| text.parse().ok());
    let plugin = json!({
        "Name": name,
        "Version": version,
        "Priority": priority.unwrap_or(2000),
        "Phases": ["access"],
        "Schema": {"name": name, "fields": [{"config": config}]},
    });
    let description = json!({"Protocol": "ProtoBuf:1", "Plugins": [plugin]});
    writeln!(io::stdout(), "{description}")
}

fn serve(socket: &Path, mode: &str) -> io::Result<()> {
    // Like go-pdk, take over the socket from any other server.
    let _ = std::fs::remove_file(socket);
    let panics_every = match mode {
        "panic" => Some(1),
        "panic-some" => Some(50),
        _ => None,
    };
    for stream in UnixListener::bind(socket)?.incoming() {
        // Errors are ignored, because a check of the socket connects and sends nothing.
        std::thread::spawn(move || answer(&stream?, panics_every));
    }
    Ok(())
}

/// The plugin that this copy of the executable imitates.
struct Identity {
    name: String,
    version: String,
    mode: String,
}

fn read_identity() -> io::Result<Identity> {
    let file = File::open("/proc/self/exe")?;
    let mut tail = [0; TAIL_BYTES];
    file.read_exact_at(&mut tail, file.metadata()?.len() - TAIL_BYTES as u64)?;
    let tail = String::from_utf8_lossy(&tail);

    let last_line = tail
        .strip_suffix('\n')
        .and_then(|tail| tail.rsplit('\n').next());
    let Some((version, mode)) = last_line.and_then(|line| line.split_once(' ')) else {
        return Ok(Identity {
            name: "go-auth".into(),
            version: "1.0.0".into(),
            mode: String::new(),
        });
    };

    let executable = std::env::current_exe()?;
    let name = executable.file_name().unwrap_or_default();
    Ok(Identity {
        name: name.display().to_string(),
        version: version.into(),
        mode: mode.into(),
    })
}

/// Answers one request: with an empty line to let it pass, or with a status code.
fn answer(mut stream: &UnixStream, panics_every: Option<u64>) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let request: Value = serde_json::from_str(&line)?;

    let config = &request["config"];
    let number = REQUESTS.fetch_add(1, Ordering::Relaxed) + 1;
    // The requests of a rehearsal have no key, so only the clients of a test cause a panic.
    let is_from_client = !request["headers"]["x-key"].is_null();
    if is_from_client && panics_every.is_some_and(|requests| number.is_multiple_of(requests)) {
        // The output and exit code of a panic in Go.
        eprintln!(
            "panic: the plugin fails with {config}\n\n\
             goroutine 7 [running]:\n\
             main.Config.Access()\n\
             \t/src/main.go:41 +0x2b4"
        );
        std::process::exit(2);
    }
    let field = if config["word"].is_string() {
        "word"
    } else {
        "key"
    };
    let has_key = request["headers"]["x-key"] == config[field];
    writeln!(stream, "{}", if has_key { "" } else { "401" })
}
