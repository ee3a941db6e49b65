//! The steps of a change with their releases and values, for its page and for the preview of an
//! undo.

use askama::Template;
use kctl_shared::change::ChangeStepState;
use kctl_shared::proto::v1::{
    ChangeStepDetails, ChangeStepView, ChangeView, ConfigChange, OperationAccepted,
};
use kctl_shared::{plural, preview};

use super::advice::Advice;
use super::badge::{StateBadge, Tone};
use super::frame::clip;
use super::summary::operation_title;
use super::{PageRequest, link};

/// Configurations of a step whose values are shown.
const MAX_CONFIGS: usize = 50;

#[derive(Debug, Template)]
#[template(path = "change_steps.html")]
pub(super) struct ChangeSteps {
    group: String,
    steps: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    view: ChangeStepView,
    releases: Vec<ReleaseLinks>,
    /// What the operations of a dry run would do.
    plans: Vec<String>,
    /// What a person still has to do.
    notes: Vec<Advice>,
    configs: Vec<ConfigChange>,
    /// Number of configurations that are not shown.
    more: usize,
}

#[derive(Debug)]
struct ReleaseLinks {
    plugin: String,
    operation: String,
    diff: Option<String>,
}

impl ChangeSteps {
    /// `details` has one entry for each step, or none if the leader did not answer.
    pub fn new(change: &ChangeView, details: &[ChangeStepDetails], request: &PageRequest) -> Self {
        let unknown = ChangeStepDetails::default();
        let steps = change.steps.iter().enumerate().map(|(index, view)| {
            Step::new(
                view,
                details.get(index).unwrap_or(&unknown),
                &change.group,
                request,
            )
        });
        Self {
            group: change.group.clone(),
            steps: steps.collect(),
        }
    }
}

impl Step {
    fn new(
        view: &ChangeStepView,
        details: &ChangeStepDetails,
        group: &str,
        request: &PageRequest,
    ) -> Self {
        let releases = view.releases.iter().map(|release| ReleaseLinks {
            plugin: release.plugin.clone(),
            operation: link::operation(&release.operation),
            diff: request.link_diff(
                &release.plugin,
                group,
                &release.from_digest,
                &release.to_digest,
            ),
        });
        let is_rolled_back = view.state == ChangeStepState::Failed;
        Self {
            view: view.clone(),
            releases: releases.collect(),
            plans: details
                .operations
                .iter()
                .filter_map(describe_plan)
                .collect(),
            notes: details
                .operations
                .iter()
                .filter(|accepted| !is_rolled_back && !accepted.note.is_empty())
                .map(|accepted| Advice::new(&accepted.note))
                .collect(),
            configs: details.configs.iter().take(MAX_CONFIGS).cloned().collect(),
            more: details.configs.len().saturating_sub(MAX_CONFIGS),
        }
    }

    fn badge(&self) -> StateBadge<'_> {
        let (tone, symbol) = match ChangeStepState::parse(&self.view.state) {
            Some(ChangeStepState::Pending) => (Tone::Idle, "○"),
            Some(ChangeStepState::Running) => (Tone::Busy, "◐"),
            Some(ChangeStepState::Succeeded) => (Tone::Good, "✔"),
            Some(ChangeStepState::Partial) => (Tone::Warn, "▲"),
            Some(ChangeStepState::Failed) => (Tone::Bad, "✖"),
            Some(ChangeStepState::Skipped) => (Tone::Idle, "–"),
            None => (Tone::Idle, "?"),
        };
        StateBadge {
            tone,
            symbol,
            text: &self.view.state,
        }
    }
}

/// What the operation of a dry run would do; `None` for an operation that exists.
pub(super) fn describe_plan(accepted: &OperationAccepted) -> Option<String> {
    if let Some(removal) = &accepted.preview {
        return Some(preview::describe_removal(removal));
    }
    let plan = accepted
        .operation
        .as_ref()
        .filter(|operation| operation.id.is_empty())?;
    let mut text = operation_title(plan);
    if !plan.previous_version.is_empty() {
        text += &format!(" from {}", plan.previous_version);
    }
    let nodes = plan.steps.iter().map(|step| step.nodes.len()).max();
    Some(format!(
        "{text} on {}",
        plural::count(nodes.unwrap_or_default(), "node")
    ))
}

/// For the template: a value of a configuration, which is JSON.
fn format_value(json: &str) -> String {
    match json {
        "" | "null" => "not set".to_owned(),
        _ => clip(json),
    }
}
