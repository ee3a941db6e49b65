//! Watches the traffic after a *revision*: a change of a group's plugin configurations.
//!
//! ```text
//! changed_at         written_at                     served_at
//!     [ a node writes ][ workers pick the revision up ][ enough requests or time ]
//! ```
//!
//! Clear harm ends the watch at once, and the leader then undoes the revision. More 4xx and slower
//! answers are often what a configuration is for, so they are only reported.
//! A *lock-out* ends the watch too, which records it as [`Denials`]; the group's setting says whether
//! the leader undoes it. A revision that a newer one has superseded is never undone.
//!
//! A revision reaches all nodes at once, so each node is compared only with its own traffic before
//! the change, its *baseline*. Only *busy* nodes, which get requests, are waited for. Harm is
//! *clear* if the change has caused it, and *suspected* while it takes more requests to tell.

mod denials;
mod unseen;
mod waits;

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::progress::is_watched_by_next_step;
use kctl_state::state::configs::{ConfigRevision, Denials, RevisionWatch, WatchOutcome};
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::TrafficCheck;

use super::judged_node::JudgedNode;
use super::node_traffic::{NodeChange, NodeTraffic};
use super::verdict::change::Change;
use super::verdict::finding::{self, Finding, Harm};
use super::verdict::{self};
use super::{summary, total_failure};
use crate::fleet::Fleet;
use crate::route_watches;
use crate::waiting::WaitingOn;

/// The start of the writing is not recorded, and may be long after the request. So assume that it
/// began at most this long before `written_at`.
const MAX_WRITING_MS: u64 = 30_000;
/// The figures of a superseded revision include the effects of the next.
const SUPERSEDED_NOTE: &str = "a newer revision came during the watch";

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
    let record = revision
        .watch
        .as_ref()
        .filter(|watch| watch.outcome.is_none())?;
    let written_at = record.written_at?;
    let configs = &state.groups.get(group)?.configs;
    let changed_at = revision.at.max(written_at.minus_ms(MAX_WRITING_MS));

    let nodes = NodeTraffic::of_serving_nodes(state, fleet, group);
    let busy_nodes = nodes
        .iter()
        .filter(|node| node.is_busy(changed_at, now))
        .copied()
        .collect();
    let watch = OpenWatch {
        state,
        fleet,
        now,
        group,
        key: route_watches::revision_key(group, revision),
        has_routes: !record.scopes.is_empty(),
        check: record.check,
        max_watch_ms: record.max_watch_ms,
        writer: configs.applier.as_ref().map(|(node, _)| node),
        checks_denials: revision.checks_denials(),
        superseded_at: configs.revision(revision.number + 1).map(|next| next.at),
        changed_at,
        written_at,
        busy_nodes,
    };

    let judged_nodes = watch.judge_nodes(nodes);
    if let Some(harm) = watch.find_harm_to_undo(&judged_nodes, revision) {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(harm),
            ..WatchOutcome::default()
        }));
    }

    let denials = watch.find_denials(&judged_nodes, record);
    if let Some(found) = &denials
        && configs.undoes_denials
        && watch.can_undo()
    {
        return Some(Progress::Over(WatchOutcome {
            harm: Some(Failure::new(Code::CONFIG_DENIES, found.figures.clone())),
            denials: Some(found.clone()),
            ..WatchOutcome::default()
        }));
    }

    let mut waiting = watch
        .check_nodes_reported()
        .or_else(|| watch.check_database())
        .or_else(|| watch.check_served())
        .or_else(|| watch.check_errors_ended(revision));
    let needs_traffic =
        denials.is_none() && !is_watched_by_next_step(state.groups.get(group)?, revision.number);
    if needs_traffic || suspects_harm_to_undo(&judged_nodes) {
        waiting = waiting.or_else(|| watch.check_traffic(&judged_nodes));
    }
    if needs_traffic {
        waiting = waiting.or_else(|| watch.check_unseen(&judged_nodes));
    }
    Some(match waiting {
        Some(waiting) => Progress::Open(waiting),
        None => Progress::Over(WatchOutcome {
            denials,
            ..watch.conclude(&judged_nodes)
        }),
    })
}

/// The facts about a watch without an outcome.
struct OpenWatch<'a> {
    state: &'a ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    group: &'a GroupName,
    /// Agents report the revision's routes under this key, if it `has_routes`.
    key: String,
    has_routes: bool,
    /// Whether harm is ignored, only reported, or undoes the revision.
    check: TrafficCheck,
    max_watch_ms: Option<u64>,
    writer: Option<&'a NodeId>,
    checks_denials: bool,
    /// When the next revision came.
    superseded_at: Option<Timestamp>,
    changed_at: Timestamp,
    written_at: Timestamp,
    /// The nodes on which the revision meets traffic.
    busy_nodes: Vec<NodeTraffic<'a>>,
}

