//! Loads a package from a path on disk.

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
use super::{KnownKong, Package, archive, around, artifact, directory, naming, published};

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
    pub(super) fn check(&self) -> Result<(), Fault> {
        match self.version.as_ref().filter(|version| !naming::is_version(version)) {
            None => Ok(()),
            Some(version) => {
                Err(refused(Code::VERSION_INVALID, format!("{version:?} is not a valid version")))
            }
        }
    }

    fn query<'a>(&'a self, stem: &'a str, archive: bool) -> Query<'a> {
        Query {
            wanted: self.name.as_ref(),
            allow_native: self.allow_native,
            ignore_rockspec: self.ignore_rockspec,
            kongs: (!self.allow_shadow).then_some(&self.kongs),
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
        Self { package, origins: Vec::new(), dependencies: Vec::new(), oddities: Vec::new() }
    }
}

/// What a source contains.
#[derive(Clone, Debug)]
pub enum Loaded {
    One(Box<LoadedPackage>),
    /// The names of its plugins, if [`LoadOptions::name`] has to choose one.
    Several(Vec<String>),
}

impl Loaded {
    /// # Errors
    /// `MULTIPLE_PLUGINS`.
    pub fn one(self) -> Result<LoadedPackage, Fault> {
        match self {
            Self::One(loaded) => Ok(*loaded),
            Self::Several(names) => {
                let message = format!("it contains {} plugins: {}", names.len(), shown_all(&names));
                Err(Fault::new(Code::MULTIPLE_PLUGINS, message).hint("choose one with --name"))
            }
        }
    }
}

