//! `/operations/{id}`: the waves and nodes of an operation on an axis of time, and its log.

use std::collections::BTreeSet;
use std::ops::Range;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation::{NodeResult, OperationKind, Phase, StepKind, StepPhase};
use kctl_shared::operation_log::{self, Line};
use kctl_shared::plural;
use kctl_shared::proto::v1::{NodeStepView, OperationView, StepView};
use kctl_shared::time::Timestamp;
use kctl_shared::word::mark;

use super::badge::{self, StateBadge, Tone, urgency};
use super::bar::Bar;
use super::code::CodeLink;
use super::fix::Fix;
use super::moment::{Moment, millis, span, took};
use super::operation::{OperationCard, current, phase, verified};
use super::paging::Paging;
use super::summary::what;
use super::visit::fits;
use super::{Content, Visit, link};
use crate::http::lookup;

/// Nodes that a step lists. The others are counted.
const NODES: usize = 20;
/// Lines of the log on one page.
const PAGE: usize = 100;
/// The steps of a removal, and what each does.
const REMOVAL: [(StepKind, &str); 3] = [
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
#[template(path = "operation_page.html")]
struct OperationPage<'a> {
    operation: &'a OperationView,
    card: OperationCard<'a>,
    /// Empty unless it is a removal: name, meaning and state of each step.
    removal: Vec<(&'a str, &'a str, StateBadge<'a>)>,
    node: &'a str,
    timeline: Timeline<'a>,
    log: Vec<Line>,
    paging: Paging,
    command: Fix,
    /// Address of the differences to the release before.
    diff: Option<String>,
}

pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let operation = &*lookup::operation(&visit.shared.state, &visit.view, &visit.name)?;
    let node = visit.query.node.trim();
    let mut log = operation_log::of(std::slice::from_ref(operation));
    log.retain(|line| fits(node, &line.node));
    log.reverse();
    let (log, paging) = Paging::cut(log, PAGE, visit);

    let removal = REMOVAL
        .iter()
        .filter(|_| operation.kind == OperationKind::Remove);
    let page = OperationPage {
        operation,
        card: OperationCard::new(operation, visit),
        removal: removal
            .map(|(kind, does)| (kind.as_str(), *does, phase_of(operation, *kind)))
            .collect(),
        node,
        timeline: Timeline::new(operation, node, visit.viewer.may_change(&operation.group)),
        log,
        paging,
        diff: diff(operation, visit),
        command: Fix::new(&format!("kctl operation status {}", operation.id)),
    };
    let phase = phase(operation);
    Ok(Content::new(
        format!("{} {}: {}", phase.symbol, what(operation), phase.text),
        &page,
    ))
}

/// A release whose rollout failed leaves the catalogue, so it has no differences to show.
fn diff(operation: &OperationView, visit: &Visit) -> Option<String> {
    let plugin = operation.plugins.first()?;
    let history = visit
        .shared
        .state
        .reads
        .history(Some(&operation.group), plugin);
    let place = history
        .iter()
        .position(|revision| revision.operation == operation.id);
    let before =
        history[..place.or(operation.finished_at.is_none().then_some(history.len()))?].last()?;
    link::diff(plugin, &operation.group, &before.digest, &operation.digest)
}

/// The phase of all waves of a step together.
fn phase_of(operation: &OperationView, kind: StepKind) -> StateBadge<'_> {
    let is_mixed = |last: &StepView| {
        operation
            .steps_of(kind)
            .any(|wave| wave.phase != last.phase)
    };
    StateBadge::new(match operation.steps_of(kind).last() {
        None => StepPhase::Skipped.as_str(),
        Some(last) if last.phase == StepPhase::Pending && is_mixed(last) => {
            StepPhase::Running.as_str()
        }
        Some(last) if last.phase == StepPhase::Skipped && is_mixed(last) => Phase::Aborted.as_str(),
        Some(last) => &last.phase,
    })
}

