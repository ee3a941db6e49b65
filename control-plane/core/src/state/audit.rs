//! Writes the audit log: a hash chain with one record for each change of the state.
//!
//! `apply` *drafts* a command's records before it runs the handler, and appends them if the command
//! is accepted. So there is no change without a record, and no record without a change. The
//! exception is *churn*: ephemeral nodes come and go without records, which would push out those of
//! people.
//!
//! The state keeps the newest [`KEPT`] records and the head of the chain, so they survive restarts,
//! snapshots and backups. To keep older records, archive them: `kctl audit -o jsonl` writes them,
//! and `kctl audit verify --file` proves that an archive is unbroken.
//!
//! Every member computes the chain itself. So a text here may change only with a new feature level.

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_shared::audit::{GENESIS, Record, Subject};
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::operation_id::OperationId;

use super::access::AccessChange;
use super::command::{Command, LogStamp};
use super::model::ClusterState;
use super::operation::{Operation, Verdict};
pub use super::stored::audit::Audit;

/// How many of the newest records the state keeps.
pub const KEPT: usize = 2_000;
/// The author of changes that the control plane decides by itself.
pub const CONTROL_PLANE: &str = "control-plane";

/// The content of a record without its position and time.
#[derive(Clone, Debug, Default)]
pub(super) struct AuditDraft {
    /// Replaces the command's author, if set.
    pub who: Option<String>,
    pub verb: &'static str,
    pub subject: Subject,
    pub reason: String,
    pub request_id: String,
    pub detail: String,
}

impl AuditDraft {
    fn new(verb: &'static str, subject: Subject, detail: String) -> Self {
        Self {
            verb,
            subject,
            detail,
            ..Self::default()
        }
    }

    fn with_reason(self, reason: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            ..self
        }
    }
}

/// Texts shorter than this are not worth sharing.
const MIN_INTERNED_LENGTH: usize = 256;

impl Audit {
    /// Saves memory by reusing an earlier record's copy of the same text, if there is one. Long
    /// lists of nodes repeat in every operation.
    fn intern_detail(&self, detail: Arc<str>) -> Arc<str> {
        if detail.len() < MIN_INTERNED_LENGTH {
            return detail;
        }
        let existing = self
            .recent
            .iter()
            .rfind(|record| record.detail.len() == detail.len() && record.detail == detail);
        existing.map_or(detail, |record| record.detail.clone())
    }

    /// Makes decoded records share one copy of each text.
    pub(super) fn share(&mut self) {
        let mut texts = BTreeSet::new();
        for record in self
            .recent
            .iter_mut()
            .filter(|record| record.detail.len() >= MIN_INTERNED_LENGTH)
        {
            match texts.get(&record.detail) {
                Some(text) => Arc::make_mut(record).detail = Arc::clone(text),
                None => {
                    texts.insert(record.detail.clone());
                }
            }
        }
    }

    /// Chains a record to the log. Its hash covers that of the record before it.
    pub(super) fn append(&mut self, at: LogStamp, who: &str, draft: AuditDraft) {
        self.count += 1;
        let mut record = Record {
            seq: self.count,
            index: at.index,
            offset: at.offset,
            at: at.proposed_at,
            who: draft.who.unwrap_or_else(|| who.to_owned()),
            verb: draft.verb.into(),
            subject: draft.subject,
            reason: draft.reason,
            request_id: draft.request_id,
            detail: self.intern_detail(draft.detail.into()),
            previous: self.head,
            // A placeholder until the record is complete.
            hash: GENESIS,
        };
        record.hash = record.compute_hash();
        self.head = record.hash;
        self.recent.push_back(Arc::new(record));
        if self.recent.len() > KEPT {
            self.recent.pop_front();
        }
    }
}

fn operation_subject(operation: &OperationId) -> Subject {
    Subject {
        operation: operation.to_string(),
        ..Subject::default()
    }
}

pub(super) fn join_with_commas<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// The records of a command, if it is accepted: one for each change, so one for each operation of a
/// batch.
pub(super) fn draft_records(state: &ClusterState, command: &Command) -> Vec<AuditDraft> {
    let Command::StartBatch { operations } = command else {
        return draft_record(state, command).into_iter().collect();
    };
    let new_operations = operations
        .iter()
        .filter(|operation| !state.requests.contains_key(&operation.request_id));
    new_operations.map(describe_start).collect()
}

