//! Asks an agent to compare plugin configurations with Kong, because only an agent can resolve
//! names and knows the schemas. One exchange has three steps:
//!
//! 1. The leader adds the question to the [`OpenQuestions`], and sends its id over the agent's
//!    session.
//! 2. The agent downloads the question with `FetchConfigs`.
//! 3. The agent uploads the answer with `AnswerConfigs`, which wakes the waiting handler.

mod questions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use kctl_admission::configs::question::list_nodes_to_ask;
use kctl_inventory::AgentRequest;
use kctl_kong_config::exchange::{ConfigAnswer, Question};
use kctl_protocol::codes::Code;
use kctl_protocol::configs::is_declarative_file_error;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::v1;
use kctl_protocol::runtime::Poller;
use kctl_rollout::fleet::Liveness;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::LocalMember;
pub use questions::OpenQuestions;
use questions::{EncodedQuestion, OpenQuestion};

/// Time for the download and the upload, on top of the agent's own limit for a comparison.
const TRANSFER_TIME: Duration = Duration::from_secs(5);
/// The last candidate may take this long to connect again, such as with a new certificate.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
/// Most nodes that are asked, one after the other, until one answers.
const MAX_NODES_ASKED: usize = 2;
/// Nodes that check their own declarative files at the same time.
const CONCURRENT_FILE_CHECKS: usize = 32;

#[derive(Clone)]
pub struct Comparisons {
    pub member: Arc<LocalMember>,
    /// Shared with the service that agents call.
    pub questions: Arc<Mutex<OpenQuestions>>,
}

impl Comparisons {
    /// Has an agent of the group answer the question. Returns its node too.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE` or `FORMAT_MISMATCH` when no node can answer, or the reason of the
    /// last node that was asked.
    pub(super) async fn ask(
        &self,
        group: &GroupName,
        question: &Question,
    ) -> Result<(NodeId, ConfigAnswer), Fault> {
        let list_candidates = || {
            self.member
                .view(|sources| list_nodes_to_ask(sources, group, question))
        };
        let mut candidates = list_candidates()?;
        if candidates.is_empty() {
            self.member.wait_for_reports(group).await;
            candidates = list_candidates()?;
        }
        let encoded = EncodedQuestion::new(question)?;
        let message = format!("no node of group {group} with a running Admin API can be reached");
        let mut last_error =
            Fault::new(Code::ADMIN_API_UNREACHABLE, message).hint("kctl node list");

        let mut unasked_nodes = candidates.into_iter();
        for _ in 0..MAX_NODES_ASKED {
            let Some(node) = unasked_nodes.next() else {
                break;
            };
            // Only the last candidate is worth the whole time limit.
            let skip_if_silent = unasked_nodes.len() > 0;
            match self.ask_node(node.clone(), &encoded, skip_if_silent).await {
                Ok(mut answer) => {
                    let is_valid_change =
                        !question.request.is_empty() && answer.comparison.problems.is_empty();
                    // Without a database, each node has its own declarative file to compare.
                    if question.in_files && is_valid_change {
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

    /// Has the other nodes compare their declarative files. Adds their changes to `answer`, and a
    /// problem wherever a change collides with an entry that kctl does not manage.
    ///
    /// A node that does not answer is skipped: its agent repeats the check before it writes.
    async fn add_other_files(
        &self,
        nodes: Vec<NodeId>,
        question: &Question,
        answer: &mut ConfigAnswer,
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
        let skip_if_silent = true;
        let mut answers = tokio_stream::iter(nodes)
            .map(|node| async move {
                let result = self.ask_node(node.clone(), question, skip_if_silent).await;
                (node, result)
            })
            .buffered(CONCURRENT_FILE_CHECKS);

        while let Some((node, result)) = answers.next().await {
            let problems = match result {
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

    /// Asks one agent. Gives up at the time limit, or once the agent has restarted and so forgotten
    /// the question. With `skip_if_silent`, also gives up once the agent is silent: a dead machine
    /// keeps its connection open, and would delay an undo by the whole time limit.
    async fn ask_node(
        &self,
        node: NodeId,
        question: &EncodedQuestion,
        skip_if_silent: bool,
    ) -> Result<ConfigAnswer, Fault> {
        if !skip_if_silent {
            Poller::every(LIVENESS_INTERVAL)
                .for_at_most(RECONNECT_TIME)
                .until(|| self.member.inventory.is_connected(&node))
                .await;
        }
        let (answer, receiver) = oneshot::channel();
        let id = self.questions.lock().register(OpenQuestion {
            node: node.clone(),
            question: question.clone(),
            answer,
        });
        let starts = self.count_agent_starts(&node);
        let send = || {
            let request = AgentRequest::Configs { question: id };
            self.member.ask_agent(&node, request)
        };
        let mut asked_session = self.member.inventory.session_id(&node);
        send()?;

        let is_silent = || {
            self.member
                .inventory
                .with_fleet(|fleet| fleet.liveness(&node, self.member.now()) != Liveness::Live)
        };
        let give_up = Poller::every(LIVENESS_INTERVAL)
            .for_at_most(question.time_limit + TRANSFER_TIME)
            .until(|| {
                // A stream that ends, such as for a new certificate, may take the request with it.
                let session = self.member.inventory.session_id(&node);
                if session != asked_session && send().is_ok() {
                    asked_session = session;
                }
                (skip_if_silent && is_silent()) || self.count_agent_starts(&node) != starts
            });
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

    /// Checks that the fields which a user wants to mark as secret exist in their plugins' schemas.
    /// The check passes if a plugin is not enabled yet, or if no agent answers.
    pub(super) async fn check_secret_fields(
        &self,
        group: &GroupName,
        fields: &[v1::SecretFields],
    ) -> Result<(), Fault> {
        let named = fields.iter().filter(|fields| !fields.paths.is_empty());
        let secrets: BTreeMap<_, _> = named
            .map(|f| (f.plugin.clone(), f.paths.iter().cloned().collect()))
            .collect();
        if secrets.is_empty() {
            return Ok(());
        }
        let question = Question {
            secrets,
            ..Question::default()
        };
        let Ok((_, answer)) = self.ask(group, &question).await else {
            return Ok(());
        };
        match answer.unknown_secrets.first() {
            None => Ok(()),
            Some(first) => Err(Fault::new(Code::CONFIG_FIELD_UNKNOWN, first)
                .hint("see the fields: kctl config get PLUGIN, or the plugin's schema.lua")),
        }
    }

    fn count_agent_starts(&self, node: &NodeId) -> Option<u64> {
        self.member
            .with_state(|state| state.nodes.get(node).map(|record| record.boot))
    }
}
