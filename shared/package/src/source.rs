//! Loads a package from a path on disk, in two steps: reading finds the [`Sources`], and packing makes a package of them.
//!
//! Reading is the slow step. It needs neither the version nor the Kongs, which a command may learn later.

use std::cmp::Ordering;
use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::version::compare;

use super::around::ParentRockspec;
use super::error::{plugin_name, refused, shown_all};
use super::layout::{self, ChosenPlugin, Outcome, Query};
use super::limits::{MAX_COMPRESSED, MAX_UNPACKED};
use super::rockspec::Evaluator;
use super::tree::Tree;
use super::{KnownKong, Package, archive, around, artifact, directory, extras, naming, published};

/// How many left-out files are listed, at most.
const MAX_LEFT_OUT: usize = 100;

/// How to load a package.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// Chooses among several plugins; names a plugin that has no name of its own.
    pub name: Option<PluginName>,
    /// Overrides what the code and the rock say.
    pub version: Option<String>,
    /// Take shared libraries too.
    pub allow_native: bool,
    /// Ignore rockspecs and take the files that are there.
    pub ignore_rockspec: bool,
    /// Also take modules beside the plugin that replace Kong's own.
    pub allow_shadow: bool,
    /// The Kongs that will load the plugin; empty if they are unknown.
    pub kongs: Vec<KnownKong>,
}

impl LoadOptions {
    /// # Errors
    /// `VERSION_INVALID`.
    pub fn check(&self) -> Result<(), Fault> {
        match self
            .version
            .as_ref()
            .filter(|version| !naming::is_version(version))
        {
            None => Ok(()),
            Some(version) => Err(refused(
                Code::VERSION_INVALID,
                format!("{version:?} is not a valid version"),
            )),
        }
    }

    fn query<'a>(&'a self, stem: &'a str, archive: bool) -> Query<'a> {
        Query {
            options: self,
            rockspec: None,
            stem,
            archive,
            outer: Vec::new(),
        }
    }
}

/// A package, with information about its sources.
#[derive(Clone, Debug)]
pub struct LoadedPackage {
    pub package: Package,
    /// (path below a Lua root, path within the directory or archive)
    pub origins: Vec<(String, String)>,
    /// Dependencies in the plugin's rockspec, as LuaRocks writes them, e.g. `lua-resty-http ~> 0.11`.
    pub dependencies: Vec<String>,
    /// Harmless mistakes in the rockspec: (rule, sentence).
    pub oddities: Vec<(Code, String)>,
}

impl From<Package> for LoadedPackage {
    /// A package whose sources are unknown, such as one from the cluster.
    fn from(package: Package) -> Self {
        Self {
            package,
            origins: Vec::new(),
            dependencies: Vec::new(),
            oddities: Vec::new(),
        }
    }
}

/// The plugin in a directory or archive, or the names of several.
#[derive(Clone, Debug)]
pub struct Sources {
    pub(super) found: Outcome,
    hints: VersionHints,
}

