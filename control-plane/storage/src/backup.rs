//! Backups: one tar file with the replicated state at one log index, and every artifact that the
//! state names.
//!
//! ```text
//! kctl-backup.json         {"format":1,…}, which marks the file as a backup
//! state                    the state, encoded as in a snapshot
//! artifacts/<hex>.tar      the files of one release
//! artifacts/<hex>.sealed   encrypted plugin configurations that a removal deleted from Kong
//! manifest.json            versions, epoch, index, and the sha256 of the state and each artifact
//! manifest.sha256          sha256 of the manifest
//! ```
//!
//! If the members have a `sealing_key_file`, its key is needed to read the `.sealed` entries.
//!
//! The manifest comes last, so a backup can be streamed while its parts are read, and a truncated
//! one has no manifest.
//!
//! The state is a copy that a quorum confirmed.

pub mod read;
pub mod restore;
pub mod write;

use kctl_protocol::digest::Digest;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Format version. Raise it on an incompatible change of the file or of the state in it.
pub const FORMAT: u32 = 1;

const MARKER_ENTRY: &str = "kctl-backup.json";
const STATE_ENTRY: &str = "state";
const ARTIFACTS_PREFIX: &str = "artifacts/";
const MANIFEST_ENTRY: &str = "manifest.json";
const CHECKSUM_ENTRY: &str = "manifest.sha256";

/// The first entry of the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FormatMarker {
    format: u32,
    /// Version of the member that wrote it.
    kctl: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    pub format: u32,
    /// Version of the member that wrote it.
    pub kctl: String,
    /// RFC 3339.
    pub created_at: String,
    /// The epoch of the cluster. A restore begins a new one.
    pub epoch: u64,
    /// Last log index that the state contains.
    pub index: u64,
    /// Log index of the last entry that changed the desired state of any node.
    pub generation: u64,
    pub plugins: Vec<BackedUpPlugin>,
    pub nodes: usize,
    pub releases: usize,
    /// Operations that were running; restoring aborts them.
    pub live_operations: Vec<OperationId>,
    /// The state and the artifacts, in the order of the file.
    pub parts: Vec<BackupEntry>,
}

/// A plugin that was installed when the backup was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedUpPlugin {
    pub name: String,
    pub version: String,
    pub group: String,
    pub digest: String,
}

/// One entry of the tar file: the state or an artifact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEntry {
    pub name: String,
    /// In bytes.
    pub size: u64,
    pub sha256: Digest,
}

impl BackupManifest {
    /// Describes the state. The writer adds the parts as it writes them.
    fn new(state: &kctl_state::state::ClusterState, index: u64, at: Timestamp) -> Self {
        let mut plugins = Vec::new();
        for (group_name, group) in &state.groups {
            for (name, plugin) in &group.plugins {
                // A plugin has no release until its first install has ended.
                let Some(digest) = plugin.release else {
                    continue;
                };
                let release = state.releases.get(&digest);
                plugins.push(BackedUpPlugin {
                    name: name.to_string(),
                    version: release
                        .map(|release| release.version.clone())
                        .unwrap_or_default(),
                    group: group_name.to_string(),
                    digest: digest.to_string(),
                });
            }
        }

        Self {
            format: FORMAT,
            kctl: env!("CARGO_PKG_VERSION").into(),
            created_at: at.to_string(),
            epoch: state.epoch,
            index,
            generation: state.generation,
            plugins,
            nodes: state.nodes.len(),
            releases: state.releases.len(),
            live_operations: state.live_operations().map(|o| o.id.clone()).collect(),
            parts: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
