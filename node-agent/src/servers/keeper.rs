//! `kctl-keeper`: the small process that runs one server, restarts it, and bounds its output.
//!
//! ```text
//! Kong's master ──▶ query ──┐
//!                           ├──▶ detach ──▶ keep ──▶ the server
//! the agent, the boot gate ─┘
//! ```
//!
//! Kong's master runs `query` before it forks workers, at every start and reload. So the server listens before the first
//! request, whatever starts Kong. If it does not listen, `query` prints nothing, and Kong rejects the configuration.
//!
//! The server needs its keeper only for a restart. A new keeper takes over the server of a killed one.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_shared::spec::DUMP;
use rustix::fs::Mode;
use rustix::process::{Gid, Pid, Signal, Uid, geteuid, kill_process_group};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::control::patiently;
use super::keeper_copy::OWN_PROGRAM;
use super::output::Output;
use super::{RECORD, Server};
use crate::directory_lock::stays_locked;
use crate::gateway::installation::cli::DEFAULT_PATH;
use crate::gateway::process::ProcessTree;

/// The name under which kctl's executable is the keeper.
pub const PROGRAM: &str = "kctl-keeper";
pub(super) const QUERY: &str = "query";
pub(super) const DETACH: &str = "detach";
pub(super) const KEEP: &str = "keep";
const STOP: &str = "stop";
/// The flag with which an executable of go-pdk listens in a directory.
pub(super) const SERVE: &str = "-kong-prefix";
const TICK: Duration = Duration::from_millis(50);
/// Shortest time between two starts.
const RESTART: Duration = Duration::from_secs(1);

/// Runs the keeper in the home that has the program.
pub fn main(args: &[OsString]) -> ExitCode {
    let program = args
        .first()
        .and_then(|program| std::path::absolute(program).ok())
        .unwrap_or_default();
    let home = program.parent().unwrap_or(Path::new("/"));
    let outcome = match (Server::at(home), args.get(1).and_then(|verb| verb.to_str())) {
        (Some(server), Some(QUERY)) => query(&server),
        (Some(server), Some(DETACH)) => detach(&server),
        (Some(server), Some(KEEP)) => keep(&server),
        (Some(server), Some(STOP)) => {
            server.stop();
            Ok(())
        }
        (Some(_), _) => Err(io::Error::other(
            "the only command for people is `stop`; an agent starts the server again",
        )),
        (None, _) => Err(io::Error::other(format!(
            "cannot read {}; start the agent",
            home.join(RECORD).display()
        ))),
    };
    outcome.map_or_else(
        |error| {
            let _closed = writeln!(io::stderr(), "{PROGRAM}: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn query(server: &Server) -> io::Result<()> {
    server
        .start()
        .map_err(|failure| io::Error::other(failure.message))?;

    // A command such as `kong migrations` may have started the server. While no master runs, the caller may become one.
    let tree = server.prefix().and_then(|prefix| ProcessTree::of(&prefix));
    let kong = tree.map_or_else(|| std::process::id().cast_signed(), |tree| tree.master.pid);
    let _the_agent_reports_it = server.join(kong);

    io::stdout().write_all(&fs::read(server.files().join(DUMP))?)
}

/// Starts `keep` as the server's user, with nothing of the caller. This process has one thread.
fn detach(server: &Server) -> io::Result<()> {
    drop_inheritance()?;
    rustix::process::setsid()?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let user = server
        .user()
        .ok_or_else(|| io::Error::other(format!("{RECORD} names no user")))?;
    if user.id != 0 && geteuid().is_root() {
        set_thread_groups(&Vec::from_iter(
            user.groups.iter().copied().map(Gid::from_raw),
        ))?;
        set_thread_gid(Gid::from_raw(user.group))?;
        set_thread_uid(Uid::from_raw(user.id))?;
    }

    // Root runs no copy, because other users may be able to replace it.
    let mut keep = Command::new(if user.id == 0 {
        OWN_PROGRAM.into()
    } else {
        server.keeper()
    });
    keep.arg0(server.keeper())
        .arg(KEEP)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    patiently(|| keep.spawn()).map(drop)
}

/// nginx's master passes on its listening sockets, which would outlive Kong, and blocks the signals that end a process.
#[expect(unsafe_code, reason = "the standard library has no calls for this")]
fn drop_inheritance() -> io::Result<()> {
    let open = fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<i32> = open
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();

    // SAFETY: Marking a descriptor closes it only in the next program, and `none` is initialised before its use.
    unsafe {
        for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
        let mut none = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
    Ok(())
}

/// Runs the server until its home is deleted.
fn keep(server: &Server) -> io::Result<()> {
    let lock = File::open(server.work())?;
    if stays_locked(&lock) {
        return Ok(());
    }
    let program = server.executable();
    let mut orphan = server
        .running(&program)
        .into_iter()
        .find(|_| server.connect().is_ok());

    loop {
        let started = Instant::now();
        let mut output = Output::open(server);
        let life = match orphan.take() {
            Some(pid) => Ok(Life::Adopted(pid)),
            None => spawn(server, &program, &output).map(Life::Child),
        };
        let how = match life {
            Ok(life) => watch(server, &program, life, &mut output),
            Err(error) => Some(format!("cannot run {} ({error})", program.display())),
        };

        let Some(how) = how.filter(|_| has_home(server)) else {
            return Ok(());
        };
        output.record_exit(&how);
        sleep(RESTART.saturating_sub(started.elapsed()));
    }
}

enum Life {
    Child(Child),
    /// The child of a former keeper.
    Adopted(Pid),
}

fn spawn(server: &Server, program: &Path, output: &Output) -> io::Result<Child> {
    // One that does not listen is of no use, and might take the socket later.
    server.running(program).into_iter().for_each(kill);
    let _absent = fs::remove_file(server.socket());

    let mut command = Command::new(program);
    command
        .arg(SERVE)
        .arg(server.work())
        .env("PATH", DEFAULT_PATH)
        .envs(server.variables());
    command
        .process_group(0)
        .stdout(output.stream())
        .stderr(output.stream());
    patiently(|| command.spawn())
}

/// Waits until the server ends, and returns how. Ends it if its socket or, with `None`, its home is deleted.
fn watch(server: &Server, program: &Path, mut life: Life, output: &mut Output) -> Option<String> {
    let socket = server.socket();
    let mut has_listened = false;
    let how = loop {
        sleep(TICK);
        output.bound();

        let ended = match &mut life {
            Life::Adopted(pid) => (!server.runs(*pid, program)).then(|| "exited".to_owned()),
            Life::Child(child) => {
                child
                    .try_wait()
                    .ok()
                    .flatten()
                    .map(|status| match status.signal() {
                        Some(signal) => format!("was killed by signal {signal}"),
                        None => format!("exited with code {}", status.code().unwrap_or_default()),
                    })
            }
        };
        let listens = socket.exists();
        if ended.is_some() || (!listens && !has_home(server)) {
            break ended;
        } else if has_listened && !listens {
            break Some("lost its socket".to_owned());
        }
        has_listened |= listens;
    };

    // This also ends the processes that the server has left.
    match life {
        Life::Adopted(pid) => kill(pid),
        Life::Child(mut child) => {
            kill(Pid::from_child(&child));
            let _reaped = child.wait();
        }
    }
    how
}

fn has_home(server: &Server) -> bool {
    server.work().is_dir()
}

fn kill(group: Pid) {
    let _ended = kill_process_group(group, Signal::KILL);
}
