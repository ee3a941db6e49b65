//! Fits a release with compiled libraries to its nodes.

use kctl_client::CommandContext;
use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_package::{Package, native};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{InstallRequest, NodeView};

use crate::check::target_nodes;

/// A node that has not told its architecture checks this itself, when it gets the release.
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

/// Leaves out the Lua files that kctl writes to load C modules, if the nodes have their own files,
/// or run this release without them.
pub async fn drop_unwanted_loaders(
    ctx: &CommandContext,
    package: Package,
    request: &InstallRequest,
) -> Result<Package, Fault> {
    if !native::has_libraries(&package) {
        return Ok(package);
    }
    let plain = native::remove_loaders(package.clone());
    let installed = group_plugins(ctx, group_name(&request.group)).await?;
    let is_installed = installed
        .iter()
        .any(|view| view.digest == plain.digest().to_string());
    Ok(if is_installed || request.method == "path" {
        plain
    } else {
        package
    })
}