/// Whether a command changes nothing outside of `group`. Releases belong to no group, and count
/// only once they are installed.
pub fn is_within(state: &ClusterState, command: &Command, group: &GroupName) -> bool {
    if matches!(command, Command::RegisterRelease { .. }) {
        return true;
    }
    // The subjects of a command's audit records say what it changes.
    draft_records(state, command)
        .iter()
        .all(|draft| is_subject_in_group(state, &draft.subject, group))
}

fn is_subject_in_group(state: &ClusterState, subject: &Subject, group: &GroupName) -> bool {
    // A record about a node may name no group. Then the node's own group decides.
    if subject.group.is_empty() {
        return state
            .nodes_of(group)
            .any(|(id, _)| id.as_str() == subject.node);
    }
    subject.group == group.as_str()
}

/// The record of a command that makes one change, if it is accepted. `None` for a repeated command,
/// and for churn.
fn draft_record(state: &ClusterState, command: &Command) -> Option<AuditDraft> {
    if is_repeated(state, command) || is_churn(state, command) {
        return None;
    }
    let mut draft = describe_command(command, state.feature_level);

    // Most commands name only their operation, so add its plugin and group.
    let operation = state.operations.get(draft.subject.operation.as_str());
    if let Some(operation) = operation
        && draft.subject.plugin.is_empty()
    {
        draft.subject.plugin = operation.plugin.to_string();
        draft.subject.group = operation.group.to_string();
    }
    Some(draft)
}

/// Whether the node is ephemeral and arrived after the operation began. The progress of such nodes
/// gets no records, because an operation that waits for days can meet any number of them.
fn has_arrived_during(state: &ClusterState, operation: &OperationId, node: &NodeId) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    record.ephemeral.is_some()
        && state
            .operations
            .get(operation)
            .is_some_and(|operation| record.joined_at > operation.created_at)
}

/// Whether the command only follows from an ephemeral node that comes or goes.
fn is_churn(state: &ClusterState, command: &Command) -> bool {
    match command {
        Command::ChangeEphemeral { .. } => true,
        Command::RegisterNode { node, .. }
        | Command::AssignApplier { node, .. }
        | Command::AssignConfigApplier { node, .. }
        | Command::ForgetLeftover { node, .. } => state.is_ephemeral(node),
        Command::Dispatch {
            operation, nodes, ..
        } => nodes
            .iter()
            .all(|node| has_arrived_during(state, operation, node)),
        Command::Settle {
            operation,
            verdicts,
            ..
        } => verdicts.iter().all(|(node, verdict)| {
            *verdict == Verdict::Verified && has_arrived_during(state, operation, node)
        }),
        // Each new node writes the configurations into its declarative file, which counts as
        // healing.
        Command::RecordHealed { group, node, .. } => {
            state.is_ephemeral(node) && state.has_configs_in_files(group)
        }
        Command::ChangeAccess { change, .. } => {
            matches!(**change, AccessChange::RedeemEphemeral { .. })
        }
        _ => false,
    }
}

