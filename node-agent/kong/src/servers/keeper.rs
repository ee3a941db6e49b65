//! `kctl-keeper`: the small supervisor that runs the server of one plugin in Go, restarts it, and
//! rotates its output. It is a copy of kctl's executable in the server's home directory. Three of
//! its subcommands start each other:
//!
//! ```text
//! Kong's master ──▶ query ──┐
//!                           ├──▶ detach ──▶ keep ──▶ the server
//! the agent, the boot gate ─┘
//! ```
//!
//! `detach` leaves the caller's session and changes the user, and `keep` is the restart loop. The
//! boot gate is the command that corrects a node's plugins before Kong starts.
//!
//! Kong's master runs `query` before it forks workers, at every start and reload. So the server
//! listens before the first request, whatever starts Kong. If it does not listen, `query` prints
//! nothing, and Kong rejects the configuration.
//!
//! The server needs its keeper only for a restart. A new keeper takes over the server of a killed
//! one.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_host::directory_lock::lock_with_timeout;
use kctl_host::process_group::DEFAULT_PATH;
use kctl_package::go::{ServerOptions, working_dir};
use kctl_protocol::spec::DUMP_FILE;
use rustix::fs::Mode;
use rustix::process::{Gid, Pid, Signal, Uid, geteuid, kill_process_group};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::control::retry_while_executable_busy;
use super::keeper_copy::OWN_PROGRAM;
use super::output::Output;
use super::{RECORD_FILE, ReleaseServer};
use crate::process::ProcessTree;

