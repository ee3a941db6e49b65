//! Receives whole entities from the agent that may delete them, and returns them to the agent that re-creates them.
//!
//! The leader seals the entities of `SaveEntities` and stores them beside the artifacts, never in the log. Members
//! fetch missing ones and delete unreferenced ones after an hour. `FetchEntities` answers only the present applier of
//! an attach step.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use kctl_shared::codec::pieces;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::agent::save_entities_message::Part;
use kctl_shared::proto::agent::{self as pb};
use kctl_shared::saved_entities::{check_size, decode, encode};
use kctl_shared::spec::Grant;
use tonic::{Response, Status, Streaming};

use super::Api;
use crate::access::{caller, speaks_for};
use crate::state::operation::{EntityWork, Operation};

pub(super) type Chunks = Pin<Box<dyn Stream<Item = Result<pb::EntityChunk, Status>> + Send>>;

pub(super) fn chunks(pieces: impl IntoIterator<Item = Bytes, IntoIter: Send + 'static>) -> Chunks {
    tokio_stream::iter(pieces)
        .map(|data| {
            Ok(pb::EntityChunk {
                data: data.to_vec(),
            })
        })
        .boxed()
}

/// Identifies the subject of saved entities, so that those of one plugin cannot pass for those of another.
fn about(operation: &Operation) -> String {
    format!("{}/{}", operation.group, operation.plugin)
}

impl Api {
    /// Returns the operation if the asking node is its current applier, by grant, and the operation is at this kind of
    /// work.
    fn task(&self, work: Option<pb::EntityWork>, wanted: EntityWork) -> Result<Operation, Fault> {
        let work = work.unwrap_or_default();
        speaks_for(&caller()?, &work.node)?;
        let grant = work.grant.map_or_else(Grant::default, |g| Grant {
            index: g.index,
            offset: g.offset,
        });
        let operation = self
            .consensus
            .with_state(|s| s.operation(&OperationId::new(&work.operation)).cloned())?;
        let applies =
            |a: &crate::state::operation::Applier| a.node.as_str() == work.node && a.grant == grant;
        if operation.entity_work() == Some(wanted)
            && operation.applier.as_ref().is_some_and(applies)
        {
            return Ok(operation);
        }
        let message = format!(
            "node {} has no current grant for this work on the entities of operation {}",
            work.node, work.operation
        );
        Err(Fault::new(Code::STALE_GRANT, message))
    }

    pub(super) async fn take_entities(
        &self,
        mut stream: Streaming<pb::SaveEntitiesMessage>,
    ) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
        self.as_leader().await?;
        let bad = |message: &str| Status::from(Fault::new(Code::BAD_MESSAGE, message));
        let header = match stream.message().await?.and_then(|m| m.part) {
            Some(Part::Header(header)) => header,
            _ => return Err(bad("the message stream does not start with a header")),
        };
        let size = usize::try_from(header.size).unwrap_or(usize::MAX);
        check_size(size)?;
        let operation = self.task(header.work, EntityWork::Detach)?;
        let mut bytes = Vec::new();
        while let Some(message) = stream.message().await? {
            let Some(Part::Chunk(chunk)) = message.part else {
                return Err(bad("the message stream has a second header"));
            };
            if bytes.len() + chunk.len() > size {
                return Err(bad("there are more bytes than the header says"));
            }
            bytes.extend_from_slice(&chunk);
        }
        if bytes.len() != size {
            return Err(bad("there are fewer bytes than the header says"));
        }
        decode(&bytes)?;
        let digest = self.vault.keep(&about(&operation), &bytes).await?;
        Ok(Response::new(pb::SaveEntitiesResponse {
            digest: digest.to_string(),
        }))
    }

    pub(super) async fn give_entities(&self, work: pb::EntityWork) -> Result<Chunks, Fault> {
        self.as_leader().await?;
        let operation = self.task(Some(work), EntityWork::Attach)?;
        let bytes = self.saved(&operation).await?;
        Ok(chunks(pieces(&bytes)))
    }

    /// All entities that the operation recorded, each in its last saved version.
    async fn saved(&self, operation: &Operation) -> Result<Bytes, Fault> {
        let mut by_id = std::collections::BTreeMap::new();
        for digest in &operation.saved {
            let plain = self.vault.open(&about(operation), digest).await?;
            let recorded = decode(&plain)?
                .into_iter()
                .filter(|e| operation.entities.contains_key(&e.id));
            by_id.extend(recorded.map(|e| (e.id.clone(), e)));
        }
        encode(&by_id.into_values().collect::<Vec<_>>())
    }
}
