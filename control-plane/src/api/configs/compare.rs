//! Compares a requested change of plugin configurations with what Kong has.
//!
//! A *set* has one *entry* for each configuration that kctl manages in a group, and lists the ids
//! that kctl may change in Kong as `owned`. Each stored version of it is a *revision*. The leader
//! sends the newest set and the request to an agent, which merges them and compares the result with
//! Kong. A *fingerprint* identifies that comparison, so that a later apply can detect an outdated
//! plan.
//!
//! A configuration is *suspended* while its plugin is being installed for the first time, is being
//! removed, or was removed. It stays in the set, but takes no part in the comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_kong_config::Entry;
use kctl_kong_config::compare::{Change, Comparison};
use kctl_kong_config::edit::Conflict;
use kctl_kong_config::exchange::{
    self, Answer, Assumptions, ConfigSet, Listing, Question, RehearsalRequest,
};
use kctl_kong_config::revert;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::runtime::Poller;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::harm::TakenBack;
use kctl_state::state::configs::{ConfigRevision, is_outdated, is_suspended};
use kctl_state::state::operation::TrafficCheck;
use kctl_views::configs::{change_view, problem_view};
use kctl_views::rehearsal_result::RehearsalResult;
use sha2::{Digest as _, Sha256};

use crate::access::can_read_secrets;
use crate::api::Api;

/// An applier needs one round to find a conflict and report it.
const CONCLUSION_TIMEOUT: Duration = Duration::from_secs(2);
const CONCLUSION_POLL: Duration = Duration::from_millis(50);

/// The result of comparing a request with Kong.
pub(super) struct ComparedRequest {
    pub group: GroupName,
    /// The number of the newest revision; 0 if there is none.
    pub base: u32,
    /// The set of that revision.
    pub stored: ConfigSet,
    /// The differences, and the set that the request leads to.
    pub answer: Answer,
    /// No fingerprint covers it.
    pub rehearsal: Option<RehearsalResult>,
    /// A sentence about each value that was taken back for its harm before.
    pub former_harm: Vec<(String, TakenBack)>,
}

impl ComparedRequest {
    /// A hash of the whole comparison. It covers secret values, so a caller with the read-only role
    /// `viewer` must not get it: it would let them check guesses.
    pub fn fingerprint(&self) -> String {
        let Answer {
            comparison, digest, ..
        } = &self.answer;
        self.hash(&(comparison, digest))
    }

    /// A hash of the changes with their secrets masked, which is safe to give to a viewer.
    pub fn masked_fingerprint(&self) -> String {
        let changes = &self.answer.comparison.changes;
        let mut masked_changes = serde_json::json!(Vec::from_iter(changes.iter().map(change_view)));
        // Saved plans of older releases have fingerprints without this field.
        for change in masked_changes.as_array_mut().into_iter().flatten() {
            change
                .as_object_mut()
                .map(|fields| fields.shift_remove("overwrites"));
        }
        self.hash(&masked_changes)
    }

    fn hash(&self, content: &impl serde::Serialize) -> String {
        let body = serde_json::to_vec(&(self.group.as_str(), self.base, content));
        hex::encode(Sha256::digest(body.unwrap_or_default()))
    }

    fn view(&self) -> v1::ConfigComparison {
        let Comparison {
            changes,
            problems,
            unchanged,
            ..
        } = &self.answer.comparison;
        let rehearsal = self.rehearsal.as_ref();
        let failure = rehearsal.and_then(RehearsalResult::find_problem);
        v1::ConfigComparison {
            changes: changes.iter().map(change_view).collect(),
            problems: problems.iter().map(problem_view).chain(failure).collect(),
            unchanged: u32::try_from(*unchanged).unwrap_or(u32::MAX),
            fingerprint: if can_read_secrets() {
                self.fingerprint()
            } else {
                self.masked_fingerprint()
            },
            traffic_warnings: Vec::new(),
            log_note: String::new(),
            declarative: false,
            rehearsal: rehearsal.map(RehearsalResult::view),
            warnings: self
                .former_harm
                .iter()
                .map(|(text, _)| text.clone())
                .collect(),
            harm: self
                .former_harm
                .iter()
                .find(|(_, how)| how.is_rescue())
                .map(|(text, _)| v1::ErrorView {
                    code: Code::RETURNS_TO_HARM.into(),
                    message: text.clone(),
                }),
        }
    }
}

/// How a group stores its plugin configurations.
struct GroupStorage {
    /// kctl may not write them.
    is_read_only: bool,
    /// kctl writes declarative files instead of a database.
    is_in_files: bool,
}

