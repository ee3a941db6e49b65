//! Decides when a node may run `kong migrations finish` for its plugins.
//!
//! That second part of a migration, the teardown, deletes what former releases still read. So the
//! leader requests it (`FinishMigrations`) only when no node of the same database may run another
//! release, and the minutes after the upgrade have shown no need for one.

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::time::Timestamp;
use kctl_state::state::batch;
use kctl_state::state::migrations::MigrationProgress;
use kctl_state::state::model::{ClusterState, Node};
use kctl_state::state::operation::{Operation, OperationStep, Phase, StepKind};

use super::fleet::{Fleet, Liveness, current_report};
use crate::round::PlanningRound;
use crate::traffic::is_harmed;
use crate::traffic::later::AFTER_CHANGE_MS;
use crate::waiting::WaitingOn;

/// A node reports an outstanding teardown within this time of its upgrade.
const REPORT_DELAY_MS: u64 = 10_000;

/// Whether `node` may finish its migrations: every node of its group and of its database has
/// reported that it runs no other release of the plugins with migrations, and no operation is about
/// to change that.
pub fn may_finish(state: &ClusterState, fleet: &Fleet, node: &NodeId, now: Timestamp) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    let Some(status) = fleet.status(node) else {
        return false;
    };

    if is_teardown_deferred(state, fleet, node, now) {
        return false;
    }

    let loaded = status
        .plugins
        .iter()
        .filter_map(|(name, plugin)| Some((name, plugin.loaded.as_ref()?.digest)));
    let releases_with_migrations: Vec<_> = loaded
        .filter(|(_, digest)| has_migrations(state, digest))
        .collect();

    let changing_groups: Vec<_> = state
        .live_operations()
        .filter(|operation| can_bring_older_release(operation))
        .map(|operation| &operation.group)
        .collect();

    for (id, other) in &state.nodes {
        if !is_on_same_database(record, other) {
            continue;
        }
        if changing_groups.contains(&&other.group) {
            return false;
        }
        for (plugin, digest) in &releases_with_migrations {
            if may_run_other_release(state, fleet, now, id, other, plugin, digest) {
                return false;
            }
        }
    }
    true
}

/// Whether an upgrade on the node's database may still have to be undone, which its teardown would
/// prevent: it is less than ten minutes old, or harms clients.
pub fn is_teardown_deferred(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    now: Timestamp,
) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    let list_nodes = |upgrade: &Operation| {
        let nodes = state.nodes.iter().filter(|(_, other)| {
            other.group == upgrade.group && is_on_same_database(record, other)
        });
        Vec::from_iter(nodes.map(|(node, _)| node))
    };
    let mut upgrades = state.operations.values().filter(|upgrade| {
        let installed = state.plugin(&upgrade.group, &upgrade.plugin);
        upgrade.phase == Phase::Succeeded
            && upgrade.previous.is_some()
            && has_due_teardown(state, upgrade)
            && installed.is_some_and(|plugin| plugin.release == Some(upgrade.release))
            && !list_nodes(upgrade).is_empty()
    });
    // Kong runs no further migration of a plugin before that teardown.
    let is_needed = upgrades.clone().any(|upgrade| {
        let next = state.operation_on(&upgrade.group, &upgrade.plugin);
        next.is_some_and(|next| runs_migrations(state, next))
    });
    !is_needed
        && upgrades.any(|upgrade| {
            let mut nodes = list_nodes(upgrade).into_iter();
            upgrade
                .finished_at
                .is_some_and(|at| now.since(at) < AFTER_CHANGE_MS)
                || nodes.any(|node| is_harmed(state, fleet, node, &upgrade.plugin, now))
        })
}

fn has_due_teardown(state: &ClusterState, upgrade: &Operation) -> bool {
    let group = state.groups.get(&upgrade.group);
    let applied = group.and_then(|group| group.migrations.get(&upgrade.plugin));
    applied.into_iter().flatten().any(|applied| {
        applied.migration.has_teardown
            && matches!(&applied.progress, MigrationProgress::Due(id) if *id == upgrade.id)
    })
}

/// Whether the operation, or another of its batch, brings new migrations.
fn runs_migrations(state: &ClusterState, operation: &Operation) -> bool {
    let batch = batch::siblings(state, operation).chain([operation]);
    let mut plans = batch.flat_map(|own| &own.migrations);
    !operation.policy.rehearsal_only && plans.any(|plan| !plan.list_new().is_empty())
}

