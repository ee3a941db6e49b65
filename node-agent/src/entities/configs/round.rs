//! One round of making Kong's plugin entities match the configurations that kctl manages.
//!
//! The leader's *task* names a *revision*: one version of these configurations. A difference that
//! the revision did not cause is *drift*, and overwriting it is *healing*. The steps of a round:
//!
//! 1. Stop early if Kong's entities have not changed since they last matched the task.
//! 2. Fetch the *set*: the configurations that the task wants.
//! 3. Compare it with Kong's entities. A difference is *due* if this agent may overwrite it.
//! 4. Ask the leader to *confirm* that this node still has the task. Then write the due changes
//!    through the Admin API or, if Kong has no database, into its declarative file.
//! 5. Report what differs, what was healed, what Kong has *refused* to accept, and which data
//!    planes are *late* in loading the last write.
//!
//! The loop in `configs.rs` calls [`ConfigWorker::run_round`]. A round needs the *lease*, the
//! permission to write that each acknowledged heartbeat renews. Two flags of the task say what the
//! round may overwrite: `write` covers the changes of the revision, and `heal` covers drift too.
//!
//! Two lists name plugins that need special handling:
//!
//! - `task.except`: the plugin is being removed or is not installed, so the round skips it.
//! - `spec.finishing`: its operation has taken the last step, and waits for one more round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kctl_agent_core::config_task::{FinishedTask, must_confirm_task, remaining_task};
use kctl_agent_core::gateway::Configurations;
use kctl_kong_config::compare::{Action, Change, Comparison};
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{ConfigSet, KongSnapshot, compare_usable};
use kctl_kong_config::order::{Write, order};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask, HealReport};
use kctl_shared::spec::{Entity, Failure, LatePlane, NodeSpec};
use kctl_shared::time::Timestamp;
use serde_json::Value;
use tokio::time::Instant;

use super::exchange::Exchange;
use super::messages::{Tense, describe, scrub_file_rejection, scrub_rejection, subject};
use super::permission::{WritePermission, WriteWindow};
use crate::entities::lease::{Lease, ensure_lease_lasts};

/// The most differences that a report describes.
const MAX_DESCRIPTIONS: usize = 20;
/// How many independent writes run at the same time. decK uses the same number.
const CONCURRENT_WRITES: usize = 10;
/// For more entities than this, a listing is about as quick as a request for each.
const MAX_READ_BACK: usize = 10;
/// Pause before a rejected configuration is written again. The cause may be gone by then, for
/// example a plugin that was not loaded.
const REFUSAL_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// After this time, a complete comparison is made even if no entity changed: a plugin can get
/// another schema.
const FULL_COMPARISON_INTERVAL: Duration = Duration::from_secs(600);

/// Runs rounds, and keeps what one round needs from the last.
pub(super) struct ConfigWorker {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    lease: Lease,
    /// The set, with the task that it was fetched for.
    cached_set: Option<(ConfigTask, ConfigSet)>,
    /// Kong's entities when they were last found to be as the task wants them.
    last_in_sync: Option<LastInSync>,
    /// The last task whose revision is completely in Kong. Any later difference is drift.
    finished_task: Option<FinishedTask>,
    /// When Kong last rejected a configuration.
    refused_at: Option<Instant>,
}

/// Whether a round has tried to change any of Kong's entities.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RoundOutcome {
    Wrote,
    WroteNothing,
}

/// The result of a comparison.
struct RoundDiff {
    /// How Kong differs.
    changes: Vec<Change>,
    /// Sentences about configurations that Kong cannot have as the set describes them.
    conflicts: Vec<String>,
    /// The changes that this agent has to make.
    due: Vec<Change>,
    /// Configurations that Kong does not accept, by id.
    refused: BTreeMap<String, Failure>,
    /// The edit of the declarative file, for a Kong without a database.
    edit: Option<Edit>,
    /// The secret fields of each plugin.
    secrets: BTreeMap<String, Secrets>,
}

/// The last comparison that found nothing to write.
struct LastInSync {
    task: ConfigTask,
    /// The digest of all of Kong's plugin entities at that time.
    digest: u64,
    since: Instant,
}

impl ConfigWorker {
    pub fn new(
        gateway: Arc<dyn Configurations>,
        exchange: Arc<dyn Exchange>,
        lease: Lease,
    ) -> Self {
        Self {
            gateway,
            exchange,
            lease,
            cached_set: None,
            last_in_sync: None,
            finished_task: None,
            refused_at: None,
        }
    }

    pub fn clear_caches(&mut self) {
        self.cached_set = None;
        self.last_in_sync = None;
    }

