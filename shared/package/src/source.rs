//! Loads a package from a path on disk, in two steps: reading finds the [`FoundPlugins`], and
//! packing makes a package of them.
//!
//! Reading is the slow step. It needs neither the version nor the Kongs that will load the plugin,
//! so a command can start it before it knows them.
//!
//! Reading copies a directory or archive into a [`Tree`] in memory, and [`layout`] finds the plugin
//! in it. Packing is in [`pack`]. `stem` is the name of the directory, or that of the archive
//! without its extension.

mod pack;

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{packing_error, read_error};
use super::layout::{self, ChosenPlugin, Outcome, Query, SourceKind};
use super::limits::{MAX_COMPRESSED, MAX_UNPACKED};
use super::options::LoadOptions;
use super::package::Package;
use super::path::{ENTRY_POINTS, full_path};
use super::rockspec::Evaluator;
use super::rockspec_lookup::ParentRockspec;
use super::tree::Tree;
use super::version::version_of_rock;
use super::{archive, common_folders, directory, naming, published, rockspec_lookup};

/// A package lists at most this many of the nearby files that were not packed.
pub(super) const MAX_LEFT_OUT: usize = 100;

/// A package, with information about its sources.
#[derive(Clone, Debug)]
pub struct LoadedPackage {
    pub package: Package,
    /// The installed path of each file, and its path within the directory or archive, such as
    /// `("kong/plugins/x/handler.lua", "src/handler.lua")`.
    pub origins: Vec<(String, String)>,
    /// Dependencies in the plugin's rockspec, as LuaRocks writes them, e.g.
    /// `lua-resty-http ~> 0.11`.
    pub dependencies: Vec<String>,
    /// The code and the message of each harmless mistake in the rockspec.
    pub warnings: Vec<(Code, String)>,
}

