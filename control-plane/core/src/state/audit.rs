//! The audit log: one record for each change, made by the code that makes the change. So no change is without a record,
//! and no record without a change. The exception is that ephemeral nodes come and go without records, which would push out
//! those of people.
//!
//! The state keeps the newest [`KEPT`] records and the head of the chain, so they survive restarts, snapshots and
//! backups. To keep older records, archive them: `kctl audit -o jsonl` writes them, and `kctl audit verify --file`
//! proves that an archive is unbroken.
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
use super::model::{ClusterState, Node};
use super::operation::{Operation, Verdict};
pub use super::stored::audit::Audit;

/// How many records the state keeps; about as many as a person reads.
pub const KEPT: usize = 2_000;
/// The author of changes that the control plane decides by itself.
pub const CONTROL_PLANE: &str = "control-plane";

/// The content of a record without its position and time.
#[derive(Clone, Debug, Default)]
pub(super) struct AuditDraft {
    pub who: Option<String>,
    pub verb: &'static str,
    pub subject: Subject,
    pub reason: String,
    pub request_id: String,
    pub detail: String,
}

impl AuditDraft {
    fn because(self, reason: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            ..self
        }
    }
}

/// Texts shorter than this are not worth sharing.
const WORTH_SHARING: usize = 256;

impl Audit {
    /// The copy of the same text in an earlier record, if there is one. Lists of all nodes repeat in every operation.
    fn shared(&self, detail: Arc<str>) -> Arc<str> {
        let same = |r: &&Arc<Record>| r.detail.len() == detail.len() && r.detail == detail;
        let known = self
            .recent
            .iter()
            .rev()
            .filter(|_| detail.len() >= WORTH_SHARING)
            .find(same);
        known.map_or(detail, |r| r.detail.clone())
    }

    /// Makes decoded records share one copy of each text.
    pub(super) fn share(&mut self) {
        let mut texts = BTreeSet::new();
        for record in self
            .recent
            .iter_mut()
            .filter(|r| r.detail.len() >= WORTH_SHARING)
        {
            match texts.get(&record.detail) {
                Some(text) => Arc::make_mut(record).detail = Arc::clone(text),
                None => drop(texts.insert(record.detail.clone())),
            }
        }
    }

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
            detail: self.shared(draft.detail.into()),
            previous: self.head,
            hash: GENESIS,
        };
        record.hash = record.computed();
        self.head = record.hash;
        self.recent.push_back(Arc::new(record));
        if self.recent.len() > KEPT {
            self.recent.pop_front();
        }
    }
}

fn on(operation: &OperationId) -> Subject {
    Subject {
        operation: operation.to_string(),
        ..Subject::default()
    }
}

pub(super) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|i| i.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// The records of a command, if it is accepted: one for each change, so one for each operation of a batch.
pub(super) fn drafts(state: &ClusterState, command: &Command) -> Vec<AuditDraft> {
    let Command::StartBatch { operations } = command else {
        return draft(state, command).into_iter().collect();
    };
    let new = operations
        .iter()
        .filter(|o| !state.requests.contains_key(&o.request_id));
    new.map(started).collect()
}

/// Whether a command changes nothing outside of `group`. Releases belong to no group, and count only once they are installed.
pub fn is_within(state: &ClusterState, command: &Command, group: &GroupName) -> bool {
    let node_is = |node: &str| {
        state
            .nodes
            .iter()
            .any(|(id, n)| id.as_str() == node && n.group == *group)
    };
    let is_inside = |subject: &Subject| match subject.group.as_str() {
        "" => node_is(&subject.node),
        named => named == group.as_str(),
    };
    matches!(command, Command::RegisterRelease { .. })
        || drafts(state, command)
            .iter()
            .all(|draft| is_inside(&draft.subject))
}

/// The record of a command that makes one change, if it is accepted. `None` for a repeated command, and for churn.
fn draft(state: &ClusterState, command: &Command) -> Option<AuditDraft> {
    if is_repeated(state, command) || is_churn(state, command) {
        return None;
    }
    let mut draft = of(command, state.feature_level);
    let operation = state.operations.get(draft.subject.operation.as_str());
    if let Some(operation) = operation.filter(|_| draft.subject.plugin.is_empty()) {
        draft.subject.plugin = operation.plugin.to_string();
        draft.subject.group = operation.group.to_string();
    }
    Some(draft)
}