    /// Compares once and writes the differences, if the task says so. Updates `report`.
    pub async fn run_round(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        report: &mut ConfigReport,
    ) -> Result<RoundOutcome, Failure> {
        ensure_lease_lasts(&self.lease)?;

        // Read before the comparison, so that a change during the comparison is found in the next
        // round.
        let digest = self.gateway.configuration_digest().await?;
        if self.is_still_in_sync(task, digest) {
            report.late = self.find_late_planes(task, spec).await?;
            return Ok(RoundOutcome::WroteNothing);
        }

        self.fetch_set_unless_cached(task).await?;
        // This is `task`, except that `write` is off once the revision is in Kong.
        let remaining = remaining_task(task, self.finished_task.as_ref());
        if !remaining.write {
            self.mark_revision_applied(&remaining, report);
        }
        let Some((_, set)) = &self.cached_set else {
            // Not reached: the set was fetched above.
            return Ok(RoundOutcome::WroteNothing);
        };

        // Entries that Kong rejected a short time ago are not tried again yet.
        let is_backing_off = self
            .refused_at
            .is_some_and(|at| at.elapsed() < REFUSAL_RETRY_PAUSE);
        let recent_refusals = if is_backing_off {
            report.refused.clone()
        } else {
            BTreeMap::new()
        };
        let mut diff = self
            .compare(&remaining, set, spec, &recent_refusals)
            .await?;

        let writes = order(&diff.due);
        report.pending = u32::try_from(writes.len()).unwrap_or(u32::MAX);
        let (outcome, refused_writes) = self.write_changes(&remaining, &writes, &diff).await?;
        diff.refused.extend(refused_writes);

        // Start a new pause after a new refusal, and after the earlier ones were tried again.
        let has_new_refusal = diff
            .refused
            .keys()
            .any(|id| !report.refused.contains_key(id));
        if has_new_refusal || !is_backing_off {
            self.refused_at = Some(Instant::now());
        }

        if outcome == RoundOutcome::Wrote {
            report_healed_drift(report, &diff, &remaining, set);
        }
        // A revision that Kong shows right after the write is finished without another round.
        let has_written_revision = outcome == RoundOutcome::Wrote && remaining.write;
        if has_written_revision && self.has_kong_loaded_edit(&diff).await {
            diff.changes.clear();
            report.pending = 0;
            self.finished_task = Some(FinishedTask {
                task: task.clone(),
                refused: BTreeMap::new(),
            });
        }
        report_differences(report, diff, &remaining, set, spec);
        report.late = self.find_late_planes(task, spec).await?;

        // Only a round that wrote nothing shows that all entities match. After a write, the next
        // round compares again.
        if outcome == RoundOutcome::WroteNothing {
            self.record_round_without_writes(task, digest, report);
        }
        Ok(outcome)
    }

    /// Checks a small edit of the declarative file entity by entity, so that the user need not wait
    /// for the next comparison. Returns true only if Kong has every change.
    async fn has_kong_loaded_edit(&self, diff: &RoundDiff) -> bool {
        let Some(edit) = &diff.edit else {
            return false;
        };
        let is_all_written = diff.refused.is_empty() && diff.due.len() == diff.changes.len();
        if !is_all_written || diff.due.len() > MAX_READ_BACK {
            return false;
        }
        for change in &diff.due {
            let entity = self.gateway.read_entity(&change.id).await;
            let schema = edit.schemas.get(&change.plugin);
            let is_made = entity.is_some_and(|entity| change.is_made_in(&entity, schema));
            if !is_made {
                return false;
            }
        }
        true
    }

    /// Tells the cached set that Kong has its revision, so that later differences count as drift.
    fn mark_revision_applied(&mut self, task: &ConfigTask, report: &ConfigReport) {
        if let Some((_, set)) = &mut self.cached_set {
            let was_refused =
                |id: &str| task.refused.contains_key(id) || report.refused.contains_key(id);
            set.mark_applied(was_refused);
        }
    }

    async fn fetch_set_unless_cached(&mut self, task: &ConfigTask) -> Result<(), Failure> {
        let is_cached = self
            .cached_set
            .as_ref()
            .is_some_and(|(fetched_task, _)| fetched_task == task);
        if !is_cached {
            self.cached_set = Some((task.clone(), self.exchange.fetch_set(task).await?));
        }
        Ok(())
    }

    /// Whether the last comparison found nothing to do, and still counts.
    fn is_still_in_sync(&self, task: &ConfigTask, digest: u64) -> bool {
        self.last_in_sync.as_ref().is_some_and(|last| {
            last.task == *task
                && last.digest == digest
                && last.since.elapsed() < FULL_COMPARISON_INTERVAL
        })
    }

