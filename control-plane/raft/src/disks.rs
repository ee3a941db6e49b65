//! The port through which a member opens its stores, and its implementation for real disks.

use std::path::Path;
use std::sync::Arc;

use kctl_protocol::fault::Fault;

use crate::disk::{Disk, SledDisk};
use crate::journal::Journal;

/// Opens a member's disks by directory.
pub trait Disks: std::fmt::Debug + Send + Sync + 'static {
    /// # Errors
    /// `STORE_IN_USE`, `STORE_CORRUPT`, `STORE_UNREADABLE`.
    fn open(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault>;

    /// Opens the disk of the log. Every proposal waits for its writes.
    ///
    /// # Errors
    /// As [`Self::open`].
    fn open_log(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault> {
        self.open(path)
    }
}

/// Uses a [`SledDisk`] for each directory, with a [`Journal`] in front of the log's.
#[derive(Clone, Copy, Debug)]
pub struct Sled;

impl Disks for Sled {
    fn open(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault> {
        Ok(Arc::new(SledDisk::open(path)?))
    }

    fn open_log(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault> {
        Ok(Arc::new(Journal::open(path)?))
    }
}
