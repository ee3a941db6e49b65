//! The kinds and states of a change, which is what one command did in a group.

use serde::{Deserialize, Serialize};

use crate::proto::v1::{ChangeView, SuggestedUndo};
use crate::suggestion::SuggestedCommand;
use crate::word_enum;

word_enum! {
    /// The kind of command that made a change.
    #[derive(Serialize, Deserialize)]
    pub enum ChangeKind {
        Apply = "apply",
        Install = "install",
        Configure = "configure",
        Remove = "remove",
        Undo = "undo",
        /// Restores configurations that were changed without kctl.
        Repair = "repair",
    }
}

word_enum! {
    #[derive(Serialize, Deserialize)]
    pub enum ChangeStepKind {
        Install = "install",
        Configure = "configure",
        Remove = "remove",
        /// Ends the running operations of the change that is being undone.
        Abort = "abort",
        /// Installs the former releases again, in an undo.
        Return = "return",
        /// Reverts edits of configurations, in an undo.
        Revert = "revert",
        /// An agent has restored configurations by itself.
        Repair = "repair",
    }
}

word_enum! {
    pub enum ChangeStepState {
        Pending = "pending",
        Running = "running",
        Succeeded = "succeeded",
        /// It is in effect, but without some node, plugin or configuration.
        Partial = "partial",
        /// It was rejected or rolled back.
        Failed = "failed",
        /// The change stopped before it.
        Skipped = "skipped",
    }
}

word_enum! {
    pub enum ChangeOutcome {
        Running = "running",
        Succeeded = "succeeded",
        /// Only some of it is in effect.
        Partial = "partial",
        /// Nothing of it is in effect.
        Failed = "failed",
        /// Later changes took all of it back.
        Undone = "undone",
    }
}

word_enum! {
    /// What a change does to a plugin configuration.
    #[derive(PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Action {
        Delete = "delete",
        Create = "create",
        Update = "update",
    }
}

impl ChangeView {
    pub fn is_running(&self) -> bool {
        self.outcome == ChangeOutcome::Running
    }

    /// The author without the id of the token. Authors are stored as `NAME (ID)`.
    pub fn author_name(&self) -> &str {
        self.author
            .rsplit_once(" (")
            .map_or(&self.author, |(name, _)| name)
    }

    /// One line for each release and configuration of all steps.
    pub fn lines(&self) -> impl Iterator<Item = &String> {
        self.steps.iter().flat_map(|step| &step.what)
    }

    /// For an undo: "undo of change 7", or "undo to change 5".
    pub fn describe_undo(&self) -> Option<String> {
        match (self.undoes, self.returns_to) {
            (0, 0) => None,
            (0, target) => Some(format!("undo to change {target}")),
            (undone, _) => Some(format!("undo of change {undone}")),
        }
    }

    /// The command that takes the change back, unless it would be refused.
    pub fn suggest_undo(&self) -> Option<SuggestedCommand> {
        self.undoable.then(|| {
            SuggestedCommand::new("undo")
                .arg(self.id)
                .group(&self.group)
        })
    }

    pub fn touches(&self, plugin: &str) -> bool {
        let mut plugins = self.steps.iter().flat_map(|step| &step.plugins);
        plugins.any(|name| name == plugin)
    }
}

impl SuggestedUndo {
    pub fn to_command(&self) -> SuggestedCommand {
        let mut command = SuggestedCommand::new("undo").arg(self.id);
        for plugin in &self.plugins {
            command = command.arg("--plugin").arg(plugin);
        }
        if self.overwrite {
            command = command.arg("--overwrite");
        }
        command.group(&self.group)
    }
}
