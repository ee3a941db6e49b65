//! All unsafe code: rewriting argv, forking workers, waiting for signals, memory shared by a
//! process tree, and a LuaJIT with all of its libraries.
//!
//! Kong's workers are forks of the nginx master: they carry the Lua code of the last initialisation
//! in memory, share its sockets, and appear in `ps` with the titles that nginx gives them. Safe
//! Rust cannot do any of that, so this file contains it, behind functions with few and documented
//! conditions of use.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::io;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use mlua::{Lua, LuaOptions, StdLib};

/// The kernel's signal set as glibc and musl lay it out on Linux.
#[repr(C, align(8))]
struct SigSet([u8; 128]);

/// The part of `siginfo_t` that says which signal came and from whom (Linux, 64 bit).
#[repr(C, align(8))]
struct SigInfo {
    signo: c_int,
    errno: c_int,
    code: c_int,
    pad: c_int,
    pid: c_int,
    rest: [u8; 108],
}

#[repr(C)]
struct TimeSpec {
    sec: i64,
    nsec: i64,
}

unsafe extern "C" {
    fn fork() -> c_int;
    fn sigemptyset(set: *mut SigSet) -> c_int;
    fn sigaddset(set: *mut SigSet, signo: c_int) -> c_int;
    fn sigprocmask(how: c_int, set: *const SigSet, old: *mut SigSet) -> c_int;
    fn sigtimedwait(set: *const SigSet, info: *mut SigInfo, timeout: *const TimeSpec) -> c_int;
    fn mmap(
        addr: *mut c_void,
        len: usize,
        prot: c_int,
        flags: c_int,
        fd: c_int,
        off: i64,
    ) -> *mut c_void;
}

// Linux's numbers for signals, and for the arguments of `sigprocmask` and `mmap`.
pub const SIGHUP: c_int = 1;
pub const SIGINT: c_int = 2;
pub const SIGQUIT: c_int = 3;
const SIGUSR1: c_int = 10;
const SIGALRM: c_int = 14;
pub const SIGTERM: c_int = 15;
pub const SIGCHLD: c_int = 17;
const SIGWINCH: c_int = 28;
const SIG_BLOCK: c_int = 0;
const SIG_UNBLOCK: c_int = 1;
const PROT_READ_WRITE: c_int = 3;
const MAP_SHARED_ANONYMOUS: c_int = 0x21;
const NO_FILE: c_int = -1;
const MAP_FAILED: isize = -1;

/// The signals that an nginx master handles.
const MASTER_SIGNALS: [c_int; 8] = [
    SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGALRM, SIGTERM, SIGCHLD, SIGWINCH,
];

/// One delivered signal.
#[derive(Debug, Clone, Copy)]
pub struct Signal {
    /// The signal's number, such as [`SIGHUP`].
    pub number: i32,
    /// Pid of the sender, or of the child for SIGCHLD.
    pub sender: i32,
}

/// Blocks the master's signals so that [`wait_signal`] receives them one at a time. Call before any
/// thread exists.
pub fn block_signals() {
    let set = master_set();
    // SAFETY: `set` is initialised and outlives the call; a null old-set pointer is allowed.
    unsafe { sigprocmask(SIG_BLOCK, &set, std::ptr::null_mut()) };
}

/// Unblocks the signals that [`block_signals`] blocked. A worker calls it once its own handlers are
/// installed.
pub fn unblock_signals() {
    let set = master_set();
    // SAFETY: as in `block_signals`.
    unsafe { sigprocmask(SIG_UNBLOCK, &set, std::ptr::null_mut()) };
}

fn master_set() -> SigSet {
    let mut set = SigSet([0; 128]);
    // SAFETY: `set` has the size and alignment of the C library's sigset_t.
    unsafe {
        sigemptyset(&mut set);
        for signo in MASTER_SIGNALS {
            sigaddset(&mut set, signo);
        }
    }
    set
}

/// Waits for the next blocked signal, at most `timeout`. Signals of one kind that pile up are one
/// signal, as for nginx.
pub fn wait_signal(timeout: Duration) -> Option<Signal> {
    let set = master_set();
    let mut info = SigInfo {
        signo: 0,
        errno: 0,
        code: 0,
        pad: 0,
        pid: 0,
        rest: [0; 108],
    };
    let timeout = TimeSpec {
        sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
        nsec: i64::from(timeout.subsec_nanos()),
    };
    // SAFETY: all three pointers are to live, initialised values of the layouts the kernel expects.
    let signo = unsafe { sigtimedwait(&set, &mut info, &timeout) };
    (signo > 0).then_some(Signal {
        number: signo,
        sender: info.pid,
    })
}

