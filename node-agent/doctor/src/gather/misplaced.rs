//! Searches for a plugin near the places where Lua looks for it: a folder too high or too low,
//! beside kong.conf, or in the tree of another Lua or of a single user.
//!
//! The doctor does this for a plugin that Kong cannot find. Relative entries of the Lua path begin
//! in Kong's `working_dir`.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kctl_host::durable::sorted_entries;
use kctl_host::guarded;

use super::plugins::real_path;
use crate::spelling::is_folder_of;

/// The most folders to visit below each starting folder.
const MAX_FOLDERS: usize = 2000;
/// Time limit for the search below all starting folders.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How deep to search below each starting folder.
const MAX_DEPTH: usize = 7;
/// A search starts at a likely folder, and then at each of its three nearest ancestors.
const START_LEVELS: usize = 4;
/// Top-level folders that are small enough to search.
const SEARCHABLE_TOP_DIRS: [&str; 2] = ["/opt", "/srv"];
/// The largest schema that is read to find the plugin's name.
const MAX_SCHEMA_BYTES: u64 = 1 << 16;
/// Where LuaRocks puts modules for a Lua that is not Kong's.
const OTHER_LUAS: [&str; 2] = ["/usr/local/share/lua", "/usr/share/lua"];

/// The `kong/plugins` of each entry of the Lua path.
fn plugins_dirs(lua_path: &str, working_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let roots = lua_path
        .split(';')
        .filter_map(|entry| entry.strip_suffix("?.lua"));
    roots.map(|root| working_dir.join(root).join("kong/plugins"))
}

/// Names of all plugins on the Lua path.
pub fn list_installed(lua_path: &str, working_dir: &Path) -> BTreeSet<String> {
    let folders =
        plugins_dirs(lua_path, working_dir).flat_map(|plugins_dir| list_subfolders(&plugins_dir));
    let with_handler = folders.filter(|folder| folder.join("handler.lua").is_file());
    with_handler
        .filter_map(|folder| Some(folder.file_name()?.to_str()?.to_owned()))
        .collect()
}

