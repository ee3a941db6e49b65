//! Chooses the releases that a request or the setting `keep_releases` deletes.
//!
//! A release that the request selects stays if there is a [`KeepReason`] for it: a group, a node or
//! an operation uses it, or the next undo would return to it. With `--give-up-undo`, the last
//! reason does not count.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::model::Release;
use kctl_state::state::operation::{NodeVerdict, RequestKey};
use kctl_state::state::pruning::{self, KeepReason, PruneRecord, PrunedRelease};
use kctl_state::state::rejections::id_reused;
use kctl_state::state::{ClusterState, Command};
use kctl_views::ViewSources;

use crate::request;

/// A planned deletion, and the answer that describes it.
#[derive(Debug, Default)]
pub struct Pruning {
    pub commands: Vec<Command>,
    /// The releases whose files the members delete afterwards.
    pub digests: BTreeSet<Digest>,
    pub response: v1::PruneResponse,
}

/// Plans the deletion of one named release, or of all but the newest few.
///
/// # Errors
/// `RELEASE_NEEDED`, `ARTIFACT_NOT_FOUND`, `INVALID_REQUEST`, `INVALID_REQUEST_ID`,
/// `REQUEST_ID_REUSED`.
pub fn plan(sources: ViewSources<'_>, request: &v1::PruneRequest) -> Result<Pruning, Fault> {
    let key = read_key(request)?;
    if let Some(key) = &key
        && let Some(first) = pruning::find_repeated(sources.state, key)?
    {
        return answer_retry(sources, request, first);
    }
    let recorded_key = if request.dry_run { None } else { key };
    plan_deletion(sources, request, recorded_key)
}

/// The key by which a retry is recognized. `None` without an id.
fn read_key(request: &v1::PruneRequest) -> Result<Option<RequestKey>, Fault> {
    if request.request_id.is_empty() {
        return Ok(None);
    }
    let id = request::parse_request_id(&request.request_id)?;
    // The command sends a dry run, and then the digests that its user has confirmed. Both requests
    // get the same key, so that a repeat of the whole command is a retry.
    let body = request::body_hash(&v1::PruneRequest {
        request_id: id.clone(),
        dry_run: false,
        only_digests: Vec::new(),
        ..request.clone()
    });
    Ok(Some(RequestKey { id, body }))
}

/// Lists what the first request has deleted, and which releases are needed now.
fn answer_retry(
    sources: ViewSources<'_>,
    request: &v1::PruneRequest,
    first: &PruneRecord,
) -> Result<Pruning, Fault> {
    let mut pruning = Pruning::default();
    for release in &first.releases {
        // The key leaves out `only_digests`, so compare them here.
        if !is_confirmed(request, &release.digest) {
            return Err(id_reused(&first.request.id));
        }
        let is_uploaded_again = sources.state.releases.contains_key(&release.digest);
        if !is_uploaded_again {
            pruning.digests.insert(release.digest);
        }
        pruning.response.pruned.push(v1::ReleaseView {
            plugin: release.plugin.to_string(),
            version: release.version.clone(),
            digest: release.digest.to_string(),
            signatures: Vec::new(),
            size: release.size,
        });
    }
    // This fails if the named release or plugin is gone.
    if let Ok(present) = plan_deletion(sources, request, None) {
        pruning.response.needed = present.response.needed;
    }
    Ok(pruning)
}

/// Whether the user has confirmed this deletion. An empty list allows all.
fn is_confirmed(request: &v1::PruneRequest, digest: &Digest) -> bool {
    request.only_digests.is_empty() || request.only_digests.contains(&digest.to_string())
}

fn plan_deletion(
    sources: ViewSources<'_>,
    request: &v1::PruneRequest,
    key: Option<RequestKey>,
) -> Result<Pruning, Fault> {
    let reason = request::parse_reason(&request.reason)?;
    let releases = list_releases(sources.state, &request.name)?;
    let has_version = !request.version.is_empty();
    let names_one_release = has_version && !request.name.is_empty();
    let mut candidates = match request.keep {
        Some(keep) if !has_version => {
            pruning::list_older(sources.state, releases.into_iter(), keep as usize)
        }
        None if names_one_release => {
            let release = find_named_release(releases, request)?;
            if let Some(keep_reason) = find_keep_reason(sources, release, request.give_up_undo) {
                return Err(keep_reason.to_rejection(release));
            }
            vec![release]
        }
        _ => {
            let message = "name either one release, or how many to keep";
            return Err(Fault::new(Code::INVALID_REQUEST, message)
                .hint("set `name` and `version`, or `keep`"));
        }
    };
    candidates.retain(|release| is_confirmed(request, &release.digest));
    Ok(select_unneeded(
        sources,
        &candidates,
        request.give_up_undo,
        &reason,
        key,
    ))
}

/// Plans the deletions for `keep_releases`. Counts only releases with the flag `retained`, which a
/// successful install sets. Any other release may still be waiting for its install.
pub fn plan_retention(sources: ViewSources<'_>, keep: usize) -> Pruning {
    let once_installed = sources
        .state
        .releases
        .values()
        .filter(|release| release.retained);
    let candidates = pruning::list_older(sources.state, once_installed, keep);
    let gives_up_undo = false;
    select_unneeded(
        sources,
        &candidates,
        gives_up_undo,
        &format!("keep_releases = {keep}"),
        None,
    )
}

