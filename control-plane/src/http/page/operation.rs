//! The card of an operation, which several pages show: how far it is, why it waits, and the buttons
//! to intervene.
//!
//! Each step of the kind `Enable` loads the plugin on one wave of nodes.

mod actions;

use std::collections::BTreeMap;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_protocol::codes::Code;
use kctl_protocol::evidence::describe_rollback;
use kctl_protocol::operation::{NodeResult, StepKind, StepPhase};
use kctl_protocol::proto::v1::{OperationView, PluginView, StepView, WaitingOn};
use kctl_protocol::report::Mark;
use kctl_protocol::{operation_log, plural};

use super::PageRequest;
use super::advice::Advice;
use super::badge::{self, StateBadge, Tone};
use super::bar::Bar;
use super::code::CodeLink;
use super::evidence::Evidence;
use super::frame::clip;
use super::link::{self, Buttons};
use super::moment::{Moment, format_elapsed};
use super::summary::operation_title;

/// Nodes that are named for each reason to wait.
const MAX_NAMED_NODES: usize = 3;

#[derive(Debug, Template)]
#[template(path = "operation.html")]
pub(super) struct OperationCard<'a> {
    operation: &'a OperationView,
    title: String,
    phase: StateBadge<'a>,
    /// Address of the change that it belongs to.
    change: Option<String>,
    /// Empty while it runs.
    duration: String,
    waits: Vec<Wait<'a>>,
    buttons: Buttons,
    /// What a failed operation has left behind.
    rolled_back: Option<String>,
    /// Compares the traffic on the former and the new release.
    evidence: Evidence<'a>,
    /// The step that runs, in words.
    step: String,
    progress: Progress,
}

#[derive(Debug)]
struct Progress {
    bar: Bar,
    done: usize,
    total: usize,
    /// What `done` and `total` count.
    unit: String,
}

/// Everything that the operation waits for with the same reason.
#[derive(Debug)]
struct Wait<'a> {
    /// The entries that the card shows.
    first: Vec<&'a WaitingOn>,
    /// The number of the others.
    more: usize,
}

impl Progress {
    fn new(operation: &OperationView) -> Self {
        let steps = operation
            .steps
            .iter()
            .filter(|step| step.phase != StepPhase::Skipped);
        let is_enabling = current_step(operation).is_some_and(|step| step.name == StepKind::Enable);
        if is_enabling {
            // During the waves, count only their nodes. The quick earlier steps, such as copying
            // the files, would make the bar look nearly full.
            let waves = steps
                .filter(|step| step.name == StepKind::Enable && step.phase != StepPhase::Failed);
            Self::count_nodes(waves.collect(), "node", "changed")
        } else {
            Self::count_nodes(steps.collect(), "node step", "verified")
        }
    }

    /// Counts the nodes of `steps`. `noun` and `verb` form the unit, as in "nodes changed".
    fn count_nodes(steps: Vec<&StepView>, noun: &str, verb: &str) -> Self {
        // To save space, a step may have dropped the details of nodes. `forgotten` counts those.
        let total: usize = steps
            .iter()
            .map(|step| step.nodes.len() + step.forgotten as usize)
            .sum();
        Self {
            bar: build_progress_bar(&steps),
            done: steps.into_iter().map(verified_count).sum(),
            total,
            unit: format!("{} {verb}", plural::noun(total, noun)),
        }
    }
}

/// Builds a bar with one coloured segment for each status of the steps' nodes. Healthy nodes are on
/// the left, and those that have not begun are on the right.
fn build_progress_bar(steps: &[&StepView]) -> Bar {
    let statuses = steps
        .iter()
        .flat_map(|step| &step.nodes)
        .map(|node| node.status.as_str());
    let counts_worst_first = badge::count(statuses);
    let (not_begun, mut segments): (Vec<_>, Vec<_>) = counts_worst_first
        .iter()
        .rev()
        .map(|(badge, count)| (badge.tone, *count))
        .partition(|(tone, _)| *tone == Tone::Idle);
    segments.extend(not_begun);
    Bar::shares(&segments)
}

