//! The steps of a change with their releases and values, for its page.

use askama::Template;
use kctl_protocol::change::ChangeStepState;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{ChangeStepDetails, ChangeStepView, ChangeView, ConfigChange};
use kctl_protocol::report::change::mark_step;

use super::advice::Advice;
use super::badge::StateBadge;
use super::frame::clip;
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

    /// What a person still has to do.
    notes: Vec<Advice>,
    configs: Vec<ConfigChange>,
    /// Number of configurations that are not shown.
    more: usize,
}

#[derive(Debug)]
struct ReleaseLinks {
    plugin: String,
    progress: String,
    diff: Option<String>,
}

impl ChangeSteps {
    /// `details` has one entry for each step, or none if the leader did not answer.
    pub fn new(change: &ChangeView, details: &[ChangeStepDetails], request: &PageRequest) -> Self {
        let unknown = ChangeStepDetails::default();
        let steps = change.steps.iter().enumerate().map(|(index, view)| {
            let details = details.get(index).unwrap_or(&unknown);
            Step::new(view, details, change, request)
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
        change: &ChangeView,
        request: &PageRequest,
    ) -> Self {
        let releases = view.releases.iter().map(|release| ReleaseLinks {
            plugin: release.plugin.clone(),
            progress: link::progress(&change.group, change.id, &release.plugin),
            diff: request.link_diff(
                &release.plugin,
                &change.group,
                &release.from_digest,
                &release.to_digest,
            ),
        });
        let is_rolled_back = view.state == ChangeStepState::Failed;
        Self {
            view: view.clone(),
            releases: releases.collect(),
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
        StateBadge::marked(mark_step(&self.view.state), &self.view.state)
    }
}

/// For the template: a value of a configuration, which is JSON.
fn format_value(json: &str) -> String {
    match json {
        "" | "null" => "not set".to_owned(),
        _ => clip(json),
    }
}
