//! What can be wrong with a wanted configuration.

use kctl_shared::codes::Code;
use serde::{Deserialize, Serialize};

/// A reason why Kong or kctl would reject a wanted entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryProblem {
    pub code: Code,
    /// The caller's number of the entry.
    pub entry: usize,
    /// The number of another entry that is part of the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other: Option<usize>,
    /// Path of the field, like `config.redis.host`. Empty if the whole entry is meant.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
    pub message: String,
}