impl Api {
    /// The view of a comparison. After a change, `check` watches the group's traffic for harm. The
    /// view warns if that check could not see the traffic.
    pub(super) fn comparison_view(
        &self,
        compared: &ComparedRequest,
        check: TrafficCheck,
    ) -> v1::ConfigComparison {
        let mut view = compared.view();
        let would_change_kong = !view.changes.is_empty() && view.problems.is_empty();
        if would_change_kong && check != TrafficCheck::Off {
            let texts = self
                .publisher
                .view(|sources| sources.describe_blind_group(&compared.group));
            view.traffic_warnings = texts.warnings;
            view.log_note = texts.note;
        }
        let plugins = view
            .changes
            .iter()
            .map(|change| change.plugin.as_str())
            .collect();
        let coming_writes = self.consensus.with_state(|state| {
            let group = state.groups.get(&compared.group)?;
            Some(kctl_admission::configs::warn_of_coming_writes(
                group, &plugins,
            ))
        });
        view.warnings.extend(coming_writes.unwrap_or_default());
        let storage = self.check_group(&compared.group, &BTreeSet::new());
        view.declarative = storage.is_ok_and(|storage| storage.is_read_only || storage.is_in_files);
        view
    }

    /// Has an agent compare the request, applied to the newest revision, with Kong. With `list`,
    /// the agent also lists the configurations.
    pub(super) async fn compare_with_kong(
        &self,
        group: GroupName,
        request: exchange::Request,
        list: Option<Listing>,
    ) -> Result<ComparedRequest, Fault> {
        let no_rehearsal = None;
        self.compare_assuming(group, request, list, Assumptions::default(), no_rehearsal)
            .await
    }

    /// Like [`Self::compare_with_kong`], but for a plan: `assumptions` has the plugin schemas,
    /// routes, services and consumers that Kong lacks now, and will have when it is applied.
    pub(super) async fn compare_assuming(
        &self,
        group: GroupName,
        request: exchange::Request,
        list: Option<Listing>,
        assumptions: Assumptions,
        rehearsal: Option<RehearsalRequest>,
    ) -> Result<ComparedRequest, Fault> {
        let plugins = list_plugins_that_must_be_loaded(&request, &assumptions);
        let storage = self.check_group(&group, &plugins)?;

        let (newest, secret_fields) = self
            .consensus
            .with_state(|state| {
                let configs = &state.groups.get(&group)?.configs;
                Some((configs.newest().cloned(), configs.secrets.clone()))
            })
            .unwrap_or_default();
        let stored = self.load_current_set(&group, newest.as_ref()).await?;

        let blind = must_ignore_secrets(&request, &assumptions);
        let question = Question {
            stored,
            request,
            list,
            secrets: secret_fields,
            // In a read-only group, the differences are only shown and never applied.
            only_shown: storage.is_read_only,
            in_files: storage.is_in_files,
            blind,
            assumptions,
            // No node has run Kong's validator on this request yet.
            is_validated: false,
            rehearsal,
        };
        let base = newest.map_or(0, |revision| revision.number);
        if question.list.is_none() {
            let mut compared = self
                .compare_without_suspended(group, base, question)
                .await?;
            if compared.answer.follows_conflict {
                return Err(self.wait_out_conflict(&compared.group, base).await);
            }
            compared.former_harm = self.find_former_harm(&compared).await?;
            return Ok(compared);
        }

        // A listing also shows the suspended configurations, so the agent gets the whole set.
        let (_, answer) = self.ask_about_configs(&group, &question).await?;
        Ok(ComparedRequest {
            group,
            base,
            stored: question.stored,
            answer,
            rehearsal: None,
            former_harm: Vec::new(),
        })
    }

    /// Gives the applier time to conclude revision `number`, so that the next attempt can succeed.
    async fn wait_out_conflict(&self, group: &GroupName, number: u32) -> Fault {
        let is_open = |state: &ClusterState| {
            let newest = state
                .groups
                .get(group)
                .and_then(|record| record.configs.newest());
            newest.is_some_and(|newest| newest.applied.is_none())
        };
        let poller = Poller::every(CONCLUSION_POLL).for_at_most(CONCLUSION_TIMEOUT);
        while self.consensus.with_state(is_open) && poller.pause().await.is_ok() {}
        let message = format!(
            "revision {number} is still being written, and conflicts with a change made without kctl"
        );
        Fault::new(Code::CONFIG_CHANGED, message)
            .hint("run the command again; if it fails again: kctl status")
    }

