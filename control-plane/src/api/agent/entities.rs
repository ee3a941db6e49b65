//! Saves the plugin configurations (Kong's entities) that a removal deletes, and returns them when
//! an abort or an undo re-creates them. No entity is deleted before it is saved.
//!
//! The leader encrypts the entities of `SaveEntities` and stores them beside the artifacts, never
//! in the log. Members fetch missing ones and delete unreferenced ones after an hour.
//! `FetchEntities` answers only the applier, the one node of a group that changes entities, and
//! only during the step that re-creates them.

use std::collections::BTreeMap;

use bytes::Bytes;
use kctl_kong_config::exchange::{ConfigSet, Json as _};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::save_entities_message::Part;
use kctl_protocol::saved_entities::{check_size, decode, encode};
use kctl_protocol::spec::Entity;
use kctl_state::state::operation::{EntityWork, Operation};
use kctl_storage::vault::Vault;
use tonic::{Response, Status, Streaming};

use super::{NO_HEADER, bad_message};
use crate::access::{caller, ensure_own_node};
use crate::api::configs::store::load_set_json;
use crate::api::{LocalMember, internal_error};

/// The associated data with which entities are encrypted. It keeps the entities of one
/// plugin from being decrypted as those of another.
fn sealing_context(operation: &Operation) -> String {
    format!("{}/{}", operation.group, operation.plugin)
}

/// Returns the operation if the asking node is its applier, and its current step is `wanted`:
/// `Detach` deletes entities, and `Attach` re-creates them. The node must name its current grant,
/// the position of the log entry that made it the applier.
fn authorize_entity_work(
    member: &LocalMember,
    work: Option<pb::EntityWork>,
    wanted: EntityWork,
) -> Result<Operation, Fault> {
    let work = work.unwrap_or_default();
    ensure_own_node(&caller()?, &work.node)?;
    let grant = work.grant.unwrap_or_default();
    let operation =
        member.with_state(|state| state.operation(&OperationId::new(&work.operation)).cloned())?;

    let is_applier = operation
        .applier
        .as_ref()
        .is_some_and(|applier| applier.node.as_str() == work.node && grant == applier.grant.into());
    if is_applier && operation.entity_work() == Some(wanted) {
        return Ok(operation);
    }
    let message = format!(
        "node {} has no current grant for this work on the entities of operation {}",
        work.node, work.operation
    );
    Err(Fault::new(Code::STALE_GRANT, message))
}

/// Serves `SaveEntities`: a header, then chunks of exactly the size that it announces.
pub(super) async fn receive(
    member: &LocalMember,
    vault: &Vault,
    mut stream: Streaming<pb::SaveEntitiesMessage>,
) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
    member.confirm_leadership().await?;
    let Some(Part::Header(header)) = stream.message().await?.and_then(|m| m.part) else {
        return Err(bad_message(NO_HEADER));
    };
    let size = usize::try_from(header.size).unwrap_or(usize::MAX);
    check_size(size)?;
    let operation = authorize_entity_work(member, header.work, EntityWork::Detach)?;

    let mut bytes = Vec::new();
    while let Some(message) = stream.message().await? {
        let Some(Part::Chunk(chunk)) = message.part else {
            return Err(bad_message("the message stream has a second header"));
        };
        if bytes.len() + chunk.len() > size {
            return Err(bad_message("there are more bytes than the header says"));
        }
        bytes.extend_from_slice(&chunk);
    }
    if bytes.len() != size {
        return Err(bad_message("there are fewer bytes than the header says"));
    }

    // Only validates: entities that cannot be decoded could not be restored.
    decode(&bytes)?;
    let digest = vault
        .seal_and_store(&sealing_context(&operation), &bytes)
        .await?;
    Ok(Response::new(pb::SaveEntitiesResponse {
        digest: digest.to_string(),
    }))
}

/// Serves `FetchEntities`: all entities that the operation recorded, each in its last saved
/// version.
pub(super) async fn load(
    member: &LocalMember,
    vault: &Vault,
    work: pb::EntityWork,
) -> Result<Bytes, Fault> {
    member.confirm_leadership().await?;
    let operation = authorize_entity_work(member, Some(work), EntityWork::Attach)?;

    let mut by_id = BTreeMap::new();
    // A later save of the same entity replaces the earlier one.
    for digest in &operation.saved {
        let plaintext = vault
            .load_and_unseal(&sealing_context(&operation), digest)
            .await?;
        let recorded = decode(&plaintext)?
            .into_iter()
            .filter(|entity| operation.entities.contains_key(&entity.id));
        by_id.extend(recorded.map(|entity| (entity.id.clone(), entity)));
    }
    attach_translations(member, vault, &operation.group, &mut by_id).await?;
    encode(&by_id.into_values().collect::<Vec<_>>())
}

/// Tells the agent which inputs gave the saved values, so that Kong does not hash a hash.
async fn attach_translations(
    member: &LocalMember,
    vault: &Vault,
    group: &GroupName,
    entities: &mut BTreeMap<String, Entity>,
) -> Result<(), Fault> {
    let newest = member.with_state(|state| Some(state.groups.get(group)?.configs.newest()?.set));
    let Some(digest) = newest else {
        return Ok(());
    };
    let json = load_set_json(vault, group, &digest).await?;
    let set = ConfigSet::from_json(&json).map_err(internal_error)?;
    for (id, translations) in &set.translations {
        if let Some(entity) = entities.get_mut(id) {
            let mut body = serde_json::from_str(&entity.body).map_err(internal_error)?;
            translations.attach_to(&mut body);
            entity.body = body.to_string();
        }
    }
    Ok(())
}
