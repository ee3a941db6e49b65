//! Turns what kctl cannot see of a node's requests into items.
//!
//! These are no conditions of the node, because clients before 0.4.0 take a condition with an
//! unknown code for an error.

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
    let (gravest, _) = spots.first()?;
    let code = gravest.code();
    Some(AttentionItem {
        is_error: false,
        node: Some(node.id.clone()),
        subject: None,
        message: blind_spots::describe(spots),
        details: Vec::new(),
        remedy: code.todo().into(),
        code,
    })
}

/// Only unseen statuses need attention, and only where kctl manages plugins.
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
