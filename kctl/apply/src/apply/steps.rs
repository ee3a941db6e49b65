//! Turns a plan of `kctl apply` into steps: install releases, write configurations, and remove
//! plugins. In that order, a plugin that replaces another works before the other goes.

use std::collections::BTreeSet;

use kctl_client::options::{AcceptArg, RolloutArgs};
use kctl_install::check::CheckedPlugin;
use kctl_install::install;
use kctl_install::options::InstallOptions;
use kctl_protocol::attention::join_names;
use kctl_protocol::proto::v1::{
    ChangeStepRequest, ConfigChange, ConfigStepRequest, PluginConfig, RemoveRequest, UnplannedField,
};
use kctl_state::state::batch::MAX_BATCH;

use super::configs::list_accepted;
use crate::args::ApplyArgs;
use crate::files::MergedDeckFiles;
use crate::plan::ApplyPlan;
use crate::plan::releases::build_removal;
use crate::plugin_diff::Install;
use crate::plugins::PluginChanges;
use crate::problem::ONLY_INSTALLED;

pub(super) enum Step<'a> {
    Install(&'a [CheckedPlugin]),
    /// A release that rejects Kong's present values needs the new ones before its install.
    ConfigureFirst(Box<ConfigStep>),
    Configure(Box<ConfigStep>),
    Remove(Vec<RemoveRequest>),
}

pub(super) struct ConfigStep {
    pub files: MergedDeckFiles,
    pub request: ConfigStepRequest,
}

impl Step<'_> {
    pub fn to_request(&self, options: &InstallOptions) -> ChangeStepRequest {
        let mut request = ChangeStepRequest::default();
        match self {
            Self::Install(plugins) => request.installs = install::build_step(plugins, options),
            Self::ConfigureFirst(step) | Self::Configure(step) => {
                request.configs = Some(step.request.clone())
            }
            Self::Remove(removals) => request.removals.clone_from(removals),
        }
        request
    }

    pub fn describe(&self) -> String {
        match self {
            Self::Install(plugins) => {
                let names: Vec<_> = plugins.iter().map(CheckedPlugin::name).collect();
                format!("install {}", join_names(&names))
            }
            Self::ConfigureFirst(_) | Self::Configure(_) => "write the configurations".to_owned(),
            Self::Remove(removals) => {
                let names: Vec<_> = removals.iter().map(|removal| &removal.plugin).collect();
                format!("remove {}", join_names(&names))
            }
        }
    }
}

pub(super) fn list<'a>(
    files: &MergedDeckFiles,
    changes: &'a PluginChanges,
    plan: &ApplyPlan,
    args: &ApplyArgs,
) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    if let Some(early_files) = &plan.before_installs {
        let step = plan_configs(early_files, plan, args, |plugin| {
            let mut installs = plan.report.installs.iter();
            installs.any(|install| install.values_first && install.plugin == *plugin)
        });
        steps.push(Step::ConfigureFirst(step));
    }
    steps.extend(changes.installs.chunks(MAX_BATCH).map(Step::Install));

    if !files.has_only_plugins() && !plan.is_read_only {
        // A removal deletes the configurations of its plugin itself.
        let mut step = plan_configs(files, plan, args, |plugin| {
            !changes.removals.contains(plugin)
        });
        if !changes.installs.is_empty() {
            // If this step fails, tell the user that the installs before it are done.
            step.files.failure_note = ONLY_INSTALLED;
        }
        steps.push(Step::Configure(step));
    }
    for names in changes.removals.chunks(MAX_BATCH) {
        let removals = names.iter().map(|name| build_removal(changes, name));
        steps.push(Step::Remove(removals.collect()));
    }
    steps
}

/// Builds the step that writes `files`, with the part of the plan that `includes_plugin` selects.
///
/// If the user has reviewed the plan, the step may make only the changes that it showed
/// (`planned`), and edit the fields that it could not compare with Kong (`unplanned`).
fn plan_configs(
    files: &MergedDeckFiles,
    plan: &ApplyPlan,
    args: &ApplyArgs,
    includes_plugin: impl Fn(&String) -> bool,
) -> Box<ConfigStep> {
    // `plan.uncompared` names the plugins whose new schemas are known only after the install.
    let uncompared = files
        .request
        .configs
        .iter()
        .filter(|config| plan.uncompared.contains(&config.plugin));
    let mut planned = plan.changes.clone();
    planned.extend(uncompared.map(to_placeholder));
    planned.retain(|change| includes_plugin(&change.plugin));

    let mut unplanned = list_whole_plugins(&plan.uncompared);
    // Nor could the plan compare the schema fields that an install changes.
    for install in &plan.report.installs {
        unplanned.extend(install.fields.iter().map(|field| UnplannedField {
            plugin: install.plugin.clone(),
            path: field.path.clone(),
        }));
    }
    unplanned.retain(|field| includes_plugin(&field.plugin));

    let mut rollout = args.plugins.rollout.clone();
    // A downgrade brings old faults back, and no rehearsal may block that way back.
    if plan.report.installs.iter().any(Install::is_downgrade) {
        rollout.accept.push(AcceptArg::Rehearsal);
    }

    // The user has confirmed the plan at the prompt, or has passed a saved one.
    let is_reviewed = !args.flow.yes || args.plan.is_some();
    Box::new(ConfigStep {
        files: MergedDeckFiles {
            has_other_steps: true,
            ..files.clone()
        },
        request: ConfigStepRequest {
            planned,
            only_planned: is_reviewed,
            unplanned,
            ..build_unreviewed(files, &rollout)
        },
    })
}

/// Builds a request to write `files` that no plan restricts.
pub(super) fn build_unreviewed(
    files: &MergedDeckFiles,
    rollout: &RolloutArgs,
) -> ConfigStepRequest {
    ConfigStepRequest {
        configs: Some(files.request.clone()),
        variable_values: files.env_values.list_used_in(&files.request),
        no_traffic_check: rollout.watch.no_traffic_check,
        max_watch_ms: rollout.watch.limit.max_watch_ms,
        accept: list_accepted(rollout),
        planned: files.request.configs.iter().map(to_placeholder).collect(),
        ..ConfigStepRequest::default()
    }
}

/// Stands for a configuration whose differences are unknown, so that the change can name its
/// plugin.
fn to_placeholder(config: &PluginConfig) -> ConfigChange {
    ConfigChange {
        plugin: config.plugin.clone(),
        ..ConfigChange::default()
    }
}

/// An empty path stands for all fields of the plugin.
pub(super) fn list_whole_plugins(plugins: &BTreeSet<String>) -> Vec<UnplannedField> {
    plugins
        .iter()
        .map(|plugin| UnplannedField {
            plugin: plugin.clone(),
            path: String::new(),
        })
        .collect()
}
