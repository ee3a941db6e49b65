//! Chooses the *applier*: the one node of a group that writes to Kong, under a lease, for a removal or for plugin
//! configurations. Another takes over only after the lease and a margin have passed, so two nodes never write at once.

use kctl_shared::name::NodeId;
use kctl_shared::time::Timestamp;

use super::fleet::Fleet;
use crate::state::model::Node;

pub(super) enum Choice<'a> {
    Keep,
    /// This applier can no longer work, but may still be writing.
    AwaitLease(&'a NodeId),
    /// Any of these nodes may become the applier. There may be none.
    Among(Vec<&'a NodeId>),
}

/// `current`: the applier, and whether it is known to write nothing that could conflict with another's work.
pub(super) fn choose<'a>(
    fleet: &Fleet,
    now: Timestamp,
    current: Option<(&'a NodeId, bool)>,
    candidates: impl Iterator<Item = (&'a NodeId, &'a Node)>,
    is_able: impl Fn(&NodeId) -> bool,
) -> Choice<'a> {
    match current {
        Some((node, _)) if is_able(node) => Choice::Keep,
        Some((node, false)) if now < fleet.busy_until(node) => Choice::AwaitLease(node),
        _ => {
            let able = candidates.filter(|(id, node)| node.facts.has_admin_api && is_able(id));
            Choice::Among(able.map(|(id, _)| id).collect())
        }
    }
}
