//! Answers the leader's questions: requests to compare plugin configurations with Kong's, such as
//! the preview of a change. An answer changes nothing in Kong.
//!
//! A question may assume the schemas of coming releases, and objects such as routes that will exist
//! by the time of the change. The comparison pretends that Kong has them already.
//!
//! It may also ask for a rehearsal, which sends the same requests through two temporary Kongs, with
//! and without the change.

use std::sync::Arc;
use std::time::Duration;

use kctl_kong_config::compare::EntityChange;
use kctl_kong_config::exchange::{ConfigAnswer, KongSnapshot, Question};
use kctl_kong_config::secret::MASK;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{ChangeRehearsal, Configurations};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::exchange::LeaderExchange;
use super::rehearsal::ConfigRehearser;
use super::validation::{KongChecks, list_edited_masks, list_unstorable};

/// Time limit for downloading a question.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// An answer has a digest of Kong's entities. This value means that it has none.
const NO_DIGEST: u64 = 0;

/// Answers questions. Clones share the limit of one comparison at a time.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Questions {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn LeaderExchange>,
    rehearsals: Arc<ConfigRehearser>,
    /// Each question reads all plugin entities, so only one is compared at a time.
    permits: Arc<Semaphore>,
}

impl Questions {
    pub fn new(
        gateway: Arc<dyn Configurations>,
        exchange: Arc<dyn LeaderExchange>,
        rehearsals: ConfigRehearser,
    ) -> Self {
        Self {
            gateway,
            exchange,
            rehearsals: Arc::new(rehearsals),
            permits: Arc::new(Semaphore::new(1)),
        }
    }

    /// Fetches the question `id`, and sends its answer or a failure to the leader. A rehearsal
    /// stops early once `session_end` is cancelled.
    pub async fn answer(&self, id: u64, session_end: &CancellationToken) {
        let answer = self.answer_in_time(id, session_end).await;
        if let Err(failure) = self.exchange.send_answer(id, answer).await {
            tracing::warn!(%failure, "cannot send the comparison of plugin configurations");
        }
    }

    async fn answer_in_time(
        &self,
        id: u64,
        session_end: &CancellationToken,
    ) -> Result<ConfigAnswer, Failure> {
        let Ok(question) = timeout(FETCH_TIMEOUT, self.exchange.fetch_question(id)).await else {
            let message = "the leader did not send the request in time";
            return Err(Failure::new(Code::UNREACHABLE, message));
        };
        let question = question?;

        // A question is blind if the user who asks lacks the role to read secrets.
        let may_see_secrets = !question.blind;
        let time_limit = question.comparison_time_limit();
        let Ok(compared) = timeout(time_limit, self.compare(question)).await else {
            // An unreachable Kong would have failed a single request long before. So it is slow.
            let message = format!(
                "the comparison took more than {} s; Kong or its machine is too busy",
                time_limit.as_secs()
            );
            return Err(Failure::new(Code::NODE_DEADLINE, message));
        };
        let (mut answer, change) = compared?;

        // An invalid change is not worth a rehearsal.
        if let Some(change) = change
            && answer.comparison.problems.is_empty()
        {
            answer.rehearsal = Some(if may_see_secrets {
                self.rehearsals.run(&change, session_end).await
            } else {
                // The results of requests depend on the values of secrets.
                let unknown_config_count = 0;
                RehearsalReport::not_rehearsed(unknown_config_count, "that needs the role operator")
            });
        }
        Ok(answer)
    }

    /// Returns the answer without a rehearsal, and the change to rehearse if the question asks.
    async fn compare(
        &self,
        mut question: Question,
    ) -> Result<(ConfigAnswer, Option<ChangeRehearsal>), Failure> {
        let _permit = self.permits.acquire().await;
        let _span = StepSpan::begin("comparison");
        let mut kong = self.gateway.configuration(&question.needs()).await?;
        kong.mark_secret(&question.secrets);

        reject_secret_guess(&question, &kong)?;
        let Some(request) = question.rehearsal.take() else {
            return Ok((self.compute_answer(question, &mut kong).await?, None));
        };

        // The rehearsal needs the real Kong as its "before", so the assumptions go into a copy.
        let mut assumed_kong = kong.clone();
        let assumed_plugins: Vec<String> = question.assumptions.schemas.keys().cloned().collect();
        let answer = self.compute_answer(question, &mut assumed_kong).await?;
        // Its "after" gets the assumed schemas, and the changes that a request can notice.
        let mut coming_schemas = assumed_kong.schemas;
        coming_schemas.retain(|plugin, _| assumed_plugins.contains(plugin));
        let mut configs = answer.comparison.changes.clone();
        configs.retain(EntityChange::affects_requests);
        let change = ChangeRehearsal {
            request,
            kong,
            configs,
            asked: answer.asked.clone(),
            coming_schemas,
        };
        Ok((answer, Some(change)))
    }

    /// Applies the question's assumptions to `kong`, and compares with the result.
    async fn compute_answer(
        &self,
        question: Question,
        kong: &mut KongSnapshot,
    ) -> Result<ConfigAnswer, Failure> {
        // The forecast says how the assumed Kong differs from the real one.
        let forecast = question
            .assumptions
            .apply_to(kong, &question.secrets, question.blind);
        let checks = KongChecks::choose(&question, &forecast);
        // Values that kctl has stored contain no masks, even if they look like one.
        let request = &question.request;
        let restores_values =
            request.revert.is_some() || request.parents.is_some() || request.only_restores();
        let mut answer = question.answer(kong);
        if !restores_values {
            let edited_masks = list_edited_masks(&answer.comparison);
            answer.comparison.problems.extend(edited_masks);
        }
        answer.forecast = forecast;
        // Without a database, the digest of Kong's entities differs between the nodes of a group.
        // It would not identify the group's state, so leave it out.
        answer.digest = if kong.declarative {
            NO_DIGEST
        } else {
            kong.digest
        };

        // Add the configurations that Kong's database could not store.
        let unstorable = list_unstorable(&answer.comparison, kong);
        answer.comparison.problems.extend(unstorable);

        // Only changes that have passed kctl's own checks go on to Kong's.
        let has_changes = !answer.comparison.changes.is_empty();
        if has_changes && answer.comparison.problems.is_empty() {
            answer.comparison.problems = checks.run(&*self.gateway, &answer, kong).await?;
        }
        Ok(answer)
    }
}

/// A caller who may not see secrets must not learn whether a guessed value equals one.
fn reject_secret_guess(question: &Question, kong: &KongSnapshot) -> Result<(), Failure> {
    if let Some(entry) = question.find_secret_guess(kong) {
        let subject = entry.scope.subject(&entry.name);
        let message = format!(
            "{subject} has a secret value, and comparing one needs the role operator; \
             write {MASK} instead"
        );
        return Err(Failure::new(Code::ROLE_TOO_LOW, message));
    }
    Ok(())
}
