//! Sets the kernel's limits for the child: little processor time and memory, and no I/O except on its open pipes.

use std::io;

use rustix::process::{Resource, Rlimit, setrlimit};

/// Seconds of processor time. Loading takes milliseconds.
const CPU: u64 = 2;
/// Bytes of memory beyond what the process has when it starts.
const MEMORY: u64 = 384 << 20;

/// # Errors
/// Those of the kernel. Without limits, nothing may run.
pub fn set() -> io::Result<()> {
    let limit = |what, most: u64| {
        setrlimit(
            what,
            Rlimit {
                current: Some(most),
                maximum: Some(most),
            },
        )
    };
    limit(Resource::Core, 0)?;
    limit(Resource::Cpu, CPU)?;
    limit(Resource::As, present() + MEMORY)?;
    // From here on, the process cannot open a file, socket or pipe, write to a file, or start a process.
    limit(Resource::Fsize, 0)?;
    limit(Resource::Nproc, 0)?;
    limit(Resource::Nofile, 0)?;
    rustix::thread::set_no_new_privs(true)?;
    Ok(())
}

/// Bytes of address space in use.
fn present() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = pages
        .split(' ')
        .next()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1 << 18);
    pages * rustix::param::page_size() as u64
}
