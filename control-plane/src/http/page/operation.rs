//! The head of an operation: how far it is, why it waits, and what a person can do about it.

use std::collections::BTreeMap;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::evidence::rolled_back;
use kctl_shared::operation::{NodeResult, OperationKind, Phase, StepKind, StepPhase};
use kctl_shared::operation_log;
use kctl_shared::plural;
use kctl_shared::proto::v1::{OperationView, StepView, WaitingOn};

use super::badge::{self, StateBadge, Tone};
use super::bar::Bar;
use super::code::CodeLink;
use super::evidence::Evidence;
use super::fix::Fix;
use super::link::{self, Buttons};
use super::moment::{Moment, took};
use super::summary::what;
use super::{Visit, clip};

/// Nodes that are named for each reason to wait.
const NAMED: usize = 3;

#[derive(Debug, Template)]
#[template(path = "operation.html")]
pub(super) struct OperationCard<'a> {
    operation: &'a OperationView,
    title: String,
    phase: StateBadge<'a>,
    /// Empty while it runs.
    took: String,
    waits: Vec<Wait<'a>>,
    buttons: Buttons,
    /// What a failed operation has left behind.
    rolled_back: Option<String>,
    evidence: Evidence<'a>,
    /// The step that runs, in words.
    step: String,
    bar: Bar,
    done: usize,
    total: usize,
    /// What `done` and `total` count.
    unit: String,
}

/// Everything that the operation waits for with the same reason.
#[derive(Debug)]
struct Wait<'a> {
    first: Vec<&'a WaitingOn>,
    more: usize,
}

impl<'a> OperationCard<'a> {
    pub fn new(operation: &'a OperationView, visit: &Visit) -> Self {
        // Once nodes are being changed, their number is the progress. The quick steps before would fill the bar.
        let is_enabling = current(operation).is_some_and(|step| step.name == StepKind::Enable);
        let is_counted = |step: &&StepView| {
            step.phase != StepPhase::Skipped
                && (!is_enabling
                    || (step.name == StepKind::Enable && step.phase != StepPhase::Failed))
        };
        let counted = || operation.steps.iter().filter(is_counted);
        let counts = badge::count(
            counted()
                .flat_map(|step| &step.nodes)
                .map(|node| node.status.as_str()),
        );
        let mut shares: Vec<_> = counts
            .iter()
            .rev()
            .map(|(word, count)| (word.tone, *count))
            .collect();
        // The bar fills from the left, so nodes that have not begun come last.
        shares.sort_by_key(|(tone, _)| *tone == Tone::Idle);
        let total: usize = counted()
            .map(|step| step.nodes.len() + step.forgotten as usize)
            .sum();
        let (thing, done) = if is_enabling {
            ("node", "changed")
        } else {
            ("node step", "verified")
        };
        let may_change = visit.viewer.may_change(&operation.group);

        Self {
            operation,
            title: what(operation),
            phase: phase(operation),
            took: took(&operation.created_at, &operation.finished_at),
            waits: waits(operation),
            buttons: if may_change {
                buttons(operation, visit)
            } else {
                Buttons::default()
            },
            rolled_back: rolled_back(operation),
            evidence: Evidence::new(operation),
            unit: format!("{} {done}", plural::noun(total, thing)),
            step: current(operation)
                .map(operation_log::title)
                .unwrap_or_default(),
            bar: Bar::shares(&shares),
            done: counted().map(verified).sum(),
            total,
        }
    }

    /// Why the operation waits, without the commands that the card has buttons for.
    fn advice(&self, on: &WaitingOn) -> Fix {
        self.buttons
            .0
            .iter()
            .fold(Fix::new(&clip(&on.message)), |fix, (verb, _)| {
                fix.with_button(
                    &format!("kctl operation {verb} {}", self.operation.id),
                    verb,
                )
            })
    }
}

/// An operation that left nodes out gets no ✔.
pub(super) fn phase(operation: &OperationView) -> StateBadge<'_> {
    if operation.succeeded_in_part() {
        return StateBadge {
            tone: Tone::Warn,
            symbol: "▲",
            text: "Succeeded in part",
        };
    }
    StateBadge::new(&operation.phase)
}

/// The step that runs, or that waits to begin.
pub(super) fn current(operation: &OperationView) -> Option<&StepView> {
    let is_open =
        |step: &&StepView| step.phase == StepPhase::Running || step.phase == StepPhase::Pending;
    operation
        .steps
        .iter()
        .find(is_open)
        .filter(|_| operation.finished_at.is_none())
}

/// Includes nodes whose details were dropped.
pub(super) fn verified(step: &StepView) -> usize {
    let forgotten = if step.phase == StepPhase::Done {
        step.forgotten as usize
    } else {
        0
    };
    step.nodes_with(NodeResult::Verified).count() + forgotten
}

fn waits(operation: &OperationView) -> Vec<Wait<'_>> {
    let mut reasons = BTreeMap::<_, Vec<_>>::new();
    for on in &operation.waiting_on {
        reasons
            .entry((on.reason == Code::IN_PROGRESS, &on.reason))
            .or_default()
            .push(on);
    }
    let mut waits = Vec::new();
    for mut first in reasons.into_values() {
        let more = first.len().saturating_sub(NAMED);
        first.sort_by(|a, b| compare_str(&a.node, &b.node));
        first.truncate(NAMED);
        waits.push(Wait { first, more });
    }
    waits
}

/// The verbs that make sense now, the likeliest first.
fn buttons(operation: &OperationView, visit: &Visit) -> Buttons {
    let waits_for = |codes: &[Code]| {
        operation
            .waiting_on
            .iter()
            .any(|on| codes.contains(&Code::parse(&on.reason)))
    };
    let has_failed = current(operation).is_some_and(|step| {
        step.nodes
            .iter()
            .any(|node| node.status == NodeResult::Failed)
    });
    let verbs: &[&str] = match Phase::parse(&operation.phase) {
        Some(Phase::Paused) if waits_for(&[Code::CANARY_PAUSED, Code::WAVE_PAUSED]) => {
            &["promote", "abort"]
        }
        Some(Phase::Paused) if has_failed && waits_for(&[Code::FAILURE_PAUSED]) => {
            &["retry", "abort"]
        }
        Some(Phase::Paused) if has_failed => &["resume", "retry", "abort"],
        Some(Phase::Paused) => &["resume", "abort"],
        Some(Phase::Progressing) if waits_for(&[Code::BAKING]) => &["promote", "pause", "abort"],
        Some(Phase::Pending | Phase::Progressing) => &["pause", "abort"],
        Some(Phase::Succeeded) => return Buttons(undo(operation, visit).into_iter().collect()),
        _ => &[],
    };
    Buttons(
        verbs
            .iter()
            .map(|verb| (*verb, format!("{}/{verb}", link::operation(&operation.id))))
            .collect(),
    )
}

/// The button that takes back an operation, while it is the plugin's last change.
fn undo(operation: &OperationView, visit: &Visit) -> Option<(&'static str, String)> {
    let plugin = operation.plugins.first()?;
    let history = visit
        .shared
        .state
        .reads
        .history(Some(&operation.group), plugin);
    let (_, earlier) = history
        .split_last()
        .filter(|(newest, _)| newest.operation == operation.id)?;
    let was_absent = operation.kind != OperationKind::Remove
        && earlier
            .last()
            .is_none_or(|former| former.what == OperationKind::Remove);
    let verb = if was_absent { "remove" } else { "undo" };
    Some((verb, link::of_plugin(plugin, &operation.group, verb, &[])))
}
