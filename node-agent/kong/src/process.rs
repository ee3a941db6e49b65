//! Kong's processes: the nginx master of a prefix and its workers, told apart by title, parent and
//! start time.
//!
//! A pid file alone proves nothing: it outlives a killed master, and the number may belong to
//! another process by then. `nginx: worker process` is the title of a worker that has finished
//! `init_worker`; before that it has its master's.

mod clock;
pub mod connections;
pub(crate) mod control_groups;
mod environ;
pub mod event_broker;
mod master;
pub mod plugin_servers;
pub mod stale_sockets;
pub mod start_command;
pub mod start_environment;
pub mod supervised;
mod title;
pub mod unit;
pub mod working_directory;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use kctl_host::guarded;
use kctl_host::rights::Rights;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process, Stat};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

pub use self::clock::{boot_id, ticks_now, ticks_of, ticks_per_second, time_of};
pub use self::environ::{parent_environment, start_variables, utf8_variables};
use self::title::{find_by_title, title};

const MASTER_TITLE: &str = "nginx: master process";
const WORKER_TITLE: &str = "nginx: worker process";
const DRAINING_TITLE: &str = "nginx: worker process is shutting down";
/// The state in `/proc/PID/stat` of a process that has ended, but was not waited for.
const ZOMBIE: char = 'Z';
/// The state of a process that waits for an event.
const SLEEPING: char = 'S';
/// The states of a process that a signal or a tracer has stopped.
const STOPPED: [char; 2] = ['T', 't'];
const MAX_SHOWN_TITLE_CHARS: usize = 80;

/// Identifies a process for good: the system reuses pids, but not a pid with its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: i32,
    /// Clock ticks since boot.
    pub started: u64,
}

