//! Link directories: immutable directories with links to the files that one configuration loads.
//!
//! Each change creates a new link directory: changing a link under a running Kong would mix releases inside its workers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kctl_package::hash_tree;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Placement};

use super::Packages;
use super::disk::{failed, make_dirs, sync_dirs, write_new};
use crate::durable;
use crate::gateway::{WantedPlugins, extras_list};
use crate::guarded;
use crate::reconcile::Conflicts;

/// The relative path from the directory of `path` in a link directory to the Lua directory. Relative links still work if
/// that is mounted elsewhere.
fn up(path: &str) -> PathBuf {
    let depth = path.matches('/').count() + 2;
    std::iter::repeat_n("..", depth).collect()
}

/// Checks that `path` stays in a link directory with these links. The note of a copied release was another user's.
fn check_inside(path: &str, links: &BTreeMap<String, PathBuf>) -> io::Result<()> {
    let is_plain = path.split('/').all(|name| !matches!(name, "" | "." | ".."));
    let passes_link = path
        .match_indices('/')
        .any(|(end, _)| links.contains_key(&path[..end]));
    if is_plain && !passes_link {
        Ok(())
    } else {
        Err(io::Error::other(format!("{path} leads out of it")))
    }
}

/// The number of links below a directory.
fn links(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_symlink() => 1,
            Ok(kind) if kind.is_dir() => links(&entry.path()),
            _ => 0,
        })
        .sum()
}

/// The target of links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// The placed files, which Kong should run.
    Placed,
    /// The agent's own copies, if there are some. They stay unchanged while a shared tree changes.
    Kept,
    /// Like [`Self::Kept`], but not synced, for a list that is only tried.
    Tried,
}

impl Packages {
    /// Makes the directory of links for one configuration; `None` if it lists no plugin that needs a link.
    ///
    /// # Errors
    /// `DISK_FULL`, `PLACING_FAILED`, `FILES_MISSING`.
    pub fn link(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        links: Links,
    ) -> Result<Option<PathBuf>, Failure> {
        if wanted
            .listed
            .values()
            .all(|release| release.method.is_in_place())
        {
            return Ok(None);
        }
        self.link_dir(number, wanted, links, &BTreeMap::new())
            .map(Some)
    }

    /// Makes a link directory in which Lua cannot load the modules of `hidden`, even if other copies are on the path.
    ///
    /// # Errors
    /// As [`Self::link`].
    pub fn link_without(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        hidden: &PluginName,
        placement: &Placement,
    ) -> Result<PathBuf, Failure> {
        let dir = self.kept_dir(hidden, placement);
        let (_, files) = hash_tree(&dir, hidden).map_err(|e| failed("cannot read", &dir, &e))?;
        let own = files
            .into_iter()
            .map(|f| format!("kong/plugins/{hidden}/{}", f.path));
        let stubs = own
            .chain(self.extras(hidden, placement))
            .filter(|path| path.ends_with(".lua"))
            .map(|path| {
                let module = path.trim_end_matches(".lua").replace('/', ".");
                let module = module.strip_suffix(".init").unwrap_or(&module);
                // Lua's own message for a missing module, without a position before it.
                let stub = format!(
                    "error(\"module '{module}' not found:\\n\\tit is about to be removed\", 0)\n"
                );
                (path, stub)
            });
        self.link_dir(number, wanted, Links::Placed, &stubs.collect())
    }

    /// The conflicts between releases of which at least one is not `proven`. So a node at rest reads no module.
    pub fn conflicts(
        &self,
        stored: &BTreeMap<PluginName, BTreeSet<Placement>>,
        proven: &WantedPlugins,
    ) -> Conflicts {
        let all = || {
            stored
                .iter()
                .flat_map(|(plugin, all)| all.iter().map(|p| (plugin.clone(), p.clone())))
        };
        let is_proven = |(plugin, placement): &(PluginName, Placement)| {
            proven
                .listed
                .get(plugin)
                .is_some_and(|release| release.placement() == *placement)
        };

        let mut conflicts = Conflicts::new();
        for one in all().filter(|one| !is_proven(one)) {
            let own = self.extras(&one.0, &one.1);
            for other in all().filter(|other| !own.is_empty() && other.0 != one.0) {
                let differs = |path: &String| {
                    own.contains(path)
                        && self.content(&one.0, &one.1, path)
                            != self.content(&other.0, &other.1, path)
                };
                if self.extras(&other.0, &other.1).iter().any(differs) {
                    conflicts.extend([[one.clone(), other.clone()], [other, one.clone()]]);
                }
            }
        }
        conflicts
    }

    fn content(&self, plugin: &PluginName, placement: &Placement, extra: &str) -> Option<Digest> {
        guarded::read(self.kept_root(plugin, placement).join(extra))
            .ok()
            .map(|bytes| Digest::of(&bytes))
    }

