//! Finds the files that Lua loads for a plugin. Checks that they are the expected release and that
//! Kong's workers can read them.
//!
//! `link_dir` is the directory on Kong's Lua path in which kctl links the releases. A release may
//! have extras: modules outside `kong/plugins/NAME`, such as a library that it brings along.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded;
use kctl_package::hash_release;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, ReleaseRef};

use crate::environment::Environment;

/// The errors of [`check_plugin_files`].
pub const FAILURES: [Code; 4] = [
    Code::FILES_MISSING,
    Code::FILES_SHADOWED,
    Code::FILES_CHANGED,
    Code::FILES_UNREADABLE,
];

/// Overrides the line in kong.conf.
const LUA_PATH_VARIABLE: &str = "KONG_LUA_PACKAGE_PATH";

/// Permission bits, as for "others" in a file's mode.
const READ: u32 = 0o4;
const ENTER: u32 = 0o1;

/// Effective user and all groups of Kong's workers.
pub type WorkerUser = (u32, Vec<u32>);

/// The first file on `lua_path` for `module`, as Lua searches: entries in order, `?` replaced by
/// the name with its dots turned into slashes. Relative entries start in `directory`, the working
/// directory of Kong's master.
pub fn resolve(lua_path: &str, directory: &Path, module: &str) -> Option<PathBuf> {
    let name = module.replace('.', "/");
    let entries = lua_path.split(';').filter(|entry| !entry.is_empty());
    entries
        .map(|entry| directory.join(entry.replace('?', &name)))
        .find(|path| path.is_file())
}

/// The handler that Kong loads for `plugin`. `lua_path` includes Lua's default entries.
pub fn find_handler(lua_path: &str, directory: &Path, plugin: &str) -> Option<PathBuf> {
    let module = format!("kong.plugins.{plugin}.handler");
    resolve(lua_path, directory, &module)
}

/// A Lua path with its relative entries made absolute from `directory`.
pub fn absolute(lua_path: &str, directory: &Path) -> String {
    let entries = lua_path.split(';').filter(|entry| !entry.is_empty());
    let paths = entries.map(|entry| directory.join(entry.trim_start_matches("./")));
    Vec::from_iter(paths.map(|path| path.display().to_string())).join(";")
}

/// Environment for a test run of the text `conf` in another directory. Makes relative Lua paths
/// absolute, so that the test finds the same files as the node's own Kong does from `directory`.
pub fn with_absolute_lua_path(
    environment: &Environment,
    conf: &[u8],
    grammar: Grammar,
    directory: &Path,
) -> Environment {
    let mut environment = environment.clone();
    // The test runs in `/` by default, so it then finds the same files anyway.
    if directory == Path::new("/") {
        return environment;
    }
    let Some(mut lua_path) = find_effective_lua_path(&environment, conf, grammar) else {
        return environment;
    };
    // Lua's default path has `./?.lua`, so the node's Kong finds plugins in its own directory even
    // if the setting lacks that entry.
    if directory.join("kong/plugins").is_dir() && !lua_path.contains("./?.lua") {
        lua_path += ";./?.lua";
    }
    if has_relative_entry(&lua_path) {
        environment.insert(LUA_PATH_VARIABLE.to_owned(), absolute(&lua_path, directory));
    }
    environment
}

/// The `lua_package_path` that Kong uses: from the variable, else from `conf`, else its default.
/// `None` if `conf` does not parse, or if this Kong's configuration is no kong.conf.
fn find_effective_lua_path(
    environment: &Environment,
    conf: &[u8],
    grammar: Grammar,
) -> Option<String> {
    let Grammar::Conf(style) = grammar else {
        return None;
    };
    let default_path = style.lua_path;
    let conf = NodeConf::parse(conf, grammar).ok()?;
    let from_variable = environment.get(LUA_PATH_VARIABLE).cloned();
    match from_variable.or_else(|| conf.get("lua_package_path")) {
        Some(path) if !path.is_empty() => Some(path),
        _ => Some(default_path.to_owned()),
    }
}

fn has_relative_entry(lua_path: &str) -> bool {
    // A reference to a vault looks like a relative entry, but is no path.
    if lua_path.contains("{vault://") {
        return false;
    }
    lua_path
        .split(';')
        .any(|entry| !entry.is_empty() && !entry.starts_with('/'))
}

