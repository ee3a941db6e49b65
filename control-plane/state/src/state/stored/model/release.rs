//! A release in the cluster's catalogue: one version of a plugin, with the list of its files.

use std::collections::BTreeSet;

use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::PluginName;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::Runtime;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

/// An immutable (plugin, version, digest).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub plugin: PluginName,
    pub version: String,
    pub digest: Digest,
    pub files: Vec<FileEntry>,
    pub registered_at: Timestamp,
    /// An operation with this release has succeeded once, so it stays in the catalogue for a later
    /// undo.
    pub retained: bool,
    /// Only dry runs have uploaded or used it. While none runs, other content may take its version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub provisional: bool,
    /// Modules outside of the plugin's own directory. Their paths are relative to a Lua root.
    #[serde(default)]
    pub extras: Vec<FileEntry>,
    /// The nginx settings that the plugin declares to need.
    #[serde(default)]
    pub nginx: Vec<NginxSetting>,
    /// See [`kctl_protocol::signature`].
    #[serde(default)]
    pub signatures: BTreeSet<String>,
    /// The rock that the plugin came from. Only the first upload sets it, so that a later uploader
    /// cannot point its upgrades to another rock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<RockOrigin>>,
    /// Libraries from LuaRocks servers that were packed with it. Only the first upload sets them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub libraries: Vec<RockOrigin>,
}

impl Release {
    /// The bytes of all its files.
    pub fn size(&self) -> u64 {
        self.files
            .iter()
            .chain(&self.extras)
            .map(|file| file.size)
            .sum()
    }

    pub fn runtime(&self) -> Runtime {
        Runtime::of(self.files.iter().map(|file| &file.path))
    }
}

/// A rock that a release was packed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RockOrigin {
    /// `NAME` or `USER/NAME`.
    pub rock: String,
    pub version: String,
    pub server: String,
}
