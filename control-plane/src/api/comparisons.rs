//! Asks an agent to compare plugin configurations, and receives the answer.
//!
//! A *set* holds the configurations that kctl manages in a group. The leader sends the requested
//! change with the stored set, because only an agent can resolve names and knows the schemas. The
//! agent answers with the differences from Kong and the new set.
//!
//! One exchange has three steps:
//!
//! 1. The leader stores the question in [`Comparisons`], and sends its id over the agent's session.
//! 2. The agent downloads the question with `FetchConfigs`.
//! 3. The agent uploads the answer with `AnswerConfigs`, which wakes the waiting handler.
//!
//! [`agent_calls`] serves the last two steps.
//!
//! For callers with the role viewer, the comparison is *blind*: it ignores secret values, because
//! even a verdict or a hash would confirm a guess.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use kctl_admission::configs::question::list_nodes_to_ask;
use kctl_inventory::AgentRequest;
use kctl_kong_config::exchange::{Answer, ConfigSet, Json as _, Question};
use kctl_protocol::codes::Code;
use kctl_protocol::configs::is_declarative_file_error;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::runtime::Poller;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::Liveness;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Api;
use crate::access::ensure_group_allowed;

/// The leader waits so much longer than the agent's own time limit for a comparison.
const TRANSFER_TIME: Duration = Duration::from_secs(5);
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
/// Most nodes that are asked, one after the other, until one answers.
const MAX_NODES_ASKED: usize = 2;
/// Nodes that check their own declarative files at the same time.
const CONCURRENT_FILE_CHECKS: usize = 32;

/// Questions that agents are answering.
#[derive(Debug, Default)]
pub struct Comparisons(Mutex<OpenComparisons>);

#[derive(Debug, Default)]
struct OpenComparisons {
    last_id: u64,
    questions: BTreeMap<u64, PendingComparison>,
}

#[derive(Debug)]
struct PendingComparison {
    node: NodeId,
    question: EncodedQuestion,
    answer: oneshot::Sender<Result<Answer, Fault>>,
}

#[derive(Clone, Debug)]
struct EncodedQuestion {
    json: Bytes,
    time_limit: Duration,
    /// The coming releases of its rehearsal.
    releases: Vec<Digest>,
}

impl EncodedQuestion {
    fn new(question: &Question) -> Result<Self, Fault> {
        let releases = question
            .rehearsal
            .iter()
            .flat_map(|rehearsal| &rehearsal.releases);
        Ok(Self {
            json: Bytes::from(question.to_json().map_err(internal)?),
            time_limit: question.time_limit(),
            releases: releases.map(|coming| coming.release.digest).collect(),
        })
    }
}

impl Comparisons {
    fn register(&self, pending: PendingComparison) -> u64 {
        let mut open = self.0.lock();
        // Drop questions whose callers stopped waiting.
        open.questions
            .retain(|_, pending| !pending.answer.is_closed());
        open.last_id += 1;
        let id = open.last_id;
        open.questions.insert(id, pending);
        id
    }

    pub(super) fn question(&self, id: u64, node: &str) -> Option<Bytes> {
        self.0
            .lock()
            .questions
            .get(&id)
            .filter(|pending| pending.node.as_str() == node)
            .map(|pending| pending.question.json.clone())
    }

    /// Whether a caller waits for `node` to rehearse the release.
    pub(super) fn is_rehearsing(&self, node: &NodeId, release: &Digest) -> bool {
        self.0
            .lock()
            .questions
            .values()
            .filter(|pending| pending.node == *node && !pending.answer.is_closed())
            .any(|pending| pending.question.releases.contains(release))
    }

    /// Closes a question, if it was put to `node`, and returns the channel for its answer.
    pub(super) fn take(
        &self,
        id: u64,
        node: &str,
    ) -> Option<oneshot::Sender<Result<Answer, Fault>>> {
        let mut open = self.0.lock();
        if open.questions.get(&id)?.node.as_str() != node {
            return None;
        }
        open.questions.remove(&id).map(|pending| pending.answer)
    }
}

fn internal(error: impl std::fmt::Display) -> Fault {
    Fault::new(Code::INTERNAL, error.to_string())
}

/// The associated data with which a group's set is encrypted (*sealed*). It keeps the set of one
/// group from being decrypted as that of another.
pub(super) fn sealing_context(group: &GroupName) -> String {
    format!("{group}/configurations")
}

