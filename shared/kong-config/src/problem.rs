//! What can be wrong with a wanted configuration.

use kctl_protocol::codes::Code;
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

/// The order in which the problems of one entry are listed: what it refers to, its identity, then
/// its fields.
const ORDER: &[Code] = &[
    Code::CONFIG_REFERENCE_UNKNOWN,
    Code::CONFIG_REFERENCE_AMBIGUOUS,
    Code::CONFIG_PLUGIN_NOT_ENABLED,
    Code::CONFIG_SCOPE_FORBIDDEN,
    Code::CONFIG_SCOPE_TWICE,
    Code::CONFIG_NOT_OURS,
    Code::CONFIG_ID_INVALID,
    Code::CONFIG_ID_TAKEN,
    Code::CONFIG_INSTANCE_NAME_INVALID,
    Code::CONFIG_INSTANCE_NAME_TAKEN,
    Code::CONFIG_PROTOCOLS_MISMATCH,
    Code::CONFIG_TAG_INVALID,
    Code::CONFIG_FIELD_UNKNOWN,
    Code::CONFIG_FIELD_TYPE,
    Code::CONFIG_FIELD_CONFLICT,
    Code::CONFIG_MASKED_VALUE,
    Code::CONFIG_REJECTED,
];

impl EntryProblem {
    pub fn new(code: Code, entry: usize, field: &str, message: String) -> Self {
        Self {
            code,
            entry,
            other: None,
            field: field.to_owned(),
            message,
        }
    }

    pub(crate) fn with_other(mut self, other: usize) -> Self {
        self.other = Some(other);
        self
    }

    pub(crate) fn sort_key(&self) -> (usize, Option<usize>, &str) {
        (
            self.entry,
            ORDER.iter().position(|code| *code == self.code),
            &self.field,
        )
    }
}
