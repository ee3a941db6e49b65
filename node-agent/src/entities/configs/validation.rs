//! Lets the real Kong check the plugin configurations of a change that is being previewed.
//!
//! The leader sends the change as a [`Question`]. Each configuration in it is an entry, and a
//! problem names its entry by index.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::PackedJson;
use kctl_kong_config::compare::{ConfigComparison, FieldChange};
use kctl_kong_config::exchange::{ConfigAnswer, Forecast, KongSnapshot, Question};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::{MASK, Secrets, contains_mask, list_masked_texts};
use kctl_kong_config::writes::{self, Duty};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Configurations;
use serde_json::Value;

/// Requests to Kong's validator at the same time.
const CONCURRENT_VALIDATIONS: usize = 8;

/// Which checks Kong has to make for one question.
pub(super) struct KongChecks {
    /// Check the declarative file as a whole, with the changes in it.
    needs_file_check: bool,
    /// Send each changed entry to Kong's validator.
    needs_validation: bool,
    /// The indices of the entries that the validator does not get.
    unchecked_entries: BTreeSet<usize>,
}

impl KongChecks {
    pub fn choose(question: &Question, forecast: &Forecast) -> Self {
        let unchecked_entries = find_entries_to_leave_unchecked(question);
        let only_lists_entities = question.list.is_some();
        // `in_files` is set if kctl writes this group's configurations into declarative files.
        let would_edit_file = question.in_files && !only_lists_entities;
        // Kong checks the whole file at once. So it can neither skip an entry, nor know a schema or
        // an `awaited` route that will only exist by the time of the change.
        let can_check_file = unchecked_entries.is_empty()
            && question.assumptions.schemas.is_empty()
            && forecast.awaited.is_empty();
        Self {
            needs_file_check: would_edit_file && can_check_file,
            // Another node may have validated the same request already.
            needs_validation: !question.is_validated,
            unchecked_entries,
        }
    }

    /// Returns Kong's objections to single entries of `answer`.
    pub async fn run(
        &self,
        gateway: &dyn Configurations,
        answer: &ConfigAnswer,
        kong: &KongSnapshot,
    ) -> Result<Vec<EntryProblem>, Failure> {
        // Both only read, so the failure of one may cancel the other.
        let ((), problems) = tokio::try_join!(
            self.check_file(gateway, answer, kong),
            self.validate(gateway, &answer.comparison, kong)
        )?;
        Ok(problems)
    }

    /// Plans the edit of the declarative file as the real write would, and lets Kong check it.
    async fn check_file(
        &self,
        gateway: &dyn Configurations,
        answer: &ConfigAnswer,
        kong: &KongSnapshot,
    ) -> Result<(), Failure> {
        let duty = Duty {
            writes_revision: true,
            ..Duty::default()
        };
        if self.needs_file_check
            && let Some(edit) = writes::plan(&answer.set, kong, &duty).file_edit
        {
            gateway.check_can_declare(&edit).await?;
        }
        Ok(())
    }

    async fn validate(
        &self,
        gateway: &dyn Configurations,
        comparison: &ConfigComparison,
        kong: &KongSnapshot,
    ) -> Result<Vec<EntryProblem>, Failure> {
        if !self.needs_validation {
            return Ok(Vec::new());
        }
        let mut requests = Vec::new();
        for validation in plan_validations(comparison, &self.unchecked_entries) {
            requests.push(validation.run(gateway, kong));
        }
        let outcomes = stream::iter(requests).buffered(CONCURRENT_VALIDATIONS);
        let mut problems = Vec::new();
        for outcome in outcomes.collect::<Vec<_>>().await {
            problems.extend(outcome?);
        }
        problems.sort_by_key(|problem| problem.entry);
        Ok(problems)
    }
}

/// One request to Kong's validator.
struct Validation<'a> {
    body: &'a PackedJson,
    /// The indices of the entries that share its verdict.
    entries: Vec<usize>,
}

impl Validation<'_> {
    async fn run(
        self,
        gateway: &dyn Configurations,
        kong: &KongSnapshot,
    ) -> Result<Vec<EntryProblem>, Failure> {
        let body = self.body.to_value();
        // Kong's messages may quote secret values, which the plugin's schema marks.
        let plugin = body["name"].as_str();
        let secrets = Secrets::new(plugin.and_then(|name| kong.schemas.get(name)));
        let mut problems = Vec::new();
        for (field, message) in gateway.validate(&body).await? {
            let message = secrets.scrub(&body, &message);
            problems.extend(self.entries.iter().map(|&entry| {
                EntryProblem::new(Code::CONFIG_REJECTED, entry, &field, message.clone())
            }));
        }
        Ok(problems)
    }
}

/// Plans one validation for each group of changes that differ only in their ids. Skips deletions,
/// which have no body.
fn plan_validations<'a>(
    comparison: &'a ConfigComparison,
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
    let references = ScopeKind::ALL.map(ScopeKind::as_str);
    for name in references.into_iter().chain(["id"]) {
        if let Some(id) = fields.get_mut(name) {
            *id = Value::Null;
        }
    }
    Value::Object(fields).to_string()
}

/// The indices of the entries that Kong cannot or must not check.
///
/// Kong cannot check an entry for a release that it has not loaded yet. It must not check one that
/// keeps a stored secret, if the caller may not see secrets (`blind`): its verdict could reveal the
/// value.
fn find_entries_to_leave_unchecked(question: &Question) -> BTreeSet<usize> {
    let mut indices = BTreeSet::new();
    for (index, entry) in question.request.list_named().enumerate() {
        // `list_named` yields the whole entries first, and then those that only edit some fields.
        // Such a patch keeps Kong's secrets. A whole entry keeps one by having a mask in its place.
        let is_patch = index >= question.request.entries.len();
        let keeps_secret = is_patch || contains_mask(&entry.config.to_value());
        let is_for_coming_release = question.assumptions.schemas.contains_key(&entry.name);
        if is_for_coming_release || (question.blind && keeps_secret) {
            indices.insert(index);
        }
    }
    indices
}

/// Finds the texts that would get into Kong with a mask in them. An unedited one has become Kong's
/// own text by now, and a text that Kong has already is a real value.
pub(super) fn list_edited_masks(comparison: &ConfigComparison) -> Vec<EntryProblem> {
    let mut problems = Vec::new();
    for change in &comparison.changes {
        for FieldChange { path, old, new, .. } in &change.fields {
            let in_kong = list_masked_texts(old);
            if let Some(entry) = change.entry
                && list_masked_texts(new)
                    .iter()
                    .any(|text| !in_kong.contains(text))
            {
                let message = format!(
                    "`{path}` has {MASK} in a text that Kong does not have; write the whole text"
                );
                let code = Code::CONFIG_MASKED_VALUE;
                problems.push(EntryProblem::new(code, entry, path, message));
            }
        }
    }
    problems
}

/// Finds the changes for plugins whose schema has no `config`. Kong's database cannot store them:
/// it demands a `config`, which the schema forbids. Kong's validator misses that, and the write
/// would fail as a "primary key violation".
pub(super) fn list_unstorable(
    comparison: &ConfigComparison,
    kong: &KongSnapshot,
) -> Vec<EntryProblem> {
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
