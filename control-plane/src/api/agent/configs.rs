//! Serves the two calls that agents make about plugin configurations.
//!
//! With `FetchConfigs`, an agent downloads either a change to compare with Kong (a question), or
//! the set of configurations that it must write. For the set, it names its grant: the position of
//! the log entry that allowed it to write. With `AnswerConfigs`, it uploads the result of a
//! comparison, or the set with the values that Kong has stored.

use bytes::Bytes;
use kctl_kong_config::exchange::{ConfigSet, Json};
use kctl_net::network::MAX_MESSAGE;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::config_answer_message::Part;
use kctl_protocol::spec::Grant;
use kctl_state::state::{ClusterState, Command};
use kctl_storage::vault::Vault;
use parking_lot::Mutex;
use tonic::{Response, Status, Streaming};

use super::{NO_HEADER, bad_message};
use crate::access::{caller, ensure_own_node};
use crate::api::comparisons::OpenQuestions;
use crate::api::configs::store::{load_set_json, store_set_json};
use crate::api::{LocalMember, internal_error};

/// Serves `FetchConfigs`: the set to apply if the agent names a grant, otherwise its question.
pub(super) async fn load(
    member: &LocalMember,
    vault: &Vault,
    questions: &Mutex<OpenQuestions>,
    work: pb::ConfigWork,
) -> Result<Bytes, Fault> {
    member.confirm_leadership().await?;
    ensure_own_node(&caller()?, &work.node)?;
    let bytes = match &work.grant {
        None => questions.lock().find(work.question, &work.node),
        Some(grant) => load_granted_set(member, vault, &work, *grant).await?,
    };

    bytes.ok_or_else(|| explain_stale_grant(&work.node))
}

/// Loads the set that the node may apply under `grant`; `None` if the grant is out of date.
async fn load_granted_set(
    member: &LocalMember,
    vault: &Vault,
    work: &pb::ConfigWork,
    grant: pb::Grant,
) -> Result<Option<Bytes>, Fault> {
    let granted = member.with_state(|state| granted_set(state, &work.node, grant));
    let Some((group, _, digest)) = granted else {
        return Ok(None);
    };
    if work.confirm {
        // The agent only asks whether its grant is still current, so it needs no content.
        return Ok(Some(Bytes::new()));
    }
    let set = load_set_json(vault, &group, &digest).await?;
    Ok(Some(set.into()))
}

/// Serves `AnswerConfigs`. Passes an answer to the handler that waits for it, or stores a set.
pub(super) async fn receive_answer(
    member: &LocalMember,
    vault: &Vault,
    questions: &Mutex<OpenQuestions>,
    mut stream: Streaming<pb::ConfigAnswerMessage>,
) -> Result<Response<pb::ConfigAnswered>, Status> {
    let Some(Part::Header(header)) = stream.message().await?.and_then(|m| m.part) else {
        return Err(bad_message(NO_HEADER));
    };
    ensure_own_node(&caller()?, &header.node)?;

    if let Some(grant) = header.grant {
        let set = read_answer(stream).await?;
        amend_set(member, vault, &header.node, grant, &set).await?;
        return Ok(Response::new(pb::ConfigAnswered {}));
    }
    // An unreadable answer also ends the wait, because the agent sends no other.
    let answer = match header.failure {
        Some(failure) => Err(Fault::new(Code::parse(&failure.code), failure.message)),
        None => read_answer(stream).await,
    };
    if let Some(sender) = questions.lock().take(header.question, &header.node) {
        let _gone = sender.send(answer);
    }
    Ok(Response::new(pb::ConfigAnswered {}))
}

async fn read_answer<T: Json>(mut stream: Streaming<pb::ConfigAnswerMessage>) -> Result<T, Fault> {
    let unreadable =
        |why: &str| Fault::new(Code::BAD_MESSAGE, format!("the agent's answer: {why}"));
    let mut bytes = Vec::new();
    while let Some(message) = stream
        .message()
        .await
        .map_err(|status| Fault::from_status(&status).0)?
    {
        let Some(Part::Chunk(chunk)) = message.part else {
            return Err(unreadable("it has a second header"));
        };
        if bytes.len() + chunk.len() > MAX_MESSAGE {
            return Err(unreadable(&format!("the limit is {MAX_MESSAGE} bytes")));
        }
        bytes.extend_from_slice(&chunk);
    }
    T::from_json(&bytes).map_err(|error| unreadable(&error.to_string()))
}

async fn amend_set(
    member: &LocalMember,
    vault: &Vault,
    node: &str,
    grant: pb::Grant,
    set: &ConfigSet,
) -> Result<(), Fault> {
    let json = set.to_json().map_err(internal_error)?;
    let granted = member.with_state(|state| granted_set(state, node, grant));
    let (group, answer, _) = granted.ok_or_else(|| explain_stale_grant(node))?;
    let command = Command::AmendConfigs {
        set: store_set_json(vault, &group, &json).await?,
        answer,
        group,
    };
    member.propose(command).await?;
    Ok(())
}

fn explain_stale_grant(node: &str) -> Fault {
    let message =
        format!("node {node} is no longer asked to compare or apply plugin configurations");
    Fault::new(Code::STALE_GRANT, message)
}

/// The node's group, its grant and the digest of its newest set, if `grant` lets the node apply that set.
fn granted_set(
    state: &ClusterState,
    node: &str,
    grant: pb::Grant,
) -> Option<(GroupName, Grant, Digest)> {
    let node = NodeId::parse(node).ok()?;
    let group = &state.nodes.get(&node)?.group;
    let configs = &state.groups.get(group)?.configs;
    let (applier, current_grant) = configs.applier.as_ref()?;
    // One node, the applier, writes to a database. With declarative files, every node applies the
    // set to its own file.
    let may_apply = *applier == node || configs.in_files;
    if !may_apply || grant != (*current_grant).into() {
        return None;
    }
    Some((group.clone(), *current_grant, configs.newest()?.set))
}