/// The releases of the plugin, or all if `name` is empty.
fn list_releases<'a>(state: &'a ClusterState, name: &str) -> Result<Vec<&'a Release>, Fault> {
    let mut releases: Vec<&Release> = state.releases.values().collect();
    if name.is_empty() {
        return Ok(releases);
    }
    let plugin = request::parse_plugin(name)?;
    releases.retain(|release| release.plugin == plugin);
    if releases.is_empty() {
        return Err(unknown_release(&format!("of {plugin}")));
    }
    Ok(releases)
}

fn find_named_release<'a>(
    releases: Vec<&'a Release>,
    request: &v1::PruneRequest,
) -> Result<&'a Release, Fault> {
    releases
        .into_iter()
        .find(|release| release.version == request.version)
        .ok_or_else(|| unknown_release(&format!("{} of {}", request.version, request.name)))
}

fn unknown_release(which: &str) -> Fault {
    Fault::new(
        Code::ARTIFACT_NOT_FOUND,
        format!("the cluster has no release {which}"),
    )
    .hint("list all releases: kctl plugin prune --keep 0 --dry-run")
}

/// Plans to delete the `candidates` that nothing needs. They must be sorted by plugin.
fn select_unneeded(
    sources: ViewSources<'_>,
    candidates: &[&Release],
    gives_up_undo: bool,
    reason: &str,
    key: Option<RequestKey>,
) -> Pruning {
    let mut pruning = Pruning::default();
    let mut unneeded = Vec::new();
    for release in candidates {
        let view = kctl_views::release(sources.state, release);
        match find_keep_reason(sources, release, gives_up_undo) {
            Some(keep_reason) => pruning.response.needed.push(v1::NeededRelease {
                release: Some(view),
                reason: keep_reason.to_string(),
            }),
            None => {
                pruning.response.pruned.push(view);
                pruning.digests.insert(release.digest);
                unneeded.push(PrunedRelease {
                    plugin: release.plugin.clone(),
                    version: release.version.clone(),
                    digest: release.digest,
                    size: release.size(),
                });
            }
        }
    }
    pruning.commands = build_commands(unneeded, gives_up_undo, reason, key);
    pruning
}

/// One command that records the request's key, or without a key one for each plugin.
///
/// The key is recorded even without releases: by the time of a retry, there may be some.
fn build_commands(
    releases: Vec<PrunedRelease>,
    gives_up_undo: bool,
    reason: &str,
    key: Option<RequestKey>,
) -> Vec<Command> {
    if let Some(request) = key {
        return vec![Command::PruneBatch {
            record: PruneRecord { request, releases },
            gives_up_undo,
            reason: reason.to_owned(),
        }];
    }
    pruning::group_by_plugin(&releases)
        .into_iter()
        .map(|(plugin, releases)| Command::PruneReleases {
            plugin,
            releases,
            gives_up_undo,
            reason: reason.to_owned(),
        })
        .collect()
}

fn find_keep_reason(
    sources: ViewSources<'_>,
    release: &Release,
    gives_up_undo: bool,
) -> Option<KeepReason> {
    match pruning::find_keep_reason(sources.state, release, gives_up_undo) {
        None => find_node_with(sources, release),
        // Prefer to name a node. The error for an undo suggests `--give-up-undo`, which would not
        // help while a node needs the release too.
        Some(undo @ KeepReason::Undo(_)) => find_node_with(sources, release).or(Some(undo)),
        Some(other) => Some(other),
    }
}

/// Finds a node that may still run the release, and is staying in the cluster.
fn find_node_with(sources: ViewSources<'_>, release: &Release) -> Option<KeepReason> {
    find_running_node(sources, release).or_else(|| find_excused_node(sources, release))
}

fn find_running_node(sources: ViewSources<'_>, release: &Release) -> Option<KeepReason> {
    sources.fleet.reports.iter().find_map(|(node, report)| {
        let plugin = report.status.plugins.get(&release.plugin)?;
        let loaded = plugin.loaded.as_ref()?;
        (loaded.digest == release.digest && sources.state.is_staying(node))
            .then(|| KeepReason::Node(node.clone()))
    })
}

/// Finds a node that was left out (excused) when an upgrade replaced the release. Until it reports
/// to this leader, it may still run the release.
fn find_excused_node(sources: ViewSources<'_>, release: &Release) -> Option<KeepReason> {
    sources
        .state
        .operations
        .values()
        .filter(|operation| operation.previous == Some(release.digest))
        .flat_map(|operation| &operation.steps)
        .flat_map(|step| &step.nodes)
        .filter(|(_, entry)| entry.verdict == Some(NodeVerdict::Excused))
        .map(|(node, _)| node)
        .find(|node| sources.state.is_staying(node) && sources.fleet.status(node).is_none())
        .map(|node| KeepReason::Node(node.clone()))
}
