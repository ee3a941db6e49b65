//! Warns of a node's blind spots: what kctl cannot see of its requests, such as their status codes
//! or hosts, mostly because the access log lacks them.
//!
//! These are not sent among the node's `conditions` like other problems, because clients before
//! 0.4.0 show a condition with an unknown code as an error.

use super::AttentionItem;
use crate::blind_spots::{self, Unseen};
use crate::proto::v1::NodeView;

/// One item for all blind spots of the node, with the code of the gravest.
pub fn find_blind_spots(node: &NodeView) -> Option<AttentionItem> {
    let spots: Vec<_> = node
        .blind_spots
        .iter()
        .filter_map(|spot| Some((Unseen::parse(&spot.unseen)?, &spot.cause)))
        .collect();
    // The view lists the gravest first.
    let (gravest, _) = spots.first()?;
    let code = gravest.code();
    Some(AttentionItem {
        is_error: false,
        node: Some(node.id.clone()),
        subject: None,
        message: blind_spots::describe(spots),
        details: Vec::new(),
        // The standard advice for the code, as `kctl explain` shows it.
        remedy: code.todo().into(),
        code,
    })
}

/// Like [`find_blind_spots`], but only if kctl manages plugins on the node and sees no status
/// codes there. Then it cannot tell whether a change harms clients.
pub(super) fn find_unseen_statuses(node: &NodeView) -> Option<AttentionItem> {
    let lacks_statuses = node
        .blind_spots
        .iter()
        .any(|spot| spot.unseen == Unseen::Statuses);
    if !lacks_statuses || node.plugins.is_empty() {
        return None;
    }
    find_blind_spots(node)
}
