//! Brings the state of an earlier release to the current [`Format`]. Only this module knows former
//! formats.
//!
//! 1. A member opens its snapshot, and replays the entries after it by the rules under which they
//!    were written ([`replay`]). Its state still has the former format, and takes no command.
//! 2. The first leader commits [`Command::Migrate`], so Raft has settled all earlier entries by
//!    then. [`migrate`] fills in what former formats lack.
//! 3. Each member writes a snapshot, and purges its log.
//!
//! A member that is killed at any point starts again from its snapshot and its log. A restored
//! backup is a snapshot without a log.

pub mod replay;

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::change::ChangeKind;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::format::Format;
use kctl_protocol::name::{GroupName, NodeId};
use serde::{Deserialize, Serialize};

use super::changes::effects::ChangePart;
use super::changes::recording::add_operation;
use super::changes::{ChangeRecord, KEPT_CHANGES};
use super::command::{Command, Event, LogStamp, Rejection};
use super::model::{ClusterState, Group};
use super::operation::{Accepted, NodeFailure, NodeVerdict, Operation, OperationKind, PauseCause};
use super::rejections::superseded;

/// The part of a migration that needs the encrypted files, which `apply` cannot read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatMigration {
    /// For each group, by revision: a copy of its set of configurations that lists its edits. Sets
    /// before format 7 list none.
    pub sets: BTreeMap<GroupName, BTreeMap<u32, Digest>>,
    /// Errors with their secrets masked, by the digest of the stored text. Agents before format 7
    /// masked none.
    pub masked_errors: BTreeMap<Digest, String>,
}

/// The format of a state that still has to be migrated. The default is that of a current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FormerFormat(Option<Format>);

impl FormerFormat {
    pub(super) fn of(format: Format) -> Self {
        Self((format != Format::CURRENT).then_some(format))
    }

    fn is_before(self, number: u32) -> bool {
        self.0.is_some_and(|format| format < Format(number))
    }
}

impl ClusterState {
    pub fn format(&self) -> Format {
        self.former_format.0.unwrap_or(Format::CURRENT)
    }

    pub fn needs_migration(&self) -> bool {
        self.former_format.0.is_some()
    }

    /// Whether a command of this format has changed the state. A new state has the current format
    /// too, but a former log may still follow.
    pub fn has_current_data(&self) -> bool {
        !self.is_new() && !self.needs_migration()
    }
}

/// Rejects a command that was decided before the migration, on a state that lacked facts.
pub(super) fn ensure_not_pending(state: &ClusterState, command: &Command) -> Result<(), Rejection> {
    if !state.needs_migration() || matches!(command, Command::Migrate { .. }) {
        return Ok(());
    }
    let message = "the cluster is migrating the data of an earlier version";
    Err(Rejection::new(Code::NO_QUORUM, message).hint("run the command again"))
}

/// Applies [`Command::Migrate`].
pub(super) fn migrate(
    state: &mut ClusterState,
    at: LogStamp,
    migration: &FormatMigration,
) -> Result<Vec<Event>, Rejection> {
    let FormerFormat(Some(former)) = state.former_format else {
        return Err(superseded("the cluster's data is migrated already"));
    };
    if !state.former_format.records_changes() {
        record_earlier_changes(state);
    }
    state.operations.values_mut().for_each(move_facts_to_fields);
    replace_sets(state, &migration.sets);
    state.groups.values_mut().for_each(hand_over_watches);
    keep_intents(state);
    visit_errors(state, |error| {
        if let Some(masked) = migration.masked_errors.get(&Digest::of(error.as_bytes())) {
            error.clone_from(masked);
        }
    });
    // Each agent names its own format when it connects.
    for node in state.nodes.values_mut() {
        node.facts.other_format = Some(former);
    }

    state.mark_specs_changed(at);
    state.former_format = FormerFormat::default();
    Ok(vec![Event::Migrated])
}

/// Before format 8, a newer revision ended the watch of an older one without an outcome, and only
/// the newest was undone for its harm.
fn hand_over_watches(group: &mut Group) {
    let configs = &mut group.configs;
    let superseded = ..configs.revisions.len().saturating_sub(1);
    configs.end_watches(superseded, "a newer change came during the watch");
    if let Some(newest) = configs.newest()
        && (newest.has_open_watch() || replay::is_undo_due(newest))
        && let Some(change) = group
            .changes
            .iter_mut()
            .rfind(|change| change.revisions().any(|own| own == newest.number))
    {
        change.rolls_back = matches!(change.kind, ChangeKind::Apply | ChangeKind::Configure)
            && change.steps.iter().all(|step| step.rollback.is_none());
    }
}

/// Before format 8, no opening stopped a removal or a revision. So each running one intends openings.
fn keep_intents(state: &mut ClusterState) {
    for operation in state.operations.values_mut() {
        if operation.kind == OperationKind::Remove && !operation.phase.has_ended() {
            operation.policy.accept.insert(Accepted::Open);
        }
    }
    for group in state.groups.values_mut() {
        let watches = group
            .configs
            .revisions
            .iter_mut()
            .flat_map(|own| &mut own.watch);
        for watch in watches.filter(|watch| watch.outcome.is_none()) {
            watch.intended.open = true;
            watch.intended.rejections = watch.accepts_denials || !group.configs.undoes_denials;
        }
    }
}

