//! Searches the Lua path for the files of each plugin, as Lua would, and notes what is wrong with
//! them: missing or duplicate files, dangling links, permissions, and code for an older Kong.

mod old_style;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kctl_host::durable::sorted_entries;
use kctl_host::guarded::GuardedPath;
use kctl_host::rights::Rights;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::identity::KongIdentity;
use kctl_kong::installation::resolve::{self, WorkerUser};
use kctl_kong::process::ProcessTree;
use kctl_kong::slot::read_extras;
use kctl_package::hash_release;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;

use super::misplaced;
use crate::facts::{DoctorFacts, PluginFiles};
use crate::origin::lua_path;
use crate::spelling::find_similar;

/// Limits for the walk through one plugin's directory, whose links may form a cycle.
const MAX_FILES: usize = 2000;
const MAX_DEPTH: usize = 16;

/// Permission bits.
pub const READ: u32 = 0o4;
pub const WRITE: u32 = 0o2;
const ENTER: u32 = 0o1;

/// The user and groups that workers read files with.
pub fn find_worker_user(
    tree: Option<&ProcessTree>,
    identity: &KongIdentity,
    facts: &DoctorFacts,
    env: Option<&KongEnv>,
) -> WorkerUser {
    if let Some(rights) = tree.and_then(ProcessTree::workers_rights) {
        return to_worker_user(rights);
    }
    // No worker runs, so predict their user from the settings.
    let user_setting = ["nginx_main_user", "nginx_user"]
        .into_iter()
        .find_map(|key| read_setting(facts, env, key));
    to_worker_user(identity.worker_rights(user_setting.as_deref()))
}

/// The value in kong.conf, or else the one from the last `kong prepare`.
fn read_setting(facts: &DoctorFacts, prepared: Option<&KongEnv>, key: &str) -> Option<String> {
    match facts.conf().and_then(|conf| conf.values.get(key)) {
        Some(value) => Some(value.clone()),
        None => prepared?.get(key).map(str::to_owned),
    }
}

/// Returns the user's id, and the ids of all its groups.
fn to_worker_user(rights: Rights) -> WorkerUser {
    let groups = rights.groups.into_iter().chain([rights.group]).collect();
    (rights.user, groups)
}

/// Whether the user has the `needed` permission.
pub fn has_permission(user: u32, needed: u32, path: &Path) -> bool {
    let identity = match Rights::of_account(&user.to_string()) {
        Some(rights) => to_worker_user(rights),
        // A user id without an account has no known groups.
        None => (user, Vec::new()),
    };
    fs::metadata(path).is_ok_and(|metadata| resolve::permits(&metadata, needed, &identity))
}

/// Fills in the facts about the plugins' files. The caller must have set `facts.startup_test` and
/// `facts.servers.are_used`.
pub fn gather(facts: &mut DoctorFacts, worker_user: &WorkerUser) {
    // Lua searches the user's own path, then entries that have leaked from the `LUA_PATH` of a
    // shell, and then the default places.
    let configured_path = lua_path(facts).to_owned();
    let leaked = facts
        .prepared()
        .map(|prepared| prepared.leaked_lua_path.join(";"))
        .unwrap_or_default();
    let full_path = facts
        .dialect
        .expand_lua_path(&format!("{configured_path};{leaked}"));
    let search = LuaSearch {
        path: &full_path,
        directory: &facts.working_dir,
        worker_user,
        rejects_old_style: facts.dialect.is_3_or_later(),
    };
    let mut plugins: BTreeMap<String, PluginFiles> = custom_plugin_names(facts)
        .into_iter()
        .map(|name| (name.clone(), search.examine(name)))
        .collect();

    // A plugin that loads without any Lua file comes from a plugin server.
    if facts.servers.are_used {
        facts.servers.plugins = plugins
            .iter()
            .filter(|(name, files)| is_missing(files) && is_known_to_load(facts, name))
            .map(|(name, _)| name.clone())
            .collect();
        plugins.retain(|name, _| !facts.servers.plugins.contains(name));
    }
    if plugins.values().any(is_missing) {
        search_for_missing(&mut plugins, facts, &configured_path, &full_path);
    }

    facts.plugins = plugins;
    facts.shadowed_bundled_plugins = find_shadowed_bundled_plugins(facts, &configured_path);
}