/// Whether the command only follows from an ephemeral node that comes or goes.
fn is_churn(state: &ClusterState, command: &Command) -> bool {
    // An operation that waits for days meets any number of them.
    let came_later = |operation: &OperationId, node: &NodeId| {
        let record = state
            .nodes
            .get(node)
            .filter(|record| record.ephemeral.is_some());
        record
            .zip(state.operations.get(operation))
            .is_some_and(|(record, o)| record.joined_at > o.created_at)
    };
    match command {
        Command::ChangeEphemeral { .. } => true,
        Command::RegisterNode { node, .. }
        | Command::AssignApplier { node, .. }
        | Command::AssignConfigApplier { node, .. }
        | Command::ForgetLeftover { node, .. } => state.is_ephemeral(node),
        Command::Dispatch {
            operation, nodes, ..
        } => nodes.iter().all(|node| came_later(operation, node)),
        Command::Settle {
            operation,
            verdicts,
            ..
        } => verdicts
            .iter()
            .all(|(node, verdict)| *verdict == Verdict::Verified && came_later(operation, node)),
        // Every new node writes a file of its own.
        Command::RecordHealed { group, node, .. } => {
            state.is_ephemeral(node) && state.configures_files(group)
        }
        Command::ChangeAccess { change, .. } => {
            matches!(**change, AccessChange::RedeemEphemeral { .. })
        }
        _ => false,
    }
}

/// Whether the command repeats an earlier one. A retry gets the result of the first try and changes nothing.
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
            let same =
                |n: &Node| (n.boot, &n.facts, &n.nonce, &n.group) == (*boot, facts, nonce, group);
            state.nodes.get(node).is_some_and(same)
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => state
            .plugin(group, plugin)
            .is_some_and(|p| p.pinned == *version),
        Command::SetConfigs { group, revision } => {
            let revisions = state
                .groups
                .get(group)
                .map(|g| g.configs.revisions.as_slice())
                .unwrap_or_default();
            revisions.iter().any(|r| r.request == revision.request)
        }
        Command::AdmitMember { id, .. } => state.members.contains_key(id),
        Command::DismissMember { id, .. } => state.members.get(id).is_some_and(|m| !m.is_wanted()),
        Command::ApproveNode { node, epoch, .. } => state.approved.get(node) == Some(epoch),
        Command::ChangeNode { node, change, .. } => super::maintenance::is_so(state, node, change),
        Command::ChangeGroup { group, change, .. } => {
            super::maintenance::is_group_so(state, group, change)
        }
        Command::ChangeAccess { change, .. } => super::access::is_so(state, change),
        _ => false,
    }
}

fn started(o: &Operation) -> AuditDraft {
    let confirmed = if o.policy.configs_gone {
        "; --configs-gone: confirmed by the caller, not checked"
    } else {
        ""
    };
    AuditDraft {
        verb: o.kind.as_str(),
        subject: Subject {
            group: o.group.to_string(),
            plugin: o.plugin.to_string(),
            ..on(&o.id)
        },
        reason: o.reason.clone(),
        request_id: o.batch.clone().unwrap_or_else(|| o.request_id.clone()),
        detail: format!("{} {}{confirmed}", o.version, o.release),
        who: None,
    }
}

