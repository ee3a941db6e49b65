//! The manifest of a directory that `kctl plugin export` wrote. Kong does not need it.
//!
//! The next export uses it to recognize its own files, and a container checks its fallback plugins
//! against it. Images keep the manifest for years, so its format must stay compatible.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::name::PluginName;
use crate::spec::ReleaseRef;

pub const MANIFEST: &str = "kctl-export.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportManifest {
    pub plugins: BTreeMap<PluginName, ExportedRelease>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedRelease {
    pub release: ReleaseRef,
    /// The plugin's own files and its other modules, relative to the directory.
    pub files: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub signatures: BTreeSet<String>,
}

impl ExportManifest {
    pub fn files(&self) -> BTreeSet<&String> {
        self.plugins
            .values()
            .flat_map(|plugin| &plugin.files)
            .collect()
    }
}
