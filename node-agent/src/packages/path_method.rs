//! The method `path`: finds plugins that others installed and compares them with the release, but never changes them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_package::{Package, hash_release, hash_tree};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use crate::gateway::installation::resolve::BUILTIN;

/// Most files that a message names.
const MAX_NAMED: usize = 5;

/// The plugin's own directory: `kong/plugins/NAME` in `dir`, `dir` itself, or without `dir` where Lua finds its
/// handler.
///
/// # Errors
/// `PATH_NOT_FOUND`.
pub(super) fn find(
    plugin: &PluginName,
    dir: Option<&str>,
    lua_path: Option<&str>,
) -> Result<PathBuf, Failure> {
    let missing = |message: String| Failure::new(Code::PATH_NOT_FOUND, message);
    if let Some(dir) = dir.map(Path::new) {
        let below = dir.join("kong/plugins").join(plugin.as_str());
        let is_plugin =
            |d: &Path| d.join("handler.lua").is_file() || d.join("handler/init.lua").is_file();
        let found = [below.as_path(), dir]
            .into_iter()
            .find(|d| is_plugin(d))
            .map(Path::to_path_buf);
        let places = format!("in {} or in {}", below.display(), dir.display());
        return found
            .ok_or_else(|| missing(format!("{plugin} has no handler.lua {places} on this node")));
    }

    let lua_path = lua_path
        .ok_or_else(|| missing("this node's Lua path is unknown; specify a directory".into()))?;
    let module = format!("kong/plugins/{plugin}/handler");
    let entries = lua_path
        .split(';')
        .chain(BUILTIN.split(';'))
        .filter(|e| e.starts_with('/'));
    for entry in entries {
        let file = PathBuf::from(entry.replace('?', &module));
        if !file.is_file() {
            continue;
        }
        let up = if file.file_name().is_some_and(|n| n == "init.lua") {
            2
        } else {
            1
        };
        if let Some(dir) = file.ancestors().nth(up) {
            return Ok(dir.to_path_buf());
        }
    }

    Err(missing(format!(
        "Lua finds no {module}.lua on this node; add it to lua_package_path, or specify its directory"
    )))
}

/// The Lua root that contains a plugin's directory.
pub(super) fn lua_root<'a>(dir: &'a Path, plugin: &PluginName) -> Option<&'a Path> {
    let end = Path::new("kong/plugins").join(plugin.as_str());
    dir.ends_with(end).then(|| dir.ancestors().nth(3)).flatten()
}

/// # Errors
/// `PATH_DIFFERS` with the first files that differ.
pub(super) fn compare(package: &Package, dir: &Path) -> Result<(), Failure> {
    let differs =
        |what: String| Failure::new(Code::PATH_DIFFERS, format!("{} {what}", dir.display()));
    let (_, files) = hash_tree(dir, &package.plugin)
        .map_err(|e| differs(format!("cannot be read as a plugin: {e}")))?;

    let extras: Vec<String> = package
        .extras
        .iter()
        .map(|f| f.entry.path.clone())
        .collect();
    let root = lua_root(dir, &package.plugin);
    if !extras.is_empty() && root.is_none() {
        return Err(differs(format!(
            "does not end in kong/plugins/{}, but the release has modules beside that directory",
            package.plugin
        )));
    }
    let root = root.unwrap_or(dir);
    if hash_release(dir, &package.plugin, root, &extras)
        .is_ok_and(|(digest, ..)| digest == package.digest())
    {
        return Ok(());
    }

    // The digests differ. The rest only finds the files to name in the error.
    let there: BTreeMap<_, _> = package
        .files
        .iter()
        .map(|f| (&f.entry.path, &f.entry))
        .collect();
    let here: BTreeMap<_, _> = files.iter().map(|f| (&f.path, f)).collect();
    let missing = there
        .keys()
        .filter(|p| !here.contains_key(*p))
        .map(|p| format!("{p} is missing"));
    let more = here
        .keys()
        .filter(|p| !there.contains_key(*p))
        .map(|p| format!("{p} is not part of the release"));
    let other = there
        .iter()
        .filter(|(p, f)| here.get(*p).is_some_and(|h| h != *f));
    let other = other.map(|(p, _)| format!("{p} has different content"));
    let beside = package.extras.iter().filter(|f| {
        let there = hash_release(
            dir,
            &package.plugin,
            root,
            std::slice::from_ref(&f.entry.path),
        );
        !there.is_ok_and(|(_, _, found)| found.contains(&f.entry))
    });
    let beside = beside.map(|f| {
        format!(
            "{} is missing or has different content",
            root.join(&f.entry.path).display()
        )
    });

    let all: Vec<String> = missing.chain(more).chain(other).chain(beside).collect();
    let named = all
        .iter()
        .take(MAX_NAMED)
        .cloned()
        .collect::<Vec<_>>()
        .join(", ");
    let rest = all.len().saturating_sub(MAX_NAMED);
    let rest = if rest > 0 {
        format!(" and {rest} more")
    } else {
        String::new()
    };
    Err(differs(format!(
        "does not match {} {}: {named}{rest}",
        package.plugin, package.version
    )))
}
