//! Reads a directory from disk into a [`Tree`].
//!
//! It follows symbolic links that stay inside the directory. An entry that no release can hold is
//! [skipped](crate::skipped): its error is kept, and counts only if the plugin needs the entry.
//! Tests and vendored trees are read last, so that they cannot use up the limit of entries.
//!
//! Each file has two paths here: `disk_path` has its links resolved, and `tree_path` is its name in
//! the tree, as raw bytes.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{packing_error, quote_name, read_error};
use super::limits::{MAX_ENTRIES, MAX_FILE_BYTES};
use super::links::{Ancestors, Target};
use super::skipped::SkippedEntry;
use super::tree::{Body, Tree, escaping_link_error, is_code_or_metadata};
use super::{archive, path};

/// How many names are searched for Lua in a skipped directory. A link may lead to a whole disk.
const MAX_SEARCHED_NAMES: usize = 500;

/// A directory that the walk has found, but not read yet.
struct PendingDir {
    disk_path: PathBuf,
    tree_path: Vec<u8>,
    ancestors: Ancestors,
}

/// A file or directory among the tests and vendored trees, which are read last.
struct DeferredEntry {
    disk_path: PathBuf,
    tree_path: Vec<u8>,
}

/// Reads `dir`, without dot directories. If `dir` is itself in a `kong/plugins`, the paths keep
/// that prefix, so that users can give `kong/plugins/NAME` as well as a directory around it.
/// Returns the prefix.
pub(super) fn read(dir: &Path, tree: &mut Tree) -> Result<String, Fault> {
    let ancestors = Ancestors::new(dir).map_err(|e| read_error(&e, &dir.to_string_lossy()))?;
    let prefix = kong_path_prefix(ancestors.root());
    let mut pending = vec![PendingDir {
        disk_path: ancestors.root().to_path_buf(),
        tree_path: prefix.clone(),
        ancestors,
    }];
    let mut deferred = Vec::new();

    while let Some(dir) = pending.pop() {
        if pending.len() > MAX_ENTRIES {
            let message = format!("more than {MAX_ENTRIES} directories");
            return Err(packing_error(Code::TOO_MANY_ENTRIES, message));
        }

        for entry in sorted_entries(&dir.disk_path)? {
            let tree_path = join(&dir.tree_path, &entry.file_name());
            let path_text = String::from_utf8_lossy(&tree_path);
            if path::is_hidden(&path_text) || is_python_environment(&entry, &path_text) {
                continue;
            }
            if path::is_in_ignored_dir(&path_text) {
                deferred.push(DeferredEntry {
                    disk_path: entry.path(),
                    tree_path,
                });
                continue;
            }
            match add_entry(&entry, &tree_path, &dir.ancestors, tree) {
                Ok(subdirectory) => pending.extend(subdirectory),
                Err(error) if error.code == Code::TOO_MANY_ENTRIES => return Err(error),
                Err(error) => {
                    let has_code = is_code_or_metadata(&path_text) || contains_lua(entry.path());
                    tree.add_skipped(path_text.into_owned(), SkippedEntry { error, has_code })?;
                }
            }
        }
    }
    read_deferred_entries(deferred, tree);
    Ok(String::from_utf8_lossy_owned(prefix))
}

/// Whether this is a virtual environment outside `kong/plugins`. It may have any name, and has
/// thousands of files and compiled libraries.
fn is_python_environment(entry: &fs::DirEntry, tree_path: &str) -> bool {
    entry.file_type().is_ok_and(|kind| kind.is_dir())
        && path::split_plugin_path(tree_path).is_none()
        && entry.path().join("pyvenv.cfg").is_file()
}

/// Whether `dir` is a directory with a Lua file near its top. Reads only names.
fn contains_lua(dir: PathBuf) -> bool {
    let mut pending = VecDeque::from([dir]);
    let mut searched = 0;
    while searched < MAX_SEARCHED_NAMES
        && let Some(dir) = pending.pop_front()
    {
        let names = list_visible_names(&dir);
        if names.iter().any(|name| name.as_bytes().ends_with(b".lua")) {
            return true;
        }
        searched += names.len();
        pending.extend(names.iter().map(|name| dir.join(name)));
    }
    false
}