    /// Checks that the group's nodes have loaded `plugins`, and tells how it stores configurations.
    fn check_group(
        &self,
        group: &GroupName,
        plugins: &BTreeSet<String>,
    ) -> Result<GroupStorage, Fault> {
        self.publisher.view(|sources| {
            kctl_admission::configs::ensure_not_data_planes(sources, group)?;
            kctl_admission::configs::ensure_loaded_everywhere(sources, group, plugins)?;
            Ok(GroupStorage {
                is_read_only: kctl_admission::configs::ensure_writable(sources, group).is_err(),
                is_in_files: sources.state.has_configs_in_files(group),
            })
        })
    }

    /// Asks an agent only about the entries that are not suspended. The suspended ones are appended
    /// to both the old and the new set, so that they are kept and do not count as a change.
    async fn compare_without_suspended(
        &self,
        group: GroupName,
        base: u32,
        mut question: Question,
    ) -> Result<ComparedRequest, Fault> {
        let conflicts = self.adapt_to_older_agents(&group, &mut question).await?;
        let plugins = self.suspended_plugins(&group, &question.stored);
        let (active_set, suspended_entries) =
            split_off_suspended(question.stored, &plugins, &question.request);
        let active_question = Question {
            stored: active_set,
            ..question
        };
        let (node, mut answer) = self.ask_about_configs(&group, &active_question).await?;
        let rehearsal = active_question
            .rehearsal
            .as_ref()
            .and_then(|request| RehearsalResult::read(request, node, &answer));
        answer.conflicts.extend(conflicts);
        if answer.subjects.is_empty() && !answer.comparison.problems.is_empty() {
            answer.subjects = active_question.request.list_subjects();
        }
        add_suspended_deletions(
            &mut answer.comparison.changes,
            &active_question.stored,
            &plugins,
        );

        Ok(ComparedRequest {
            group,
            base,
            stored: append_entries(active_question.stored, &suspended_entries),
            answer: Answer {
                set: append_entries(answer.set, &suspended_entries),
                ..answer
            },
            rehearsal,
            former_harm: Vec::new(),
        })
    }

    /// An agent below feature level 7 takes only whole entries. For a group with such an agent, this
    /// makes those from a revert, and returns its conflicts.
    async fn adapt_to_older_agents(
        &self,
        group: &GroupName,
        question: &mut Question,
    ) -> Result<Vec<Conflict>, Fault> {
        let request = &question.request;
        // Any agent can write a whole configuration that a newer one has planned.
        let needs_new_agents =
            request.revert.is_some() || (!request.patches.is_empty() && !request.only_restores());
        if !needs_new_agents {
            return Ok(Vec::new());
        }
        let older_node = self.publisher.view(|sources| {
            let nodes = sources.state.staying_nodes_of(group);
            let mut writers = nodes
                .filter(|(_, node)| node.facts.has_admin_api)
                .map(|(id, _)| id);
            writers
                .find(|id| {
                    sources
                        .fleet
                        .level(id)
                        .is_some_and(|level| level < Level::SEVEN)
                })
                .cloned()
        });
        let Some(node) = older_node else {
            return Ok(Vec::new());
        };
        let Some(revert) = question.request.revert.take() else {
            let message =
                format!("a patch needs feature level 7, but the agent of {node} is older");
            return Err(
                Fault::new(Code::FEATURE_LEVEL, message).hint("send the whole configuration")
            );
        };
        let listing = Question {
            stored: question.stored.clone(),
            list: Some(Listing::UNMASKED),
            ..Question::default()
        };
        let (_, answer) = self.ask_about_configs(group, &listing).await?;
        let (request, conflicts) = revert::expand_without_agent(&revert, &answer.listed);
        question.request = request;
        Ok(conflicts)
    }

    /// Loads the set of the newest revision, and updates it with what has happened since it was
    /// stored.
    pub(in crate::api) async fn load_current_set(
        &self,
        group: &GroupName,
        newest: Option<&ConfigRevision>,
    ) -> Result<ConfigSet, Fault> {
        let mut set = self.load_written_set(group, newest).await?;

        // A plugin that was removed and installed anew has lost its former configurations.
        self.consensus.with_state(|state| {
            if let Some(record) = state.groups.get(group) {
                let stored_at = record
                    .configs
                    .newest()
                    .map(|revision| revision.at)
                    .unwrap_or_default();
                set.forget(|entry| is_outdated(record, &entry.name, stored_at));
            }
        });
        Ok(set)
    }

