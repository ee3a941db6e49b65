//! A release in Go is installed only where it can run.

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;
use kctl_shared::spec::{Architecture, KongRole};

use crate::state::model::ClusterState;
use crate::state::operation::Operation;
use crate::views::ViewSources;

/// The architectures of the release's executables; none for a release in Lua.
pub(super) fn of(
    state: &ClusterState,
    digest: &Digest,
    r: &v1::InstallRequest,
) -> Vec<Architecture> {
    match state.releases.get(digest) {
        Some(release) => Architecture::all_in(&release.plugin, &release.files),
        None => r
            .architectures
            .iter()
            .filter_map(|name| Architecture::parse(name))
            .collect(),
    }
}

/// A node that has not reported yet checks this itself, in its preflight.
///
/// # Errors
/// `METHOD_INVALID`, `FEATURE_LEVEL`, `ARCHITECTURE_MISSING`.
pub(super) fn check(
    s: ViewSources<'_>,
    operation: &Operation,
    built: &[Architecture],
) -> Result<(), Fault> {
    let Operation {
        plugin,
        version,
        method,
        ..
    } = operation;
    if built.is_empty() {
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
        let Some(kong) = s.fleet.status(&node).map(|status| &status.kong) else {
            continue;
        };
        let needed = kong.architecture.as_str();
        if needed.is_empty() {
            let message = format!("the agent of node {node} is too old for plugins in Go");
            return Err(Fault::new(Code::FEATURE_LEVEL, message).hint("upgrade kctl on that node"));
        }
        // A control plane runs no plugin server.
        if kong.role != KongRole::ControlPlane && built.iter().all(|built| built.as_str() != needed)
        {
            let command = Architecture::build_command(needed, &format!("{plugin}-linux-{needed}"));
            let message = format!(
                "node {node} needs an executable for {needed}, and {plugin} {version} has none"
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
