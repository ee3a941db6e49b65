//! Imitates nginx's process tree: a master that initialises Kong's Lua and forks workers.
//!
//! `kong start` runs this executable again with [`VERB`]. That process opens the logs, builds the
//! first [`Cycle`] (nginx's word for one loaded configuration), binds the listeners, detaches, and
//! enters the loop in [`master`].

mod binds;
mod cycle;
mod draining;
mod master;
mod serve;
pub mod signaller;
mod socket;
mod timers;
mod tls;
mod worker;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use crate::kong::conf::EffectiveConf;
use crate::kong::{access_log, directives, log, prefix, raw, shm, version};
use cycle::{Cycle, CycleError, Trigger};
use worker::WorkerSetup;

/// Hidden first argument that makes `kong` the nginx of a prefix.
pub const VERB: &str = "standin-nginx";

/// Bytes that the command line reserves for the process title.
const TITLE_SPACE: usize = 128;

/// The process title that `ps` shows for the master.
fn master_title(prefix: &Path) -> String {
    format!(
        "nginx: master process /usr/local/openresty/nginx/sbin/nginx -p {} -c nginx.conf",
        prefix.display()
    )
}

/// The command that starts the nginx of a prefix: this executable again.
pub fn command(prefix: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    // The program's name selects the simulated version. The last argument only reserves space: the
    // process title overwrites the arguments and must fit.
    command
        .arg0(format!("kong-{}", version::simulated()))
        .arg(VERB)
        .arg(prefix)
        .arg("-".repeat(TITLE_SPACE))
        .stdin(Stdio::null());
    command
}

/// Runs `nginx -p PREFIX -c nginx.conf`, the last command in the entrypoint of Kong's Docker image.
/// With `-t`, only tests the prefix.
pub fn from_command_line(args: impl Iterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.collect();
    let prefix = args.iter().skip_while(|arg| *arg != "-p").nth(1);
    let is_test = args.iter().any(|arg| arg == "-t");
    let result = match prefix.map(PathBuf::from) {
        Some(prefix) if is_test => {
            cycle::read_conf(&prefix).and_then(|conf| directives::check(&conf))
        }
        // `exec` returns only if it fails.
        Some(prefix) => Err(command(&prefix).exec().to_string()),
        None => Err("the stand-in needs -p PREFIX".to_owned()),
    };
    if let Err(message) = result {
        eprintln!("nginx: [emerg] {message}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs as the nginx of a prefix: `prefix` is what follows [`VERB`].
pub fn main(prefix: Option<OsString>) -> ExitCode {
    let Some(prefix) = prefix.map(PathBuf::from) else {
        return ExitCode::FAILURE;
    };
    // The master's loop receives the signals one at a time.
    raw::block_signals();
    // Without access to the memory of its arguments, the process runs without a title.
    let title = raw::Title::claim();
    if let Some(title) = &title {
        title.set(&master_title(&prefix));
    }
    // Kong's own processes are called nginx; a name that cannot be set only looks different in
    // `ps`.
    let _ = rustix::thread::set_name(c"nginx");
    match start(&prefix, title) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprint!("{message}");
            ExitCode::FAILURE
        }
    }
}

/// The configured id of the node, or else a random one. Since Kong 3.1, a data plane keeps its id
/// in a file of its prefix.
fn node_id(prefix: &Path, conf: &EffectiveConf) -> Result<String, String> {
    if let Some(id) = conf.get("node_id") {
        return Ok(id.to_owned());
    }
    if conf.text("role") == "data_plane" && version::is_at_least(3, 1, 0) {
        return read_or_create_id(&prefix.join("kong.id"));
    }
    Ok(uuid::Uuid::new_v4().to_string())
}

fn read_or_create_id(file: &Path) -> Result<String, String> {
    if let Ok(id) = std::fs::read_to_string(file)
        && uuid::Uuid::parse_str(&id).is_ok()
    {
        return Ok(id);
    }
    let id = uuid::Uuid::new_v4().to_string();
    std::fs::write(file, &id)
        .map_err(|error| format!("failed to persist node_id to {}: {error}\n", file.display()))?;
    Ok(id)
}

/// Runs the master until it stops. In daemon mode, a fork does that, and the original process
/// returns at once. The error is the text for stderr.
fn start(prefix: &Path, title: Option<raw::Title>) -> Result<(), String> {
    let conf = cycle::read_conf(prefix).map_err(|error| format!("nginx: [emerg] {error}\n"))?;
    open_logs(prefix, &conf)?;

    let shared = shm::SharedMemory::new()
        .map_err(|error| format!("nginx: [emerg] mmap() failed: {error}\n"))?;
    let node_id = node_id(prefix, &conf)?;
    let mut cycle =
        Cycle::init(prefix, conf, shared, &node_id, Trigger::Start).map_err(report_init_failure)?;
    let inherited_sockets = &[];
    cycle.listeners = binds::open(&cycle.conf, inherited_sockets, |line| {
        eprintln!("nginx: [emerg] {line}")
    })
    .map_err(|()| "nginx: [emerg] still could not bind()\n".to_owned())?;

    if cycle.conf.text("nginx_main_daemon") == "on" {
        match raw::fork_process()
            .map_err(|error| format!("nginx: [emerg] fork() failed: {error}\n"))?
        {
            // The parent writes the pid file, so that it exists when `kong start` ends.
            raw::Fork::Parent(pid) => return write_pid_file(prefix, pid),
            raw::Fork::Child => {
                // This only fails if the process already is a session leader, which is fine.
                let _ = rustix::process::setsid();
            }
        }
    }
    // The master always writes the pid file, even after a fork: a signal to the process group of
    // `kong start` can kill the parent before it has written the file.
    let own_pid = i32::try_from(std::process::id()).unwrap_or_default();
    write_pid_file(prefix, own_pid)?;

    log::write("notice", "using the \"epoll\" event method");
    log::write("notice", "openresty/1.25.3.2");
    log::write("notice", "start worker processes");
    master::run(prefix, title, cycle, shared, &node_id);
    Ok(())
}

fn open_logs(prefix: &Path, conf: &EffectiveConf) -> Result<(), String> {
    let log_path = log::path(prefix, conf.text("proxy_error_log"));
    log::open(&log_path, conf.text("log_level")).map_err(|error| {
        format!(
            "nginx: [alert] could not open error log file: {}: {error}\n",
            log_path.display()
        )
    })?;
    access_log::open(prefix, conf);
    Ok(())
}

fn write_pid_file(prefix: &Path, pid: i32) -> Result<(), String> {
    std::fs::write(prefix::pid_file(prefix), format!("{pid}\n"))
        .map_err(|error| format!("nginx: [emerg] {error}\n"))
}

/// Logs why the first cycle failed, and returns the text for stderr.
fn report_init_failure(failure: CycleError) -> String {
    match failure {
        CycleError::Lua(error) if version::is_before_0_9() => {
            log::write(
                "error",
                &format!("[lua] kong.lua:141: init(): Startup error: {error}"),
            );
            format!("nginx: [error] Startup error: {error}\n")
        }
        CycleError::Lua(error) => {
            log::write("error", &format!("init_by_lua error: {error}"));
            format!("nginx: [error] init_by_lua error: {error}\n")
        }
        CycleError::Conf(error) => format!("nginx: [emerg] {error}\n"),
    }
}