/// Which side of a [`fork_process`] the caller is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    /// The new process.
    Child,
    /// The old one; carries the child's pid.
    Parent(i32),
}

/// Forks the calling process. The process must have one thread only: the master never starts
/// another.
pub fn fork_process() -> io::Result<Fork> {
    // SAFETY: single-threaded by the contract above, so no lock can be held by a thread that does
    // not exist in the child.
    match unsafe { fork() } {
        0 => Ok(Fork::Child),
        pid if pid > 0 => Ok(Fork::Parent(pid)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// `count` zeroed counters that this process and all of its later forks share.
pub fn shared_cells(count: usize) -> io::Result<&'static [AtomicU64]> {
    let bytes = count * size_of::<AtomicU64>();
    // SAFETY: an anonymous mapping at an address of the kernel's choice.
    let address = unsafe {
        mmap(
            std::ptr::null_mut(),
            bytes,
            PROT_READ_WRITE,
            MAP_SHARED_ANONYMOUS,
            NO_FILE,
            0,
        )
    };
    if address as isize == MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping is page aligned, zeroed, `bytes` long, never unmapped, and only ever used
    // as atomics.
    Ok(unsafe { std::slice::from_raw_parts(address as *const AtomicU64, count) })
}

/// A LuaJIT with everything OpenResty gives its code: ffi, debug, jit, and C module search paths.
pub fn lua() -> Lua {
    // SAFETY: the stand-in runs plugins with the trust Kong gives them; nothing in this process is
    // protected from them.
    unsafe { Lua::unsafe_new_with(StdLib::ALL, LuaOptions::default()) }
}

/// The addresses at which the arguments and the environment of this process begin and end.
struct ArgvLayout {
    arg_start: usize,
    arg_end: usize,
    env_start: usize,
    env_end: usize,
}

impl ArgvLayout {
    /// Reads the process's `stat` file, a line such as `4711 (kong) S 1 …`. The fields have the
    /// numbers that proc(5) gives them.
    fn read() -> Option<Self> {
        const FIRST_FIELD_AFTER_NAME: usize = 3;
        // qemu-user fakes `/proc/self/stat` without the addresses. So that file is only the
        // fallback for Linux before 3.17, which has no `thread-self`.
        let stat = std::fs::read_to_string("/proc/thread-self/stat")
            .or_else(|_| std::fs::read_to_string("/proc/self/stat"))
            .ok()?;
        // The name may contain spaces, so counting starts after it.
        let (_, after_name) = stat.rsplit_once(')')?;
        let fields: Vec<&str> = after_name.split_whitespace().collect();
        let field = |number: usize| {
            let text = fields.get(number - FIRST_FIELD_AFTER_NAME)?;
            text.parse::<usize>().ok()
        };
        Some(Self {
            arg_start: field(48)?,
            arg_end: field(49)?,
            env_start: field(50)?,
            env_end: field(51)?,
        })
    }

    /// A title may overwrite the arguments, and also the environment if that follows directly.
    fn title_capacity(&self) -> Option<usize> {
        let are_ranges_valid = self.arg_start < self.arg_end && self.env_start <= self.env_end;
        let end = if are_ranges_valid && self.env_start == self.arg_end {
            self.env_end
        } else {
            self.arg_end
        };
        end.checked_sub(self.arg_start)
    }
}

/// The memory of argv and environ, which the kernel shows as `/proc/PID/cmdline`.
#[derive(Debug)]
pub struct Title {
    start: usize,
    capacity: usize,
}

impl Title {
    /// Frees the memory of argv and environ for titles, by moving the environment to the heap as
    /// nginx does. Call it before any thread exists, and do not use `std::env::args` afterwards.
    pub fn claim() -> Option<Self> {
        let layout = ArgvLayout::read()?;
        let variables: Vec<_> = std::env::vars_os().collect();
        for (key, value) in variables {
            // SAFETY: called before any thread exists; replacing a variable by its own value copies
            // it to the heap.
            unsafe { std::env::set_var(key, value) };
        }
        Some(Self {
            start: layout.arg_start,
            capacity: layout.title_capacity()?,
        })
    }

    /// Writes the title and then clears the rest of the area, so that it is never blank. Longer
    /// titles are cut.
    pub fn set(&self, title: &str) {
        let bytes = title.as_bytes();
        // One byte stays for the terminating zero.
        let length = bytes.len().min(self.capacity.saturating_sub(1));
        let area = self.start as *mut u8;
        // SAFETY: [start, start + capacity) is the process's own writable argv/environ area, found
        // in its `stat`; after `claim` nothing else reads or writes it.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), area, length);
            std::ptr::write_bytes(area.add(length), 0, self.capacity - length);
        }
    }
}
