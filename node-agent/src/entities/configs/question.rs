//! Answers the control plane's questions about plugin configurations. Needs no lease and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::Entry;
use kctl_kong_config::compare::Comparison;
use kctl_kong_config::exchange::Answer;
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::{MASK, Secrets, contains_mask};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use tokio::sync::Semaphore;

use super::exchange::Exchange;
use crate::gateway::Configurations;

/// Time limit for a comparison. The control plane waits a little longer.
const LIMIT: Duration = Duration::from_secs(55);
/// Requests to Kong's validator at the same time.
const VALIDATED_AT_ONCE: usize = 8;

/// Clones share the limits.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Questions {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    /// Each question reads all plugin entities, so only one is answered at a time.
    turn: Arc<Semaphore>,
}

impl Questions {
    pub fn new(gateway: Arc<dyn Configurations>, exchange: Arc<dyn Exchange>) -> Self {
        Self {
            gateway,
            exchange,
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    pub async fn answer(&self, id: u64) {
        let late = Failure::new(
            Code::ADMIN_API_UNREACHABLE,
            format!("Kong did not answer within {LIMIT:?}"),
        );
        let answer = tokio::time::timeout(LIMIT, self.find(id))
            .await
            .unwrap_or(Err(late));
        if let Err(failure) = self.exchange.answer(id, answer).await {
            tracing::warn!(%failure, "cannot send the comparison of plugin configurations");
        }
    }

    async fn find(&self, id: u64) -> Result<Answer, Failure> {
        let _turn = self.turn.acquire().await;
        let question = self.exchange.question(id).await?;
        let mut kong = self.gateway.configuration(&question.needs()).await?;
        kong.mark_secret(&question.secrets);
        if let Some(entry) = question.guess(&kong) {
            let subject = entry.scope.subject(&entry.name);
            let message = format!(
                "{subject} has a secret value, and comparing one needs the role operator; write {MASK} instead"
            );
            return Err(Failure::new(Code::ROLE_TOO_LOW, message));
        }

        // Kong's verdict on a body can depend on the secrets that replace its masks.
        let is_masked = |entry: &Entry| contains_mask(&entry.config.to_value());
        let unchecked: Vec<bool> = question
            .request
            .entries
            .iter()
            .map(|e| question.blind && is_masked(e))
            .collect();
        let edits_file = question.in_files && question.list.is_none() && !unchecked.contains(&true);
        let mut answer = question.answer(&kong);
        // On nodes without a database, the digest also covers what differs between nodes.
        answer.digest = if kong.declarative { 0 } else { kong.digest };

        // Run Kong's own checks only if the comparison found no problem.
        if edits_file
            && answer.comparison.problems.is_empty()
            && !answer.comparison.changes.is_empty()
        {
            let edit = answer
                .set
                .edit(&kong, &BTreeSet::new(), |id| !answer.unusable.contains(id));
            self.gateway.can_declare(&edit).await?;
        }
        if answer.comparison.problems.is_empty() {
            answer.comparison.problems = self
                .verdicts(&answer.comparison, &kong.schemas, &unchecked)
                .await?;
        }
        Ok(answer)
    }

    /// What Kong's own validator says about the changes, except those of the `unchecked` entries.
    async fn verdicts(
        &self,
        comparison: &Comparison,
        schemas: &BTreeMap<String, Schema>,
        unchecked: &[bool],
    ) -> Result<Vec<EntryProblem>, Failure> {
        let mut bodies = Vec::new();
        let is_checked = |entry: usize| unchecked.get(entry) != Some(&true);
        for change in comparison
            .changes
            .iter()
            .filter(|change| change.entry.is_none_or(is_checked))
        {
            bodies.extend(
                change
                    .body
                    .clone()
                    .map(|body| (change.entry.unwrap_or_default(), body)),
            );
        }

        let verdicts = bodies.into_iter().map(|(entry, body)| {
            let body = body.to_value();
            let gateway = self.gateway.clone();
            // Kong's messages quote values.
            let secrets = Secrets::new(body["name"].as_str().and_then(|name| schemas.get(name)));
            async move {
                let problem = |(field, text): (String, String)| {
                    let message = secrets.scrub(&body, &text);
                    EntryProblem {
                        code: Code::CONFIG_REJECTED,
                        entry,
                        other: None,
                        field,
                        message,
                    }
                };
                gateway
                    .validate(&body)
                    .await
                    .map(|found| found.into_iter().map(problem).collect::<Vec<_>>())
            }
        });
        let verdicts: Vec<_> = stream::iter(verdicts)
            .buffered(VALIDATED_AT_ONCE)
            .collect()
            .await;
        Ok(verdicts
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .concat())
    }
}
