//! Kong's processes: the nginx master of a prefix and its workers, told apart by title, parent and start time.
//!
//! A pid file alone proves nothing: it outlives a killed master, and the number may belong to another process by then.
//! `nginx: worker process` is the title of a worker that has finished `init_worker`; before that it has its master's.

pub(crate) mod control_groups;
mod master;
pub mod plugin_servers;
pub(crate) mod stale_sockets;
pub mod start_command;
pub mod start_environment;
pub(crate) mod supervised;
pub mod unit;
pub mod working_directory;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kctl_shared::time::Timestamp;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use crate::guarded;
use crate::rights::Rights;

const MASTER: &str = "nginx: master process";
const WORKER: &str = "nginx: worker process";
const DRAINING: &str = "nginx: worker process is shutting down";

/// Identifies a process for good: the system reuses pids, but not a pid with its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: i32,
    /// Clock ticks since boot.
    pub started: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Worker {
    pub id: ProcessId,
    /// Takes no new connections, but still serves the old ones with the code it has loaded.
    pub draining: bool,
}

/// A running master and its children.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessTree {
    pub master: ProcessId,
    /// Those of the master.
    pub rights: Rights,
    /// Stopped by a signal or a tracer.
    pub stopped: bool,
    pub workers: Vec<Worker>,
    /// Number of workers that are forked but not yet past `init_worker`.
    pub starting: usize,
}

impl ProcessTree {
    /// The processes of the Kong that runs in `prefix`; `None` when no master runs.
    pub fn of(prefix: &Path) -> Option<Self> {
        let (master, rights) = master(prefix)?;
        let stat = master.stat().ok()?;
        let mut tree = Self {
            master: ProcessId {
                pid: stat.pid,
                started: stat.starttime,
            },
            rights,
            stopped: matches!(stat.state, 'T' | 't'),
            workers: Vec::new(),
            starting: 0,
        };
        for child in children(&master) {
            let Ok(stat) = child.stat() else { continue };
            let title = title(&child);
            if title.starts_with(WORKER) {
                let id = ProcessId {
                    pid: stat.pid,
                    started: stat.starttime,
                };
                tree.workers.push(Worker {
                    id,
                    draining: title.starts_with(DRAINING),
                });
            } else if title.starts_with(MASTER) {
                tree.starting += 1;
            }
        }
        tree.workers.sort_by_key(|w| w.id);
        Some(tree)
    }

    /// The rights of the workers that take connections.
    pub fn workers_rights(&self) -> Option<Rights> {
        self.serving()
            .find_map(|worker| Rights::of_process(worker.pid))
    }

    /// The master's executable. After a package has replaced it, the path names no file.
    pub fn executable(&self) -> Option<PathBuf> {
        Process::new(self.master.pid).ok()?.exe().ok()
    }

    /// Sends SIGHUP to the master; returns whether it was delivered.
    pub fn hang_up(&self) -> bool {
        let master = Pid::from_raw(self.master.pid);
        master.is_some_and(|pid| rustix::process::kill_process(pid, Signal::HUP).is_ok())
    }

    /// Whether the master shuts down gracefully: no worker takes connections, and it has closed its listeners. A
    /// master whose workers crash keeps them open.
    pub fn is_quitting(&self) -> bool {
        self.starting == 0 && self.serving().next().is_none() && !listens(self.master.pid)
    }

    /// Whether workers take connections, and none is starting.
    pub fn is_settled(&self) -> bool {
        self.starting == 0 && self.serving().next().is_some()
    }

    pub fn serving(&self) -> impl Iterator<Item = ProcessId> {
        self.workers.iter().filter(|w| !w.draining).map(|w| w.id)
    }

    pub fn draining(&self) -> impl Iterator<Item = ProcessId> {
        self.workers.iter().filter(|w| w.draining).map(|w| w.id)
    }
}

/// Sends a signal to a process, which may have ended already.
pub fn signal(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ended = rustix::process::kill_process(pid, signal);
    }
}

/// Kills a worker that runs Lua without a pause. nginx would wait for it for ever.
pub fn kill_hung(worker: ProcessId) {
    tracing::warn!(worker.pid, "killing an old worker that hangs");
    signal(worker.pid, Signal::KILL);
}

pub fn is_child(pid: i32, parent: i32) -> bool {
    Process::new(pid)
        .and_then(|process| process.stat())
        .is_ok_and(|stat| stat.ppid == parent)
}

/// Bytes that a process has in memory, without files and shared memory.
pub fn private_memory(pid: i32) -> Option<u64> {
    let pages = Process::new(pid).ok()?.statm().ok()?;
    Some(pages.resident.saturating_sub(pages.shared) * procfs::page_size())
}