/// Proves that Lua finds `plugin` in `link_dir`, that its files are `release`, and that `worker`
/// can read them all. Without `link_dir`, the plugin may be anywhere on the path.
///
/// # Errors
/// One of [`FAILURES`].
pub fn check_plugin_files(
    lua_path: &str,
    working_dir: &Path,
    link_dir: Option<&Path>,
    plugin: &PluginName,
    release: &ReleaseRef,
    worker: Option<&WorkerUser>,
) -> Result<(), Failure> {
    let directory = find_plugin_directory(lua_path, working_dir, link_dir, plugin)?;
    let extras = match link_dir {
        Some(link_dir) => extras_of(link_dir, plugin),
        None => Vec::new(),
    };
    // The paths of the extras are relative to this directory. Without extras, any will do.
    let root = link_dir.unwrap_or(Path::new("/"));
    // Compiled libraries are not looked up on `lua_path`, so check only the extras in Lua.
    for extra in extras.iter().filter(|extra| extra.ends_with(".lua")) {
        check_extra_is_found(lua_path, working_dir, root, plugin, extra)?;
    }

    let (digest, files, _) = hash_release(&directory, plugin, root, &extras).map_err(|error| {
        let message = format!("{} cannot be hashed: {error}", directory.display());
        Failure::new(Code::FILES_CHANGED, message)
    })?;
    check_digest(&directory, digest, release)?;

    let Some(worker) = worker else { return Ok(()) };
    for file in &files {
        check_readable(&directory.join(&file.path), worker)?;
    }
    extras
        .iter()
        .try_for_each(|extra| check_readable(&root.join(extra), worker))
}

fn check_digest(directory: &Path, digest: Digest, release: &ReleaseRef) -> Result<(), Failure> {
    if digest == release.digest {
        return Ok(());
    }
    let message = format!(
        "the files in {} have the digest {digest}, not that of release {} ({})",
        directory.display(),
        release.version,
        release.digest
    );
    Err(Failure::new(Code::FILES_CHANGED, message))
}

/// The directory from which Lua loads both the handler and the schema. It must be in `link_dir`, if
/// given.
fn find_plugin_directory(
    lua_path: &str,
    working_dir: &Path,
    link_dir: Option<&Path>,
    plugin: &PluginName,
) -> Result<PathBuf, Failure> {
    let handler = format!("kong.plugins.{plugin}.handler");
    let schema = format!("kong.plugins.{plugin}.schema");
    let linked_dir = link_dir.map(|dir| dir.join("kong/plugins").join(plugin.as_str()));
    let handler_dir =
        find_module_directory(lua_path, working_dir, &handler, linked_dir.as_deref())?;
    find_module_directory(lua_path, working_dir, &schema, Some(&handler_dir))
}

/// The directory from which Lua loads `module`. It must be `expected`, if given.
fn find_module_directory(
    lua_path: &str,
    working_dir: &Path,
    module: &str,
    expected: Option<&Path>,
) -> Result<PathBuf, Failure> {
    let Some(file) = resolve(lua_path, working_dir, module) else {
        let message = format!("no file for {module} on lua_package_path {lua_path}");
        return Err(Failure::new(Code::FILES_MISSING, message));
    };

    let actual = file.parent().unwrap_or(Path::new("/"));
    if let Some(expected) = expected
        && expected != actual
    {
        let message = format!(
            "Lua loads {module} from {} instead of {}; remove that copy",
            file.display(),
            expected.display()
        );
        return Err(Failure::new(Code::FILES_SHADOWED, message));
    }
    Ok(actual.to_owned())
}

/// Checks that Lua loads the file `extra` from `root`, and not another copy of that module.
fn check_extra_is_found(
    lua_path: &str,
    working_dir: &Path,
    root: &Path,
    plugin: &PluginName,
    extra: &str,
) -> Result<(), Failure> {
    let module = extra.trim_end_matches(".lua");
    let module = module.trim_suffix("/init");
    let expected = root.join(extra);
    let location = match resolve(lua_path, working_dir, module) {
        Some(file) if file == expected => return Ok(()),
        Some(file) => format!("at {}", file.display()),
        None => "nowhere".to_owned(),
    };
    let message = format!(
        "Lua finds {module}, a module of {plugin}, {location}, but it must be at {}",
        expected.display()
    );
    Err(Failure::new(Code::FILES_SHADOWED, message))
}