impl Api {
    /// Has an agent of the group answer the question. Returns its node too.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE` or `FEATURE_LEVEL` when no node can answer, or the reason of the
    /// last node that was asked.
    pub(super) async fn ask_about_configs(
        &self,
        group: &GroupName,
        question: &Question,
    ) -> Result<(NodeId, Answer), Fault> {
        let candidates = self
            .publisher
            .view(|sources| list_nodes_to_ask(sources, group, question))?;
        let encoded = EncodedQuestion::new(question)?;
        let message = format!("no node of group {group} with a running Admin API can be reached");
        let mut last_error =
            Fault::new(Code::ADMIN_API_UNREACHABLE, message).hint("kctl node list");

        let mut unasked_nodes = candidates.into_iter();
        for _ in 0..MAX_NODES_ASKED {
            let Some(node) = unasked_nodes.next() else {
                break;
            };
            let has_substitute = unasked_nodes.len() > 0;
            match self.ask_node(node.clone(), &encoded, has_substitute).await {
                Ok(mut answer) => {
                    let each_node_has_own_file = question.in_files;
                    let is_valid =
                        !question.request.is_empty() && answer.comparison.problems.is_empty();
                    if each_node_has_own_file && is_valid {
                        let other_nodes = unasked_nodes.collect();
                        self.add_other_files(other_nodes, question, &mut answer)
                            .await?;
                    }
                    return Ok((node, answer));
                }
                // Another node's answer would hide that this node's file is at fault.
                Err(fault) if is_declarative_file_error(&fault.code) => return Err(fault),
                Err(fault) => last_error = fault,
            }
        }
        Err(last_error)
    }

    /// Asks the other nodes of a group without a database, where each has its own declarative file.
    /// Adds their changes to `answer`, and a problem wherever one collides with an entry that the user
    /// wrote.
    ///
    /// A node that does not answer is skipped: its agent repeats the check before it writes.
    async fn add_other_files(
        &self,
        nodes: Vec<NodeId>,
        question: &Question,
        answer: &mut Answer,
    ) -> Result<(), Fault> {
        if nodes.is_empty() {
            return Ok(());
        }
        let question = Question {
            // The first node has checked the entries against the schemas, and rehearsed them.
            is_validated: true,
            rehearsal: None,
            ..question.clone()
        };
        let question = &EncodedQuestion::new(&question)?;
        let is_dispensable = true;
        let mut answers = tokio_stream::iter(nodes)
            .map(|node| async move {
                (
                    self.ask_node(node.clone(), question, is_dispensable).await,
                    node,
                )
            })
            .buffered(CONCURRENT_FILE_CHECKS);

        while let Some((other, node)) = answers.next().await {
            let problems = match other {
                Ok(other) if other.comparison.problems.is_empty() => {
                    answer.add_other_node(other);
                    continue;
                }
                Ok(other) => other.comparison.problems,
                Err(fault) if is_declarative_file_error(&fault.code) => return Err(fault),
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

    /// The wait for a dispensable node ends once its agent is silent. A machine that has died keeps
    /// its connection open, and would delay an undo by the whole time limit. Every wait ends
    /// once the agent has restarted, and so forgotten the question.
    async fn ask_node(
        &self,
        node: NodeId,
        question: &EncodedQuestion,
        is_dispensable: bool,
    ) -> Result<Answer, Fault> {
        let (answer, receiver) = oneshot::channel();
        let id = self.comparisons.register(PendingComparison {
            node: node.clone(),
            question: question.clone(),
            answer,
        });
        let boot = self.find_boot(&node);
        self.ask_agent(&node, AgentRequest::Configs { question: id })?;

        let is_silent = || {
            self.inventory
                .with_fleet(|fleet| fleet.liveness(&node, Timestamp::now()) != Liveness::Live)
        };
        let give_up = Poller::every(LIVENESS_INTERVAL)
            .for_at_most(question.time_limit + TRANSFER_TIME)
            .until(|| (is_dispensable && is_silent()) || self.find_boot(&node) != boot);
        let answer = tokio::select! {
            biased;
            answer = receiver => answer.ok(),
            _ = give_up => None,
        };
        let Some(answer) = answer else {
            let message = format!("the agent of node {node} did not answer");
            return Err(Fault::new(Code::AGENT_UNREACHABLE, message).hint("kctl node list"));
        };
        answer.map_err(|fault| Fault::new(fault.code, format!("{node}: {}", fault.message)))
    }

    fn find_boot(&self, node: &NodeId) -> Option<u64> {
        self.consensus
            .with_state(|state| state.nodes.get(node).map(|record| record.boot))
    }

    /// Reads and unseals the set of a revision. `None` gives the empty set.
    pub(super) async fn load_config_set(
        &self,
        group: &GroupName,
        set: Option<Digest>,
    ) -> Result<ConfigSet, Fault> {
        ensure_group_allowed(group)?;
        let Some(set) = set else {
            return Ok(ConfigSet::default());
        };
        let bytes = self
            .vault
            .load_and_unseal(&sealing_context(group), &set)
            .await?;
        ConfigSet::from_json(&bytes).map_err(internal)
    }
}
