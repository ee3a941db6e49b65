//! Says which steps of a removal end only after a fresh scan of Kong's plugin configurations.
//!
//! People can create a configuration through any Admin API that still has the plugin. So a scan
//! must have found none at two points: before nodes without an Admin API drop the plugin, and
//! before files are deleted.
//!
//! One node, the applier, scans. It gets a new grant (a log position) whenever a wave has dropped
//! the plugin, so a scan is fresh if its report quotes the present grant.
//!
//! The leader decides on reported scans. `apply` checks the decision again, because the state may
//! have changed since.

use kctl_protocol::spec::Grant;

use super::command::Rejection;
use super::model::{ClusterState, has_node_with_admin_api};
use super::operation::{Operation, StepKind};
use super::rejections::superseded;

/// The grant that a scan must quote before the step at `index` ends; `None` if it needs no scan.
///
/// While a node with an Admin API still has the plugin, new configurations may appear. Nodes can
/// gain or lose an Admin API at any time, so every step whose nodes have none needs a scan before
/// it, not only the first one.
pub fn required_scan(state: &ClusterState, operation: &Operation, index: usize) -> Option<Grant> {
    let next = operation.steps.get(index + 1)?;
    let drops_plugin = operation.steps[index].kind == StepKind::Disable;
    if !drops_plugin {
        return None;
    }
    let deletes_files_next = next.kind == StepKind::Purge;
    if !deletes_files_next && has_node_with_admin_api(&state.nodes, next) {
        return None;
    }

    // A scan is required even while there is no applier. The zero grant stands in until then.
    let applier_grant = operation.applier.as_ref().map(|applier| applier.grant);
    Some(applier_grant.unwrap_or_default())
}

/// Checks that the leader based its decision on the required scan. `scanned` is the grant that the
/// leader's scan quoted.
///
/// # Errors
/// `SUPERSEDED` when the leader decided without the scan that the barrier needs now.
pub(super) fn check(
    state: &ClusterState,
    operation: &Operation,
    index: usize,
    scanned: Option<Grant>,
) -> Result<(), Rejection> {
    // Commands in older logs name no scan.
    let Some(scanned) = scanned else {
        return Ok(());
    };
    if required_scan(state, operation, index).is_none_or(|required| required == scanned) {
        return Ok(());
    }
    let message = format!(
        "operation {}: one more scan for plugin configurations is needed",
        operation.id
    );
    Err(superseded(message))
}
