//! Parts of an operation's view: its policy, the interventions of people, and the nodes and
//! configurations that it went on without.

use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1;
use kctl_state::state::operation::{Operation, Policy, StepKind};

use crate::ViewSources;
use crate::text_or_empty;

pub(super) fn policy_view(policy: &Policy) -> v1::RolloutView {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    v1::RolloutView {
        waves: policy.waves.clone(),
        max_parallel: count(policy.max_parallel),
        max_failures: count(policy.max_failures),
        bake_ms: policy.bake_ms,
        node_deadline_ms: policy.node_deadline_ms,
        progress_deadline_ms: policy.progress_deadline_ms,
        pause_after: policy.pause_after.iter().copied().collect(),
        on_failure: policy.on_failure.into(),
        traffic_check: policy.traffic.into(),
        max_watch_ms: policy.max_watch_ms,
        probes: policy.probes.iter().map(ToString::to_string).collect(),
        accept: policy
            .accept
            .iter()
            .map(|effect| effect.as_str().to_owned())
            .collect(),
        configs_gone: policy.configs_gone,
        stop_after: text_or_empty(policy.stop_after.map(|step| step.as_str())),
    }
}

/// The nodes that the operation was told not to wait for.
pub(super) fn excuse_views(
    sources: &ViewSources<'_>,
    operation: &Operation,
) -> Vec<v1::ExcuseView> {
    operation
        .interventions
        .excused
        .iter()
        .map(|(node, excuse)| v1::ExcuseView {
            node: node.to_string(),
            reason: excuse.reason.clone(),
            created_at: Some(sources.show_time(excuse.at)),
        })
        .collect()
}

/// The log of interventions, such as a pause or an abort.
pub(super) fn note_views(sources: &ViewSources<'_>, operation: &Operation) -> Vec<v1::NoteView> {
    let notes = operation
        .interventions
        .notes
        .iter()
        .map(|note| v1::NoteView {
            created_at: Some(sources.show_time(note.at)),
            verb: note.verb.clone(),
            node: text_or_empty(note.node.as_ref()),
            reason: note.reason.clone(),
        });
    notes.collect()
}

/// The plugin configurations that Kong rejected, with its messages.
pub(super) fn refused_entity_views(operation: &Operation) -> Vec<v1::RefusedEntityView> {
    operation
        .refused
        .iter()
        .map(|(id, refusal)| v1::RefusedEntityView {
            id: id.clone(),
            what: operation.entities.get(id).cloned().unwrap_or_default(),
            code: refusal.code.to_string(),
            message: refusal.message.clone(),
        })
        .collect()
}

/// The code and the message for a node whose Kong was down, so that its reload was deferred.
/// `kind` is `Enable` in a rollout, or `Restore` in a rollback.
pub(super) fn describe_deferral(operation: &Operation, kind: StepKind) -> (String, String) {
    let Operation {
        plugin,
        version,
        previous_version,
        ..
    } = operation;
    let message = if kind == StepKind::Enable {
        format!(
            "Kong is down; {plugin} {version} is in place for its next start, \
             and the agent proves it then"
        )
    } else {
        format!(
            "Kong was down; the node returns to {plugin} {previous_version} only if that \
             loads there"
        )
    };
    (Code::AWAITS_START.into(), message)
}
