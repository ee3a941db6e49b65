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

use kctl_core::state::changes::progress::is_watched_by_next_step;
use kctl_core::state::configs::{ConfigRevision, Denials, RevisionWatch, WatchOutcome};
use kctl_core::state::model::ClusterState;
use kctl_core::state::operation::TrafficCheck;
use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{WATCH_MS, WATCH_REQUESTS};

use super::judged_node::{JudgedNode, find_need_on_routes};
use super::node_traffic::{NodeChange, NodeTraffic};
use super::summary;
use super::verdict::change::Change;
use super::verdict::finding::{self, Finding, Harm};
use super::verdict::{self};
use super::watch::{BRIEF_WATCH_MS, Need, WatchLength, WatchTime};
use crate::fleet::{Fleet, Liveness};
use crate::propagation::{check_propagation, wait_for_workers};
use crate::waiting::WaitingOn;
use crate::{database, route_watches};

/// The start of the writing is not recorded, and may be long after the request. So assume that it
/// began at most this long before `written_at`.
const MAX_WRITING_MS: u64 = 30_000;
/// A watch waits at most this long for a node's database.
const MAX_OUTAGE_MS: u64 = 300_000;
/// The figures of a superseded revision include the effects of the next.
const SUPERSEDED_NOTE: &str = " (a newer revision came during the watch)";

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
        .or_else(|| watch.check_served());
    let needs_traffic =
        denials.is_none() && !is_watched_by_next_step(state.groups.get(group)?, revision.number);
    if needs_traffic || suspects_harm_to_undo(&judged_nodes) {
        waiting = waiting.or_else(|| watch.check_traffic(&judged_nodes));
    }
    Some(match waiting {
        Some(waiting) => Progress::Open(waiting),
        None => Progress::Over(WatchOutcome {
            denials,
            ..watch.conclude(&judged_nodes)
        }),
    })
}

