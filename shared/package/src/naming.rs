//! Finds the name and version of a plugin when the user gives none.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{PluginName, is_bundled};

use super::LoadOptions;
use super::error::{packing_error, quote_name};
use super::lua::Scan;
use super::package::Package;
use super::path::file_name;
use super::rockspec::Rockspec;
use super::version::{is_version, rock_name};

/// The version that the plugin itself states: in the `-dump` output of a plugin in Go, or as the
/// handler's `VERSION`.
pub(super) fn version_of_code(package: &Package) -> Option<String> {
    if let Some(dump) = super::go::Dump::of(package) {
        return Some(dump.version().to_owned()).filter(|v| is_version(v));
    }
    let source = ["handler.lua", "handler/init.lua"]
        .iter()
        .find_map(|p| package.file(p))?;
    Scan::of(source)
        .field("VERSION")
        .filter(|v| is_version(v))
        .map(str::to_owned)
}

/// An archive's file name without the extension; for `x-1.0-1.all.rock` that is `x-1.0-1`.
pub(super) fn stem(file: &str) -> &str {
    if let Some(rock) = file.strip_suffix(".rock") {
        return rock.rsplit_once('.').map_or(rock, |(stem, _)| stem);
    }
    [".tar.gz", ".tgz", ".zip", ".tar"]
        .iter()
        .find_map(|e| file.strip_suffix(e))
        .unwrap_or(file)
}

/// The name `foo` in `foo-1.2.0-1`, `foo-v1.2` and `foo-main`.
fn without_version(name: &str) -> &str {
    // Try a rock's `NAME-VERSION-REVISION` first, which also covers `foo-scm-1`.
    if let Some(rock) = rock_name(name) {
        return rock;
    }
    name.match_indices('-')
        .find(|(at, _)| looks_like_version(&name[at + 1..]))
        .map_or(name, |(at, _)| &name[..at])
}

/// Whether the text is like `1.2`, `v1.2` or the name of a main branch.
fn looks_like_version(text: &str) -> bool {
    let text = text.trim_prefix('v');
    matches!(text, "main" | "master")
        || (text.starts_with(|c: char| c.is_ascii_digit()) && text.contains('.'))
}

/// Names a plugin whose handler.lua is in no `kong/plugins/NAME`. `dir_names` has, in this order,
/// the names of the handler's directory, of the directory that contains all sources, and of the
/// file or directory that the user gave.
///
/// The first valid name of these wins:
///
/// 1. NAME, if the code requires its own modules as `kong.plugins.NAME.…`.
/// 2. NAME, if a directory or rock is called `kong-plugin-NAME`.
/// 3. The name in the schema. It is less certain, because Kong accepts any name there.
/// 4. The name of a directory.
pub(super) fn guess_name(
    dir_names: &[&str],
    rockspecs: &[&Rockspec],
    files: &[(String, Vec<u8>)],
    options: &LoadOptions,
) -> Result<PluginName, Fault> {
    let packages = rockspecs.iter().map(|r| r.package.as_str());
    let dir_and_rock_names = dir_names.iter().copied().chain(packages);
    let prefixed_names = dir_and_rock_names
        .filter_map(|name| name.strip_prefix("kong-plugin-"))
        .map(without_version);
    let specific_dir_names = dir_names
        .iter()
        .copied()
        .filter(|name| !is_generic_folder(name));

    let mut candidates: Vec<String> = Vec::new();
    candidates.extend(name_from_requires(files));
    candidates.extend(prefixed_names.map(str::to_owned));
    candidates.extend(schema_name(files));
    for dir_name in specific_dir_names {
        // A mirror of a repository may be in a directory called `OWNER+REPOSITORY`.
        let repository = dir_name.rsplit('+').next().unwrap_or(dir_name);
        candidates.push(without_version(repository).to_owned());
    }

    // Only invalid syntax moves on to the next candidate. A reserved or bundled name is an error.
    for candidate in &candidates {
        match options.parse_name(candidate) {
            Err(e) if e.code == Code::NAME_INVALID => {}
            parsed => return parsed,
        }
    }
    let detail = candidates.first().map_or(String::new(), |c| {
        format!("; {} is not a valid name", quote_name(c))
    });
    Err(packing_error(
        Code::NAME_UNKNOWN,
        format!("cannot find the plugin's name{detail}"),
    ))
}

/// Whether the last directory of a path has a generic name, such as `src`, that says nothing about
/// the plugin.
pub(super) fn is_generic_folder(path: &str) -> bool {
    matches!(
        file_name(path),
        "src" | "lua" | "lib" | "plugin" | "plugins" | "kong"
    )
}