/// The plugins that are listed or in use, except those bundled with Kong.
fn custom_plugin_names(facts: &DoctorFacts) -> BTreeSet<&String> {
    let mut names = BTreeSet::new();
    names.extend(facts.conf().into_iter().flat_map(|conf| &conf.plugin_names));
    if let Some(prepared) = facts.prepared() {
        names.extend(&prepared.plugin_names);
    }
    names.extend(facts.in_use().into_iter().flatten());
    // `://` marks a reference to a vault.
    names
        .retain(|name| *name != "bundled" && !facts.dialect.bundles(name) && !name.contains("://"));
    names
}

/// Whether Lua finds no handler. A folder in place of a Lua file is another problem.
fn is_missing(files: &PluginFiles) -> bool {
    files.folders_named_lua.is_empty() && files.handlers.is_empty()
}

/// Whether the plugin has loaded, in the running Kong or in the temporary Kong of the startup test.
fn is_known_to_load(facts: &DoctorFacts, name: &str) -> bool {
    let mut failures = facts.startup_test.failures().iter();
    if failures.any(|failure| failure.plugin.as_deref() == Some(name)) {
        return false;
    }
    let was_tested = facts.is_in_conf(name) && facts.startup_test.has_result();
    facts.is_loaded(name) || was_tested
}

/// Looks for each missing plugin under a similar name, and in folders off the Lua path.
fn search_for_missing(
    plugins: &mut BTreeMap<String, PluginFiles>,
    facts: &DoctorFacts,
    configured_path: &str,
    full_path: &str,
) {
    let directory = &facts.working_dir;
    let conf_dir = facts.conf_path.parent().unwrap_or(Path::new("/"));
    let start_dirs = misplaced::choose_start_dirs(configured_path, directory, conf_dir);
    let mut installed = misplaced::list_installed(full_path, directory);
    installed.extend(facts.dialect.bundled.iter().cloned());

    for (name, files) in plugins.iter_mut().filter(|(_, files)| is_missing(files)) {
        files.folder_without_handler =
            misplaced::find_folder_without_handler(name, full_path, directory);
        files.similar_name = find_similar(name, &installed);
        let is_only_misspelt = files
            .similar_name
            .as_ref()
            .is_some_and(|similar| similar.is_same_plugin);
        if !is_only_misspelt {
            files.found_elsewhere = misplaced::find(name, &start_dirs);
        }
    }
}

/// Finds bundled plugins that have another handler on the user's own Lua path.
fn find_shadowed_bundled_plugins(
    facts: &DoctorFacts,
    configured_path: &str,
) -> BTreeMap<String, PathBuf> {
    // Only absolute entries count. Kong's default path consists of relative ones.
    let absolute_entries: Vec<_> = configured_path
        .split(';')
        .filter(|entry| entry.starts_with('/'))
        .collect();
    let path = absolute_entries.join(";");

    let mut shadowed = BTreeMap::new();
    for name in facts.dialect.bundled.iter() {
        let module = format!("kong.plugins.{name}.handler");
        let Some(handler) = resolve::resolve(&path, &facts.working_dir, &module) else {
            continue;
        };
        // The path may contain Kong's own tree on purpose.
        if !is_in_kongs_own_tree(&handler) {
            shadowed.insert(name.clone(), handler);
        }
    }
    shadowed
}

/// Whether `kong/plugins/NAME/handler.lua` is in the directory `kong` that has Kong's own code.
fn is_in_kongs_own_tree(handler: &Path) -> bool {
    let Some(kong_dir) = handler.ancestors().nth(3) else {
        return false;
    };
    kong_dir.join("init.lua").is_file() && kong_dir.join("cmd").is_dir()
}

/// Where Lua searches, and the user that must be able to read the files.
struct LuaSearch<'a> {
    /// The whole Lua path.
    path: &'a str,
    /// Kong's working directory, where relative entries of the path start.
    directory: &'a Path,
    worker_user: &'a WorkerUser,
    /// Only Kong 3.0 and later reject plugins in the old style.
    rejects_old_style: bool,
}