/// The name under which kctl's executable is the keeper.
pub const PROGRAM: &str = "kctl-keeper";
pub(super) const QUERY: &str = "query";
pub(super) const DETACH: &str = "detach";
pub(super) const KEEP: &str = "keep";
const STOP: &str = "stop";
/// The flag with which an executable of go-pdk listens in a directory.
pub const PREFIX_FLAG: &str = "-kong-prefix";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Shortest time between two starts.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a subcommand for the server in whose home this executable is.
pub fn main(args: &[OsString]) -> ExitCode {
    let program = args
        .first()
        .and_then(|program| std::path::absolute(program).ok())
        .unwrap_or_default();
    let home = program.parent().unwrap_or(Path::new("/"));
    let subcommand = args.get(1).and_then(|word| word.to_str());
    match run(home, subcommand) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _closed = writeln!(io::stderr(), "{PROGRAM}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(home: &Path, subcommand: Option<&str>) -> io::Result<()> {
    let Some(server) = ReleaseServer::load(home) else {
        let record = home.join(RECORD_FILE);
        let message = format!("cannot read {}; start the agent", record.display());
        return Err(io::Error::other(message));
    };
    match subcommand {
        Some(QUERY) => query(&server),
        Some(DETACH) => detach(&server),
        Some(KEEP) => keep(&server),
        Some(STOP) => {
            server.stop();
            Ok(())
        }
        _ => Err(io::Error::other(
            "the only command for people is `stop`; an agent starts the server again",
        )),
    }
}

/// Starts the server, and prints the description of its plugin for Kong.
fn query(server: &ReleaseServer) -> io::Result<()> {
    server
        .start()
        .map_err(|failure| io::Error::other(failure.message))?;

    // If a command such as `kong migrations` has started the server, systemd would end it with
    // that command's login or unit. So move it into Kong's control groups.
    let kong_pid = match server.prefix().and_then(|prefix| ProcessTree::of(&prefix)) {
        Some(tree) => tree.master.pid,
        // A Kong that is starting has no master yet, but this process inherits its control groups.
        None => std::process::id().cast_signed(),
    };
    // The agent makes the same call, and reports a failure.
    let _best_effort = server.join_control_groups(kong_pid);

    io::stdout().write_all(&fs::read(server.files().join(DUMP_FILE))?)
}

/// Starts `keep` as the server's user, detached from the caller. This process has only one thread,
/// so the calls that change a thread's user change that of the process.
fn detach(server: &ReleaseServer) -> io::Result<()> {
    drop_inherited_sockets_and_signal_mask()?;
    rustix::process::setsid()?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let user = server
        .user()
        .ok_or_else(|| io::Error::other(format!("{RECORD_FILE} names no user")))?;
    let server_runs_as_root = user.id == 0;
    if !server_runs_as_root && geteuid().is_root() {
        set_thread_groups(&Vec::from_iter(
            user.groups.iter().copied().map(Gid::from_raw),
        ))?;
        set_thread_gid(Gid::from_raw(user.group))?;
        set_thread_uid(Uid::from_raw(user.id))?;
    }

    // Root must not run the keeper's copy, because other users may be able to replace it. Root
    // runs the executable of this process (`/proc/self/exe`) instead.
    let mut keep = Command::new(if server_runs_as_root {
        OWN_PROGRAM.into()
    } else {
        server.keeper()
    });
    // Either way, `main` finds the home through the first argument.
    keep.arg0(server.keeper())
        .arg(KEEP)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    retry_while_executable_busy(|| keep.spawn()).map(drop)
}

/// Gets rid of what nginx's master passes on: its listening sockets, which would outlive Kong, and
/// a signal mask that blocks the signals which end a process.
#[expect(unsafe_code, reason = "the standard library has no calls for this")]
fn drop_inherited_sockets_and_signal_mask() -> io::Result<()> {
    let descriptors = fs::read_dir("/proc/self/fd")?.flatten();
    let descriptors: Vec<i32> = descriptors
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();

    // SAFETY: Marking a descriptor closes it only in the next program, and `no_signals` is
    // initialised before its use.
    unsafe {
        for descriptor in descriptors
            .into_iter()
            .filter(|descriptor| *descriptor > libc::STDERR_FILENO)
        {
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
        let mut no_signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut no_signals);
        libc::sigprocmask(
            libc::SIG_SETMASK,
            &raw const no_signals,
            std::ptr::null_mut(),
        );
    }
    Ok(())
}

/// Runs the server until its home is deleted.
fn keep(server: &ReleaseServer) -> io::Result<()> {
    let lock = File::open(server.work_dir())?;
    if !lock_with_timeout(&lock) {
        // Another keeper runs this server.
        return Ok(());
    }
    let program = server.executable();
    // Adopt the server of a killed keeper if it still listens.
    let mut orphan = find_listening_process(server, &program);

    loop {
        let started_at = Instant::now();
        let mut output = Output::open(server);
        let process = match orphan.take() {
            Some(pid) => Ok(ServerProcess::Adopted(pid)),
            None => spawn(server, &program, &output).map(ServerProcess::Child),
        };
        let end = match process {
            Ok(process) => supervise(server, &program, process, &mut output),
            Err(error) => RunEnd::Exited(format!("cannot run {} ({error})", program.display())),
        };

        match end {
            RunEnd::Exited(reason) if has_home(server) => output.record_exit(&reason),
            RunEnd::Exited(_) | RunEnd::HomeDeleted => return Ok(()),
        }
        sleep(MIN_RESTART_INTERVAL.saturating_sub(started_at.elapsed()));
    }
}

/// Finds a process of `program`, provided that the server's socket accepts connections.
fn find_listening_process(server: &ReleaseServer, program: &Path) -> Option<Pid> {
    let mut processes = server.find_processes(program).into_iter();
    // The test is about the socket, and does not tell which of the processes listens on it.
    processes.find(|_| server.connect().is_ok())
}

/// Why one run of the server is over.
enum RunEnd {
    /// The server needs a restart, for this reason.
    Exited(String),
    HomeDeleted,
}

enum ServerProcess {
    Child(Child),
    /// The child of a former keeper.
    Adopted(Pid),
}

impl ServerProcess {
    /// Describes how the server has ended; `None` while it runs.
    fn poll_exit(&mut self, server: &ReleaseServer, program: &Path) -> Option<String> {
        match self {
            Self::Adopted(pid) if server.is_process_of(*pid, program) => None,
            // Only a parent gets the exit status.
            Self::Adopted(_) => Some("exited".to_owned()),
            Self::Child(child) => {
                let status = child.try_wait().ok().flatten()?;
                Some(match status.signal() {
                    Some(signal) => format!("was killed by signal {signal}"),
                    None => format!("exited with code {}", status.code().unwrap_or_default()),
                })
            }
        }
    }
}

fn spawn(server: &ReleaseServer, program: &Path, output: &Output) -> io::Result<Child> {
    // A leftover server that does not listen is of no use, and might take the socket later.
    server.find_processes(program).into_iter().for_each(kill);
    let _absent = fs::remove_file(server.socket());

    let mut command = Command::new(program);
    command
        .arg(PREFIX_FLAG)
        .arg(server.work_dir())
        .args(ServerOptions::read(&server.files())?.args())
        .current_dir(working_dir(program))
        .env("PATH", DEFAULT_PATH)
        .envs(server.variables());
    command
        .process_group(0)
        .stdout(output.stream())
        .stderr(output.stream());
    retry_while_executable_busy(|| command.spawn())
}

/// Waits until the server ends, and describes how. Kills it if its socket or its home is deleted.
fn supervise(
    server: &ReleaseServer,
    program: &Path,
    mut process: ServerProcess,
    output: &mut Output,
) -> RunEnd {
    let socket = server.socket();
    let mut has_listened = false;
    let end = loop {
        sleep(POLL_INTERVAL);
        output.rotate_if_full();

        if let Some(exit_reason) = process.poll_exit(server, program) {
            break RunEnd::Exited(exit_reason);
        }
        // The socket is in the home. It is also missing while the server is still starting.
        if socket.exists() {
            has_listened = true;
        } else if !has_home(server) {
            break RunEnd::HomeDeleted;
        } else if has_listened {
            break RunEnd::Exited("lost its socket".to_owned());
        }
    };

    // Kill the whole process group, because children of the server may still run.
    match process {
        ServerProcess::Adopted(pid) => kill(pid),
        ServerProcess::Child(mut child) => {
            kill(Pid::from_child(&child));
            let _reaped = child.wait();
        }
    }
    end
}

/// The work directory lies in the home, so it is deleted with it.
fn has_home(server: &ReleaseServer) -> bool {
    server.work_dir().is_dir()
}

fn kill(group: Pid) {
    let _ended = kill_process_group(group, Signal::KILL);
}