/// When the files that Lua finds for a plugin, or a link on the way to them, last changed (ctime).
/// Unlike a file's mtime, only the system sets it.
pub fn plugin_changed_at(
    lua_path: &str,
    working_dir: &Path,
    plugin: &PluginName,
) -> Option<SystemTime> {
    let handler = find_handler(lua_path, working_dir, plugin.as_str())?;
    let directory = handler.parent()?;
    let files_ctime = newest_ctime(&fs::canonicalize(directory).ok()?);
    let link_ctimes = directory
        .ancestors()
        .filter_map(|ancestor| fs::symlink_metadata(ancestor).ok())
        .filter(fs::Metadata::is_symlink)
        .map(|link| link.ctime());
    let seconds = link_ctimes.fold(files_ctime, i64::max);
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).ok()?))
}

/// The latest ctime at or below `path`, in seconds. Follows no links.
fn newest_ctime(path: &Path) -> i64 {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return i64::MIN;
    };
    if !metadata.is_dir() {
        return metadata.ctime();
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| newest_ctime(&entry.path()))
        .fold(metadata.ctime(), i64::max)
}

/// The file that lists a plugin's extras, relative to the link directory.
pub fn extras_list_path(plugin: &PluginName) -> String {
    format!(".kctl/{plugin}.json")
}

