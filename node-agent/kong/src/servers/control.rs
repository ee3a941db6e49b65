//! Starts, checks and stops the server of a plugin in Go, on behalf of the agent or a command.
//!
//! The server is not a child of this process: its [`keeper`] runs and restarts it. So this file
//! finds it through its socket, the keeper's lock, and command lines in `/proc`. Every function may
//! block.
//!
//! [`Server::user`] is `None` if no server should run, as on Kong's control planes. Starting or
//! testing such a server does nothing.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use kctl_host::guarded;
use kctl_package::go::{Dump, ServerOptions};
use kctl_shared::codes::Code;
use kctl_shared::runtime::{BlockingPoller, TimedOut};
use kctl_shared::spec::{Architecture, DUMP_FILE, Failure};
use procfs::process::{Process, all_processes};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::keeper_copy::OWN_PROGRAM;
use super::{Server, User, is_locked, keeper};
use crate::process::{self, control_groups};

/// How long a server may take to listen.
pub const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a server has to stay up in a preflight, after it listens.
const MIN_PREFLIGHT_UPTIME: Duration = Duration::from_millis(300);
/// How long a server may take to end by itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What to do if a server exits before it listens.
#[derive(Clone, Copy, PartialEq)]
enum OnExit {
    /// Keep waiting, because the keeper starts it again.
    WaitForRestart,
    Fail,
}

impl Server {
    /// Whether its keeper or the server itself runs.
    pub fn is_running(&self) -> bool {
        self.has_keeper() || self.connect().is_ok()
    }

    /// Whether a keeper runs. It holds a lock on the server's working directory.
    fn has_keeper(&self) -> bool {
        is_locked(&self.work_dir())
    }

    /// Starts the keeper if it should run and does not. Returns whether it did.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`.
    pub fn keep_running(&self) -> Result<bool, Failure> {
        if self.user().is_none() || self.has_keeper() {
            return Ok(false);
        }

        // The keeper is a copy of kctl's executable that other users may be able to replace, so it
        // must not run with this process's rights. Run kctl itself under the keeper's name; that
        // process switches to the server's user before it runs the copy.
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
            let exits = self.exits();
            let has_exited = exits.count > earlier_exits;
            let is_exit_final = has_exited && on_exit == OnExit::Fail;
            if is_exit_final || poller.pause() == Err(TimedOut) {
                let problem = if has_exited {
                    format!("does not start: it {}", exits.last)
                } else {
                    let socket = self.socket();
                    format!("does not listen on {} after {limit:?}", socket.display())
                };
                return Err(self.down_failure(&problem));
            }
        }
        Ok(())
    }

    /// Tests a release before Kong gets it: the executable must describe the expected plugin,
    /// start, and stay up for a moment. It is stopped afterwards. A running server is not tested.
    ///
    /// # Errors
    /// `PREFLIGHT_FAILED`, `PLUGIN_SERVER_DOWN`.
    pub fn preflight(&self) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            return Ok(());
        };
        if self.is_running() {
            return Ok(());
        }
        if let Err(why) = self.check_dump(&user) {
            let plugin = &self.plugin;
            let architecture = Architecture::native_name();
            let message = format!("the executable of {plugin} for {architecture} with -dump {why}");
            return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
        }

        let earlier_exits = self.exits().count;
        let outcome = self.start_once(START_TIMEOUT).and_then(|()| {
            sleep(MIN_PREFLIGHT_UPTIME);
            match self.exit_since(earlier_exits) {
                Some(failure) => Err(failure),
                None => Ok(()),
            }
        });
        self.stop();
        outcome
    }

    /// Checks that the executable describes itself (`-dump`) as the dump file of its release does.
    fn check_dump(&self, user: &User) -> Result<(), String> {
        let unreadable = |why: String| format!("cannot be compared with the release: {why}");
        let text = fs::read(self.files().join(DUMP_FILE))
            .map_err(|error| unreadable(error.to_string()))?;
        let expected = Dump::parse(&text).map_err(unreadable)?;
        let options =
            ServerOptions::read(&self.files()).map_err(|error| unreadable(error.to_string()))?;

        let mut dump = Dump::query(
            &self.executable(),
            options.args(),
            Some((user.id, user.group)),
            &self.variables(),
        )?;
        if let Some(priority) = options.priority {
            dump = dump.with_priority(priority);
        }
        if expected.plugin() == dump.plugin() {
            return Ok(());
        }
        Err(format!(
            "differs from the {DUMP_FILE} of the release: {}",
            describe_difference(&dump, &expected)
        ))
    }

    /// Describes the latest exit, if the server has exited again since its count of exits was
    /// `earlier_exits`.
    pub fn exit_since(&self, earlier_exits: u64) -> Option<Failure> {
        let exits = self.exits();
        if exits.count > earlier_exits {
            Some(self.down_failure(&exits.last))
        } else {
            None
        }
    }

    /// Proves that the socket accepts, and that the release's executable listens on it.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`, `FILES_CHANGED`.
    pub fn prove(&self) -> Result<(), Failure> {
        let socket = self.socket();
        let peer = self
            .connect()
            .and_then(rustix::net::sockopt::socket_peercred);
        let peer = peer.map_err(|error| {
            self.down_failure(&format!("does not accept on {}: {error}", socket.display()))
        })?;

        let pid = peer.pid.as_raw_pid();
        let expected = self.executable();
        let is_expected = match has_same_content(Path::new(&format!("/proc/{pid}/exe")), &expected)
        {
            // In a container, even root may not look at the program of another user.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.find_processes(&expected).contains(&peer.pid)
            }
            Err(error) => return Err(self.down_failure(&format!("has ended: {error}"))),
            Ok(is_same) => is_same,
        };
        if is_expected {
            return Ok(());
        }
        let message = format!(
            "process {pid} listens on {}, but does not run {}",
            socket.display(),
            expected.display()
        );
        Err(Failure::new(Code::FILES_CHANGED, message))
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
        let pids = [self.keeper(), self.executable()]
            .into_iter()
            .flat_map(|program| self.find_processes(&program))
            .map(Pid::as_raw_pid);
        // Check the owner too, because any user can give a process the same command line.
        let mut own_pids =
            pids.filter(|pid| process::credentials(*pid).is_some_and(|(id, _)| id == user.id));
        let outcome = own_pids.try_for_each(|pid| {
            // A parent moves first, so that its later children start in the right group.
            control_groups::join(pid, kong_pid)?;
            process::descendants(pid)
                .into_iter()
                .try_for_each(|child| control_groups::join(child, kong_pid))
        });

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

    fn down_failure(&self, what: &str) -> Failure {
        Failure::new(
            Code::PLUGIN_SERVER_DOWN,
            format!("the server of {} {what}", self.plugin),
        )
    }
}

