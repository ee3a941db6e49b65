//! Cleans up a temporary directory and its Kong after their owner was killed.
//!
//! nginx leaves its parent and its session, so the kernel cannot end it with the owner. The reaper
//! is this executable under another name. It reads a pipe that only the owner holds, and so wakes
//! up when the owner is gone. Nothing waits for its start.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use super::{PREFIX_DIR, kill_with_children};
use crate::process;

/// The name under which the executable must call [`main`].
pub const PROGRAM: &str = "scratch-reaper";
/// A Kong that is starting may fork or write during a sweep, so there are several.
const SWEEPS: usize = 5;
/// There is no condition to poll for: a Kong that is about to start shows no process yet.
const SWEEP_PAUSE: Duration = Duration::from_millis(100);

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Declares that this executable knows [`PROGRAM`]. The executables of tests do not.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Dropping it ends the reaper, and leaves the directory to its owner.
#[derive(Debug)]
pub struct Reaper(Child);

impl Reaper {
    /// `None` if no reaper can start. The agent's next start then cleans up.
    pub fn start(directory: &Path) -> Option<Self> {
        if !IS_ENABLED.load(Ordering::Relaxed) {
            return None;
        }
        Command::new("/proc/self/exe")
            .arg0(PROGRAM)
            .arg(directory)
            // A signal to the owner's process group must not reach it.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .inspect_err(|error| tracing::debug!(%error, "cannot start a reaper"))
            .ok()
            .map(Self)
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the reaper of the directory in `args`.
#[expect(
    clippy::disallowed_methods,
    reason = "`remove_dir_all` follows no link"
)]
pub fn main(args: &[OsString]) -> ExitCode {
    let [_program, directory] = args else {
        return ExitCode::FAILURE;
    };
    // This blocks until the owner has ended, which closes the pipe.
    if io::copy(&mut io::stdin(), &mut io::sink()).is_err() {
        return ExitCode::FAILURE;
    }
    let prefix = Path::new(directory).join(PREFIX_DIR);
    let mut is_deleted = false;
    for _ in 0..SWEEPS {
        for pid in process::find_by_prefix(&prefix) {
            kill_with_children(pid);
        }
        thread::sleep(SWEEP_PAUSE);
        // Delete it only once: afterwards, another user could take its name.
        if !is_deleted {
            is_deleted = fs::remove_dir_all(directory).is_ok();
        }
    }
    ExitCode::SUCCESS
}
