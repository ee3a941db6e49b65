//! Saves the plugin configurations (*entities*) that a removal deletes from Kong, and returns them
//! when an abort or an undo re-creates them. No entity is deleted before it is saved.
//!
//! The leader seals the entities of `SaveEntities` and stores them beside the artifacts, never in
//! the log. Members fetch missing ones and delete unreferenced ones after an hour. `FetchEntities`
//! answers only the *applier*, the one node of a group that changes entities, and only during the
//! step that re-creates them (*attach*).

use std::pin::Pin;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::save_entities_message::Part;
use kctl_protocol::saved_entities::{check_size, decode, encode};
use kctl_protocol::spec::Grant;
use kctl_state::state::operation::{EntityWork, Operation};
use tonic::{Response, Status, Streaming};

use crate::access::{caller, ensure_own_node};
use crate::api::Api;

pub(in crate::api) type Chunks =
    Pin<Box<dyn Stream<Item = Result<pb::EntityChunk, Status>> + Send>>;

pub(in crate::api) fn stream_chunks(
    pieces: impl IntoIterator<Item = Bytes, IntoIter: Send + 'static>,
) -> Chunks {
    tokio_stream::iter(pieces)
        .map(|data| {
            Ok(pb::EntityChunk {
                data: data.to_vec(),
            })
        })
        .boxed()
}

pub(in crate::api) fn bad_message(message: &str) -> Status {
    Fault::new(Code::BAD_MESSAGE, message).into()
}

/// The associated data with which entities are encrypted (*sealed*). It keeps the entities of one
/// plugin from being decrypted as those of another.
fn sealing_context(operation: &Operation) -> String {
    format!("{}/{}", operation.group, operation.plugin)
}

impl Api {
    /// Returns the operation if it is at this kind of work, and the asking node is its applier. The
    /// node must name its current grant: the position of the log entry that made it the applier.
    fn authorize_entity_work(
        &self,
        work: Option<pb::EntityWork>,
        wanted: EntityWork,
    ) -> Result<Operation, Fault> {
        let work = work.unwrap_or_default();
        ensure_own_node(&caller()?, &work.node)?;
        let grant = work.grant.map_or_else(Grant::default, |grant| Grant {
            index: grant.index,
            offset: grant.offset,
        });
        let operation = self
            .consensus
            .with_state(|state| state.operation(&OperationId::new(&work.operation)).cloned())?;

        let is_applier = operation
            .applier
            .as_ref()
            .is_some_and(|applier| applier.node.as_str() == work.node && applier.grant == grant);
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
    pub(in crate::api) async fn receive_entities(
        &self,
        mut stream: Streaming<pb::SaveEntitiesMessage>,
    ) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
        self.confirm_leadership().await?;
        let header = match stream.message().await?.and_then(|m| m.part) {
            Some(Part::Header(header)) => header,
            _ => {
                return Err(bad_message(
                    "the message stream does not start with a header",
                ));
            }
        };
        let size = usize::try_from(header.size).unwrap_or(usize::MAX);
        check_size(size)?;
        let operation = self.authorize_entity_work(header.work, EntityWork::Detach)?;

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
        let digest = self
            .vault
            .seal_and_store(&sealing_context(&operation), &bytes)
            .await?;
        Ok(Response::new(pb::SaveEntitiesResponse {
            digest: digest.to_string(),
        }))
    }

    /// Serves `FetchEntities`.
    pub(in crate::api) async fn stream_entities(
        &self,
        work: pb::EntityWork,
    ) -> Result<Chunks, Fault> {
        self.confirm_leadership().await?;
        let operation = self.authorize_entity_work(Some(work), EntityWork::Attach)?;
        let bytes = self.load_saved_entities(&operation).await?;
        Ok(stream_chunks(chunks(&bytes)))
    }

    /// All entities that the operation recorded, each in its last saved version.
    async fn load_saved_entities(&self, operation: &Operation) -> Result<Bytes, Fault> {
        let mut by_id = std::collections::BTreeMap::new();
        for digest in &operation.saved {
            let plaintext = self
                .vault
                .load_and_unseal(&sealing_context(operation), digest)
                .await?;
            let recorded = decode(&plaintext)?
                .into_iter()
                .filter(|entity| operation.entities.contains_key(&entity.id));
            by_id.extend(recorded.map(|entity| (entity.id.clone(), entity)));
        }
        encode(&by_id.into_values().collect::<Vec<_>>())
    }
}
