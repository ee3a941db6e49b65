//! An auth plugin in Go, its servers, and clients that check its answers.
//!
//! For the stand-in, the executables are copies of `plugin-server`. For a real Kong, `KCTL_TEST_GO_BUILD` names a command that
//! builds them with go-pdk: `COMMAND VERSION MODE FILE`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use kctl_shared::word_enum;
use serde_json::{Value, json};

use crate::cluster::{kctl_binary, request};
use crate::shapes::text;
use crate::{skip, until};

pub const NAME: &str = "my-auth";
/// The status codes of a request without the key and of one with it.
pub const RIGHT: [u16; 2] = [401, 200];

word_enum! {
    pub enum Mode {
        Good = "",
        /// It exits before it listens.
        NoStart = "nostart",
        /// It panics on every request.
        Panic = "panic",
        /// It panics on every 50th request.
        PanicSome = "panic-some",
        /// Its `-dump` fails as root.
        Rootless = "rootless",
    }
}

/// Whether there are executables for the Kong of the tests.
pub fn can_build() -> bool {
    let can = std::env::var_os("KCTL_TEST_KONG").is_none()
        || std::env::var_os("KCTL_TEST_GO_BUILD").is_some();
    if !can {
        skip("a real Kong needs KCTL_TEST_GO_BUILD");
    }
    can
}

/// An executable in a directory of its own below `root`.
pub fn build(root: &Path, version: &str, mode: Mode) -> PathBuf {
    let file = root.join(format!("go-{version}-{mode}")).join(NAME);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    if let Some(command) = std::env::var_os("KCTL_TEST_GO_BUILD") {
        assert!(
            Command::new(command)
                .args([version, mode.as_str()])
                .arg(&file)
                .status()
                .unwrap()
                .success()
        );
    } else {
        fs::copy(kctl_binary().with_file_name("plugin-server"), &file).unwrap();
        writeln!(
            File::options().append(true).open(&file).unwrap(),
            "\n{version} {mode}"
        )
        .unwrap();
    }
    file
}

/// Makes the route `/r`, which answers 200 by itself, and guards it with `plugin`.
pub fn guard_route(admin: &Value, plugin: &str) {
    for (path, body) in [
        ("/routes", json!({"name": "r", "paths": ["/r"]})),
        (
            "/routes/r/plugins",
            json!({"name": plugin, "config": {"key": "secret"}}),
        ),
        (
            "/routes/r/plugins",
            json!({"name": "request-termination", "config": {"status_code": 200}}),
        ),
    ] {
        let post = || {
            request(
                reqwest::Method::POST,
                &format!("{}{path}", text(admin, "admin")),
                Some(body.clone()),
            )
        };
        let (status, said) = until("the Admin API", || post().ok());
        assert_eq!(status, 201, "{said}");
    }
}

/// Waits until every worker has learned of the route.
pub fn until_guarded(nodes: &[Value]) {
    until("the guarded route", || {
        nodes
            .iter()
            .all(|node| (0..40).all(|_| answers(node) == RIGHT))
            .then_some(())
    });
}

/// The status codes of a request without the key and of one with it; 0 without an answer.
pub fn answers(node: &Value) -> [u16; 2] {
    ["wrong", "secret"].map(|key| {
        let ask = || {
            let mut stream = TcpStream::connect(text(node, "proxy").trim_start_matches("http://")).ok()?;
            let head = format!(
                "GET /r HTTP/1.1\r\nHost: kong\r\nConnection: close\r\nX-Key: {key}\r\nApikey: {key}\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).ok()?;
            answer.split(' ').nth(1)?.parse().ok()
        };
        ask().unwrap_or_default()
    })
}

/// Runs `work` while each node gets up to 100 requests a second. Returns the wrong answers of the nodes that gave some.
pub fn wrong_answers(nodes: &[Value], work: impl FnOnce()) -> BTreeMap<String, Vec<[u16; 2]>> {
    std::thread::scope(|scope| {
        let client = |node| {
            let (working, over) = channel::<()>();
            let asking = scope.spawn(move || {
                let pauses =
                    std::iter::repeat_with(|| over.recv_timeout(Duration::from_millis(20)));
                let all = pauses
                    .take_while(|pause| *pause == Err(RecvTimeoutError::Timeout))
                    .map(|_| answers(node));
                (
                    text(node, "id").to_owned(),
                    Vec::from_iter(all.filter(|answers| *answers != RIGHT)),
                )
            });
            (working, asking)
        };
        let (working, clients): (Vec<_>, Vec<_>) = nodes.iter().map(client).unzip();

        work();
        drop(working);
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .filter(|(_, wrong)| !wrong.is_empty())
            .collect()
    })
}

/// The pids of the running programs of this name below `dir`.
pub fn processes(dir: impl AsRef<Path>, name: &str) -> Vec<u32> {
    let is_one = |pid: &u32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let program = Path::new(line.split('\0').next().unwrap_or_default());
        program.starts_with(&dir) && program.ends_with(name)
    };
    let pids = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_one).collect()
}
