//! Sends whole plugin entities to the leader before a removal deletes them, and fetches them again
//! when an undo re-creates them. Both directions stream the encoded entities in chunks.

use async_trait::async_trait;
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::proto::agent::save_entities_message::Part;
use kctl_protocol::proto::agent::{EntityWork, SaveEntitiesHeader, SaveEntitiesMessage};
use kctl_protocol::saved_entities::{check_size, decode, encode};
use kctl_protocol::spec::{Entity, EntityTask, Failure};

use crate::leader::{self, LeaderClient};

#[async_trait]
pub trait SavedEntities: Send + Sync {
    /// Saves the entities. Returns once a majority of the members has them.
    async fn save(&self, task: &EntityTask, entities: &[Entity]) -> Result<Digest, Failure>;

    /// Fetches the entities that the task re-creates.
    async fn fetch(&self, task: &EntityTask) -> Result<Vec<Entity>, Failure>;
}

impl LeaderClient {
    /// Identifies the task to the leader. Its grant is the log position that assigned it.
    fn entity_request(&self, task: &EntityTask) -> EntityWork {
        EntityWork {
            node: self.node.to_string(),
            operation: task.operation.to_string(),
            plugin: task.plugin.to_string(),
            grant: Some(task.grant.into()),
        }
    }
}

#[async_trait]
impl SavedEntities for LeaderClient {
    async fn save(&self, task: &EntityTask, entities: &[Entity]) -> Result<Digest, Failure> {
        let bytes = encode(entities)?;
        let header = SaveEntitiesHeader {
            work: Some(self.entity_request(task)),
            size: bytes.len() as u64,
        };
        let mut parts = vec![Part::Header(header)];
        parts.extend(chunks(&bytes).map(|chunk| Part::Chunk(chunk.to_vec())));
        let messages = parts
            .into_iter()
            .map(|part| SaveEntitiesMessage { part: Some(part) });
        let mut client = self.client().await?;
        let response = client.save_entities(tokio_stream::iter(messages)).await;
        let digest = response.map_err(leader::fault)?.into_inner().digest;
        digest
            .parse()
            .map_err(|e| Failure::new(Code::BAD_MESSAGE, format!("digest: {e}")))
    }

    async fn fetch(&self, task: &EntityTask) -> Result<Vec<Entity>, Failure> {
        let mut client = self.client().await?;
        let response = client.fetch_entities(self.entity_request(task)).await;
        let mut stream = response.map_err(leader::fault)?.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.message().await.map_err(leader::fault)? {
            check_size(bytes.len() + chunk.data.len())?;
            bytes.extend_from_slice(&chunk.data);
        }
        Ok(decode(&bytes)?)
    }
}
