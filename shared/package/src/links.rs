//! Follows symbolic links that stay inside a directory, as Lua does. Kubernetes mounts every
//! ConfigMap and Secret this way: its files are links into `..data`, itself a link to a directory
//! that changes its name.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The position of a walk through a directory.
#[derive(Clone, Debug)]
pub(super) struct Ancestors {
    /// From the root of the walk down to the current directory, with all links resolved. Never
    /// empty.
    dirs: Vec<PathBuf>,
}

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
        let dirs = vec![fs::canonicalize(root)?];
        Ok(Self { dirs })
    }

    pub fn root(&self) -> &Path {
        self.dirs.first().map_or(Path::new("/"), PathBuf::as_path)
    }

    pub fn depth(&self) -> usize {
        self.dirs.len()
    }

    /// Enters a subdirectory; `real_path` must have no links in it.
    pub fn descend(&self, real_path: PathBuf) -> Self {
        let mut dirs = self.dirs.clone();
        dirs.push(real_path);
        Self { dirs }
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
            Ok(real_path) if !self.dirs.contains(&real_path) => Target::Inside(real_path),
            Ok(_) | Err(_) => Target::Nowhere(written_target),
        })
    }
}
