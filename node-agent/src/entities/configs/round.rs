//! One round: compares the stored configurations with Kong's, and writes the differences.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kctl_kong_config::compare::{Action, Change};
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{ConfigSet, compare_usable};
use kctl_kong_config::order::{Write, order};
use kctl_kong_config::problem::EntryProblem;
use kctl_kong_config::secret::Secrets;
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask, HealReport};
use kctl_shared::spec::{Entity, Failure, LatePlane, NodeSpec};
use kctl_shared::time::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::FinishedTask;
use super::exchange::Exchange;
use crate::entities::lease::{Lease, holds};
use crate::gateway::Configurations;

/// Differences that a report describes.
const DESCRIBED: usize = 20;
/// Writes at the same time, where they cannot conflict. decK does as many.
const WRITTEN_AT_ONCE: usize = 10;
/// Pause before a rejected configuration is written again, because the cause can be gone: the plugin was not loaded.
const TRY_REFUSED_EVERY: Duration = Duration::from_secs(60);
/// After this time, a complete comparison is made even if no entity changed: a plugin can get another schema.
const COMPLETE_EVERY: Duration = Duration::from_secs(600);

pub(super) struct ConfigWorker {
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    lease: Lease,
    fetched: Option<(ConfigTask, ConfigSet)>,
    /// Kong's entities when they were last found to be as the task wants them.
    settled: Option<LastInSync>,
    /// The task for which this agent found that Kong has the revision. What differs from then on was changed by others.
    done: Option<FinishedTask>,
    /// When Kong last rejected a configuration.
    refused_at: Option<Instant>,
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
    /// For a Kong without a database.
    edit: Option<Edit>,
    /// The secret fields of each plugin.
    secrets: BTreeMap<String, Secrets>,
}

