//! Finds the node or operation that a path names, for the pages and for REST.

use std::borrow::Cow;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{NodeView, OperationView, StatusView};
use kctl_protocol::spelling::did_you_mean;

use super::state::HttpState;

pub(super) fn node<'a>(view: &'a StatusView, id: &str) -> Result<&'a NodeView, Fault> {
    view.nodes.iter().find(|node| node.id == id).ok_or_else(|| {
        let similar = did_you_mean(id, view.nodes.iter().map(|node| &node.id));
        Fault::new(
            Code::NODE_NOT_FOUND,
            format!("no node is called {id}{similar}"),
        )
        .hint("kctl node list")
    })
}

pub(super) fn operation<'a>(
    state: &HttpState,
    view: &'a StatusView,
    id: &str,
) -> Result<Cow<'a, OperationView>, Fault> {
    // Prefer the leader's view: a follower's own state does not say what an operation waits for.
    let running = view
        .operations
        .iter()
        .find(|o| o.id == id && o.finished_at.is_none());
    running
        .map(Cow::Borrowed)
        .or_else(|| state.reads.operation(id).map(Cow::Owned))
        .ok_or_else(|| {
            Fault::new(
                Code::OPERATION_NOT_FOUND,
                format!("no operation has the id {id}"),
            )
            .hint("kctl operation list")
        })
}
