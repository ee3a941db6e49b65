//! Finds out, without an agent, whether a running Kong has gRPC routes.

use std::path::Path;

use kctl_router::entities::{EntityKind, EntitySource};
use kctl_router::route_table::{RouteInventory, Router};

use super::stored;
use crate::admin_api::AdminApi;
use crate::conf::kong_env::KongEnv;

/// Asks the Admin API, or else a data plane's cache or the declarative file. Returns `None` if the
/// routes cannot be read.
pub async fn exist(admin: Option<&AdminApi>, prefix: &Path, prepared: &KongEnv) -> Option<bool> {
    if let Some(admin) = admin {
        let workspaces = admin.open_workspaces().await.ok()?;
        return search(&workspaces).await;
    }
    search(&stored::read(
        prefix,
        prepared,
        &[EntityKind::Services, EntityKind::Routes],
    )?)
    .await
}

async fn search(workspaces: &[impl EntitySource]) -> Option<bool> {
    // The router makes no difference to a route's protocol.
    let inventory = RouteInventory::read(workspaces, Router::Traditional)
        .await
        .ok()?;
    Some(inventory.has_grpc_routes())
}
