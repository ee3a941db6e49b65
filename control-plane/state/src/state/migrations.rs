//! Records which of a plugin's database migrations an operation has run, when it ends.
//!
//! A migration has a first part (`kong migrations up`), which an agent runs before it reloads Kong.
//! It may also have a teardown (`kong migrations finish`), which runs once all nodes have the
//! release. A successful operation has run all first parts. For one that rolled back, the nodes'
//! results have to show how far it got.
//!
//! Kong stores only the names of migrations, and reverts none. So the record outlives rollbacks,
//! removals and the releases themselves.

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::migration::Migration;

use super::model::ClusterState;
use super::operation::{NodeVerdict, Operation, Phase, StepKind};
pub use super::stored::migrations::{AppliedMigration, MigrationPlan, MigrationProgress};

/// What is known about the run of `kong migrations up`. The nodes share one database, so the
/// variant that claims the most progress wins; they are ordered by that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    NotRun,
    /// One migration failed, and those before it have run.
    Failed,
    Unknown,
    Run,
}

impl AppliedMigration {
    pub fn name(&self) -> &str {
        &self.migration.name
    }
}

impl MigrationPlan {
    pub fn find_in_release(&self, name: &str) -> Option<&Migration> {
        self.of_release.iter().find(|own| own.name == name)
    }

    /// The applied migrations that the release lacks.
    pub fn lacking(&self) -> impl Iterator<Item = &AppliedMigration> {
        self.applied
            .iter()
            .filter(|applied| self.find_in_release(applied.name()).is_none())
    }

    /// The release's migrations that are not known to have run.
    pub fn list_new(&self) -> Vec<&Migration> {
        let all = self.of_release.iter();
        all.filter(|own| !self.has_run(&own.name)).collect()
    }

    fn has_run(&self, name: &str) -> bool {
        self.applied.iter().any(|applied| {
            applied.name() == name && applied.progress != MigrationProgress::Uncertain
        })
    }
}

/// Updates the group's record for an operation that ends in `phase`.
pub(super) fn record(state: &mut ClusterState, operation: &Operation, phase: Phase) {
    let Some(plan) = &operation.migrations else {
        return;
    };
    let has_succeeded = phase == Phase::Succeeded;
    let evidence = if has_succeeded {
        Evidence::Run
    } else {
        infer_from_rollout(operation)
    };
    let added = list_added(plan, &operation.version, evidence);
    // A migration whose earlier run was uncertain may be in both lists. The new record replaces it.
    let mut applied = plan.applied.clone();
    applied.retain(|former| added.iter().all(|new| new.name() != former.name()));
    applied.extend(added.iter().cloned());

    if has_succeeded {
        for entry in &mut applied {
            update_teardown(entry, plan, &operation.id);
        }
    } else if let Some(stored) = state.operations.get_mut(&operation.id)
        && let Some(stored_plan) = &mut stored.migrations
    {
        // The operation keeps the list of migrations that its rollback has left in the database.
        stored_plan.left = added;
    }
    if !applied.is_empty()
        && let Some(group) = state.groups.get_mut(&operation.group)
    {
        group.migrations.insert(operation.plugin.clone(), applied);
    }
}

/// Combines the results of the nodes that were told to load the release.
fn infer_from_rollout(operation: &Operation) -> Evidence {
    let of_nodes = operation
        .steps_of(StepKind::Enable)
        .flat_map(|step| step.entries())
        // A grant is the leader's permission for the node to act.
        .filter(|(_, entry)| entry.grant.is_some())
        .map(|(_, entry)| match &entry.verdict {
            Some(NodeVerdict::Verified) => Evidence::Run,
            Some(NodeVerdict::Failed(failure)) => infer_from_failure(&failure.code),
            Some(NodeVerdict::Excused) | None => Evidence::Unknown,
        });
    match (of_nodes.max(), &operation.error) {
        (None, _) => Evidence::NotRun,
        // The operation's own error can prove a run, but cannot rule one out.
        (Some(Evidence::Unknown), Some(error)) => {
            infer_from_failure(&error.code).max(Evidence::Unknown)
        }
        (Some(evidence), _) => evidence,
    }
}

