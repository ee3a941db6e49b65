//! Checks that every target node can run the executables and libraries of a release.

use kctl_core::state::model::ClusterState;
use kctl_core::state::operation::Operation;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1;
use kctl_shared::spec::{Architecture, KongRole};
use kctl_views::ViewSources;

/// The architectures of the release's executables; none for a release in Lua.
pub(super) fn architectures_of(
    state: &ClusterState,
    digest: &Digest,
    request: &v1::InstallRequest,
) -> Vec<Architecture> {
    match state.releases.get(digest) {
        Some(release) => Architecture::all_in(&release.plugin, &release.files),
        // A dry run uploads no release, so the request lists the architectures.
        None => request
            .architectures
            .iter()
            .filter_map(|name| Architecture::parse(name))
            .collect(),
    }
}

/// Rejects an install if a node cannot run any of `architectures`, which is empty for Lua.
///
/// A node that has not reported yet checks this itself, in its preflight.
///
/// # Errors
/// `METHOD_INVALID`, `FEATURE_LEVEL`, `ARCHITECTURE_MISSING`.
pub(super) fn ensure_runnable(
    sources: ViewSources<'_>,
    operation: &Operation,
    architectures: &[Architecture],
) -> Result<(), Fault> {
    let Operation {
        plugin,
        version,
        method,
        ..
    } = operation;
    if architectures.is_empty() {
        return Ok(());
    }
    if !method.is_store() {
        let message = format!(
            "{plugin} is written in Go, and the method {} places only Lua",
            method.name()
        );
        return Err(Fault::new(Code::METHOD_INVALID, message).hint("use --method store"));
    }

    for node in operation.nodes() {
        let Some(kong) = sources.fleet.status(&node).map(|status| &status.kong) else {
            continue;
        };
        let node_architecture = kong.architecture.as_str();
        if node_architecture.is_empty() {
            let message = format!("the agent of node {node} is too old for plugins in Go");
            return Err(Fault::new(Code::FEATURE_LEVEL, message).hint("upgrade kctl on that node"));
        }
        // In Kong's hybrid mode, a Kong with the role control plane does not run the executable.
        if kong.role != KongRole::ControlPlane
            && architectures
                .iter()
                .all(|architecture| architecture.as_str() != node_architecture)
        {
            let command = Architecture::build_command(
                node_architecture,
                &format!("{plugin}-linux-{node_architecture}"),
            );
            let message = format!(
                "node {node} needs an executable for {node_architecture}, and {plugin} {version} \
                 has none"
            );
            return Err(
                Fault::new(Code::ARCHITECTURE_MISSING, message).hint(format!(
                    "install a directory that also has this build: {command}"
                )),
            );
        }
    }
    Ok(())
}

/// Rejects an install if an agent would not accept the release's files.
///
/// # Errors
/// `FEATURE_LEVEL`.
pub(super) fn ensure_agents_accept_files(
    sources: ViewSources<'_>,
    operation: &Operation,
) -> Result<(), Fault> {
    let release = sources.state.releases.get(&operation.release);
    let Some(file) = release.and_then(|release| release.find_file_of_level_five()) else {
        return Ok(());
    };
    for node in operation.nodes() {
        if sources
            .fleet
            .level(&node)
            .is_some_and(|level| level < Level::FIVE)
        {
            let message = format!("the agent of node {node} is too old for a release with {file}");
            return Err(Fault::new(Code::FEATURE_LEVEL, message).hint("upgrade kctl on that node"));
        }
    }
    Ok(())
}