    /// Loads the set of a revision, without the writes that Kong has got.
    async fn load_written_set(
        &self,
        group: &GroupName,
        revision: Option<&ConfigRevision>,
    ) -> Result<ConfigSet, Fault> {
        let mut set = self
            .load_config_set(group, revision.map(|revision| revision.set))
            .await?;

        // Once the revision is written to Kong, `applied` holds the ids that Kong rejected. Only
        // these are still to be created; the set's other pending writes are done.
        if let Some(revision) = revision
            && let Some(refused_by_kong) = &revision.applied
        {
            let was_refused = |id: &str| refused_by_kong.contains_key(id);
            set.mark_applied(was_refused);
            set.written_revision = revision.number;
        }

        Ok(set)
    }

    /// The plugins of the set whose configurations kctl leaves alone, because they are being
    /// installed for the first time, are being removed, or were removed.
    pub(super) fn suspended_plugins(&self, group: &GroupName, set: &ConfigSet) -> BTreeSet<String> {
        self.consensus.with_state(|state| {
            let Some(record) = state.groups.get(group) else {
                return BTreeSet::new();
            };
            let plugins: BTreeSet<_> = set.entries.iter().map(|entry| &entry.name).collect();
            plugins
                .into_iter()
                .filter(|plugin| is_suspended(state, record, plugin))
                .cloned()
                .collect()
        })
    }

    /// Checks that the fields which a user wants to mark as secret exist in their plugins' schemas.
    /// The check passes if a plugin is not enabled yet, or if no agent answers.
    pub(in crate::api) async fn check_secret_fields(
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
        let Ok((_, answer)) = self.ask_about_configs(group, &question).await else {
            return Ok(());
        };
        match answer.unknown_secrets.first() {
            None => Ok(()),
            Some(first) => Err(Fault::new(Code::CONFIG_FIELD_UNKNOWN, first)
                .hint("see the fields: kctl config get PLUGIN, or the plugin's schema.lua")),
        }
    }
}

/// Kong must have loaded the requested plugins, except those whose schema is only assumed.
fn list_plugins_that_must_be_loaded(
    request: &exchange::Request,
    assumptions: &Assumptions,
) -> BTreeSet<String> {
    let mut plugins = request.list_configured_plugins();
    plugins.retain(|plugin| !assumptions.schemas.contains_key(plugin));
    plugins
}

/// A viewer could send a guess of a secret, and learn from "unchanged" that it is right. So if a
/// viewer sends entries or assumptions, the comparison is *blind*: it ignores secret values.
fn must_ignore_secrets(request: &exchange::Request, assumptions: &Assumptions) -> bool {
    let could_guess = request.list_named().next().is_some() || !assumptions.is_empty();
    could_guess && !can_read_secrets()
}

/// Splits `set` into a set for the agent and the entries of `suspended_plugins`. An entry that the
/// request deletes always goes to the agent, which drops it from the new set.
fn split_off_suspended(
    mut set: ConfigSet,
    suspended_plugins: &BTreeSet<String>,
    request: &exchange::Request,
) -> (ConfigSet, Vec<Entry>) {
    let (suspended, active): (Vec<Entry>, Vec<Entry>) =
        set.entries.into_iter().partition(|entry| {
            let is_deleted = entry
                .id
                .as_ref()
                .is_some_and(|id| request.delete.contains(id));
            suspended_plugins.contains(&entry.name) && !is_deleted
        });
    set.entries = active;
    // The agent would take an owned id without an entry for a configuration to delete.
    for id in suspended.iter().filter_map(|entry| entry.id.as_ref()) {
        set.owned.remove(id);
    }
    (set, suspended)
}

/// The agent's set has a suspended entry only if the request deletes it. Kong lacks its entity, so
/// the agent reports no change for it.
fn add_suspended_deletions(
    changes: &mut Vec<Change>,
    agents_set: &ConfigSet,
    suspended_plugins: &BTreeSet<String>,
) {
    for entry in &agents_set.entries {
        if suspended_plugins.contains(&entry.name)
            && changes
                .iter()
                .all(|change| entry.id.as_ref() != Some(&change.id))
        {
            changes.push(Change::forget(entry));
        }
    }
}

fn append_entries(mut set: ConfigSet, entries: &[Entry]) -> ConfigSet {
    set.entries.extend_from_slice(entries);
    set.owned
        .extend(entries.iter().filter_map(|entry| entry.id.clone()));
    set
}
