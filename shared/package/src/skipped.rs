//! The entries of a source directory that no release can hold, such as sockets, unreadable files
//! and links that leave it. Tests and tools leave these in repositories, so reading skips them.
//! Their errors count only if the plugin needs them.

use std::collections::BTreeMap;

use kctl_protocol::fault::Fault;

#[derive(Debug)]
pub(super) struct SkippedEntry {
    /// Why it could not be read.
    pub error: Fault,
    /// Its name is that of Lua, a library, a rockspec or kctl.toml; or it leads to a directory with
    /// Lua.
    pub has_code: bool,
}

/// By their paths in the tree.
#[derive(Debug, Default)]
pub(super) struct SkippedEntries(BTreeMap<String, SkippedEntry>);

impl SkippedEntries {
    pub fn add(&mut self, path: String, entry: SkippedEntry) {
        self.0.insert(path, entry);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails with the error of the first entry that is needed.
    pub fn ensure_none(
        &self,
        is_needed: impl Fn(&str, &SkippedEntry) -> bool,
    ) -> Result<(), Fault> {
        match self.0.iter().find(|(path, entry)| is_needed(path, entry)) {
            Some((_, entry)) => Err(entry.error.clone()),
            None => Ok(()),
        }
    }

    pub fn ensure_no_code(&self) -> Result<(), Fault> {
        self.ensure_none(|_, entry| entry.has_code)
    }

    /// Fails if `file`, or a directory above it, was skipped.
    pub fn ensure_not_at(&self, file: &str) -> Result<(), Fault> {
        let directories = file.match_indices('/').map(|(end, _)| &file[..end]);
        match directories.chain([file]).find_map(|path| self.0.get(path)) {
            Some(entry) => Err(entry.error.clone()),
            None => Ok(()),
        }
    }
}