/// Whether the command repeats an earlier one. A retry gets the result of the first try and changes
/// nothing.
fn is_repeated(state: &ClusterState, command: &Command) -> bool {
    match command {
        Command::StartOperation { operation } => state.requests.contains_key(&operation.request_id),
        Command::Intervene { request, .. } => state.requests.contains_key(&request.id),
        Command::RegisterRelease { release } => state.releases.contains_key(&release.digest),
        Command::RegisterNode {
            node,
            group,
            nonce,
            boot,
            facts,
        } => {
            // The field that differs most often comes first.
            state.nodes.get(node).is_some_and(|existing| {
                existing.boot == *boot
                    && existing.facts == *facts
                    && existing.nonce == *nonce
                    && existing.group == *group
            })
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => state
            .plugin(group, plugin)
            .is_some_and(|installed| installed.pinned == *version),
        Command::SetConfigs { group, revision } => {
            let revisions = state
                .groups
                .get(group)
                .map(|group| group.configs.revisions.as_slice())
                .unwrap_or_default();
            revisions
                .iter()
                .any(|existing| existing.request == revision.request)
        }
        Command::AdmitMember { id, .. } => state.members.contains_key(id),
        Command::DismissMember { id, .. } => state
            .members
            .get(id)
            .is_some_and(|member| !member.is_wanted()),
        Command::ApproveNode { node, epoch, .. } => state.approved.get(node) == Some(epoch),
        Command::ChangeNode { node, change, .. } => {
            super::maintenance::is_already_applied(state, node, change)
        }
        Command::ChangeGroup { group, change, .. } => {
            super::maintenance::is_already_applied_to_group(state, group, change)
        }
        Command::ChangeAccess { change, .. } => super::access::is_already_applied(state, change),
        _ => false,
    }
}

fn describe_start(operation: &Operation) -> AuditDraft {
    let confirmation = if operation.policy.configs_gone {
        "; --configs-gone: confirmed by the caller, not checked"
    } else {
        ""
    };
    AuditDraft {
        verb: operation.kind.as_str(),
        subject: Subject {
            group: operation.group.to_string(),
            plugin: operation.plugin.to_string(),
            ..operation_subject(&operation.id)
        },
        reason: operation.reason.clone(),
        request_id: operation
            .batch
            .clone()
            .unwrap_or_else(|| operation.request_id.clone()),
        detail: format!("{} {}{confirmation}", operation.version, operation.release),
        who: None,
    }
}

/// Words the record of a command, exactly as all members of feature level `level` do.
fn describe_command(command: &Command, level: Level) -> AuditDraft {
    match command {
        Command::RegisterNode {
            node, group, boot, ..
        } => AuditDraft {
            who: Some(["node/", node.as_str()].concat()),
            ..AuditDraft::new(
                "node.register",
                Subject {
                    node: node.to_string(),
                    ..group_subject(group)
                },
                format!("start {boot}"),
            )
        },
        Command::RegisterRelease { release } => AuditDraft::new(
            "release.register",
            Subject {
                plugin: release.plugin.to_string(),
                ..Subject::default()
            },
            format!("{} {}", release.version, release.digest),
        ),
        Command::StartOperation { operation } => describe_start(operation),
        // A batch has one record for each operation, an ephemeral node none: see `draft_records`.
        Command::StartBatch { .. } | Command::ChangeEphemeral { .. } => AuditDraft::default(),
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => AuditDraft::new(
            "operation.dispatch",
            operation_subject(operation),
            format!("step {step}: {}", join_with_commas(nodes)),
        ),
        Command::Settle {
            operation,
            step,
            verdicts,
            ..
        } => AuditDraft::new(
            "operation.settle",
            operation_subject(operation),
            format!("step {step}: {}", join_with_commas(verdicts.keys())),
        ),
        Command::AdvanceCursor {
            operation,
            from,
            summary,
            ..
        } => AuditDraft::new(
            "operation.advance",
            operation_subject(operation),
            describe_advance(*from, summary, level),
        ),
        Command::Reroute {
            operation,
            from,
            phase,
            error,
            ..
        } => {
            let why = error
                .as_ref()
                .map(|error| format!(": {}", error.code))
                .unwrap_or_default();
            AuditDraft::new(
                "operation.reroute",
                operation_subject(operation),
                format!("at step {from}, {}{why}", phase.as_str()),
            )
        }
        Command::AssignApplier {
            operation, node, ..
        } => AuditDraft::new(
            "operation.applier",
            Subject {
                node: node.to_string(),
                ..operation_subject(operation)
            },
            String::new(),
        ),
        Command::RecordEntities {
            operation,
            step,
            entities,
            ..
        } => AuditDraft::new(
            "operation.record-entities",
            operation_subject(operation),
            format!("step {step}: {}", join_with_commas(entities.keys())),
        ),
        Command::ConcludeAttach {
            operation,
            from,
            refused,
            summary,
        } => {
            let without = if refused.is_empty() {
                String::new()
            } else {
                format!(" without {}", join_with_commas(refused.keys()))
            };
            AuditDraft::new(
                "operation.attached",
                operation_subject(operation),
                format!("step {from}: {summary}{without}"),
            )
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => AuditDraft::new(
            if version.is_some() {
                "plugin.pin"
            } else {
                "plugin.unpin"
            },
            Subject {
                plugin: plugin.to_string(),
                ..group_subject(group)
            },
            version.clone().unwrap_or_default(),
        ),
        Command::MintSealingKey { .. } => {
            AuditDraft::new("cluster.sealing-key", Subject::default(), String::new())
        }
        Command::ChangeSealingKey { sealing, .. } => AuditDraft::new(
            "cluster.sealing-key",
            Subject::default(),
            sealing.key.clone(),
        ),
        Command::FinishOperation {
            operation, phase, ..
        } => AuditDraft::new(
            "operation.finish",
            operation_subject(operation),
            phase.to_string(),
        ),
        Command::Relapse {
            operation,
            step,
            failures,
        } => AuditDraft::new(
            "operation.relapse",
            operation_subject(operation),
            format!("step {step}: {}", join_with_commas(failures.keys())),
        ),
        Command::Hold {
            operation, from, ..
        } => AuditDraft::new(
            "operation.hold",
            operation_subject(operation),
            format!("at step {from}"),
        ),
        Command::Intervene {
            operation,
            request,
            reason,
            what,
        } => AuditDraft {
            verb: "operation.step-in",
            subject: Subject {
                node: what.node().map(ToString::to_string).unwrap_or_default(),
                ..operation_subject(operation)
            },
            reason: reason.clone(),
            request_id: request.id.clone(),
            detail: what.as_str().into(),
            who: None,
        },
        Command::ForgetLeftover {
            group,
            plugin,
            node,
            ..
        } => AuditDraft::new(
            "leftover.forget",
            Subject {
                plugin: plugin.to_string(),
                node: node.to_string(),
                ..group_subject(group)
            },
            String::new(),
        ),
        Command::AdmitMember {
            id,
            address,
            reason,
        } => AuditDraft::new("member.admit", member_subject(*id), address.grpc.clone())
            .with_reason(reason),
        Command::DismissMember { id, reason } => {
            AuditDraft::new("member.dismiss", member_subject(*id), String::new())
                .with_reason(reason)
        }
        Command::ChangeNode {
            node,
            change,
            reason,
        } => {
            AuditDraft::new(change.verb(), node_subject(node), change.detail()).with_reason(reason)
        }
        Command::SetConfigs { group, revision } => AuditDraft {
            reason: revision.reason.clone(),
            request_id: revision.request.id.clone(),
            ..AuditDraft::new(
                "config.set",
                group_subject(group),
                format!("revision {}: {}", revision.number, revision.summary),
            )
        },
        Command::AssignConfigApplier { group, node, .. } => AuditDraft::new(
            "config.applier",
            Subject {
                node: node.to_string(),
                ..group_subject(group)
            },
            String::new(),
        ),
        Command::ConcludeConfigs { group, refused, .. } => {
            let without = if refused.is_empty() {
                String::new()
            } else {
                format!("without {}", join_with_commas(refused.keys()))
            };
            AuditDraft::new("config.applied", group_subject(group), without)
        }
        Command::ConcludeWatch {
            group,
            revision,
            outcome,
        } => {
            let failure = outcome.undo_failure.as_ref().or(outcome.harm.as_ref());
            let result =
                failure.map_or(outcome.checked.clone(), |failure| failure.code.to_string());
            AuditDraft::new(
                "config.watched",
                group_subject(group),
                format!("revision {revision}: {result}"),
            )
        }
        Command::RecordHealed {
            group,
            node,
            healed,
            ..
        } => AuditDraft::new(
            "config.heal",
            Subject {
                node: node.to_string(),
                ..group_subject(group)
            },
            healed.what.join("; "),
        ),
        Command::ChangeGroup {
            group,
            change,
            reason,
        } => AuditDraft::new(change.verb(), group_subject(group), change.detail())
            .with_reason(reason),
        Command::ChangeAccess { change, reason } => {
            AuditDraft::new(change.verb(), Subject::default(), change.detail(level))
                .with_reason(reason)
        }
        Command::RaiseFeatureLevel { level } => AuditDraft::new(
            "cluster.feature-level",
            Subject::default(),
            level.to_string(),
        ),
        Command::ApproveNode {
            node,
            epoch,
            reason,
        } => AuditDraft::new(
            "node.approve",
            node_subject(node),
            format!("from epoch {epoch}"),
        )
        .with_reason(reason),
    }
}

fn describe_advance(step: usize, summary: &str, level: Level) -> String {
    // Members below level 4 write no colon, and the hash covers this text.
    if level < Level::FOUR || summary.is_empty() {
        format!("step {step} is over {summary}")
    } else {
        format!("step {step} is over: {summary}")
    }
}

fn group_subject(group: &GroupName) -> Subject {
    Subject {
        group: group.to_string(),
        ..Subject::default()
    }
}

fn node_subject(node: &NodeId) -> Subject {
    Subject {
        node: node.to_string(),
        ..Subject::default()
    }
}

fn member_subject(id: u64) -> Subject {
    Subject {
        member: id.to_string(),
        ..Subject::default()
    }
}