/// The folder in which Lua looks for the handler of plugin `name`, and the names of the files in
/// it.
pub fn find_folder_without_handler(
    name: &str,
    lua_path: &str,
    working_dir: &Path,
) -> Option<(PathBuf, Vec<String>)> {
    let mut folders = plugins_dirs(lua_path, working_dir).map(|plugins_dir| plugins_dir.join(name));
    let folder = folders.find(|folder| folder.is_dir())?;
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .map(|e| e.file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    Some((folder, names))
}

/// Where to start a search, nearest first: the folder of each entry of the Lua path, the folder of
/// kong.conf, and their parents.
pub fn choose_start_dirs(lua_path: &str, working_dir: &Path, conf_dir: &Path) -> Vec<PathBuf> {
    let mut starts: Vec<(PathBuf, usize)> = Vec::new();
    for (root, root_rank) in rank_likely_dirs(lua_path, working_dir, conf_dir) {
        for (level, folder) in root.ancestors().take(START_LEVELS).enumerate() {
            // Each step up to a parent makes the folder less likely.
            let rank = root_rank + level;
            let is_new = starts.iter().all(|(start, _)| start != folder);
            if is_searchable(folder) && is_new {
                let normalized_folder: PathBuf = folder.components().collect();
                starts.push((normalized_folder, rank));
            }
        }
    }
    starts.sort_by_key(|(_, rank)| *rank);

    // `/opt` and `/srv` come last, whatever their rank.
    let (top_dirs, deeper_dirs): (Vec<PathBuf>, Vec<PathBuf>) = starts
        .into_iter()
        .map(|(folder, _)| folder)
        .partition(|folder| is_searchable_top_dir(folder));
    [deeper_dirs, top_dirs].concat()
}

/// Whether the folder exists and is small enough. `/` and most folders right below it are too
/// large.
fn is_searchable(folder: &Path) -> bool {
    // `/usr` has two components: the root and the name.
    let is_below_top_level = folder.components().count() > 2;
    (is_below_top_level || is_searchable_top_dir(folder)) && folder.is_dir()
}

/// The folders that probably have plugins, each with a rank. A lower rank is searched earlier.
fn rank_likely_dirs(lua_path: &str, working_dir: &Path, conf_dir: &Path) -> Vec<(PathBuf, usize)> {
    const CUSTOM_PATH_RANK: usize = 0;
    const FALLBACK_RANK: usize = 1;

    let entries = lua_path.split(';').filter(|entry| !entry.is_empty());
    // The root of an entry is its part before the pattern: `/opt/lua/` for `/opt/lua/?.lua`.
    let roots = entries.map(|entry| entry.split(['?', '*']).next().unwrap_or(entry).trim());
    // `./?.lua` is Kong's default. Like the folder of kong.conf, it says less about where the user
    // keeps plugins.
    let (default_roots, custom_roots): (Vec<_>, Vec<_>) =
        roots.partition(|root| matches!(*root, "" | "./"));
    let mut ranked_roots: Vec<(PathBuf, usize)> = custom_roots
        .iter()
        .map(|root| (working_dir.join(root), CUSTOM_PATH_RANK))
        .collect();
    ranked_roots.push((conf_dir.to_owned(), FALLBACK_RANK));
    if !default_roots.is_empty() {
        ranked_roots.push((working_dir.to_owned(), FALLBACK_RANK));
    }

    ranked_roots
}

fn is_searchable_top_dir(folder: &Path) -> bool {
    SEARCHABLE_TOP_DIRS
        .iter()
        .any(|top_dir| folder == Path::new(top_dir))
}

/// Searches breadth-first for the folder with the files of plugin `name`. It finishes each of the
/// `start_dirs` before the next, which may contain other installations. Finally it looks in
/// [`other_trees`].
#[expect(clippy::disallowed_methods, reason = "it reads the clock")]
pub fn find(name: &str, start_dirs: &[PathBuf]) -> Option<PathBuf> {
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let mut visited = BTreeSet::new();
    for start in start_dirs {
        let visit_limit = visited.len() + MAX_FOLDERS;
        let mut queue = VecDeque::from([(start.clone(), MAX_DEPTH)]);
        while let Some((folder, levels_left)) = queue.pop_front() {
            if visited.len() >= visit_limit || Instant::now() > deadline {
                break;
            }
            if !visited.insert(real_path(&folder)) {
                continue;
            }
            if is_plugin(&folder, name) {
                return Some(folder);
            }
            if levels_left > 0 {
                queue.extend(
                    list_subfolders(&folder)
                        .into_iter()
                        .map(|folder| (folder, levels_left - 1)),
                );
            }
        }
    }

    other_trees()
        .into_iter()
        .map(|tree| tree.join("kong/plugins").join(name))
        .find(|folder| is_plugin(folder, name))
}

/// Whether `folder` has a handler, and its own name or its schema says that it is the plugin.
fn is_plugin(folder: &Path, name: &str) -> bool {
    let has = |file: &str| folder.join(file).is_file();
    if !has("handler.lua") && !has("handler/init.lua") {
        return false;
    }
    let folder_name = folder.file_name().and_then(|name| name.to_str());
    is_folder_of(folder_name.unwrap_or_default(), name)
        || schema_has_name(&folder.join("schema.lua"), name)
}

/// Whether a schema names the plugin, whose folder may have any name.
fn schema_has_name(schema: &Path, name: &str) -> bool {
    if !fs::metadata(schema).is_ok_and(|metadata| metadata.len() <= MAX_SCHEMA_BYTES) {
        return false;
    }
    let text = guarded::read_to_string(schema).unwrap_or_default();
    let compact_text: String = text.chars().filter(|c| !c.is_whitespace()).collect();
    // The plugin's own name comes first in its schema: `return{name="stamp",fields=…`.
    let Some((_, value)) = compact_text.split_once("name=") else {
        return false;
    };
    let quotes = ['"', '\''];
    let after_name = value.trim_start_matches(quotes).strip_prefix(name);
    after_name.is_some_and(|rest| rest.starts_with(quotes))
}

/// Subfolders that may contain plugins, without the releases that kctl manages.
fn list_subfolders(folder: &Path) -> Vec<PathBuf> {
    // kctl's own Lua directory, such as `/opt/kctl`, has these three subfolders.
    let is_kctl_lua_dir = ["gen", "store", "staging"]
        .iter()
        .all(|own| folder.join(own).is_dir());
    if is_kctl_lua_dir {
        return Vec::new();
    }
    let is_hidden = |path: &Path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with('.'))
    };
    sorted_entries(folder)
        .into_iter()
        .filter(|path| !is_hidden(path) && path.is_dir())
        .collect()
}

