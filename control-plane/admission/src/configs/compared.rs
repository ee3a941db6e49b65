//! The result of comparing a requested change with Kong, and its view.
//!
//! A fingerprint is a hash of the comparison, by which a later apply detects an outdated plan.

use std::collections::BTreeSet;

use kctl_kong_config::compare::ConfigComparison;
use kctl_kong_config::exchange::{ConfigAnswer, ConfigSet};
use kctl_kong_config::secret::mask_field_by_signs;
use kctl_protocol::attention::join_names;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::harm::TakenBack;
use kctl_state::state::model::Group;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::ViewSources;
use kctl_views::configs::{change_view, field_view, problem_view};
use kctl_views::rehearsal_result::RehearsalResult;
use kctl_views::secret_fields::mask_unmarked;
use sha2::{Digest as _, Sha256};

use super::{ensure_not_data_planes, is_read_only};

/// The result of comparing a request with Kong.
#[derive(Debug)]
pub struct ComparedRequest {
    pub group: GroupName,
    /// The number of the newest revision; 0 if there is none.
    pub base: u32,
    /// All configurations that kctl manages, as of that revision.
    pub stored: ConfigSet,
    /// The agent's answer: the differences, and the configurations that the request leads to.
    pub answer: ConfigAnswer,
    /// The result of the rehearsal, if there was one. The fingerprints leave it out.
    pub rehearsal: Option<RehearsalResult>,
    /// A warning for each harmful change that this request would repeat, and who took that change
    /// back: a person (a rescue), or kctl's rollback.
    pub former_harm: Vec<(String, TakenBack)>,
    /// The fields that have had a value from a `DECK_` variable.
    pub variable_fields: SecretFields,
    /// The request has every new value itself, and takes none from Kong or from a revision.
    pub spells_out_values: bool,
}

impl ComparedRequest {
    /// A hash of the whole comparison. It covers secret values, so a caller with the read-only role
    /// `viewer` must not get it: it would let them check guesses.
    pub fn fingerprint(&self) -> String {
        let ConfigAnswer {
            comparison, digest, ..
        } = &self.answer;
        self.hash(&(comparison, digest))
    }

    /// A hash of the changes with their secrets masked, which is safe to give to a viewer.
    fn masked_fingerprint(&self) -> String {
        let mut masked_changes = serde_json::json!(self.list_masked_changes());
        // Leave out the field `overwrites`, because the fingerprints in saved plans do not cover
        // it.
        let list = masked_changes.as_array_mut().into_iter().flatten();
        for fields in list.filter_map(serde_json::Value::as_object_mut) {
            fields.shift_remove("overwrites");
        }
        self.hash(&masked_changes)
    }

    fn list_masked_changes(&self) -> Vec<v1::ConfigChange> {
        let changes = self.answer.comparison.changes.iter().map(change_view);
        let mut changes = Vec::from_iter(changes);
        mask_unmarked(&mut changes, &self.variable_fields);
        changes
    }

    /// The changes for the caller. It knows its own variables, and can mask them more precisely.
    fn list_shown_changes(&self) -> Vec<v1::ConfigChange> {
        let mut shown = self.list_masked_changes();
        if self.spells_out_values {
            let changes = self.answer.comparison.changes.iter();
            let fields = changes.flat_map(|change| &change.fields).map(field_view);
            let masked_fields = shown.iter_mut().flat_map(|change| &mut change.fields);
            for (masked, mut field) in masked_fields.zip(fields) {
                mask_field_by_signs(&mut field);
                masked.new = field.new;
            }
        }
        shown
    }

    /// Checks that the comparison still has the result that the user approved.
    pub fn ensure_plan_is_current(
        &self,
        approved: &str,
        comparison: &v1::ConfigComparison,
    ) -> Result<(), Fault> {
        // If a user with the role viewer made the plan, its fingerprint leaves out secret values.
        if approved == comparison.fingerprint || approved == self.masked_fingerprint() {
            return Ok(());
        }
        let message = "Kong or its configurations changed since the plan was made";
        Err(Fault::new(Code::CONFIG_PLAN_OUTDATED, message).hint("make a new plan: kctl diff"))
    }

    /// Whether the request changes the stored set or Kong.
    pub fn needs_revision(&self) -> bool {
        let answer = &self.answer;
        let changes_set = !answer.set.has_entries_of(&self.stored);
        let changes_kong = !answer.comparison.changes.is_empty();
        changes_set || changes_kong
    }

