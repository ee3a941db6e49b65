//! Child processes that end when they are dropped, and the resources that they use.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use procfs::process::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit of open files in a member's unit file.
const OPEN_FILES: u64 = 65_536;

#[derive(Debug)]
pub struct ChildGuard(Child);

impl ChildGuard {
    pub fn start(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Kills the process, as if its machine had failed.
    pub fn kill(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }

    /// The processor time that it has used so far.
    pub fn cpu_time(&self) -> Duration {
        cpu_time(self.pid())
    }

    /// Its anonymous memory in KiB.
    pub fn anonymous_kib(&self) -> u64 {
        anonymous_kib(&self.pid().to_string())
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Raises the limit of open files, for this process and its children, as far as the system allows.
/// Returns the new limit.
pub fn raise_open_files() -> u64 {
    let limits = getrlimit(Resource::Nofile);
    // Only root can raise the hard limit.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            maximum: limits.maximum.map(|hard_limit| hard_limit.max(OPEN_FILES)),
            ..limits
        },
    );

    let hard_limit = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: hard_limit,
            maximum: hard_limit,
        },
    );
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The processor time that a process has used so far.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = Process::new(pid.cast_signed())
        .and_then(|p| p.stat())
        .unwrap();
    Duration::from_secs_f64((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

/// Anonymous memory of a process, or of `self`, in KiB.
pub fn anonymous_kib(pid: &str) -> u64 {
    status_kib(pid, "RssAnon")
}

/// A field of `/proc/PID/status`, in KiB.
pub fn status_kib(pid: &str, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|l| l.strip_prefix(key)?.strip_prefix(':'))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}