fn replace_sets(state: &mut ClusterState, sets: &BTreeMap<GroupName, BTreeMap<u32, Digest>>) {
    for (name, group) in &mut state.groups {
        for revision in &mut group.configs.revisions {
            if let Some(set) = sets.get(name).and_then(|sets| sets.get(&revision.number)) {
                revision.set = *set;
            }
        }
    }
}

/// Calls `visit` with each stored text that may quote Kong or a plugin.
pub fn visit_errors(state: &mut ClusterState, mut visit: impl FnMut(&mut String)) {
    for operation in state.operations.values_mut() {
        let interventions = &mut operation.interventions;
        if let Some(pause) = &mut interventions.pause
            && let PauseCause::Failure(failure) = &mut pause.cause
        {
            visit(&mut failure.message);
        }
        for note in &mut interventions.notes {
            visit(&mut note.reason);
        }
        for failure in operation
            .error
            .iter_mut()
            .chain(operation.refused.values_mut())
        {
            visit(&mut failure.message);
        }
        let steps = operation.steps.iter_mut();
        for entry in steps.flat_map(|step| step.nodes.values_mut()) {
            // Look first, because `make_mut` copies an entry that thousands of nodes may share.
            if let Some(NodeVerdict::Failed(_)) = entry.verdict
                && let Some(NodeVerdict::Failed(failure)) = &mut Arc::make_mut(entry).verdict
            {
                visit(&mut failure.message);
            }
        }
    }
    for group in state.groups.values_mut() {
        for failure in group
            .changes
            .iter_mut()
            .flat_map(|change| &mut change.failure)
        {
            visit(&mut failure.message);
        }
        for revision in &mut group.configs.revisions {
            let refusals = revision.applied.iter_mut().flat_map(BTreeMap::values_mut);
            let outcomes = revision
                .watch
                .iter_mut()
                .flat_map(|watch| &mut watch.outcome);
            let harms = outcomes
                .flat_map(|outcome| outcome.harm.iter_mut().chain(&mut outcome.undo_failure));
            for failure in refusals.chain(harms) {
                visit(&mut failure.message);
            }
        }
    }
}

/// Before format 5, two facts were only in sentences: what a step has checked on traffic, and for
/// which node's failure an operation paused. These sentences no longer change.
fn move_facts_to_fields(operation: &mut Operation) {
    for step in &mut operation.steps {
        if let Some((_, checked)) = step.summary.split_once("; traffic: ") {
            step.checked.get_or_insert_with(|| checked.to_owned());
        }
    }
    for note in &mut operation.interventions.notes {
        if note.verb == "hold" && note.failure.is_none() {
            note.failure = parse_node_failure(&note.reason);
        }
    }
}

/// Reads `CODE NODE: MESSAGE`.
fn parse_node_failure(reason: &str) -> Option<NodeFailure> {
    let (code_and_node, _message) = reason.split_once(": ")?;
    let (code, node) = code_and_node.split_once(' ')?;
    Some(NodeFailure {
        node: NodeId::parse(node).ok()?,
        code: Code::parse(code),
    })
}

/// Gives each group its list of changes, which is stored from format 6.
fn record_earlier_changes(state: &mut ClusterState) {
    let histories: Vec<_> = state
        .groups
        .iter()
        .map(|(name, group)| derive_changes(state, name, group))
        .collect();
    for (group, changes) in state.groups.values_mut().zip(histories) {
        group.changes = changes;
    }
}

/// Derives changes from the kept operations and revisions, with the authors of the audit log. Each
/// step of an earlier `apply` becomes a change of its own, because nothing links them.
fn derive_changes(state: &ClusterState, name: &GroupName, group: &Group) -> Vec<ChangeRecord> {
    let operations = state
        .operations
        .values()
        .filter(|operation| operation.group == *name);
    let mut parts: Vec<_> = operations.map(ChangePart::Release).collect();
    parts.extend(group.configs.revisions.iter().map(ChangePart::Configs));
    parts.sort_by_key(ChangePart::began_at);

    let authors: BTreeMap<_, _> = state
        .audit
        .recent
        .iter()
        .filter(|record| !record.request_id.is_empty())
        .map(|record| (record.request_id.as_str(), record.who.as_str()))
        .collect();
    let author_of = |request_id: &str| authors.get(request_id).copied().unwrap_or_default();

    let mut changes = Vec::new();
    for part in parts {
        match part {
            ChangePart::Release(operation) => {
                add_operation(&mut changes, operation, author_of(operation.command_id()));
            }
            ChangePart::Configs(revision) => {
                replay::add_revision(
                    &mut changes,
                    &group.configs,
                    revision,
                    author_of(&revision.request.id),
                );
            }
        }
    }
    changes.split_off(changes.len().saturating_sub(KEPT_CHANGES))
}
