//! Finds out, without an agent, whether a running Kong has gRPC routes.

use std::path::Path;

use kctl_kong_config::declarative;
use kctl_rehearsal::entities::{Kind, Source, Store};
use kctl_rehearsal::route_table::{Inventory, Router};

use super::{config_cache, declarative_plugins};
use crate::admin_api::AdminApi;
use crate::conf::kong_env::KongEnv;
use crate::process::{ProcessTree, working_directory};

/// Asks the Admin API, or else a data plane's cache or the declarative file. Returns `None` if the
/// routes cannot be read.
pub async fn exist(admin: Option<&AdminApi>, prefix: &Path, prepared: &KongEnv) -> Option<bool> {
    if let Some(admin) = admin {
        let workspaces = admin.open_workspaces().await.ok()?;
        return search(&workspaces).await;
    }
    let workspaces =
        match config_cache::read_workspaces(prefix, prepared, &[Kind::Services, Kind::Routes]) {
            Some(cached) => cached,
            None => vec![read_declarative_file(prefix, prepared)?],
        };
    search(&workspaces).await
}

async fn search(workspaces: &[impl Source]) -> Option<bool> {
    // The router makes no difference to a route's protocol.
    let inventory = Inventory::read(workspaces, Router::Traditional)
        .await
        .ok()?;
    Some(inventory.has_grpc_routes())
}

fn read_declarative_file(prefix: &Path, prepared: &KongEnv) -> Option<Store> {
    let path = working_directory::of(prefix).join(prepared.get("declarative_config")?);
    let text = declarative_plugins::read_text(&path, &ProcessTree::of(prefix)?.rights).ok()?;
    let root = declarative::read(&text).ok()?;
    Some(Store::from_declarative(&root))
}