/// Trees that LuaRocks installs into for another Lua, or with `--local`.
fn other_trees() -> Vec<PathBuf> {
    let luas = OTHER_LUAS
        .iter()
        .flat_map(|place| list_subfolders(Path::new(place)));
    let homes = list_subfolders(Path::new("/home"))
        .into_iter()
        .chain(["/root".into()]);
    luas.chain(homes.map(|home: PathBuf| home.join(".luarocks/share/lua/5.1")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_plugin(root: &Path, folder: &str) -> PathBuf {
        let folder = root.join(folder);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("handler.lua"), "return {}").unwrap();
        fs::write(
            folder.join("schema.lua"),
            "return { name = \"stamp\", fields = {} }",
        )
        .unwrap();
        folder
    }

    #[test]
    fn a_plugin_is_found_around_the_lua_path() {
        for (entry, folder) in [
            ("plugins/?.lua", "plugins/stamp"),
            ("plugins/?.lua", "stamp"),
            ("lua/?.lua", "kong/plugins/stamp"),
            ("lua/?.lua", "lua/plugins/stamp"),
            ("lua/?.lua", "lua/kong/plugins/stamp/stamp"),
            ("lua/?.lua", "lua/kong/plugins/kong-plugin-stamp"),
            ("lua/?.lua", "lua/kong/plugins/stamp/kong/plugins/stamp"),
            ("lua/kong/plugins/?.lua", "lua/kong/plugins/stamp"),
            ("lua/kong/plugins/stamp/?.lua", "lua/kong/plugins/stamp"),
            ("nowhere/at/all/?.lua", "checkout"),
            ("lua", "lua/stamp"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let plugin_dir = write_plugin(dir.path(), folder);
            write_plugin(dir.path(), "kong-plugin-other");
            fs::write(
                dir.path().join("kong-plugin-other/schema.lua"),
                "return { name = \"other\" }",
            )
            .unwrap();
            let path = format!("{}/{entry};;", dir.path().display());
            assert_eq!(
                find(
                    "stamp",
                    &choose_start_dirs(&path, Path::new("/"), Path::new("/"))
                ),
                Some(plugin_dir),
                "{entry} {folder}"
            );
            assert_eq!(
                find(
                    "ghost",
                    &choose_start_dirs(&path, Path::new("/"), Path::new("/"))
                ),
                None,
                "{entry}"
            );
        }
    }

    #[test]
    fn the_copy_nearest_to_the_lua_path_is_found() {
        for (near, far) in [
            (
                "gateway/lua/kong/plugins/stamp/kong/plugins/stamp",
                "another/stamp",
            ),
            ("gateway/src/kong/plugins/stamp", "another/plugins/stamp"),
            ("gateway/lua/plugins/stamp", "gateway/stamp"),
            ("gateway/plugins/stamp", "etc/of/kong/stamp"),
            ("etc/of/kong/custom/plugins/stamp", "another/stamp"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let plugin_dir = write_plugin(dir.path(), near);
            write_plugin(dir.path(), far);

            let path = format!("./?.lua;{}/gateway/lua/?.lua;;", dir.path().display());
            let start_dirs = choose_start_dirs(&path, dir.path(), &dir.path().join("etc/of/kong"));
            assert_eq!(find("stamp", &start_dirs), Some(plugin_dir), "{far}");
        }
    }

    #[test]
    fn releases_of_kctl_are_not_searched() {
        let dir = tempfile::tempdir().unwrap();
        for own in ["gen/1", "staging", "store/stamp/abc/kong/plugins/stamp"] {
            write_plugin(&dir.path().join("kctl"), own);
        }
        fs::remove_dir_all(dir.path().join("kctl/gen/1")).unwrap();
        assert_eq!(
            find("stamp", &choose_start_dirs("", Path::new("/"), dir.path())),
            None
        );
    }
}
