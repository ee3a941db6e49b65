//! Turns a plan of `kctl apply` into steps: install releases, write configurations, and remove
//! plugins. In that order, a plugin that replaces another works before the other goes.

use std::collections::BTreeSet;

use kctl_client::options::{RolloutArgs, name_accepted};
use kctl_install::install;
use kctl_protocol::proto::v1::{
    ChangeStepRequest, ConfigChange, ConfigStepRequest, PluginConfig, UnplannedField,
};
use kctl_state::state::batch::MAX_BATCH;

use crate::args::ApplyArgs;
use crate::files::MergedDeckFiles;
use crate::plan::ApplyPlan;
use crate::plan::releases::build_removal;
use crate::plugins::PluginChanges;

pub(super) fn list(
    files: &MergedDeckFiles,
    changes: &PluginChanges,
    plan: &ApplyPlan,
    args: &ApplyArgs,
) -> Vec<ChangeStepRequest> {
    let mut steps = Vec::new();
    // A release that rejects Kong's present values needs the new ones before its install.
    if let Some(early_files) = &plan.before_installs {
        steps.push(plan_configs(early_files, plan, args, |plugin| {
            let mut installs = plan.report.installs.iter();
            installs.any(|install| install.values_first && install.plugin == *plugin)
        }));
    }
    for plugins in changes.installs.chunks(MAX_BATCH) {
        steps.push(ChangeStepRequest {
            installs: install::build_step(plugins, &changes.options),
            ..ChangeStepRequest::default()
        });
    }
    if !files.has_only_plugins() && !plan.is_read_only {
        // A removal deletes the configurations of its plugin itself.
        steps.push(plan_configs(files, plan, args, |plugin| {
            !changes.removals.contains(plugin)
        }));
    }
    for names in changes.removals.chunks(MAX_BATCH) {
        let removals = names.iter().map(|name| build_removal(changes, name));
        steps.push(ChangeStepRequest {
            removals: removals.collect(),
            ..ChangeStepRequest::default()
        });
    }
    steps
}

/// Adds these values of `--accept` to every step.
pub(super) fn accept(steps: &mut [ChangeStepRequest], effects: &[String]) {
    for step in steps {
        let installs = step.installs.iter_mut().map(|install| &mut install.policy);
        let removals = step.removals.iter_mut().map(|removal| &mut removal.policy);
        let of_policies = installs
            .chain(removals)
            .flatten()
            .map(|policy| &mut policy.accept);
        for accepted in of_policies.chain(step.configs.as_mut().map(|step| &mut step.accept)) {
            accepted.extend_from_slice(effects);
        }
    }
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
) -> ChangeStepRequest {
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

    // The user has confirmed the plan at the prompt, or has passed a saved one.
    let is_reviewed = !args.flow.yes || args.plan.is_some();
    ChangeStepRequest {
        configs: Some(ConfigStepRequest {
            planned,
            only_planned: is_reviewed,
            unplanned,
            ..build_unreviewed(files, &args.plugins.rollout)
        }),
        ..ChangeStepRequest::default()
    }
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
        accept: name_accepted(&rollout.accept),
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
