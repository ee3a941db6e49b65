//! Finds what belongs to a plugin outside the path that the user gave for packing it, in two cases:
//!
//! - The path is a rockspec: [`sources_of`] finds the directory with its sources.
//! - The path is a directory inside a repository: [`find_parent_rockspec`] finds a rockspec further
//!   up that gives the plugin its name and version.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use kctl_protocol::fault::Fault;

use super::error::{file_too_large, read_error};
use super::layout::MAX_ROCKSPECS;
use super::limits::MAX_FILE_BYTES;
use super::path::ENTRY_POINTS;
use super::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};

/// How many directories a search goes up. That is enough for `src/kong/plugins/NAME`, the deepest
/// common layout.
const MAX_ANCESTORS: usize = 5;

/// The directory in which `luarocks make` finds what a rockspec lists.
///
/// # Errors
/// `SOURCE_UNREADABLE`.
pub fn sources_of(rockspec: &Path, lua: &dyn Evaluator) -> Result<PathBuf, Fault> {
    read_with_source_dir(rockspec, lua).map(|(sources, _)| sources)
}

/// Like [`sources_of`], with the contents of the rockspec.
pub(super) fn read_with_source_dir(
    rockspec: &Path,
    lua: &dyn Evaluator,
) -> Result<(PathBuf, RockspecFile), Fault> {
    let to_fault = |e| read_error(&e, &rockspec.to_string_lossy());
    let real_path = fs::canonicalize(rockspec).map_err(to_fault)?;
    let size = fs::metadata(&real_path).map_err(to_fault)?.len();
    if size > MAX_FILE_BYTES {
        return Err(file_too_large(&rockspec.to_string_lossy(), size));
    }
    let file = read(&real_path, lua).map_err(to_fault)?;
    let rockspec_dir = real_path.parent().unwrap_or(Path::new("/")).to_path_buf();
    let source_dir = file
        .parsed
        .as_ref()
        .ok()
        .and_then(|spec| find_source_dir(&rockspec_dir, spec));
    Ok((source_dir.unwrap_or(rockspec_dir), file))
}

fn read(file: &Path, lua: &dyn Evaluator) -> std::io::Result<RockspecFile> {
    let mut bytes = Vec::new();
    File::open(file)?
        .take(MAX_FILE_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(RockspecFile::read(
        &file.file_name().unwrap_or_default().to_string_lossy(),
        &bytes,
        lua,
    ))
}

/// Finds the directory that a rockspec's paths are relative to. The rockspec does not say:
/// `luarocks make` uses its working directory, usually the repository's root. So this looks for a
/// directory in which a listed handler or schema exists.
fn find_source_dir(rockspec_dir: &Path, rockspec: &Rockspec) -> Option<PathBuf> {
    let entry_files = entry_point_files(rockspec);
    if entry_files.is_empty() {
        // The rockspec names no file to look for, so only its folder can give a hint.
        if is_rockspec_folder(rockspec_dir) {
            return rockspec_dir.parent().map(Path::to_path_buf);
        }
        return None;
    }

    let working_dir = fs::canonicalize(".").ok();
    rockspec_dir
        .ancestors()
        .take(MAX_ANCESTORS)
        .map(Path::to_path_buf)
        .chain(working_dir)
        .find(|folder| entry_files.iter().any(|file| folder.join(file).is_file()))
}

/// The source files of the handlers and schemas that a rockspec lists.
fn entry_point_files(rockspec: &Rockspec) -> Vec<&str> {
    rockspec
        .plugins()
        .flat_map(|name| rockspec.files(name))
        .filter(|(path, _)| ENTRY_POINTS.contains(&path.as_str()))
        .map(|(_, file)| file)
        .collect()
}

/// Whether a directory has a name like `rockspecs` and contains only rockspecs.
fn is_rockspec_folder(dir: &Path) -> bool {
    let Ok(entries) = fs::read_dir(dir) else {
        return false;
    };
    let has_only_rockspecs = entries.flatten().all(|entry| is_rockspec(&entry.path()));
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    has_only_rockspecs && name.contains("rock")
}

pub fn is_rockspec(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "rockspec")
}

/// The name and version that a rockspec above a directory gives the plugin in it.
#[derive(Debug)]
pub(super) struct ParentRockspec {
    pub plugin: String,
    pub version: Option<String>,
}

/// Finds the nearest rockspec above `dir` that lists `file`, a plugin's handler on disk. `lua_path`
/// is where Kong looks for that file, such as `kong/plugins/NAME/handler.lua`.
pub(super) fn find_parent_rockspec(
    dir: &Path,
    file: &Path,
    lua_path: &str,
    lua: &dyn Evaluator,
) -> Option<ParentRockspec> {
    for folder in dir.ancestors().skip(1).take(MAX_ANCESTORS) {
        let mut paths = newest_rockspecs_in(folder);
        paths.extend(newest_rockspecs_in(&folder.join("rockspecs")));

        let readable_specs = paths
            .iter()
            .filter_map(|path| read(path, lua).ok()?.parsed.ok());
        let newest_match = readable_specs
            .filter_map(|spec| Some((find_plugin_of_file(&spec, folder, file, lua_path)?, spec)))
            .max_by_key(|(_, spec)| version_key(&spec.version));
        if let Some((plugin, spec)) = newest_match {
            return Some(ParentRockspec {
                plugin,
                version: spec.release_version(),
            });
        }
    }
    None
}

/// The plugin that `file` belongs to according to a rockspec whose sources are in `folder`.
fn find_plugin_of_file(
    spec: &Rockspec,
    folder: &Path,
    file: &Path,
    lua_path: &str,
) -> Option<String> {
    let is_same_file =
        |source: &str| fs::canonicalize(folder.join(source)).is_ok_and(|path| path == file);

    for (module, source) in &spec.modules {
        if module.starts_with("kong.plugins.") && is_same_file(source) {
            // The NAME in `kong.plugins.NAME.handler`.
            return module.split('.').nth(2).map(str::to_owned);
        }
    }

    // Without a list of modules, LuaRocks names them after their paths below these directories.
    if spec.autodetects_modules
        && ["src/", "lua/", ""]
            .iter()
            .any(|root| is_same_file(&format!("{root}{lua_path}")))
    {
        // The NAME in `kong/plugins/NAME/handler.lua`.
        return lua_path.split('/').nth(2).map(str::to_owned);
    }
    None
}

/// The newest rockspecs of a directory.
fn newest_rockspecs_in(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let paths = entries.flatten().map(|entry| entry.path());
    let mut oldest_first: Vec<PathBuf> = paths.filter(|path| is_rockspec(path)).collect();
    oldest_first.sort_by_cached_key(|path| version_key(&path.to_string_lossy()));
    let excess = oldest_first.len().saturating_sub(MAX_ROCKSPECS);
    oldest_first.split_off(excess)
}
