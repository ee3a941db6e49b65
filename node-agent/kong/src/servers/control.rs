//! Starts and stops the server of a plugin in Go, on behalf of the agent or a command.
//!
//! The server is not a child of this process: a small supervisor, its [`keeper`], runs and restarts
//! it. So this file finds it through its socket, the keeper's lock, and command lines in `/proc`.
//! Every function may block.
//!
//! [`ReleaseServer::user`] is `None` if no server should run, as on Kong's control planes. Starting
//! such a server does nothing.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use kctl_host::guarded;
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::{BlockingPoller, TimedOut};
use kctl_protocol::spec::Failure;
use procfs::process::{Process, all_processes};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::keeper_copy::OWN_PROGRAM;
use super::{ReleaseServer, is_locked, keeper};
use crate::process::{self, control_groups};

/// How long a server may take to listen.
pub const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a server may take to end by itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a newly written program may stay open for writing.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What to do if a server exits before it listens.
#[derive(Clone, Copy, PartialEq)]
enum OnExit {
    /// Keep waiting, because the keeper starts it again.
    WaitForRestart,
    Fail,
}

impl ReleaseServer {
    /// Whether its keeper or the server itself runs.
    pub fn is_running(&self) -> bool {
        self.has_keeper() || self.connect().is_ok()
    }

    /// Whether a keeper runs. It holds a lock on the server's working directory.
    fn has_keeper(&self) -> bool {
        is_locked(&self.work_dir())
    }

    /// Starts the keeper if it should run and does not. Returns true if this call has started it.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`.
    pub fn keep_running(&self) -> Result<bool, Failure> {
        if self.user().is_none() || self.has_keeper() {
            return Ok(false);
        }

        // The keeper's file is a copy of kctl that other users may be able to replace, so it must
        // not run with this process's rights. Instead, run this very executable with the keeper's
        // path as `argv[0]`, which makes it act as the keeper. Its subcommand `detach` switches to
        // the server's user, and only then starts the copy.
        let mut detach = Command::new(OWN_PROGRAM);
        detach
            .arg0(self.keeper())
            .arg(keeper::DETACH)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null());
        let why = match detach.output() {
            Ok(output) if output.status.success() => return Ok(true),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        Err(self.down_failure(&format!(
            "cannot start: {why}; Kong's workers must be able to run programs in {}, so check \
             its modes and that it is not mounted noexec",
            self.lua_dir.display()
        )))
    }

    /// Starts the server unless it runs, and waits until its socket accepts. It may exit meanwhile:
    /// after a reboot, what it depends on may still be starting.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`, with the server's last output.
    pub fn start(&self) -> Result<(), Failure> {
        self.start_and_wait(OnExit::WaitForRestart, START_TIMEOUT)
    }

    /// As [`Self::start`], but gives up at the first exit, or after `limit`.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`.
    pub fn start_once(&self, limit: Duration) -> Result<(), Failure> {
        self.start_and_wait(OnExit::Fail, limit)
    }

