//! A release in memory: a plugin's files, and the modules that are installed with it.

use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1::RockOrigin;
use kctl_protocol::spec::{Architecture, Runtime};

use crate::hash;
use crate::path::{full_path, is_native_library};

/// One file of a release with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackagedFile {
    pub entry: FileEntry,
    /// Empty for a Go executable if the package was read with [`Package::outline`], to save memory.
    pub bytes: Vec<u8>,
}

/// A plugin's files, after their paths and sizes were checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Package {
    pub plugin: PluginName,
    /// Not part of the digest. [`crate::load`] takes it from its options, the code or the rock. An
    /// artifact carries no version, so a package read from one has the version in the code.
    pub version: String,
    /// The files below `kong/plugins/NAME`, sorted by path, bytewise.
    pub files: Vec<PackagedFile>,
    /// Modules outside the plugin's own directory that are installed with it; sorted likewise.
    /// Their paths are relative to a directory of Lua's search path, such as `resty/jwt.lua`.
    pub extras: Vec<PackagedFile>,
    /// Files of the source that were not packed although the plugin may need them, such as Lua
    /// outside `kong/plugins/NAME`. At most 100 are listed, for warnings.
    pub left_out: Vec<String>,
    /// The rock and the rocks server that it came from; not part of the digest or the artifact.
    pub origin: Option<RockOrigin>,
    /// The same for the rocks of its dependencies.
    pub libraries: Vec<RockOrigin>,
}

impl Package {
    /// Whether packing it needs `--allow-native`.
    pub fn has_native_library(&self) -> bool {
        self.installed_files()
            .any(|(path, _)| is_native_library(&path))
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

    /// Identity of the release: plugin, files and modules beside it, encoded as `hash.rs`
    /// describes.
    pub fn digest(&self) -> Digest {
        hash::digest_with(
            &self.plugin,
            self.files.iter().map(|file| &file.entry),
            self.extras.iter().map(|file| &file.entry),
        )
    }

    /// All files with their paths on Lua's search path, in the order of the artifact.
    pub fn installed_files(&self) -> impl Iterator<Item = (String, &[u8])> {
        let plugin_files = self.files.iter().map(|file| {
            (
                full_path(&self.plugin, &file.entry.path),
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
