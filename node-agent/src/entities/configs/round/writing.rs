//! Writes the differences that a comparison of plugin configurations has found *due*: through the
//! Admin API or, if Kong has no database, into its declarative file.
//!
//! The node may write only while it has the leader's *task*. So it first asks the leader to confirm
//! the task, and stops its requests to the Admin API when its lease lapses.

use std::collections::{BTreeMap, HashMap};

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::{Change, Row};
use kctl_kong_config::exchange::KongSnapshot;
use kctl_kong_config::order::Write;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::spec::{Entity, Failure};
use kctl_reconcile::config_task::must_confirm_task;
use serde_json::Value;

use super::diff::RoundDiff;
use super::{ConfigWorker, RoundOutcome};
use crate::entities::configs::permission::WriteWindow;

/// How many independent writes run at the same time. decK uses the same number.
const CONCURRENT_WRITES: usize = 10;

/// Why Kong does not accept some configurations, by their ids.
type Refusals = BTreeMap<String, Failure>;

/// Kong's answer to one write.
enum WriteOutcome {
    Accepted,
    Refused { id: String, why: Failure },
}

impl ConfigWorker {
    /// Makes the writes unless a person has put the task on hold. Also returns the configurations
    /// that Kong refuses, by id.
    pub(super) async fn write_changes(
        &self,
        task: &ConfigTask,
        writes: &[Write],
        diff: &RoundDiff,
    ) -> Result<(RoundOutcome, Refusals), Failure> {
        let changes_entities = !writes.is_empty() && !task.held;
        // The file may need an edit although the running Kong has the right entities. Only a change
        // of those entities counts as `RoundOutcome::Wrote`.
        let edit = if task.held {
            None
        } else {
            diff.writes.file_edit.as_ref()
        };

        // The *window* is the time in which this node may write. It closes for good if the lease
        // lapses, because another node may get the task then. Open it before the leader's
        // confirmation, so that no lapse after the confirmation goes unnoticed.
        let window = WriteWindow::new(&self.lease);
        let will_write = changes_entities || edit.is_some();
        // Every round that writes must ask: the leader can reassign a task while the lease lasts.
        if must_confirm_task(will_write) {
            self.exchange.confirm(task).await?;
        }

        let refused = match edit {
            Some(edit) => self.gateway.declare(edit, changes_entities).await?,
            None if changes_entities => self.write_through_api(writes, diff, &window).await?,
            None => Refusals::new(),
        };
        let outcome = if changes_entities {
            RoundOutcome::Wrote
        } else {
            RoundOutcome::WroteNothing
        };
        Ok((outcome, refused))
    }

    async fn write_through_api(
        &self,
        writes: &[Write],
        diff: &RoundDiff,
        window: &WriteWindow<'_>,
    ) -> Result<Refusals, Failure> {
        // Record what the data planes run before entities change, to tell later which ones are
        // behind.
        self.gateway.record_data_planes().await?;
        let mut refused = Refusals::new();
        let rows = diff.kong.rows.iter();
        let mut unwritten_rows: HashMap<_, _> = rows.map(|row| (&row.id, row)).collect();
        for batch in split_into_batches(writes, &diff.writes.due) {
            let refused_in_batch = self
                .write_batch(batch, &mut unwritten_rows, diff, window)
                .await?;
            refused.extend(refused_in_batch);
        }
        Ok(refused)
    }

    /// Makes writes that cannot conflict with each other. Returns those that Kong rejects.
    async fn write_batch(
        &self,
        batch: &[Write],
        unwritten_rows: &mut HashMap<&String, &Row>,
        diff: &RoundDiff,
        window: &WriteWindow<'_>,
    ) -> Result<Refusals, Failure> {
        let mut requests = Vec::new();
        for write in batch {
            let compared_row = unwritten_rows.remove(&write.id);
            requests.push(async move {
                let change = &diff.writes.due[write.change];
                if let Some(row) = compared_row {
                    self.ensure_unchanged(row, change, &diff.kong).await?;
                }
                self.write_entity(write, change, window).await
            });
        }
        let answers: Vec<_> = stream::iter(requests)
            .buffer_unordered(CONCURRENT_WRITES)
            .collect()
            .await;

        let mut refused = BTreeMap::new();
        for answer in answers {
            if let WriteOutcome::Refused { id, why } = answer? {
                refused.insert(id, why);
            }
        }
        Ok(refused)
    }

    /// Kong cannot compare and write in one step. This second look shortens the time in which
    /// another writer's edit could be lost, from that of a whole comparison to that of one request.
    async fn ensure_unchanged(
        &self,
        row: &Row,
        change: &Change,
        kong: &KongSnapshot,
    ) -> Result<(), Failure> {
        let entity = self.gateway.read_entity(&row.id).await;
        if entity.is_some_and(|entity| kong.has_row(row, &entity)) {
            return Ok(());
        }
        let message = format!(
            "{} is being changed without kctl",
            change.names.subject(&change.plugin)
        );
        Err(Failure::new(Code::CONFIG_CHANGED, message))
    }

    /// Writes or deletes one entity. An error is transient, and the caller tries again later.
    async fn write_entity(
        &self,
        write: &Write,
        change: &Change,
        window: &WriteWindow<'_>,
    ) -> Result<WriteOutcome, Failure> {
        // Move the window's end to that of the renewed lease, or fail if it has already closed.
        window.extend()?;
        let Some(body) = &write.body else {
            self.gateway.delete_entity(&write.id).await?;
            tracing::info!(id = %write.id, "plugin configuration deleted");
            return Ok(WriteOutcome::Accepted);
        };

        let body = body.to_value();
        match self.gateway.put_entity(&to_entity(&body)).await {
            Ok(()) => {
                tracing::info!(id = %write.id, "plugin configuration written");
                Ok(WriteOutcome::Accepted)
            }
            Err(why) if why.code == Code::ENTITY_REFUSED => {
                let subject = change.names.subject(&change.plugin);
                let why =
                    Failure::new(Code::CONFIG_REJECTED, format!("{subject}: {}", why.message));
                tracing::warn!(id = %write.id, %why, "Kong rejects a plugin configuration");
                let id = write.id.clone();
                Ok(WriteOutcome::Refused { id, why })
            }
            Err(transient) => Err(transient),
        }
    }
}

/// Splits ordered writes into batches. The writes of one batch may run in any order.
///
/// Instance names are unique in Kong, so an entity that has one is written alone. Deletions never
/// share a batch with other writes, because a new entity may take the plugin and scope of a deleted
/// one.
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
