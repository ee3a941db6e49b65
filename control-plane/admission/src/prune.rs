//! Chooses the releases that a request or the setting `keep_releases` deletes.
//!
//! The request selects *candidates*. A candidate stays if there is a [`Need`] for it: a group, a
//! node or an operation uses it, or the next undo would return to it. With `--give-up-undo`, the
//! last reason does not count.

use std::collections::BTreeSet;

use kctl_core::state::model::Release;
use kctl_core::state::operation::Verdict;
use kctl_core::state::pruning::{self, Need};
use kctl_core::state::{ClusterState, Command};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;
use kctl_views::ViewSources;

use crate::request;

/// A planned deletion, and the answer that describes it.
#[derive(Debug, Default)]
pub struct Pruning {
    /// One for each plugin.
    pub commands: Vec<Command>,
    pub digests: BTreeSet<Digest>,
    pub response: v1::PruneResponse,
}

/// Plans the deletion of one named release, or of all but the newest few.
///
/// # Errors
/// `RELEASE_NEEDED`, `ARTIFACT_NOT_FOUND`, `INVALID_REQUEST`.
pub fn plan(sources: ViewSources<'_>, request: &v1::PruneRequest) -> Result<Pruning, Fault> {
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
            if let Some(need) = find_need(sources, release, request.give_up_undo) {
                return Err(need.to_rejection(release));
            }
            vec![release]
        }
        _ => {
            let message = "name either one release, or how many to keep";
            return Err(Fault::new(Code::INVALID_REQUEST, message)
                .hint("set `name` and `version`, or `keep`"));
        }
    };
    if !request.only_digests.is_empty() {
        candidates.retain(|release| request.only_digests.contains(&release.digest.to_string()));
    }
    Ok(select_unneeded(
        sources,
        &candidates,
        request.give_up_undo,
        &reason,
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
) -> Pruning {
    let mut pruning = Pruning::default();
    let mut unneeded = Vec::new();
    for release in candidates {
        let view = sources.release(release);
        match find_need(sources, release, gives_up_undo) {
            Some(need) => pruning.response.needed.push(v1::NeededRelease {
                release: Some(view),
                reason: need.to_string(),
            }),
            None => {
                pruning.response.pruned.push(view);
                pruning.digests.insert(release.digest);
                unneeded.push(release);
            }
        }
    }
    for of_plugin in unneeded.chunk_by(|one, other| one.plugin == other.plugin) {
        pruning.commands.push(Command::PruneReleases {
            plugin: of_plugin[0].plugin.clone(),
            releases: of_plugin
                .iter()
                .map(|release| (release.digest, release.version.clone()))
                .collect(),
            gives_up_undo,
            reason: reason.to_owned(),
        });
    }
    pruning
}

fn find_need(sources: ViewSources<'_>, release: &Release, gives_up_undo: bool) -> Option<Need> {
    match pruning::find_need(sources.state, release, gives_up_undo) {
        None => find_need_of_node(sources, release),
        // Prefer to name a node. The error for an undo suggests `--give-up-undo`, which would not
        // help while a node needs the release too.
        Some(undo @ Need::Undo(_)) => Some(find_need_of_node(sources, release).unwrap_or(undo)),
        Some(need) => Some(need),
    }
}

/// Finds a node that may still run the release, and is staying in the cluster.
fn find_need_of_node(sources: ViewSources<'_>, release: &Release) -> Option<Need> {
    find_running_node(sources, release).or_else(|| find_excused_node(sources, release))
}

fn find_running_node(sources: ViewSources<'_>, release: &Release) -> Option<Need> {
    sources.fleet.reports.iter().find_map(|(node, report)| {
        let loaded = report
            .status
            .plugins
            .get(&release.plugin)?
            .loaded
            .as_ref()?;
        (loaded.digest == release.digest && sources.state.is_staying(node))
            .then(|| Need::Node(node.clone()))
    })
}

/// Finds a node that was *excused*, that is skipped, by the operation that replaced the release.
/// Until it reports to this leader, it may still run the release.
fn find_excused_node(sources: ViewSources<'_>, release: &Release) -> Option<Need> {
    sources
        .state
        .operations
        .values()
        .filter(|operation| operation.previous == Some(release.digest))
        .flat_map(|operation| &operation.steps)
        .flat_map(|step| &step.nodes)
        .filter(|(_, entry)| entry.verdict == Some(Verdict::Excused))
        .map(|(node, _)| node)
        .find(|node| sources.state.is_staying(node) && sources.fleet.status(node).is_none())
        .map(|node| Need::Node(node.clone()))
}
