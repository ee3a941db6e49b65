//! Fits a release with compiled libraries to its nodes.

use kctl_client::CommandContext;
use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_package::{Package, native};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{InstallRequest, NodeView};

use crate::check::target_nodes;

/// Fails if a library is built for another architecture than that of a target node. A node that has
/// not reported its architecture checks this itself, when it gets the release.
pub(crate) async fn ensure_libraries_fit(
    ctx: &CommandContext,
    package: &Package,
    request: &InstallRequest,
) -> Result<(), Fault> {
    if !native::has_libraries(package) {
        return Ok(());
    }
    for NodeView {
        id, architecture, ..
    } in target_nodes(ctx, request).await?
    {
        if !architecture.is_empty()
            && let Some(library) = native::find_foreign_library(package, &architecture)
        {
            return Err(library.mismatch_error(&format!("node {id}"), &architecture));
        }
    }
    Ok(())
}

/// Leaves out the Lua files that kctl adds to load C modules, in two cases. With `--method path`,
/// the package must match the nodes' own files, which lack them. And if the group runs this release
/// without them, they would turn a repeated install into an upgrade.
pub async fn drop_unwanted_loaders(
    ctx: &CommandContext,
    package: Package,
    request: &InstallRequest,
) -> Result<Package, Fault> {
    if !native::has_libraries(&package) {
        return Ok(package);
    }
    let without_loaders = native::remove_loaders(package.clone());
    let installed = group_plugins(ctx, group_name(&request.group)).await?;
    let is_installed = installed
        .iter()
        .any(|view| view.digest == without_loaders.digest().to_string());
    Ok(if is_installed || request.method == "path" {
        without_loaders
    } else {
        package
    })
}
