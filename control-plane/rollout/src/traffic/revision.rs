//! Watches the traffic after a revision of a group's plugin configurations.
//!
//! ```text
//! offered_at         written_at                     served_at
//!     [ a node writes ][ workers pick the revision up ][ enough requests or time ]
//! ```
//!
//! Harm that the revision has surely caused ends the watch at once, and the leader then undoes the
//! revision. Later revisions change nothing about that.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod unseen;
mod waits;

use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigReport;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::GroupName;
use kctl_protocol::plural;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::{self, ChangePart, PartEffect};
use kctl_state::state::changes::progress::is_watched_by_next_step;
use kctl_state::state::configs::{ConfigRevision, Configs, WatchOutcome};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::TrafficCheck;

use super::changed_node::{self, ChangedNode};
use super::node_traffic::NodeTraffic;
use super::summary::{self, TrafficSummary};
use super::verdict::change::NodeChangeTraffic;
use super::verdict::finding::{TrafficFinding, sort_findings};
use super::watch::TrafficWatch;
use super::{orphans, total_failure, verdict};
use crate::configs::report_of;
use crate::fleet::Fleet;
use crate::propagation::check_propagation;
use crate::route_watches::revision_key;
use crate::waiting::WaitingOn;

/// A node may write a revision long after it got the task. Answers count against the revision only
/// from this long before the write. The baseline still ends when the node got the task.
const MAX_WRITING_MS: u64 = 30_000;

/// Whether a watch goes on, and why, or how it has ended.
pub(crate) enum Progress {
    Open(WaitingOn),
    Over(WatchOutcome),
}

/// Decides whether the revision's watch goes on. Returns `None` if it has its outcome, or if it
/// waits for the write.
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
    let group_record = state.groups.get(group)?;
    let configs = &group_record.configs;
    if is_undone(state, group_record, revision) {
        let summary = TrafficSummary::unchecked("not checked (it was undone during the watch)");
        return Some(Progress::Over(WatchOutcome {
            checked: summary.to_sentence(),
            traffic_notes: Some(summary.into_notes()),
            ..WatchOutcome::default()
        }));
    }

    if let Some(harm) = find_own_rollback(state, fleet, group, revision) {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(harm),
            ..WatchOutcome::default()
        }));
    }

    let next = configs.revision(revision.number + 1);
    let mut watch = TrafficWatch {
        state,
        fleet,
        now,
        group,
        part: ChangePart::Configs(revision),
        is_enforced: stored_watch.check == TrafficCheck::Enforce,
        may_affect_routes: !stored_watch.scopes.is_empty(),
        nodes: list_changed_nodes(state, fleet, now, group, revision)?,
    };
    if stored_watch.check != TrafficCheck::Off {
        watch.judge_nodes(|node| judge(state, group, node));
    }

    // Harm ends the watch without any wait.
    let can_undo =
        watch.is_enforced && !(next.is_some() && Mutant::NewerRevisionCancelsUndo.is_planted());
    if can_undo && let Some(harm) = watch.find_first_failure() {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(harm),
            ..WatchOutcome::default()
        }));
    }
    let written_at = stored_watch.written_at?;

    // Wait until Kong serves the revision, and then for traffic.
    let mut waiting = waits::check_served(&watch, written_at)
        // Idle nodes, too, need time to learn what one node has written to their database.
        .or_else(|| check_propagation(state, fleet, now, group, configs.applier_node(), written_at))
        .or_else(|| watch.check_rivals())
        .or_else(|| waits::check_errors_ended(&watch, configs, revision, written_at));
    // The next step of an undo may watch the same routes.
    let needs_traffic = !is_watched_by_next_step(group_record, revision.number);
    let suspects_harm = watch
        .findings()
        .any(|finding| finding.is_suspected() && watch.stops_for(finding.harm));
    if stored_watch.check != TrafficCheck::Off && (needs_traffic || suspects_harm) {
        waiting = waiting.or_else(|| waits::check_traffic(&watch, written_at));
    }
    // Keep watching while faults, such as unreadable logs, hide the traffic of every busy node.
    if needs_traffic && can_undo && watch.may_affect_routes && !is_edited_since(configs, revision) {
        let offered_at = revision.offered_at()?;
        waiting = waiting
            .or_else(|| unseen::check(&watch, offered_at, written_at))
            .or_else(|| orphans::check(&watch, offered_at));
    }
    Some(match waiting {
        Some(waiting) => Progress::Open(waiting),
        None => Progress::Over(conclude(&watch, stored_watch.check)),
    })
}

