//! Writes the audit log: a hash chain with one record for each change of the state.
//!
//! For each command of the Raft log, the state machine (`apply`) calls [`draft_records`], executes
//! the command, and passes the drafts to [`Audit::append`] if the command was accepted. So each
//! change has a record, and a rejected or repeated command has none.
//!
//! The exception is *churn*: the commands that are caused only by ephemeral nodes, such as
//! containers, joining and leaving. They get no records, because there can be so many that they
//! would displace the records of what people did.
//!
//! The state keeps the newest [`KEPT`] records and the head of the chain, so they survive restarts,
//! snapshots and backups. To keep older records, archive them: `kctl audit -o jsonl` writes them,
//! and `kctl audit verify --file` proves that an archive is unbroken.
//!
//! Every member of the control plane computes the hashes itself, so all must write the same texts.
//! A text here may therefore change only with a new *feature level*, the version of behaviour that
//! all members have agreed on.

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
use super::stored::audit::join_with_commas;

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
    /// The kind of change, such as `node.register`.
    pub verb: &'static str,
    /// The group, plugin, node, member or operation that changes. Unused parts are empty strings.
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

/// Records with an equal `detail` share one allocation if it has at least this many bytes.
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

    /// Restores the sharing of [`Self::intern_detail`] after deserialization, which gives each
    /// record its own copy.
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

/// Drafts the records that `command` gets if it is accepted. `state` is the state before the
/// command. A batch gets one record for each operation that it starts, any other command at most
/// one.
pub(super) fn draft_records(state: &ClusterState, command: &Command) -> Vec<AuditDraft> {
    let Command::StartBatch { operations } = command else {
        return draft_record(state, command).into_iter().collect();
    };
    let new_operations = operations
        .iter()
        .filter(|operation| !state.requests.contains_key(&operation.request_id));
    new_operations.map(describe_start).collect()
}

/// Whether a command changes nothing outside of `group`. Authorization asks this for a caller who
/// is limited to one group. The subjects of the command's audit records say what it changes.
pub fn affects_only_group(state: &ClusterState, command: &Command, group: &GroupName) -> bool {
    // An uploaded release affects no group until another command installs it.
    if matches!(command, Command::RegisterRelease { .. }) {
        return true;
    }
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
        // The node registers, is chosen to write Kong's plugin configurations (as the *applier*),
        // or has caught up with a removal that it missed.
        Command::RegisterNode { node, .. }
        | Command::AssignApplier { node, .. }
        | Command::AssignConfigApplier { node, .. }
        | Command::ForgetLeftover { node, .. } => state.is_ephemeral(node),
        // An operation tells only newly arrived nodes to act.
        Command::Dispatch {
            operation, nodes, ..
        } => nodes
            .iter()
            .all(|node| has_arrived_during(state, operation, node)),
        // Only newly arrived nodes have finished a step. A failure always gets a record.
        Command::Settle {
            operation,
            verdicts,
            ..
        } => verdicts.iter().all(|(node, verdict)| {
            *verdict == Verdict::Verified && has_arrived_during(state, operation, node)
        }),
        // A node reports `RecordHealed` when it has restored plugin configurations. If the group
        // keeps these in a file on each node, every new node does that once.
        Command::RecordHealed { group, node, .. } => {
            state.is_ephemeral(node) && state.has_configs_in_files(group)
        }
        // An ephemeral node uses its join token.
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
        // A provisional release was uploaded only for a dry run. A new upload replaces it, and so
        // is no repetition.
        Command::RegisterRelease { release } => state
            .releases
            .get(&release.digest)
            .is_some_and(|stored| !stored.provisional),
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
        Command::PruneReleases { releases, .. } => !releases
            .keys()
            .any(|digest| state.releases.contains_key(digest)),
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

/// Drafts the record for the start of an operation.
fn describe_start(operation: &Operation) -> AuditDraft {
    let confirmation = if operation.policy.configs_gone {
        "; --configs-gone: confirmed by the caller, not checked"
    } else {
        ""
    };
    AuditDraft {
        verb: if operation.policy.rehearsal_only {
            "rehearse"
        } else {
            operation.kind.as_str()
        },
        subject: Subject {
            group: operation.group.to_string(),
            plugin: operation.plugin.to_string(),
            ..operation_subject(&operation.id)
        },
        reason: operation.reason.clone(),
        // The id of a batch is the request id of the command that started all its operations.
        request_id: operation
            .batch
            .clone()
            .unwrap_or_else(|| operation.request_id.clone()),
        detail: format!("{} {}{confirmation}", operation.version, operation.release),
        who: None,
    }
}

/// Drafts the record of a command with the texts of feature level `level`. [`Command`] documents
/// what each command does.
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
        Command::PruneReleases {
            plugin,
            releases,
            reason,
            ..
        } => AuditDraft::new(
            "release.prune",
            Subject {
                plugin: plugin.to_string(),
                ..Subject::default()
            },
            join_with_commas(
                releases
                    .iter()
                    .map(|(digest, version)| format!("{version} {digest}")),
            ),
        )
        .with_reason(reason),
        Command::StartOperation { operation } => describe_start(operation),
        // Never reached: `draft_records` handles a batch itself, and `ChangeEphemeral` is churn.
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
        Command::AssignRehearsal {
            operation,
            step,
            node,
        } => AuditDraft::new(
            "operation.rehearse",
            operation_subject(operation),
            format!("step {step}: {node}"),
        ),
        Command::ConcludeRehearsal {
            operation, report, ..
        } => AuditDraft::new(
            "operation.rehearsed",
            operation_subject(operation),
            format!(
                "configurations: {} of {}; failures: {}",
                report.rehearsed,
                report.configurations,
                report.failures().count()
            ),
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
        } => {
            let subject = Subject {
                plugin: plugin.to_string(),
                ..group_subject(group)
            };
            match version {
                Some(version) => AuditDraft::new("plugin.pin", subject, version.clone()),
                None => AuditDraft::new("plugin.unpin", subject, String::new()),
            }
        }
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
            // Name the worst result: a failed undo, else harm to clients, else the passed checks.
            let result = match outcome.undo_failure.as_ref().or(outcome.harm.as_ref()) {
                Some(failure) => failure.code.to_string(),
                None => outcome.checked.clone(),
            };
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