/// Says in what a node's dump differs from the release's, and what to do.
fn describe_difference(found: &Dump, expected: &Dump) -> String {
    let fields = found.plugin().as_object().into_iter().flatten();
    let differing: Vec<_> = fields
        .filter(|(key, value)| expected.plugin()[key] != **value)
        .collect();
    let advice = match differing[..] {
        [(key, priority)] if key == "Priority" => {
            format!("to run it with the node's priority, add --priority {priority}")
        }
        _ => format!(
            "build all executables from the same sources; if the output depends on variables, \
              put it beside them as {DUMP_FILE}"
        ),
    };
    let differences = differing.iter().map(|(key, value)| {
        if value.is_object() {
            format!("{key} is another one")
        } else {
            format!("{key} is {value}, not {}", expected.plugin()[key])
        }
    });
    format!("{}; {advice}", Vec::from_iter(differences).join("; "))
}

/// Retries starting a program that was just written. A child that another thread has forked may
/// still have the file open for writing, and the kernel does not execute such a file.
pub(super) fn retry_while_executable_busy<T>(
    mut run: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(STOP_TIMEOUT);
    loop {
        match run() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                poller.pause().map_err(|TimedOut| error)?;
            }
            outcome => return outcome,
        }
    }
}

/// Whether two paths are the same file or have equal content. A repair replaces the executable
/// while the server runs the former one, so comparing inodes is not enough.
pub(super) fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let mut other = File::open(other)?;
    let metadata = one.metadata()?;
    let other_metadata = other.metadata()?;
    if metadata.len() != other_metadata.len() {
        return Ok(false);
    }
    if guarded::is_same_file(&metadata, &other_metadata) {
        return Ok(true);
    }

    let mut one = BufReader::new(one);
    let mut expected = Vec::new();
    loop {
        let piece = one.fill_buf()?;
        expected.resize(piece.len(), 0);
        other.read_exact(&mut expected)?;
        if piece.is_empty() {
            return Ok(true);
        }
        if piece != expected {
            return Ok(false);
        }
        one.consume(expected.len());
    }
}