/// Holds the first reload of an operation with migrations, while a teardown that they need runs.
pub(crate) fn check_earlier_teardown(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<WaitingOn> {
    let PlanningRound {
        state,
        fleet,
        now,
        operation,
    } = *round;
    // A teardown that keeps failing makes the node fail, with the reason.
    let is_overdue = now.since(round.step_started_at()) > operation.policy.node_deadline_ms;
    if step.kind != StepKind::Enable || is_overdue || !runs_migrations(state, operation) {
        return None;
    }
    let (node, _) = state.nodes_of(&operation.group).find(|(node, _)| {
        fleet.status(node).is_some_and(has_unfinished_migrations)
            && may_finish(state, fleet, node, now)
    })?;
    let message = format!("{node} first finishes the migrations of the installed releases");
    Some(round.waiting_on(node, Code::MIGRATIONS_UNFINISHED, message))
}

/// Whether the node reports that its `kong migrations finish` is outstanding.
pub fn has_unfinished_migrations(status: &NodeStatus) -> bool {
    let mut conditions = status.conditions.iter();
    conditions.any(|condition| condition.code == Code::MIGRATIONS_UNFINISHED)
}

/// Whether the reports show that `kong migrations finish`, the teardown, has not begun for the
/// successful `install`: every node with its release has yet to run it, and may not do so now.
pub fn is_teardown_waiting(
    state: &ClusterState,
    fleet: &Fleet,
    install: &Operation,
    now: Timestamp,
) -> bool {
    // A node reports unfinished migrations without naming them. They may be a later operation's.
    let mut operations = state.operations.values();
    if operations.any(|other| has_migrated_after(other, install)) {
        return false;
    }
    let is_report_due = install
        .finished_at
        .is_some_and(|at| now.since(at) < REPORT_DELAY_MS);
    let mut has_waiting_node = false;
    for (node, _) in state.nodes_of(&install.group) {
        let Some(status) = fleet.status(node) else {
            continue;
        };
        let plugin = status.plugins.get(&install.plugin);
        let loaded = plugin.and_then(|plugin| plugin.loaded.as_ref());
        if loaded.is_some_and(|release| release.digest == install.release) {
            let is_unfinished = has_unfinished_migrations(status)
                || (is_report_due && is_teardown_deferred(state, fleet, node, now));
            if !is_unfinished || may_finish(state, fleet, node, now) {
                return false;
            }
            has_waiting_node = true;
        }
    }
    has_waiting_node
}

/// Whether `other` brought migrations to the group, and had not ended when `install` did. The
/// operations of the same user command as `install` do not count.
fn has_migrated_after(other: &Operation, install: &Operation) -> bool {
    let is_later = other.finished_at.is_none() || other.finished_at > install.finished_at;
    is_later
        && other.group == install.group
        && other.command_id() != install.command_id()
        && other
            .migrations
            .as_ref()
            .is_some_and(|plan| !plan.of_release.is_empty())
}

/// Whether the operation may downgrade or roll back a node. An upgrade that has changed no node yet
/// does not count: it may need these migrations finished before its own can run.
fn can_bring_older_release(operation: &Operation) -> bool {
    // `--dry-run --rehearse` only tests a release, and changes no node.
    if operation.policy.rehearsal_only {
        return false;
    }
    // `interrupted` lists the migrations that the operation's release lacks, and whose teardown
    // has not begun. That teardown would delete what the release reads.
    let interrupts_teardown = operation
        .migrations
        .as_ref()
        .is_some_and(|plan| !plan.interrupted.is_empty());
    // A node that was told to load the new release may yet return to the former one.
    let has_nodes_to_roll_back = !operation.dispatched_nodes(&[StepKind::Enable]).is_empty();
    operation.allow_downgrade || interrupts_teardown || has_nodes_to_roll_back
}

/// A group has one database. Across groups, `datastore` identifies it, and is empty without one.
fn is_on_same_database(node: &Node, other: &Node) -> bool {
    let datastore = &node.facts.datastore;
    other.group == node.group || (!datastore.is_empty() && other.facts.datastore == *datastore)
}

/// Whether the node runs another release of `plugin` than `digest`, or is about to. Only a live
/// agent can rule that out.
fn may_run_other_release(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    node: &NodeId,
    record: &Node,
    plugin: &PluginName,
    digest: &Digest,
) -> bool {
    let Some(report) = current_report(Some(record), fleet.reports.get(node)) else {
        return true;
    };
    if fleet.liveness(node, now) != Liveness::Live {
        return true;
    }
    // `None` if the node should not have the plugin.
    let wanted = state
        .plugin(&record.group, plugin)
        .filter(|installed| installed.target.includes(node))
        .and_then(|installed| installed.release);
    let wants_other_release = wanted.is_some_and(|wanted| wanted != *digest);

    let status = &report.status;
    let loaded = status
        .plugins
        .get(plugin)
        .and_then(|status| status.loaded.as_ref())
        .map(|release| release.digest);
    // `found` lists the copies of plugins that were installed without kctl.
    let has_other_unmanaged_release = status
        .found
        .iter()
        .any(|found| found.plugin == *plugin && found.digest != Some(*digest));
    // Workers from before a reload may still run a former release.
    let has_old_workers = status.kong.old_workers != 0;
    wants_other_release || loaded != wanted || has_other_unmanaged_release || has_old_workers
}

/// Whether the release has migrations. A release that `state` no longer lists may have some.
pub fn has_migrations(state: &ClusterState, digest: &Digest) -> bool {
    state.releases.get(digest).is_none_or(|release| {
        release
            .files
            .iter()
            .any(|file| file.path.contains("migrations"))
    })
}
