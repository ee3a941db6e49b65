//! The kinds and phases of operations and their steps, as the state stores them and as views name
//! them.
//!
//! An operation installs, upgrades or removes a plugin on a group of nodes. `word_enum!` gives each
//! variant the word that stands for it in the API.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::proto::v1::{NodeStepView, OperationView, StatusView, StepView};
use crate::{version, word_enum};

word_enum! {
    #[derive(Serialize, Deserialize)]
    pub enum OperationKind {
        Install = "install",
        Upgrade = "upgrade",
        Remove = "remove",
    }
}

word_enum! {
    #[derive(Serialize, Deserialize)]
    pub enum Phase {
        Pending = "Pending",
        Progressing = "Progressing",
        Paused = "Paused",
        RollingBack = "RollingBack",
        Succeeded = "Succeeded",
        Failed = "Failed",
        Aborted = "Aborted",
        /// A removal that was aborted after it had begun; what it had taken away is restored.
        Compensated = "Compensated",
    }
}

impl Phase {
    pub fn has_ended(self) -> bool {
        matches!(
            self,
            Self::Succeeded | Self::Failed | Self::Aborted | Self::Compensated
        )
    }
}

word_enum! {
    /// What must be proven on each node to end a step; for `Detach` and `Attach`, in the group.
    #[derive(Serialize, Deserialize)]
    pub enum StepKind {
        /// The release's files are on disk, re-hashed.
        Stage = "stage",
        /// A temporary Kong loads the release together with the node's other plugins.
        Preflight = "preflight",
        /// The plugin is in kong.conf's `plugins`, and proven to be loaded.
        Enable = "enable",
        /// Two complete scans of Kong in a row found no configuration of the plugin.
        Detach = "detach",
        /// The plugin is not in `plugins`, and proven to be gone from every running worker.
        Disable = "disable",
        /// No files left.
        Purge = "purge",
        /// Undo of `Enable` and `Disable`: the node runs what it ran before the operation.
        Restore = "restore",
        /// Undo of `Stage`: the node has only the files that it had before.
        Unstage = "unstage",
        /// Undo of `Detach`: two complete scans in a row found all deleted configurations again.
        Attach = "attach",
    }
}

impl StepKind {
    /// Whether the step reloads Kong, so that only a few nodes may act at the same time.
    pub fn reloads(self) -> bool {
        matches!(self, Self::Enable | Self::Disable | Self::Restore)
    }

    /// Whether the nodes of the step are split into waves.
    pub fn runs_in_waves(self) -> bool {
        matches!(self, Self::Enable | Self::Disable)
    }

    /// Whether the step must succeed on every node, however long it takes. Holds for rollbacks and
    /// removals.
    pub fn must_succeed_everywhere(self) -> bool {
        matches!(
            self,
            Self::Detach
                | Self::Disable
                | Self::Purge
                | Self::Restore
                | Self::Unstage
                | Self::Attach
        )
    }
}

word_enum! {
    #[derive(Serialize, Deserialize)]
    pub enum StepPhase {
        Pending = "Pending",
        Running = "Running",
        Done = "Done",
        Failed = "Failed",
        Skipped = "Skipped",
    }
}

word_enum! {
    /// The status of a node once its step is over. Until then, it is a [`crate::spec::StepWord`].
    pub enum NodeResult {
        Verified = "verified",
        Failed = "failed",
        /// The operation went on without this node.
        Excused = "excused",
    }
}

impl StatusView {
    pub fn running_operations(&self) -> impl Iterator<Item = &OperationView> {
        self.operations
            .iter()
            .filter(|operation| operation.finished_at.is_none())
    }
}

impl OperationView {
    /// The `kind` of an operation that only rehearses an upgrade (`--dry-run --rehearse`).
    pub const REHEARSAL_KIND: &str = "rehearsal";

    pub fn is_rehearsal_only(&self) -> bool {
        self.kind == Self::REHEARSAL_KIND
    }

    /// The kind as people call it, which may be `downgrade`.
    pub fn verb(&self) -> &str {
        choose_verb(&self.kind, &self.previous_version, &self.version)
    }

    pub fn has_ended(&self) -> bool {
        Phase::parse(&self.phase).is_some_and(Phase::has_ended)
    }

    /// Whether it succeeded, but without some nodes or configurations.
    pub fn succeeded_in_part(&self) -> bool {
        self.phase == Phase::Succeeded && (self.partial || !self.refused.is_empty())
    }

    /// The id of its batch, the operations that started together; its own id if it started alone.
    pub fn batch_or_id(&self) -> &str {
        if self.batch.is_empty() {
            &self.id
        } else {
            &self.batch
        }
    }

    /// The phase to show for a step. The step that a person aborted is stored as `Failed`; it shows
    /// as `Aborted` unless a node really failed in it.
    pub fn name_phase_of<'a>(&self, step: &'a StepView) -> &'a str {
        let is_aborted = self
            .error
            .as_ref()
            .is_some_and(|error| error.code == Code::ABORTED);
        let has_failed_node = step.nodes_with(NodeResult::Failed).next().is_some();
        if step.phase == StepPhase::Failed && is_aborted && !has_failed_node {
            Phase::Aborted.as_str()
        } else {
            &step.phase
        }
    }

    pub fn steps_of(&self, kind: StepKind) -> impl Iterator<Item = &StepView> {
        self.steps.iter().filter(move |step| step.name == kind)
    }
}

/// The API calls every replacement of a release an upgrade, whatever its direction.
fn choose_verb<'a>(kind: &'a str, from: &str, to: &str) -> &'a str {
    let goes_back = version::compare(to, from) == Some(Ordering::Less);
    if goes_back && kind == OperationKind::Upgrade.as_str() {
        "downgrade"
    } else {
        kind
    }
}

impl StepView {
    pub fn nodes_with(&self, result: NodeResult) -> impl Iterator<Item = &NodeStepView> {
        self.nodes.iter().filter(move |node| node.status == result)
    }
}