/// The files of a plugin's extras, relative to `link_dir`.
pub fn extras_of(link_dir: &Path, plugin: &PluginName) -> Vec<String> {
    let list = guarded::read(link_dir.join(extras_list_path(plugin))).ok();
    list.and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// Checks that `worker` can enter every directory on the way, links followed, and read the file
/// itself.
fn check_readable(path: &Path, worker: &WorkerUser) -> Result<(), Failure> {
    let (user, _groups) = worker;
    let real = fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    for spelling in [path, &real] {
        for ancestor in spelling.ancestors() {
            let Ok(metadata) = fs::metadata(ancestor) else {
                return Err(Failure::new(
                    Code::FILES_UNREADABLE,
                    format!("{} cannot be accessed", ancestor.display()),
                ));
            };
            let needed = if metadata.is_dir() { ENTER } else { READ };
            if !permits(&metadata, needed, worker) {
                let message = format!(
                    "{} (mode {:o}) is not readable for user {user}, who runs Kong's workers; \
                     directories need 0755, files 0644",
                    ancestor.display(),
                    metadata.permissions().mode() & 0o7777
                );
                return Err(Failure::new(Code::FILES_UNREADABLE, message));
            }
        }
    }
    Ok(())
}

/// Whether the file's mode gives the user the permission bit `needed`.
pub fn permits(metadata: &fs::Metadata, needed: u32, (user, groups): &WorkerUser) -> bool {
    // A mode has three bits each for the owner, the group and others.
    let shift = if metadata.uid() == *user {
        6
    } else if groups.contains(&metadata.gid()) {
        3
    } else {
        0
    };
    *user == 0 || metadata.permissions().mode() & (needed << shift) != 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_package::hash_tree;

    /// A release of `hello` in a link directory, whose path is returned last.
    fn installed_plugin() -> (tempfile::TempDir, PluginName, ReleaseRef, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let link_dir = dir.path().join("gen/1");
        let place = link_dir.join("kong/plugins/hello");
        fs::create_dir_all(&place).unwrap();
        fs::write(place.join("handler.lua"), "h").unwrap();
        fs::write(place.join("schema.lua"), "s").unwrap();
        let name = PluginName::parse("hello").unwrap();
        let (digest, _) = hash_tree(&place, &name).unwrap();
        (dir, name, ReleaseRef::new("1.0.0", digest), link_dir)
    }

    fn path_of(directory: &Path) -> String {
        format!("{0}/?.lua;{0}/?/init.lua;", directory.display())
    }

    #[test]
    fn the_expected_release_passes() {
        let (dir, name, release, link_dir) = installed_plugin();
        let path = path_of(&link_dir);
        assert_eq!(
            check_plugin_files(
                &path,
                dir.path(),
                Some(&link_dir),
                &name,
                &release,
                Some(&(0, vec![0]))
            ),
            Ok(())
        );
        assert_eq!(
            check_plugin_files(&path, dir.path(), None, &name, &release, None),
            Ok(())
        );
    }

    #[test]
    fn shadowed_missing_changed_and_unreadable_files_have_their_own_codes() {
        let (dir, name, release, link_dir) = installed_plugin();
        let code = |path: &str, release: &ReleaseRef, worker: Option<&WorkerUser>| {
            check_plugin_files(path, dir.path(), Some(&link_dir), &name, release, worker)
                .unwrap_err()
                .code
        };

        // Another copy of the schema comes first on the path.
        let other = dir.path().join("other");
        fs::create_dir_all(other.join("kong/plugins/hello")).unwrap();
        fs::write(other.join("kong/plugins/hello/schema.lua"), "s").unwrap();
        let shadowed = format!("{}{}", path_of(&other), path_of(&link_dir));
        assert_eq!(code(&shadowed, &release, None), Code::FILES_SHADOWED);

        // The link directory is not on the path.
        assert_eq!(code("./?.lua", &release, None), Code::FILES_MISSING);

        // The files have another digest than the release.
        let another = ReleaseRef {
            digest: Digest::of(b"x"),
            ..release.clone()
        };
        assert_eq!(
            code(&path_of(&link_dir), &another, None),
            Code::FILES_CHANGED
        );

        // The workers' user may not enter a directory on the way.
        let nobody = (65534, vec![65534]);
        fs::set_permissions(link_dir.join("kong"), fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(
            code(&path_of(&link_dir), &release, Some(&nobody)),
            Code::FILES_UNREADABLE
        );
    }

    #[test]
    fn relative_entries_start_in_kongs_working_directory() {
        let (dir, ..) = installed_plugin();
        let link_dir = dir.path().join("gen/1");
        assert!(
            resolve(
                "/x/?.lua;./?.lua;;",
                &link_dir,
                "kong.plugins.hello.handler"
            )
            .is_some()
        );
        assert!(resolve("./?.lua", dir.path(), "kong.plugins.hello.handler").is_none());
    }

    #[test]
    fn relative_entries_are_made_absolute_for_a_scratch_kong() {
        let path = |environment: &Environment, conf: &str, directory: &str| {
            let grammar = Grammar::default();
            let found =
                with_absolute_lua_path(environment, conf.as_bytes(), grammar, Path::new(directory));
            found.get(LUA_PATH_VARIABLE).cloned()
        };
        let no_variables = Environment::new();
        assert_eq!(
            path(&no_variables, "", "/srv").as_deref(),
            Some("/srv/?.lua;/srv/?/init.lua")
        );
        let mixed = "lua_package_path = /a/?.lua;lua/?.lua;;";
        assert_eq!(
            path(&no_variables, mixed, "/srv").as_deref(),
            Some("/a/?.lua;/srv/lua/?.lua")
        );
        assert_eq!(path(&no_variables, mixed, "/"), None);
        assert_eq!(
            path(&no_variables, "lua_package_path = /a/?.lua;;", "/srv"),
            None
        );
        let configured = Environment::from([(LUA_PATH_VARIABLE.to_owned(), "./?.lua".to_owned())]);
        assert_eq!(
            path(&configured, mixed, "/srv").as_deref(),
            Some("/srv/?.lua")
        );
    }

    #[test]
    fn modules_beside_the_plugin_are_part_of_the_proof() {
        let (dir, name, plain, link_dir) = installed_plugin();
        let extras = vec!["resty/foo.lua".to_owned()];
        fs::create_dir_all(link_dir.join("resty")).unwrap();
        fs::write(link_dir.join("resty/foo.lua"), "f").unwrap();
        let place = link_dir.join("kong/plugins/hello");
        let (digest, ..) = hash_release(&place, &name, &link_dir, &extras).unwrap();
        let release = ReleaseRef {
            digest,
            ..plain.clone()
        };
        let path = path_of(&link_dir);
        let code = |path: &str, release: &ReleaseRef| {
            check_plugin_files(path, dir.path(), Some(&link_dir), &name, release, None)
                .map_err(|f| f.code)
        };
        // Without the list, the modules do not belong to the plugin.
        assert_eq!(code(&path, &plain), Ok(()));
        assert_eq!(code(&path, &release), Err(Code::FILES_CHANGED));

        let list = link_dir.join(extras_list_path(&name));
        fs::create_dir_all(list.parent().unwrap()).unwrap();
        fs::write(list, serde_json::to_string(&extras).unwrap()).unwrap();
        assert_eq!(code(&path, &release), Ok(()));

        // An earlier copy of the module shadows it, and an edit changes the digest.
        let other = dir.path().join("other");
        fs::create_dir_all(other.join("resty")).unwrap();
        fs::write(other.join("resty/foo.lua"), "f").unwrap();
        assert_eq!(
            code(&format!("{}{path}", path_of(&other)), &release),
            Err(Code::FILES_SHADOWED)
        );
        fs::write(link_dir.join("resty/foo.lua"), "g").unwrap();
        assert_eq!(code(&path, &release), Err(Code::FILES_CHANGED));
    }
}
