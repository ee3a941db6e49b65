//! Finds the files of plugins on this node, and what is wrong with them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kctl_node_agent::durable::sorted_entries;
use kctl_node_agent::gateway::conf::kong_env::KongEnv;
use kctl_node_agent::gateway::identity::Identity;
use kctl_node_agent::gateway::installation::resolve::{self, WorkerUser};
use kctl_node_agent::gateway::process::ProcessTree;
use kctl_node_agent::guarded::{self, Place};
use kctl_node_agent::rights::Rights;
use kctl_package::hash_tree;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;

use super::misplaced;
use crate::facts::{Facts, Files};
use crate::origin::lua_path;
use crate::spelling::alike;

/// How many files of one plugin are checked.
const MOST_FILES: usize = 2000;
const MOST_DEPTH: usize = 16;
/// The largest Lua file that is searched for signs of an old Kong version.
const MOST_BYTES: usize = 1 << 20;

/// Permission bits.
pub const READ: u32 = 0o4;
pub const WRITE: u32 = 0o2;
const ENTER: u32 = 0o1;

/// The user and groups that workers read files with.
pub fn reader(
    tree: Option<&ProcessTree>,
    identity: &Identity,
    facts: &Facts,
    env: Option<&KongEnv>,
) -> WorkerUser {
    let key = ["nginx_main_user", "nginx_user"];
    let set = key.iter().find_map(|k| {
        facts
            .conf()?
            .values
            .get(*k)
            .cloned()
            .or_else(|| env?.get(k).map(str::to_owned))
    });
    with_groups(
        tree.and_then(ProcessTree::workers_rights)
            .unwrap_or_else(|| identity.workers(set.as_deref())),
    )
}

fn with_groups(rights: Rights) -> WorkerUser {
    (
        rights.user,
        rights.groups.into_iter().chain([rights.group]).collect(),
    )
}

/// Whether the user has the `needed` permission.
pub fn may(user: u32, needed: u32, path: &Path) -> bool {
    let identity = Rights::of_account(&user.to_string()).map_or((user, Vec::new()), with_groups);
    fs::metadata(path).is_ok_and(|m| resolve::permits(&m, needed, &identity))
}

/// Fills in the facts about files.
pub fn look(facts: &mut Facts, bin: &Path, reader: &WorkerUser) {
    let listed = facts.conf().map(|c| c.names.clone()).unwrap_or_default();
    let prepared = facts
        .prepared()
        .map(|a| a.names.clone())
        .unwrap_or_default();
    let is_custom =
        |name: &&String| *name != "bundled" && !facts.dialect.has(name) && !name.contains("://");
    let names = listed
        .iter()
        .chain(&prepared)
        .chain(facts.in_use().into_iter().flatten());
    let names: BTreeSet<&String> = names.filter(is_custom).collect();

    let own = lua_path(facts).to_owned();
    let leaked = facts
        .prepared()
        .map(|a| a.leaked.join(";"))
        .unwrap_or_default();
    let path = format!("{own};{leaked};{}", usual(bin));
    let directory = facts.directory.clone();
    let place = LuaSearch {
        path: &path,
        directory: &directory,
        reader,
        modern: facts.dialect.is_modern(),
    };
    let mut found: BTreeMap<String, Files> = names
        .into_iter()
        .map(|name| (name.clone(), place.files(name)))
        .collect();

    let missing = |files: &Files| files.folders.is_empty() && files.handlers.is_empty();
    if facts.servers.are_used {
        let is_refused = |name: &String| {
            facts
                .refused
                .iter()
                .flatten()
                .any(|r| r.plugin.as_ref() == Some(name))
        };
        let loads = |name: &String| {
            facts.is_loaded(name) || (listed.contains(name) && facts.refused.is_some())
        };
        let external = found
            .iter()
            .filter(|(name, files)| missing(files) && loads(name) && !is_refused(name));
        facts.servers.plugins = external.map(|(name, _)| name.clone()).collect();
        found.retain(|name, _| !facts.servers.plugins.contains(name));
    }
    if found.values().any(missing) {
        let conf = facts.conf_path.parent().unwrap_or(Path::new("/"));
        let begin = misplaced::around(&own, &directory, conf);
        let mut installed = misplaced::installed(&path, &directory);
        installed.extend(facts.dialect.bundled.iter().cloned());
        for (name, files) in found.iter_mut().filter(|(_, files)| missing(files)) {
            files.incomplete = misplaced::without_handler(name, &path, &directory);
            files.alike = alike(name, &installed);
            if files.alike.as_ref().is_none_or(|alike| !alike.same) {
                files.elsewhere = misplaced::find(name, &begin);
            }
        }
    }
    facts.plugins = found;

    let shadows = |name: String| {
        let module = format!("kong.plugins.{name}.handler");
        let own: String = own
            .split(';')
            .filter(|e| e.starts_with('/'))
            .collect::<Vec<_>>()
            .join(";");
        let found = resolve::resolve(&own, &directory, &module)?;
        // The path may contain Kong's own tree on purpose.
        let core = found
            .ancestors()
            .nth(3)
            .is_some_and(|kong| kong.join("init.lua").is_file() && kong.join("cmd").is_dir());
        (!core).then_some((name, found))
    };
    facts.shadowed = facts
        .dialect
        .bundled
        .iter()
        .cloned()
        .filter_map(shadows)
        .collect();
}