impl From<Package> for LoadedPackage {
    /// A package whose sources are unknown, such as one from the cluster.
    fn from(package: Package) -> Self {
        Self {
            package,
            origins: Vec::new(),
            dependencies: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// The plugin in a directory or archive, or the names of several.
#[derive(Clone, Debug)]
pub struct FoundPlugins {
    pub(super) outcome: Outcome,
    hints: VersionHints,
}

impl FoundPlugins {
    /// The names of the plugins, if [`LoadOptions::name`] has to choose one.
    pub fn ambiguous_names(&self) -> Option<&[String]> {
        if let Outcome::Several(names) = &self.outcome {
            Some(names)
        } else {
            None
        }
    }
}

/// What is known about the version from outside the tree.
#[derive(Clone, Debug)]
enum VersionHints {
    /// The user or a published rock gave a rockspec. Its version counts, whatever the handler says.
    GivenRockspec,
    /// The version in a rockspec above the given directory.
    ParentRockspec(String),
    /// The version in the rock's file name.
    RockFileName(String),
    Unknown,
}

/// Reads and packs a plugin.
///
/// # Errors
/// Those of [`read`] and [`FoundPlugins::pack`].
pub fn load(path: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Package, Fault> {
    options.check()?;
    Ok(read(path, options, lua)?.pack(options)?.package)
}

/// Reads a directory, a rock, a zip or a tar, compressed or not. The content decides which it is,
/// not the name. A path to a rockspec stands for the plugin that it lists.
///
/// Where a rockspec lists a plugin's handler, it decides the plugin's name and files. Modules
/// beside the plugin are included if its rock or rockspec has them or its code requires them. Files
/// that a release cannot hold are left out.
///
/// Writes nothing, blocks, and needs less than 64 MiB for any input. `lua` runs the rockspecs.
///
/// # Errors
/// About the source: `SOURCE_UNREADABLE`, `FILE_CHANGED`, `NOT_AN_ARCHIVE`, `ARCHIVE_TRUNCATED`,
/// `ARCHIVE_CORRUPT`, `ARCHIVE_TOO_LARGE`, `ARCHIVE_NESTED`, `ARCHIVE_ENCRYPTED`,
/// `TOO_MANY_ENTRIES`. About what is in it: `PATH_ESCAPE`, `PATH_TOO_LONG`, `PATH_INVALID`,
/// `NAME_NOT_UTF8`, `DUPLICATE_PATH`, `CASE_COLLISION`, `LINK_NOT_ALLOWED`,
/// `SPECIAL_FILE_NOT_ALLOWED`, `MODE_NOT_ALLOWED`, `NATIVE_NOT_ALLOWED`. About the plugin:
/// `NO_PLUGIN_FOUND`, `PLUGIN_TWICE`, `NAME_MISMATCH`, `NAME_UNKNOWN`, `NAME_INVALID`,
/// `NAME_RESERVED`, `PLUGIN_BUNDLED`. About its rockspec: `ROCKSPEC_INVALID`, `ROCKSPEC_ENDLESS`,
/// `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_HOOKS`, `ROCKSPEC_NAME_MISMATCH`, `ROCKSPEC_MODULE_MISSING`.
pub fn read(
    path: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<FoundPlugins, Fault> {
    let path_text = path.to_string_lossy();
    let metadata = fs::metadata(path).map_err(|e| read_error(&e, &path_text))?;
    let real_path = fs::canonicalize(path).map_err(|e| read_error(&e, &path_text))?;
    let file_name = real_path.file_name().unwrap_or_default().to_string_lossy();

    if metadata.is_dir() {
        return read_directory(path, &real_path, options, lua);
    }
    if !metadata.is_file() {
        return Err(packing_error(
            Code::NOT_AN_ARCHIVE,
            format!("{path_text} is neither a file nor a directory"),
        ));
    }
    if file_name.ends_with(".rockspec") {
        return read_rockspec(&real_path, options, lua);
    }

    check_size(metadata.len())?;
    let mut tree = Tree::new();
    let mut unpack_budget = MAX_UNPACKED;
    let file = File::open(path).map_err(|e| read_error(&e, &path_text))?;
    archive::read(file, &mut tree, &mut unpack_budget)?;
    find_in_archive(tree, unpack_budget, &file_name, options, lua)
}

fn read_rockspec(
    path: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<FoundPlugins, Fault> {
    let (source_dir, mut rockspec) = rockspec_lookup::read_with_source_dir(path, lua)?;
    let stem = source_dir.file_name().unwrap_or_default().to_string_lossy();
    let mut tree = Tree::new();
    // `directory::read` returns the path of `source_dir` in the tree, such as `kong/plugins`.
    rockspec.dir = directory::read(&source_dir, &mut tree)?;
    let query = Query {
        given_rockspec: Some(rockspec),
        ..Query::new(options, &stem, SourceKind::Directory)
    };
    Ok(FoundPlugins {
        outcome: layout::find(tree, query, lua)?,
        hints: VersionHints::GivenRockspec,
    })
}

/// Reads the plugin in a directory. A rockspec in a directory above may supply its name and
/// version. `real_path` is `path` with its links resolved.
fn read_directory(
    path: &Path,
    real_path: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<FoundPlugins, Fault> {
    let dir_name = real_path.file_name().unwrap_or_default().to_string_lossy();
    let mut tree = Tree::new();
    let prefix = directory::read(path, &mut tree)?;
    let mut outcome = layout::find(
        tree,
        Query::new(options, &dir_name, SourceKind::Directory),
        lua,
    )?;
    if let Outcome::Plugin(chosen) = &mut outcome {
        // The plugin may require modules from a folder beside it, such as `../common`.
        common_folders::add_required(chosen, real_path);
    }

    let mut parent_version = None;
    if let Outcome::Plugin(chosen) = &outcome
        && !options.ignore_rockspec
        && let Some(parent) = find_parent_rockspec(real_path, &prefix, chosen, lua)
    {
        // A bare plugin has no directory `kong/plugins/NAME` that tells its name. If the rockspec
        // contradicts the guess, read again with the rockspec's name. That read guesses nothing,
        // so the recursion ends.
        let is_name_guessed = chosen.is_bare && options.name.is_none();
        if is_name_guessed && chosen.plugin.as_str() != parent.plugin {
            let with_name = LoadOptions {
                name: Some(options.parse_name(&parent.plugin)?),
                ..options.clone()
            };
            return read(path, &with_name, lua);
        }
        parent_version = parent.version;
    }
    Ok(FoundPlugins {
        outcome,
        hints: parent_version.map_or(VersionHints::Unknown, VersionHints::ParentRockspec),
    })
}

/// Checks the size of an archive before it is unpacked.
pub(super) fn check_size(archive: u64) -> Result<(), Fault> {
    if archive <= MAX_COMPRESSED {
        return Ok(());
    }
    let message = format!("the file has {archive} bytes, but at most {MAX_COMPRESSED} are allowed");
    Err(packing_error(Code::ARCHIVE_TOO_LARGE, message))
}

/// Finds the plugin in the tree of an archive, or in the archive inside it, which may unpack to
/// `unpack_budget` bytes.
pub(super) fn find_in_archive(
    tree: Tree,
    mut unpack_budget: u64,
    file_name: &str,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<FoundPlugins, Fault> {
    let stem = naming::stem(file_name);
    let rock_version = if file_name.ends_with(".rock") {
        version_of_rock(stem)
    } else {
        None
    };

    let outcome = match layout::find(tree, Query::new(options, stem, SourceKind::Archive), lua)? {
        // The sources are in an inner archive, as in a source rock.
        Outcome::InnerArchive {
            stem,
            bytes,
            rockspecs,
        } => {
            let mut tree = Tree::new();
            archive::read(Cursor::new(bytes), &mut tree, &mut unpack_budget)?;
            layout::find(
                tree,
                Query {
                    outer_rockspecs: rockspecs,
                    ..Query::new(options, &stem, SourceKind::Archive)
                },
                lua,
            )?
        }
        other => other,
    };
    Ok(FoundPlugins {
        outcome,
        hints: rock_version.map_or(VersionHints::Unknown, VersionHints::RockFileName),
    })
}

/// Reads a rock that came from a LuaRocks server. It uses only the rockspec at the top of the rock,
/// because the sources inside often have rockspecs of other versions too.
///
/// # Errors
/// Those of [`read`].
pub fn read_published(
    rock: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<FoundPlugins, Fault> {
    let (tree, Some(rockspec)) = published::open(rock, lua)? else {
        // A built rock, or one without a rockspec, is read like any other archive.
        return read(rock, options, lua);
    };

    let stem = rockspec.stem.clone();
    let outcome = layout::find(
        tree,
        Query {
            given_rockspec: Some(rockspec),
            ..Query::new(options, &stem, SourceKind::Archive)
        },
        lua,
    )?;
    Ok(FoundPlugins {
        outcome,
        hints: VersionHints::GivenRockspec,
    })
}

/// Looks for the plugin's rockspec in the directories above `dir`, unless a rockspec inside `dir`
/// lists the plugin. `prefix` is the path of `dir` in the tree, such as `kong/plugins`.
fn find_parent_rockspec(
    dir: &Path,
    prefix: &str,
    chosen: &ChosenPlugin,
    lua: &dyn Evaluator,
) -> Option<ParentRockspec> {
    // `chosen.version` comes from a rockspec inside `dir`, and says whether that lists the plugin.
    if let Some(version) = &chosen.version
        && version.lists_plugin
    {
        return None;
    }

    // A rockspec is the plugin's if it lists the handler or schema, so find that file on disk.
    let (lua_path, tree_path) = ENTRY_POINTS.iter().find_map(|entry_point| {
        let lua_path = full_path(&chosen.plugin, entry_point);
        chosen.origins.iter().find(|(path, _)| *path == lua_path)
    })?;
    let relative = tree_path.strip_prefix(prefix)?.trim_start_matches('/');
    let file = fs::canonicalize(dir.join(relative)).ok()?;
    rockspec_lookup::find_parent_rockspec(dir, &file, lua_path, lua)
}
