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
        Staged = "staged",
        Preflight = "preflight",
        Linking = "linking",
        Configuring = "configuring",
        Reloading = "reloading",
        Proving = "proving",
        Baking = "baking",
        Healthy = "healthy",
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
        Excused = "excused",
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
