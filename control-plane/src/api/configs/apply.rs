//! Turns a requested change of plugin configurations into a new revision.
//!
//! A *set* holds all configurations that kctl manages in a group, and a *revision* is a numbered
//! version of it. The leader compares the request with Kong, stores the resulting set in encrypted
//! form, and commits a revision that refers to it. Agents change Kong afterwards. If another
//! request commits first, all this is retried, but not the rehearsal.

use std::collections::BTreeSet;

use futures_util::future::try_join;
use kctl_admission::change::{ensure_no_second_effect, ensure_valid_retry};
use kctl_admission::configs::refuse_harm;
use kctl_admission::revision::{routes_of, separate_scopes};
use kctl_kong_config::compare::Change;
use kctl_kong_config::exchange::{self, Json};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::rehearsal::IntendedEffects;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::time::Timestamp;
use kctl_rollout::route_watches::collect_scopes;
use kctl_state::state::changes::incomplete;
use kctl_state::state::command::{Command, Event};
use kctl_state::state::configs::{ConfigRevision, RevisionWatch};
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_views::configs::summarize;

use super::compare::ComparedRequest;
use crate::api::Api;
use crate::api::comparisons::sealing_context;

/// How often a request is merged anew when others commit first. Among concurrent requests, the
/// first attempt usually loses, because it includes the rehearsal.
const MAX_ATTEMPTS: usize = 9;
/// The revision in a response if nothing was stored. Real numbers begin at 1.
pub(super) const NO_REVISION: u32 = 0;

/// A validated request for a change.
#[derive(Clone)]
pub(super) struct ConfigUpdate {
    pub group: GroupName,
    pub request: exchange::Request,
    pub key: RequestKey,
    pub reason: String,
    /// The revision that an undo restores; 0 is the time before the first one.
    pub undo_to: Option<u32>,
    pub dry_run: bool,
    /// The fingerprint of the comparison (the *plan*) that the user has approved, if any. The
    /// update fails if the comparison now has another result.
    pub approved_fingerprint: Option<String>,
    /// The revision that must still be the newest, if any. An automatic undo sets it, so that it
    /// does not take back what a person has changed meanwhile.
    pub base: Option<u32>,
    /// Whether harm to clients after the change is ignored, reported or rolled back.
    pub check: TrafficCheck,
    /// Limits the wait for traffic, in place of the group's setting.
    pub max_watch_ms: Option<u64>,
    /// What the user has named with `--accept`.
    pub intended: IntendedEffects,
    /// This and the next two are as in [`ConfigRevision`].
    pub reverts: Option<u32>,
    pub is_rescue: bool,
    pub intent: Option<String>,
    /// The texts in `request` that come from environment variables.
    pub variable_values: Vec<String>,
    /// It is an `apply`, or a step of one.
    pub is_from_files: bool,
    pub accepts_harm: bool,
    /// For a revert that stops at a conflict: the command that repeats it. Without one, the revert
    /// takes back what it can.
    pub command: Option<SuggestedCommand>,
}

impl ConfigUpdate {
    /// An ordinary update without preconditions.
    pub fn new(group: GroupName, request: exchange::Request, key: RequestKey) -> Self {
        Self {
            group,
            request,
            key,
            reason: String::new(),
            undo_to: None,
            dry_run: false,
            approved_fingerprint: None,
            base: None,
            check: TrafficCheck::Enforce,
            max_watch_ms: None,
            intended: IntendedEffects::default(),
            reverts: None,
            is_rescue: false,
            intent: None,
            variable_values: Vec::new(),
            is_from_files: false,
            accepts_harm: false,
            command: None,
        }
    }

    fn is_undo(&self) -> bool {
        self.undo_to.is_some() || self.reverts.is_some()
    }

    /// An undo is never held up, because it may be needed to stop harm to clients.
    pub fn needs_rehearsal(&self) -> bool {
        self.check == TrafficCheck::Enforce && !self.is_undo()
    }
}

impl Api {
    /// Applies the update. Retries if another request commits first, unless the user has approved
    /// one exact comparison.
    pub(super) async fn apply_configs(
        &self,
        update: ConfigUpdate,
    ) -> Result<v1::ConfigsAccepted, Fault> {
        let may_retry = update.approved_fingerprint.is_none();
        // The last attempt follows the loop, and returns its result in any case.
        for _ in 1..MAX_ATTEMPTS {
            match self.try_apply(update.clone()).await {
                Err(fault) if may_retry && fault.code == Code::CONFIG_CHANGED => {}
                result => return result,
            }
        }
        self.try_apply(update).await
    }

