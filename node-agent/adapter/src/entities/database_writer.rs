//! Writes single plugin entities through the Admin API.

use kctl_kong::admin_api::AdminApi;
use kctl_kong_config::fit::fit_entity;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Entity, Failure};
use serde_json::Value;

use super::rebuild::wait_for_event_broker;
use crate::node::KongNode;

pub(super) async fn delete(node: &KongNode, id: &str) -> Result<(), Failure> {
    wait_for_api(node).await?.delete(id).await
}

pub(super) async fn write(
    node: &KongNode,
    entity: &Entity,
    patch: Option<&Value>,
) -> Result<Value, Failure> {
    let api = wait_for_api(node).await?;
    if let Some(fields) = patch {
        return api.patch(entity, fields).await;
    }
    match api.put(entity).await {
        // The entity may have been saved under another release, whose schema had more fields.
        // Retry without those fields.
        Err(refusal) if refusal.code == Code::ENTITY_REFUSED => {
            let fitted = drop_unknown_fields(&api, entity).await.ok_or(refusal)?;
            api.put(&fitted).await
        }
        outcome => outcome,
    }
}

async fn wait_for_api(node: &KongNode) -> Result<AdminApi, Failure> {
    // Where the Admin API listens is read from settings whose format depends on Kong's version.
    node.detect_version().await?;
    wait_for_event_broker(node).await;
    node.entities_api()
}

/// Returns the entity without the fields that the loaded plugin's schema lacks. Returns `None` if
/// there are no such fields, or if the schema cannot be read.
async fn drop_unknown_fields(api: &AdminApi, entity: &Entity) -> Option<Entity> {
    let mut body: Value = serde_json::from_str(&entity.body).ok()?;
    let default_workspace = "";
    let Ok(Some(schema)) = api.schema(default_workspace, body["name"].as_str()?).await else {
        return None;
    };
    let dropped_values = fit_entity(&schema, &mut body);
    if dropped_values.is_empty() {
        return None;
    }
    Some(Entity {
        body: body.to_string(),
        ..entity.clone()
    })
}
