//! Chooses the *applier*: the one node of a group that writes to Kong, under a lease, for a removal
//! or for plugin configurations. Another takes over only after the lease and a margin have passed,
//! so two nodes never write at once.

use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Node;

use super::fleet::Fleet;

/// The node that is the applier now.
#[derive(Clone, Copy)]
pub(super) struct CurrentApplier<'a> {
    pub node: &'a NodeId,
    /// The leader cannot rule out that it writes something that conflicts with a successor's work.
    pub may_be_writing: bool,
}

pub(super) enum Choice<'a> {
    /// The current applier can go on.
    Keep,
    /// This applier can no longer work, but may still be writing.
    AwaitLease(&'a NodeId),
    /// Any of these nodes may become the applier. There may be none.
    Among(Vec<&'a NodeId>),
}

/// Keeps the current applier while it `is_able` to do the task, and otherwise lists its successors.
pub(super) fn choose<'a>(
    fleet: &Fleet,
    now: Timestamp,
    current: Option<CurrentApplier<'a>>,
    candidates: impl Iterator<Item = (&'a NodeId, &'a Node)>,
    is_able: impl Fn(&NodeId) -> bool,
) -> Choice<'a> {
    if let Some(applier) = current {
        if is_able(applier.node) {
            return Choice::Keep;
        }
        if applier.may_be_writing && now < fleet.busy_until(applier.node) {
            return Choice::AwaitLease(applier.node);
        }
    }
    let successors = candidates.filter(|(id, node)| node.facts.has_admin_api && is_able(id));
    Choice::Among(successors.map(|(id, _)| id).collect())
}
