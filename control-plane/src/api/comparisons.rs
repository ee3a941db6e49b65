//! Asks an agent to compare plugin configurations, and receives the answer.
//!
//! The leader sends the request with the stored set, because only an agent can resolve names and knows the schemas. The
//! agent answers with the differences and the new set.
//!
//! Viewers get comparisons that no secret value enters (`Question::blind`), because even a verdict or a hash confirms a
//! guess.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use kctl_kong_config::exchange::{Answer, ConfigSet, Question};
use kctl_net::network::MAX_MESSAGE;
use kctl_shared::codec::pieces;
use kctl_shared::codes::Code;
use kctl_shared::configs::is_about_file;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::proto::agent::config_answer_message::Part;
use kctl_shared::proto::agent::{self as pb};
use kctl_shared::spec::Grant;
use kctl_shared::time::Timestamp;
use tokio::sync::oneshot;
use tonic::{Response, Status, Streaming};

use super::Api;
use super::entities::{Chunks, chunks};
use crate::access::{caller, may_use, speaks_for};
use crate::inventory::AgentRequest;

/// A little longer than an agent takes at most.
const ANSWER: Duration = Duration::from_secs(60);
/// Most nodes that are asked, one after the other, until one answers.
const ASKED: usize = 2;
/// Nodes that check their own declarative files at the same time.
const CHECKED_AT_ONCE: usize = 32;

/// Questions that agents are answering.
#[derive(Debug, Default)]
pub struct Comparisons(Mutex<OpenComparisons>);

#[derive(Debug, Default)]
struct OpenComparisons {
    last: u64,
    questions: BTreeMap<u64, PendingComparison>,
}

#[derive(Debug)]
struct PendingComparison {
    node: NodeId,
    question: Bytes,
    answer: oneshot::Sender<Result<Answer, Fault>>,
}

impl Comparisons {
    fn lock(&self) -> MutexGuard<'_, OpenComparisons> {
        // No code panics while it holds the lock, so a poisoned lock is usable.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, asked: PendingComparison) -> u64 {
        let mut open = self.lock();
        // Drop questions whose callers stopped waiting.
        open.questions.retain(|_, asked| !asked.answer.is_closed());
        open.last += 1;
        let id = open.last;
        open.questions.insert(id, asked);
        id
    }

    fn question(&self, id: u64, node: &str) -> Option<Bytes> {
        self.lock()
            .questions
            .get(&id)
            .filter(|asked| asked.node.as_str() == node)
            .map(|a| a.question.clone())
    }

    fn take(&self, id: u64, node: &str) -> Option<oneshot::Sender<Result<Answer, Fault>>> {
        let mut open = self.lock();
        open.questions
            .get(&id)
            .filter(|asked| asked.node.as_str() == node)?;
        open.questions.remove(&id).map(|asked| asked.answer)
    }
}

fn internal(error: impl std::fmt::Display) -> Fault {
    Fault::new(Code::INTERNAL, error.to_string())
}

/// Identifies the subject of a sealed set, so that the set of one group cannot pass for that of another.
pub(super) fn about(group: &GroupName) -> String {
    format!("{group}/configurations")
}

impl Api {
    /// Has an agent of the group answer the question.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE` when no node can answer, or the reason of the last node that was asked.
    pub(super) async fn ask_about_configs(
        &self,
        group: &GroupName,
        question: &Question,
    ) -> Result<Answer, Fault> {
        let now = Timestamp::now();
        let mut able: Vec<NodeId> = self.publisher.view(|s| {
            let nodes = s.state.staying_in(group).map(|(node, _)| node);
            nodes
                .filter(|node| s.fleet.configures(node, now))
                .cloned()
                .collect()
        });
        let message = format!("no node of group {group} with a running Admin API can be reached");
        let mut why = Fault::new(Code::ADMIN_API_UNREACHABLE, message).hint("kctl node list");
        // An older agent would compare the secrets.
        if let Some(first) = able.first().filter(|_| question.blind) {
            let message = format!(
                "comparing with the role viewer needs feature level 3, but the agent of {first} is older"
            );
            why = Fault::new(Code::FEATURE_LEVEL, message)
                .hint(format!("upgrade an agent of group {group}"));
            self.inventory
                .with(|fleet| able.retain(|node| fleet.level(node) >= Some(Level::THREE)));
        }
        let bytes = Bytes::from(serde_json::to_vec(question).map_err(internal)?);

        for (position, node) in able.iter().enumerate().take(ASKED) {
            match self.ask_node(node.clone(), bytes.clone()).await {
                Ok(mut answer) => {
                    let found = &answer.comparison;
                    if question.in_files && found.problems.is_empty() && !found.changes.is_empty() {
                        self.check_files(able[position + 1..].to_vec(), bytes, &mut answer)
                            .await?;
                    }
                    return Ok(answer);
                }
                Err(fault) if is_about_file(&fault.code) => return Err(fault),
                Err(fault) => why = fault,
            }
        }
        Err(why)
    }

