//! Link directories (`<lua_dir>/gen/N`): immutable directories of symbolic links to the files that
//! one list of plugins loads. One of them is on Kong's Lua path. `lua_dir` is `self.root` here.
//!
//! It has a link for each plugin's directory, and one for each *extra module*: a module that a
//! release brings outside `kong/plugins/<plugin>`.
//!
//! Each change creates a new link directory: changing a link under a running Kong would mix
//! releases inside its workers.
//!
//! The links lead to a release's staged files (the agent's own copy, or with the method `path` the
//! user's files), or to their copies in a shared LuaRocks tree.

mod extras;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use kctl_host::disk::{io_failure, sync_dirs, write_new};
use kctl_host::durable;
use kctl_kong::installation::resolve::extras_list_path;
use kctl_package::hash_tree;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Placement};
use kctl_reconcile::wanted::WantedPlugins;

use super::Packages;

/// Which files the links point to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkTargets {
    /// The files that Kong should run: those in a shared tree, or else the staged ones.
    Placed,
    /// The staged files. They stay unchanged while LuaRocks changes a shared tree.
    Staged,
    /// The staged files, for a test in a temporary Kong. The link directory is not synced.
    Preflight,
}

impl Packages {
    /// Makes the directory of links for one configuration; `None` if it lists no plugin that needs
    /// a link.
    ///
    /// # Errors
    /// `DISK_FULL`, `PLACING_FAILED`, `FILES_MISSING`.
    pub fn create_link_dir(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        target_kind: LinkTargets,
    ) -> Result<Option<PathBuf>, Failure> {
        // A release is in place, and needs no link, if Kong finds it on the user's own Lua path.
        let mut releases = wanted.listed.values();
        if releases.all(|release| release.method.is_in_place()) {
            return Ok(None);
        }
        let no_stubs = BTreeMap::new();
        self.build_link_dir(number, wanted, target_kind, &no_stubs)
            .map(Some)
    }

    /// Makes a link directory in which Lua cannot load the modules of `hidden`, even if other
    /// copies are on the path. Kong then behaves as if that plugin had been removed. `placement` is
    /// its installed release, which tells what modules it has.
    ///
    /// # Errors
    /// As [`Self::create_link_dir`].
    pub fn create_link_dir_hiding(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        hidden: &PluginName,
        placement: &Placement,
    ) -> Result<PathBuf, Failure> {
        let dir = self.staged_dir(hidden, placement);
        let mut files = list_plugin_files(&dir, hidden)?;
        files.extend(self.extras(hidden, placement));
        self.build_link_dir(number, wanted, LinkTargets::Placed, &build_stubs(files))
    }

    /// The links of a link directory for `wanted`: relative paths with their targets.
    ///
    /// # Errors
    /// `FILES_MISSING`, `MODULE_CONFLICT`.
    fn plan_links(
        &self,
        wanted: &WantedPlugins,
        target_kind: LinkTargets,
    ) -> Result<BTreeMap<String, PathBuf>, Failure> {
        let mut targets_by_path = BTreeMap::new();
        for (plugin, release) in &wanted.listed {
            if release.method.is_in_place() {
                continue;
            }
            let placement = release.placement();
            let dir = match target_kind {
                LinkTargets::Placed => self.placed_dir(plugin, &placement),
                LinkTargets::Staged | LinkTargets::Preflight => {
                    Some(self.staged_dir(plugin, &placement))
                }
            };
            let Some(dir) = dir else {
                let message = format!(
                    "cannot find the files of {plugin} {} on this node",
                    release.version
                );
                return Err(Failure::new(Code::FILES_MISSING, message));
            };
            targets_by_path.insert(format!("kong/plugins/{plugin}"), dir);
        }
        self.add_extra_links(&mut targets_by_path, wanted, target_kind)?;
        Ok(targets_by_path)
    }

    /// Creates `gen/<number>`, and returns its path. `stubs` are Lua files, by path, that hide a
    /// module by failing to load.
    pub(super) fn build_link_dir(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        target_kind: LinkTargets,
        stubs: &BTreeMap<String, String>,
    ) -> Result<PathBuf, Failure> {
        let link_dir = self.root.join("gen").join(number.to_string());
        let links = self.plan_links(wanted, target_kind)?;
        // A module that a wanted plugin brings too must stay visible, so its link wins.
        let mut files = Vec::from_iter(stubs.clone());
        files.retain(|(path, _)| !links.contains_key(path));
        // Add a list of each plugin's extra modules, for code that inspects the directory later.
        for (plugin, release) in &wanted.listed {
            let extras = self.extras(plugin, &release.placement());
            if !extras.is_empty() {
                let list = serde_json::to_string(&extras).unwrap_or_default();
                files.push((extras_list_path(plugin), list));
            }
        }
        self.write_link_dir(&links, &files, &link_dir, target_kind)
            .map_err(|e| io_failure("cannot link", &link_dir, &e))?;
        Ok(link_dir)
    }

