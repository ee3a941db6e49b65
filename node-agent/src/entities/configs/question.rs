//! Answers the leader's *questions*: requests to compare plugin configurations with Kong's, such as
//! the preview of a change. This needs no lease and changes nothing.
//!
//! A question is *blind* if its caller may not see secrets. Its answer must not reveal whether a
//! guessed value equals a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::Comparison;
use kctl_kong_config::exchange::{Answer, Question};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::{MASK, Secrets, contains_mask};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::exchange::Exchange;
use crate::gateway::Configurations;

/// Time limit for a comparison. The control plane waits a little longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(55);
/// Requests to Kong's validator at the same time.
const CONCURRENT_VALIDATIONS: usize = 8;
/// Stands in an answer for the lack of a digest of Kong's entities.
const NO_DIGEST: u64 = 0;

/// Answers questions. Clones share the limit of one question at a time.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Questions {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    /// Each question reads all plugin entities, so only one is answered at a time.
    permits: Arc<Semaphore>,
}

impl Questions {
    pub fn new(gateway: Arc<dyn Configurations>, exchange: Arc<dyn Exchange>) -> Self {
        Self {
            gateway,
            exchange,
            permits: Arc::new(Semaphore::new(1)),
        }
    }

    /// Fetches the question `id`, and sends its answer or a failure to the leader.
    pub async fn answer(&self, id: u64) {
        let timeout_failure = Failure::new(
            Code::ADMIN_API_UNREACHABLE,
            format!("Kong did not answer within {ANSWER_TIMEOUT:?}"),
        );
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.compute_answer(id))
            .await
            .unwrap_or(Err(timeout_failure));
        if let Err(failure) = self.exchange.send_answer(id, answer).await {
            tracing::warn!(%failure, "cannot send the comparison of plugin configurations");
        }
    }

    async fn compute_answer(&self, id: u64) -> Result<Answer, Failure> {
        let _permit = self.permits.acquire().await;
        let question = self.exchange.fetch_question(id).await?;
        let mut kong = self.gateway.configuration(&question.needs()).await?;
        kong.mark_secret(&question.secrets);

        // A blind question may not compare a value with a secret.
        if let Some(entry) = question.find_secret_guess(&kong) {
            let subject = entry.scope.subject(&entry.name);
            let message = format!(
                "{subject} has a secret value, and comparing one needs the role operator; \
                 write {MASK} instead"
            );
            return Err(Failure::new(Code::ROLE_TOO_LOW, message));
        }

        let unchecked_entries = find_entries_to_leave_unchecked(&question);
        // A Kong without a database may keep its configurations in a declarative file. The check of
        // that file covers all entries at once, so it cannot skip any. A listing changes nothing.
        let is_listing = question.list.is_some();
        let checks_declarative_file =
            question.in_files && !is_listing && unchecked_entries.is_empty();

        let mut answer = question.answer(&kong);
        // Without a database, the digest of Kong's entities differs between the nodes of a group.
        answer.digest = if kong.declarative {
            NO_DIGEST
        } else {
            kong.digest
        };

        // Run Kong's own checks only if the comparison found no problem.
        if checks_declarative_file
            && answer.comparison.problems.is_empty()
            && !answer.comparison.changes.is_empty()
        {
            // Check that the declarative file could take the changes.
            let plugins_to_remove = BTreeSet::new();
            let edit = answer.set.build_edit(&kong, &plugins_to_remove, |id| {
                !answer.unusable.contains(id)
            });
            self.gateway.check_can_declare(&edit).await?;
        }
        if answer.comparison.problems.is_empty() {
            answer.comparison.problems = self
                .validate_changes(&answer.comparison, &kong.schemas, &unchecked_entries)
                .await?;
        }
        Ok(answer)
    }

    /// Runs Kong's own validator on the changes, except for the entries with the given indices.
    async fn validate_changes(
        &self,
        comparison: &Comparison,
        schemas: &BTreeMap<String, Schema>,
        unchecked_entries: &BTreeSet<usize>,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let mut validations = Vec::new();
        for change in &comparison.changes {
            let is_unchecked = change
                .entry
                .is_some_and(|entry| unchecked_entries.contains(&entry));
            if !is_unchecked && let Some(body) = &change.body {
                let entry = change.entry.unwrap_or_default();
                validations.push(async move {
                    self.validate_body(entry, &body.to_value(), schemas).await
                });
            }
        }
        let outcomes: Vec<_> = stream::iter(validations)
            .buffered(CONCURRENT_VALIDATIONS)
            .collect()
            .await;

        let mut problems = Vec::new();
        for outcome in outcomes {
            problems.extend(outcome?);
        }
        Ok(problems)
    }

    /// Returns Kong's objections to the body of the entry with this index.
    async fn validate_body(
        &self,
        entry: usize,
        body: &Value,
        schemas: &BTreeMap<String, Schema>,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let secrets = Secrets::new(body["name"].as_str().and_then(|name| schemas.get(name)));
        let errors = self.gateway.validate(body).await?;
        let problems = errors.into_iter().map(|(field, message)| EntryProblem {
            code: Code::CONFIG_REJECTED,
            entry,
            other: None,
            field,
            // Kong's messages quote values, which may be secrets.
            message: secrets.scrub(body, &message),
        });
        Ok(problems.collect())
    }
}

/// The indices of the requested configurations (*entries*) that Kong must not check.
///
/// An entry may have a mask in place of a secret, which stands for the stored value. Kong's verdict
/// can depend on that value, so the answer to a blind question must not include it.
fn find_entries_to_leave_unchecked(question: &Question) -> BTreeSet<usize> {
    let mut indices = BTreeSet::new();
    for (index, entry) in question.request.entries.iter().enumerate() {
        if question.blind && contains_mask(&entry.config.to_value()) {
            indices.insert(index);
        }
    }
    indices
}
