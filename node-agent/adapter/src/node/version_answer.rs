//! Caches what Kong's commands have said about its version and its libraries. A cached value is
//! valid while Kong's files are unchanged. `dialect.rs` fills and uses the cache.

use std::sync::Arc;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::installation::Installation;
use kctl_kong::installation::distribution::Distribution;
use kctl_kong::process::ProcessId;
use kctl_protocol::spec::KongLibraries;

/// Kong's files and its master process when `kong version` ran. If either changes, it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    /// A hash of the metadata of Kong's files.
    pub files: u64,
    pub master: Option<ProcessId>,
}

/// A cached value that depends only on files. Its `stamp` is a hash of their metadata.
#[derive(Clone, Debug)]
pub(super) struct Stamped<T> {
    pub stamp: u64,
    pub value: T,
}

/// The answer of `kong version`, with the stamp for which it is valid.
#[derive(Debug)]
pub(super) struct VersionAnswer {
    pub installation: Installation,
    /// `None` makes the agent run `kong version` again: its last run has failed, or the first query
    /// for `distribution`, which runs beside it, has not succeeded.
    pub stamp: Option<Stamp>,
    /// The version, with the file format and the commands that follow from it.
    pub dialect: Dialect,
    /// Kong's bundled plugins and Lua search path, which a second command tells.
    pub distribution: Option<Stamped<Distribution>>,
    /// The rocks and modules that come with Kong.
    pub shipped: Option<Stamped<Arc<KongLibraries>>>,
}

impl VersionAnswer {
    /// An answer that has only the version, and is not valid yet.
    pub fn incomplete(installation: Installation, dialect: Dialect) -> Self {
        Self {
            installation,
            stamp: None,
            dialect,
            distribution: None,
            shipped: None,
        }
    }
}
