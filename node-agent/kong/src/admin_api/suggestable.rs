//! Reads the names to suggest for a misspelt plugin or consumer. A failure only loses the
//! suggestion.

use kctl_kong_config::exchange::{KongSnapshot, RequiredData, SuggestableNames};
use kctl_kong_config::scope::{ScopeIndex, ScopeKind};
use kctl_router::entities::stop_if;
use serde::Deserialize as _;

use super::{IfMissing, PAGE_SIZE, Workspace};

/// A Kong can have millions of consumers.
const MAX_CONSUMERS: usize = 5_000;

/// Reads the names of Kong's plugins if `snapshot` lacks a `required` one, and likewise those of
/// its consumers.
pub(super) async fn read(
    workspace: &Workspace<'_>,
    snapshot: &KongSnapshot,
    required: &RequiredData,
) -> SuggestableNames {
    let mut names = SuggestableNames::default();
    if required.wants_suggestions && lacks_plugin(snapshot, required) {
        let loaded = workspace
            .api
            .get_json("/plugins/enabled")
            .await
            .unwrap_or_default();
        names.plugins = Vec::deserialize(&loaded["enabled_plugins"]).unwrap_or_default();
    }
    if required.wants_suggestions && lacks_consumer(snapshot, required) {
        names.consumers = read_consumer_names(workspace).await;
    }
    names
}

async fn read_consumer_names(workspace: &Workspace<'_>) -> Vec<String> {
    let path = workspace.path("consumers");
    let mut names = Vec::new();
    let _best_effort = workspace
        .api
        .scan_rows(&path, PAGE_SIZE, IfMissing::NoRows, |id, row| {
            let name = row["username"].as_str().or(row["custom_id"].as_str());
            names.push(name.unwrap_or(id).to_owned());
            stop_if(names.len() >= MAX_CONSUMERS)
        })
        .await;
    names
}

/// The snapshot has a schema for each required plugin that Kong has loaded.
fn lacks_plugin(snapshot: &KongSnapshot, required: &RequiredData) -> bool {
    required
        .plugins
        .iter()
        .any(|plugin| !snapshot.schemas.contains_key(plugin))
}

fn lacks_consumer(snapshot: &KongSnapshot, required: &RequiredData) -> bool {
    if required.consumers.is_empty() {
        return false;
    }
    let index = ScopeIndex::new(&snapshot.objects);
    required
        .consumers
        .iter()
        .any(|name| index.find(ScopeKind::Consumer, name).is_err())
}
