//! Checks that every target node can run the executables and libraries of a release.
//!
//! A release in Go has one executable for each processor architecture that it supports. A release
//! in Lua has none, but may bring compiled libraries.

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Architecture, KongFacts, KongRole};
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::Operation;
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
/// `METHOD_INVALID`, `ARCHITECTURE_MISSING`.
pub(super) fn ensure_runnable(
    sources: ViewSources<'_>,
    operation: &Operation,
    architectures: &[Architecture],
) -> Result<(), Fault> {
    let Operation { plugin, method, .. } = operation;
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
        if let Some(status) = sources.fleet.status(&node) {
            ensure_node_has_executable(operation, &node, &status.kong, architectures)?;
        }
    }
    Ok(())
}

fn ensure_node_has_executable(
    operation: &Operation,
    node: &NodeId,
    kong: &KongFacts,
    architectures: &[Architecture],
) -> Result<(), Fault> {
    let needed = kong.architecture.as_str();
    // In Kong's hybrid mode, a Kong with the role control plane does not run the executable.
    if kong.role == KongRole::ControlPlane {
        return Ok(());
    }
    if architectures.iter().any(|built| built.as_str() == needed) {
        return Ok(());
    }

    let Operation {
        plugin, version, ..
    } = operation;
    let command = Architecture::build_command(needed, &format!("{plugin}-linux-{needed}"));
    let message =
        format!("node {node} needs an executable for {needed}, and {plugin} {version} has none");
    let hint = format!("install a directory that also has this build: {command}");
    Err(Fault::new(Code::ARCHITECTURE_MISSING, message).hint(hint))
}