/// A name that distinguishes the plugin in a directory from others of the same tree; empty if there
/// is none. For example, `all/kong-plugin-foo-1.2/src` gives `foo`.
pub(super) fn folder_name(mut path: &str) -> &str {
    while is_generic_folder(path) {
        path = path.rsplit_once('/').map_or("", |(above, _)| above);
    }
    let name = without_version(file_name(path));
    name.trim_prefix("kong-plugin-")
}

fn content<'a>(files: &'a [(String, Vec<u8>)], path: &str) -> Option<&'a [u8]> {
    files
        .iter()
        .find(|(p, _)| p == path)
        .map(|(_, bytes)| bytes.as_slice())
}

fn has_module(paths: &BTreeSet<&String>, module: &str) -> bool {
    let path = module.replace('.', "/");
    let possible_files = [format!("{path}.lua"), format!("{path}/init.lua")];
    possible_files.iter().any(|file| paths.contains(file))
}

/// The name under which the files require each other: NAME, if they require `kong.plugins.NAME.x`,
/// `x` is one of them, and there is only one such NAME.
fn name_from_requires(files: &[(String, Vec<u8>)]) -> Option<String> {
    let paths = files.iter().map(|(path, _)| path).collect();
    let mut names = BTreeSet::new();
    for (_, bytes) in files.iter().filter(|(path, _)| path.ends_with(".lua")) {
        for module in Scan::of_requires(bytes).modules() {
            let Some((name, submodule)) = module
                .strip_prefix("kong.plugins.")
                .and_then(|m| m.split_once('.'))
            else {
                continue;
            };
            // A copy of one of Kong's plugins still requires the original's modules.
            if !is_bundled(name) && has_module(&paths, submodule) {
                names.insert(name.to_owned());
            }
        }
    }
    if names.len() == 1 {
        names.pop_first()
    } else {
        None
    }
}

/// The `name = "x"` of the table that also has `fields`.
pub(super) fn schema_name(files: &[(String, Vec<u8>)]) -> Option<String> {
    let source = ["schema.lua", "schema/init.lua"]
        .iter()
        .find_map(|p| content(files, p))?;
    Scan::of(source).schema_name().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_or_branch_is_stripped_from_a_name() {
        for (name, bare) in [
            ("foo-1.2.0-1", "foo"),
            ("foo-bar-v1.2", "foo-bar"),
            ("foo-2fa", "foo-2fa"),
            ("foo-main", "foo"),
            ("1claw", "1claw"),
            ("foo", "foo"),
            ("foo-scm-1", "foo"),
        ] {
            assert_eq!(without_version(name), bare, "{name}");
        }
    }

    #[test]
    fn archive_extensions_are_stripped() {
        for (file, bare) in [
            ("x-1.0-1.all.rock", "x-1.0-1"),
            ("x-1.0-1.linux-x86_64.rock", "x-1.0-1"),
            ("x-1.0.tar.gz", "x-1.0"),
            ("x.tgz", "x"),
            ("x", "x"),
        ] {
            assert_eq!(stem(file), bare, "{file}");
        }
    }

    fn name(dir_names: &[&str], files: &[(&str, &str)]) -> Result<String, Code> {
        let files: Vec<_> = files
            .iter()
            .map(|(p, text)| ((*p).to_owned(), text.as_bytes().to_vec()))
            .collect();
        guess_name(dir_names, &[], &files, &LoadOptions::default())
            .map(|name| name.to_string())
            .map_err(|e| e.code)
    }

    #[test]
    fn requires_take_precedence_over_schema_and_directory_names() {
        let schema = (
            "schema.lua",
            "local t = { name = 'no' } return { name = 'from-schema', fields = {} }",
        );
        let handler = (
            "handler.lua",
            "local a = require('kong.plugins.from-code.access') require 'kong.plugins.x.y'",
        );
        let access = ("access.lua", "");
        assert_eq!(
            name(&["dir"], &[schema, handler, access]),
            Ok("from-code".into())
        );
        assert_eq!(name(&["dir"], &[schema, handler]), Ok("from-schema".into()));
        assert_eq!(
            name(&["src", "kong-plugin-foo-1.0.0"], &[schema]),
            Ok("foo".into())
        );
        assert_eq!(name(&["src", "dir-1.0"], &[]), Ok("dir".into()));
        assert_eq!(name(&["key-auth"], &[]), Err(Code::PLUGIN_BUNDLED));
        assert_eq!(name(&["a b"], &[]), Err(Code::NAME_UNKNOWN));
    }
}
