//! The part of a change's page that shows one operation: its steps and nodes on a time axis, and
//! its log.
//!
//! Each wave of nodes is a step. A node that blocks the current step gets a link to go on without
//! it.

use std::collections::BTreeSet;
use std::ops::Range;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_protocol::codes::Code;
use kctl_protocol::operation::{NodeResult, OperationKind, Phase, StepKind, StepPhase};
use kctl_protocol::operation_log::{self, EventLine};
use kctl_protocol::proto::v1::{NodeStepView, OperationView, StepView};
use kctl_protocol::report::{Mark, Report, ReportDetail};
use kctl_protocol::time::Timestamp;
use kctl_protocol::{plural, rehearsal_text};

use super::badge::{self, StateBadge, Tone, urgency};
use super::bar::Bar;
use super::code::CodeLink;
use super::moment::{Moment, format_duration, format_elapsed, millis};
use super::operation::{current_step, verified_count};
use super::paging::Paging;
use super::report::ReportCard;
use super::request::matches_filter;
use super::summary::operation_title;
use super::{PageRequest, link};

/// Nodes that a step lists. The others are counted.
const MAX_NODES_PER_STEP: usize = 20;
/// Lines of the log on one page.
const PAGE_SIZE: usize = 100;
/// The steps of a removal, and what each does.
const REMOVAL_STEPS: [(StepKind, &str); 3] = [
    (
        StepKind::Detach,
        "Delete its configurations in Kong, once for the group. They are kept for undo.",
    ),
    (
        StepKind::Disable,
        "Drop it from the plugins setting and reload, node by node.",
    ),
    (
        StepKind::Purge,
        "Delete its files from each node. From here on, the removal cannot be aborted.",
    ),
];

#[derive(Template)]
#[template(path = "operation_details.html")]
pub(super) struct OperationDetails<'a> {
    operation: &'a OperationView,
    /// Empty unless the operation is a removal.
    removal: Vec<RemovalStep<'a>>,
    /// The node to which the page is filtered; empty for all.
    node: &'a str,
    timeline: Timeline<'a>,
    log: Vec<EventLine>,
    paging: Paging,
}

struct RemovalStep<'a> {
    name: &'a str,
    description: &'a str,
    phase: StateBadge<'a>,
}

impl<'a> OperationDetails<'a> {
    pub fn new(operation: &'a OperationView, request: &'a PageRequest) -> Self {
        let node = request.query.node.trim();
        let mut log = operation_log::collect_lines(std::slice::from_ref(operation));
        log.retain(|line| matches_filter(node, &line.node));
        log.reverse();
        let (log, paging) = Paging::paginate(log, PAGE_SIZE, request);
        Self {
            operation,
            removal: removal_steps(operation),
            node,
            timeline: Timeline::new(operation, node, request.viewer.may_change(&operation.group)),
            log,
            paging,
        }
    }
}

fn removal_steps(operation: &OperationView) -> Vec<RemovalStep<'_>> {
    if operation.kind != OperationKind::Remove {
        return Vec::new();
    }
    REMOVAL_STEPS
        .iter()
        .map(|(kind, description)| RemovalStep {
            name: kind.as_str(),
            description,
            phase: combined_phase(operation, *kind),
        })
        .collect()
}

/// One phase for all steps of this kind, of which there is one for each wave.
fn combined_phase(operation: &OperationView, kind: StepKind) -> StateBadge<'_> {
    let Some(last_wave) = operation.steps_of(kind).last() else {
        return StateBadge::new(StepPhase::Skipped.as_str());
    };
    let is_mixed = operation
        .steps_of(kind)
        .any(|wave| wave.phase != last_wave.phase);

    if is_mixed && last_wave.phase == StepPhase::Pending {
        // Earlier waves have begun, and the last one is still to come.
        StateBadge::new(StepPhase::Running.as_str())
    } else if is_mixed && last_wave.phase == StepPhase::Skipped {
        // Earlier waves have begun, but the last one never will.
        StateBadge::new(Phase::Aborted.as_str())
    } else {
        StateBadge::new(&last_wave.phase)
    }
}

#[derive(Debug, Template)]
#[template(path = "timeline.html")]
pub(super) struct Timeline<'a> {
    start: Moment,
    length: String,
    steps: Vec<StepRow<'a>>,
}

#[derive(Debug)]
struct StepRow<'a> {
    step: &'a StepView,
    phase: StateBadge<'a>,
    bar: Bar,
    nodes: Vec<NodeRow<'a>>,
    /// The states of the nodes that are not listed.
    others: Vec<(StateBadge<'a>, usize)>,
    /// Whether the list of nodes is open by default.
    open: bool,
}

#[derive(Debug)]
struct NodeRow<'a> {
    node: &'a NodeStepView,
    badge: StateBadge<'a>,
    bar: Bar,
    /// The address of the page that excuses this node, if the viewer may do that now.
    excuse: Option<String>,
}

