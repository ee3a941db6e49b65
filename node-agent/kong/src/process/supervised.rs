//! Supports a *supervised* agent: one that `kctl node-agent run` has started beside Kong in a
//! container.
//!
//! Such an agent has Kong's own environment, and its supervisor ends it when Kong stops. Kong
//! usually logs to its standard streams there, so the supervisor writes a copy of each to a file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::ProcessTree;
use crate::environment::Variables;
use crate::process;

/// Links that are followed to find out whether a log is a standard stream.
const MAX_LINKS: usize = 8;
/// After a failure, Kong's processes get this time to show that they are stopping.
const STOP_CHECK_DELAY: Duration = Duration::from_millis(100);

/// A standard stream of Kong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Output,
    Error,
}

impl Stream {
    pub const ALL: [Self; 2] = [Self::Output, Self::Error];

    /// The variable in which `run` names the file with the copy.
    pub fn variable(self) -> &'static str {
        match self {
            Self::Output => "KCTL_STDOUT_COPY",
            Self::Error => "KCTL_STDERR_COPY",
        }
    }

    pub fn copy_path(self) -> Option<PathBuf> {
        std::env::var_os(self.variable()).map(PathBuf::from)
    }

    fn has_name(self, path: &Path) -> bool {
        let names = match self {
            Self::Output => ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"],
            Self::Error => ["/dev/stderr", "/dev/fd/2", "/proc/self/fd/2"],
        };
        names.iter().any(|name| path == Path::new(name))
    }
}

/// Whether `run` has started this agent, which shows in the variable that names a copy.
pub fn is_supervised() -> bool {
    Stream::Error.copy_path().is_some()
}

pub fn is_copy(path: &Path) -> bool {
    Stream::ALL
        .into_iter()
        .filter_map(Stream::copy_path)
        .any(|copy| copy == path)
}

/// Kong's environment, which its commands need for vaults and licences; empty without `run`.
pub fn environment() -> Variables {
    if !is_supervised() {
        return Variables::new();
    }
    process::utf8_variables(std::env::vars_os())
        .filter(|(name, _)| !name.starts_with("KCTL_"))
        .collect()
}

/// The copy if `log` is a standard stream of Kong or a link to one, and otherwise `log`.
pub fn readable_log_path(log: PathBuf) -> PathBuf {
    if !is_supervised() {
        return log;
    }
    find_stream(log.clone())
        .and_then(Stream::copy_path)
        .unwrap_or(log)
}

/// Follows links from `path` until it is the name of a standard stream.
pub fn find_stream(mut path: PathBuf) -> Option<Stream> {
    for _ in 0..MAX_LINKS {
        if let Some(stream) = Stream::ALL
            .into_iter()
            .find(|stream| stream.has_name(&path))
        {
            return Some(stream);
        }
        path = path.parent()?.join(fs::read_link(&path).ok()?);
    }
    None
}

/// Holds back a supervised agent while Kong is stopping or down. Its supervisor then ends it.
///
/// A change fails if the container stops in the middle of it, as when a group is scaled down. If
/// the agent reported that failure, the control plane would roll back a good release.
/// `has_failed` tells whether the caller has a failure to report.
pub async fn wait_if_stopping(prefix: &Path, has_failed: bool) {
    if !is_supervised() {
        return;
    }
    if has_failed {
        tokio::time::sleep(STOP_CHECK_DELAY).await;
    }
    while ProcessTree::of(prefix).is_none_or(|tree| tree.is_quitting()) {
        tokio::time::sleep(STOP_CHECK_DELAY).await;
    }
}