    /// The links of a link directory for `wanted`: relative paths with their targets.
    ///
    /// # Errors
    /// `FILES_MISSING`, `MODULE_CONFLICT`.
    fn plan(
        &self,
        wanted: &WantedPlugins,
        links: Links,
    ) -> Result<BTreeMap<String, PathBuf>, Failure> {
        let mut planned = BTreeMap::new();
        for (plugin, release) in wanted
            .listed
            .iter()
            .filter(|(_, r)| !r.method.is_in_place())
        {
            let placement = release.placement();
            let dir = match links {
                Links::Placed => self.placed_dir(plugin, &placement),
                Links::Kept | Links::Tried => Some(self.kept_dir(plugin, &placement)),
            };
            let missing = || {
                let message = format!(
                    "cannot find the files of {plugin} {} on this node",
                    release.version
                );
                Failure::new(Code::FILES_MISSING, message)
            };
            planned.insert(format!("kong/plugins/{plugin}"), dir.ok_or_else(missing)?);
        }

        // Two plugins may contain the same module if its content is equal.
        let mut brought: BTreeMap<String, (&PluginName, Option<Digest>)> = BTreeMap::new();
        for (plugin, release) in &wanted.listed {
            let placement = release.placement();
            let kept = self.kept_root(plugin, &placement);
            let placed = self.placed_root(plugin, &placement);
            for extra in self.extras(plugin, &placement) {
                let content = self.content(plugin, &placement, &extra);
                let below = wanted
                    .listed
                    .keys()
                    .find(|p| extra.starts_with(&format!("kong/plugins/{p}/")));
                let other = brought
                    .get(&extra)
                    .filter(|(_, c)| *c != content)
                    .map(|(p, _)| *p)
                    .or(below);
                if let Some(other) = other {
                    let message = format!(
                        "{plugin} and {other} both contain {extra}, but with different content"
                    );
                    return Err(Failure::new(Code::MODULE_CONFLICT, message));
                }
                brought.entry(extra.clone()).or_insert((plugin, content));
                let root = if links == Links::Placed {
                    &placed
                } else {
                    &kept
                };
                planned
                    .entry(extra.clone())
                    .or_insert_with(|| root.join(&extra));
            }
        }

        Ok(planned)
    }

    fn link_dir(
        &self,
        number: u64,
        wanted: &WantedPlugins,
        links: Links,
        files: &BTreeMap<String, String>,
    ) -> Result<PathBuf, Failure> {
        let target = self.root.join("gen").join(number.to_string());
        let planned = self.plan(wanted, links)?;
        let mut lists = BTreeMap::new();
        for (plugin, release) in &wanted.listed {
            let extras = self.extras(plugin, &release.placement());
            if !extras.is_empty() {
                lists.insert(
                    extras_list(plugin),
                    serde_json::to_string(&extras).unwrap_or_default(),
                );
            }
        }

        let work = || -> io::Result<()> {
            planned
                .keys()
                .chain(files.keys())
                .chain(lists.keys())
                .try_for_each(|path| check_inside(path, &planned))?;
            let staging = tempfile::tempdir_in(self.root.join("staging"))?;
            let tree = staging.path().join("gen");
            make_dirs(&tree.join("kong/plugins"))?;
            for (path, to) in &planned {
                let link = match to.strip_prefix(&self.root) {
                    Ok(inside) => up(path).join(inside),
                    Err(_) => to.clone(),
                };
                let place = tree.join(path);
                make_dirs(place.parent().unwrap_or(&tree))?;
                durable::link("gen.link", &link, &place)?;
            }

            for (path, content) in files
                .iter()
                .filter(|(path, _)| !planned.contains_key(*path))
                .chain(&lists)
            {
                write_new(&tree.join(path), content.as_bytes())?;
            }

            if links == Links::Tried {
                return fs::rename(&tree, &target);
            }
            sync_dirs(&tree, None)?;
            durable::rename("gen.release", &tree, &target)
        };

        work().map_err(|e| failed("cannot link", &target, &e))?;
        Ok(target)
    }

    /// Whether `link_dir` links exactly what `wanted` lists.
    pub fn links_exactly(&self, link_dir: &Path, wanted: &WantedPlugins) -> bool {
        let Ok(planned) = self.plan(wanted, Links::Placed) else {
            return false;
        };
        let real = |path: &Path| fs::canonicalize(path).ok();
        let fits = |(path, to): (&String, &PathBuf)| {
            let found = real(&link_dir.join(path));
            found.is_some() && found == real(to)
        };
        link_dir.starts_with(self.root.join("gen"))
            && links(link_dir) == planned.len()
            && planned.iter().all(fits)
    }

    /// Link directories that are not in `used`.
    pub fn idle_link_dirs(&self, used: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.root.join("gen"))
            .into_iter()
            .flatten()
            .flatten();
        entries
            .map(|entry| entry.path())
            .filter(|g| !used.contains(g))
            .collect()
    }

    /// # Errors
    /// `PLACING_FAILED`.
    pub fn collect(&self, used: &BTreeSet<PathBuf>) -> Result<(), Failure> {
        for link_dir in self.idle_link_dirs(used) {
            let work = || -> io::Result<()> {
                let trash = tempfile::tempdir_in(self.root.join("trash"))?;
                durable::rename("gen.delete", &link_dir, &trash.path().join("gen"))?;
                trash.close()
            };
            work().map_err(|e| failed("cannot delete", &link_dir, &e))?;
        }
        Ok(())
    }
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