/// The default places of Kong's packages and LuaRocks for Lua files, which `;;` appends to the path.
fn usual(bin: &Path) -> String {
    let root = fs::canonicalize(bin)
        .ok()
        .and_then(|bin| Some(bin.parent()?.parent()?.to_path_buf()));
    let near = root.into_iter().flat_map(|root| {
        [
            root.join("share/lua/5.1"),
            root.join("openresty/luajit/share/lua/5.1"),
        ]
    });
    let fixed = [
        "/usr/local/openresty/luajit/share/lua/5.1",
        "/usr/local/share/lua/5.1",
        "/usr/share/lua/5.1",
    ];
    let mut places: Vec<PathBuf> = Vec::new();
    for place in near.chain(fixed.map(PathBuf::from)) {
        if !places.contains(&place) {
            places.push(place);
        }
    }
    places
        .iter()
        .map(|p| format!("{0}/?.lua;{0}/?/init.lua", p.display()))
        .collect::<Vec<_>>()
        .join(";")
}

/// Where Lua searches, and the user that must be able to read the files.
struct LuaSearch<'a> {
    path: &'a str,
    directory: &'a Path,
    reader: &'a WorkerUser,
    modern: bool,
}

impl LuaSearch<'_> {
    /// Each entry of the path with the file that it yields for a module of the plugin.
    fn candidates(
        &self,
        name: &str,
        part: &str,
    ) -> impl Iterator<Item = (&str, PathBuf)> + use<'_> {
        let module = format!("kong/plugins/{name}/{part}");
        let entries = self.path.split(';').filter(|entry| !entry.is_empty());
        entries.map(move |entry| (entry, self.directory.join(entry.replace('?', &module))))
    }

    fn files(&self, name: &str) -> Files {
        let hits = |part: &str| -> Vec<PathBuf> {
            let mut seen = BTreeSet::new();
            let all = self
                .candidates(name, part)
                .map(|(_, path)| path)
                .filter(|path| path.is_file());
            all.filter(|path| seen.insert(real(path))).collect()
        };

        let reader = self.reader;
        let mut files = Files {
            handlers: hits("handler"),
            schemas: hits("schema"),
            reader: reader.0,
            ..Files::default()
        };
        let first = self
            .candidates(name, "handler")
            .find(|(_, path)| path.is_file());
        files.relative = first
            .filter(|(entry, _)| !entry.starts_with('/'))
            .map(|(entry, _)| entry.to_owned());

        for part in ["handler", "schema"] {
            let links = self
                .candidates(name, part)
                .filter_map(|(_, path)| dangling(&path));
            files.dangling.extend(links);
            // Lua takes a folder for the file and stops searching.
            let before = self
                .candidates(name, part)
                .take_while(|(_, path)| !path.is_file());
            files
                .folders
                .extend(before.map(|(_, path)| path).filter(|path| is_folder(path)));
        }
        files.dangling.sort();
        files.dangling.dedup();

        let directory = files
            .handlers
            .first()
            .or(files.schemas.first())
            .and_then(|file| file.parent());
        let Some(directory) = directory.map(Path::to_path_buf) else {
            return files;
        };
        let mut tree = Vec::new();
        walk(&directory, MOST_DEPTH, &mut tree);
        files
            .folders
            .extend(tree.iter().filter(|path| is_folder(path)).cloned());
        files.folders.sort();
        files.folders.dedup();

        let closed: BTreeSet<PathBuf> = tree
            .iter()
            .flat_map(|file| closed_steps(file, reader))
            .collect();
        files.closed = closed.into_iter().collect();
        files.changed = changed(&directory, name);
        if self.modern {
            files.old_style = tree.iter().find_map(|file| old_style(file, &directory));
        }
        files
    }
}

/// Whether the path is a folder with the name of a Lua file.
fn is_folder(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "lua") && path.is_dir()
}

