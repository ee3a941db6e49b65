//! Reads a node's entities where it stores them: in its declarative configuration, in a data
//! plane's cache, or behind the Admin API.

use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::{config_cache, declarative_plugins};
use kctl_kong_config::declarative;
use kctl_kong_config::ordering::Dependent;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Entity, Failure};
use kctl_reconcile::gateway::POSTED_CONFIG_NAME;
use kctl_router::entities::{EntityKind, EntityStore};

use super::declared::{DeclaredText, read_declared_plugins, read_declared_text};
use crate::node::KongNode;

/// The entities of each of `plugins`, in that order.
pub(super) async fn list_entities_of(
    node: &KongNode,
    plugins: &[&PluginName],
) -> Result<Vec<Vec<Entity>>, Failure> {
    node.detect_version().await?;
    let Some(declared) = read_declared_plugins(node, &node.read_prepared()?)? else {
        return node.entities_api()?.entities_of(plugins).await;
    };
    let names = plugins.iter().map(|plugin| plugin.as_str());
    Ok(names.map(|name| declared.entities_of(name)).collect())
}

/// Describes the entities of other plugins whose `ordering` names `plugin`.
pub(super) async fn find_orderings(
    node: &KongNode,
    plugin: &PluginName,
) -> Result<Vec<Dependent>, Failure> {
    let dialect = node.detect_version().await?;
    if let Some(DeclaredText { text, place }) = read_declared_text(node, &node.read_prepared()?)? {
        return declarative_plugins::find_orderings(&text, &place, plugin.as_str());
    }
    let api = node.entities_api()?;
    // The search reads all plugin entities, so skip it if this Kong has no field `ordering`.
    if !dialect.version.is_enterprise() && !api.shows_ordering().await? {
        return Ok(Vec::new());
    }
    api.find_orderings(plugin.as_str()).await
}

/// Names the place of a node's configuration, for messages; `None` if it uses a database.
pub(super) fn name_declarative_source(node: &KongNode) -> Option<String> {
    let prepared = node.read_prepared().ok()?;
    if prepared.home() == ConfigHome::Database {
        return None;
    }
    let declared = read_declared_plugins(node, &prepared).ok().flatten();
    // Without a readable declarative file, the configuration counts as sent by `POST /config`.
    Some(declared.map_or_else(|| POSTED_CONFIG_NAME.to_owned(), |declared| declared.place))
}

/// Reads at least the entities of these kinds without the Admin API, by workspace.
///
/// # Errors
/// `NO_ADMIN_API`, `DECLARATIVE_CONFIG_INVALID`.
pub(crate) async fn read_stored_entities(
    node: &KongNode,
    prepared: &KongEnv,
    kinds: Vec<EntityKind>,
) -> Result<Vec<EntityStore>, Failure> {
    if prepared.home() == ConfigHome::DataPlane {
        let prefix = node.prefix().to_owned();
        let prepared = prepared.clone();
        let read = move || Ok(config_cache::read_workspaces(&prefix, &prepared, &kinds));
        let message = "this data plane's cache is empty, encrypted or in an unknown format";
        return run_blocking(read)
            .await?
            .ok_or_else(|| Failure::new(Code::NO_ADMIN_API, message));
    }
    let Some(DeclaredText { text, place }) = read_declared_text(node, prepared)? else {
        let message = "this node has no Admin API that the agent can use (admin_listen)";
        return Err(Failure::new(Code::NO_ADMIN_API, message));
    };
    run_blocking(move || {
        let root =
            declarative::read(&text).map_err(|why| declarative_plugins::invalid(&place, why))?;
        Ok(vec![EntityStore::from_declarative(&root)])
    })
    .await
}
