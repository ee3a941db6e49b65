//! Measures the free space of the file systems that a daemon writes to.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kctl_protocol::runtime::is_simulated;
use kctl_protocol::spec::DiskSpace;

/// Returns `None` if the space is unknown.
pub fn measure(directory: &Path) -> Option<DiskSpace> {
    // A simulation must not depend on the real disk.
    if is_simulated() {
        return None;
    }
    let stat = rustix::fs::statvfs(directory).ok()?;
    DiskSpace::new(
        directory.display().to_string(),
        stat.f_bavail.saturating_mul(stat.f_frsize),
        stat.f_blocks.saturating_mul(stat.f_frsize),
    )
}

/// Measures each file system once, under the first of its directories.
pub fn measure_all(directories: &[PathBuf]) -> Vec<DiskSpace> {
    let mut devices = BTreeSet::new();
    let mut disks = Vec::new();
    for directory in directories {
        if let Ok(metadata) = directory.metadata()
            && devices.insert(metadata.dev())
        {
            disks.extend(measure(directory));
        }
    }
    disks
}
