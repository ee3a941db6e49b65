//! Decides whether a revision of configurations has caused a [`Lockout`], and which of its edits.
//! In a lock-out, clients get 4xx in place of many former successes.

use std::collections::BTreeSet;

use kctl_protocol::routes::{RouteCounts, WatchedRoutes};
use kctl_protocol::statistics::Share;
use kctl_protocol::time::Timestamp;
use kctl_state::state::configs::{Denials, RevisionWatch};

use crate::route_watches::scope_key;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::finding::Lockout;
use crate::traffic::verdict::routes::{DRASTIC, MIN_ROUTE_ANSWERS};

/// Whether the lock-out can be due to the revision that changed `node`. The next revision, if there
/// is one, came at `superseded_at`.
pub(super) fn may_be_due_to_revision(
    node: &ChangedNode<'_>,
    lockout: Lockout,
    superseded_at: Option<Timestamp>,
) -> bool {
    let Some(routes) = node.routes else {
        // The agent is still looking the routes up, and will soon tell more.
        return false;
    };
    // The answers over time, on the routes where clients are locked out.
    let series = match lockout {
        Lockout::Route(key) => routes.watched.listed.get(&key).map(|route| &route.series),
        Lockout::Pool(key) => routes.watched.pools.get(&key).map(|pool| &pool.series),
        Lockout::Total => Some(&routes.watched.total),
        // The node's figures include routes that the revision does not touch.
        Lockout::Node if routes.are_known() => return false,
        Lockout::Node => Some(routes.all),
    };
    // Blame this revision, unless there is a later one and the counts over time point to that.
    let Some((series, superseded_at)) = series.zip(superseded_at) else {
        return true;
    };

    // Count the answers from when every worker had the revision (`served_at`) until the next one
    // came. The revision is not the cause if there were enough answers, and few of them were 4xx.
    let (_, with_revision) = series.split_at(routes.node_time(node.served_at));
    let counts: RouteCounts = with_revision
        .iter()
        .filter(|span| span.last <= routes.node_time(superseded_at))
        .map(|span| span.counts)
        .sum();
    counts.answers() < MIN_ROUTE_ANSWERS || is_often_denied(counts)
}

/// Returns the node's clear lock-out, if any. It lists the scopes of the revision's edits, such as
/// "service shop", that cannot have caused it.
pub(super) fn find(node: &ChangedNode<'_>, watch: &RevisionWatch) -> Option<Denials> {
    let finding = node
        .findings
        .iter()
        .find(|finding| finding.is_clear() && finding.lockout.is_some())?;
    let mut unrelated_scopes = BTreeSet::new();
    for (index, scope) in watch.separate_scopes.keys().enumerate() {
        // Agents report the routes of each scope under the revision's key and the scope's index.
        let routes = node.traffic.routes(&scope_key(&node.key, index));
        if routes.is_some_and(|routes| is_unrelated(node, routes, finding.lockout)) {
            unrelated_scopes.insert(scope.clone());
        }
    }
    // Some edit has caused the lock-out. If all seem unrelated, the figures rule out none.
    if unrelated_scopes.len() == watch.separate_scopes.len() {
        unrelated_scopes.clear();
    }
    Some(Denials {
        figures: finding.figures.clone(),
        unrelated_scopes,
    })
}

/// Whether none of the routes of a scope has the lock-out, or a drastic share of 4xx.
fn is_unrelated(node: &ChangedNode<'_>, scope: &WatchedRoutes, lockout: Option<Lockout>) -> bool {
    // The figures rule nothing out if the agent cannot count by route (`unknown`), or has left out
    // a route whose answers have changed.
    if scope.unknown.is_some() || scope.omits_changes {
        return false;
    }
    // Count both from the change, and from when every worker had it.
    let served_at = node.traffic.node_time(node.served_at);
    let changed_at = node.traffic.node_time(node.changed_at);
    scope.listed.iter().all(|(key, route)| {
        lockout != Some(Lockout::Route(*key))
            && !is_often_denied(route.series.since(served_at))
            && !is_often_denied(route.series.since(changed_at))
    })
}

fn is_often_denied(counts: RouteCounts) -> bool {
    counts.client_errors > 0
        && Share::new(counts.client_errors.into(), counts.answers()).ratio() >= DRASTIC
}
