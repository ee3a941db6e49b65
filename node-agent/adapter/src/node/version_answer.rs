//! What Kong has said about its version and its libraries. `dialect.rs` fills and uses it.
//!
//! A *stamp* is a hash of the metadata of files, which shows when an answer is out of date.

use std::sync::Arc;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::installation::Installation;
use kctl_kong::installation::distribution::Distribution;
use kctl_kong::process::ProcessId;
use kctl_protocol::spec::KongLibraries;

/// Identifies the files and the master that an answer is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub files: u64,
    pub master: Option<ProcessId>,
}

/// A cached value, with the stamp of the files that it came from.
#[derive(Clone, Debug)]
pub(super) struct Stamped<T> {
    pub stamp: u64,
    pub value: T,
}

/// The answer of `kong version`, with the stamp for which it is valid.
#[derive(Debug)]
pub(super) struct VersionAnswer {
    pub installation: Installation,
    /// `None` makes the next detection ask again: a later `kong version` has failed, or
    /// `Kong::warm_up` has not got the distribution.
    pub stamp: Option<Stamp>,
    pub dialect: Dialect,
    pub distribution: Option<Stamped<Distribution>>,
    pub shipped: Option<Stamped<Arc<KongLibraries>>>,
}

impl VersionAnswer {
    pub fn has_distribution_for(&self, stamp: Stamp) -> bool {
        self.distribution
            .as_ref()
            .is_some_and(|cached| cached.stamp == stamp.files)
    }
}
