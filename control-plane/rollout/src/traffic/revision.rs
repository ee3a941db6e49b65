//! Watches the traffic after a revision of a group's plugin configurations.
//!
//! ```text
//! changed_at         written_at                     served_at
//!     [ a node writes ][ workers pick the revision up ][ enough requests or time ]
//! ```
//!
//! Harm that the revision has surely caused ends the watch at once, and the leader then undoes the
//! revision. If a route answers 4xx where it used to succeed, the watch records `Denials`. They
//! count as such harm only if the group has set `undoes_denials`. Only the newest revision is ever
//! undone.

mod denials;
mod unseen;
mod waits;

use kctl_protocol::codes::Code;
use kctl_protocol::name::GroupName;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::changes::progress::is_watched_by_next_step;
use kctl_state::state::configs::{ConfigRevision, Denials, RevisionWatch, WatchOutcome};
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::TrafficCheck;

use super::changed_node::{self, ChangedNode};
use super::node_traffic::NodeTraffic;
use super::summary::{self, TrafficSummary};
use super::verdict::change::NodeChangeTraffic;
use super::verdict::finding::{TrafficFinding, sort_findings};
use super::watch::TrafficWatch;
use super::{total_failure, verdict};
use crate::fleet::Fleet;
use crate::propagation::check_propagation;
use crate::route_watches::revision_key;
use crate::waiting::WaitingOn;

/// The start of the writing is not recorded, and may be long after the request. So assume that it
/// began at most this long before `written_at`.
const MAX_WRITING_MS: u64 = 30_000;
/// The figures of a superseded revision include the effects of the next.
const SUPERSEDED_NOTE: &str = "a newer change came during the watch";

/// Whether a watch goes on, and why, or how it has ended.
pub(crate) enum Progress {
    Open(WaitingOn),
    Over(WatchOutcome),
}

/// Decides whether the revision's watch goes on. Returns `None` unless Kong has the revision and
/// its watch has no outcome yet.
pub(crate) fn evaluate_watch(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Option<Progress> {
    let stored_watch = revision
        .watch
        .as_ref()
        .filter(|watch| watch.outcome.is_none())?;
    let written_at = stored_watch.written_at?;
    let group_record = state.groups.get(group)?;
    let configs = &group_record.configs;
    let writer = configs.applier_node();
    let changed_at = revision.at.max(written_at.minus_ms(MAX_WRITING_MS));
    let superseded_at = configs.revision(revision.number + 1).map(|next| next.at);

    let mut nodes = Vec::new();
    for traffic in NodeTraffic::of_serving_nodes(state, fleet, group) {
        let routes_key = revision_key(group, revision);
        let served_at = traffic.find_served_at(written_at, writer);
        let mut node = ChangedNode::new(traffic, routes_key, changed_at, served_at);
        if stored_watch.check != TrafficCheck::Off {
            node.findings = judge(state, group, revision, &node, superseded_at);
        }
        nodes.push(node);
    }
    let watch = TrafficWatch {
        state,
        fleet,
        now,
        group,
        part: ChangePart::Configs(revision),
        is_enforced: stored_watch.check == TrafficCheck::Enforce,
        may_affect_routes: !stored_watch.scopes.is_empty(),
        nodes,
    };

    // Harm ends the watch without any wait.
    let can_undo = watch.is_enforced && superseded_at.is_none();
    if can_undo && let Some(harm) = watch.find_first_failure() {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(harm),
            ..WatchOutcome::default()
        }));
    }
    let denials = find_denials(&watch, stored_watch, superseded_at.is_some());
    if can_undo
        && configs.undoes_denials
        && let Some(found) = &denials
    {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(Failure::new(Code::CONFIG_DENIES, found.figures.clone())),
            denials,
            ..WatchOutcome::default()
        }));
    }

    // Wait until Kong serves the revision, and then for traffic.
    let mut waiting = waits::check_served(&watch, written_at)
        // Idle nodes, too, need time to learn what one node has written to their database.
        .or_else(|| check_propagation(state, fleet, now, group, writer, written_at))
        .or_else(|| waits::check_errors_ended(&watch, configs, revision, written_at));
    // More traffic is not needed once denials are found, or if this is a step of an undo whose next
    // step watches the same routes.
    let needs_traffic =
        denials.is_none() && !is_watched_by_next_step(group_record, revision.number);
    let suspects_harm = watch
        .findings()
        .any(|finding| finding.is_suspected() && watch.stops_for(finding.harm));
    if stored_watch.check != TrafficCheck::Off && (needs_traffic || suspects_harm) {
        waiting = waiting.or_else(|| waits::check_traffic(&watch, written_at));
    }
    // Keep watching while faults, such as unreadable logs, hide the traffic of every busy node.
    if needs_traffic && can_undo && watch.may_affect_routes {
        waiting = waiting.or_else(|| unseen::check(&watch, changed_at, written_at));
    }
    Some(match waiting {
        Some(waiting) => Progress::Open(waiting),
        None => Progress::Over(WatchOutcome {
            denials,
            ..conclude(&watch, stored_watch.check, superseded_at.is_some())
        }),
    })
}

