//! Deletes releases from the catalogue, and says which ones must stay.
//!
//! Members then delete the files by themselves. Histories and the audit log keep their records.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_label::OperationLabel;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::time::Timestamp;

use super::command::{Event, Rejection};
use super::history::{HistoryEntry, find_undo_target};
use super::model::{ClusterState, Release};
use super::operation::RequestKey;
use super::rejections::id_reused;

pub use super::stored::pruning::{PruneRecord, PrunedRelease};

/// How many requests the state remembers for their retries.
const KEPT_PRUNES: usize = 100;

/// Why a release must stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeepReason {
    Operation(OperationLabel),
    Group(GroupName),
    /// A later step of this change installs it.
    Change(GroupName, u32),
    /// The node has missed a change. Only the leader knows that, from the agent's report.
    Node(NodeId),
    Undo(GroupName),
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operation(label) => write!(f, "{label} uses it"),
            Self::Group(group) => write!(f, "group {group} runs it"),
            Self::Change(group, number) => {
                write!(f, "change {number} of group {group} will install it")
            }
            Self::Node(node) => write!(f, "node {node} still runs it"),
            Self::Undo(group) => write!(f, "the next undo in group {group} returns to it"),
        }
    }
}

impl KeepReason {
    pub fn to_rejection(&self, release: &Release) -> Rejection {
        let Release {
            plugin, version, ..
        } = release;
        let hint = match self {
            Self::Operation(label) => format!("wait for its end: {}", label.suggest_watch()),
            Self::Group(group) => format!(
                "first install another release, or: {}",
                SuggestedCommand::new("plugin remove")
                    .arg(plugin)
                    .all_nodes()
                    .group(group)
            ),
            Self::Change(group, number) => format!(
                "wait for its end: {}",
                SuggestedCommand::new("history").arg(number).group(group)
            ),
            Self::Node(node) => {
                format!("let it catch up, or decommission it: kctl node get {node}")
            }
            Self::Undo(_) => {
                format!("to delete it anyway: kctl plugin prune {plugin}@{version} --give-up-undo")
            }
        };
        let message = format!("{plugin} {version} cannot be deleted: {self}");
        Rejection::new(Code::RELEASE_NEEDED, message).hint(hint)
    }
}

/// A reason in the replicated state to keep the release; a present use comes before an undo. With
/// `gives_up_undo`, the user accepts that the next undo becomes impossible.
pub fn find_keep_reason(
    state: &ClusterState,
    release: &Release,
    gives_up_undo: bool,
) -> Option<KeepReason> {
    let Release { plugin, digest, .. } = release;
    for (name, group) in &state.groups {
        for change in &group.changes {
            if change.pending_releases().any(|pending| pending == *digest) {
                return Some(KeepReason::Change(name.clone(), change.number));
            }
        }
        let Some(record) = group.plugins.get(plugin) else {
            continue;
        };
        if let Some(operation) = state.running_operation(record)
            && (operation.release == *digest || operation.previous == Some(*digest))
        {
            return Some(KeepReason::Operation(state.label(operation)));
        }
        if record.release == Some(*digest) {
            return Some(KeepReason::Group(name.clone()));
        }
    }
    if gives_up_undo {
        return None;
    }
    for (name, group) in &state.groups {
        if let Some(history) = group.history.get(plugin)
            && find_release_after_undo(history) == Some(*digest)
        {
            return Some(KeepReason::Undo(name.clone()));
        }
    }
    None
}

/// The release that the next undo would install, if it would install one.
fn find_release_after_undo(history: &[HistoryEntry]) -> Option<Digest> {
    let target = find_undo_target(history)?;
    // The history entry of a removal names the removed release. Right after "remove v1", an undo
    // brings v1 back. But after "remove v1, install v2", going back would install nothing.
    let is_earlier_removal = target.is_removal() && history.last() != Some(target);
    (!is_earlier_removal).then_some(target.release)
}

