//! Writes the differences that a comparison of plugin configurations has found: through the Admin
//! API or, if Kong has no database, into its declarative file.
//!
//! The node may write only while it has the leader's task. So it first asks the leader to confirm
//! the task, and stops its requests to the Admin API when its lease lapses.

use std::collections::{BTreeMap, HashMap, HashSet};

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::{EntityChange, Row};
use kctl_kong_config::exchange::ConfigSet;
use kctl_kong_config::order::Write;
use kctl_kong_config::sending::WriteResult;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::spec::Failure;
use kctl_reconcile::config_task::{WriteCounts, must_confirm_task};
use kctl_reconcile::gateway::Configurations;
use parking_lot::Mutex;

use super::diff::RoundDiff;
use super::{ConfigWorker, RoundOutcome};
use crate::entities::lease::UnbrokenLease;
use crate::entities::writer::{self, Written};

/// How many independent writes run at the same time. decK uses the same number.
const CONCURRENT_WRITES: usize = 10;

/// Why Kong does not accept some configurations, by their ids.
type Refusals = BTreeMap<String, Failure>;

/// Who allows the agent to write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Authority {
    Leader,
    /// The agent takes its own edits back, without a lease.
    OwnUndo,
}

impl ConfigWorker {
    /// Makes the writes unless a person has put the task on hold, and adds Kong's refusals to
    /// `diff`.
    pub(super) async fn write_changes(
        &mut self,
        task: &ConfigTask,
        set: &ConfigSet,
        writes: &[Write],
        diff: &mut RoundDiff,
        authority: Authority,
    ) -> Result<RoundOutcome, Failure> {
        // The file may need an edit although the running Kong has the right entities.
        let changes_entities = !writes.is_empty();
        let will_write = changes_entities || diff.writes.file_edit.is_some();
        if task.held || !will_write {
            return Ok(RoundOutcome::WroteNothing);
        }

        let _span = StepSpan::begin("write");
        // Start to follow the lease before the confirmation, so that any later lapse stops the
        // writes. The mutex lets concurrent writes share it.
        let lease = (authority == Authority::Leader).then(|| UnbrokenLease::new(&self.lease));
        // Every round that writes must ask: the leader can reassign a task while the lease lasts.
        if must_confirm_task(lease.is_some()) {
            self.exchange.confirm(task).await?;
        }
        let refused = match &diff.writes.file_edit {
            // If entities change, Kong has to load the file even if its text stays the same.
            Some(edit) => self.gateway.declare(edit, changes_entities).await?,
            None => {
                let writer = ApiWriter {
                    gateway: &*self.gateway,
                    set,
                    diff,
                    lease: Mutex::new(lease),
                    task,
                    damage: Mutex::new(&mut self.damage),
                    write_counts: Mutex::new(&mut self.write_counts),
                    results: Mutex::default(),
                };
                let refused = writer.write_all(writes).await;
                // The results count even if a later write has failed.
                let results = writer.results.into_inner();
                self.results
                    .add(results, set, task.revision, &diff.kong.schemas);
                refused?
            }
        };
        diff.writes.refused.extend(refused);
        Ok(if changes_entities {
            RoundOutcome::Wrote
        } else {
            RoundOutcome::WroteNothing
        })
    }
}

/// Makes the writes of one round through the Admin API.
struct ApiWriter<'a> {
    gateway: &'a dyn Configurations,
    set: &'a ConfigSet,
    diff: &'a RoundDiff,
    lease: Mutex<Option<UnbrokenLease<'a>>>,
    task: &'a ConfigTask,
    damage: Mutex<&'a mut BTreeMap<String, (u32, Failure)>>,
    write_counts: Mutex<&'a mut WriteCounts>,
    /// By id.
    results: Mutex<BTreeMap<String, WriteResult>>,
}