    /// Writes the links and files, by their relative paths, into a temporary directory, and renames
    /// that to `link_dir` when it is complete. The labels such as `gen.link` name the points at
    /// which tests inject faults.
    fn write_link_dir(
        &self,
        links: &BTreeMap<String, PathBuf>,
        files: &[(String, String)],
        link_dir: &Path,
        target_kind: LinkTargets,
    ) -> io::Result<()> {
        for path in links.keys().chain(files.iter().map(|(path, _)| path)) {
            check_inside(path, links)?;
        }

        let staging = tempfile::tempdir_in(self.root.join("staging"))?;
        let draft = staging.path().join("gen");
        durable::make_directories(&draft.join("kong/plugins"))?;
        for (path, link_target) in links {
            let link_target = make_target_relative(path, link_target, &self.root);
            let link_path = draft.join(path);
            durable::make_directories(link_path.parent().unwrap_or(&draft))?;
            durable::link("gen.link", &link_target, &link_path)?;
        }

        for (path, content) in files {
            write_new(&draft.join(path), content.as_bytes())?;
        }

        if target_kind == LinkTargets::Preflight {
            // Only a temporary test Kong loads it, so it need not survive a power cut.
            return fs::rename(&draft, link_dir);
        }
        let no_further_dir = None;
        sync_dirs(&draft, no_further_dir)?;
        durable::rename("gen.release", &draft, link_dir)
    }

    /// Whether `link_dir` links exactly what `wanted` lists.
    pub fn links_exactly(&self, link_dir: &Path, wanted: &WantedPlugins) -> bool {
        let Ok(targets_by_path) = self.plan_links(wanted, LinkTargets::Placed) else {
            return false;
        };

        link_dir.starts_with(self.root.join("gen"))
            && count_links(link_dir) == targets_by_path.len()
            && targets_by_path
                .iter()
                .all(|(path, target)| resolves_to(&link_dir.join(path), target))
    }

    /// Link directories that are not in `used`.
    pub fn idle_link_dirs(&self, used: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.root.join("gen"))
            .into_iter()
            .flatten()
            .flatten();
        entries
            .map(|entry| entry.path())
            .filter(|link_dir| !used.contains(link_dir))
            .collect()
    }

    /// Deletes the link directories that are not in `used`.
    ///
    /// # Errors
    /// `PLACING_FAILED`.
    pub fn delete_idle_link_dirs(&self, used: &BTreeSet<PathBuf>) -> Result<(), Failure> {
        for link_dir in self.idle_link_dirs(used) {
            let delete = || -> io::Result<()> {
                let trash = tempfile::tempdir_in(self.root.join("trash"))?;
                durable::rename("gen.delete", &link_dir, &trash.path().join("gen"))?;
                trash.close()
            };
            delete().map_err(|e| io_failure("cannot delete", &link_dir, &e))?;
        }
        Ok(())
    }
}

/// Makes the target of the link `gen/N/<path>` relative if it is inside `lua_dir`. The link then
/// still works if `lua_dir` is mounted elsewhere.
fn make_target_relative(path: &str, target: &Path, lua_dir: &Path) -> PathBuf {
    let Ok(below_lua_dir) = target.strip_prefix(lua_dir) else {
        return target.to_owned();
    };
    // One level for each directory in `path`, and two for `gen/N`: `../../..` for `resty/a.lua`.
    let depth = path.matches('/').count() + 2;
    let up_to_lua_dir: PathBuf = std::iter::repeat_n("..", depth).collect();
    up_to_lua_dir.join(below_lua_dir)
}

/// Checks that writing to `path` cannot leave the link directory, through `..` or through one of
/// its `links`. The paths of extras come from a file that another user may have written.
fn check_inside(path: &str, links: &BTreeMap<String, PathBuf>) -> io::Result<()> {
    let is_plain = path.split('/').all(|name| !matches!(name, "" | "." | ".."));
    let mut parent_dirs = path.match_indices('/').map(|(slash, _)| &path[..slash]);
    let passes_link = parent_dirs.any(|parent| links.contains_key(parent));
    if is_plain && !passes_link {
        Ok(())
    } else {
        Err(io::Error::other(format!("{path} leads out of it")))
    }
}

/// Whether `link` leads to `target`, and that exists.
fn resolves_to(link: &Path, target: &Path) -> bool {
    let Ok(actual) = fs::canonicalize(link) else {
        return false;
    };
    fs::canonicalize(target).is_ok_and(|expected| actual == expected)
}

/// The number of links below a directory.
fn count_links(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_symlink() => 1,
            Ok(kind) if kind.is_dir() => count_links(&entry.path()),
            _ => 0,
        })
        .sum()
}

/// The files in the plugin's own directory `dir`, relative to a Lua root.
pub(super) fn list_plugin_files(dir: &Path, plugin: &PluginName) -> Result<Vec<String>, Failure> {
    let (_, files) = hash_tree(dir, plugin).map_err(|e| io_failure("cannot read", dir, &e))?;
    let paths = files
        .into_iter()
        .map(|file| format!("kong/plugins/{plugin}/{}", file.path));
    Ok(paths.collect())
}

/// The Lua code that hides each module among `files`, by its path.
pub(super) fn build_stubs(files: Vec<String>) -> BTreeMap<String, String> {
    files
        .into_iter()
        .filter(|path| path.ends_with(".lua"))
        .map(|path| {
            let stub = missing_module_stub(&path);
            (path, stub)
        })
        .collect()
}

/// Lua code for the file `path` that fails as if its module did not exist.
fn missing_module_stub(path: &str) -> String {
    let module = path.trim_end_matches(".lua").replace('/', ".");
    let module = module.trim_suffix(".init");
    // Lua's own message for a missing module, without a position before it.
    format!("error(\"module '{module}' not found:\\n\\tit is about to be removed\", 0)\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_of_a_link_dir() {
        let links = BTreeMap::from([("resty/a.lua".to_owned(), PathBuf::from("/elsewhere"))]);
        for path in [
            "../a.lua",
            "/a.lua",
            "resty/a.lua/b.lua",
            "resty//a.lua/b.lua",
            "resty/./a.lua/b.lua",
        ] {
            assert!(check_inside(path, &links).is_err(), "{path}");
        }
        check_inside("resty/a.lua", &links).unwrap();
    }
}
