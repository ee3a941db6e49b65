//! Answers the leader's *questions*: requests to compare plugin configurations with Kong's, such as
//! the preview of a change. An answer changes nothing in Kong.
//!
//! A question is *blind* if its caller may not see secrets. Its answer must not reveal whether a
//! guessed value equals a secret.
//!
//! An *entry* is one configuration that the question requests. A question may also bring
//! *assumptions*: the schemas of coming releases, and objects such as routes that will exist by the
//! time of the change. The comparison pretends that Kong has them already. The answer's *forecast*
//! says how that assumed Kong differs from the real one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::PackedJson;
use kctl_kong_config::compare::{Change, Comparison};
use kctl_kong_config::exchange::{Answer, Forecast, KongSnapshot, Question};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::{MASK, Secrets, contains_mask};
use kctl_kong_config::writes::{self, Duty};
use kctl_protocol::codes::Code;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{ChangeRehearsal, Configurations};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::exchange::Exchange;
use super::rehearsal::Rehearsals;

/// Time limit for downloading a question.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests to Kong's validator at the same time.
const CONCURRENT_VALIDATIONS: usize = 8;
/// An answer has a digest of Kong's entities. This value means that it has none.
const NO_DIGEST: u64 = 0;

/// Answers questions. Clones share the limit of one comparison at a time.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Questions {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    rehearsals: Arc<Rehearsals>,
    /// Each question reads all plugin entities, so only one is compared at a time.
    permits: Arc<Semaphore>,
}

impl Questions {
    pub fn new(
        gateway: Arc<dyn Configurations>,
        exchange: Arc<dyn Exchange>,
        rehearsals: Rehearsals,
    ) -> Self {
        Self {
            gateway,
            exchange,
            rehearsals: Arc::new(rehearsals),
            permits: Arc::new(Semaphore::new(1)),
        }
    }

