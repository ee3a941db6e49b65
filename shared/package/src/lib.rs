//! Packs a plugin from a directory, rock or archive, and converts packages to artifacts and back.
//!
//! ```text
//! directory, rock, zip or tar
//!   ─▶ tree      in memory, with checked names and bounded size
//!   ─▶ layout    which files are the plugin's (`naming` finds its name and version)
//!   ─▶ Package
//!  ◀─▶ artifact  the canonical tar, which the cluster stores
//! ```
//!
//! A *Lua root* is a directory on Lua's search path: the plugin is installed as `kong/plugins/NAME`
//! below it. *Extra modules* are the other Lua files that are installed with the plugin.
//!
//! All input counts as hostile until it is a [`Package`]: readers stream, stop at the first error
//! and never hold more than [`limits`] allows. This crate runs no Lua. The caller's [`Evaluator`]
//! runs rockspecs, and Kong and the linter judge the code. Only [`go`] writes to disk and starts a
//! process.

mod archive;
mod artifact;
mod check;
mod clashes;
mod common_folders;
mod declaration;
pub mod diff;
mod directory;
mod error;
mod extras;
mod format;
pub mod go;
mod hash;
mod import;
mod known_kong;
mod layout;
pub mod limits;
mod links;
mod lua;
mod naming;
pub mod native;
mod path;
mod published;
pub mod rock;
mod rockspec;
mod rockspec_lookup;
mod source;
mod tar;
mod tree;
pub mod upload;
pub mod vault;
mod zip;

use kctl_shared::digest::{Digest, FileEntry};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::proto::v1::RockOrigin;
use kctl_shared::spec::{Architecture, Runtime};

pub use archive::check_archive;
pub use clashes::{Clash, OtherRelease, find_clashes};
pub use declaration::DECLARATION_FILE;
pub use error::{packing_error, parse_plugin_name};
pub use extras::{add_dependencies, ensure_no_shadows, find_shadowed_kong, module_name};
pub use hash::{hash_release, hash_tree};
pub use import::{ImportedPackage, import};
pub use known_kong::KnownKong;
pub use lua::{Mention, Require, Scan, Span, Token, tokenize, visit_strings};
pub use naming::{MAX_VERSION, is_version};
pub use published::{RockContents, is_built_rock, rockspec_of};
pub use rockspec::{Evaluator, Key, NoEvaluator, RockSource, RockspecGlobals, RockspecInfo, Value};
pub use rockspec_lookup::sources_of;
pub use source::{LoadOptions, LoadedPackage, Sources, load, read, read_published};

/// One file of a release with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackagedFile {
    pub entry: FileEntry,
    /// Empty for an executable of a [`Package::outline`].
    pub bytes: Vec<u8>,
}

/// A plugin's files, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Package {
    pub plugin: PluginName,
    /// For people and for the catalogue; not part of the digest. [`load`] takes it from its
    /// options, the code or the rock. An artifact carries no version, so a package read from one
    /// has the version in the code.
    pub version: String,
    /// Sorted by path, bytewise.
    pub files: Vec<PackagedFile>,
    /// Modules outside the plugin's own directory that are installed with it; paths relative to a
    /// Lua root, sorted likewise.
    pub extras: Vec<PackagedFile>,
    /// Files beside the plugin that are not part of the release but may have been meant to be (at
    /// most 100): Lua outside `kong/plugins/NAME`, and files other than Lua around a handler.lua
    /// that is in no `kong/plugins`.
    pub left_out: Vec<String>,
    /// The rock of a server that it was packed from; not part of the digest or the artifact.
    pub origin: Option<RockOrigin>,
    /// The same for the rocks of its dependencies.
    pub libraries: Vec<RockOrigin>,
}

impl Package {
    /// Checks the files and puts them in order. The version is the code's own, or `0.0.0-<digest>`.
    ///
    /// # Errors
    /// `NO_PLUGIN_FOUND`, `ARCHIVE_TOO_LARGE`, `PATH_TOO_LONG`, `PATH_ESCAPE`, `PATH_INVALID`,
    /// `DUPLICATE_PATH`, `CASE_COLLISION`, `BYTECODE_NOT_ALLOWED`.
    pub fn new(plugin: PluginName, files: Vec<(String, Vec<u8>)>) -> Result<Self, Fault> {
        check::check_plugin_files(&plugin, &files)?;
        Ok(Self::from_checked_files(plugin, sort_and_hash(files)))
    }

    fn from_checked_files(plugin: PluginName, files: Vec<PackagedFile>) -> Self {
        let mut package = Self {
            plugin,
            version: String::new(),
            files,
            extras: Vec::new(),
            left_out: Vec::new(),
            origin: None,
            libraries: Vec::new(),
        };
        package.version =
            naming::version_of_code(&package).unwrap_or_else(|| package.generated_version());
        package
    }

    pub fn runtime(&self) -> Runtime {
        Runtime::of(self.files.iter().map(|file| &file.entry.path))
    }

    /// The architectures that it has an executable for.
    pub fn architectures(&self) -> Vec<Architecture> {
        Architecture::all_in(&self.plugin, self.files.iter().map(|file| &file.entry))
    }

    /// The version of a plugin that names none.
    pub fn generated_version(&self) -> String {
        format!("0.0.0-{}", self.digest().short())
    }

    /// Adds or replaces a file below `kong/plugins/NAME`.
    fn with_file(mut self, path: &str, bytes: Vec<u8>) -> Result<Self, Fault> {
        let others = self
            .files
            .into_iter()
            .filter(|file| file.entry.path != path)
            .map(|file| (file.entry.path, file.bytes));
        let files: Vec<_> = others.chain([(path.to_owned(), bytes)]).collect();
        check::check_plugin_files(&self.plugin, &files)?;
        self.files = sort_and_hash(files);
        Ok(self.with_fresh_version())
    }

    /// Lets a generated version follow the digest, after a change of the files.
    fn with_fresh_version(mut self) -> Self {
        if self.version.starts_with("0.0.0-") {
            self.version = self.generated_version();
        }
        self
    }

    /// Identity of the release: plugin, files and modules beside it, encoded as `hash.rs`
    /// describes.
    pub fn digest(&self) -> Digest {
        hash::digest_with(
            &self.plugin,
            self.files.iter().map(|file| &file.entry),
            self.extras.iter().map(|file| &file.entry),
        )
    }

    /// All files with their paths relative to a Lua root, in the order of the artifact.
    pub fn installed_files(&self) -> impl Iterator<Item = (String, &[u8])> {
        let plugin_files = self.files.iter().map(|file| {
            (
                artifact::full_path(&self.plugin, &file.entry.path),
                file.bytes.as_slice(),
            )
        });
        plugin_files.chain(
            self.extras
                .iter()
                .map(|file| (file.entry.path.clone(), file.bytes.as_slice())),
        )
    }

    /// The content of one file, by its path below `kong/plugins/NAME`.
    pub fn file(&self, path: &str) -> Option<&[u8]> {
        self.files
            .iter()
            .find(|file| file.entry.path == path)
            .map(|file| file.bytes.as_slice())
    }
}

fn sort_and_hash(mut files: Vec<(String, Vec<u8>)>) -> Vec<PackagedFile> {
    files.sort_by(|(a, _), (b, _)| a.cmp(b));
    files
        .into_iter()
        .map(|(path, bytes)| PackagedFile {
            entry: FileEntry {
                path,
                sha256: Digest::of(&bytes),
                size: bytes.len() as u64,
            },
            bytes,
        })
        .collect()
}
