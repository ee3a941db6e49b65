//! The rocks and Lua modules that come with a node's installation of Kong.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The rocks that a Kong ships, itself included: `version-revision` by name.
pub type KongRocks = BTreeMap<String, String>;

/// What an agent found on its node. An empty part is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KongLibraries {
    pub rocks: KongRocks,
    /// The modules of Kong, its bundled plugins, its libraries and OpenResty, without a final
    /// `.init`.
    pub modules: BTreeSet<String>,
}

impl KongLibraries {
    /// The bytes of all names and versions.
    pub fn size(&self) -> usize {
        let rocks = self
            .rocks
            .iter()
            .flat_map(|(name, version)| [name, version]);
        rocks.chain(&self.modules).map(String::len).sum()
    }
}
