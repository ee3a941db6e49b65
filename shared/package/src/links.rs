//! Follows symbolic links that stay inside a directory, as Lua does. Kubernetes mounts every ConfigMap and Secret this
//! way: its files are links into `..data`, itself a link to a directory that changes its name.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Directories from the root down to where a walk is, all links resolved.
#[derive(Clone, Debug)]
pub(super) struct ResolvedPath(Vec<PathBuf>);

/// Where a link leads.
#[derive(Debug)]
pub(super) enum Target {
    Inside(PathBuf),
    Outside(PathBuf),
    /// The target does not exist, or is a directory that contains the link.
    Nowhere(PathBuf),
}

impl ResolvedPath {
    /// # Errors
    /// That the directory cannot be found.
    pub fn from(root: &Path) -> io::Result<Self> {
        Ok(Self(vec![fs::canonicalize(root)?]))
    }

    pub fn root(&self) -> &Path {
        self.0.first().map_or(Path::new("/"), PathBuf::as_path)
    }

    pub fn depth(&self) -> usize {
        self.0.len()
    }

    /// The way into a directory below; `real` has no links in it.
    pub fn down(&self, real: PathBuf) -> Self {
        let mut way = self.0.clone();
        way.push(real);
        Self(way)
    }

    /// # Errors
    /// That the link cannot be read.
    pub fn follow(&self, link: &Path) -> io::Result<Target> {
        let said = fs::read_link(link)?;
        Ok(match fs::canonicalize(link) {
            Ok(real) if !real.starts_with(self.root()) => Target::Outside(said),
            Ok(real) if !self.0.contains(&real) => Target::Inside(real),
            Ok(_) | Err(_) => Target::Nowhere(said),
        })
    }
}
