//! A request to delete releases. The state remembers it, so that a retry gets its result.

use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use serde::{Deserialize, Serialize};

use super::operation::RequestKey;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneRecord {
    pub request: RequestKey,
    /// Sorted by plugin.
    pub releases: Vec<PrunedRelease>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrunedRelease {
    pub plugin: PluginName,
    pub version: String,
    pub digest: Digest,
    /// The bytes of all its files.
    pub size: u64,
}