/// Those of `releases` that are not among the `keep` last used of their plugin, oldest first.
///
/// A release is `retained` once an operation with it has succeeded. Each plugin keeps `keep` of
/// those and `keep` others, so that mere uploads cannot displace a retained release.
pub fn list_older<'a>(
    state: &ClusterState,
    releases: impl Iterator<Item = &'a Release>,
    keep: usize,
) -> Vec<&'a Release> {
    let mut buckets = BTreeMap::<_, Vec<&Release>>::new();
    for release in releases {
        let key = (&release.plugin, release.retained);
        buckets.entry(key).or_default().push(release);
    }

    let mut older = Vec::new();
    for mut bucket in buckets.into_values() {
        bucket.sort_by_cached_key(|release| Reverse(last_use(state, release)));
        older.extend(bucket.into_iter().skip(keep).rev());
    }
    older
}

/// When the release was last installed or removed, else when it was uploaded.
fn last_use(state: &ClusterState, release: &Release) -> Timestamp {
    state
        .groups
        .values()
        .filter_map(|group| group.history.get(&release.plugin))
        .flatten()
        .filter(|entry| entry.release == release.digest)
        .map(|entry| entry.at)
        .fold(release.registered_at, Timestamp::max)
}

/// Applies `PruneReleases`. Unlike [`prune_batch`], it has one plugin and no request id.
/// `releases` maps digests to versions. Skips already deleted ones, so two requests may overlap.
pub(super) fn prune(
    state: &mut ClusterState,
    plugin: &PluginName,
    releases: &BTreeMap<Digest, String>,
    gives_up_undo: bool,
) -> Result<Vec<Event>, Rejection> {
    ensure_unneeded(state, releases.keys(), gives_up_undo)?;
    Ok(vec![delete(state, plugin, releases)])
}

/// Applies `PruneBatch`: deletes the releases of all plugins of a request, all or none. A retry
/// deletes nothing, not even a release that was uploaded again.
pub(super) fn prune_batch(
    state: &mut ClusterState,
    record: PruneRecord,
    gives_up_undo: bool,
) -> Result<Vec<Event>, Rejection> {
    if find_repeated(state, &record.request)?.is_some() {
        return Ok(Vec::new());
    }
    let digests = record.releases.iter().map(|release| &release.digest);
    ensure_unneeded(state, digests, gives_up_undo)?;

    let events = group_by_plugin(&record.releases)
        .iter()
        .map(|(plugin, releases)| delete(state, plugin, releases))
        .collect();
    state.prunes.push(record);
    if state.prunes.len() > KEPT_PRUNES {
        state.prunes.remove(0);
    }
    Ok(events)
}

/// The record of the first request with this id, if `request` is a retry.
///
/// # Errors
/// `REQUEST_ID_REUSED`.
pub fn find_repeated<'a>(
    state: &'a ClusterState,
    request: &RequestKey,
) -> Result<Option<&'a PruneRecord>, Rejection> {
    let first = state
        .prunes
        .iter()
        .find(|record| record.request.id == request.id);
    let is_reused = match first {
        Some(record) => record.request.body != request.body,
        // `requests` has the ids that operations and interventions have used.
        None => state.requests.contains_key(&request.id),
    };
    if is_reused {
        return Err(id_reused(&request.id));
    }
    Ok(first)
}

/// For each plugin, the versions of its releases by digest.
pub fn group_by_plugin(
    releases: &[PrunedRelease],
) -> BTreeMap<PluginName, BTreeMap<Digest, String>> {
    let mut plugins = BTreeMap::<_, BTreeMap<_, _>>::new();
    for release in releases {
        let versions = plugins.entry(release.plugin.clone()).or_default();
        versions.insert(release.digest, release.version.clone());
    }
    plugins
}

fn ensure_unneeded<'a>(
    state: &ClusterState,
    digests: impl Iterator<Item = &'a Digest>,
    gives_up_undo: bool,
) -> Result<(), Rejection> {
    for release in digests.filter_map(|digest| state.releases.get(digest)) {
        if let Some(reason) = find_keep_reason(state, release, gives_up_undo) {
            return Err(reason.to_rejection(release));
        }
    }
    Ok(())
}

fn delete(
    state: &mut ClusterState,
    plugin: &PluginName,
    releases: &BTreeMap<Digest, String>,
) -> Event {
    state
        .releases
        .retain(|digest, _| !releases.contains_key(digest));
    Event::ReleasesPruned {
        plugin: plugin.to_string(),
        count: releases.len(),
    }
}
