//! Checks what the removal of a plugin waits for, besides the deletion of its entities.
//!
//! Kong cannot load a configuration with a plugin that is not enabled. So no node may drop the
//! plugin while a declarative configuration has it, or while a data plane lacks the deletions.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::ingress;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_protocol::spec::{ConfigHome, Entity, Failure, LatePlane};
use kctl_reconcile::gateway::POSTED_CONFIG_NAME;

use super::file_drift::list_first;
use super::{DataPlanes, declarative_file_path, is_posted, managed_entries, read_declared_plugins};
use crate::node::KongNode;

/// Returns the data planes that still have the plugin. `entities` are its configurations that
/// remain in Kong. Without a database, the Admin API cannot delete them, so they are an error.
pub(super) async fn check(
    node: &KongNode,
    data_planes: &DataPlanes,
    plugin: &PluginName,
    entities: &[Entity],
) -> Result<Vec<LatePlane>, Failure> {
    let prepared = node.read_prepared()?;
    if prepared.home() == ConfigHome::Database {
        // A deletion takes up to `push_time` to reach the data planes.
        let late = data_planes.follow_deletion(node, plugin, entities, prepared.push_time());
        late.await
    } else if entities.is_empty() {
        Ok(Vec::new())
    } else {
        let message = explain_still_declared(node, &prepared, plugin, entities);
        Err(Failure::new(Code::DECLARED_IN_FILE, message))
    }
}

/// Tells the user where `plugin` is still declared, and what to do about it.
fn explain_still_declared(
    node: &KongNode,
    prepared: &KongEnv,
    plugin: &PluginName,
    entities: &[Entity],
) -> String {
    // If Kong's ingress controller posts the configuration, name the Kubernetes objects to change.
    if let Some(advice) = ingress::KubernetesObjects::of(entities).advice()
        && is_posted(node, prepared)
    {
        return format!("{POSTED_CONFIG_NAME} still configures {plugin}: {advice}");
    }

    let ids_written_by_kctl = managed_entries(node);
    let mut users_entities = Vec::from_iter(entities);
    users_entities.retain(|entity| !ids_written_by_kctl.contains(&entity.id));
    // If kctl wrote them all, the user has nothing to remove.
    if users_entities.is_empty()
        && let Some(file) = declarative_file_path(node, prepared)
    {
        return format!(
            "{} still has {} of {plugin}, which kctl wrote and deletes under --own-config",
            file.display(),
            plural::count(entities.len(), "configuration")
        );
    }

    let targets = list_first(users_entities.into_iter().map(describe_target));
    match read_declared_plugins(node, prepared) {
        Ok(Some(declared)) => format!(
            "{} still configures {plugin} ({targets}): \
             remove it there; kctl then reloads Kong and continues",
            declared.place
        ),
        // No readable file or setting has it, so assume that it was posted to the Admin API.
        _ => format!(
            "{POSTED_CONFIG_NAME} still configures {plugin} ({targets}): \
             post a configuration without it; kctl then continues"
        ),
    }
}

fn describe_target(entity: &Entity) -> &str {
    match entity.target.as_str() {
        "" => "global",
        target => target,
    }
}
