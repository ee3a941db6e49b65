//! Says what a node must report to be verified in each kind of step.
//!
//! `answer` is the status of the plugin that the node's agent reports for the step.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{PluginStatus, ReleaseRef, Stage};
use kctl_state::state::operation::{OperationStep, StepKind};
use kctl_state::state::target::Target;

use super::round::PlanningRound;

/// What a node has to prove in a step. It is the same for all nodes of the step, so it is made
/// once.
pub(crate) struct RequiredProof<'a> {
    kind: StepKind,
    release: Option<ReleaseRef>,
    /// The release from before the operation; `None` in a first install.
    former: Option<ReleaseRef>,
    /// The nodes that had `former`.
    former_nodes: Option<&'a Target>,
}

impl<'a> RequiredProof<'a> {
    pub fn of(round: &PlanningRound<'a>, step: &OperationStep) -> Self {
        let state = round.state;
        let operation = round.operation;
        let release = state.release_ref(operation.subject_release());
        let former = operation.former_release();
        let plugin = state.plugin(&operation.group, &operation.plugin);
        Self {
            kind: step.kind,
            release,
            former: former.and_then(|former| state.release_ref(former)),
            former_nodes: plugin.map(|plugin| &plugin.target),
        }
    }

    /// Whether the node's answer shows what the step requires.
    pub fn is_given(&self, node: &NodeId, answer: &PluginStatus) -> bool {
        let release = self.release.as_ref();
        match self.kind {
            // An install places the files, tests them, and loads them.
            StepKind::Stage => release.is_some_and(|release| is_staged(answer, release)),
            StepKind::Preflight => release.is_some_and(|release| is_preflighted(answer, release)),
            StepKind::Enable => release.is_some_and(|release| is_loaded(answer, release)),
            // A removal unloads the plugin, and deletes its files.
            StepKind::Disable => is_unloaded(answer),
            StepKind::Purge => is_purged(answer),
            // A rollback loads what the node had before, and deletes the new files.
            StepKind::Restore => match self.former_release(node) {
                Some(former) => is_loaded(answer, former),
                // A node's own plugin of the same name is not kctl's to unload.
                None => is_unloaded(answer) || is_foreign(answer),
            },
            StepKind::Unstage => match self.former_release(node) {
                Some(former) => is_only_one_staged(answer, former),
                None => is_purged(answer),
            },
            // These steps delete or re-create the plugin's configurations in Kong. They have no
            // nodes.
            StepKind::Detach | StepKind::Attach => false,
        }
    }

    fn former_release(&self, node: &NodeId) -> Option<&ReleaseRef> {
        match self.former_nodes {
            Some(nodes) if nodes.includes(node) => self.former.as_ref(),
            _ => None,
        }
    }
}

fn is_staged(answer: &PluginStatus, release: &ReleaseRef) -> bool {
    answer
        .staged
        .iter()
        .any(|staged| staged.is_same_as(release))
}

fn is_only_one_staged(answer: &PluginStatus, release: &ReleaseRef) -> bool {
    is_staged(answer, release) && answer.staged.len() == 1
}

fn is_preflighted(answer: &PluginStatus, release: &ReleaseRef) -> bool {
    answer
        .preflighted
        .as_ref()
        .is_some_and(|checked| checked.is_same_as(release))
}

fn is_loaded(answer: &PluginStatus, release: &ReleaseRef) -> bool {
    answer.stage == Stage::Enabled
        && answer
            .loaded
            .as_ref()
            .is_some_and(|loaded| loaded.is_same_as(release))
}

fn is_unloaded(answer: &PluginStatus) -> bool {
    answer.stage != Stage::Enabled && answer.loaded.is_none()
}

/// Whether none of kctl's files is left. A node that joined with its own plugin of that name keeps
/// that one, so its stage need not be `Absent`.
fn is_purged(answer: &PluginStatus) -> bool {
    answer.staged.is_empty() && (answer.stage == Stage::Absent || is_foreign(answer))
}

/// Whether other people put the plugin on the node, so that its files are not kctl's.
pub(super) fn is_foreign(plugin: &PluginStatus) -> bool {
    plugin
        .failure
        .as_ref()
        .is_some_and(|failure| failure.code == Code::PLUGIN_NOT_OURS)
}
