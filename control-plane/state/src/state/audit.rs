//! Writes the audit log: a hash chain with one record for each change of the state.
//!
//! For each command of the Raft log, the state machine (`apply`) calls [`draft_records`], executes
//! the command, and passes the drafts to [`Audit::append`] if the command was accepted. So each
//! change has a record, and a rejected or repeated command has none.
//!
//! The exceptions are the commands that are caused only by ephemeral nodes, such as containers,
//! joining and leaving. They get no records, because there can be so many that they would displace
//! the records of what people did.
//!
//! The state keeps the newest [`KEPT`] records and the head of the chain, so they survive restarts,
//! snapshots and backups. To keep older records, archive them: `kctl audit -o jsonl` writes them,
//! and `kctl audit verify --file` proves that an archive is unbroken.

mod exemptions;
mod texts;

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_protocol::audit::{AuditEntry, AuditSubject, GENESIS};
use kctl_protocol::name::GroupName;

use super::catalogue;
use super::command::{Command, LogStamp};
use super::model::ClusterState;
use exemptions::{is_due_to_ephemeral_node, is_repeated};
use texts::{
    describe_command, describe_prune_batch, describe_signing, describe_start, split_by_plugin,
};

pub use super::stored::audit::Audit;
pub use texts::restate_watch;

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
    pub subject: AuditSubject,
    pub reason: String,
    pub request_id: String,
    pub detail: String,
}

impl AuditDraft {
    fn new(verb: &'static str, subject: AuditSubject, detail: String) -> Self {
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
    /// Chains a record to the log. Its hash covers that of the record before it.
    pub(super) fn append(&mut self, at: LogStamp, who: &str, draft: AuditDraft) {
        self.count += 1;
        let mut record = AuditEntry {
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

    /// Saves memory by reusing an earlier record's copy of the same text, if there is one. Long
    /// lists of nodes repeat in every operation.
    fn intern_detail(&self, detail: Arc<str>) -> Arc<str> {
        if detail.len() < MIN_INTERNED_LENGTH {
            return detail;
        }
        let existing = self.recent.iter().rfind(|record| record.detail == detail);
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
}

/// Drafts the records that `command` gets if it is accepted. `state` is the state before the
/// command. A batch or a revision of configurations gets one record for each plugin, and any other
/// command at most one.
pub(super) fn draft_records(state: &ClusterState, command: &Command) -> Vec<AuditDraft> {
    match command {
        Command::StartBatch { operations } => operations
            .iter()
            .filter(|operation| !state.requests.contains_key(&operation.request_id))
            .map(describe_start)
            .collect(),
        Command::RegisterRelease { release } if catalogue::adds_signature(state, release) => {
            Vec::from_iter(state.releases.get(&release.digest).map(describe_signing))
        }
        _ if is_repeated(state, command) || is_due_to_ephemeral_node(state, command) => Vec::new(),
        Command::PruneBatch { record, reason, .. } => describe_prune_batch(record, reason),
        Command::SetConfigs { revision, .. } => {
            split_by_plugin(draft_record(state, command), revision)
        }
        _ => vec![draft_record(state, command)],
    }
}

/// Whether a command changes nothing outside of `group`. Authorization asks this for a caller who
/// is limited to one group. The subjects of the command's audit records say what it changes. So a
/// command without records, such as a retry, passes for every group.
pub fn affects_only_group(state: &ClusterState, command: &Command, group: &GroupName) -> bool {
    // An uploaded release affects no group until another command installs it.
    if matches!(command, Command::RegisterRelease { .. }) {
        return true;
    }
    draft_records(state, command)
        .iter()
        .all(|draft| is_subject_in_group(state, &draft.subject, group))
}

fn is_subject_in_group(state: &ClusterState, subject: &AuditSubject, group: &GroupName) -> bool {
    // A record about a node may name no group. Then the node's own group decides.
    if subject.group.is_empty() {
        return state
            .nodes_of(group)
            .any(|(id, _)| id.as_str() == subject.node);
    }
    subject.group == group.as_str()
}

fn draft_record(state: &ClusterState, command: &Command) -> AuditDraft {
    let mut draft = describe_command(command);

    // Most commands name only their operation, so add its plugin and group.
    let operation = state.operations.get(draft.subject.operation.as_str());
    if let Some(operation) = operation
        && draft.subject.plugin.is_empty()
    {
        draft.subject.plugin = operation.plugin.to_string();
        draft.subject.group = operation.group.to_string();
    }
    draft
}