fn infer_from_failure(code: &Code) -> Evidence {
    match code {
        // The database waits for other migrations, so the agent has not run these.
        Code::MIGRATIONS_NOT_OURS | Code::MIGRATIONS_UNFINISHED => Evidence::NotRun,
        Code::MIGRATIONS_FAILED => Evidence::Failed,
        // These follow the reload, and an agent migrates before it reloads.
        Code::RELOAD_NOT_TAKEN
        | Code::INIT_WORKER_FAILED
        | Code::PROBE_FAILED
        | Code::PLUGIN_THROWS
        | Code::WORKERS_CRASH
        | Code::ERRORS_ROSE
        | Code::REJECTIONS_ROSE
        | Code::DENIALS_VANISHED
        | Code::REQUESTS_SLOW => Evidence::Run,
        _ => Evidence::Unknown,
    }
}

/// The migrations whose first part the operation has run, or may have run.
fn list_added(plan: &MigrationPlan, version: &str, evidence: Evidence) -> Vec<AppliedMigration> {
    let mut new = plan.list_new();
    match evidence {
        Evidence::NotRun => new.clear(),
        // They run in order, and it is unknown which one failed. Only the last is sure not to have
        // completed.
        Evidence::Failed => new.truncate(new.len().saturating_sub(1)),
        Evidence::Unknown | Evidence::Run => {}
    }
    new.into_iter()
        .map(|migration| AppliedMigration {
            migration: migration.clone(),
            version: version.to_owned(),
            progress: match evidence {
                // Its teardown is still to come.
                Evidence::Run if migration.has_teardown => MigrationProgress::Pending,
                Evidence::Run => MigrationProgress::Finished,
                _ => MigrationProgress::Uncertain,
            },
        })
        .collect()
}

/// Updates the state of a migration's teardown, now that `operation` has installed the release of
/// `plan`. Only a release that contains the migration can run its teardown. The teardown is
/// `Pending` until such a release is installed, and then `Due`: kctl starts it automatically. It is
/// `Abandoned` if a release without the migration is installed instead.
fn update_teardown(entry: &mut AppliedMigration, plan: &MigrationPlan, operation: &OperationId) {
    let is_in_release = plan.find_in_release(entry.name()).is_some();
    let was_replaced_before_teardown = plan.interrupted.contains(&entry.migration.name);
    entry.progress = match entry.progress {
        MigrationProgress::Pending | MigrationProgress::Abandoned if is_in_release => {
            MigrationProgress::Due(operation.clone())
        }
        MigrationProgress::Pending => MigrationProgress::Abandoned,
        MigrationProgress::Due(_) if was_replaced_before_teardown => MigrationProgress::Pending,
        // Its release is replaced, and the teardown may have begun by then. So it counts as run.
        MigrationProgress::Due(_) if !is_in_release => MigrationProgress::Finished,
        _ => return,
    };
}

#[cfg(test)]
mod tests {
    use kctl_protocol::digest::Digest;

    use super::*;

    /// A release whose second migration has a teardown.
    fn plan() -> MigrationPlan {
        let migrations = [("adds", false), ("drops", true)].map(|(name, has_teardown)| Migration {
            name: name.into(),
            content: Digest::of(b""),
            has_teardown,
        });
        MigrationPlan {
            of_release: migrations.into(),
            ..MigrationPlan::default()
        }
    }

    #[test]
    fn a_rollback_records_no_more_than_its_failure_shows() {
        use MigrationProgress::{Finished, Pending, Uncertain};
        for (code, expected) in [
            (Code::MIGRATIONS_NOT_OURS, vec![]),
            (Code::MIGRATIONS_FAILED, vec![Uncertain]),
            (Code::NODE_LOST, vec![Uncertain, Uncertain]),
            (Code::PROBE_FAILED, vec![Finished, Pending]),
        ] {
            let added = list_added(&plan(), "2.0.0", infer_from_failure(&code));
            let progress = Vec::from_iter(added.into_iter().map(|entry| entry.progress));
            assert_eq!(progress, expected, "{code}");
        }
    }

    #[test]
    fn a_pending_teardown_is_due_only_with_a_release_that_has_it() {
        let id = OperationId::default();
        let mut entry = list_added(&plan(), "2.0.0", Evidence::Run).remove(1);
        update_teardown(&mut entry, &MigrationPlan::default(), &id);
        assert_eq!(entry.progress, MigrationProgress::Abandoned);
        update_teardown(&mut entry, &plan(), &id);
        assert_eq!(entry.progress, MigrationProgress::Due(id));
    }
}
