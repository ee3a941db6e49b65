//! Serves the two calls that agents make about plugin configurations.
//!
//! With `FetchConfigs`, an agent downloads a *question*, a change that the leader wants compared
//! with Kong, or the *set* that it must apply: all configurations that kctl manages in its group.
//! With `AnswerConfigs`, it uploads the result of a comparison.
//!
//! A *grant* is the position of the log entry that allowed a node to apply a set.

use bytes::Bytes;
use kctl_kong_config::exchange::{Answer, Json as _};
use kctl_net::network::MAX_MESSAGE;
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::config_answer_message::Part;
use kctl_protocol::spec::Grant;
use kctl_state::state::ClusterState;
use tonic::{Response, Status, Streaming};

use super::entities::{Chunks, bad_message, stream_chunks};
use crate::access::{caller, ensure_own_node};
use crate::api::Api;
use crate::api::comparisons::sealing_context;

impl Api {
    /// Serves `FetchConfigs`: the set to apply if the agent names a grant, otherwise its question.
    pub(in crate::api) async fn stream_configs(
        &self,
        work: pb::ConfigWork,
    ) -> Result<Chunks, Fault> {
        self.confirm_leadership().await?;
        ensure_own_node(&caller()?, &work.node)?;
        let bytes = match &work.grant {
            None => self.comparisons.question(work.question, &work.node),
            Some(grant) => {
                let grant = Grant {
                    index: grant.index,
                    offset: grant.offset,
                };
                self.load_granted_set(&work, grant).await?
            }
        };

        let Some(bytes) = bytes else {
            let message = format!(
                "node {} is no longer asked to compare or apply plugin configurations",
                work.node
            );
            return Err(Fault::new(Code::STALE_GRANT, message));
        };

        Ok(stream_chunks(chunks(&bytes)))
    }

    /// Loads the set that the node may apply under `grant`; `None` if the grant is out of date.
    async fn load_granted_set(
        &self,
        work: &pb::ConfigWork,
        grant: Grant,
    ) -> Result<Option<Bytes>, Fault> {
        let granted = self
            .consensus
            .with_state(|state| granted_set(state, &work.node, grant));
        let Some((group, digest)) = granted else {
            return Ok(None);
        };
        if work.confirm {
            // The agent only asks whether its grant is still current, so it needs no content.
            return Ok(Some(Bytes::new()));
        }
        let set = self
            .vault
            .load_and_unseal(&sealing_context(&group), &digest)
            .await?;
        Ok(Some(set.into()))
    }

    /// Serves `AnswerConfigs`, and passes the answer to the handler that waits for it.
    pub(in crate::api) async fn receive_config_answer(
        &self,
        mut stream: Streaming<pb::ConfigAnswerMessage>,
    ) -> Result<Response<pb::ConfigAnswered>, Status> {
        let header = match stream.message().await?.and_then(|m| m.part) {
            Some(Part::Header(header)) => header,
            _ => {
                return Err(bad_message(
                    "the message stream does not start with a header",
                ));
            }
        };
        ensure_own_node(&caller()?, &header.node)?;

        let mut bytes = Vec::new();
        while let Some(message) = stream.message().await? {
            let Some(Part::Chunk(chunk)) = message.part else {
                return Err(bad_message("the message stream has a second header"));
            };
            if bytes.len() + chunk.len() > MAX_MESSAGE {
                return Err(bad_message("the answer is too large"));
            }
            bytes.extend_from_slice(&chunk);
        }

        let answer = match header.failure {
            Some(failure) => Err(Fault::new(Code::parse(&failure.code), failure.message)),
            None => Ok(Answer::from_json(&bytes).map_err(|e| bad_message(&e.to_string()))?),
        };
        if let Some(sender) = self.comparisons.take(header.question, &header.node) {
            let _gone = sender.send(answer);
        }
        Ok(Response::new(pb::ConfigAnswered {}))
    }
}

/// The node's group and the digest of its newest set, if `grant` lets the node apply that set.
fn granted_set(state: &ClusterState, node: &str, grant: Grant) -> Option<(GroupName, Digest)> {
    let node = NodeId::parse(node).ok()?;
    let group = &state.nodes.get(&node)?.group;
    let configs = &state.groups.get(group)?.configs;
    let (applier, current_grant) = configs.applier.as_ref()?;
    // One node, the applier, writes to a database. With declarative files, every node applies the
    // set to its own file.
    let may_apply = *applier == node || configs.in_files;
    if !may_apply || *current_grant != grant {
        return None;
    }
    Some((group.clone(), configs.newest()?.set))
}