struct LastInSync {
    task: ConfigTask,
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
            fetched: None,
            settled: None,
            done: None,
            refused_at: None,
        }
    }

    pub fn forget(&mut self) {
        (self.fetched, self.settled) = <_>::default();
    }

    /// Compares once and writes the differences, if the task says so. Returns whether it wrote anything.
    pub async fn round(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        report: &mut ConfigReport,
    ) -> Result<bool, Failure> {
        holds(&self.lease)?;

        // Read before the comparison, so that a change during the comparison is found in the next round.
        let digest = self.gateway.configuration_digest().await?;
        let settled = self
            .settled
            .as_ref()
            .filter(|s| s.task == *task && s.digest == digest);
        if settled.is_some_and(|s| s.since.elapsed() < COMPLETE_EVERY) {
            report.late = self.late(task, spec).await?;
            return Ok(false);
        }

        // Fetch the set once for each task.
        // After the revision is in Kong, a difference is drift, not part of the revision.
        if self.fetched.as_ref().is_none_or(|(of, _)| of != task) {
            self.fetched = Some((task.clone(), self.exchange.set(task).await?));
        }
        let asked = task;
        let task = &super::remaining(task, self.done.as_ref());
        if let Some((_, set)) = self.fetched.as_mut().filter(|_| !task.write) {
            set.settle(|id| task.refused.contains_key(id) || report.refused.contains_key(id));
        }
        let Some((_, set)) = &self.fetched else {
            return Ok(false);
        };

        // Compare. Entries that Kong rejected a short time ago are not tried again yet.
        let tried = self
            .refused_at
            .is_some_and(|at| at.elapsed() < TRY_REFUSED_EVERY);
        let before = if tried {
            report.refused.clone()
        } else {
            BTreeMap::new()
        };
        let RoundDiff {
            changes,
            conflicts,
            due,
            mut refused,
            edit,
            secrets,
        } = self.compare(task, set, spec, &before).await?;
        let open = order(&due);
        let wrote = !open.is_empty() && !task.held;
        report.pending = u32::try_from(open.len()).unwrap_or(u32::MAX);
        let edit = edit.filter(|_| (task.write || task.heal) && !task.held);

        // Note the lease before the leader confirms the task, so that a gap from then on stops the writes to entities.
        let tenure = WriteWindow::new(&self.lease);
        if super::asks_first(wrote || edit.is_some()) {
            self.exchange.confirm(task).await?;
        }

        // Write. Record what the data planes run before entities change, to tell later which ones are behind.
        if let Some(edit) = edit {
            for (id, why) in self.gateway.declare(&edit, wrote).await? {
                let entry = edit.put.iter().find(|entry| entry.id.as_ref() == Some(&id));
                let body = entry.map(|entry| json!({ "name": entry.name, "config": entry.config }));
                let subject = entry
                    .map(|entry| entry.scope.subject(&entry.name))
                    .unwrap_or_default();
                refused.insert(
                    id,
                    rejected(&secrets, &subject, &body.unwrap_or_default(), &why),
                );
            }
        } else if wrote {
            self.gateway.remember_planes().await?;
            for batch in batches(&open, &due) {
                refused.extend(self.write(batch, &due, &tenure, &secrets).await?);
            }
        }
        if refused.keys().any(|id| !report.refused.contains_key(id)) || !tried {
            self.refused_at = Some(Instant::now());
        }

        // Report. A write counts as healing only if Kong accepted it and the revision did not ask for it.
        let is_healed = |c: &&Change| {
            !(refused.contains_key(&c.id) || task.write && set.changed.contains(&c.id))
        };
        let what: Vec<String> = due
            .iter()
            .filter(|_| wrote)
            .filter(is_healed)
            .take(DESCRIBED)
            .map(|c| describe(c, DIFFERED))
            .collect();
        if !what.is_empty() {
            report.healed = Some(HealReport {
                at: Timestamp::now(),
                what,
            });
        }
        let differing = changes.iter().filter(|c| !refused.contains_key(&c.id));
        report.differing = u32::try_from(changes.len() + conflicts.len()).unwrap_or(u32::MAX);
        report.first = conflicts
            .into_iter()
            .chain(differing.map(|c| describe(c, DIFFERS)))
            .take(DESCRIBED)
            .collect();
        let awaited = set
            .entries
            .iter()
            .filter(|entry| spec.finishing.contains_key(&entry.name));
        let awaited = awaited.filter_map(|entry| Some((entry.id.clone()?, entry.name.clone())));
        report.lacking = awaited
            .filter(|(id, _)| refused.contains_key(id) && !task.refused.contains_key(id))
            .collect();
        report.refused = refused;
        report.except.clone_from(&task.except);
        report.scans += 1;
        report.late = self.late(asked, spec).await?;

        // Only a round that wrote nothing shows that Kong matches. The next round checks what this one wrote.
        if !wrote && report.pending == 0 {
            self.done = Some(FinishedTask {
                task: asked.clone(),
                refused: report.refused.clone(),
            });
        }
        if !wrote && report.refused.is_empty() {
            self.settled = Some(LastInSync {
                task: asked.clone(),
                digest,
                since: Instant::now(),
            });
            self.fetched = None;
        }
        Ok(wrote)
    }

    /// Only a revision that is not applied yet, and an operation at its end, wait for data planes.
    async fn late(&self, task: &ConfigTask, spec: &NodeSpec) -> Result<Vec<LatePlane>, Failure> {
        if task.write || !spec.finishing.is_empty() {
            self.gateway.late_planes().await
        } else {
            Ok(Vec::new())
        }
    }

    /// `before`: what Kong rejected a short time ago.
    async fn compare(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
        before: &BTreeMap<String, Failure>,
    ) -> Result<RoundDiff, Failure> {
        let needs = set
            .entries
            .iter()
            .filter(|e| !task.except.contains(&e.name))
            .collect();
        let mut kong = self.gateway.configuration(&needs).await?;
        kong.mark_secret(&spec.secrets);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));

        let set = set.located(&kong);
        let mut fitted = set.entries.clone();
        for entry in &mut fitted {
            entry.fit(&kong.schemas);
        }
        let wanted = fitted
            .iter()
            .enumerate()
            .filter(|(_, e)| !task.except.contains(&e.name))
            .collect();
        let (mut comparison, unusable) = compare_usable(wanted, 0, &set.owned, &kong, false);
        // An adoption writes the tag. After that, it does not count.
        comparison
            .changes
            .retain(|change| !change.only_adds_tag() || set.changed.contains(&change.id));

        let regained = self.find_regained(spec, &comparison.changes);
        let is_due = |id: &str| super::is_due(task, &set.changed, id) || regained.contains(id);
        let mut refused = BTreeMap::new();
        let mut conflicts = Vec::new();
        for (number, EntryProblem { code, message, .. }) in unusable {
            let entry = &set.entries[number];
            let message = format!("{}: {message}", entry.scope.subject(&entry.name));
            match entry.id.clone() {
                Some(id) if is_due(&id) || task.refused.contains_key(&id) => {
                    refused.insert(id, Failure::new(code, message));
                }
                // Kong deletes a plugin entity together with its route.
                _ if code == Code::CONFIG_REFERENCE_UNKNOWN => {}
                _ => conflicts.push(message),
            }
        }
        for Change { id, .. } in &comparison.changes {
            if let Some(why) = before
                .get(id)
                .filter(|_| is_due(id))
                .or(task.refused.get(id))
            {
                refused.insert(id.clone(), why.clone());
            }
        }

        let changes = comparison.changes;
        let due: Vec<Change> = changes
            .iter()
            .filter(|c| is_due(&c.id) && !refused.contains_key(&c.id))
            .cloned()
            .collect();
        let usable: BTreeSet<&str> = comparison.ids.values().map(String::as_str).collect();
        let is_usable = |id: &str| usable.contains(id) && !refused.contains_key(id);
        let edit = kong
            .declarative
            .then(|| set.edit(&kong, &task.except, is_usable));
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

    /// The ids of the entities that differ only in fields which their plugin has just gained. That is no drift: kctl has kept
    /// these values while the former release ran.
    fn find_regained(&self, spec: &NodeSpec, changes: &[Change]) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for (plugin, release) in &spec.finishing {
            let Some(former) = self.gateway.schema_of(release) else {
                continue;
            };
            let is_new = |path: &str| path.starts_with("config.") && !former.has(path);
            let updates = changes
                .iter()
                .filter(|change| change.plugin == *plugin && change.action == Action::Update);
            ids.extend(
                updates
                    .filter(|change| change.fields.iter().all(|field| is_new(&field.path)))
                    .map(|change| change.id.clone()),
            );
        }
        ids
    }

    /// Makes writes that cannot conflict with each other. Returns those that Kong rejects.
    async fn write(
        &self,
        batch: &[Write],
        due: &[Change],
        tenure: &WriteWindow<'_>,
        secrets: &BTreeMap<String, Secrets>,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let requests = batch.iter().map(|write| async move {
            let subject = subject(&due[write.change]);
            tenure.goes_on()?;
            let Some(body) = &write.body else {
                self.gateway.delete_entity(&write.id).await?;
                tracing::info!(id = %write.id, "plugin configuration deleted");
                return Ok(None);
            };
            let body = body.to_value();
            match self.gateway.put_entity(&entity(&body)).await {
                Ok(()) => tracing::info!(id = %write.id, "plugin configuration written"),
                Err(why) if why.code == Code::ENTITY_REFUSED => {
                    let why = rejected(secrets, &subject, &body, &why);
                    tracing::warn!(id = %write.id, %why, "Kong rejects a plugin configuration");
                    return Ok(Some((write.id.clone(), why)));
                }
                Err(passing) => return Err(passing),
            }
            Ok(None)
        });
        let answers: Vec<_> = stream::iter(Vec::from_iter(requests))
            .buffer_unordered(WRITTEN_AT_ONCE)
            .collect()
            .await;
        Ok(answers
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .into_iter()
            .flatten()
            .collect())
    }
}

