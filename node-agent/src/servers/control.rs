//! Starts, checks and stops a server from outside its keeper. Every function may block.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_package::go::Dump;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Architecture, DUMP, Failure};
use procfs::process::{Process, all_processes};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::keeper_copy::OWN_PROGRAM;
use super::{Server, is_locked, keeper};
use crate::gateway::process::{self, control_groups};
use crate::guarded;

/// How long a server may take to listen.
pub const START: Duration = Duration::from_secs(20);
/// How long a server on trial has to stay up after it listens.
const TRIAL: Duration = Duration::from_millis(300);
/// How long a server may take to end by itself.
const STOP: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);

impl Server {
    /// Whether its keeper or the server itself runs.
    pub fn is_running(&self) -> bool {
        self.is_kept() || self.connect().is_ok()
    }

    fn is_kept(&self) -> bool {
        is_locked(&self.work())
    }

    /// Starts the keeper if it should run and does not. Returns whether it did.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`.
    pub fn keep_running(&self) -> Result<bool, Failure> {
        if self.user().is_none() || self.is_kept() {
            return Ok(false);
        }

        // The copy in the home runs only after this program has switched to the user of the server.
        let mut detach = Command::new(OWN_PROGRAM);
        detach
            .arg0(self.keeper())
            .arg(keeper::DETACH)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null());
        let why = match detach.output() {
            Ok(ended) if ended.status.success() => return Ok(true),
            Ok(ended) => String::from_utf8_lossy(&ended.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        Err(self.down(&format!(
            "cannot start: {why}; Kong's workers must be able to run programs in {}, so check its modes and that it is not \
             mounted noexec",
            self.lua_dir.display()
        )))
    }

    /// Starts the server unless it runs, and waits until its socket accepts. It may exit meanwhile: after a reboot, what it
    /// depends on may still be starting.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`, with the server's last words.
    pub fn start(&self) -> Result<(), Failure> {
        self.start_despite(u64::MAX, START)
    }

    /// As [`Self::start`], but gives up at the first exit, or after `limit`.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`.
    pub fn start_once(&self, limit: Duration) -> Result<(), Failure> {
        self.start_despite(0, limit)
    }

    fn start_despite(&self, allowed_exits: u64, limit: Duration) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            return Ok(());
        };
        if self.connect().err() == Some(Errno::ACCESS) {
            return Err(self.down(&format!(
                "runs as user {}; only that user and root can load the plugin",
                user.id
            )));
        }
        let before = self.exits().count;
        let deadline = Instant::now() + limit;
        self.keep_running()?;

