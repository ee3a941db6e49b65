//! Follows symbolic links that stay inside a directory, as Lua does. Kubernetes mounts every
//! ConfigMap and Secret this way: its files are links into `..data`, itself a link to a directory
//! that changes its name.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The directories from the root of a walk down to the current one, with all links resolved.
#[derive(Clone, Debug)]
pub(super) struct Ancestors(Vec<PathBuf>);

/// Where a link leads.
#[derive(Debug)]
pub(super) enum Target {
    Inside(PathBuf),
    Outside(PathBuf),
    /// The target does not exist, or is a directory that contains the link.
    Nowhere(PathBuf),
}

impl Ancestors {
    /// # Errors
    /// The directory does not exist.
    pub fn new(root: &Path) -> io::Result<Self> {
        Ok(Self(vec![fs::canonicalize(root)?]))
    }

    pub fn root(&self) -> &Path {
        self.0.first().map_or(Path::new("/"), PathBuf::as_path)
    }

    pub fn depth(&self) -> usize {
        self.0.len()
    }

    /// Enters a subdirectory; `real_path` must have no links in it.
    pub fn descend(&self, real_path: PathBuf) -> Self {
        let mut directories = self.0.clone();
        directories.push(real_path);
        Self(directories)
    }

    /// Finds where a link leads. A link to one of the ancestors would be a loop, so it leads
    /// nowhere.
    ///
    /// # Errors
    /// The link cannot be read.
    pub fn follow(&self, link: &Path) -> io::Result<Target> {
        let written_target = fs::read_link(link)?;
        Ok(match fs::canonicalize(link) {
            Ok(real_path) if !real_path.starts_with(self.root()) => Target::Outside(written_target),
            Ok(real_path) if !self.0.contains(&real_path) => Target::Inside(real_path),
            Ok(_) | Err(_) => Target::Nowhere(written_target),
        })
    }
}