impl LuaSearch<'_> {
    /// Each entry of the path with the file that it yields for the module `part` of the plugin,
    /// such as its `handler`.
    fn candidates(
        &self,
        name: &str,
        part: &str,
    ) -> impl Iterator<Item = (&str, PathBuf)> + use<'_> {
        let module = format!("kong/plugins/{name}/{part}");
        let entries = self.path.split(';').filter(|entry| !entry.is_empty());
        entries.map(move |entry| (entry, self.directory.join(entry.replace('?', &module))))
    }

    /// Finds all files for a module of the plugin, in Lua's order. Links to one file count once.
    fn find_copies(&self, name: &str, part: &str) -> Vec<PathBuf> {
        let mut real_paths = BTreeSet::new();
        self.candidates(name, part)
            .map(|(_, path)| path)
            .filter(|path| path.is_file() && real_paths.insert(real_path(path)))
            .collect()
    }

    /// Collects all facts about the files of one plugin.
    fn examine(&self, name: &str) -> PluginFiles {
        let (worker_uid, _groups) = self.worker_user;
        let mut files = PluginFiles {
            handlers: self.find_copies(name, "handler"),
            schemas: self.find_copies(name, "schema"),
            relative_path_entry: self.find_relative_entry(name),
            worker_uid: *worker_uid,
            ..PluginFiles::default()
        };
        for part in ["handler", "schema"] {
            self.record_obstacles(name, part, &mut files);
        }
        files.dangling_links.sort();
        files.dangling_links.dedup();

        let directory = files
            .handlers
            .first()
            .or(files.schemas.first())
            .and_then(|file| file.parent());
        if let Some(directory) = directory.map(Path::to_path_buf) {
            self.examine_directory(&directory, name, &mut files);
        }
        files
    }

    /// The entry of the path by which Lua finds the plugin's handler, if that entry is relative.
    fn find_relative_entry(&self, name: &str) -> Option<String> {
        let (entry, _) = self
            .candidates(name, "handler")
            .find(|(_, path)| path.is_file())?;
        let is_relative = !entry.starts_with('/');
        is_relative.then(|| entry.to_owned())
    }

    /// Records the dangling links and the folders that are in the places of a module of the plugin.
    fn record_obstacles(&self, name: &str, part: &str, files: &mut PluginFiles) {
        let links = self
            .candidates(name, part)
            .filter_map(|(_, path)| find_dangling_link(&path));
        files.dangling_links.extend(links);

        // Lua mistakes a folder such as `handler.lua/` for the file, and stops searching. So such a
        // folder matters if it comes before the real file.
        let folders = self
            .candidates(name, part)
            .map(|(_, path)| path)
            .take_while(|path| !path.is_file())
            .filter(|path| is_folder_named_lua(path));
        files.folders_named_lua.extend(folders);
    }

    /// Checks all files in `directory`, which has the copy of the plugin that Lua uses.
    fn examine_directory(&self, directory: &Path, name: &str, files: &mut PluginFiles) {
        let mut tree = Vec::new();
        walk(directory, MAX_DEPTH, &mut tree);
        files.folders_named_lua.extend(
            tree.iter()
                .filter(|path| is_folder_named_lua(path))
                .cloned(),
        );
        files.folders_named_lua.sort();
        files.folders_named_lua.dedup();

        let unreadable: BTreeSet<PathBuf> = tree
            .iter()
            .flat_map(|file| find_unreadable(file, self.worker_user))
            .collect();
        files.unreadable = unreadable.into_iter().collect();
        files.digest_mismatch = check_digest(directory, name);
        if self.rejects_old_style {
            files.old_style_sign = tree
                .iter()
                .find_map(|file| old_style::find_old_style_sign(file, directory));
        }
    }
}

/// Whether the path is a folder with the name of a Lua file.
fn is_folder_named_lua(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "lua") && path.is_dir()
}

/// The dangling link on the way to `path`.
fn find_dangling_link(path: &Path) -> Option<PathBuf> {
    let broken = |step: &&Path| {
        fs::symlink_metadata(step).is_ok_and(|metadata| metadata.is_symlink())
            && fs::metadata(step).is_err()
    };
    path.ancestors().find(broken).map(Path::to_path_buf)
}

/// Files and directories below `directory`, links followed.
fn walk(directory: &Path, depth: usize, paths: &mut Vec<PathBuf>) {
    for path in sorted_entries(directory) {
        if paths.len() >= MAX_FILES {
            return;
        }
        if path.is_dir() && depth > 0 {
            walk(&path, depth - 1, paths);
        }
        paths.push(path);
    }
}