/// Whether the process has a listening TCP socket. The sockets of another user's process count as listening.
fn listens(pid: i32) -> bool {
    let Ok(process) = Process::new(pid) else {
        return true;
    };
    let Ok(descriptors) = process.fd() else {
        return true;
    };
    let own: Vec<FDTarget> = descriptors
        .filter_map(|descriptor| Some(descriptor.ok()?.target))
        .collect();
    let all = [process.tcp(), process.tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    let listening: Vec<u64> = all
        .filter(|s| s.state == TcpState::Listen)
        .map(|s| s.inode)
        .collect();
    // A process that is exiting has no descriptors, whatever ended it.
    own.is_empty()
        || own
            .iter()
            .any(|own| matches!(own, FDTarget::Socket(inode) if listening.contains(inode)))
}

fn all() -> impl Iterator<Item = Process> {
    procfs::process::all_processes()
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
}

fn title(process: &Process) -> String {
    process.cmdline().unwrap_or_default().join(" ")
}

/// The pid file of a prefix and the number in it.
pub fn pid_file(prefix: &Path) -> Option<(PathBuf, i32)> {
    // Before 0.9 it lies in the directory itself.
    let files = ["pids/nginx.pid", "nginx.pid"].map(|name| prefix.join(name));
    let (text, path) = files
        .into_iter()
        .find_map(|path| Some((guarded::read_to_string(&path).ok()?, path)))?;
    Some((path, text.trim().parse().ok()?))
}

fn master(prefix: &Path) -> Option<(Process, Rights)> {
    let named = pid_file(prefix).and_then(|(_, pid)| Process::new(pid).ok());
    let verify =
        |process: Process| rights_as_master(&process, prefix).map(|rights| (process, rights));
    // The pid file may be lost. If its master counted as down, its files could be deleted.
    named.and_then(verify).or_else(|| all().find_map(verify))
}

/// Working directory of the running master of `prefix`.
pub fn master_directory(prefix: &Path) -> Option<PathBuf> {
    master(prefix)?.0.cwd().ok()
}

/// Prefixes of all Kongs that run on this machine: of nginx masters whose prefix `kong prepare` has rendered.
pub fn prefixes() -> BTreeSet<PathBuf> {
    let named = all().filter_map(|process| Some((prefix_in(&title(&process))?, process)));
    let kongs = named.filter(|(prefix, process)| {
        prefix.join(".kong_env").exists() && rights_as_master(process, prefix).is_some()
    });
    kongs.map(|(prefix, _)| prefix).collect()
}

fn prefix_in(title: &str) -> Option<PathBuf> {
    let mut words = title.strip_prefix(MASTER)?.split_whitespace();
    words.find(|word| *word == "-p")?;
    words.next().map(PathBuf::from)
}

/// `nginx: master process <binary> -p <prefix> -c nginx.conf`; a freshly forked worker has the same title and a master
/// for its parent.
fn rights_as_master(process: &Process, prefix: &Path) -> Option<Rights> {
    let title = title(process);
    prefix_in(&title).filter(|theirs| is_same(theirs, prefix))?;
    let stat = process.stat().ok()?;
    if stat.state == 'Z'
        || Process::new(stat.ppid).is_ok_and(|parent| self::title(&parent) == title)
    {
        return None;
    }
    master::verify(process, prefix)
}

/// Whether two paths are the same directory, links followed. Different paths that do not exist never match: a master
/// whose prefix was deleted does not belong to a prefix that is yet to be created.
pub fn is_same(a: &Path, b: &Path) -> bool {
    a == b || fs::canonicalize(a).is_ok_and(|a| fs::canonicalize(b).is_ok_and(|b| a == b))
}

fn children(master: &Process) -> Vec<Process> {
    let listed = master.task_main_thread().and_then(|task| task.children());
    if let Ok(pids) = listed {
        return pids
            .into_iter()
            .filter_map(|pid| Process::new(i32::try_from(pid).ok()?).ok())
            .collect();
    }
    // Some kernels are built without that file.
    all()
        .filter(|p| p.stat().is_ok_and(|stat| stat.ppid == master.pid()))
        .collect()
}

/// All processes below `pid`, deepest last.
pub fn descendants(pid: i32) -> Vec<i32> {
    let mut found = Vec::new();
    let mut open = vec![pid];
    while let Some(next) = open.pop() {
        let Ok(process) = Process::new(next) else {
            continue;
        };
        let pids: Vec<i32> = children(&process).iter().map(Process::pid).collect();
        found.extend(&pids);
        open.extend(pids);
    }
    found
}

/// Effective user, group and supplementary groups of a process.
pub fn credentials(pid: i32) -> Option<(u32, Vec<u32>)> {
    let status = Process::new(pid).ok()?.status().ok()?;
    let mut groups = status.groups;
    groups.push(status.egid);
    Some((status.euid, groups))
}

/// Soft limit on open files of a process.
pub fn open_files_limit(pid: i32) -> Option<u64> {
    match Process::new(pid)
        .ok()?
        .limits()
        .ok()?
        .max_open_files
        .soft_limit
    {
        procfs::process::LimitValue::Value(value) => Some(value),
        procfs::process::LimitValue::Unlimited => None,
    }
}

/// Title of a process for display; `None` when it has ended.
pub fn describe(pid: i32) -> Option<String> {
    let process = Process::new(pid).ok()?;
    if process.stat().ok()?.state == 'Z' {
        return None;
    }
    let title = title(&process);
    Some(if title.is_empty() {
        "a kernel process".to_owned()
    } else {
        title.chars().take(80).collect()
    })
}

/// Workers of `prefix` whose master has ended. They have a file in the prefix open, such as its error log, or run in
/// it.
pub fn orphans(prefix: &Path) -> Vec<i32> {
    let Ok(prefix) = fs::canonicalize(prefix) else {
        return Vec::new();
    };
    let of_prefix = |process: &Process| {
        let inside = |fd: procfs::process::FDInfo| matches!(fd.target, FDTarget::Path(path) if path.starts_with(&prefix));
        process.cwd().is_ok_and(|cwd| cwd == prefix)
            || process
                .fd()
                .is_ok_and(|fds| fds.filter_map(Result::ok).any(inside))
    };
    let left_alone = |process: &Process| {
        title(process).starts_with(WORKER)
            && process.stat().is_ok_and(|stat| {
                stat.state != 'Z'
                    && !Process::new(stat.ppid)
                        .is_ok_and(|parent| title(&parent).starts_with(MASTER))
            })
    };
    all()
        .filter(left_alone)
        .filter(of_prefix)
        .map(|process| process.pid())
        .collect()
}

/// Environment of a process's parent, if the parent still runs and the agent may read it.
pub fn parent_environment(pid: i32) -> Vec<(String, String)> {
    let parent = Process::new(pid)
        .and_then(|p| p.stat())
        .and_then(|stat| Process::new(stat.ppid));
    let Ok(environment) = parent.and_then(|parent| parent.environ()) else {
        return Vec::new();
    };
    in_text(environment).collect()
}

/// The variables that a master was started with; `None` if the agent may not read its memory.
///
/// nginx overwrites what `/proc/PID/environ` shows with its title. It first copies the variables, and points the list on its
/// stack to the copies. That list follows the number of arguments and their own list.
pub fn start_variables(pid: i32) -> Option<Vec<(String, String)>> {
    const WORD: u64 = size_of::<usize>() as u64;
    /// The kernel's limit for one variable, in bytes.
    const LONGEST: u64 = 128 << 10;

    let process = Process::new(pid).ok()?;
    let memory = process.mem().ok()?;
    let stack = process.stat().ok()?.startstack;
    let word = |index: u64| {
        let mut bytes = [0; size_of::<usize>()];
        memory
            .read_exact_at(&mut bytes, stack.checked_add(index.checked_mul(WORD)?)?)
            .ok()?;
        Some(usize::from_ne_bytes(bytes) as u64)
    };
    let variable = |address: u64| {
        let mut text = Vec::new();
        (&memory).seek(SeekFrom::Start(address)).ok()?;
        BufReader::with_capacity(256, (&memory).take(LONGEST))
            .read_until(0, &mut text)
            .ok()?;
        let (name, value) = str::from_utf8(&text)
            .ok()?
            .strip_suffix('\0')?
            .split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    };

    let addresses =
        (word(0)?.checked_add(2)?..).map_while(|index| word(index).filter(|address| *address != 0));
    Some(addresses.filter_map(variable).collect())
}

/// The words of the command lines of a process's ancestors, nearest first.
pub fn commands_above(pid: i32) -> Vec<Vec<String>> {
    let parent = |process: &Process| Process::new(process.stat().ok()?.ppid).ok();
    let above = std::iter::successors(Process::new(pid).ok(), parent).skip(1);
    above
        .map(|process| {
            title(&process)
                .split_whitespace()
                .map(str::to_owned)
                .collect()
        })
        .collect()
}

/// The variables whose names and values are valid UTF-8.
pub fn in_text(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    environment
        .into_iter()
        .filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)))
}

pub fn ticks_per_second() -> u64 {
    procfs::ticks_per_second().max(1)
}

/// Now, in clock ticks since boot, as process start times are.
pub fn ticks_now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let nanos = u64::try_from(now.tv_nsec).unwrap_or_default();
    seconds * procfs::ticks_per_second() + nanos * procfs::ticks_per_second() / 1_000_000_000
}

/// A time of the wall clock in ticks since boot. If the clock was set back past it, the current ticks.
pub fn ticks_of(moment: SystemTime) -> u64 {
    let age = SystemTime::now()
        .duration_since(moment)
        .unwrap_or(Duration::ZERO);
    let ticks = age.as_millis() * u128::from(procfs::ticks_per_second()) / 1000;
    ticks_now().saturating_sub(u64::try_from(ticks).unwrap_or(u64::MAX))
}

/// The opposite of [`ticks_of`].
pub fn time_of(ticks: u64) -> Timestamp {
    Timestamp::now().minus_ms(ticks_now().saturating_sub(ticks) * 1000 / ticks_per_second())
}

/// Id of the current boot. Remembered ticks are valid only within one boot.
pub fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id()
        .unwrap_or_default()
        .trim()
        .to_owned()
}
