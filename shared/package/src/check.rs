//! Checks the files of a plugin before they become a release: their number, sizes and paths, and
//! that none is compiled Lua. The same checks apply to directories, archives and artifacts.
//!
//! An artifact is the tar in which kctl stores a release, so each path must fit into a ustar
//! header. Extra modules are Lua files that a release brings outside `kong/plugins/NAME`.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Runtime;

use super::error::{packing_error, quote_name};
use super::limits::{MAX_FILE_BYTES, MAX_FILES, MAX_TOTAL_BYTES};
use super::path::{ENTRY_POINTS, full_path};
use super::ustar::split_ustar_path;
use super::{path, tree};

/// How LuaJIT and Lua begin a compiled chunk (the next byte tells them apart).
const BYTECODE_MAGIC: &[u8] = b"\x1bL";

/// Checks the own files of a plugin in Lua. Their paths are below `kong/plugins/NAME`.
pub(super) fn check_lua_files(
    plugin: &PluginName,
    files: &[(String, Vec<u8>)],
) -> Result<(), Fault> {
    if !files
        .iter()
        .any(|(path, _)| ENTRY_POINTS.contains(&path.as_str()))
    {
        return Err(packing_error(
            Code::NO_PLUGIN_FOUND,
            format!("{plugin} has neither handler.lua nor schema.lua"),
        ));
    }

    check_totals(files.iter().map(|(_, bytes)| bytes))?;
    for (file, bytes) in files {
        check_file(file, bytes)?;
        if split_ustar_path(&full_path(plugin, file)).is_none() {
            return Err(too_long(file));
        }
    }
    check_collisions(files.iter().map(|(path, _)| path))
}

/// Checks the extra modules, together with the plugin's own files.
pub(super) fn check_extra_modules(
    package: &super::Package,
    extras: &[(String, Vec<u8>)],
) -> Result<(), Fault> {
    if package.runtime() == Runtime::Go
        && let Some((file, _)) = extras.first()
    {
        let message = format!(
            "{} is written in Go, and cannot use the Lua module {}",
            package.plugin,
            quote_name(file)
        );
        return Err(Fault::new(Code::NOT_A_DEPENDENCY, message).hint("name the plugin alone"));
    }
    if extras.is_empty() {
        return Ok(());
    }

    check_totals(
        package
            .files
            .iter()
            .map(|file| &file.bytes)
            .chain(extras.iter().map(|(_, bytes)| bytes)),
    )?;
    for (file, bytes) in extras {
        check_installed_file(file, bytes)?;
    }

    // Includes the plugin's own files: directories that both have must not differ in case either.
    let plugin_paths: Vec<String> = package
        .files
        .iter()
        .map(|file| full_path(&package.plugin, &file.entry.path))
        .collect();
    check_collisions(
        plugin_paths
            .iter()
            .chain(extras.iter().map(|(path, _)| path)),
    )
}

/// Checks the number and the size of all files.
pub(super) fn check_totals<'a>(files: impl Iterator<Item = &'a Vec<u8>>) -> Result<(), Fault> {
    let sizes: Vec<u64> = files.map(|bytes| bytes.len() as u64).collect();
    let count = sizes.len();
    let total: u64 = sizes.iter().sum();
    let message = if count > MAX_FILES {
        format!("{count} files, but at most {MAX_FILES} are allowed")
    } else if total > MAX_TOTAL_BYTES {
        format!("{total} bytes, but at most {MAX_TOTAL_BYTES} are allowed")
    } else {
        return Ok(());
    };
    Err(packing_error(Code::ARCHIVE_TOO_LARGE, message))
}

/// A rockspec may list one file as any number of modules. Checks the size of these copies before
/// they are made. `sources` has the path and content of each module's file.
pub(super) fn check_copies<'a>(
    sources: impl Iterator<Item = (&'a str, &'a [u8])>,
) -> Result<(), Fault> {
    let mut seen = BTreeSet::new();
    let mut copied_bytes = 0;
    for (path, bytes) in sources {
        if !seen.insert(path) {
            copied_bytes += bytes.len() as u64;
        }
        if copied_bytes > MAX_TOTAL_BYTES {
            let message = format!(
                "the rockspec lists files such as {} so often that the copies have more than \
                 {MAX_TOTAL_BYTES} bytes",
                quote_name(path)
            );
            return Err(Fault::new(Code::ARCHIVE_TOO_LARGE, message).hint("list each file once"));
        }
    }
    Ok(())
}

/// Checks one file, by its whole path in the artifact, such as `resty/jwt.lua`.
pub(super) fn check_installed_file(file: &str, bytes: &[u8]) -> Result<(), Fault> {
    check_file(file, bytes)?;
    if split_ustar_path(file).is_some() {
        Ok(())
    } else {
        Err(too_long(file))
    }
}

