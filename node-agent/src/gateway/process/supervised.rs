//! What differs for an agent that `run` started in Kong's container.
//!
//! It has Kong's own environment, copies of Kong's standard streams, and a supervisor that ends it when Kong stops.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::ProcessTree;
use super::start_environment::Variables;
use crate::gateway::process;

/// Links that are followed to find out whether a log is a standard stream.
const MAX_LINKS: usize = 8;
/// After a failure, Kong's processes get this time to show that they are stopping.
const SETTLE: Duration = Duration::from_millis(100);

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

    pub fn copy(self) -> Option<PathBuf> {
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

pub fn is_supervised() -> bool {
    Stream::Error.copy().is_some()
}

pub fn is_copy(path: &Path) -> bool {
    Stream::ALL
        .into_iter()
        .filter_map(Stream::copy)
        .any(|copy| copy == path)
}

/// Kong's environment, which its commands need for vaults and licences; empty without `run`.
pub fn environment() -> Variables {
    if !is_supervised() {
        return Variables::new();
    }
    process::in_text(std::env::vars_os())
        .filter(|(name, _)| !name.starts_with("KCTL_"))
        .collect()
}

/// The copy if `log` is a standard stream of Kong or a link to one, and otherwise `log`.
pub fn readable(log: PathBuf) -> PathBuf {
    let chain = std::iter::successors(Some(log.clone()), |path| {
        Some(path.parent()?.join(fs::read_link(path).ok()?))
    });
    let stream = |path: PathBuf| {
        Stream::ALL
            .into_iter()
            .find(|stream| stream.has_name(&path))
    };
    is_supervised()
        .then(|| chain.take(MAX_LINKS).find_map(stream)?.copy())
        .flatten()
        .unwrap_or(log)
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
