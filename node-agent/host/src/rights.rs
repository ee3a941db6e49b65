//! Lets root do a piece of work, or run a program, with the rights of another user. That is how
//! Kong's commands run as the user of Kong's master (invariant I26 in invariants.md).
//!
//! A process that is not root cannot switch, and always acts as itself.

mod accounts;

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use procfs::process::Process;
use rustix::fs::{Access, Mode, OFlags};
use rustix::process::{Gid, Uid, chdir, getegid, geteuid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::regular_file;
pub use accounts::find_group;

/// The credentials against which the kernel checks a process's access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub user: u32,
    pub group: u32,
    /// Supplementary groups.
    pub groups: BTreeSet<u32>,
    /// Ambient capabilities, as the kernel's bits.
    pub capabilities: u64,
}

impl Rights {
    pub fn new(user: u32, group: u32) -> Self {
        Self {
            user,
            group,
            groups: BTreeSet::new(),
            capabilities: 0,
        }
    }

    /// The effective user and group of this process.
    pub fn own() -> Self {
        Self::new(geteuid().as_raw(), getegid().as_raw())
    }

    /// The rights of the user who started a process. `None` if it has ended, or if it runs a
    /// set-user-ID or set-group-ID program. Such a process proves nothing about its user: anyone
    /// can start `sudo`, which runs as root, with the process title of Kong's master.
    pub fn of_process(pid: i32) -> Option<Self> {
        let status = Process::new(pid).ok()?.status().ok()?;
        let program = fs::metadata(format!("/proc/{pid}/exe"));
        let sets_id =
            program.is_ok_and(|program| program.mode() & (libc::S_ISUID | libc::S_ISGID) != 0);
        if sets_id || status.ruid != status.euid || status.rgid != status.egid {
            return None;
        }

        // Ignore the capabilities of another user namespace: any user can create one and have all.
        let capabilities = match status.capamb {
            Some(bits) if bits != 0 && shares_user_namespace(pid) => bits,
            _ => 0,
        };
        Some(Self {
            user: status.euid,
            group: status.egid,
            groups: status.groups.into_iter().collect(),
            capabilities,
        })
    }

    /// Whether this process has to give up root to act with these rights.
    pub fn drops_root(&self) -> bool {
        self.user != 0 && geteuid().is_root()
    }

    /// Whether the owner and the mode of a directory let this user replace all of its entries.
    pub fn may_change(&self, directory: &Metadata) -> bool {
        let is_member = self.group == directory.gid() || self.groups.contains(&directory.gid());
        let write_bit = if is_member {
            libc::S_IWGRP
        } else {
            libc::S_IWOTH
        };
        // In a sticky directory, other users can replace only their own entries.
        let is_sticky = directory.mode() & libc::S_ISVTX != 0;
        let may_write = directory.mode() & write_bit != 0 && !is_sticky;
        self.user == 0 || self.user == directory.uid() || may_write
    }

    /// Does `work` with these rights, so the kernel checks each of its calls.
    ///
    /// # Errors
    /// Those of `work`, or that root may not switch.
    pub fn act<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        if !self.drops_root() {
            return work();
        }
        // Linux keeps rights for each thread. The real user stays root, so the other user cannot
        // signal the thread.
        let switch_and_work = || {
            thread::set_thread_groups(&self.group_ids())?;
            thread::set_thread_res_gid(None, Gid::from_raw(self.group), None)?;
            thread::set_thread_res_uid(None, Uid::from_raw(self.user), None)?;
            restrict_capabilities(self.capabilities)?;
            work()
        };
        std::thread::scope(|scope| {
            let worker = std::thread::Builder::new().spawn_scoped(scope, switch_and_work)?;
            worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Opens a regular file for reading.
    ///
    /// # Errors
    /// Those of `open`; `InvalidInput` for another kind of file.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        self.act(|| regular_file::open_regular(path, OFlags::empty()))
    }

    /// # Errors
    /// As [`Self::open`].
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        regular_file::read_all(&self.open(path)?)
    }

    /// Whether the file exists, or may exist, but this user may not read it.
    pub fn is_denied(&self, path: &Path) -> bool {
        self.drops_root()
            && self
                .open(path)
                .is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    }

    /// A command with these rights and without variables. It runs in `directory`, or in `/` if the
    /// user may not enter that.
    #[expect(
        unsafe_code,
        reason = "the standard library sets neither groups nor capabilities"
    )]
    pub fn command(&self, program: &Path, directory: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear();
        if !self.drops_root() {
            let may_enter = rustix::fs::access(directory, Access::EXEC_OK).is_ok();
            command.current_dir(if may_enter { directory } else { Path::new("/") });
            return command;
        }

        let Self {
            user,
            group,
            capabilities,
            ..
        } = *self;
        let groups = self.group_ids();
        let directory = CString::new(directory.as_os_str().as_encoded_bytes()).unwrap_or_default();
        let switch_user = move || {
            leave_terminal();
            // The order matters: after the change of user, the groups can no longer be set.
            thread::set_keep_capabilities(true)?;
            thread::set_thread_groups(&groups)?;
            thread::set_thread_gid(Gid::from_raw(group))?;
            thread::set_thread_uid(Uid::from_raw(user))?;
            // Only ambient capabilities survive the `exec`.
            for (_, capability) in restrict_capabilities(capabilities)?.iter_names() {
                thread::configure_capability_in_ambient_set(capability, true)?;
            }
            Ok(chdir(&directory).or_else(|_| chdir(c"/"))?)
        };
        // SAFETY: `switch_user` only makes system calls. It allocates nothing and takes no lock.
        unsafe { command.pre_exec(switch_user) };
        command
    }

    fn group_ids(&self) -> Vec<Gid> {
        self.groups.iter().copied().map(Gid::from_raw).collect()
    }
}

fn shares_user_namespace(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/uid_map")).ok() == fs::read("/proc/self/uid_map").ok()
}

/// Drops all capabilities of this thread except `capabilities`. Returns those that remain.
fn restrict_capabilities(capabilities: u64) -> io::Result<CapabilitySet> {
    let kept =
        CapabilitySet::from_bits_retain(capabilities) & thread::capabilities(None)?.permitted;
    thread::set_capabilities(
        None,
        CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: kept,
        },
    )?;
    Ok(kept)
}

/// Gives up the controlling terminal. A program that shares root's terminal could type commands
/// into root's shell.
#[expect(unsafe_code, reason = "rustix has no call for this")]
fn leave_terminal() {
    if let Ok(terminal) = rustix::fs::open(
        c"/dev/tty",
        OFlags::CLOEXEC | OFlags::NONBLOCK,
        Mode::empty(),
    ) {
        // SAFETY: The descriptor is open, and the request has no argument.
        unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY) };
    }
}