fn of(command: &Command, level: Level) -> AuditDraft {
    let plain = |verb, subject, detail: String| AuditDraft {
        verb,
        subject,
        detail,
        ..AuditDraft::default()
    };
    match command {
        Command::RegisterNode {
            node, group, boot, ..
        } => AuditDraft {
            who: Some(["node/", node.as_str()].concat()),
            ..plain(
                "node.register",
                Subject {
                    node: node.to_string(),
                    ..in_group(group)
                },
                format!("start {boot}"),
            )
        },
        Command::RegisterRelease { release } => plain(
            "release.register",
            Subject {
                plugin: release.plugin.to_string(),
                ..Subject::default()
            },
            format!("{} {}", release.version, release.digest),
        ),
        Command::StartOperation { operation } => started(operation),
        // A batch has one record for each operation, an ephemeral node none: see `drafts`.
        Command::StartBatch { .. } | Command::ChangeEphemeral { .. } => AuditDraft::default(),
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => plain(
            "operation.dispatch",
            on(operation),
            format!("step {step}: {}", list(nodes)),
        ),
        Command::Settle {
            operation,
            step,
            verdicts,
            ..
        } => plain(
            "operation.settle",
            on(operation),
            format!("step {step}: {}", list(verdicts.keys())),
        ),
        Command::AdvanceCursor {
            operation,
            from,
            summary,
            ..
        } => {
            let colon = if level < Level::FOUR || summary.is_empty() {
                ""
            } else {
                ":"
            };
            plain(
                "operation.advance",
                on(operation),
                format!("step {from} is over{colon} {summary}"),
            )
        }
        Command::Reroute {
            operation,
            from,
            phase,
            error,
            ..
        } => {
            let why = error
                .as_ref()
                .map(|e| format!(": {}", e.code))
                .unwrap_or_default();
            plain(
                "operation.reroute",
                on(operation),
                format!("at step {from}, {}{why}", phase.as_str()),
            )
        }
        Command::AssignApplier {
            operation, node, ..
        } => plain(
            "operation.applier",
            Subject {
                node: node.to_string(),
                ..on(operation)
            },
            String::new(),
        ),
        Command::RecordEntities {
            operation,
            step,
            entities,
            ..
        } => plain(
            "operation.record-entities",
            on(operation),
            format!("step {step}: {}", list(entities.keys())),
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
                format!(" without {}", list(refused.keys()))
            };
            plain(
                "operation.attached",
                on(operation),
                format!("step {from}: {summary}{without}"),
            )
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => plain(
            if version.is_some() {
                "plugin.pin"
            } else {
                "plugin.unpin"
            },
            Subject {
                plugin: plugin.to_string(),
                ..in_group(group)
            },
            version.clone().unwrap_or_default(),
        ),
        Command::MintSealingKey { .. } => {
            plain("cluster.sealing-key", Subject::default(), String::new())
        }
        Command::ChangeSealingKey { sealing, .. } => plain(
            "cluster.sealing-key",
            Subject::default(),
            sealing.key.clone(),
        ),
        Command::FinishOperation {
            operation, phase, ..
        } => plain("operation.finish", on(operation), phase.to_string()),
        Command::Relapse {
            operation,
            step,
            failures,
        } => plain(
            "operation.relapse",
            on(operation),
            format!("step {step}: {}", list(failures.keys())),
        ),
        Command::Hold {
            operation, from, ..
        } => plain("operation.hold", on(operation), format!("at step {from}")),
        Command::Intervene {
            operation,
            request,
            reason,
            what,
        } => AuditDraft {
            verb: "operation.step-in",
            subject: Subject {
                node: what.node().map(ToString::to_string).unwrap_or_default(),
                ..on(operation)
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
        } => plain(
            "leftover.forget",
            Subject {
                plugin: plugin.to_string(),
                node: node.to_string(),
                ..in_group(group)
            },
            String::new(),
        ),
        Command::AdmitMember {
            id,
            address,
            reason,
        } => plain("member.admit", member(*id), address.grpc.clone()).because(reason),
        Command::DismissMember { id, reason } => {
            plain("member.dismiss", member(*id), String::new()).because(reason)
        }
        Command::ChangeNode {
            node,
            change,
            reason,
        } => plain(change.verb(), on_node(node), change.detail()).because(reason),
        Command::SetConfigs { group, revision } => AuditDraft {
            reason: revision.reason.clone(),
            request_id: revision.request.id.clone(),
            ..plain(
                "config.set",
                in_group(group),
                format!("revision {}: {}", revision.number, revision.summary),
            )
        },
        Command::AssignConfigApplier { group, node, .. } => plain(
            "config.applier",
            Subject {
                node: node.to_string(),
                ..in_group(group)
            },
            String::new(),
        ),
        Command::ConcludeConfigs { group, refused, .. } => {
            let without = if refused.is_empty() {
                String::new()
            } else {
                format!("without {}", list(refused.keys()))
            };
            plain("config.applied", in_group(group), without)
        }
        Command::ConcludeWatch {
            group,
            revision,
            outcome,
        } => {
            let failure = outcome.undo_failure.as_ref().or(outcome.harm.as_ref());
            let result =
                failure.map_or(outcome.checked.clone(), |failure| failure.code.to_string());
            plain(
                "config.watched",
                in_group(group),
                format!("revision {revision}: {result}"),
            )
        }
        Command::RecordHealed {
            group,
            node,
            healed,
            ..
        } => plain(
            "config.heal",
            Subject {
                node: node.to_string(),
                ..in_group(group)
            },
            healed.what.join("; "),
        ),
        Command::ChangeGroup {
            group,
            change,
            reason,
        } => plain(change.verb(), in_group(group), change.detail()).because(reason),
        Command::ChangeAccess { change, reason } => {
            plain(change.verb(), Subject::default(), change.detail(level)).because(reason)
        }
        Command::RaiseFeatureLevel { level } => plain(
            "cluster.feature-level",
            Subject::default(),
            level.to_string(),
        ),
        Command::ApproveNode {
            node,
            epoch,
            reason,
        } => plain("node.approve", on_node(node), format!("from epoch {epoch}")).because(reason),
    }
}

fn in_group(group: &GroupName) -> Subject {
    Subject {
        group: group.to_string(),
        ..Subject::default()
    }
}

fn on_node(node: &NodeId) -> Subject {
    Subject {
        node: node.to_string(),
        ..Subject::default()
    }
}

fn member(id: u64) -> Subject {
    Subject {
        member: id.to_string(),
        ..Subject::default()
    }
}