/// Files and folders on the way to `path` that the workers' user may not read or enter.
fn find_unreadable(path: &Path, worker_user: &WorkerUser) -> Vec<PathBuf> {
    let Some(real) = resolve_trusted_links(path) else {
        return Vec::new();
    };
    // Workers need the folders above a link, and those above its target.
    path.ancestors()
        .chain(real.ancestors())
        .filter(|step| is_denied(step, worker_user))
        .filter_map(resolve_trusted_links)
        .collect()
}

/// Whether the workers' user may not read this file, or not enter this folder.
fn is_denied(path: &Path, worker_user: &WorkerUser) -> bool {
    fs::metadata(path).is_ok_and(|metadata| {
        let needed = if metadata.is_dir() { ENTER } else { READ };
        !resolve::permits(&metadata, needed, worker_user)
    })
}

/// Resolves the links in `path`. Returns `None` if one is not trusted, so that the path is left out
/// of the report. A link is trusted if its owner could change the target anyway.
///
/// `kctl doctor --fix` makes the reported files readable for all. Without this check, a user could
/// plant a link to a private file, and so get root to publish it.
fn resolve_trusted_links(path: &Path) -> Option<PathBuf> {
    match GuardedPath::resolve(path) {
        Ok(place) => {
            let are_links_trusted = place.check_writable().is_ok();
            are_links_trusted.then(|| place.real_path())
        }
        // A path that cannot be resolved is reported as it is written.
        Err(_) => Some(path.to_owned()),
    }
}

/// The path without links, or as it is written if it cannot be resolved.
pub fn real_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Compares the files that kctl has installed in `store/NAME/DIGEST/kong/plugins/NAME` with the
/// digest in that path. Returns a message if they differ or cannot be read. `None` if they match,
/// or if `directory` is not such a place.
fn check_digest(directory: &Path, name: &str) -> Option<String> {
    let real = fs::canonicalize(directory).ok()?;
    // Going up past `kong/plugins/NAME` leads to `store/NAME/DIGEST`.
    let release = real.ancestors().nth(3)?;
    let hex = release.file_name()?.to_str()?;
    let releases_dir = release.parent()?;
    let is_in_store =
        releases_dir.file_name()? == name && releases_dir.parent()?.file_name()? == "store";
    if !is_in_store {
        return None;
    }
    let digest: Digest = format!("sha256:{hex}").parse().ok()?;
    let plugin = PluginName::parse(name).ok()?;
    match hash_release(&real, &plugin, release, &read_extras(release)) {
        Ok((actual, ..)) if actual == digest => None,
        Ok((actual, ..)) => Some(format!("{} holds {actual}", real.display())),
        Err(error) => Some(format!("{}: {error}", real.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_a_release_covers_its_packed_modules() {
        let code = b"return {}".to_vec();
        let files = vec![
            ("handler.lua".to_owned(), code.clone()),
            ("schema.lua".to_owned(), code.clone()),
        ];
        let package = kctl_package::Package::new(PluginName::parse("x").unwrap(), files.clone())
            .unwrap()
            .with_extras(vec![("acme.lua".to_owned(), code.clone())])
            .unwrap();

        let root = tempfile::tempdir().unwrap();
        let slot = root.path().join("store/x").join(package.digest().hex());
        let plugin_dir = slot.join("kong/plugins/x");
        fs::create_dir_all(&plugin_dir).unwrap();
        for (name, content) in files {
            fs::write(plugin_dir.join(name), content).unwrap();
        }
        fs::write(slot.join("acme.lua"), code).unwrap();
        let note = r#"{"method": "Store", "extras": ["acme.lua"]}"#;
        fs::write(slot.join("release.json"), note).unwrap();
        assert_eq!(check_digest(&plugin_dir, "x"), None);

        fs::write(slot.join("acme.lua"), "return 1").unwrap();
        assert!(check_digest(&plugin_dir, "x").is_some());
    }

    #[test]
    fn without_kong_conf_the_prepared_setting_counts() {
        let facts = DoctorFacts::default();
        let prefix = tempfile::tempdir().unwrap();
        let path = prefix.path().join(".kong_env");
        fs::write(&path, "prefix = /kong\nnginx_user = web\n").unwrap();
        let env = KongEnv::from_file(&path, &facts.dialect).unwrap();
        let user = read_setting(&facts, Some(&env), "nginx_user");
        assert_eq!(user.as_deref(), Some("web"));
    }
}
