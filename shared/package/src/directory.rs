//! Reads a plugin's directory from disk.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::error::{refused, shown};
use super::limits::{MAX_ENTRIES, MAX_FILE_BYTES};
use super::links::{ResolvedPath, Target};
use super::tree::{Body, Tree, link_out};
use super::{archive, path};

/// Reads `dir`, without dot directories. If `dir` is itself in a `kong/plugins`, the paths keep that prefix, so that users
/// can give `kong/plugins/NAME` as well as a directory around it. Returns the prefix.
pub(super) fn read(dir: &Path, tree: &mut Tree) -> Result<String, Fault> {
    let way =
        ResolvedPath::from(dir).map_err(|e| archive::unreadable(&e, &dir.to_string_lossy()))?;
    let prefix = kong_path_prefix(way.root());
    let mut waiting = vec![(way.root().to_path_buf(), prefix.clone(), way)];
    let mut ignored = Vec::new();

    while let Some((dir, prefix, way)) = waiting.pop() {
        if waiting.len() > MAX_ENTRIES {
            let message = format!("more than {MAX_ENTRIES} directories");
            return Err(refused(Code::TOO_MANY_ENTRIES, message));
        }

        let entries = fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = entries.map_err(|e| archive::unreadable(&e, &dir.to_string_lossy()))?;
        // Which files are kept when a budget runs out must not depend on the file system's order.
        entries.sort_by_key(fs::DirEntry::file_name);

        for entry in entries {
            let raw = join(&prefix, &entry.file_name());
            let text = String::from_utf8_lossy(&raw);
            if path::hidden(&text) {
                continue;
            }
            if path::is_in_ignored_dir(&text) {
                ignored.push((entry.path(), raw));
                continue;
            }

            let failed = |e| archive::unreadable(&e, &text);
            let mut real = entry.path();
            let mut found = entry.metadata().map_err(failed)?;
            if found.is_symlink() {
                real = match way.follow(&real).map_err(failed)? {
                    Target::Inside(real) => real,
                    Target::Outside(target) => {
                        return Err(link_out(&text, &target.to_string_lossy()));
                    }
                    Target::Nowhere(target) => {
                        tree.link(&raw, target.as_os_str().as_bytes())?;
                        continue;
                    }
                };
                found = fs::metadata(&real).map_err(failed)?;
                if found.is_dir() {
                    tree.linked.insert(text.to_string());
                }
            }

            if found.is_dir() {
                tree.directory(&raw)?;
                waiting.push((real.clone(), raw, way.down(real)));
            } else {
                one(&real, &raw, &found, tree)?;
            }
        }
    }
    read_lua(ignored, tree);
    Ok(String::from_utf8_lossy(&prefix).into_owned())
}

/// Adds the Lua files of tests and vendored trees, as far as the limits allow, because a rockspec may list some. Nothing there is an
/// error. The deepest of these directories come first: they are more likely part of a library.
fn read_lua(mut waiting: Vec<(PathBuf, Vec<u8>)>, tree: &mut Tree) {
    waiting.sort_by_key(|(_, raw)| raw.iter().filter(|byte| **byte == b'/').count());
    for _ in 0..MAX_ENTRIES {
        let Some((real, raw)) = waiting.pop() else {
            return;
        };
        let Ok(found) = fs::symlink_metadata(&real) else {
            continue;
        };
        if found.is_dir() {
            let mut names: Vec<_> = fs::read_dir(&real)
                .into_iter()
                .flatten()
                .flatten()
                .map(|e| e.file_name())
                .collect();
            names.retain(|name| !name.as_bytes().starts_with(b"."));
            names.sort();
            waiting.extend(names.iter().map(|name| (real.join(name), join(&raw, name))));
        } else if raw.ends_with(b".lua") {
            drop(one(&real, &raw, &found, tree));
        }
    }
}

fn one(file: &Path, raw: &[u8], found: &Metadata, tree: &mut Tree) -> Result<(), Fault> {
    let text = String::from_utf8_lossy(raw);
    let failed = |e: io::Error| archive::unreadable(&e, &text);

    if !found.is_file() {
        let message = format!("{} is neither a file nor a directory", shown(&text));
        return Err(refused(Code::SPECIAL_FILE_NOT_ALLOWED, message));
    }
    if found.permissions().mode() & 0o6000 != 0 {
        let message = format!("{} is set-user-id or set-group-id", shown(&text));
        return Err(refused(Code::MODE_NOT_ALLOWED, message));
    }
    if !Tree::wants(&text) {
        return tree.unread(raw, Body::Foreign);
    }

    let open = File::open(file).map_err(failed)?;
    let opened = open.metadata().map_err(failed)?;
    // If a link had replaced the file in between, the open would have followed it.
    if (opened.dev(), opened.ino()) != (found.dev(), found.ino()) {
        return Err(refused(
            Code::FILE_CHANGED,
            format!("{} was replaced while it was read", shown(&text)),
        ));
    }

    if opened.len() > MAX_FILE_BYTES {
        return tree.unread(raw, Body::Dropped(opened.len()));
    }
    let read = tree.file(raw, opened.len(), &mut open.take(opened.len() + 1))?;
    if read != opened.len() {
        return Err(refused(
            Code::FILE_CHANGED,
            format!("{} was written while it was read", shown(&text)),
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
fn kong_path_prefix(real: &Path) -> Vec<u8> {
    let names: Vec<&OsStr> = real.iter().collect();
    let prefix = match names.as_slice() {
        [.., kong, plugins, _] if *kong == "kong" && *plugins == "plugins" => 3,
        [.., kong, plugins] if *kong == "kong" && *plugins == "plugins" => 2,
        [.., kong] if *kong == "kong" && real.join("plugins").is_dir() => 1,
        _ => 0,
    };
    names[names.len() - prefix..]
        .iter()
        .collect::<PathBuf>()
        .into_os_string()
        .as_bytes()
        .to_vec()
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
