//! The manifest of a directory that `kctl plugin export` wrote. Kong does not need it.
//!
//! The next export finds its own files by it, and a container checks its fallback against it. Images keep it for years, so
//! it is stored data.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::name::PluginName;
use crate::spec::ReleaseRef;

pub const MANIFEST: &str = "kctl-export.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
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

impl Manifest {
    pub fn files(&self) -> BTreeSet<&String> {
        self.plugins
            .values()
            .flat_map(|plugin| &plugin.files)
            .collect()
    }
}