#[derive(Debug, Template)]
#[template(path = "timeline.html")]
pub(super) struct Timeline<'a> {
    start: Moment,
    length: String,
    steps: Vec<Step<'a>>,
}

#[derive(Debug)]
struct Step<'a> {
    step: &'a StepView,
    phase: StateBadge<'a>,
    bar: Bar,
    nodes: Vec<Node<'a>>,
    /// The states of the nodes that are not listed.
    others: Vec<(StateBadge<'a>, usize)>,
    /// Whether the list of nodes is open by default.
    open: bool,
}

#[derive(Debug)]
struct Node<'a> {
    node: &'a NodeStepView,
    word: StateBadge<'a>,
    bar: Bar,
    /// Address of the preview of its excuse.
    excuse: Option<String>,
}

impl<'a> Timeline<'a> {
    /// With a name in `only`, steps list just that node.
    pub fn new(operation: &'a OperationView, only: &str, may_change: bool) -> Self {
        let start = millis(&operation.created_at).unwrap_or_default();
        let axis = start..millis(&operation.finished_at).unwrap_or(Timestamp::now().0);
        let stuck = operation
            .waiting_on
            .iter()
            .filter(|on| on.reason != Code::IN_PROGRESS);
        let stuck: BTreeSet<&String> = stuck.map(|on| &on.node).collect();

        let is_current =
            |step: &StepView| current(operation).is_some_and(|current| std::ptr::eq(current, step));
        let excuse = |step: &StepView, node: &NodeStepView| {
            let holds_it_up = node.status == NodeResult::Failed
                || (node.finished_at.is_none() && stuck.contains(&node.node));
            let address = format!("{}/excuse", link::operation(&operation.id));
            (may_change && holds_it_up && is_current(step))
                .then(|| link::with(&address, &[("node", &node.node)]))
        };
        Self {
            start: Moment::of(&operation.created_at),
            length: span(axis.end.saturating_sub(start)),
            steps: operation
                .steps
                .iter()
                .map(|step| Step::new(step, &axis, only, |node| excuse(step, node)))
                .collect(),
        }
    }
}

impl<'a> Step<'a> {
    fn new(
        step: &'a StepView,
        axis: &Range<u64>,
        only: &str,
        excuse: impl Fn(&NodeStepView) -> Option<String>,
    ) -> Self {
        let nodes = step.nodes.iter().filter(|node| fits(only, &node.node));
        let mut nodes: Vec<_> = nodes
            .map(|node| (urgency(mark(&node.status).0), node))
            .collect();
        nodes.sort_by(|(a, one), (b, other)| {
            a.cmp(b).then_with(|| compare_str(&one.node, &other.node))
        });
        let others = nodes.split_off(nodes.len().min(NODES));

        let listed = |(_, node): (u8, &'a NodeStepView)| {
            let word = StateBadge::new(&node.status);
            let end = millis(&node.finished_at).or(millis(&step.finished_at));
            Node {
                node,
                word,
                bar: Bar::span(axis, word.tone, millis(&node.started_at), end),
                excuse: excuse(node),
            }
        };
        let nodes: Vec<_> = nodes.into_iter().map(listed).collect();
        let phase = match StepPhase::parse(&step.phase) {
            Some(StepPhase::Done)
                if step
                    .nodes
                    .iter()
                    .any(|node| node.status != NodeResult::Verified) =>
            {
                StateBadge {
                    tone: Tone::Warn,
                    symbol: "▲",
                    text: "Done in part",
                }
            }
            _ => StateBadge::new(&step.phase),
        };
        Self {
            step,
            phase,
            bar: Bar::span(
                axis,
                phase.tone,
                millis(&step.started_at),
                millis(&step.finished_at),
            ),
            others: badge::count(others.into_iter().map(|(_, node)| node.status.as_str())),
            open: step.phase == StepPhase::Running
                || nodes
                    .iter()
                    .any(|n| n.word.tone == Tone::Bad || n.excuse.is_some() || !only.is_empty()),
            nodes,
        }
    }
}
