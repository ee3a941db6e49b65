//! Runs a Go plugin's executable with `-dump`, and parses the JSON that go-pdk then prints: the
//! name, version, priority, phases and schema of the plugin.
//!
//! ```text
//! {"SocketPath": "…",
//!  "Plugins": [{"Name": "auth", "Version": "1.0", "Priority": 9, "Schema": {…}}]}
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kctl_protocol::runtime::BlockingPoller;
use kctl_protocol::spec::DUMP_FILE;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::Value;

use super::working_dir;
use crate::error::quote_name;
use crate::limits::MAX_FILE_BYTES;
use crate::package::Package;

const TIME_LIMIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the rest of the output after the process has ended.
const OUTPUT_WAIT: Duration = Duration::from_secs(1);
/// The user and group `nobody`.
const NOBODY: (u32, u32) = (65_534, 65_534);

/// The normalized output of `-dump`. It describes exactly one plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dump(Value);

impl Dump {
    /// `None` for a release in Lua.
    pub fn of(package: &Package) -> Option<Self> {
        Self::parse(package.file(DUMP_FILE)?).ok()
    }

    /// Parses a dump, and drops what differs from run to run: the order of keys, and the socket.
    ///
    /// # Errors
    /// What is wrong, as a sentence without its subject.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let mut json: Value =
            serde_json::from_slice(text).map_err(|error| format!("is not JSON ({error})"))?;
        let is_bare_list_of_plugins = json[0]["Name"].is_string();
        if is_bare_list_of_plugins {
            return Err("is the old form of go-pdk 0.6 and earlier".into());
        }
        if !describes_one_plugin(&json) {
            return Err("does not describe one plugin in the way of go-pdk 0.7 and later".into());
        }

        if let Some(fields) = json.as_object_mut() {
            fields.remove("SocketPath");
        }
        json.sort_all_objects();
        Ok(Self(json))
    }

    /// Runs `executable -dump` with only these environment variables, and never as root: root runs
    /// it as `user` (uid, gid), or else as `nobody`.
    ///
    /// # Errors
    /// What went wrong, as a sentence without its subject.
    pub fn query(
        executable: &Path,
        args: &[String],
        user: Option<(u32, u32)>,
        variables: &BTreeMap<String, String>,
    ) -> Result<Self, String> {
        // Try without the server's `args` first, because they may name files that only the nodes
        // have. Some programs demand them, though.
        match Self::query_once(executable, &[], user, variables) {
            Err(_) if !args.is_empty() => Self::query_once(executable, args, user, variables),
            outcome => outcome,
        }
    }

    fn query_once(
        executable: &Path,
        args: &[String],
        user: Option<(u32, u32)>,
        variables: &BTreeMap<String, String>,
    ) -> Result<Self, String> {
        let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(TIME_LIMIT);
        let mut child = spawn_with_retries(executable, args, user, variables, poller)?;
        let output = read_in_background(child.stdout.take());
        let errors = read_in_background(child.stderr.take());

        let status = wait_then_kill_group(&mut child, poller);

        let output = output.recv_timeout(OUTPUT_WAIT).unwrap_or_default();
        let errors = errors.recv_timeout(OUTPUT_WAIT).unwrap_or_default();
        let errors = String::from_utf8_lossy(&errors);
        let first_error_line = errors
            .lines()
            .find(|line| !line.trim().is_empty())
            .map(|line| format!(": {}", quote_name(line)));
        match status {
            None => Err(format!("did not end within {TIME_LIMIT:?}")),
            Some(status) if status.success() => {
                Self::parse(&output).map_err(|why| format!("prints what {why}"))
            }
            Some(status) => Err(format!(
                "failed ({status}){}",
                first_error_line.unwrap_or_default()
            )),
        }
    }

    /// The description of the plugin, with the keys `Name`, `Version`, `Priority`, `Phases` and
    /// `Schema`.
    pub fn plugin(&self) -> &Value {
        &self.0["Plugins"][0]
    }

    pub fn name(&self) -> &str {
        self.plugin()["Name"].as_str().unwrap_or_default()
    }

    pub fn version(&self) -> &str {
        self.plugin()["Version"].as_str().unwrap_or_default()
    }

    pub fn priority(&self) -> Option<i32> {
        self.plugin()["Priority"].as_i64()?.try_into().ok()
    }

    #[must_use]
    pub fn with_priority(mut self, priority: i32) -> Self {
        self.0["Plugins"][0]["Priority"] = priority.into();
        self
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        format!("{:#}\n", self.0).into_bytes()
    }
}

