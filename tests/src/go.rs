//! An auth plugin in Go, its servers, and clients that check its answers.
//!
//! For the stand-in, kctl's imitation of Kong, the executables are copies of `plugin-server`. For a
//! real Kong, `KCTL_TEST_GO_BUILD` names a command that builds them with go-pdk: `COMMAND VERSION
//! MODE FILE`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use kctl_protocol::word_enum;
use serde_json::json;

use crate::clients::Clients;
use crate::cluster::{kctl_binary, request};
use crate::dev_node::DevNode;
use crate::{skip, until};

pub const NAME: &str = "my-auth";
/// The status codes of a request without the key and of one with it.
pub const EXPECTED_STATUSES: [u16; 2] = [401, 200];
/// A client sends two requests after each pause.
const CLIENT_PAUSE: Duration = Duration::from_millis(20);
/// A request reaches only one worker, so a check of all workers repeats it so often.
const PROBES_PER_NODE: usize = 40;

word_enum! {
    pub enum Mode {
        Good = "",
        /// It exits before it listens.
        NoStart = "nostart",
        /// It panics on every request with the header `x-key`, which a rehearsal does not send.
        Panic = "panic",
        /// It panics on every 50th request.
        PanicSome = "panic-some",
        /// Its `-dump`, which describes the plugin to Kong, fails if root runs it.
        Rootless = "rootless",
    }
}

/// Whether there are executables for the Kong of the tests.
pub fn can_build() -> bool {
    let has_executables = std::env::var_os("KCTL_TEST_KONG").is_none()
        || std::env::var_os("KCTL_TEST_GO_BUILD").is_some();
    if !has_executables {
        skip("a real Kong needs KCTL_TEST_GO_BUILD");
    }
    has_executables
}

/// Builds the plugin's executable in a directory of its own below `root`.
pub fn build(root: &Path, version: &str, mode: Mode) -> PathBuf {
    let file = root.join(format!("go-{version}-{mode}")).join(NAME);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    if let Some(command) = std::env::var_os("KCTL_TEST_GO_BUILD") {
        let status = Command::new(command)
            .args([version, mode.as_str()])
            .arg(&file)
            .status()
            .unwrap();
        assert!(status.success());
    } else {
        // The copy reads its version and mode from its own last line.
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
pub fn guard_route(node: &DevNode, plugin: &str) {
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
        let url = format!("{}{path}", node.admin);
        let (status, response) = until("the Admin API", || {
            request(reqwest::Method::POST, &url, Some(body.clone())).ok()
        });
        assert_eq!(status, 201, "{response}");
    }
}

/// Waits until every worker has learned of the route.
pub fn wait_until_guarded(nodes: &[DevNode]) {
    until("the guarded route", || {
        nodes
            .iter()
            .all(|node| (0..PROBES_PER_NODE).all(|_| probe_statuses(node) == EXPECTED_STATUSES))
            .then_some(())
    });
}

/// The status codes of a request without the key and of one with it; 0 without an answer.
pub fn probe_statuses(node: &DevNode) -> [u16; 2] {
    ["wrong", "secret"].map(|key| request_with_key(node, key).unwrap_or_default())
}

/// Starts clients that send a wrong key. Any key makes [`Mode::Panic`] panic.
pub fn start_clients(nodes: &[DevNode]) -> Clients {
    Clients::start_with(nodes, |url| {
        let proxy = reqwest::Url::parse(url)
            .ok()?
            .origin()
            .ascii_serialization();
        request_with_key(
            &DevNode {
                proxy,
                ..DevNode::default()
            },
            "wrong",
        )
    })
}

fn request_with_key(node: &DevNode, key: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(node.proxy.trim_start_matches("http://")).ok()?;
    let head = format!(
        "GET /r HTTP/1.1\r\n\
         Host: kong\r\n\
         Connection: close\r\n\
         X-Key: {key}\r\n\
         Apikey: {key}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

/// Runs `work` while each node gets up to 100 requests a second. Returns the wrong answers of the
/// nodes that gave some.
pub fn wrong_statuses_during(
    nodes: &[DevNode],
    work: impl FnOnce(),
) -> BTreeMap<String, Vec<[u16; 2]>> {
    std::thread::scope(|scope| {
        // Dropping a sender stops its client, so the clients also end if `work` panics.
        let mut stop_senders = Vec::new();
        let mut clients = Vec::new();
        for node in nodes {
            let (stop_sender, stop) = channel();
            stop_senders.push(stop_sender);
            clients.push(scope.spawn(move || collect_wrong_answers(node, &stop)));
        }

        work();
        drop(stop_senders);

        let mut by_node = BTreeMap::new();
        for (node, client) in nodes.iter().zip(clients) {
            let statuses = client.join().unwrap();
            if !statuses.is_empty() {
                by_node.insert(node.id.clone(), statuses);
            }
        }
        by_node
    })
}

fn collect_wrong_answers(node: &DevNode, stop: &Receiver<()>) -> Vec<[u16; 2]> {
    let mut wrong_statuses = Vec::new();
    while stop.recv_timeout(CLIENT_PAUSE) == Err(RecvTimeoutError::Timeout) {
        let statuses = probe_statuses(node);
        if statuses != EXPECTED_STATUSES {
            wrong_statuses.push(statuses);
        }
    }
    wrong_statuses
}

/// The pids of the running programs of this name below `dir`.
pub fn processes(dir: impl AsRef<Path>, name: &str) -> Vec<u32> {
    let runs_program = |pid: &u32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let program = Path::new(line.split('\0').next().unwrap_or_default());
        program.starts_with(&dir) && program.ends_with(name)
    };
    let pids = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(runs_program).collect()
}