    /// Makes one attempt. Stores nothing in a dry run, if nothing changes, or if the comparison
    /// or the rehearsal finds problems.
    pub(super) async fn try_apply(
        &self,
        update: ConfigUpdate,
    ) -> Result<v1::ConfigsAccepted, Fault> {
        if let Some(intent) = &update.intent {
            self.publisher
                .view(|sources| ensure_valid_retry(sources, &update.group, &update.key, intent))?;
        }
        // Recognize a retry first: its own revision may have changed Kong, which would make its
        // plan look out of date.
        if let Some(revision) = self.find_revision_of_request(&update.group, &update.key) {
            return Ok(v1::ConfigsAccepted {
                comparison: None,
                revision,
            });
        }

        if !update.dry_run {
            self.publisher
                .view(|sources| kctl_admission::configs::ensure_writable(sources, &update.group))?;
        }

        let compared = self.compare_and_rehearse(&update).await?;
        let newest_revision = compared.base;
        if update.base.is_some_and(|base| base != newest_revision) {
            let message = "a newer revision has come";
            return Err(Fault::new(Code::CONFIG_CHANGED, message));
        }
        self.ensure_no_conflict(&update, &compared.answer.conflicts)
            .await?;
        let mut comparison = self.comparison_view(&compared, update.check);
        if update.is_undo() {
            name_entries_in_problems(&mut comparison.problems, &compared);
        }
        if let Some(harm) = &comparison.harm
            && update.is_from_files
            && !update.accepts_harm
        {
            return Err(refuse_harm(harm.message.clone()));
        }

        if let Some(approved) = &update.approved_fingerprint {
            ensure_plan_is_current(approved, &comparison, &compared)?;
        }

        let completes = self.list_completed_changes(&update);
        let has_effect = needs_revision(&compared) || !completes.is_empty();
        if update.dry_run || !comparison.problems.is_empty() || !has_effect {
            return Ok(v1::ConfigsAccepted {
                comparison: Some(comparison),
                revision: NO_REVISION,
            });
        }

        self.publisher
            .view(|sources| ensure_no_second_effect(sources, &update.group, &update.key))?;
        self.ensure_plugins_not_busy(&update, &comparison)?;
        let revision = self.commit_revision(update, &compared, completes).await?;
        Ok(v1::ConfigsAccepted {
            comparison: Some(comparison),
            revision,
        })
    }

    /// A running operation on a plugin blocks changes of its configurations.
    pub(super) fn ensure_plugins_not_busy(
        &self,
        update: &ConfigUpdate,
        comparison: &v1::ConfigComparison,
    ) -> Result<(), Fault> {
        // An undo or a repair is exempt, because it may be needed to stop harm to clients.
        if update.is_undo() || update.request.only_restores() {
            return Ok(());
        }
        let plugins = comparison
            .changes
            .iter()
            .map(|change| change.plugin.as_str());
        self.publisher.view(|sources| {
            kctl_admission::configs::ensure_not_busy(sources, &update.group, plugins)
        })
    }

    /// The changes that had stopped halfway, and that the update makes up for.
    fn list_completed_changes(&self, update: &ConfigUpdate) -> BTreeSet<u32> {
        self.consensus
            .with_state(|state| match state.groups.get(&update.group) {
                Some(group) if update.is_from_files && state.feature_level >= Level::SEVEN => {
                    let plugins = update.request.list_configured_plugins();
                    incomplete::list_replaced(state, group, update.intent.as_ref(), &plugins)
                }
                _ => BTreeSet::new(),
            })
    }