    /// Fetches the question `id`, and sends its answer or a failure to the leader. `session_end`
    /// ends its rehearsal.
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
    ) -> Result<Answer, Failure> {
        let Ok(question) = timeout(FETCH_TIMEOUT, self.exchange.fetch_question(id)).await else {
            let message = "the leader did not send the request in time";
            return Err(Failure::new(Code::UNREACHABLE, message));
        };
        let question = question?;

        let is_blind = question.blind;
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

        if let Some(change) = change
            && answer.comparison.problems.is_empty()
        {
            answer.rehearsal = Some(if is_blind {
                // The results of requests depend on the values of secrets.
                RehearsalReport::not_rehearsed(0, "that needs the role operator")
            } else {
                self.rehearsals.run(&change, session_end).await
            });
        }
        Ok(answer)
    }

    /// Returns the answer without a rehearsal, and the change to rehearse if the question asks.
    async fn compare(
        &self,
        mut question: Question,
    ) -> Result<(Answer, Option<ChangeRehearsal>), Failure> {
        let _permit = self.permits.acquire().await;
        let mut kong = self.gateway.configuration(&question.needs()).await?;
        kong.mark_secret(&question.secrets);

        reject_secret_guess(&question, &kong)?;
        let Some(request) = question.rehearsal.take() else {
            return Ok((self.compute_answer(question, &mut kong).await?, None));
        };

        let mut assumed_kong = kong.clone();
        let assumed_plugins: Vec<String> = question.assumptions.schemas.keys().cloned().collect();
        let answer = self.compute_answer(question, &mut assumed_kong).await?;
        let mut coming_schemas = assumed_kong.schemas;
        coming_schemas.retain(|plugin, _| assumed_plugins.contains(plugin));
        let mut configs = answer.comparison.changes.clone();
        configs.retain(Change::affects_requests);
        let change = ChangeRehearsal {
            request,
            kong,
            configs,
            coming_schemas,
        };
        Ok((answer, Some(change)))
    }

    /// Applies the question's assumptions to `kong`, and compares with the result.
    async fn compute_answer(
        &self,
        question: Question,
        kong: &mut KongSnapshot,
    ) -> Result<Answer, Failure> {
        let forecast = question
            .assumptions
            .apply_to(kong, &question.secrets, question.blind);
        let checks = KongChecks::choose(&question, &forecast);
        let mut answer = question.answer(kong);
        answer.forecast = forecast;
        // Without a database, the digest of Kong's entities differs between the nodes of a group.
        // It would not identify the group's state, so leave it out.
        answer.digest = if kong.declarative {
            NO_DIGEST
        } else {
            kong.digest
        };

        let unstorable = list_unstorable(&answer.comparison, kong);
        answer.comparison.problems.extend(unstorable);

        // Only changes that have passed kctl's own checks go on to Kong's.
        let is_rejected = !answer.comparison.problems.is_empty();
        if is_rejected || answer.comparison.changes.is_empty() {
            return Ok(answer);
        }

        answer.comparison.problems = self.run_checks(&checks, &answer, kong).await?;
        Ok(answer)
    }

    /// Lets Kong check the changes in `answer`. Returns its objections to single entries.
    async fn run_checks(
        &self,
        checks: &KongChecks,
        answer: &Answer,
        kong: &KongSnapshot,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let file_check = async {
            if !checks.needs_file_check {
                return Ok(());
            }
            let duty = Duty {
                writes_revision: true,
                ..Duty::default()
            };
            match writes::plan(&answer.set, kong, &duty).file_edit {
                Some(edit) => self.gateway.check_can_declare(&edit).await,
                None => Ok(()),
            }
        };
        let validation = async {
            if !checks.needs_validation {
                return Ok(Vec::new());
            }
            self.validate_changes(&answer.comparison, &kong.schemas, &checks.unchecked_entries)
                .await
        };
        // Both only read, so the failure of one may cancel the other.
        let ((), problems) = tokio::try_join!(file_check, validation)?;
        Ok(problems)
    }

    /// Runs Kong's own validator on the changes, except for the entries with the given indices.
    async fn validate_changes(
        &self,
        comparison: &Comparison,
        schemas: &BTreeMap<String, Schema>,
        unchecked_entries: &BTreeSet<usize>,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let mut validations = Vec::new();
        for Validation { body, entries } in plan_validations(comparison, unchecked_entries) {
            validations.push(async move {
                self.validate_body(&entries, &body.to_value(), schemas)
                    .await
            });
        }
        let outcomes: Vec<_> = stream::iter(validations)
            .buffered(CONCURRENT_VALIDATIONS)
            .collect()
            .await;

        let mut problems: Vec<EntryProblem> = Vec::new();
        for outcome in outcomes {
            problems.extend(outcome?);
        }
        problems.sort_by_key(|problem| problem.entry);
        Ok(problems)
    }

    /// Returns Kong's objections to the body, for each of the entries with these indices.
    async fn validate_body(
        &self,
        entries: &[usize],
        body: &Value,
        schemas: &BTreeMap<String, Schema>,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let secrets = Secrets::new(body["name"].as_str().and_then(|name| schemas.get(name)));
        let errors = self.gateway.validate(body).await?;
        let mut problems = Vec::new();
        for (field, message) in errors {
            let message = secrets.scrub(body, &message);
            problems.extend(entries.iter().map(|&entry| {
                EntryProblem::new(Code::CONFIG_REJECTED, entry, &field, message.clone())
            }));
        }
        Ok(problems)
    }
}

/// Kong's database demands a `config`, and Kong rejects any for a plugin that declares none. Its
/// validator misses that, and the write would fail as a "primary key violation".
fn list_unstorable(comparison: &Comparison, kong: &KongSnapshot) -> Vec<EntryProblem> {
    let mut problems = Vec::new();
    for change in &comparison.changes {
        if !kong.declarative
            && let Some(entry) = change.entry
            && let Some(schema) = kong.schemas.get(&change.plugin)
            && !schema.has_config
        {
            let message = format!(
                "a Kong with a database cannot store {}, because its schema has no field `config`; \
                 add {{ config = {{ type = \"record\", fields = {{}} }} }} to the fields in schema.lua",
                change.plugin
            );
            problems.push(EntryProblem::new(Code::CONFIG_REJECTED, entry, "", message));
        }
    }
    problems
}

