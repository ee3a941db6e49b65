//! The memory allocator, and its settings for each daemon.
//!
//! It is a crate of its own because `cargo install` does not optimise the command line.
//!
//! May use: no other crate of this workspace.

use libmimalloc_sys::{mi_option_purge_delay, mi_option_set_default};

/// Members allocate many small objects on several threads, for which this is faster than the C
/// library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// For how long freed memory stays with the process.
const PURGE_DELAY_MS: std::ffi::c_long = 10;

/// Like [`tune_for_agent`], and turns huge pages off: a burst of agents leaves them mostly empty.
pub fn tune_for_member() {
    // A kernel without this switch keeps its behaviour.
    let _switched = rustix::thread::disable_transparent_huge_pages(true);
    tune_for_agent();
}

/// Returns freed memory to the kernel after 10 ms. Without any delay, an agent spends much of its
/// time on page faults. Huge pages stay as they are, because a Kong that the agent starts would
/// inherit the switch.
///
/// Call this before starting a second thread.
pub fn tune_for_agent() {
    #[expect(unsafe_code, reason = "there is no other way to tell the allocator")]
    // SAFETY: it sets a number. Only concurrent calls are unsound, and there is a single thread.
    unsafe {
        mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS);
    }
}
