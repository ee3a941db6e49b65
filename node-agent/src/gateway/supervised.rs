//! What differs for an agent that `run` started in Kong's container.
//!
//! It has Kong's own environment, a copy of Kong's standard error, and a supervisor that ends it when Kong stops.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::process::{self, ProcessTree};
use super::start_environment::Variables;

/// The variable in which `run` names the file with Kong's standard error.
pub const STDERR_COPY: &str = "KCTL_STDERR_COPY";
const STDERR: [&str; 3] = ["/dev/stderr", "/dev/fd/2", "/proc/self/fd/2"];
/// Links that are followed to find out whether a log is standard error.
const MAX_LINKS: usize = 8;
/// After a failure, Kong's processes get this time to show that they are stopping.
const SETTLE: Duration = Duration::from_millis(100);

pub fn is_supervised() -> bool {
    stderr_copy().is_some()
}

pub fn stderr_copy() -> Option<PathBuf> {
    std::env::var_os(STDERR_COPY).map(PathBuf::from)
}

/// Kong's environment, which its commands need for vaults and licences; empty without `run`.
pub fn environment() -> Variables {
    if !is_supervised() {
        return Variables::new();
    }
    process::in_text(std::env::vars_os()).filter(|(name, _)| !name.starts_with("KCTL_")).collect()
}

/// The copy if `log` is Kong's standard error or a link to it, and otherwise `log`.
pub fn readable(log: PathBuf) -> PathBuf {
    let is_stderr = |_: &PathBuf| {
        let chain = std::iter::successors(Some(log.clone()), |path| {
            Some(path.parent()?.join(fs::read_link(path).ok()?))
        });
        chain.take(MAX_LINKS).any(|path| STDERR.iter().any(|name| path == Path::new(name)))
    };
    stderr_copy().filter(is_stderr).unwrap_or(log)
}

/// Does not return while Kong stops, so that the agent reports nothing that the stop caused. A failure would roll back
/// a good release whenever a group is scaled down.
pub async fn wait_if_stopping(prefix: &Path, has_failed: bool) {
    if !is_supervised() {
        return;
    }
    if has_failed {
        tokio::time::sleep(SETTLE).await;
    }
    while ProcessTree::of(prefix).is_none_or(|tree| tree.is_quitting()) {
        tokio::time::sleep(SETTLE).await;
    }
}
