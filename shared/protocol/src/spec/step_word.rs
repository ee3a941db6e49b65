//! The words for what a node is doing with a plugin.

use serde::{Deserialize, Serialize};

use crate::word_enum;

word_enum! {
    /// The word for what a node's step is doing, the same in CLI, API, dashboard and metrics.
    #[derive(Default, Hash, Serialize, Deserialize)]
    pub enum StepWord {
        #[default]
        Pending = "pending",
        Fetching = "fetching",
        Verifying = "verifying",
        /// The release's files are on the node.
        Staged = "staged",
        /// A temporary Kong tests whether the release loads.
        Preflight = "preflight",
        Linking = "linking",
        Configuring = "configuring",
        Reloading = "reloading",
        /// The agent checks what the new workers run.
        Proving = "proving",
        /// The node must stay healthy for some time before the next wave begins.
        Baking = "baking",
        Healthy = "healthy",
        /// The plugin's configurations are being deleted.
        Detaching = "detaching",
        Disabling = "disabling",
        Purging = "purging",
        Absent = "absent",
        Failed = "failed",
        RollingBack = "rolling-back",
        RolledBack = "rolled-back",
        Drifted = "drifted",
        Held = "held",
        Draining = "draining",
        Unreachable = "unreachable",
        /// The operation goes on without this node.
        Excused = "excused",
        /// The agent's state was restored from an older copy.
        Quarantined = "quarantined",
    }
}

impl StepWord {
    /// What a node with this word does, as the end of a sentence.
    pub fn describe_activity(self) -> String {
        match self {
            Self::Pending => "has not started on it yet".to_owned(),
            Self::Preflight => "is running the preflight".to_owned(),
            Self::RollingBack => "is rolling back".to_owned(),
            Self::Staged
            | Self::Healthy
            | Self::Absent
            | Self::Failed
            | Self::RolledBack
            | Self::Drifted => {
                format!("reports the plugin as {self}")
            }
            _ => format!("is {self}"),
        }
    }
}