/// Finds the first node on which 4xx have clearly replaced a route's successes.
fn find_denials(
    watch: &TrafficWatch<'_>,
    stored_watch: &RevisionWatch,
    is_superseded: bool,
) -> Option<Denials> {
    let mut nodes = watch.nodes.iter();
    let mut found = nodes.find_map(|node| denials::find(node, stored_watch))?;
    if is_superseded {
        found.figures += &format!(" ({SUPERSEDED_NOTE})");
    }
    Some(found)
}

/// Judges the node twice: by all answers since the change, and by only those since every worker has
/// the revision. The first sample is larger, but workers without the revision dilute a rise in it.
fn judge(
    state: &ClusterState,
    group: &GroupName,
    revision: &ConfigRevision,
    node: &ChangedNode<'_>,
    superseded_at: Option<Timestamp>,
) -> Vec<TrafficFinding> {
    // All nodes get a revision at once, so there are no unchanged nodes to compare with.
    let mut findings = changed_node::judge(state, group, node, &[]);

    // The second sample: only the answers since every worker has the revision.
    let baseline_end = find_baseline_end(node);
    let sample_start = node.served_at.max(baseline_end);
    findings.extend(verdict::judge(NodeChangeTraffic {
        node: node.traffic.history,
        at: baseline_end,
        from: sample_start,
        peers: &[],
    }));
    findings.extend(total_failure::find(node, &[]));

    // A finding's `lockout` marks a drastic rise of 4xx. Keep the mark only if the revision may
    // have caused the rise, and is checked for denials. An undo, for example, is not: it may close
    // a route on purpose.
    for finding in &mut findings {
        finding.lockout = finding.lockout.filter(|lockout| {
            revision.checks_denials()
                && denials::may_be_due_to_revision(node, *lockout, superseded_at)
        });
    }
    // After a certain (`is_clear`) finding, drop the others about the same kind of harm, unless
    // they add a lock-out.
    sort_findings(&mut findings);
    findings.dedup_by(|later, first| {
        let adds_lockout = later.lockout.is_some() && first.lockout.is_none();
        later.harm == first.harm && first.is_clear() && !adds_lockout
    });
    findings
}

/// Finds the end of the baseline, the traffic that counts as before the change.
///
/// An agent counts traffic in slices of time, and starts a new slice at a reload. A revision needs
/// no reload, so it falls inside a slice. The baseline extends to the end of that slice, because it
/// would otherwise lose the whole slice.
fn find_baseline_end(node: &ChangedNode<'_>) -> Timestamp {
    let changed_at = node.changed_at;
    // If the agent started after the change, the slice also has the errors that the change caused.
    if !node.has_complete_counts() {
        return changed_at;
    }
    let mut newest_first = node.traffic.history.spans();
    newest_first
        .find(|(span, _)| span.start < changed_at)
        .map_or(changed_at, |(span, _)| span.end.max(changed_at))
}

/// Builds the outcome of a watch that found no reason to undo the revision.
fn conclude(watch: &TrafficWatch<'_>, check: TrafficCheck, is_superseded: bool) -> WatchOutcome {
    let mut description = match check {
        TrafficCheck::Off => TrafficSummary::unchecked(summary::UNCHECKED),
        TrafficCheck::Report | TrafficCheck::Enforce => summary::describe_group_change(watch),
    };
    if is_superseded {
        description.qualify(SUPERSEDED_NOTE);
    }
    if let Some(outage) = waits::find_outage(watch)
        && let Some(node) = outage.node
    {
        description.add_gaps([format!("not checked on {node}: {}", outage.message)]);
    }
    WatchOutcome {
        checked: description.to_sentence(),
        traffic_notes: Some(description.into_notes()),
        is_worse: watch.findings().any(TrafficFinding::is_clear),
        ..WatchOutcome::default()
    }
}