/// Reads and packs a plugin.
///
/// # Errors
/// Those of [`read`] and [`Sources::pack`].
pub fn load(path: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Package, Fault> {
    options.check()?;
    Ok(read(path, options, lua)?.pack(options)?.package)
}

/// Reads a directory, a rock, a zip or a tar, compressed or not. The content decides which it is, not the name. A path
/// to a rockspec stands for the plugin that it lists.
///
/// Where a rockspec lists a plugin's handler, it decides the plugin's name and files. Modules beside the plugin are included if its
/// rock or rockspec has them or its code requires them. Files that a release cannot hold are left out.
///
/// Writes nothing, blocks, and needs less than 64 MiB for any input. `lua` runs the rockspecs.
///
/// # Errors
/// About the source: `SOURCE_UNREADABLE`, `FILE_CHANGED`, `NOT_AN_ARCHIVE`, `ARCHIVE_TRUNCATED`, `ARCHIVE_CORRUPT`,
/// `ARCHIVE_TOO_LARGE`, `ARCHIVE_NESTED`, `ARCHIVE_ENCRYPTED`, `TOO_MANY_ENTRIES`. About what is in it: `PATH_ESCAPE`,
/// `PATH_TOO_LONG`, `PATH_INVALID`, `NAME_NOT_UTF8`, `DUPLICATE_PATH`, `CASE_COLLISION`, `LINK_NOT_ALLOWED`,
/// `SPECIAL_FILE_NOT_ALLOWED`, `MODE_NOT_ALLOWED`, `NATIVE_NOT_ALLOWED`. About the plugin: `NO_PLUGIN_FOUND`, `PLUGIN_TWICE`,
/// `NAME_MISMATCH`, `NAME_UNKNOWN`, `NAME_INVALID`, `NAME_RESERVED`, `PLUGIN_BUNDLED`. About its rockspec: `ROCKSPEC_INVALID`,
/// `ROCKSPEC_ENDLESS`, `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_HOOKS`, `ROCKSPEC_NAME_MISMATCH`, `ROCKSPEC_MODULE_MISSING`.
pub fn read(path: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Sources, Fault> {
    let shown = path.to_string_lossy();
    let found = fs::metadata(path).map_err(|e| archive::unreadable(&e, &shown))?;
    let real = fs::canonicalize(path).map_err(|e| archive::unreadable(&e, &shown))?;
    let file_name = real.file_name().unwrap_or_default().to_string_lossy();
    let mut tree = Tree::new();

    if found.is_file() && file_name.ends_with(".rockspec") {
        let (sources, mut rockspec) = around::named(&real, lua)?;
        let stem = sources.file_name().unwrap_or_default().to_string_lossy();
        rockspec.dir = directory::read(&sources, &mut tree)?;
        let query = Query {
            rockspec: Some(rockspec),
            ..options.query(&stem, false)
        };
        return Ok(Sources {
            found: layout::find(tree, query, lua)?,
            hints: VersionHints::Rockspec,
        });
    }

    if found.is_dir() {
        let prefix = directory::read(path, &mut tree)?;
        let found = layout::find(tree, options.query(&file_name, false), lua)?;
        let above = match &found {
            Outcome::Plugin(chosen) if !options.ignore_rockspec => {
                above(&real, &prefix, chosen, lua)
            }
            _ => None,
        };
        if let (Outcome::Plugin(chosen), Some(above), None) = (&found, &above, &options.name)
            && chosen.is_bare
            && chosen.plugin.as_str() != above.plugin
        {
            let named = LoadOptions {
                name: Some(plugin_name(&above.plugin)?),
                ..options.clone()
            };
            return read(path, &named, lua);
        }
        return Ok(Sources {
            found,
            hints: VersionHints::Above(above.and_then(|a| a.version)),
        });
    }

    if !found.is_file() {
        return Err(refused(
            Code::NOT_AN_ARCHIVE,
            format!("{shown} is neither a file nor a directory"),
        ));
    }
    check_size(found.len())?;

    let mut unpacked = MAX_UNPACKED;
    let file = File::open(path).map_err(|e| archive::unreadable(&e, &shown))?;
    archive::read(file, &mut tree, &mut unpacked)?;
    find_in_archive(tree, unpacked, &file_name, options, lua)
}

pub(super) fn check_size(archive: u64) -> Result<(), Fault> {
    if archive <= MAX_COMPRESSED {
        return Ok(());
    }
    let message = format!("the file has {archive} bytes, but at most {MAX_COMPRESSED} are allowed");
    Err(refused(Code::ARCHIVE_TOO_LARGE, message))
}

/// Finds the plugin in the tree of an archive, or in the archive inside it, which may unpack to `unpacked` bytes.
pub(super) fn find_in_archive(
    tree: Tree,
    mut unpacked: u64,
    file_name: &str,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<Sources, Fault> {
    let stem = naming::stem(file_name);
    let rock = naming::version_of_rock(stem).filter(|_| file_name.ends_with(".rock"));

    let found = match layout::find(tree, options.query(stem, true), lua)? {
        Outcome::Inner {
            stem,
            bytes,
            rockspecs,
        } => {
            let mut tree = Tree::new();
            archive::read(Cursor::new(bytes), &mut tree, &mut unpacked)?;
            layout::find(
                tree,
                Query {
                    outer: rockspecs,
                    ..options.query(&stem, true)
                },
                lua,
            )?
        }
        plugin => plugin,
    };
    Ok(Sources {
        found,
        hints: VersionHints::Name(rock),
    })
}

/// Reads a rock of a server. Only the rockspec at its top counts; the sources often have those of other versions too.
///
/// # Errors
/// Those of [`read`].
pub fn read_published(
    rock: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<Sources, Fault> {
    let (tree, Some(rockspec)) = published::open(rock, lua)? else {
        return read(rock, options, lua);
    };

    let stem = rockspec.stem.clone();
    let found = layout::find(
        tree,
        Query {
            rockspec: Some(rockspec),
            ..options.query(&stem, true)
        },
        lua,
    )?;
    Ok(Sources {
        found,
        hints: VersionHints::Rockspec,
    })
}

/// What is known about the version from outside the tree.
#[derive(Clone, Debug)]
enum VersionHints {
    /// The user gave a rockspec. Its version counts, whatever the handler says.
    Rockspec,
    /// The version in a rockspec above the given directory.
    Above(Option<String>),
    /// The version in the rock's file name.
    Name(Option<String>),
}

/// The contents of a rockspec above the directory, unless one inside it lists the plugin.
fn above(
    dir: &Path,
    prefix: &str,
    chosen: &ChosenPlugin,
    lua: &dyn Evaluator,
) -> Option<ParentRockspec> {
    if chosen.version.as_ref().is_some_and(|(_, lists)| *lists) {
        return None;
    }
    let handler = |mark: &&str| {
        let placed = artifact::full_path(&chosen.plugin, mark);
        chosen.origins.iter().find(|(to, _)| *to == placed)
    };
    let (placed, from) = layout::MARKS.iter().find_map(handler)?;
    let file =
        fs::canonicalize(dir.join(from.strip_prefix(prefix)?.trim_start_matches('/'))).ok()?;
    around::listed_above(dir, &file, placed, lua)
}

/// Chooses the version. If rockspec and handler differ, one of them was not updated, so the newer one counts.
fn version(
    code: Option<String>,
    rockspec: Option<(String, bool)>,
    said: VersionHints,
) -> Option<String> {
    let (is_named, rockspec, rock) = match said {
        VersionHints::Rockspec => (true, rockspec, None),
        VersionHints::Above(above) => (
            false,
            above.map(|version| (version, true)).or(rockspec),
            None,
        ),
        VersionHints::Name(rock) => (false, rockspec, rock),
    };
    match (code, rockspec) {
        (_, Some((rockspec, _))) if is_named => Some(rockspec),
        (Some(code), Some((rockspec, true))) => match compare(&code, &rockspec) {
            Some(Ordering::Greater | Ordering::Equal) => Some(code),
            _ => Some(rockspec),
        },
        (code, rockspec) => code.or(rockspec.map(|(version, _)| version)).or(rock),
    }
}

impl Sources {
    /// The names of the plugins, if [`LoadOptions::name`] has to choose one.
    pub fn several(&self) -> Option<&[String]> {
        if let Outcome::Several(names) = &self.found {
            Some(names)
        } else {
            None
        }
    }

    /// Makes the package, without the modules that all Kongs of the options have. The version is that of the options, else that of
    /// a rockspec that was given as the path, else the newer one of handler and rockspec. Without any it is `0.0.0-<digest>`.
    ///
    /// # Errors
    /// `MULTIPLE_PLUGINS`, `ARCHIVE_NESTED`, `DECLARATION_INVALID`, and those of [`Package::new`].
    pub fn pack(self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        let ChosenPlugin {
            plugin,
            files,
            origins,
            mut beside,
            nearby,
            rockspec,
            version: listed,
            ..
        } = match self.found {
            Outcome::Plugin(chosen) => *chosen,
            Outcome::Several(names) => {
                let message = format!("it contains {} plugins: {}", names.len(), shown_all(&names));
                return Err(
                    Fault::new(Code::MULTIPLE_PLUGINS, message).hint("choose one with --name")
                );
            }
            Outcome::Inner { stem, .. } => {
                let message = format!("{stem:?} is an archive in an archive in an archive");
                return Err(refused(Code::ARCHIVE_NESTED, message));
            }
        };

        beside.retain(|module| {
            options.allow_shadow || !extras::is_on_all(&module.path, &options.kongs)
        });
        let left_out = nearby
            .into_iter()
            .filter(|path| beside.iter().all(|module| module.from != *path));
        let mut package = Package {
            left_out: left_out.take(MAX_LEFT_OUT).collect(),
            ..Package::new(plugin, files)?
        };
        package.nginx()?;

        let origins = beside
            .iter()
            .map(|module| (module.path.clone(), module.from.clone()))
            .chain(origins)
            .collect();
        if !beside.is_empty() {
            package = package.with_extras(
                beside
                    .into_iter()
                    .map(|module| (module.path, module.bytes))
                    .collect(),
            )?;
        }

        let found = version(naming::version_of_code(&package), listed, self.hints);
        if let Some(version) = options.version.clone().or(found) {
            package.version = version;
        }
        let (dependencies, oddities) = rockspec
            .map(|spec| (spec.dependencies, spec.oddities))
            .unwrap_or_default();
        Ok(LoadedPackage {
            package,
            origins,
            dependencies,
            oddities,
        })
    }
}