impl ApiWriter<'_> {
    async fn write_all(&self, writes: &[Write]) -> Result<Refusals, Failure> {
        let diff = self.diff;
        // Record what the data planes run before entities change, to tell later which ones are
        // behind.
        self.gateway.record_data_planes().await?;
        let mut refused = Refusals::new();
        // A row is an entity as the comparison has read it. Only the first write to an id is
        // checked against it, because after that the row is out of date by kctl's own doing.
        let rows: HashMap<_, _> = diff.kong.rows.iter().map(|row| (&row.id, row)).collect();
        let mut written_ids = HashSet::new();
        for batch in split_into_batches(writes, &diff.writes.due) {
            let mut requests = Vec::new();
            for write in batch {
                let row = rows.get(&write.id).copied();
                let is_first_write = written_ids.insert(&write.id);
                requests.push(async move {
                    let change = &diff.writes.due[write.change];
                    if is_first_write && let Some(row) = row {
                        self.ensure_unchanged(row, change).await?;
                    }
                    if let Some(lease) = &mut *self.lease.lock() {
                        lease.ensure_unbroken()?;
                    }
                    self.write_entity(write, change, row).await
                });
            }
            let outcomes = stream::iter(requests).buffer_unordered(CONCURRENT_WRITES);
            for outcome in outcomes.collect::<Vec<_>>().await {
                refused.extend(outcome?);
            }
        }
        Ok(refused)
    }

    /// Reads the entity again, and fails if it differs from `row`. Kong has no compare-and-swap, so
    /// another tool's edit can still be lost, but only during one request.
    async fn ensure_unchanged(&self, row: &Row, change: &EntityChange) -> Result<(), Failure> {
        let entity = self.gateway.read_entity(&row.id).await;
        if entity.is_some_and(|entity| self.diff.kong.has_row(row, &entity)) {
            return Ok(());
        }
        let message = format!(
            "{} is being changed without kctl",
            change.names.subject(&change.plugin)
        );
        Err(Failure::new(Code::CONFIG_CHANGED, message))
    }

    /// Writes or deletes one entity, and returns its refusal, if any. An error is transient, and
    /// the caller tries again later.
    async fn write_entity(
        &self,
        write: &Write,
        change: &EntityChange,
        row: Option<&Row>,
    ) -> Result<Refusals, Failure> {
        let RoundDiff { writes, kong, .. } = self.diff;
        let Some(entity) = writes.prepare(write, row, self.set, kong) else {
            self.gateway.delete_entity(&write.id).await?;
            tracing::info!(id = %write.id, "plugin configuration deleted");
            return Ok(Refusals::new());
        };

        let default_workspace = "";
        let outcome = writer::write(self.gateway, &entity, default_workspace).await;
        let is_damaged = matches!(outcome, Ok(Written::Damaged(_)));
        let why = match outcome {
            Ok(Written::Stored(result)) => {
                tracing::info!(id = %write.id, "plugin configuration written");
                self.damage.lock().remove(&write.id);
                self.results
                    .lock()
                    .extend(result.map(|result| (write.id.clone(), result)));
                return Ok(Refusals::new());
            }
            Ok(Written::Damaged(why)) => why,
            Err(why) if why.code == Code::ENTITY_REFUSED => why,
            // Kong answers 500 both if a schema's Lua fails and if its database does. A former value
            // has passed the schema, so an undo keeps trying.
            Err(mut why)
                if why.code == Code::ADMIN_API_BROKEN
                    && !self.set.restored.contains_key(&write.id)
                    && self
                        .write_counts
                        .lock()
                        .count_failure(self.task.grant, &write.id) =>
            {
                why.message += "; the cause is in Kong's error log";
                why
            }
            Err(transient) => return Err(transient),
        };
        let subject = change.names.subject(&change.plugin);
        let why = Failure::new(Code::CONFIG_REJECTED, format!("{subject}: {}", why.message));
        tracing::warn!(id = %write.id, %why, "Kong rejects a plugin configuration");
        if is_damaged {
            let damage = (self.task.revision, why.clone());
            self.damage.lock().insert(write.id.clone(), damage);
        }
        Ok(Refusals::from([(write.id.clone(), why)]))
    }
}

/// Splits ordered writes into batches. The writes of one batch may run in any order.
///
/// Instance names are unique in Kong, so an entity that has one is written alone. Deletions never
/// share a batch with other writes, because a new entity may take the plugin and scope of a deleted
/// one.
fn split_into_batches<'a>(writes: &'a [Write], changes: &[EntityChange]) -> Vec<&'a [Write]> {
    let is_named = |write: &Write| {
        let change = &changes[write.change];
        change.instance_name.is_some() || change.old_instance_name.is_some()
    };
    let is_deletion = |write: &Write| write.body.is_none();
    let can_share_batch =
        |a: &Write, b: &Write| is_deletion(a) == is_deletion(b) && !is_named(a) && !is_named(b);
    writes.chunk_by(can_share_batch).collect()
}
