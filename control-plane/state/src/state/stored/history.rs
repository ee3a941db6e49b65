//! One entry of a plugin's history in a group, with everything that an undo needs. Users know it as
//! a revision of the plugin.
//!
//! [`crate::state::history`] has the rules that change this data.

use std::collections::BTreeMap;

use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::operation::OperationKind;
use super::target::Target;

/// The result of a successful operation on a plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// From 1, never used again for the same plugin while any of its history is kept.
    pub number: u32,
    pub kind: OperationKind,
    /// For an undo: the `number` of the entry that it brought back.
    pub undo_to: Option<u32>,
    /// The release that the operation installed or removed.
    pub release: Digest,
    pub version: String,
    /// How agents place the release's files, such as with LuaRocks.
    pub method: Method,
    /// Whether agents set the nginx directives that the release needs.
    pub set_nginx: bool,
    /// The nodes that the operation was for.
    pub target: Target,
    pub at: Timestamp,
    pub operation: OperationId,
    pub reason: String,
    /// For a removal: the plugin configurations that it deleted in Kong. Maps each id to a
    /// description of its scope, such as its route. A newer entry empties this and `saved`.
    pub entities: BTreeMap<String, String>,
    /// The encrypted files with complete copies of `entities`, from which an undo re-creates them.
    pub saved: Vec<Digest>,
}

impl HistoryEntry {
    pub fn is_removal(&self) -> bool {
        self.kind == OperationKind::Remove
    }
}
