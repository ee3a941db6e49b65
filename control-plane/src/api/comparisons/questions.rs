//! The leader's open questions: requests that an agent compare plugin configurations with Kong. The
//! agent downloads a question by its id, and uploads the answer while an API handler waits for it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kctl_kong_config::exchange::{ConfigAnswer, Json as _, Question};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use tokio::sync::oneshot;

use crate::api::internal_error;

#[derive(Debug, Default)]
pub struct OpenQuestions {
    last_id: u64,
    questions: BTreeMap<u64, OpenQuestion>,
}

#[derive(Debug)]
pub(super) struct OpenQuestion {
    pub node: NodeId,
    pub question: EncodedQuestion,
    pub answer: oneshot::Sender<Result<ConfigAnswer, Fault>>,
}

#[derive(Clone, Debug)]
pub(super) struct EncodedQuestion {
    json: Bytes,
    pub time_limit: Duration,
    /// The new releases that the agent needs to rehearse the change, and so may download.
    releases: Vec<Digest>,
}

impl EncodedQuestion {
    pub fn new(question: &Question) -> Result<Self, Fault> {
        let releases = question
            .rehearsal
            .iter()
            .flat_map(|rehearsal| &rehearsal.releases);
        Ok(Self {
            json: Bytes::from(question.to_json().map_err(internal_error)?),
            time_limit: question.time_limit(),
            releases: releases.map(|coming| coming.release.digest).collect(),
        })
    }
}

impl OpenQuestions {
    pub(super) fn register(&mut self, open: OpenQuestion) -> u64 {
        // Drop questions whose callers stopped waiting.
        self.questions.retain(|_, open| !open.answer.is_closed());
        self.last_id += 1;
        let id = self.last_id;
        self.questions.insert(id, open);
        id
    }

    /// The JSON of a question, if it was put to `node`.
    pub fn find(&self, id: u64, node: &str) -> Option<Bytes> {
        self.questions
            .get(&id)
            .filter(|open| open.node.as_str() == node)
            .map(|open| open.question.json.clone())
    }

    /// Whether a caller waits for `node` to rehearse the release.
    pub fn is_rehearsing(&self, node: &NodeId, release: &Digest) -> bool {
        self.questions
            .values()
            .filter(|open| open.node == *node && !open.answer.is_closed())
            .any(|open| open.question.releases.contains(release))
    }

    /// Closes a question, if it was put to `node`, and returns the channel for its answer.
    pub fn take(
        &mut self,
        id: u64,
        node: &str,
    ) -> Option<oneshot::Sender<Result<ConfigAnswer, Fault>>> {
        if self.questions.get(&id)?.node.as_str() != node {
            return None;
        }
        self.questions.remove(&id).map(|open| open.answer)
    }
}