/// Checks one file of any kind.
fn check_file(file: &str, bytes: &[u8]) -> Result<(), Fault> {
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let message = format!(
            "{} has {} bytes, but at most {MAX_FILE_BYTES} are allowed",
            quote_name(file),
            bytes.len()
        );
        return Err(packing_error(Code::ARCHIVE_TOO_LARGE, message));
    }
    if bytes.starts_with(BYTECODE_MAGIC) {
        return Err(packing_error(
            Code::BYTECODE_NOT_ALLOWED,
            format!("{} is compiled Lua", quote_name(file)),
        ));
    }
    let is_normalized = path::normalize(file.as_bytes())? == *file;
    if !is_normalized || file.is_empty() || path::is_hidden(file) {
        return Err(packing_error(
            Code::PATH_INVALID,
            format!("{} cannot be a path in a release", quote_name(file)),
        ));
    }
    Ok(())
}

fn too_long(file: &str) -> Fault {
    packing_error(
        Code::PATH_TOO_LONG,
        format!(
            "{} is too long for an artifact: a path may have 255 bytes, and its last part 100",
            quote_name(file)
        ),
    )
}

/// Rejects paths and their directories that are the same where a file system ignores case.
pub(super) fn check_collisions<'a>(files: impl Iterator<Item = &'a String>) -> Result<(), Fault> {
    let mut by_lowercase_path: BTreeMap<String, PathEntry<'_>> = BTreeMap::new();
    for file in files {
        for entry in entries_on_path(file) {
            let Some(earlier) = by_lowercase_path.insert(entry.path.to_lowercase(), entry) else {
                continue;
            };
            if earlier.path != entry.path {
                let message = format!(
                    "{} and {} differ in upper and lower case only",
                    quote_name(earlier.path),
                    quote_name(entry.path)
                );
                return Err(packing_error(Code::CASE_COLLISION, message));
            }
            // Only a directory may occur more than once.
            if entry.is_file || earlier.is_file {
                return Err(tree::duplicate_path_error(entry.path));
            }
        }
    }
    Ok(())
}

/// A file or a directory.
#[derive(Clone, Copy)]
struct PathEntry<'a> {
    path: &'a str,
    is_file: bool,
}

/// Yields `a`, `a/b` and `a/b/c.lua` for the file `a/b/c.lua`.
fn entries_on_path(file: &str) -> impl Iterator<Item = PathEntry<'_>> {
    let directories = file.match_indices('/').map(move |(slash, _)| PathEntry {
        path: &file[..slash],
        is_file: false,
    });
    directories.chain([PathEntry {
        path: file,
        is_file: true,
    }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_colliding_paths_are_rejected() {
        let long = format!("{}.lua", "f".repeat(200));
        let cases: &[(&[&str], &str)] = &[
            (&[], "NO_PLUGIN_FOUND"),
            (&["access.lua"], "NO_PLUGIN_FOUND"),
            (&["handler.lua", "../x.lua"], "PATH_ESCAPE"),
            (&["handler.lua", "/x.lua"], "PATH_ESCAPE"),
            (&["handler.lua", "a//x.lua"], "PATH_INVALID"),
            (&["handler.lua", "./x.lua"], "PATH_INVALID"),
            (&["handler.lua", ".x.lua"], "PATH_INVALID"),
            (&["handler.lua", "handler.lua"], "DUPLICATE_PATH"),
            (&["handler.lua", "a", "a/b.lua"], "DUPLICATE_PATH"),
            (&["handler.lua", "a/b.lua", "a"], "DUPLICATE_PATH"),
            (&["handler.lua", "Handler.lua"], "CASE_COLLISION"),
            (&["handler.lua", "Sub/a.lua", "sub/b.lua"], "CASE_COLLISION"),
            (&["handler.lua", "Ä.lua", "ä.lua"], "CASE_COLLISION"),
            (&["handler.lua", &long], "PATH_TOO_LONG"),
        ];
        let plugin = PluginName::parse("x").unwrap();
        for (paths, code) in cases {
            let list: Vec<_> = paths
                .iter()
                .map(|path| ((*path).to_owned(), Vec::new()))
                .collect();
            assert_eq!(
                check_lua_files(&plugin, &list).unwrap_err().code.as_str(),
                *code,
                "{paths:?}"
            );
        }

        let fine = ["handler/init.lua", "sub/a.lua", "sub/b.lua", "sub.lua"];
        let list: Vec<_> = fine
            .iter()
            .map(|path| ((*path).to_owned(), Vec::new()))
            .collect();
        assert_eq!(check_lua_files(&plugin, &list), Ok(()));
    }
}
