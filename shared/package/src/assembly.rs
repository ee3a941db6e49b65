//! Makes a [`Package`] of files: checks, sorts and hashes them, and finds its version.

use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Runtime;

use crate::package::{Package, PackagedFile};
use crate::{check, go, naming};

impl Package {
    /// Checks the files and puts them in order. The version is the code's own, or `0.0.0-<digest>`.
    ///
    /// # Errors
    /// `NO_PLUGIN_FOUND`, `ARCHIVE_TOO_LARGE`, `PATH_TOO_LONG`, `PATH_ESCAPE`, `PATH_INVALID`,
    /// `DUPLICATE_PATH`, `CASE_COLLISION`, `BYTECODE_NOT_ALLOWED`.
    pub fn new(plugin: PluginName, files: Vec<(String, Vec<u8>)>) -> Result<Self, Fault> {
        check_plugin_files(&plugin, &files)?;
        Ok(Self::from_checked_files(plugin, sort_and_hash(files)))
    }

    pub(super) fn from_checked_files(plugin: PluginName, files: Vec<PackagedFile>) -> Self {
        let mut package = Self {
            plugin,
            // Set below, because the version is derived from the package.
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

    /// Adds or replaces a file below `kong/plugins/NAME`.
    pub(super) fn with_file(mut self, path: &str, bytes: Vec<u8>) -> Result<Self, Fault> {
        let others = self
            .files
            .into_iter()
            .filter(|file| file.entry.path != path)
            .map(|file| (file.entry.path, file.bytes));
        let files: Vec<_> = others.chain([(path.to_owned(), bytes)]).collect();
        check_plugin_files(&self.plugin, &files)?;
        self.files = sort_and_hash(files);
        Ok(self.with_fresh_version())
    }

    /// Lets a generated version follow the digest, after a change of the files.
    pub(super) fn with_fresh_version(mut self) -> Self {
        let is_generated = self.version.starts_with("0.0.0-");
        if is_generated {
            self.version = self.generated_version();
        }
        self
    }
}

fn check_plugin_files(plugin: &PluginName, files: &[(String, Vec<u8>)]) -> Result<(), Fault> {
    if Runtime::of(files.iter().map(|(path, _)| path)) == Runtime::Go {
        go::check_files(plugin, files)
    } else {
        check::check_lua_files(plugin, files)
    }
}

pub(super) fn sort_and_hash(mut files: Vec<(String, Vec<u8>)>) -> Vec<PackagedFile> {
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
