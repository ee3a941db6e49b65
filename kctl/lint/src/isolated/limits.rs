//! Sets the kernel's limits for the linter's child process, which runs untrusted Lua: little
//! processor time and memory, and no I/O except on its open pipes.

use std::io;

use rustix::process::{Resource, Rlimit, setrlimit};

use crate::child::CPU_SECONDS;

/// Bytes of memory beyond what the process has when it starts.
const EXTRA_MEMORY_BYTES: u64 = 384 << 20;
/// The pages that count as used if `/proc` does not tell: 1 GiB with pages of 4 KiB.
const ASSUMED_PAGES: u64 = 1 << 18;

/// # Errors
/// Those of the kernel. Without limits, nothing may run.
pub fn set(input_bytes: usize) -> io::Result<()> {
    let limit = |resource, value: u64| {
        setrlimit(
            resource,
            Rlimit {
                current: Some(value),
                maximum: Some(value),
            },
        )
    };
    limit(Resource::Core, 0)?;
    let input_mib = input_bytes as u64 >> 20;
    limit(Resource::Cpu, CPU_SECONDS * (1 + input_mib))?;
    limit(Resource::As, read_address_space_size() + EXTRA_MEMORY_BYTES)?;
    // From here on, the process cannot open a file, socket or pipe, write to a file, or start a
    // process.
    limit(Resource::Fsize, 0)?;
    limit(Resource::Nproc, 0)?;
    limit(Resource::Nofile, 0)?;
    rustix::thread::set_no_new_privs(true)?;
    Ok(())
}

/// Bytes of address space in use.
fn read_address_space_size() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = pages
        .split(' ')
        .next()
        .and_then(|n| n.parse().ok())
        .unwrap_or(ASSUMED_PAGES);
    pages * rustix::param::page_size() as u64
}
