//! Checks that every release must pass, whatever it was made from.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Runtime;

use super::error::{refused, shown};
use super::layout::MARKS;
use super::limits::{MAX_FILE_BYTES, MAX_FILES, MAX_TOTAL_BYTES};
use super::{artifact, go, path, tree};

/// How LuaJIT and Lua begin a compiled chunk (the next byte tells them apart).
const BYTECODE: &[u8] = b"\x1bL";

pub(super) fn files(plugin: &PluginName, files: &[(String, Vec<u8>)]) -> Result<(), Fault> {
    if Runtime::of(files.iter().map(|(path, _)| path)) == Runtime::Go {
        return go::check_files(plugin, files);
    }
    if !files.iter().any(|(path, _)| MARKS.contains(&path.as_str())) {
        return Err(refused(
            Code::NO_PLUGIN_FOUND,
            format!("{plugin} has neither handler.lua nor schema.lua"),
        ));
    }
    totals(files.iter().map(|(_, bytes)| bytes))?;
    for (file, bytes) in files {
        one(file, bytes)?;
        if artifact::split(&artifact::full_path(plugin, file)).is_none() {
            return Err(too_long(file));
        }
    }
    collisions(files.iter().map(|(path, _)| path))
}

/// Checks the extra modules, together with the plugin's own files.
pub(super) fn extras(package: &super::Package, extras: &[(String, Vec<u8>)]) -> Result<(), Fault> {
    if let (Runtime::Go, Some((file, _))) = (package.runtime(), extras.first()) {
        let message = format!(
            "{} is written in Go, and cannot use the Lua module {}",
            package.plugin,
            shown(file)
        );
        return Err(Fault::new(Code::NOT_A_DEPENDENCY, message).hint("name the plugin alone"));
    }
    if extras.is_empty() {
        return Ok(());
    }
    totals(
        package
            .files
            .iter()
            .map(|f| &f.bytes)
            .chain(extras.iter().map(|(_, bytes)| bytes)),
    )?;
    for (file, bytes) in extras {
        extra(file, bytes)?;
    }
    // Includes the plugin's own files: directories that both have must not differ in case either.
    let own: Vec<String> = package
        .files
        .iter()
        .map(|f| artifact::full_path(&package.plugin, &f.entry.path))
        .collect();
    collisions(own.iter().chain(extras.iter().map(|(path, _)| path)))
}

/// Checks the number and the size of all files.
fn totals<'a>(files: impl Iterator<Item = &'a Vec<u8>>) -> Result<(), Fault> {
    let message = match files.fold((0, 0), |(count, total), bytes| {
        (count + 1, total + bytes.len() as u64)
    }) {
        (count, _) if count > MAX_FILES => {
            format!("{count} files, but at most {MAX_FILES} are allowed")
        }
        (_, total) if total > MAX_TOTAL_BYTES => {
            format!("{total} bytes, but at most {MAX_TOTAL_BYTES} are allowed")
        }
        _ => return Ok(()),
    };
    Err(refused(Code::ARCHIVE_TOO_LARGE, message))
}

/// Checks one extra module.
pub(super) fn extra(file: &str, bytes: &[u8]) -> Result<(), Fault> {
    one(file, bytes)?;
    if artifact::split(file).is_some() {
        Ok(())
    } else {
        Err(too_long(file))
    }
}

/// Checks one file of any kind.
fn one(file: &str, bytes: &[u8]) -> Result<(), Fault> {
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let message = format!(
            "{} has {} bytes, but at most {MAX_FILE_BYTES} are allowed",
            shown(file),
            bytes.len()
        );
        return Err(refused(Code::ARCHIVE_TOO_LARGE, message));
    }
    if bytes.starts_with(BYTECODE) {
        return Err(refused(
            Code::BYTECODE_NOT_ALLOWED,
            format!("{} is compiled Lua", shown(file)),
        ));
    }
    if path::clean(file.as_bytes())? != *file || file.is_empty() || path::hidden(file) {
        return Err(refused(
            Code::PATH_INVALID,
            format!("{} cannot be a path in a release", shown(file)),
        ));
    }
    Ok(())
}

fn too_long(file: &str) -> Fault {
    refused(
        Code::PATH_TOO_LONG,
        format!("{} is too long for an artifact", shown(file)),
    )
}

/// Rejects paths and their directories that are the same where a file system ignores case.
fn collisions<'a>(files: impl Iterator<Item = &'a String>) -> Result<(), Fault> {
    let mut seen: BTreeMap<String, (&str, bool)> = BTreeMap::new();
    for file in files {
        let ends = file
            .match_indices('/')
            .map(|(at, _)| at)
            .chain([file.len()]);
        for path in ends.map(|at| &file[..at]) {
            let last = path.len() == file.len();
            let Some((other, other_last)) = seen.insert(path.to_lowercase(), (path, last)) else {
                continue;
            };
            if other != path {
                let message = format!(
                    "{} and {} differ in upper and lower case only",
                    shown(other),
                    shown(path)
                );
                return Err(refused(Code::CASE_COLLISION, message));
            }
            if last || other_last {
                return Err(tree::twice(path));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_lists() {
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
                .map(|p| ((*p).to_owned(), Vec::new()))
                .collect();
            assert_eq!(
                files(&plugin, &list).unwrap_err().code.as_str(),
                *code,
                "{paths:?}"
            );
        }
        let fine = ["handler/init.lua", "sub/a.lua", "sub/b.lua", "sub.lua"];
        let list: Vec<_> = fine.iter().map(|p| ((*p).to_owned(), Vec::new())).collect();
        assert_eq!(files(&plugin, &list), Ok(()));
    }
}