impl<'a> OpenWatch<'a> {
    fn judge_nodes(&self, nodes: Vec<NodeTraffic<'a>>) -> Vec<JudgedNode<'a>> {
        if self.check == TrafficCheck::Off {
            return Vec::new();
        }
        nodes
            .into_iter()
            .map(|node| self.judge_node(node))
            .collect()
    }

    /// Judges the node twice: by all answers since the change, and by only those since every worker
    /// has the revision. The first sample is larger, but workers without the revision dilute a rise
    /// in it.
    fn judge_node(&self, traffic: NodeTraffic<'a>) -> JudgedNode<'a> {
        let changed_at = self.changed_at;
        let node_served_at = traffic.find_served_at(self.written_at, self.writer);
        let change = NodeChange {
            group: self.group,
            key: &self.key,
            changed_at,
            served_at: node_served_at,
        };
        // This first judgement counts the node's answers from `changed_at` on. All nodes get a
        // revision at once, so there are no unchanged peers to compare with.
        let mut judged = traffic.judge(self.state, change, &[]);

        // The second judgement compares the answers before `at` with those since `from`.
        let baseline_end = find_baseline_end(&traffic, changed_at);
        judged.findings.extend(verdict::judge(Change {
            node: traffic.history,
            at: baseline_end,
            from: node_served_at.max(baseline_end),
            peers: &[],
        }));

        let mut findings = std::mem::take(&mut judged.findings);
        findings.extend(total_failure::find(&traffic, change, &[]));
        for finding in &mut findings {
            finding.lockout = finding.lockout.filter(|lockout| {
                self.checks_denials
                    && denials::may_be_due_to_revision(&judged, *lockout, self.superseded_at)
            });
        }
        drop_superseded_findings(&mut findings);
        JudgedNode { findings, ..judged }
    }

    fn can_undo(&self) -> bool {
        self.check == TrafficCheck::Enforce && self.superseded_at.is_none()
    }

    fn find_denials(&self, nodes: &[JudgedNode<'_>], record: &RevisionWatch) -> Option<Denials> {
        let mut found = nodes
            .iter()
            .find_map(|node| denials::find(node, &self.key, record))?;
        if self.superseded_at.is_some() {
            found.figures += &format!(" ({SUPERSEDED_NOTE})");
        }
        Some(found)
    }

    fn find_harm_to_undo(
        &self,
        nodes: &[JudgedNode<'_>],
        revision: &ConfigRevision,
    ) -> Option<Failure> {
        if !self.can_undo() {
            return None;
        }
        nodes.iter().find_map(|node| {
            let finding = node
                .findings
                .iter()
                .find(|finding| finding.is_clear() && causes_undo(finding.harm))?;
            let log_quote = node.traffic.quote_log(self.changed_at, |line| {
                revision.plugins.contains(&line.plugin)
            });
            let message = format!("{}: {}{log_quote}", node.traffic.node, finding.figures);
            Some(Failure::new(finding.harm.code(), message))
        })
    }

    /// Builds the outcome of a watch that found no reason to undo the revision.
    fn conclude(&self, nodes: &[JudgedNode<'_>]) -> WatchOutcome {
        let mut description = match self.check {
            TrafficCheck::Off => summary::TrafficSummary::unchecked(summary::UNCHECKED),
            TrafficCheck::Report | TrafficCheck::Enforce => {
                summary::describe_group_change(self.state, self.fleet, self.group, nodes)
            }
        };
        if self.superseded_at.is_some() {
            description.qualify(SUPERSEDED_NOTE);
        }
        if let Some(outage) = self.find_outage()
            && let Some(node) = outage.node
        {
            description.add_gaps([format!("not checked on {node}: {}", outage.message)]);
        }
        let is_worse = nodes
            .iter()
            .flat_map(|node| &node.findings)
            .any(Finding::is_clear);
        WatchOutcome {
            checked: description.to_sentence(),
            traffic_notes: description.into_notes(self.state),
            is_worse,
            ..WatchOutcome::default()
        }
    }
}

/// Sorts by harm, the most certain finding first. If that one is clear, the others of its harm go.
/// Only a lock-out replaces another.
fn drop_superseded_findings(findings: &mut Vec<Finding>) {
    finding::sort_findings(findings);
    findings.dedup_by(|later, first| {
        let adds_lockout = later.lockout.is_some() && first.lockout.is_none();
        later.harm == first.harm && first.is_clear() && !adds_lockout
    });
}

/// Finds the end of the timeline slice in which the change happened.
///
/// A node reports its traffic as a timeline of *slices*, each with the counts of one period. Only a
/// reload forces a boundary between slices, and a revision needs none. So the change falls inside a
/// slice, and a baseline that ended at `changed_at` would lose all of that slice.
fn find_baseline_end(traffic: &NodeTraffic<'_>, changed_at: Timestamp) -> Timestamp {
    // An agent that started later has merged the change's errors into that slice.
    if !traffic.covers(changed_at) {
        return changed_at;
    }
    // The slices come newest first.
    for (span, _) in traffic.history.spans() {
        if span.start < changed_at {
            return span.end.max(changed_at);
        }
    }
    changed_at
}

fn suspects_harm_to_undo(nodes: &[JudgedNode<'_>]) -> bool {
    nodes
        .iter()
        .flat_map(|node| &node.findings)
        .any(|finding| finding.is_suspected() && causes_undo(finding.harm))
}

fn causes_undo(harm: Harm) -> bool {
    matches!(harm, Harm::Crashes | Harm::Throws | Harm::ServerErrors)
}