    /// Notes whether the revision is finished, and whether later rounds may stop early.
    fn record_round_without_writes(
        &mut self,
        task: &ConfigTask,
        digest: u64,
        report: &ConfigReport,
    ) {
        if report.pending == 0 {
            self.finished_task = Some(FinishedTask {
                task: task.clone(),
                refused: report.refused.clone(),
            });
        }
        // With refusals, the comparisons have to go on, so that these are tried again.
        if report.refused.is_empty() {
            self.last_in_sync = Some(LastInSync {
                task: task.clone(),
                digest,
                since: Instant::now(),
            });
            // Rounds that stop early do not need the set.
            self.cached_set = None;
        }
    }

    /// Makes the writes unless a person has put the task on hold. Also returns the configurations
    /// that Kong refuses, by id.
    async fn write_changes(
        &self,
        task: &ConfigTask,
        writes: &[Write],
        diff: &RoundDiff,
    ) -> Result<(RoundOutcome, BTreeMap<String, Failure>), Failure> {
        let changes_entities = !writes.is_empty() && !task.held;
        let may_edit_file = (task.write || task.heal) && !task.held;
        let edit = if may_edit_file {
            diff.edit.as_ref()
        } else {
            None
        };

        // Open the window first. If the lease lapses at any time after the leader's confirmation,
        // the window then stops the remaining writes.
        let window = WriteWindow::new(&self.lease);
        let will_write = changes_entities || edit.is_some();
        if must_confirm_task(will_write) {
            self.exchange.confirm(task).await?;
        }

        let mut refused = BTreeMap::new();
        if let Some(edit) = edit {
            // If entities change, Kong has to load the file even if its text stays the same.
            for (id, why) in self.gateway.declare(edit, changes_entities).await? {
                let failure = scrub_file_rejection(&diff.secrets, edit, &id, &why);
                refused.insert(id, failure);
            }
        } else if changes_entities {
            // Record what the data planes run before entities change, to tell later which ones are
            // behind.
            self.gateway.record_data_planes().await?;
            for batch in split_into_batches(writes, &diff.due) {
                let refused_in_batch = self
                    .write_batch(batch, &diff.due, &window, &diff.secrets)
                    .await?;
                refused.extend(refused_in_batch);
            }
        }
        let outcome = if changes_entities {
            RoundOutcome::Wrote
        } else {
            RoundOutcome::WroteNothing
        };
        Ok((outcome, refused))
    }

    /// Finds Kong's data planes that have not loaded the last write. Skips the search unless the
    /// leader waits for the answer: to complete a revision, or an operation in `spec.finishing`.
    async fn find_late_planes(
        &self,
        task: &ConfigTask,
        spec: &NodeSpec,
    ) -> Result<Vec<LatePlane>, Failure> {
        if task.write || !spec.finishing.is_empty() {
            self.gateway.find_late_data_planes().await
        } else {
            Ok(Vec::new())
        }
    }

    /// Compares the set with Kong's entities, except for the plugins in `task.except`.
    async fn compare(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
        recent_refusals: &BTreeMap<String, Failure>,
    ) -> Result<RoundDiff, Failure> {
        let kong = self.read_kong(task, set, spec).await?;
        let set = set.align_with_kong(&kong);
        let (comparison, unusable) = compare_entries(task, &set, &kong);
        let changes = comparison.changes;

        // Decide which of the changes this agent has to make.
        let permission = WritePermission {
            task,
            changed_ids: &set.changed,
            ids_with_new_fields: self.find_ids_with_new_fields(spec, &changes),
        };
        let (mut refused, conflicts) = classify_unusable(unusable, &set, &permission);
        refused.extend(find_lasting_refusals(
            &changes,
            recent_refusals,
            &permission,
        ));
        let due: Vec<Change> = changes
            .iter()
            .filter(|change| permission.covers(&change.id) && !refused.contains_key(&change.id))
            .cloned()
            .collect();

        // A Kong without a database gets all usable entries in one edit of its file.
        let edit = if kong.declarative {
            let compared_ids: BTreeSet<&str> =
                comparison.ids.values().map(String::as_str).collect();
            let is_usable = |id: &str| compared_ids.contains(id) && !refused.contains_key(id);
            Some(set.build_edit(&kong, &task.except, is_usable))
        } else {
            None
        };

        let secrets = kong
            .schemas
            .iter()
            .map(|(plugin, schema)| (plugin.clone(), Secrets::new(Some(schema))));
        Ok(RoundDiff {
            due,
            changes,
            conflicts,
            refused,
            edit,
            secrets: secrets.collect(),
        })
    }