    /// Asks the other nodes too, because each has its own file. A node that does not answer checks before it writes.
    async fn check_files(
        &self,
        nodes: Vec<NodeId>,
        question: Bytes,
        answer: &mut Answer,
    ) -> Result<(), Fault> {
        let question = &question;
        let ask = |node: NodeId| async move {
            (self.ask_node(node.clone(), question.clone()).await, node)
        };
        let mut answers = tokio_stream::iter(nodes).map(ask).buffered(CHECKED_AT_ONCE);

        while let Some((other, node)) = answers.next().await {
            let problems = match other {
                Ok(other) => other.comparison.problems,
                Err(fault) if is_about_file(&fault.code) => return Err(fault),
                Err(_) => continue,
            };
            for mut problem in problems
                .into_iter()
                .filter(|problem| problem.code == Code::CONFIG_NOT_OURS)
            {
                problem.message = format!("{node}: {}", problem.message);
                answer.comparison.problems.push(problem);
            }
        }
        Ok(())
    }

    async fn ask_node(&self, node: NodeId, question: Bytes) -> Result<Answer, Fault> {
        let (answer, answered) = oneshot::channel();
        let question = self.comparisons.put(PendingComparison {
            node: node.clone(),
            question,
            answer,
        });
        self.ask_agent(&node, AgentRequest::Configs { question })?;

        let Ok(Ok(answer)) = tokio::time::timeout(ANSWER, answered).await else {
            let message = format!("the agent of node {node} did not answer");
            return Err(Fault::new(Code::AGENT_UNREACHABLE, message).hint("kctl node list"));
        };
        answer.map_err(|fault| Fault::new(fault.code, format!("{node}: {}", fault.message)))
    }

    /// The configurations that a task or a question of the asking node is about.
    pub(super) async fn give_configs(&self, work: pb::ConfigWork) -> Result<Chunks, Fault> {
        self.as_leader().await?;
        speaks_for(&caller()?, &work.node)?;
        let bytes = match work.grant {
            None => self.comparisons.question(work.question, &work.node),
            Some(grant) => {
                let grant = Grant {
                    index: grant.index,
                    offset: grant.offset,
                };
                let task = self.consensus.with_state(|s| {
                    let node = NodeId::parse(&work.node).ok()?;
                    let group = &s.nodes.get(&node)?.group;
                    let configs = &s.groups.get(group)?.configs;
                    let (applier, present) = configs.applier.as_ref()?;
                    let works = (*applier == node || configs.in_files) && *present == grant;
                    works.then_some((group.clone(), configs.newest()?.set))
                });
                match task {
                    None => None,
                    Some(_) if work.confirm => Some(Bytes::new()),
                    Some((group, set)) => Some(self.vault.open(&about(&group), &set).await?.into()),
                }
            }
        };

        let Some(bytes) = bytes else {
            let message = format!(
                "node {} is no longer asked to compare or apply plugin configurations",
                work.node
            );
            return Err(Fault::new(Code::STALE_GRANT, message));
        };

        Ok(chunks(pieces(&bytes)))
    }

    pub(super) async fn take_answer(
        &self,
        mut stream: Streaming<pb::ConfigAnswerMessage>,
    ) -> Result<Response<pb::ConfigAnswered>, Status> {
        let bad = |message: &str| Status::from(Fault::new(Code::BAD_MESSAGE, message));
        let header = match stream.message().await?.and_then(|m| m.part) {
            Some(Part::Header(header)) => header,
            _ => return Err(bad("the message stream does not start with a header")),
        };
        speaks_for(&caller()?, &header.node)?;
        let mut bytes = Vec::new();
        while let Some(message) = stream.message().await? {
            let Some(Part::Chunk(chunk)) = message.part else {
                return Err(bad("the message stream has a second header"));
            };
            if bytes.len() + chunk.len() > MAX_MESSAGE {
                return Err(bad("the answer is too large"));
            }
            bytes.extend_from_slice(&chunk);
        }
        let answer = match header.failure {
            Some(failure) => Err(Fault::new(Code::parse(&failure.code), failure.message)),
            None => Ok(serde_json::from_slice(&bytes).map_err(|e| bad(&e.to_string()))?),
        };
        if let Some(waiting) = self.comparisons.take(header.question, &header.node) {
            let _gone = waiting.send(answer);
        }
        Ok(Response::new(pb::ConfigAnswered {}))
    }

    /// The set of a revision.
    pub(super) async fn configs_of(
        &self,
        group: &GroupName,
        set: Option<kctl_shared::digest::Digest>,
    ) -> Result<ConfigSet, Fault> {
        may_use(group)?;
        let Some(set) = set else {
            return Ok(ConfigSet::default());
        };
        let bytes = self.vault.open(&about(group), &set).await?;
        serde_json::from_slice(&bytes).map_err(internal)
    }
}