/// The facts about a watch without an outcome. Each `check_` method returns a reason to wait, if
/// any.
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
            found.figures += SUPERSEDED_NOTE;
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

    /// Waits for the nodes' first reports after an election. Without them, a new leader does not
    /// know whether there is traffic.
    fn check_nodes_reported(&self) -> Option<WaitingOn> {
        if self.now.since(self.fleet.leader_since) >= WATCH_MS {
            return None;
        }
        let is_report_missing = self
            .state
            .nodes_of(self.group)
            .any(|(node, _)| self.fleet.liveness(node, self.now) == Liveness::Unknown);
        is_report_missing.then(|| WaitingOn {
            node: None,
            reason: Code::IN_PROGRESS,
            message: "the nodes are about to report".into(),
            since: self.written_at,
        })
    }

    /// A node gets the revision from its database, so the watch waits during an outage.
    fn check_database(&self) -> Option<WaitingOn> {
        let outage = self.find_outage()?;
        // The limit counts from the write, or from the start of an outage that is older.
        let counted_from = outage.since.min(self.written_at);
        (self.now.since(counted_from) < MAX_OUTAGE_MS).then_some(outage)
    }

    /// Waits until the workers of the busy nodes have the revision, and then those of idle nodes.
    fn check_served(&self) -> Option<WaitingOn> {
        if self.now < self.group_served_at() {
            return Some(wait_for_workers(self.written_at, self.config_delay_ms()));
        }
        // Idle nodes, too, need time to learn what one node has written to their database.
        check_propagation(
            self.state,
            self.fleet,
            self.now,
            self.group,
            self.writer,
            self.written_at,
        )
    }

    fn check_traffic(&self, nodes: &[JudgedNode<'_>]) -> Option<WaitingOn> {
        let time = WatchTime::new(
            self.state,
            self.group,
            self.max_watch_ms,
            self.group_served_at(),
            self.now,
        );
        if time.is_over() {
            return None;
        }
        let need = self
            .find_need_on_nodes(nodes)
            .max(self.find_need_on_routes(nodes, time))?;
        Some(time.wait_for(&need, None))
    }

    /// Waits for at most [`WATCH_MS`] after `served_at`. Unless harm is suspected, the wait ends
    /// earlier: once the busy nodes have served enough requests, or have served for long enough.
    fn find_need_on_nodes(&self, nodes: &[JudgedNode<'_>]) -> Option<Need> {
        let served_at = self.group_served_at();
        let is_overdue = self.now >= served_at.plus_ms(WATCH_MS);
        if self.check == TrafficCheck::Off || self.busy_nodes.is_empty() || is_overdue {
            return None;
        }

        let is_harm_suspected = nodes
            .iter()
            .flat_map(|node| &node.findings)
            .any(Finding::awaits_node);
        let has_seen_enough =
            self.has_watched_long_enough(nodes, served_at) || self.has_enough_requests(served_at);
        if !has_seen_enough {
            return Some(Need::Requests);
        }
        is_harm_suspected.then_some(Need::Proof)
    }

    /// Whether the reports of all busy nodes reach to the end of the watch.
    fn has_watched_long_enough(&self, nodes: &[JudgedNode<'_>], served_at: Timestamp) -> bool {
        let has_blind_node = nodes
            .iter()
            .any(|node| node.traffic.is_busy(self.changed_at, self.now) && !node.counts_by_route());
        let remaining_ms = if has_blind_node {
            // Most workers had the revision well before `served_at`, so the delay counts as watched
            // time.
            WATCH_MS
                .saturating_sub(self.config_delay_ms())
                .max(BRIEF_WATCH_MS)
        } else {
            BRIEF_WATCH_MS
        };
        let end = served_at.plus_ms(remaining_ms);
        self.busy_nodes.iter().all(|node| node.history.until >= end)
    }

    fn has_enough_requests(&self, served_at: Timestamp) -> bool {
        let requests: u64 = self
            .busy_nodes
            .iter()
            .map(|node| node.history.since(served_at).requests)
            .sum();
        requests >= WATCH_REQUESTS
    }

    /// Waits for the requests that are coming on the revision's routes, but only if harm could
    /// still undo the revision, or make it a problem.
    fn find_need_on_routes(&self, nodes: &[JudgedNode<'_>], time: WatchTime) -> Option<Need> {
        if self.check != TrafficCheck::Enforce || !self.has_routes {
            return None;
        }
        let is_relevant = |harm| self.awaits_proof_of(harm);
        find_need_on_routes(self.state, nodes, &[], WatchLength::Full, time, is_relevant)
    }

    fn awaits_proof_of(&self, harm: Harm) -> bool {
        causes_undo(harm) || (self.checks_denials && harm == Harm::Rejections)
    }

    /// Builds the outcome of a watch that found no reason to undo the revision.
    fn conclude(&self, nodes: &[JudgedNode<'_>]) -> WatchOutcome {
        let mut description = match self.check {
            TrafficCheck::Off => summary::UNCHECKED.to_owned(),
            TrafficCheck::Report | TrafficCheck::Enforce => {
                summary::describe_group_change(self.state, self.fleet, self.group, nodes)
            }
        };
        if self.superseded_at.is_some() {
            description += SUPERSEDED_NOTE;
        }
        if let Some(outage) = self.find_outage()
            && let Some(node) = outage.node
        {
            description += &format!("; not checked on {node}: {}", outage.message);
        }
        let is_worse = nodes
            .iter()
            .flat_map(|node| &node.findings)
            .any(Finding::is_clear);
        WatchOutcome {
            checked: description,
            is_worse,
            ..WatchOutcome::default()
        }
    }

    fn find_outage(&self) -> Option<WaitingOn> {
        self.busy_nodes
            .iter()
            .find_map(|traffic| database::check_outage(self.fleet, traffic.node, self.now))
    }

    /// When all workers of the busy nodes have the revision. The delay starts over after an outage
    /// of the database.
    fn group_served_at(&self) -> Timestamp {
        // The later of the write and the last time that a node lost or regained its database.
        let readable_at = self
            .busy_nodes
            .iter()
            .filter_map(|traffic| self.fleet.reports.get(traffic.node))
            .map(|report| report.database_changed_at)
            .fold(self.written_at, Timestamp::max);
        let outage_deadline = self.written_at.plus_ms(MAX_OUTAGE_MS);
        readable_at
            .min(outage_deadline)
            .plus_ms(self.config_delay_ms())
    }

    /// How long the slowest busy node takes to use a configuration that is in its database.
    fn config_delay_ms(&self) -> u64 {
        self.busy_nodes
            .iter()
            .map(|node| {
                node.find_served_at(self.written_at, self.writer)
                    .since(self.written_at)
            })
            .max()
            .unwrap_or_default()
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