    /// Reads Kong's plugin entities, and the schemas and objects that the set refers to. Leaves out
    /// the plugins in `task.except`.
    async fn read_kong(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
    ) -> Result<KongSnapshot, Failure> {
        let required_data = set
            .entries
            .iter()
            .filter(|entry| !task.except.contains(&entry.name))
            .collect();
        let mut kong = self.gateway.configuration(&required_data).await?;
        kong.mark_secret(&spec.secrets);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));
        Ok(kong)
    }

    /// Finds the entities that differ only in fields which their plugin's new release has added.
    ///
    /// Such a difference is not drift. Kong could not store these values under the former schema,
    /// and the agent may write them now. `spec.finishing` has the former release of each plugin.
    fn find_ids_with_new_fields(&self, spec: &NodeSpec, changes: &[Change]) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for (plugin, release) in &spec.finishing {
            let Some(former) = self.gateway.schema_of(release) else {
                continue;
            };
            let is_new = |path: &str| path.starts_with("config.") && !former.has_field(path);
            for change in changes {
                let is_update = change.plugin == *plugin && change.action == Action::Update;
                if is_update && change.fields.iter().all(|field| is_new(&field.path)) {
                    ids.insert(change.id.clone());
                }
            }
        }
        ids
    }

    /// Makes writes that cannot conflict with each other. Returns those that Kong rejects.
    async fn write_batch(
        &self,
        batch: &[Write],
        due: &[Change],
        window: &WriteWindow<'_>,
        secrets: &BTreeMap<String, Secrets>,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let mut requests = Vec::new();
        for write in batch {
            requests.push(self.write_entity(write, &due[write.change], window, secrets));
        }
        let answers: Vec<_> = stream::iter(requests)
            .buffer_unordered(CONCURRENT_WRITES)
            .collect()
            .await;

        let mut refused = BTreeMap::new();
        for answer in answers {
            if let Some(Refusal { id, why }) = answer? {
                refused.insert(id, why);
            }
        }
        Ok(refused)
    }

    /// Writes or deletes one entity. Returns Kong's refusal if there is one. Any other error may
    /// pass by itself, and fails the round.
    async fn write_entity(
        &self,
        write: &Write,
        change: &Change,
        window: &WriteWindow<'_>,
        secrets: &BTreeMap<String, Secrets>,
    ) -> Result<Option<Refusal>, Failure> {
        window.extend()?;
        let Some(body) = &write.body else {
            self.gateway.delete_entity(&write.id).await?;
            tracing::info!(id = %write.id, "plugin configuration deleted");
            return Ok(None);
        };

        let body = body.to_value();
        match self.gateway.put_entity(&to_entity(&body)).await {
            Ok(()) => {
                tracing::info!(id = %write.id, "plugin configuration written");
                Ok(None)
            }
            Err(why) if why.code == Code::ENTITY_REFUSED => {
                let why = scrub_rejection(secrets, &subject(change), &body, &why);
                tracing::warn!(id = %write.id, %why, "Kong rejects a plugin configuration");
                let id = write.id.clone();
                Ok(Some(Refusal { id, why }))
            }
            Err(transient) => Err(transient),
        }
    }
}

/// An entity that Kong does not accept.
struct Refusal {
    id: String,
    why: Failure,
}

/// Compares the entries of the set with Kong's entities. Skips the *unusable* entries, such as one
/// for a route that is gone, and returns their problems by their index in the set.
fn compare_entries(
    task: &ConfigTask,
    set: &ConfigSet,
    kong: &KongSnapshot,
) -> (Comparison, BTreeMap<usize, EntryProblem>) {
    // Leave out the values for which the schemas of the running releases have no fields.
    let mut fitted_entries = set.entries.clone();
    for entry in &mut fitted_entries {
        entry.fit(&kong.schemas);
    }
    let wanted = fitted_entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| !task.except.contains(&entry.name))
        .collect();

    // Every entry, from the first one on, may be skipped if it has a problem.
    let first_skippable = 0;
    let adopt_foreign_entities = false;
    let (mut comparison, unusable) = compare_usable(
        wanted,
        first_skippable,
        &set.owned,
        kong,
        adopt_foreign_entities,
    );
    // kctl tags an entity in the revision that adopts it. A tag that others remove later is not
    // reported as drift.
    comparison
        .changes
        .retain(|change| !change.only_adds_tag() || set.changed.contains(&change.id));
    (comparison, unusable)
}

