//! The final scan (F2 in ARCHITECTURE.md): nodes without an Admin API drop a plugin, and files are deleted, only after
//! a scan found no reference to the plugin.
//!
//! The leader decides on reported scans. `apply` checks the decision again, because the state may have changed since.

use kctl_shared::spec::Grant;

use super::command::Rejection;
use super::model::{ClusterState, has_admin_api};
use super::operation::{Operation, StepKind};
use super::rejections::outdated;

/// The applier's grant that a scan must answer before the barrier after step `from` is passed; `None` if it needs no
/// scan.
///
/// While a node with an Admin API still has the plugin, new entities may appear. Nodes can gain or lose an Admin API at
/// any time, so every step whose nodes have none needs a scan before it, not only the first one.
pub fn grant(state: &ClusterState, operation: &Operation, from: usize) -> Option<Grant> {
    let next = operation.steps.get(from + 1)?;
    let admin = |node| has_admin_api(&state.nodes, node);
    let asks = operation.steps[from].kind == StepKind::Disable
        && (next.kind == StepKind::Purge || !next.nodes.keys().any(admin));
    let applier = || {
        operation
            .applier
            .as_ref()
            .map(|a| a.grant)
            .unwrap_or_default()
    };
    asks.then(applier)
}

/// # Errors
/// `SUPERSEDED` when the leader decided without the scan that the barrier needs now.
pub(super) fn check(
    state: &ClusterState,
    operation: &Operation,
    from: usize,
    scanned: Option<Grant>,
) -> Result<(), Rejection> {
    let Some((asked, scanned)) = grant(state, operation, from).zip(scanned) else {
        return Ok(());
    };
    if asked == scanned {
        return Ok(());
    }
    let message = format!(
        "operation {}: one more scan for plugin configurations is needed",
        operation.id
    );
    Err(outdated(message))
}