        while self.connect().is_err() {
            let exits = self.exits();
            let new_exits = exits.count.saturating_sub(before);
            let is_late = Instant::now() > deadline;
            if new_exits > allowed_exits || (is_late && new_exits > 0) {
                return Err(self.down(&format!("does not start: it {}", exits.last)));
            } else if is_late {
                return Err(self.down(&format!(
                    "does not listen on {} after {limit:?}",
                    self.socket().display()
                )));
            }
            sleep(POLL);
        }
        Ok(())
    }

    /// Checks that a server that does not run yet is the plugin that its release describes, and that it starts and stays up.
    ///
    /// # Errors
    /// `PREFLIGHT_FAILED`, `PLUGIN_SERVER_DOWN`.
    pub fn try_out(&self) -> Result<(), Failure> {
        let Some(user) = self.user().filter(|_| !self.is_running()) else {
            return Ok(());
        };
        let plugin = &self.plugin;
        let own = Architecture::own_name();

        let described = fs::read(self.files().join(DUMP))
            .ok()
            .and_then(|text| Dump::parse(&text).ok());
        let why = match Dump::query(
            &self.executable(),
            Some((user.id, user.group)),
            &self.variables(),
        ) {
            Ok(dump)
                if described
                    .as_ref()
                    .is_some_and(|described| described.plugin() == dump.plugin()) =>
            {
                None
            }
            Ok(dump) => Some(format!(
                "describes {} {}, and differs from the {DUMP} of the release; build all executables from the same sources",
                dump.name(),
                dump.version()
            )),
            Err(why) => Some(why),
        };
        if let Some(why) = why {
            let message = format!("the executable of {plugin} for {own} with -dump {why}");
            return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
        }

        let exits = self.exits().count;
        let outcome = self.start_once(START).and_then(|()| {
            sleep(TRIAL);
            self.exit_since(exits).map_or(Ok(()), Err)
        });
        self.stop();
        outcome
    }

    /// The latest exit, if the server has had more than `count`.
    pub fn exit_since(&self, count: u64) -> Option<Failure> {
        Some(self.exits())
            .filter(|exits| exits.count > count)
            .map(|exits| self.down(&exits.last))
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
            self.down(&format!("does not accept on {}: {error}", socket.display()))
        })?;

        let pid = peer.pid.as_raw_pid();
        let expected = self.executable();
        let is_expected = match is_same_file(Path::new(&format!("/proc/{pid}/exe")), &expected) {
            // In a container, even root may not look at the program of another user.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.running(&expected).contains(&peer.pid)
            }
            Err(error) => return Err(self.down(&format!("has ended: {error}"))),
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
        self.end(&self.keeper(), Signal::KILL);
        self.end(&program, Signal::TERM);
        self.end(&program, Signal::KILL);
        let _absent = guarded::remove_file(&self.socket());
    }

    /// Signals the processes that run `program` for this server, and waits for their end.
    pub(super) fn end(&self, program: &Path, signal: Signal) {
        let pids = self.running(program);
        let deadline = Instant::now() + STOP;
        for pid in &pids {
            let _ended = kill_process_group(*pid, signal).or_else(|_| kill_process(*pid, signal));
        }
        while pids.iter().any(|pid| self.runs(*pid, program)) && Instant::now() < deadline {
            sleep(POLL);
        }
    }

    /// Moves the keeper and the server into the control groups of the process `kong`, so that they outlive the login or the unit
    /// that started them.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_MAY_END`.
    pub fn join(&self, kong: i32) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            return Ok(());
        };
        // Any user can give a process the same command line.
        let is_own = |pid: &i32| process::credentials(*pid).is_some_and(|(id, _)| id == user.id);
        // A parent moves first, so that its later children are born in the right group.
        let move_family = |pid| {
            control_groups::join(pid, kong)?;
            process::descendants(pid)
                .into_iter()
                .try_for_each(|child| control_groups::join(child, kong))
        };

        let pids = [self.keeper(), self.executable()]
            .into_iter()
            .flat_map(|program| self.running(&program));
        pids.map(Pid::as_raw_pid).filter(is_own).try_for_each(move_family).map_err(|stray| {
            let message = format!(
                "the server of {} ends with the login or unit of the control group {}, because kctl cannot move it to Kong's \
                 ({}); see kctl explain {}",
                self.plugin, stray.group, stray.why, Code::PLUGIN_SERVER_MAY_END
            );
            Failure::new(Code::PLUGIN_SERVER_MAY_END, message)
        })
    }

    /// The processes that were started as `program` to be this server or its keeper.
    pub(super) fn running(&self, program: &Path) -> Vec<Pid> {
        let all = all_processes().into_iter().flatten().flatten();
        all.filter_map(|process| Pid::from_raw(process.pid()))
            .filter(|pid| self.runs(*pid, program))
            .collect()
    }

    pub(super) fn runs(&self, pid: Pid, program: &Path) -> bool {
        let words = Process::new(pid.as_raw_pid())
            .and_then(|process| process.cmdline())
            .unwrap_or_default();
        match &words[..] {
            [first, ..] if Path::new(first) != program => false,
            [_, verb] => verb == keeper::KEEP,
            // All servers of a release have the same program.
            [_, flag, work, ..] => flag == keeper::SERVE && Path::new(work) == self.work(),
            _ => false,
        }
    }

    /// Does not wait for a server whose queue of connections is full.
    pub(super) fn connect(&self) -> Result<OwnedFd, Errno> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(self.socket())?).map(|()| socket)
    }

    fn down(&self, what: &str) -> Failure {
        Failure::new(
            Code::PLUGIN_SERVER_DOWN,
            format!("the server of {} {what}", self.plugin),
        )
    }
}

/// Tries again while another thread's child still holds a program that was just written.
pub(super) fn patiently<T>(mut run: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + STOP;
    loop {
        match run() {
            Err(error)
                if error.kind() == io::ErrorKind::ExecutableFileBusy
                    && Instant::now() < deadline =>
            {
                sleep(POLL)
            }
            outcome => return outcome,
        }
    }
}

/// A repair replaces the file while the server runs the former one, so equal content counts too.
pub(super) fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let mut other = File::open(other)?;
    let a = one.metadata()?;
    let b = other.metadata()?;
    if (a.dev(), a.ino()) == (b.dev(), b.ino()) || a.len() != b.len() {
        return Ok(a.len() == b.len());
    }

    let mut one = BufReader::new(one);
    let mut expected = Vec::new();
    loop {
        let piece = one.fill_buf()?;
        expected.resize(piece.len(), 0);
        other.read_exact(&mut expected)?;
        if piece.is_empty() || piece != expected {
            return Ok(piece.is_empty());
        }
        one.consume(expected.len());
    }
}
