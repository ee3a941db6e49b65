//! The view of a plugin's uploaded releases, with their signatures.

use std::collections::BTreeSet;

use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::signature;
use kctl_state::state::ClusterState;
use kctl_state::state::model::Release;

/// Releases of the plugin, oldest first. Leaves out uploads for a rehearsal, because clients
/// take a listed version for final, and may install its files.
pub fn releases(state: &ClusterState, plugin: &PluginName) -> Vec<v1::ReleaseView> {
    let mut releases: Vec<_> = state
        .releases
        .values()
        .filter(|release| release.plugin == *plugin && !release.provisional)
        .collect();
    releases.sort_by_key(|release| release.registered_at);
    releases
        .into_iter()
        .map(|listed| release(state, listed))
        .collect()
}

pub fn release(state: &ClusterState, release: &Release) -> v1::ReleaseView {
    let accepted_keys: BTreeSet<String> = state
        .groups
        .values()
        .flat_map(|group| group.signers.iter().cloned())
        .collect();
    let Release { plugin, digest, .. } = release;
    let mut signatures: Vec<String> = release.signatures.iter().cloned().collect();
    // Signatures by a key that some group accepts come first.
    signatures.sort_by_cached_key(|text| {
        signature::check(&accepted_keys, [text.as_str()], plugin, digest).is_err()
    });
    v1::ReleaseView {
        plugin: plugin.to_string(),
        version: release.version.clone(),
        digest: digest.to_string(),
        size: release.size(),
        signatures,
    }
}
