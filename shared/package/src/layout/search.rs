//! Searches a tree for rockspecs and files, without changing it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::path;
use crate::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};
use crate::tree::{Body, Node, Tree};

/// How many rockspecs of a directory are run: the newest ones by name, since repositories keep those of old versions.
pub(crate) const MAX_ROCKSPECS: usize = 16;
/// How many are run in all: a repository of many plugins has one for each.
const MAX_ALL_ROCKSPECS: usize = 64;
/// In how many directories beside a rockspec its sources are looked for.
const MAX_BASES: usize = 16;

#[derive(Debug)]
pub(crate) struct Search {
    /// An archive's only top-level directory; empty if there is none.
    pub wrapping: String,
}

/// A file's path and bytes.
type Text<'t> = (&'t str, &'t [u8]);

impl Search {
    pub fn new(tree: &Tree, archive: bool) -> Self {
        let mut top = tree
            .nodes
            .iter()
            .filter(|(p, _)| !p.contains('/') && !p.starts_with('.'));
        let wrapping = match (top.next(), top.next()) {
            (Some((name, Node::Directory)), None) if archive => name.clone(),
            _ => String::new(),
        };
        Self { wrapping }
    }

    /// Whether a path is neither hidden nor in tests or vendored trees. The wrapping directory may have any name.
    pub fn usable(&self, path: &str) -> bool {
        let inside = if path::is_in_ignored_dir(&self.wrapping) {
            path.split_once('/').map_or("", |(_, p)| p)
        } else {
            path
        };
        !path::hidden(path) && !path::is_in_ignored_dir(inside)
    }

    /// All rockspecs that may be a plugin's, those nearest to the root first.
    pub fn rockspecs(&self, tree: &Tree, lua: &dyn Evaluator) -> Vec<RockspecFile> {
        let mut folders: BTreeMap<(usize, &str), Vec<Text<'_>>> = BTreeMap::new();
        for (path, node) in &tree.nodes {
            if let Node::File(Body::Kept(bytes)) = node
                && path.ends_with(".rockspec")
                && self.usable(path)
            {
                folders
                    .entry((depth(path), parent(path)))
                    .or_default()
                    .push((path, bytes));
            }
        }
        for folder in folders.values_mut() {
            folder.sort_by_cached_key(|(path, _)| version_key(path));
            folder.drain(..folder.len().saturating_sub(MAX_ROCKSPECS));
        }
        let all = folders.into_values().flatten().take(MAX_ALL_ROCKSPECS);
        all.map(|(path, bytes)| RockspecFile::read(path, bytes, lua))
            .collect()
    }

    /// All files that may be a plugin's.
    pub fn files<'t>(&'t self, tree: &'t Tree) -> impl Iterator<Item = &'t str> {
        let files = tree
            .nodes
            .iter()
            .filter(|(_, n)| matches!(n, Node::File(_)));
        files.map(|(p, _)| p.as_str()).filter(|p| self.usable(p))
    }

    /// The directories that the paths of a rockspec may be relative to: its own; the one above, because `luarocks make`
    /// is run there if rockspecs have a folder; and those beside it, as in source rocks.
    pub fn bases(&self, tree: &Tree, rockspec: &Rockspec) -> Vec<String> {
        let beside = below(&tree.nodes, &rockspec.dir).filter(|(_, rest, n)| {
            matches!(n, Node::Directory) && !rest.contains('/') && self.usable(rest)
        });
        let above = (!rockspec.dir.is_empty()).then(|| parent(&rockspec.dir).to_owned());
        std::iter::once(rockspec.dir.clone())
            .chain(above)
            .chain(beside.map(|(p, ..)| p.to_owned()).take(MAX_BASES))
            .collect()
    }
}

/// The directory around a path; empty for the root.
pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

/// A path below a directory, which is empty for the root.
pub(super) fn join(root: &str, rest: &str) -> String {
    if root.is_empty() {
        rest.to_owned()
    } else {
        format!("{root}/{rest}")
    }
}

/// Whether `dir` is `path` or a directory above it.
pub(super) fn over(dir: &str, path: &str) -> bool {
    dir.is_empty()
        || path
            .strip_prefix(dir)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// How many directories a path has.
pub(super) fn depth(path: &str) -> usize {
    path::parts(path).count()
}

/// Sorts rockspecs: those nearest to the root first, and of those the newest.
pub(super) fn rank(rockspec: &Rockspec) -> (usize, Reverse<Vec<(u64, String)>>) {
    (
        depth(&rockspec.dir),
        Reverse(version_key(&rockspec.version)),
    )
}

/// A file that a rockspec lists, if it is there.
pub(super) fn present(tree: &Tree, rockspec: &Rockspec, base: &str, file: &str) -> Option<String> {
    let full = rockspec.place(base, file)?;
    matches!(tree.nodes.get(&full), Some(Node::File(_) | Node::Link)).then_some(full)
}

/// Everything below a directory, as (path, path below it, node).
pub(super) fn below<'t>(
    nodes: &'t BTreeMap<String, Node>,
    root: &str,
) -> impl Iterator<Item = (&'t str, &'t str, &'t Node)> {
    let start = join(root, "");
    let from = nodes.range::<str, _>((Bound::Included(start.as_str()), Bound::Unbounded));
    let length = start.len();
    from.take_while(move |(p, _)| p.starts_with(&start))
        .map(move |(p, n)| (p.as_str(), &p[length..], n))
}

/// Whether two directories have the same files. Files that were too large to be kept never count as the same.
pub(super) fn same(tree: &Tree, one: &str, other: &str) -> bool {
    let files = |root| {
        below(&tree.nodes, root)
            .filter(|(_, rest, n)| !path::hidden(rest) && !matches!(n, Node::Directory))
    };
    files(one).count() == files(other).count()
        && files(one)
            .zip(files(other))
            .all(|((_, a, x), (_, b, y))| match (x, y) {
                (Node::File(Body::Kept(x)), Node::File(Body::Kept(y))) => a == b && x == y,
                _ => false,
            })
}
