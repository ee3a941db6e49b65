//! The stored part of the audit log: its newest records and the head of its hash chain.
//!
//! [`crate::state::audit`] has the rules that change this data.

use std::collections::VecDeque;
use std::sync::Arc;

use kctl_protocol::audit::{AuditEntry, GENESIS};
use kctl_protocol::digest::Digest;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Audit {
    /// Number of all records ever made.
    pub count: u64,
    /// Hash of the newest one.
    pub head: Digest,
    /// Oldest first, at most [`crate::state::audit::KEPT`].
    pub recent: VecDeque<Arc<AuditEntry>>,
}

impl Default for Audit {
    fn default() -> Self {
        Self {
            count: 0,
            head: GENESIS,
            recent: VecDeque::new(),
        }
    }
}

pub(crate) fn join_with_commas<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}