/// The dangling link on the way to `path`.
fn dangling(path: &Path) -> Option<PathBuf> {
    let broken = |step: &&Path| {
        fs::symlink_metadata(step).is_ok_and(|m| m.is_symlink()) && fs::metadata(step).is_err()
    };
    path.ancestors().find(broken).map(Path::to_path_buf)
}

/// Files and directories below `directory`, links followed.
fn walk(directory: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    for path in sorted_entries(directory) {
        if found.len() >= MOST_FILES {
            return;
        }
        if path.is_dir() && depth > 0 {
            walk(&path, depth - 1, found);
        }
        found.push(path);
    }
}

/// Files and folders on the way to `path` that the reader may not read or enter.
fn closed_steps(path: &Path, reader: &WorkerUser) -> Vec<PathBuf> {
    let is_closed = |step: &&Path| {
        fs::metadata(step)
            .is_ok_and(|m| !resolve::permits(&m, if m.is_dir() { ENTER } else { READ }, reader))
    };
    // A repair opens these to all users, so another user's link must not choose them.
    let resolve = |step: &Path| match Place::of(step) {
        Ok(place) => place.check_writable().is_ok().then(|| place.real_path()),
        Err(_) => Some(step.to_owned()),
    };
    let Some(real) = resolve(path) else {
        return Vec::new();
    };
    path.ancestors()
        .chain(real.ancestors())
        .filter(is_closed)
        .filter_map(resolve)
        .collect()
}

/// The path without links, if it exists.
pub fn real(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Whether files of a release that kctl manages changed; their digest is part of their path.
fn changed(directory: &Path, name: &str) -> Option<String> {
    let real = fs::canonicalize(directory).ok()?;
    let release = real.ancestors().nth(3)?;
    let hex = release.file_name()?.to_str()?;
    let stored = release.parent()?.file_name()? == name
        && release.parent()?.parent()?.file_name()? == "store";
    let digest: Digest = format!("sha256:{hex}").parse().ok().filter(|_| stored)?;
    let plugin = PluginName::parse(name).ok()?;
    match hash_tree(&real, &plugin) {
        Ok((found, _)) if found == digest => None,
        Ok((found, _)) => Some(format!("{} holds {found}", real.display())),
        Err(error) => Some(format!("{}: {error}", real.display())),
    }
}

/// A sign that a Lua file was written for Kong before 3.0.
fn old_style(file: &Path, directory: &Path) -> Option<String> {
    if file.extension().is_none_or(|e| e != "lua")
        || fs::metadata(file).is_ok_and(|m| m.len() > MOST_BYTES as u64)
    {
        return None;
    }
    let text = guarded::read_to_string(file).ok()?;
    let shown = file.strip_prefix(directory).unwrap_or(file).display();
    let code = text
        .lines()
        .map(|line| line.split("--").next().unwrap_or_default());
    for line in code.clone() {
        let line = line.replace([' ', '\t', '(', ')', '"', '\''], "");
        if line.contains("requirekong.plugins.base_plugin") {
            return Some(format!(
                "{shown} requires kong.plugins.base_plugin, which Kong 3 no longer has"
            ));
        }
    }
    let schema =
        file.file_name().is_some_and(|n| n == "schema.lua") && file.parent() == Some(directory);
    let flat: String = code
        .flat_map(|line| line.chars().filter(|c| !c.is_whitespace()))
        .collect();
    let old = flat.contains("no_consumer=") || flat.contains("self_check=");
    // `fields = { key = {` where the new form has `fields = { { key = {`.
    let map = flat.split_once("fields={").is_some_and(|(before, rest)| {
        !before.contains("fields") && !rest.starts_with('{') && rest.contains("={type=")
    });
    (schema && (old || map) && !flat.contains("typedefs"))
        .then(|| format!("{shown} defines its fields as a map instead of a list of records"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_for_kong_before_3_0_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let sign = |file: &str, text: &str| {
            let path = dir.path().join(file);
            fs::write(&path, text).unwrap();
            old_style(&path, dir.path()).is_some()
        };
        assert!(sign(
            "handler.lua",
            "local Base = require(\"kong.plugins.base_plugin\")\n"
        ));
        assert!(sign(
            "handler.lua",
            "local Base = require 'kong.plugins.base_plugin'\n"
        ));
        assert!(!sign(
            "handler.lua",
            "-- require 'kong.plugins.base_plugin'\nreturn {}\n"
        ));
        assert!(sign(
            "schema.lua",
            "return {\n  no_consumer = true,\n  fields = { key = { type = \"string\" } } }\n"
        ));
        assert!(sign(
            "schema.lua",
            "return { fields = { key = { type = \"string\" } } }\n"
        ));
        assert!(!sign(
            "schema.lua",
            "return { name = \"x\", fields = { { config = { type = \"record\", fields = {} } } } }\n"
        ));
    }
}