/// Adds a file, link or directory to the tree. A directory is also returned, so that the caller
/// reads its entries later.
fn add_entry(
    entry: &fs::DirEntry,
    tree_path: &[u8],
    ancestors: &Ancestors,
    tree: &mut Tree,
) -> Result<Option<PendingDir>, Fault> {
    let path_text = String::from_utf8_lossy(tree_path);
    let to_fault = |e: io::Error| read_error(&e, &path_text);
    let mut disk_path = entry.path();
    let mut metadata = entry.metadata().map_err(to_fault)?;

    // A link that stays inside the directory is replaced by its target.
    if metadata.is_symlink() {
        disk_path = match ancestors.follow(&disk_path).map_err(to_fault)? {
            Target::Inside(disk_path) => disk_path,
            Target::Outside(target) => {
                return Err(escaping_link_error(&path_text, &target.to_string_lossy()));
            }
            Target::Nowhere(target) => return Err(broken_link_error(&path_text, &target)),
        };
        metadata = fs::metadata(&disk_path).map_err(to_fault)?;
        if metadata.is_dir() {
            tree.linked_dirs.insert(path_text.to_string());
        }
    }

    if !metadata.is_dir() {
        read_file(&disk_path, tree_path, &metadata, tree)?;
        return Ok(None);
    }
    // A Kong that ran in the repository leaves directories that only its user may read. Failing
    // here only skips such a directory; failing later would end the whole walk.
    fs::read_dir(&disk_path).map_err(to_fault)?;
    tree.add_directory(tree_path)?;
    Ok(Some(PendingDir {
        ancestors: ancestors.descend(disk_path.clone()),
        disk_path,
        tree_path: tree_path.to_vec(),
    }))
}

fn broken_link_error(path: &str, target: &Path) -> Fault {
    let message = format!(
        "{} is a link to {}, which does not exist or contains the link",
        quote_name(path),
        quote_name(&target.to_string_lossy())
    );
    packing_error(Code::LINK_NOT_ALLOWED, message)
}

/// Sorted, because the file system's order must not decide which files are kept when a budget runs
/// out.
fn sorted_entries(dir: &Path) -> Result<Vec<fs::DirEntry>, Fault> {
    let mut entries = fs::read_dir(dir)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(|e| read_error(&e, &dir.to_string_lossy()))?;
    entries.sort_by_key(fs::DirEntry::file_name);
    Ok(entries)
}

/// Adds the Lua files of tests and vendored trees, as far as the limits allow, because a rockspec
/// may list some. Nothing there is an error. The deepest of these directories come first: they are
/// more likely part of a library.
fn read_deferred_entries(mut pending: Vec<DeferredEntry>, tree: &mut Tree) {
    // `pop` takes the last entry, so this order puts the deepest first.
    pending.sort_by_key(|entry| entry.tree_path.iter().filter(|byte| **byte == b'/').count());
    // Walk depth first, and give up silently after `MAX_ENTRIES` entries.
    for _ in 0..MAX_ENTRIES {
        let Some(DeferredEntry {
            disk_path,
            tree_path,
        }) = pending.pop()
        else {
            return;
        };
        let Ok(metadata) = fs::symlink_metadata(&disk_path) else {
            continue;
        };
        if metadata.is_dir() {
            for name in &list_visible_names(&disk_path) {
                pending.push(DeferredEntry {
                    disk_path: disk_path.join(name),
                    tree_path: join(&tree_path, name),
                });
            }
        } else if tree_path.ends_with(b".lua") {
            let _ignored = read_file(&disk_path, &tree_path, &metadata, tree);
        }
    }
}

/// The sorted names in a directory, without dotfiles. Read errors are ignored.
fn list_visible_names(dir: &Path) -> Vec<OsString> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    names.retain(|name| !name.as_bytes().starts_with(b"."));
    names.sort();
    names
}