/// The time in which a node may write, which begins when the leader confirms its task. It ends with the first gap in the
/// lease, even if the lease is renewed later: during the gap, another node can have got the task.
struct WriteWindow<'a> {
    lease: &'a Lease,
    until: Mutex<Option<Instant>>,
}

impl<'a> WriteWindow<'a> {
    /// Call it before the leader is asked to confirm the task.
    fn new(lease: &'a Lease) -> Self {
        Self {
            lease,
            until: Mutex::new(*lease.borrow()),
        }
    }

    fn goes_on(&self) -> Result<(), Failure> {
        let mut until = self.until.lock();
        if until.is_none_or(|until| until <= Instant::now()) {
            return Err(Failure::new(
                Code::LEASE_LOST,
                "the connection to the control plane was lost for too long",
            ));
        }
        holds(self.lease)?;
        *until = *self.lease.borrow();
        Ok(())
    }
}

/// Splits ordered writes into batches whose writes do not depend on each other: an entity with an instance name is written
/// alone, and deletions are apart from the creations that take their place.
fn batches<'a>(writes: &'a [Write], changes: &[Change]) -> Vec<&'a [Write]> {
    let is_named = |write: &Write| {
        let change = &changes[write.change];
        change.instance_name.is_some() || change.old_instance_name.is_some()
    };
    let together =
        |a: &Write, b: &Write| a.body.is_some() == b.body.is_some() && !is_named(a) && !is_named(b);
    writes.chunk_by(together).collect()
}

fn entity(body: &Value) -> Entity {
    let id = body["id"].as_str().unwrap_or_default().to_owned();
    Entity {
        id,
        body: body.to_string(),
        ..Entity::default()
    }
}

/// Kong's message without the secrets that it quotes from the configuration.
fn rejected(
    secrets: &BTreeMap<String, Secrets>,
    subject: &str,
    body: &Value,
    why: &Failure,
) -> Failure {
    let all = Secrets::all();
    let secrets = body["name"]
        .as_str()
        .and_then(|plugin| secrets.get(plugin))
        .unwrap_or(&all);
    let message = secrets.scrub(body, &why.message);
    Failure::new(Code::CONFIG_REJECTED, format!("{subject}: {message}"))
}

fn subject(change: &Change) -> String {
    change.names.subject(&change.plugin)
}

/// How Kong differs now, and how it differed before the configuration was restored.
const DIFFERS: [&str; 3] = ["is missing in Kong", "is left over in Kong", "differs in"];
const DIFFERED: [&str; 3] = ["was missing", "was left over", "differed in"];

/// A sentence without any value: values can be secret.
fn describe(change: &Change, [missing, left_over, differs]: [&str; 3]) -> String {
    let subject = subject(change);
    match change.action {
        Action::Create => format!("{subject} {missing}"),
        Action::Delete => format!("{subject} {left_over}"),
        Action::Update => {
            let fields: Vec<_> = change.fields.iter().map(|f| f.path.as_str()).collect();
            format!("{subject} {differs} {}", fields.join(", "))
        }
    }
}