/// Like [`load_all_about`], but returns only the package.
///
/// # Errors
/// `MULTIPLE_PLUGINS`, and those of [`load_all_about`].
pub fn load(path: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Package, Fault> {
    Ok(load_all_about(path, options, lua)?.one()?.package)
}

/// Packs a directory, a rock, a zip or a tar, compressed or not. The content decides which it is, not the name. A path
/// to a rockspec stands for the plugin that it lists.
///
/// Where a rockspec lists a plugin's handler, it decides the plugin's name and files. The version is that of
/// [`LoadOptions`], else that of a rockspec given as `path`, else the newer one of handler and rockspec. Without any it
/// is `0.0.0-<digest>`. Modules beside the plugin are included if its rock or rockspec has them or its code requires
/// them. Files that a release cannot hold are left out.
///
/// Writes nothing, blocks, and needs less than 64 MiB for any input. `lua` runs the rockspecs.
///
/// # Errors
/// About the source: `SOURCE_UNREADABLE`, `FILE_CHANGED`, `NOT_AN_ARCHIVE`, `ARCHIVE_TRUNCATED`, `ARCHIVE_CORRUPT`,
/// `ARCHIVE_TOO_LARGE`, `ARCHIVE_NESTED`, `ARCHIVE_ENCRYPTED`, `TOO_MANY_ENTRIES`. About what is in it: `PATH_ESCAPE`,
/// `PATH_TOO_LONG`, `PATH_INVALID`, `NAME_NOT_UTF8`, `DUPLICATE_PATH`, `CASE_COLLISION`, `LINK_NOT_ALLOWED`,
/// `SPECIAL_FILE_NOT_ALLOWED`, `MODE_NOT_ALLOWED`, `NATIVE_NOT_ALLOWED`, `BYTECODE_NOT_ALLOWED`. About the plugin:
/// `NO_PLUGIN_FOUND`, `PLUGIN_TWICE`, `NAME_MISMATCH`, `NAME_UNKNOWN`, `NAME_INVALID`,
/// `NAME_RESERVED`, `PLUGIN_BUNDLED`, `VERSION_INVALID`. About its rockspec: `ROCKSPEC_INVALID`, `ROCKSPEC_ENDLESS`,
/// `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_HOOKS`, `ROCKSPEC_NAME_MISMATCH`, `ROCKSPEC_MODULE_MISSING`. About its declaration:
/// `DECLARATION_INVALID`.
pub fn load_all_about(path: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Loaded, Fault> {
    options.check()?;

    let shown = path.to_string_lossy();
    let found = fs::metadata(path).map_err(|e| archive::unreadable(&e, &shown))?;
    let real = fs::canonicalize(path).map_err(|e| archive::unreadable(&e, &shown))?;
    let file_name = real.file_name().unwrap_or_default().to_string_lossy();
    let mut tree = Tree::new();

    if found.is_file() && file_name.ends_with(".rockspec") {
        let (sources, mut rockspec) = around::named(&real, lua)?;
        let stem = sources.file_name().unwrap_or_default().to_string_lossy();
        rockspec.dir = directory::read(&sources, &mut tree)?;
        let mut query = options.query(&stem, false);
        query.rockspec = Some(rockspec).filter(|_| !options.ignore_rockspec);
        return package(layout::find(tree, query, lua)?, VersionHints::Rockspec, options);
    }

    if found.is_dir() {
        let prefix = directory::read(path, &mut tree)?;
        let found = layout::find(tree, options.query(&file_name, false), lua)?;
        let above = match &found {
            Outcome::Plugin(chosen) if !options.ignore_rockspec => above(&real, &prefix, chosen, lua),
            _ => None,
        };
        if let (Outcome::Plugin(chosen), Some(above), None) = (&found, &above, &options.name)
            && chosen.is_bare
            && chosen.plugin.as_str() != above.plugin
        {
            let named = LoadOptions { name: Some(plugin_name(&above.plugin)?), ..options.clone() };
            return load_all_about(path, &named, lua);
        }
        return package(found, VersionHints::Above(above.and_then(|a| a.version)), options);
    }

    if !found.is_file() {
        return Err(refused(Code::NOT_AN_ARCHIVE, format!("{shown} is neither a file nor a directory")));
    }
    check_size(found.len())?;

    let mut unpacked = MAX_UNPACKED;
    let file = File::open(path).map_err(|e| archive::unreadable(&e, &shown))?;
    archive::read(file, &mut tree, &mut unpacked)?;
    let (found, version) = find_in_archive(tree, unpacked, &file_name, options, lua)?;
    package(found, version, options)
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
) -> Result<(Outcome, VersionHints), Fault> {
    let stem = naming::stem(file_name);
    let rock = naming::version_of_rock(stem).filter(|_| file_name.ends_with(".rock"));

    let found = match layout::find(tree, options.query(stem, true), lua)? {
        Outcome::Inner { stem, bytes, rockspecs } => {
            let mut tree = Tree::new();
            archive::read(Cursor::new(bytes), &mut tree, &mut unpacked)?;
            layout::find(tree, Query { outer: rockspecs, ..options.query(&stem, true) }, lua)?
        }
        plugin => plugin,
    };
    Ok((found, VersionHints::Name(rock)))
}

/// Packs a rock of a server. Only the rockspec at its top counts; the sources often have those of other versions too.
///
/// # Errors
/// Those of [`load_all_about`].
pub fn load_published(rock: &Path, options: &LoadOptions, lua: &dyn Evaluator) -> Result<Loaded, Fault> {
    options.check()?;
    let (tree, Some(rockspec)) = published::open(rock, lua)? else {
        return load_all_about(rock, options, lua);
    };

    let stem = rockspec.stem.clone();
    let rockspec = Some(rockspec).filter(|_| !options.ignore_rockspec);
    let found = layout::find(tree, Query { rockspec, ..options.query(&stem, true) }, lua)?;
    package(found, VersionHints::Rockspec, options)
}

/// What is known about the version from outside the tree.
pub(super) enum VersionHints {
    /// The user gave a rockspec. Its version counts, whatever the handler says.
    Rockspec,
    /// The version in a rockspec above the given directory.
    Above(Option<String>),
    /// The version in the rock's file name.
    Name(Option<String>),
}

/// The contents of a rockspec above the directory, unless one inside it lists the plugin.
fn above(dir: &Path, prefix: &str, chosen: &ChosenPlugin, lua: &dyn Evaluator) -> Option<ParentRockspec> {
    if chosen.version.as_ref().is_some_and(|(_, lists)| *lists) {
        return None;
    }
    let handler = |mark: &&str| {
        let placed = artifact::full_path(&chosen.plugin, mark);
        chosen.origins.iter().find(|(to, _)| *to == placed)
    };
    let (placed, from) = layout::MARKS.iter().find_map(handler)?;
    let file = fs::canonicalize(dir.join(from.strip_prefix(prefix)?.trim_start_matches('/'))).ok()?;
    around::listed_above(dir, &file, placed, lua)
}

/// Chooses the version. If rockspec and handler differ, one of them was not updated, so the newer one counts.
fn version(code: Option<String>, rockspec: Option<(String, bool)>, said: VersionHints) -> Option<String> {
    let (is_named, rockspec, rock) = match said {
        VersionHints::Rockspec => (true, rockspec, None),
        VersionHints::Above(above) => (false, above.map(|version| (version, true)).or(rockspec), None),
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

pub(super) fn package(found: Outcome, said: VersionHints, options: &LoadOptions) -> Result<Loaded, Fault> {
    let chosen = match found {
        Outcome::Plugin(chosen) => *chosen,
        Outcome::Several(names) => return Ok(Loaded::Several(names)),
        Outcome::Inner { stem, .. } => {
            return Err(refused(
                Code::ARCHIVE_NESTED,
                format!("{stem:?} is an archive in an archive in an archive"),
            ));
        }
    };
    let mut package = Package::new(chosen.plugin, chosen.files)?;
    package.nginx()?;
    if !chosen.beside.is_empty() {
        package = package.with_extras(chosen.beside)?;
    }
    package.left_out = chosen.left_out;
    let code = naming::version_of_code(&package);
    let found = version(code, chosen.version, said);
    if let Some(version) = options.version.clone().or(found) {
        package.version = version;
    }
    let rockspec = chosen.rockspec;
    Ok(Loaded::One(Box::new(LoadedPackage {
        dependencies: rockspec.iter().flat_map(|r| r.dependencies.clone()).collect(),
        oddities: rockspec.iter().flat_map(|r| r.oddities.clone()).collect(),
        origins: chosen.origins,
        package,
    })))
}