impl ProcessId {
    fn of(stat: &Stat) -> Self {
        Self {
            pid: stat.pid,
            started: stat.starttime,
        }
    }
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
    /// The master's user, groups and capabilities.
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
        let (master, rights) = find_master(prefix)?;
        let stat = master.stat().ok()?;
        let mut tree = Self {
            master: ProcessId::of(&stat),
            rights,
            stopped: STOPPED.contains(&stat.state),
            workers: Vec::new(),
            starting: 0,
        };
        for child in children(&master) {
            let Ok(stat) = child.stat() else { continue };
            let title = title(&child);
            if title.starts_with(WORKER_TITLE) {
                tree.workers.push(Worker {
                    id: ProcessId::of(&stat),
                    draining: title.starts_with(DRAINING_TITLE),
                });
            } else if title.starts_with(MASTER_TITLE) {
                // A new worker has not changed its title yet.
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
    pub fn send_sighup(&self) -> bool {
        let master = Pid::from_raw(self.master.pid);
        master.is_some_and(|pid| rustix::process::kill_process(pid, Signal::HUP).is_ok())
    }

    /// Whether the master shuts down gracefully: no worker takes connections, and it has closed its
    /// listeners. A master whose workers crash keeps them open.
    pub fn is_quitting(&self) -> bool {
        self.starting == 0 && self.serving().next().is_none() && !may_be_listening(self.master.pid)
    }

    /// Whether workers take connections, and none is starting.
    pub fn is_settled(&self) -> bool {
        self.starting == 0 && self.serving().next().is_some()
    }

    /// The workers that take new connections.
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

/// Whether the process exists and is not idle, that is, not waiting for an event. A stopped process
/// counts as busy, because it may have been stopped in the middle of its work.
pub fn is_busy(process: ProcessId) -> bool {
    read_stat(process.pid).is_some_and(|stat| {
        stat.starttime == process.started && !matches!(stat.state, SLEEPING | ZOMBIE)
    })
}

pub fn is_child(pid: i32, parent: i32) -> bool {
    read_stat(pid).is_some_and(|stat| stat.ppid == parent)
}

fn read_stat(pid: i32) -> Option<Stat> {
    Process::new(pid).ok()?.stat().ok()
}

/// Bytes that a process has in memory, without files and shared memory.
pub fn private_memory(pid: i32) -> Option<u64> {
    let pages = Process::new(pid).ok()?.statm().ok()?;
    Some(pages.resident.saturating_sub(pages.shared) * procfs::page_size())
}

/// Whether the process has a listening TCP socket, or that cannot be ruled out.
fn may_be_listening(pid: i32) -> bool {
    let Ok(process) = Process::new(pid) else {
        return true;
    };
    let open_files = list_open_files(&process);
    if open_files.is_empty() {
        // The process hides its files or is exiting. Neither proves a graceful shutdown.
        return true;
    }
    let listeners = list_listening_inodes(&process);
    open_files
        .iter()
        .any(|file| matches!(file, FDTarget::Socket(inode) if listeners.contains(inode)))
}

/// Empty if the agent may not see them, as for the process of another user.
fn list_open_files(process: &Process) -> Vec<FDTarget> {
    let descriptors = process.fd().into_iter().flatten().flatten();
    descriptors.map(|descriptor| descriptor.target).collect()
}

/// The inodes of all listening TCP sockets in the network namespace of `process`.
fn list_listening_inodes(process: &Process) -> Vec<u64> {
    let mut sockets = process.tcp().unwrap_or_default();
    sockets.extend(process.tcp6().unwrap_or_default());
    sockets
        .iter()
        .filter(|socket| socket.state == TcpState::Listen)
        .map(|socket| socket.inode)
        .collect()
}

fn all_processes() -> impl Iterator<Item = Process> {
    procfs::process::all_processes()
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
}

/// The pid file of a prefix and the number in it.
pub fn pid_file(prefix: &Path) -> Option<(PathBuf, i32)> {
    // Before Kong 0.9, the file is directly in the prefix.
    let files = ["pids/nginx.pid", "nginx.pid"].map(|name| prefix.join(name));
    for path in files {
        if let Ok(text) = guarded::read_to_string(&path) {
            let pid = text.trim().parse().ok()?;
            return Some((path, pid));
        }
    }
    None
}

fn find_master(prefix: &Path) -> Option<(Process, Rights)> {
    let from_pid_file = pid_file(prefix).and_then(|(_, pid)| Process::new(pid).ok());
    let verify =
        |process: Process| rights_as_master(&process, prefix).map(|rights| (process, rights));
    // If the pid file names no master, search all processes. The file may be lost, and mistaking a
    // running Kong for a stopped one would let the agent delete files that it uses.
    from_pid_file
        .and_then(verify)
        .or_else(|| find_by_title(MASTER_TITLE).find_map(verify))
}

/// Working directory of the running master of `prefix`.
pub fn master_directory(prefix: &Path) -> Option<PathBuf> {
    let (process, _) = find_master(prefix)?;
    process.cwd().ok()
}

/// Prefixes of all Kongs that run on this machine: of nginx masters whose prefix `kong prepare` has
/// rendered.
pub fn prefixes() -> BTreeSet<PathBuf> {
    find_by_title(MASTER_TITLE)
        .filter_map(|process| {
            let prefix = prefix_in(&title(&process))?;
            let is_kong =
                prefix.join(".kong_env").exists() && rights_as_master(&process, &prefix).is_some();
            is_kong.then_some(prefix)
        })
        .collect()
}

/// The processes with the option `-p PREFIX`: Kong's commands, and nginx's master.
pub(crate) fn find_by_prefix(prefix: &Path) -> Vec<i32> {
    let option = format!(" -p {} ", prefix.display());
    all_processes()
        .filter(|process| format!("{} ", title(process)).contains(&option))
        .map(|process| process.pid())
        .collect()
}

/// Reads the prefix from `nginx: master process <binary> -p <prefix> -c nginx.conf`.
fn prefix_in(title: &str) -> Option<PathBuf> {
    let words = title.strip_prefix(MASTER_TITLE)?.split_whitespace();
    let mut from_option = words.skip_while(|word| *word != "-p");
    from_option.nth(1).map(PathBuf::from)
}

/// The rights of `process`, if it is the master of `prefix`.
fn rights_as_master(process: &Process, prefix: &Path) -> Option<Rights> {
    let own_title = title(process);
    let own_prefix = prefix_in(&own_title)?;
    if !is_same_path(&own_prefix, prefix) {
        return None;
    }
    let stat = process.stat().ok()?;
    if stat.state == ZOMBIE {
        return None;
    }
    // A freshly forked worker still has the title of its parent, the master.
    let is_new_worker = Process::new(stat.ppid).is_ok_and(|parent| title(&parent) == own_title);
    if is_new_worker {
        return None;
    }
    // Any process can choose this title, so also check that it has access to this very directory.
    master::verify(process, prefix)
}

/// Whether two paths are the same directory, links followed. Different paths that do not exist
/// never match: a master whose prefix was deleted does not belong to a prefix that is yet to be
/// created.
pub fn is_same_path(a: &Path, b: &Path) -> bool {
    if a == b {
        return true;
    }
    // Inodes tell most paths apart, with far fewer system calls than `canonicalize` makes.
    let is_same_inode = match (fs::metadata(a), fs::metadata(b)) {
        (Ok(a), Ok(b)) => guarded::is_same_file(&a, &b),
        _ => false,
    };
    is_same_inode && fs::canonicalize(a).is_ok_and(|a| fs::canonicalize(b).is_ok_and(|b| a == b))
}

fn children(master: &Process) -> Vec<Process> {
    let listed = master.task_main_thread().and_then(|task| task.children());
    if let Ok(pids) = listed {
        return pids
            .into_iter()
            .filter_map(|pid| Process::new(i32::try_from(pid).ok()?).ok())
            .collect();
    }
    // Some kernels are built without `/proc/PID/task/TID/children`.
    all_processes()
        .filter(|p| p.stat().is_ok_and(|stat| stat.ppid == master.pid()))
        .collect()
}

/// All processes below `pid`, each after its parent.
pub fn descendants(pid: i32) -> Vec<i32> {
    let mut all_pids = Vec::new();
    let mut to_visit = vec![pid];
    while let Some(next) = to_visit.pop() {
        let Ok(process) = Process::new(next) else {
            continue;
        };
        let pids: Vec<i32> = children(&process).iter().map(Process::pid).collect();
        all_pids.extend(&pids);
        to_visit.extend(pids);
    }
    all_pids
}

/// A process's effective user, and its groups: the supplementary ones and the effective one.
pub fn credentials(pid: i32) -> Option<(u32, Vec<u32>)> {
    let status = Process::new(pid).ok()?.status().ok()?;
    let mut groups = status.groups;
    groups.push(status.egid);
    Some((status.euid, groups))
}

/// Soft limit on open files of a process; `None` if it is unlimited or cannot be read.
pub fn open_files_limit(pid: i32) -> Option<u64> {
    let limits = Process::new(pid).ok()?.limits().ok()?;
    match limits.max_open_files.soft_limit {
        procfs::process::LimitValue::Value(value) => Some(value),
        procfs::process::LimitValue::Unlimited => None,
    }
}

/// Title of a process for display; `None` when it has ended.
pub fn describe(pid: i32) -> Option<String> {
    let process = Process::new(pid).ok()?;
    if process.stat().ok()?.state == ZOMBIE {
        return None;
    }
    let title = title(&process);
    Some(if title.is_empty() {
        "a kernel process".to_owned()
    } else {
        title.chars().take(MAX_SHOWN_TITLE_CHARS).collect()
    })
}

/// Workers of `prefix` whose master has ended. They have a file in the prefix open, such as its
/// error log, or run in it.
pub fn orphans(prefix: &Path) -> Vec<i32> {
    let Ok(prefix) = fs::canonicalize(prefix) else {
        return Vec::new();
    };
    find_by_title(WORKER_TITLE)
        .filter(|process| has_lost_master(process) && uses_directory(process, &prefix))
        .map(|process| process.pid())
        .collect()
}

fn has_lost_master(process: &Process) -> bool {
    let Ok(stat) = process.stat() else {
        return false;
    };
    let has_master =
        Process::new(stat.ppid).is_ok_and(|parent| title(&parent).starts_with(MASTER_TITLE));
    stat.state != ZOMBIE && !has_master
}

fn uses_directory(process: &Process, directory: &Path) -> bool {
    if process.cwd().is_ok_and(|cwd| cwd == directory) {
        return true;
    }
    let mut descriptors = process.fd().into_iter().flatten().flatten();
    descriptors.any(|fd| matches!(fd.target, FDTarget::Path(path) if path.starts_with(directory)))
}

/// The words of the command lines of a process's ancestors, nearest first.
pub fn ancestor_commands(pid: i32) -> Vec<Vec<String>> {
    let parent = |process: &Process| Process::new(process.stat().ok()?.ppid).ok();
    let ancestors = std::iter::successors(Process::new(pid).ok(), parent).skip(1);
    ancestors
        .map(|process| {
            title(&process)
                .split_whitespace()
                .map(str::to_owned)
                .collect()
        })
        .collect()
}
