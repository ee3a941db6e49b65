//! Read-only queries on the [`Tree`] of a plugin's sources: where its rockspecs are, which files
//! may be a plugin's, and how paths relate. A path is relative to the tree's root, which is `""`.
//!
//! The tree is in memory. It has the bytes of a file (`Body::Kept`) unless the file is too large or
//! cannot belong to a plugin.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use super::SourceKind;
use crate::path;
use crate::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};
use crate::tree::{Body, Node, Tree};

/// Most rockspecs that are evaluated in one directory. Repositories keep those of old versions, so
/// the newest ones are chosen.
pub(crate) const MAX_ROCKSPECS: usize = 16;
/// Most rockspecs that are evaluated in all. A repository of many plugins has one for each.
const MAX_ALL_ROCKSPECS: usize = 64;
/// Most subdirectories that are searched for the sources of a rockspec.
const MAX_BASES: usize = 16;

/// Searches the parts of a tree that may hold a plugin, which excludes hidden files, tests and
/// vendored code.
#[derive(Debug)]
pub(crate) struct Search {
    /// An archive's only top-level directory, such as `my-plugin-1.0`; empty if there is none.
    pub wrapping_dir: String,
}

/// A file's path and bytes.
type PathAndBytes<'t> = (&'t str, &'t [u8]);

impl Search {
    pub fn new(tree: &Tree, kind: SourceKind) -> Self {
        let mut top_level = tree
            .nodes
            .iter()
            .filter(|(path, _)| !path.contains('/') && !path.starts_with('.'));
        let wrapping_dir = match (top_level.next(), top_level.next()) {
            (Some((name, Node::Directory)), None) if kind == SourceKind::Archive => name.clone(),
            _ => String::new(),
        };
        Self { wrapping_dir }
    }

    /// Whether a path is neither hidden nor in tests or vendored trees. The wrapping directory may
    /// have any name.
    pub fn is_searchable(&self, path: &str) -> bool {
        // If the wrapping directory is called `test` or the like, only the path below it counts.
        let inside = if path::is_in_ignored_dir(&self.wrapping_dir) {
            path.split_once('/').map_or("", |(_, path)| path)
        } else {
            path
        };
        !path::is_hidden(path) && !path::is_in_ignored_dir(inside)
    }

    /// All rockspecs that may be a plugin's, those nearest to the root first.
    pub fn rockspecs(&self, tree: &Tree, lua: &dyn Evaluator) -> Vec<RockspecFile> {
        // The key starts with the depth, so that the map is ordered from the root down.
        let mut folders: BTreeMap<(usize, &str), Vec<PathAndBytes<'_>>> = BTreeMap::new();
        for (path, node) in &tree.nodes {
            if let Node::File(Body::Kept(bytes)) = node
                && path.ends_with(".rockspec")
                && self.is_searchable(path)
            {
                folders
                    .entry((depth(path), parent(path)))
                    .or_default()
                    .push((path, bytes));
            }
        }

        // Keep only the newest rockspecs of each folder.
        for folder in folders.values_mut() {
            folder.sort_by_cached_key(|(path, _)| version_key(path));
            let excess = folder.len().saturating_sub(MAX_ROCKSPECS);
            folder.drain(..excess);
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
            .filter(|(_, node)| matches!(node, Node::File(_)));
        files
            .map(|(path, _)| path.as_str())
            .filter(|path| self.is_searchable(path))
    }

    /// The directories that the paths in a rockspec may be relative to:
    ///
    /// 1. The rockspec's own directory.
    /// 2. Its parent, where `luarocks make` runs if the rockspec is in a folder like `rockspecs/`.
    /// 3. Its subdirectories, because a source rock has the sources in one.
    pub fn base_dirs(&self, tree: &Tree, rockspec: &Rockspec) -> Vec<String> {
        let mut bases = vec![rockspec.dir.clone()];
        if !rockspec.dir.is_empty() {
            bases.push(parent(&rockspec.dir).to_owned());
        }
        let subdirectories = descendants(&tree.nodes, &rockspec.dir).filter(|entry| {
            matches!(entry.node, Node::Directory)
                && !entry.relative.contains('/')
                && self.is_searchable(entry.relative)
        });
        bases.extend(
            subdirectories
                .take(MAX_BASES)
                .map(|entry| entry.path.to_owned()),
        );
        bases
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
pub(super) fn is_at_or_above(dir: &str, path: &str) -> bool {
    dir.is_empty()
        || path
            .strip_prefix(dir)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// How many components a path has.
pub(super) fn depth(path: &str) -> usize {
    path::parts(path).count()
}

/// Sorts rockspecs: those nearest to the root first, and of those the newest.
pub(super) fn rockspec_sort_key(rockspec: &Rockspec) -> (usize, Reverse<Vec<(u64, String)>>) {
    (
        depth(&rockspec.dir),
        Reverse(version_key(&rockspec.version)),
    )
}

/// The path in the tree of a `file` that a rockspec lists relative to `base`, if it exists.
pub(super) fn find_listed_file(
    tree: &Tree,
    rockspec: &Rockspec,
    base: &str,
    file: &str,
) -> Option<String> {
    let full = rockspec.resolve_path(base, file)?;
    matches!(tree.nodes.get(&full), Some(Node::File(_) | Node::Link)).then_some(full)
}

pub(super) struct Descendant<'t> {
    /// From the root of the tree.
    pub path: &'t str,
    /// From the directory that was searched.
    pub relative: &'t str,
    pub node: &'t Node,
}

/// Everything below a directory, at any depth.
pub(super) fn descendants<'t>(
    nodes: &'t BTreeMap<String, Node>,
    root: &str,
) -> impl Iterator<Item = Descendant<'t>> {
    // `root/`, or empty for the whole tree. Paths with this prefix are adjacent in the map.
    let prefix = join(root, "");
    let from = nodes.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
    let length = prefix.len();
    from.take_while(move |(path, _)| path.starts_with(&prefix))
        .map(move |(path, node)| Descendant {
            path,
            relative: &path[length..],
            node,
        })
}

/// Whether two directories have the same files, apart from hidden ones. A link, or a file whose
/// bytes the tree lacks, counts as different. Both lists are sorted, so they can be compared in
/// pairs.
pub(super) fn have_same_files(tree: &Tree, one: &str, other: &str) -> bool {
    let files = |root| {
        descendants(&tree.nodes, root).filter(|entry| {
            !path::is_hidden(entry.relative) && !matches!(entry.node, Node::Directory)
        })
    };
    files(one).count() == files(other).count()
        && files(one)
            .zip(files(other))
            .all(|(a, b)| is_same_file(&a, &b))
}

fn is_same_file(a: &Descendant<'_>, b: &Descendant<'_>) -> bool {
    match (a.node, b.node) {
        (Node::File(Body::Kept(a_bytes)), Node::File(Body::Kept(b_bytes))) => {
            a.relative == b.relative && a_bytes == b_bytes
        }
        _ => false,
    }
}