fn describes_one_plugin(dump: &Value) -> bool {
    let Some([plugin]) = dump["Plugins"].as_array().map(Vec::as_slice) else {
        return false;
    };
    plugin["Name"].is_string() && plugin["Priority"].is_number() && plugin["Schema"].is_object()
}

/// Retries while the file is busy, up to the poller's time limit, and once in another directory.
fn spawn_with_retries(
    executable: &Path,
    args: &[String],
    user: Option<(u32, u32)>,
    variables: &BTreeMap<String, String>,
    poller: BlockingPoller,
) -> Result<Child, String> {
    // The executable runs beside its data files, if it has any, and otherwise in `/`.
    let mut directory = working_dir(executable);
    loop {
        let error = match spawn(executable, args, directory, user, variables) {
            Ok(child) => return Ok(child),
            Err(error) => error,
        };
        match error.kind() {
            // If another thread forked while the file was open for writing, that child keeps it
            // open until its `exec`. Wait and retry.
            io::ErrorKind::ExecutableFileBusy if poller.pause().is_ok() => {}
            // Linux reports a missing dynamic loader as if the executable were missing.
            io::ErrorKind::NotFound => {
                let reason = "cannot run: it needs a C library that this machine lacks; \
                              build it with CGO_ENABLED=0";
                return Err(reason.into());
            }
            // The unprivileged user may not enter the directory. Retry in `/`.
            io::ErrorKind::PermissionDenied if directory != Path::new("/") => {
                directory = Path::new("/")
            }
            io::ErrorKind::PermissionDenied => {
                return Err(format!(
                    "cannot run: {error}; {} must not be on a file system that is mounted noexec \
                     (in Docker: --tmpfs /tmp:exec)",
                    executable.display()
                ));
            }
            _ => return Err(format!("cannot run: {error}")),
        }
    }
}

/// Passes the executable as stdin and runs it from there, because the unprivileged user may not be
/// allowed to enter its directory.
fn spawn(
    executable: &Path,
    args: &[String],
    directory: &Path,
    user: Option<(u32, u32)>,
    variables: &BTreeMap<String, String>,
) -> io::Result<Child> {
    let mut command = Command::new("/proc/self/fd/0");
    command
        .arg0(executable)
        .arg("-dump")
        .args(args)
        .env_clear()
        .envs(variables)
        .current_dir(directory)
        .process_group(0);
    command
        .stdin(File::open(executable)?)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    if geteuid().is_root() {
        // `nobody` also replaces a `user` that is root itself.
        let (user, group) = user.filter(|(user, _)| *user != 0).unwrap_or(NOBODY);
        command.uid(user).gid(group);
    }
    command.spawn()
}

/// Returns the exit status, or `None` if the poller's time limit came first.
fn wait_then_kill_group(child: &mut Child, poller: BlockingPoller) -> Option<ExitStatus> {
    let mut status = None;
    while status.is_none() && poller.pause().is_ok() {
        status = child.try_wait().ok().flatten();
    }
    // This also ends any process that the executable has started.
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.wait();
    status
}

fn read_in_background(stream: Option<impl Read + Send + 'static>) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = stream.map(|stream| stream.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        let _ = sender.send(bytes);
    });
    receiver
}