    /// Starts the keeper, and polls the socket for at most `limit`.
    fn start_and_wait(&self, on_exit: OnExit, limit: Duration) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            return Ok(());
        };
        if self.connect().err() == Some(Errno::ACCESS) {
            return Err(self.down_failure(&format!(
                "runs as user {}; only that user and root can load the plugin",
                user.id
            )));
        }

        let earlier_exits = self.exits().count;
        let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(limit);
        self.keep_running()?;

        while self.connect().is_err() {
            let has_exited = self.exits().count > earlier_exits;
            let is_exit_final = has_exited && on_exit == OnExit::Fail;
            if is_exit_final || poller.pause() == Err(TimedOut) {
                let problem = if has_exited {
                    format!("does not start: it {}", self.describe_exit())
                } else {
                    let socket = self.socket();
                    format!("does not listen on {} after {limit:?}", socket.display())
                };
                return Err(self.down_failure(&problem));
            }
        }
        Ok(())
    }

    /// Describes the latest exit, if the server has exited again since its count of exits was
    /// `earlier_exits`.
    pub fn exit_since(&self, earlier_exits: u64) -> Option<Failure> {
        (self.exits().count > earlier_exits).then(|| self.down_failure(&self.describe_exit()))
    }

    /// Ends the keeper and the server, and waits for that.
    pub fn stop(&self) {
        let program = self.executable();
        // The keeper goes first, because it would restart the server.
        self.signal_and_wait(&self.keeper(), Signal::KILL);
        self.signal_and_wait(&program, Signal::TERM);
        self.signal_and_wait(&program, Signal::KILL);
        let _absent = guarded::remove_file(&self.socket());
    }

    /// Signals the processes that run `program` for this server, and waits for their end.
    pub(super) fn signal_and_wait(&self, program: &Path, signal: Signal) {
        let pids = self.find_processes(program);
        let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(STOP_TIMEOUT);
        for pid in &pids {
            let _ended = kill_process_group(*pid, signal).or_else(|_| kill_process(*pid, signal));
        }
        poller.until(|| !pids.iter().any(|pid| self.is_process_of(*pid, program)));
    }

    /// Moves the keeper and the server into the control groups of the process `kong_pid`, so that
    /// they outlive the login or the unit that started them.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_MAY_END`.
    pub fn join_control_groups(&self, kong_pid: i32) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            return Ok(());
        };
        let outcome = [self.keeper(), self.executable()]
            .into_iter()
            .flat_map(|program| self.find_processes(&program))
            .map(Pid::as_raw_pid)
            // Any user can give a process the same command line, so check its owner too.
            .filter(|pid| runs_as(*pid, user.id))
            .try_for_each(|pid| move_with_descendants(pid, kong_pid));

        let Err(error) = outcome else {
            return Ok(());
        };
        let message = format!(
            "the server of {} ends with the login or unit of the control group {}, because \
             kctl cannot move it to Kong's ({}); see kctl explain {}",
            self.plugin,
            error.group,
            error.cause,
            Code::PLUGIN_SERVER_MAY_END
        );
        Err(Failure::new(Code::PLUGIN_SERVER_MAY_END, message))
    }

    /// The processes that were started as `program` to be this server or its keeper.
    pub(super) fn find_processes(&self, program: &Path) -> Vec<Pid> {
        let processes = all_processes().into_iter().flatten().flatten();
        processes
            .filter_map(|process| Pid::from_raw(process.pid()))
            .filter(|pid| self.is_process_of(*pid, program))
            .collect()
    }

    /// Whether the process was started as `program` to be this server or its keeper.
    pub(super) fn is_process_of(&self, pid: Pid, program: &Path) -> bool {
        let args = Process::new(pid.as_raw_pid())
            .and_then(|process| process.cmdline())
            .unwrap_or_default();
        let Some((executable, args)) = args.split_first() else {
            return false;
        };
        if Path::new(executable) != program {
            return false;
        }
        match args {
            // A keeper. Each server has its own copy of that program.
            [verb] => verb == keeper::KEEP,
            // A server. All servers of a release have the same program, but not the same directory.
            [flag, dir, ..] => flag == keeper::PREFIX_FLAG && Path::new(dir) == self.work_dir(),
            [] => false,
        }
    }

    /// Connects to the server's socket. Does not wait if its queue of connections is full.
    pub(super) fn connect(&self) -> Result<OwnedFd, Errno> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(self.socket())?).map(|()| socket)
    }

    pub(super) fn down_failure(&self, what: &str) -> Failure {
        Failure::new(
            Code::PLUGIN_SERVER_DOWN,
            format!("the server of {} {what}", self.plugin),
        )
    }
}

fn runs_as(pid: i32, user_id: u32) -> bool {
    process::credentials(pid).is_some_and(|(id, _groups)| id == user_id)
}

fn move_with_descendants(pid: i32, kong_pid: i32) -> Result<(), control_groups::MoveError> {
    // The parent moves first, so that its later children start in the right group.
    control_groups::join(pid, kong_pid)?;
    for child in process::descendants(pid) {
        control_groups::join(child, kong_pid)?;
    }
    Ok(())
}

/// Retries starting a program that was just written. A child that another thread has forked may
/// still have the file open for writing, and the kernel does not execute such a file.
pub(super) fn retry_while_executable_busy<T>(
    mut run: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(BUSY_TIMEOUT);
    loop {
        match run() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                poller.pause().map_err(|TimedOut| error)?;
            }
            outcome => return outcome,
        }
    }
}