/// Adds one file to the tree. Reads its content only if it may be the plugin's.
fn read_file(
    file: &Path,
    tree_path: &[u8],
    metadata: &Metadata,
    tree: &mut Tree,
) -> Result<(), Fault> {
    let path_text = String::from_utf8_lossy(tree_path);

    // The server of a plugin in Go often leaves its socket beside its executable. Ignore that.
    if metadata.file_type().is_socket() && path_text.ends_with(".socket") {
        return Ok(());
    }
    if !metadata.is_file() {
        let message = format!(
            "{} is neither a file nor a directory",
            quote_name(&path_text)
        );
        return Err(packing_error(Code::SPECIAL_FILE_NOT_ALLOWED, message));
    }
    if metadata.permissions().mode() & archive::SET_ID_BITS != 0 {
        let message = format!("{} is set-user-id or set-group-id", quote_name(&path_text));
        return Err(packing_error(Code::MODE_NOT_ALLOWED, message));
    }
    if !Tree::should_read(&path_text) {
        return tree.add_unread_file(tree_path, Body::Irrelevant);
    }
    read_content(file, tree_path, metadata, tree)
}

/// Reads a plain file into the tree. Fails if it is no longer the file that `metadata` describes,
/// or if its size changes meanwhile.
fn read_content(
    file: &Path,
    tree_path: &[u8],
    metadata: &Metadata,
    tree: &mut Tree,
) -> Result<(), Fault> {
    let path_text = String::from_utf8_lossy(tree_path);
    let to_fault = |e: io::Error| read_error(&e, &path_text);

    let handle = File::open(file).map_err(to_fault)?;
    let opened_metadata = handle.metadata().map_err(to_fault)?;
    // If a link had replaced the file in between, the open would have followed it.
    if (opened_metadata.dev(), opened_metadata.ino()) != (metadata.dev(), metadata.ino()) {
        return Err(packing_error(
            Code::FILE_CHANGED,
            format!("{} was replaced while it was read", quote_name(&path_text)),
        ));
    }

    if opened_metadata.len() > MAX_FILE_BYTES {
        return tree.add_unread_file(tree_path, Body::OverLimit(opened_metadata.len()));
    }
    // One byte more than expected reveals a file that has grown.
    let bytes_read = tree.add_file(
        tree_path,
        opened_metadata.len(),
        &mut handle.take(opened_metadata.len() + 1),
    )?;
    if bytes_read != opened_metadata.len() {
        return Err(packing_error(
            Code::FILE_CHANGED,
            format!("{} was written while it was read", quote_name(&path_text)),
        ));
    }
    Ok(())
}

fn join(prefix: &[u8], name: &OsStr) -> Vec<u8> {
    if prefix.is_empty() {
        name.as_bytes().to_vec()
    } else {
        [prefix, name.as_bytes()].join(&b'/')
    }
}

/// `kong/plugins/NAME`, `kong/plugins` or `kong`, if the directory is one of those.
fn kong_path_prefix(disk_path: &Path) -> Vec<u8> {
    let names: Vec<&OsStr> = disk_path.iter().collect();
    match names.as_slice() {
        [.., kong, plugins, name] if *kong == "kong" && *plugins == "plugins" => {
            join(b"kong/plugins", name)
        }
        [.., kong, plugins] if *kong == "kong" && *plugins == "plugins" => b"kong/plugins".to_vec(),
        [.., kong] if *kong == "kong" && disk_path.join("plugins").is_dir() => b"kong".to_vec(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_in_kong_plugins_keep_that_prefix() {
        for (dir, prefix) in [
            ("/a/kong/plugins/x", "kong/plugins/x"),
            ("/a/kong/plugins", "kong/plugins"),
            ("/a/kong/plugins/x/y", ""),
            ("/a/kong", ""),
            ("/", ""),
        ] {
            assert_eq!(kong_path_prefix(Path::new(dir)), prefix.as_bytes(), "{dir}");
        }
    }
}
