//! Keeps the routes of an operation or revision (a [`ChangePart`] of a change) watched for ten
//! minutes after its end.
//!
//! A watch asks an agent to report the traffic of the routes that the part affects. It lasts longer
//! while the agent reports that one of those routes is worse than before. Otherwise the problem
//! would vanish from the status while the route is still broken.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::MAX_OVERTIME_MS;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::changes::progress;
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{OperationKind, Phase, TrafficCheck};

use super::{Subject, WatchedChange, find_applier_or_substitute, may_be_in_cluster, part_key};
use crate::fleet::Fleet;
use crate::traffic::later::AFTER_CHANGE_MS;
use crate::traffic::later::routes::find_report;
use crate::traffic::watch::choose_limit_ms;

/// An operation or a revision that reaches a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentPart<'a> {
    pub group: &'a GroupName,
    pub part: ChangePart<'a>,
    /// Ten minutes after its end; `None` while it is in progress.
    pub watched_until: Option<Timestamp>,
}

impl RecentPart<'_> {
    /// Whether it has ended, and passed a check on traffic.
    pub fn has_passed(&self) -> bool {
        let is_checked = match self.part {
            ChangePart::Release(operation) => {
                operation.phase == Phase::Succeeded && operation.policy.traffic != TrafficCheck::Off
            }
            ChangePart::Configs(revision) => {
                let watch = revision.watch.as_ref();
                revision.harm().is_none()
                    && watch.is_some_and(|watch| watch.check != TrafficCheck::Off)
            }
        };
        is_checked && self.watched_until.is_some()
    }
}

/// Lists a watch for each ended part whose routes `node` should still report.
pub fn list_watches<'a>(
    state: &'a ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    now: Timestamp,
) -> Vec<WatchedChange<'a>> {
    // A trail is the recent traffic of one route. It names the keys of its watches only while the
    // agent finds the route worse than before.
    let still_worse: BTreeSet<&str> = find_report(fleet, node)
        .into_iter()
        .flat_map(|report| report.trails.values())
        .flat_map(|trail| &trail.watches)
        .map(String::as_str)
        .collect();
    // Begin with the oldest part that has passed its check, because only such a part can be blamed
    // later. Watch all newer parts too, so that it is not blamed for harm that they cause.
    let parts = list_parts(state, fleet, node, &still_worse, now)
        .into_iter()
        .skip_while(|recent| !recent.has_passed());
    let watches = parts.filter_map(|recent| {
        let subject = match recent.part {
            ChangePart::Release(operation) => Subject::of_operation(operation),
            ChangePart::Configs(revision) => Subject::Revision(&revision.watch.as_ref()?.scopes),
        };
        // A part in progress has no `watched_until`. Skip it: the parent module lists its watch.
        let remaining_ms = recent.watched_until?.since(now);
        Some(WatchedChange {
            key: part_key(recent.group, recent.part),
            subject,
            later_ms: Some(remaining_ms),
        })
    });
    watches.collect()
}

/// Lists the parts that are in progress or ended lately, oldest first. A part stays for up to
/// [`MAX_OVERTIME_MS`] longer if its key is among the watches that are `still_worse`.
pub(crate) fn list_parts<'a>(
    state: &'a ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    still_worse: &BTreeSet<&str>,
    now: Timestamp,
) -> Vec<RecentPart<'a>> {
    let own_group = state.nodes.get(node).map(|record| &record.group);
    // In hybrid mode, a data plane also serves the configurations of its control plane's group.
    let hybrid_cluster = fleet.status(node).map_or("", |status| &status.kong.cluster);
    let mut parts = Vec::new();
    for (name, group) in &state.groups {
        let is_own_group = Some(name) == own_group;
        if !is_own_group && hybrid_cluster.is_empty() {
            continue;
        }
        for (part, ended_at) in list_parts_with_ends(state, group) {
            let watched_until = ended_at.map(|at| at.plus_ms(AFTER_CHANGE_MS));
            let reaches_node = is_own_group
                || find_writer(group, part)
                    .is_some_and(|writer| may_be_in_cluster(fleet, writer, hybrid_cluster));
            let is_extended = |until: Timestamp| {
                now.since(until) < MAX_OVERTIME_MS
                    && !still_worse.is_empty()
                    && still_worse.contains(part_key(name, part).as_str())
            };
            if reaches_node && watched_until.is_none_or(|until| now < until || is_extended(until)) {
                parts.push(RecentPart {
                    group: name,
                    part,
                    watched_until,
                });
            }
        }
    }
    parts.sort_by_key(|recent| recent.part.began_at());
    parts
}

/// Lists the operations and revisions in the group's history, each with the time of its end.
/// That is `None` for a part in progress.
fn list_parts_with_ends<'a>(
    state: &'a ClusterState,
    group: &'a Group,
) -> Vec<(ChangePart<'a>, Option<Timestamp>)> {
    let mut ends = Vec::new();
    for step in group.changes.iter().flat_map(|change| &change.steps) {
        for operation in progress::operations_of(state, step) {
            ends.push((ChangePart::Release(operation), operation.finished_at));
        }
    }
    let still_watched: Vec<_> = group
        .configs
        .open_watches()
        .map(|revision| revision.number)
        .collect();
    // A revision without `scopes`, the routes or services that it affects, has nothing to watch.
    for revision in &group.configs.revisions {
        if let Some(watch) = &revision.watch
            && !watch.scopes.is_empty()
        {
            // The state does not say when a watch ended, so assume that it ran to its limit.
            let limit_ms = choose_limit_ms(watch.max_watch_ms, Some(group));
            let ended_at = watch.written_at.unwrap_or(revision.at).plus_ms(limit_ms);
            let has_ended = !still_watched.contains(&revision.number);
            ends.push((ChangePart::Configs(revision), has_ended.then_some(ended_at)));
        }
    }
    ends
}

/// The node through which the part writes configurations to Kong: its applier. Among operations,
/// only a removal counts. While it has no applier, another of its nodes stands in.
fn find_writer<'a>(group: &'a Group, part: ChangePart<'a>) -> Option<&'a NodeId> {
    match part {
        ChangePart::Release(operation) if operation.kind == OperationKind::Remove => {
            find_applier_or_substitute(operation)
        }
        ChangePart::Release(_) => None,
        ChangePart::Configs(_) => group.configs.applier_node(),
    }
}