    /// Prefixes each problem with the configuration that it is about. An undo needs this, because
    /// the user has no file in which the entry's position would mean anything.
    pub fn name_entries_in_problems(&self, problems: &mut [v1::ConfigProblem]) {
        for problem in problems {
            let subjects = &self.answer.subjects;
            if let Some(subject) = problem.index.and_then(|index| subjects.get(index as usize)) {
                problem.message = format!("{subject}: {}", problem.message);
            }
        }
    }

    fn hash(&self, content: &impl serde::Serialize) -> String {
        let body = serde_json::to_vec(&(self.group.as_str(), self.base, content));
        hex::encode(Sha256::digest(body.unwrap_or_default()))
    }

    pub fn view(&self, can_read_secrets: bool) -> v1::ConfigComparison {
        let ConfigComparison {
            problems,
            unchanged,
            ..
        } = &self.answer.comparison;
        let rehearsal = self.rehearsal.as_ref();
        let failure = rehearsal.and_then(RehearsalResult::find_problem);
        let mut former_harm = self.former_harm.iter();
        let undone_by_person = former_harm.find(|(_, taken_back)| taken_back.is_rescue());
        v1::ConfigComparison {
            changes: self.list_shown_changes(),
            problems: problems.iter().map(problem_view).chain(failure).collect(),
            unchanged: u32::try_from(*unchanged).unwrap_or(u32::MAX),
            fingerprint: if can_read_secrets {
                self.fingerprint()
            } else {
                self.masked_fingerprint()
            },
            // `add_warnings` sets these three.
            traffic_warnings: Vec::new(),
            log_note: String::new(),
            declarative: false,
            rehearsal: rehearsal.map(RehearsalResult::view),
            warnings: self
                .former_harm
                .iter()
                .map(|(text, _)| text.clone())
                .collect(),
            // Repeating a change that a person has undone is also an error.
            harm: undone_by_person.map(|(text, _)| v1::ErrorView {
                code: Code::RETURNS_TO_HARM.into(),
                message: text.clone(),
            }),
        }
    }
}

/// Adds the warnings that depend on the group, and says whether its Kongs lack a database. `check`
/// says whether the traffic will be watched after the change.
pub fn add_warnings(
    sources: ViewSources<'_>,
    group: &GroupName,
    check: TrafficCheck,
    view: &mut v1::ConfigComparison,
) {
    let would_change_kong = !view.changes.is_empty() && view.problems.is_empty();
    if would_change_kong && check != TrafficCheck::Off {
        // Say what agents cannot see of the traffic, and the check would therefore miss.
        let texts = sources.describe_blind_group(group);
        view.traffic_warnings = texts.warnings;
        view.log_note = texts.note;
    }
    let Some(record) = sources.state.groups.get(group) else {
        return;
    };
    let plugins = view.changes.iter().map(|change| change.plugin.as_str());
    let coming_writes = warn_of_coming_writes(record, &plugins.collect());
    view.warnings.extend(coming_writes);

    // Without a database, kctl either may not write the configuration, or writes it into files.
    let is_dbless = is_read_only(sources, group) || sources.state.has_configs_in_files(group);
    // Data planes have no database either, but follow a control plane, and no declarative file.
    view.declarative = is_dbless && ensure_not_data_planes(sources, group).is_ok();
}

/// Warns of the running changes that have yet to write configurations of these plugins.
fn warn_of_coming_writes(group: &Group, plugins: &BTreeSet<&str>) -> Vec<String> {
    let mut warnings = Vec::new();
    let changes = group.changes.iter();
    for change in changes.filter(|change| change.next_step().is_some()) {
        let (_started, coming_steps) = change.steps.split_at(change.started);
        // Skip the steps that have made their revision already (`has_parts`).
        let shared: Vec<_> = coming_steps
            .iter()
            .filter(|step| step.kind == ChangeStepKind::Configure && !step.has_parts())
            .flat_map(|step| &step.plugins)
            .filter(|plugin| plugins.contains(plugin.as_str()))
            .collect();
        if !shared.is_empty() {
            warnings.push(format!(
                "change {} is about to write configurations of {}; it fails if this changes one of them",
                change.number,
                join_names(&shared)
            ));
        }
    }
    warnings
}