impl<'a> Timeline<'a> {
    /// With a name in `node_filter`, steps list just that node.
    pub fn new(operation: &'a OperationView, node_filter: &str, may_change: bool) -> Self {
        let start = millis(&operation.created_at).unwrap_or_default();
        let axis = start..millis(&operation.finished_at).unwrap_or(Timestamp::now().0);
        let excuse_links = ExcuseLinks::new(operation, may_change);
        let steps = operation
            .steps
            .iter()
            .map(|step| StepRow::new(step, &axis, node_filter, &excuse_links));
        Self {
            start: Moment::of(&operation.created_at),
            length: format_duration(axis.end.saturating_sub(start)),
            steps: steps.collect(),
        }
    }
}

/// Decides which nodes get a link to excuse them.
struct ExcuseLinks<'a> {
    operation: &'a OperationView,
    viewer_may_change: bool,
    /// The nodes that the operation waits for, except those that are merely busy with their step.
    stuck_nodes: BTreeSet<&'a String>,
}

impl<'a> ExcuseLinks<'a> {
    fn new(operation: &'a OperationView, viewer_may_change: bool) -> Self {
        let stuck_nodes = operation
            .waiting_on
            .iter()
            .filter(|wait| wait.reason != Code::IN_PROGRESS)
            .map(|wait| &wait.node)
            .collect();
        Self {
            operation,
            viewer_may_change,
            stuck_nodes,
        }
    }

    fn link_for(&self, step: &StepView, node: &NodeStepView) -> Option<String> {
        if self.viewer_may_change && self.is_blocking(node) && self.is_current(step) {
            let OperationView { group, change, .. } = self.operation;
            let parameters = [("node", node.node.as_str())];
            return Some(link::change_action(group, *change, "excuse", &parameters));
        }
        None
    }

    /// Whether the node keeps its step from ending.
    fn is_blocking(&self, node: &NodeStepView) -> bool {
        let is_stuck = node.finished_at.is_none() && self.stuck_nodes.contains(&node.node);
        is_stuck || node.status == NodeResult::Failed
    }

    fn is_current(&self, step: &StepView) -> bool {
        // Both references point into `operation.steps`.
        current_step(self.operation).is_some_and(|current| std::ptr::eq(current, step))
    }
}

/// The badge of the step's phase. A step that ended with unverified nodes is shown as a warning.
fn step_badge<'a>(operation: &OperationView, step: &'a StepView) -> StateBadge<'a> {
    let is_verified = |node: &NodeStepView| node.status == NodeResult::Verified;
    if step.phase == StepPhase::Done && !step.nodes.iter().all(is_verified) {
        return StateBadge::marked(Mark::Warning, "Done in part");
    }
    StateBadge::new(operation.name_phase_of(step))
}

/// Lists the step's nodes that pass the filter: the worst status first, and then by name.
fn list_nodes_by_urgency<'a>(step: &'a StepView, node_filter: &str) -> Vec<&'a NodeStepView> {
    let mut ranked = Vec::new();
    for node in &step.nodes {
        if matches_filter(node_filter, &node.node) {
            ranked.push((urgency(StateBadge::new(&node.status).tone), node));
        }
    }
    ranked.sort_by(|(urgency_a, a), (urgency_b, b)| {
        urgency_a
            .cmp(urgency_b)
            .then_with(|| compare_str(&a.node, &b.node))
    });
    ranked.into_iter().map(|(_, node)| node).collect()
}

impl<'a> StepRow<'a> {
    fn new(
        step: &'a StepView,
        axis: &Range<u64>,
        node_filter: &str,
        excuse_links: &ExcuseLinks<'_>,
    ) -> Self {
        // List the most urgent nodes, and only count the others.
        let mut nodes = list_nodes_by_urgency(step, node_filter);
        let others = nodes.split_off(nodes.len().min(MAX_NODES_PER_STEP));

        let nodes: Vec<_> = nodes
            .into_iter()
            .map(|node| {
                let badge = StateBadge::new(&node.status);
                // The bar of a node that never finished ends with its step.
                let end = millis(&node.finished_at).or(millis(&step.finished_at));
                NodeRow {
                    node,
                    badge,
                    bar: Bar::span(axis, badge.tone, millis(&node.started_at), end),
                    excuse: excuse_links.link_for(step, node),
                }
            })
            .collect();

        let needs_attention = nodes
            .iter()
            .any(|row| row.badge.tone == Tone::Bad || row.excuse.is_some());
        let has_filtered_node = !node_filter.is_empty() && !nodes.is_empty();
        let phase = step_badge(excuse_links.operation, step);
        Self {
            step,
            phase,
            bar: Bar::span(
                axis,
                phase.tone,
                millis(&step.started_at),
                millis(&step.finished_at),
            ),
            others: badge::count(others.into_iter().map(|node| node.status.as_str())),
            open: step.phase == StepPhase::Running || needs_attention || has_filtered_node,
            nodes,
        }
    }
}

/// For the template.
fn report_rehearsal(operation: &OperationView, summary: &str) -> ReportCard {
    let rehearsals = operation.rehearsal.iter();
    ReportCard(Report {
        lines: rehearsals
            .flat_map(|rehearsal| rehearsal_text::list_findings(rehearsal, ReportDetail::Full))
            .collect(),
        ..Report::of_result(Mark::Remark, summary)
    })
}
