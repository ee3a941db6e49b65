//! The method `path`: finds plugins that others installed and compares them with the release, but
//! never changes them.
//!
//! A *Lua root* is a directory on Lua's search path, with the plugin in `kong/plugins/NAME`. The
//! *extra modules* of a release are its modules elsewhere below that root.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_package::{Package, hash_release, hash_tree};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;

use super::stage::extra_paths;

/// Finds the plugin's own directory: at `dir` if that is given, else on the Lua path.
///
/// # Errors
/// `PATH_NOT_FOUND`.
pub(super) fn find(
    plugin: &PluginName,
    dir: Option<&str>,
    lua_path: Option<&str>,
) -> Result<PathBuf, Failure> {
    match dir {
        Some(dir) => find_in_dir(plugin, Path::new(dir)),
        None => find_on_lua_path(plugin, lua_path),
    }
}

fn not_found(message: String) -> Failure {
    Failure::new(Code::PATH_NOT_FOUND, message)
}

/// `dir` may be a Lua root, or the plugin's directory itself.
fn find_in_dir(plugin: &PluginName, dir: &Path) -> Result<PathBuf, Failure> {
    let nested_dir = dir.join("kong/plugins").join(plugin.as_str());
    for candidate in [nested_dir.as_path(), dir] {
        if candidate.join("handler.lua").is_file() || candidate.join("handler/init.lua").is_file() {
            return Ok(candidate.to_path_buf());
        }
    }
    let places = format!("in {} or in {}", nested_dir.display(), dir.display());
    Err(not_found(format!(
        "{plugin} has no handler.lua {places} on this node"
    )))
}

/// Finds the directory in which Lua would find the plugin's handler.
pub(super) fn find_on_lua_path(
    plugin: &PluginName,
    lua_path: Option<&str>,
) -> Result<PathBuf, Failure> {
    let lua_path = lua_path
        .ok_or_else(|| not_found("this node's Lua path is unknown; specify a directory".into()))?;
    let module = format!("kong/plugins/{plugin}/handler");
    let entries = lua_path
        .split(';')
        // A relative entry starts in Kong's working directory, not in the agent's.
        .filter(|e| e.starts_with('/'));
    for entry in entries {
        let file = PathBuf::from(entry.replace('?', &module));
        if !file.is_file() {
            continue;
        }
        // The handler is either NAME/handler/init.lua or NAME/handler.lua.
        let levels_up = if file.file_name().is_some_and(|n| n == "init.lua") {
            2
        } else {
            1
        };
        if let Some(dir) = file.ancestors().nth(levels_up) {
            return Ok(dir.to_path_buf());
        }
    }

    Err(not_found(format!(
        "Lua finds no {module}.lua on this node; add it to lua_package_path, or specify its \
         directory"
    )))
}

/// The Lua root that contains a plugin's directory.
pub(super) fn lua_root<'a>(dir: &'a Path, plugin: &PluginName) -> Option<&'a Path> {
    let suffix = Path::new("kong/plugins").join(plugin.as_str());
    if !dir.ends_with(&suffix) {
        return None;
    }
    dir.ancestors().nth(suffix.components().count())
}

/// Checks that the files in `dir` are exactly those of the release.
///
/// # Errors
/// `PATH_DIFFERS` with the first files that differ.
pub(super) fn compare(package: &Package, dir: &Path) -> Result<(), Failure> {
    let differs =
        |what: String| Failure::new(Code::PATH_DIFFERS, format!("{} {what}", dir.display()));
    let (_, files_on_node) = hash_tree(dir, &package.plugin)
        .map_err(|e| differs(format!("cannot be read as a plugin: {e}")))?;

    let extras = extra_paths(package);
    let root = lua_root(dir, &package.plugin);
    if !extras.is_empty() && root.is_none() {
        return Err(differs(format!(
            "does not end in kong/plugins/{}, but the release has modules beside that directory",
            package.plugin
        )));
    }
    // The root is only used to find extras, so without them any directory will do.
    let root = root.unwrap_or(dir);
    if hash_release(dir, &package.plugin, root, &extras)
        .is_ok_and(|(digest, ..)| digest == package.digest())
    {
        return Ok(());
    }

    let differences = list_differences(package, &files_on_node, dir, root);
    Err(differs(format!(
        "does not match {} {}: {}",
        package.plugin,
        package.version,
        join_names(&differences)
    )))
}

/// Describes each file that differs from the release. `files` are those in the plugin's `dir`.
fn list_differences(
    package: &Package,
    files: &[FileEntry],
    dir: &Path,
    lua_root: &Path,
) -> Vec<String> {
    let expected: BTreeMap<_, _> = package
        .files
        .iter()
        .map(|file| (&file.entry.path, &file.entry))
        .collect();
    let actual: BTreeMap<_, _> = files.iter().map(|file| (&file.path, file)).collect();

    let mut differences = Vec::new();
    for path in expected.keys().filter(|path| !actual.contains_key(*path)) {
        differences.push(format!("{path} is missing"));
    }
    for path in actual.keys().filter(|path| !expected.contains_key(*path)) {
        differences.push(format!("{path} is not part of the release"));
    }
    for (path, expected_file) in &expected {
        if actual.get(path).is_some_and(|file| file != expected_file) {
            differences.push(format!("{path} has different content"));
        }
    }
    for extra in &package.extras {
        let path = &extra.entry.path;
        // Hash one extra at a time, because a missing one makes the whole call fail.
        let hashes = hash_release(dir, &package.plugin, lua_root, std::slice::from_ref(path));
        if !hashes.is_ok_and(|(_, _, extras)| extras.contains(&extra.entry)) {
            differences.push(format!(
                "{} is missing or has different content",
                lua_root.join(path).display()
            ));
        }
    }
    differences
}