    /// Stores the new set and commits its revision. Returns the revision's number.
    async fn commit_revision(
        &self,
        update: ConfigUpdate,
        compared: &ComparedRequest,
        completes: BTreeSet<u32>,
    ) -> Result<u32, Fault> {
        let set = &compared.answer.set;
        let summary = summarize(&compared.answer.comparison);

        // Store the set before proposing the revision, which only refers to it.
        let bytes = set
            .to_json()
            .map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
        let level = self.consensus.with_state(|state| state.feature_level);
        let context = sealing_context(&update.group);
        let (sealed_set, edits) = try_join(
            self.vault.seal_and_store(&context, &bytes),
            self.store_edits(level, &update, compared, completes),
        )
        .await?;
        let watch = build_watch(level, &update, &compared.answer.comparison.changes);
        // A revert restores the former revision only if no other has come since.
        let undo_to = match update.reverts {
            Some(number) if number != compared.base => None,
            _ => update.undo_to,
        };
        let revision = ConfigRevision {
            number: compared.base + 1,
            set: sealed_set,
            count: u32::try_from(set.entries.len()).unwrap_or(u32::MAX),
            plugins: set.entries.iter().map(|e| e.name.clone()).collect(),
            summary: match (undo_to, update.reverts) {
                (Some(0), _) => format!("undo all: {summary}"),
                (Some(number), _) => format!("undo to {number}: {summary}"),
                (None, Some(number)) => format!("undo of {number}: {summary}"),
                (None, None) => summary,
            },
            undo_to,
            request: update.key,
            reason: update.reason,
            at: Timestamp::now(),
            applied: None,
            edits,
            // Older members would drop these fields.
            reverts: if level >= Level::SIX {
                update.reverts
            } else {
                None
            },
            is_rescue: update.is_rescue && level >= Level::SIX,
            intent: if level >= Level::SIX {
                update.intent
            } else {
                None
            },
            watch,
        };

        let command = Command::SetConfigs {
            group: update.group,
            revision: Box::new(revision),
        };
        let events = self.propose(command).await?;
        let revision = events.into_iter().find_map(|event| match event {
            Event::ConfigsSet { revision, .. } => Some(revision),
            _ => None,
        });
        Ok(revision.unwrap_or(NO_REVISION))
    }

    /// The revision that an earlier try of the same request made.
    fn find_revision_of_request(&self, group: &GroupName, key: &RequestKey) -> Option<u32> {
        self.consensus.with_state(|state| {
            let revisions = &state.groups.get(group)?.configs.revisions;
            revisions
                .iter()
                .find(|revision| revision.request == *key)
                .map(|revision| revision.number)
        })
    }
}

/// Checks that the comparison still has the result that the user approved.
fn ensure_plan_is_current(
    approved: &str,
    comparison: &v1::ConfigComparison,
    compared: &ComparedRequest,
) -> Result<(), Fault> {
    // If a user with the role viewer made the plan, its fingerprint leaves out secret values.
    if approved == comparison.fingerprint || approved == compared.masked_fingerprint() {
        return Ok(());
    }
    let message = "Kong or its configurations changed since the plan was made";
    Err(Fault::new(Code::CONFIG_PLAN_OUTDATED, message).hint("make a new plan: kctl config diff"))
}

/// Whether the request changes the stored set or Kong.
fn needs_revision(compared: &ComparedRequest) -> bool {
    let answer = &compared.answer;
    let changes_set = !answer.set.has_entries_of(&compared.stored);
    let changes_kong = !answer.comparison.changes.is_empty();
    changes_set || changes_kong
}

/// Builds the *watch* of a revision: the check for harm to clients after the change. Members can
/// store a watch from feature level 4, and the routes that it covers from level 5.
fn build_watch(level: Level, update: &ConfigUpdate, changes: &[Change]) -> Option<RevisionWatch> {
    if level < Level::FOUR {
        return None;
    }
    let mut watch = RevisionWatch {
        check: update.check,
        // Below feature level 6, the leader rejects a revision with a limit.
        max_watch_ms: update.max_watch_ms,
        ..RevisionWatch::default()
    };
    if level >= Level::FIVE {
        // A configuration that moves is a deletion and a creation, so both scopes are here.
        watch.scopes = collect_scopes(changes.iter().map(routes_of));
    }
    if level >= Level::SIX {
        watch.accepts_denials = update.intended.rejections;
        if update.check == TrafficCheck::Enforce && !watch.accepts_denials {
            watch.separate_scopes = separate_scopes(changes);
        }
    }
    Some(watch)
}

/// Prefixes each problem with the configuration that it is about. An undo needs this, because the
/// user has no file in which the entry's position would mean anything.
fn name_entries_in_problems(problems: &mut [v1::ConfigProblem], compared: &ComparedRequest) {
    for problem in problems {
        let subjects = &compared.answer.subjects;
        if let Some(subject) = problem.index.and_then(|index| subjects.get(index as usize)) {
            problem.message = format!("{subject}: {}", problem.message);
        }
    }
}