/// Splits the unusable entries into [`RoundDiff::refused`] and [`RoundDiff::conflicts`]. An entry
/// counts as refused if this round should have written it, or if Kong has refused it before.
fn classify_unusable(
    unusable: BTreeMap<usize, EntryProblem>,
    set: &ConfigSet,
    permission: &WritePermission<'_>,
) -> (BTreeMap<String, Failure>, Vec<String>) {
    let mut refused = BTreeMap::new();
    let mut conflicts = Vec::new();
    for (index, EntryProblem { code, message, .. }) in unusable {
        let entry = &set.entries[index];
        let message = format!("{}: {message}", entry.scope.subject(&entry.name));
        match entry.id.clone() {
            Some(id) if permission.covers(&id) || permission.task.refused.contains_key(&id) => {
                refused.insert(id, Failure::new(code, message));
            }
            // Not a conflict: Kong deletes a plugin entity together with its route.
            _ if code == Code::CONFIG_REFERENCE_UNKNOWN => {}
            _ => conflicts.push(message),
        }
    }
    (refused, conflicts)
}

/// Finds the earlier refusals that still count, because their entities still differ.
///
/// They have two sources: the leader's task, and this agent's `recent_refusals`. The latter count
/// only for entities that this round would otherwise write.
fn find_lasting_refusals(
    changes: &[Change],
    recent_refusals: &BTreeMap<String, Failure>,
    permission: &WritePermission<'_>,
) -> BTreeMap<String, Failure> {
    let mut refused = BTreeMap::new();
    for Change { id, .. } in changes {
        let recent_refusal = if permission.covers(id) {
            recent_refusals.get(id)
        } else {
            None
        };
        if let Some(why) = recent_refusal.or(permission.task.refused.get(id)) {
            refused.insert(id.clone(), why.clone());
        }
    }
    refused
}

/// Reports the writes that healed drift: Kong accepted them, and the revision did not ask for them.
fn report_healed_drift(
    report: &mut ConfigReport,
    diff: &RoundDiff,
    task: &ConfigTask,
    set: &ConfigSet,
) {
    let healed = diff.due.iter().filter(|change| {
        let is_part_of_revision = task.write && set.changed.contains(&change.id);
        !is_part_of_revision && !diff.refused.contains_key(&change.id)
    });
    let what: Vec<String> = healed
        .take(MAX_DESCRIPTIONS)
        .map(|change| describe(change, Tense::Past))
        .collect();
    if !what.is_empty() {
        report.healed = Some(HealReport {
            at: Timestamp::now(),
            what,
        });
    }
}

/// Reports how Kong differed at the start of the round, and what it has refused.
fn report_differences(
    report: &mut ConfigReport,
    diff: RoundDiff,
    task: &ConfigTask,
    set: &ConfigSet,
    spec: &NodeSpec,
) {
    let RoundDiff {
        changes,
        conflicts,
        refused,
        ..
    } = diff;
    report.differing = u32::try_from(changes.len() + conflicts.len()).unwrap_or(u32::MAX);
    let differences = changes
        .iter()
        .filter(|change| !refused.contains_key(&change.id))
        .map(|change| describe(change, Tense::Present));
    report.first = conflicts
        .into_iter()
        .chain(differences)
        .take(MAX_DESCRIPTIONS)
        .collect();

    // Newly refused configurations of the plugins whose operation is about to end.
    report.lacking = set
        .entries
        .iter()
        .filter(|entry| spec.finishing.contains_key(&entry.name))
        .filter_map(|entry| Some((entry.id.clone()?, entry.name.clone())))
        .filter(|(id, _)| refused.contains_key(id) && !task.refused.contains_key(id))
        .collect();
    report.refused = refused;
    report.except.clone_from(&task.except);
    report.scans += 1;
}

/// Splits ordered writes into batches. The writes of one batch may run in any order.
///
/// Instance names are unique in Kong, so an entity that has one is written alone. Deletions never
/// share a batch with other writes, which may need the place that a deletion frees.
fn split_into_batches<'a>(writes: &'a [Write], changes: &[Change]) -> Vec<&'a [Write]> {
    let is_named = |write: &Write| {
        let change = &changes[write.change];
        change.instance_name.is_some() || change.old_instance_name.is_some()
    };
    let is_deletion = |write: &Write| write.body.is_none();
    let can_share_batch =
        |a: &Write, b: &Write| is_deletion(a) == is_deletion(b) && !is_named(a) && !is_named(b);
    writes.chunk_by(can_share_batch).collect()
}

fn to_entity(body: &Value) -> Entity {
    let id = body["id"].as_str().unwrap_or_default().to_owned();
    Entity {
        id,
        body: body.to_string(),
        ..Entity::default()
    }
}