/// Fails if a blind question would compare a value with a secret.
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

/// The checks that the real Kong makes on the changes of a question.
struct KongChecks {
    /// Check the declarative file as a whole, with the changes in it.
    needs_file_check: bool,
    /// Send each changed entry to Kong's validator.
    needs_validation: bool,
    /// The indices of the entries that the validator does not get.
    unchecked_entries: BTreeSet<usize>,
}

impl KongChecks {
    fn choose(question: &Question, forecast: &Forecast) -> Self {
        let unchecked_entries = find_entries_to_leave_unchecked(question);
        Self {
            needs_file_check: should_check_declarative_file(question, forecast, &unchecked_entries),
            // Another node may have validated the same request already.
            needs_validation: !question.is_validated,
            unchecked_entries,
        }
    }
}

/// Whether to check that the changes can go into the declarative file of a Kong without a database.
///
/// The real Kong checks the whole file at once. So it can neither skip an entry, nor know a schema
/// or an object that the question only assumes.
fn should_check_declarative_file(
    question: &Question,
    forecast: &Forecast,
    unchecked_entries: &BTreeSet<usize>,
) -> bool {
    let only_lists_entities = question.list.is_some();
    let kctl_writes_file = question.in_files;
    let would_edit_file = kctl_writes_file && !only_lists_entities;
    if !would_edit_file {
        return false;
    }

    let assumes_schemas = !question.assumptions.schemas.is_empty();
    let assumes_missing_objects = !forecast.awaited.is_empty();
    if assumes_schemas || assumes_missing_objects {
        return false;
    }
    unchecked_entries.is_empty()
}

/// One request to Kong's validator.
struct Validation<'a> {
    body: &'a PackedJson,
    /// The indices of the entries that share its verdict.
    entries: Vec<usize>,
}

/// Plans one validation for each group of changes that differ only in their ids.
fn plan_validations<'a>(
    comparison: &'a Comparison,
    unchecked_entries: &BTreeSet<usize>,
) -> Vec<Validation<'a>> {
    let mut by_content: BTreeMap<String, Validation<'a>> = BTreeMap::new();
    for change in &comparison.changes {
        if let Some(entry) = change.entry
            && !unchecked_entries.contains(&entry)
            && let Some(body) = &change.body
        {
            let validation = by_content.entry(without_ids(body)).or_insert(Validation {
                body,
                entries: Vec::new(),
            });
            validation.entries.push(entry);
        }
    }
    by_content.into_values().collect()
}

/// Kong's validator looks no id up, so bodies that are equal in this form get the same verdict.
fn without_ids(body: &PackedJson) -> String {
    let mut fields = body.unpack();
    for name in ScopeKind::ALL
        .map(ScopeKind::as_str)
        .into_iter()
        .chain(["id"])
    {
        if let Some(id) = fields.get_mut(name) {
            *id = Value::Null;
        }
    }
    Value::Object(fields).to_string()
}

/// The indices of the entries that Kong cannot or must not check.
///
/// An entry may have a mask in place of a secret, which stands for the stored value. Kong's verdict
/// can depend on that value, so the answer to a blind question must not include it.
fn find_entries_to_leave_unchecked(question: &Question) -> BTreeSet<usize> {
    let mut indices = BTreeSet::new();
    for (index, entry) in question.request.list_named().enumerate() {
        // A patch keeps the secrets that Kong has.
        let is_patch = index >= question.request.entries.len();
        let keeps_secret = is_patch || contains_mask(&entry.config.to_value());
        let is_for_coming_release = question.assumptions.schemas.contains_key(&entry.name);
        if is_for_coming_release || (question.blind && keeps_secret) {
            indices.insert(index);
        }
    }
    indices
}
