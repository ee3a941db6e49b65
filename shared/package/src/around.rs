//! Finds rockspecs and sources on disk around the given path: the directory with the sources of a rockspec, and the
//! rockspec above a directory that lists the plugin in it.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use kctl_shared::fault::Fault;

use super::archive;
use super::layout::{MARKS, MAX_ROCKSPECS};
use super::limits::MAX_FILE_BYTES;
use super::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};

/// How many directories are looked at, from the nearest up: `src/kong/plugins/NAME` is the deepest that is common.
const MAX_ABOVE: usize = 5;

/// The directory in which `luarocks make` finds what a rockspec lists.
///
/// # Errors
/// `SOURCE_UNREADABLE`.
pub fn sources_of(rockspec: &Path, lua: &dyn Evaluator) -> Result<PathBuf, Fault> {
    named(rockspec, lua).map(|(sources, _)| sources)
}

/// Like [`sources_of`], with the contents of the rockspec.
pub(super) fn named(
    rockspec: &Path,
    lua: &dyn Evaluator,
) -> Result<(PathBuf, RockspecFile), Fault> {
    let failed = |e| archive::unreadable(&e, &rockspec.to_string_lossy());
    let real = fs::canonicalize(rockspec).map_err(failed)?;
    let found = read(&real, lua).map_err(failed)?;
    let own = real.parent().unwrap_or(Path::new("/")).to_path_buf();
    let home = found.read.as_ref().ok().and_then(|spec| home(&own, spec));
    Ok((home.unwrap_or(own), found))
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

/// The directory that a rockspec's paths are relative to. `luarocks make` uses the one it runs in: the repository's
/// root, even if rockspecs have a folder.
fn home(own: &Path, rockspec: &Rockspec) -> Option<PathBuf> {
    let marks: Vec<&str> = marks(rockspec).map(|(_, file)| file).collect();
    if marks.is_empty() {
        let mut entries = fs::read_dir(own).ok()?.flatten();
        let only_rockspecs = entries.all(|e| e.path().extension().is_some_and(|e| e == "rockspec"));
        let is_theirs = only_rockspecs && own.file_name()?.to_string_lossy().contains("rock");
        return own.parent().filter(|_| is_theirs).map(Path::to_path_buf);
    }
    let here = fs::canonicalize(".").ok();
    let mut folders = own
        .ancestors()
        .take(MAX_ABOVE)
        .map(Path::to_path_buf)
        .chain(here);
    folders.find(|folder| marks.iter().any(|file| folder.join(file).is_file()))
}

/// (path below `kong/plugins/NAME`, file) of the handlers and schemas that a rockspec lists.
fn marks(rockspec: &Rockspec) -> impl Iterator<Item = (String, &str)> {
    let files = rockspec
        .plugins()
        .flat_map(|name| rockspec.files(name).collect::<Vec<_>>());
    files.filter(|(rest, _)| MARKS.contains(&rest.as_str()))
}

/// The name and version that a rockspec above a directory gives the plugin in it.
#[derive(Debug)]
pub(super) struct ParentRockspec {
    pub plugin: String,
    pub version: Option<String>,
}

/// Finds the nearest rockspec above `dir` that lists `file`, a plugin's handler. `placed` is the path under which Kong
/// looks for the handler.
pub(super) fn listed_above(
    dir: &Path,
    file: &Path,
    placed: &str,
    lua: &dyn Evaluator,
) -> Option<ParentRockspec> {
    let is_it = |folder: &Path, from: &str| {
        fs::canonicalize(folder.join(from)).is_ok_and(|path| path == file)
    };
    let listed = |folder: &Path, spec: &Rockspec| {
        let module = spec
            .modules
            .iter()
            .find(|(module, from)| module.starts_with("kong.plugins.") && is_it(folder, from));
        let mut starts = ["src/", "lua/", ""].into_iter().filter(|_| spec.detects);
        let name = match module {
            Some((module, _)) => module.split('.').nth(2),
            None => starts
                .find(|s| is_it(folder, &format!("{s}{placed}")))
                .and_then(|_| placed.split('/').nth(2)),
        };
        name.map(str::to_owned)
    };
    dir.ancestors().skip(1).take(MAX_ABOVE).find_map(|folder| {
        let files = [in_folder(folder), in_folder(&folder.join("rockspecs"))]
            .into_iter()
            .flatten();
        let specs = files.filter_map(|f| read(&f, lua).ok()?.read.ok());
        let listing = specs.filter_map(|spec| Some((listed(folder, &spec)?, spec)));
        let (plugin, spec) = listing.max_by_key(|(_, spec)| version_key(&spec.version))?;
        Some(ParentRockspec {
            plugin,
            version: spec.release(),
        })
    })
}

/// The newest rockspecs of a directory.
fn in_folder(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.path());
    let mut specs: Vec<PathBuf> = entries
        .filter(|p| p.extension().is_some_and(|e| e == "rockspec"))
        .collect();
    specs.sort_by_cached_key(|path| version_key(&path.to_string_lossy()));
    specs.split_off(specs.len().saturating_sub(MAX_ROCKSPECS))
}
