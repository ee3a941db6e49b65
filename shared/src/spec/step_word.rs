//! The words for what a node is doing with a plugin.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! words {
    ($($variant:ident = $word:literal),+ $(,)?) => {
        /// The word for what a node's step is doing, the same in CLI, API, dashboard and metrics.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum StepWord { #[default] $($variant),+ }

        impl StepWord {
            pub const ALL: &[Self] = &[$(Self::$variant),+];
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word),+ }
            }
        }
    };
}

words! {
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

impl StepWord {
    /// The word, or `pending` for one this version does not know.
    pub fn parse(s: &str) -> Self {
        Self::ALL.iter().copied().find(|w| w.as_str() == s).unwrap_or_default()
    }

    /// What a node with this word does, as the end of a sentence.
    pub fn predicate(self) -> String {
        match self {
            Self::Pending => "has not started on it yet".to_owned(),
            Self::Preflight => "is testing it in a scratch Kong".to_owned(),
            Self::RollingBack => "is rolling back".to_owned(),
            Self::Staged | Self::Healthy | Self::Absent | Self::Failed | Self::RolledBack | Self::Drifted => {
                format!("reports the plugin as {self}")
            }
            _ => format!("is {self}"),
        }
    }
}

impl fmt::Display for StepWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