/// The harm for which an agent has taken the revision back while it had no leader.
fn find_own_rollback(
    state: &ClusterState,
    fleet: &Fleet,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Option<Failure> {
    state.nodes_of(group).find_map(|(node, _)| {
        let mut taken_back = fleet.status(node)?.configs.as_ref()?.taken_back.iter();
        let errors = taken_back.find(|own| own.revision == revision.number)?.errors;
        let message = format!(
            "{node}: clients got {} with 5xx and no leader answered, so the agent took the values back",
            plural::count(errors, "answer"),
        );
        Some(Failure::new(Code::ERRORS_ROSE, message))
    })
}

/// The nodes that have the revision. Some may have it long before the last one does.
fn list_changed_nodes<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Option<Vec<ChangedNode<'a>>> {
    let configs = &state.groups.get(group)?.configs;
    let offered_at = revision.offered_at()?;
    let written_at = revision.watch.as_ref()?.written_at;
    let counts_from = offered_at.max(written_at.unwrap_or(now).minus_ms(MAX_WRITING_MS));
    let changed_at = if Mutant::BaselineEndsLate.is_planted() {
        counts_from
    } else {
        offered_at
    };
    let writer = configs.applier_node();
    let mut nodes = Vec::new();
    for traffic in NodeTraffic::of_serving_nodes(state, fleet, group) {
        let own_writer = if configs.in_files {
            Some(traffic.node)
        } else {
            writer
        };
        let report = own_writer.and_then(|node| report_of(state, fleet, configs, node));
        let served_at = match written_at {
            Some(written_at) => traffic.find_served_at(written_at, writer),
            None if report.is_some_and(ConfigReport::is_done) => now,
            None => continue,
        };
        let key = revision_key(group, revision);
        let mut node = ChangedNode::new(traffic, key, changed_at, served_at);
        node.counts_from = counts_from;
        nodes.push(node);
    }
    Some(nodes)
}

/// Whether Kong has got an undo of all that the revision did.
fn is_undone(state: &ClusterState, group: &Group, revision: &ConfigRevision) -> bool {
    let mut later = list_written_since(&group.configs, revision);
    // The usual case must not walk the history.
    if !later.any(ConfigRevision::is_undo) {
        return false;
    }
    let mut effects = effects::list(state, group, &group.changes).into_iter();
    let is_own = |effect: &PartEffect<'_>| effect.part.is(ChangePart::Configs(revision));
    revision.count_edits() > 0
        && !effects.any(|effect| is_own(&effect) && effect.undone_by.is_none())
}

/// Whether Kong has got a later edit of the same fields.
fn is_edited_since(configs: &Configs, revision: &ConfigRevision) -> bool {
    let mut by_plugin = revision.edits.iter().flat_map(|edits| &edits.by_plugin);
    by_plugin.any(|(plugin, own)| {
        let later = list_written_since(configs, revision);
        let mut edits = later.filter_map(|later| later.edits_of(plugin));
        edits.any(|later| own.may_overlap(later))
    })
}

fn list_written_since<'a>(
    configs: &'a Configs,
    revision: &ConfigRevision,
) -> impl Iterator<Item = &'a ConfigRevision> {
    let newest_first = configs.revisions.iter().rev();
    let written = newest_first.skip_while(|later| later.applied.is_none());
    written.take_while(|later| later.number > revision.number)
}

/// Judges the node twice: by all answers since the change, and by only those since every worker has
/// the revision. The first sample is larger, but workers without the revision dilute a rise in it.
fn judge(state: &ClusterState, group: &GroupName, node: &ChangedNode<'_>) -> Vec<TrafficFinding> {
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
    sort_findings(&mut findings);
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
fn conclude(watch: &TrafficWatch<'_>, check: TrafficCheck) -> WatchOutcome {
    let mut description = match check {
        TrafficCheck::Off => TrafficSummary::unchecked(summary::UNCHECKED),
        TrafficCheck::Report | TrafficCheck::Enforce => summary::describe_group_change(watch),
    };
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