impl<'a> OperationCard<'a> {
    pub fn new(operation: &'a OperationView, request: &PageRequest) -> Self {
        // A mere rehearsal belongs to no change, and the buttons act on changes.
        let has_change = operation.change > 0 && request.viewer.may_read(&operation.group);
        let may_change = has_change && request.viewer.may_change(&operation.group);

        Self {
            operation,
            title: operation_title(operation),
            phase: result_badge(operation, &request.view.plugins),
            change: has_change.then(|| link::change(&operation.group, operation.change)),
            duration: format_elapsed(&operation.created_at, &operation.finished_at),
            waits: group_waits(operation),
            buttons: if may_change {
                actions::choose_buttons(operation)
            } else {
                Buttons::default()
            },
            rolled_back: describe_rollback(operation),
            evidence: Evidence::new(operation),
            step: current_step(operation)
                .map(operation_log::step_title)
                .unwrap_or_default(),
            progress: Progress::new(operation),
        }
    }

    /// Why the operation waits, without the commands that the card has buttons for.
    fn advice(&self, wait: &WaitingOn) -> Advice {
        let mut advice = Advice::new(&clip(&wait.message));
        let label = self.operation.label();
        for (verb, _) in &self.buttons.0 {
            let command = match *verb {
                "abort" => label.suggest_abort(),
                verb => label.suggest(verb),
            };
            advice = advice.with_button(&command, verb);
        }
        advice
    }
}

/// The badge of the operation's phase. A success that left nodes or configurations out is shown as
/// a warning.
pub(super) fn phase_badge(operation: &OperationView) -> StateBadge<'_> {
    if operation.succeeded_in_part() {
        return StateBadge::marked(Mark::Warning, "Succeeded in part");
    }
    StateBadge::new(&operation.phase)
}

/// Like [`phase_badge`], but an operation loses its check mark while its release throws Lua errors.
pub(super) fn result_badge<'a>(
    operation: &'a OperationView,
    plugins: &[PluginView],
) -> StateBadge<'a> {
    let is_throwing = plugins.iter().any(|plugin| {
        plugin.throwing > 0 && plugin.group == operation.group && plugin.digest == operation.digest
    });
    match phase_badge(operation) {
        badge if is_throwing && !operation.is_rehearsal_only() && badge.tone == Tone::Good => {
            StateBadge::new("throwing")
        }
        badge => badge,
    }
}

/// The step that runs, or that waits to begin.
pub(super) fn current_step(operation: &OperationView) -> Option<&StepView> {
    if operation.finished_at.is_some() {
        return None;
    }
    operation
        .steps
        .iter()
        .find(|step| step.phase == StepPhase::Running || step.phase == StepPhase::Pending)
}

/// The number of verified nodes, including those whose details were dropped.
pub(super) fn verified_count(step: &StepView) -> usize {
    // Nodes without details have no status, so they count as verified only if the step succeeded.
    let forgotten = if step.phase == StepPhase::Done {
        step.forgotten as usize
    } else {
        0
    };
    step.nodes_with(NodeResult::Verified).count() + forgotten
}

fn group_waits(operation: &OperationView) -> Vec<Wait<'_>> {
    let mut reasons = BTreeMap::<_, Vec<_>>::new();
    for wait in &operation.waiting_on {
        // `false` sorts first, so obstacles come before nodes that are merely at work.
        let order = (wait.reason == Code::IN_PROGRESS, &wait.reason);
        reasons.entry(order).or_default().push(wait);
    }

    let mut waits = Vec::new();
    for mut entries in reasons.into_values() {
        let more = entries.len().saturating_sub(MAX_NAMED_NODES);
        entries.sort_by(|a, b| compare_str(&a.node, &b.node));
        entries.truncate(MAX_NAMED_NODES);
        waits.push(Wait {
            first: entries,
            more,
        });
    }
    waits
}
