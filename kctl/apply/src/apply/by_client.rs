//! Runs the steps of an `apply` from this command, one after the other. That is needed for a leader
//! below feature level 6, and enough for a plan whose only step writes configurations.

use kctl_client::client::PluginApi;
use kctl_client::options::FlowArgs;
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::request::new_request_id;
use kctl_client::{CommandOutcome, plain_note};
use kctl_install::install;
use kctl_kong_config::prune::spare_configs_of_removals;
use kctl_kong_config::review::covers;
use kctl_protocol::proto::v1::{ApplyConfigsRequest, RemoveBatchRequest};

use super::configs::{build_request, write_configs};
use super::results::Results;
use super::steps::{ConfigStep, Step};
use crate::args::ApplyArgs;
use crate::change::compare;
use crate::plugins::PluginChanges;
use crate::problem::outdated;

pub(super) struct Runner<'a> {
    pub changes: &'a PluginChanges,
    /// The hash by which a repeated command finds this change. `None` if the leader is below
    /// feature level 6.
    pub intent: Option<&'a str>,
    pub args: &'a ApplyArgs,
}

impl Runner<'_> {
    pub async fn run(&self, results: &mut Results<'_>, steps: &[Step<'_>]) -> CommandOutcome {
        let ctx = results.ctx;
        for (index, step) in steps.iter().enumerate() {
            let later_steps = &steps[index + 1..];
            let mut flow = self.args.flow.clone();
            // Only the last step may detach, because each step must wait for the one before it.
            flow.detach &= later_steps.is_empty();
            let work = Box::pin(self.run_step(results, step, flow));
            until_ctrl_c(ctx, work)
                .await
                .inspect_err(|_| print_unstarted(later_steps))?;
        }
        Ok(())
    }

    async fn run_step(
        &self,
        results: &mut Results<'_>,
        step: &Step<'_>,
        mut flow: FlowArgs,
    ) -> CommandOutcome {
        let ctx = results.ctx;
        match step {
            Step::Install(plugins) => {
                let accepted =
                    install::upload_and_start(ctx, plugins, &self.changes.fresh_options()).await?;
                results.follow_operations(accepted.operations, &flow).await
            }
            Step::ConfigureFirst(step) => {
                // Keep `--request-id` for `Step::Configure`: a second use would count as a retry.
                flow.request_id = None;
                self.write_step(results, step, flow).await
            }
            Step::Configure(step) => self.write_step(results, step, flow).await,
            Step::Remove(removals) => {
                let request = RemoveBatchRequest {
                    // Each batch needs a new id, or the leader would take it for a retry.
                    request_id: new_request_id(),
                    removals: removals.clone(),
                    dry_run: false,
                };
                let accepted = ctx.client.unary(PluginApi::remove_batch, request).await?;
                results.follow_operations(accepted.operations, &flow).await
            }
        }
    }

    async fn write_step(
        &self,
        results: &mut Results<'_>,
        step: &ConfigStep,
        mut flow: FlowArgs,
    ) -> CommandOutcome {
        let mut files = step.files.clone();
        // Only a leader below level 6 leaves a plan of several steps to this command.
        let is_below_level_six = self.intent.is_none();
        files.has_other_steps = is_below_level_six;
        // A removal must delete its plugin's configurations itself, so that its undo restores them.
        // `--prune` would delete them first, so name the other deletions instead.
        let removals = &self.changes.removals;
        if !removals.is_empty() && files.request.prune {
            let mut due = compare(results.ctx, &files.request).await?.changes;
            files.request.prune = false;
            files.request.delete = spare_configs_of_removals(&mut due, removals);
        }

        // The fingerprint, a hash of Kong's state, makes the leader write exactly the compared
        // changes. An empty one turns that check off.
        let mut fingerprint = String::new();
        let shown_changes = &step.request.planned;
        let uncompared_fields = &step.request.unplanned;
        if step.request.only_planned {
            // Compare again, because the installs can take hours.
            let comparison = compare(results.ctx, &files.request).await?;
            if covers(shown_changes, uncompared_fields, &comparison.changes) {
                fingerprint = comparison.fingerprint;
                // The user has confirmed these changes. Ask again only if the plan compared no
                // field of some plugin, which an empty path stands for.
                let has_uncompared_plugins =
                    uncompared_fields.iter().any(|field| field.path.is_empty());
                flow.yes |= !has_uncompared_plugins;
            } else if self.args.plan.is_some() {
                // A saved plan must not write changes that it did not show.
                return Err(outdated("the configurations in Kong").into());
            }
        }
        let request = ApplyConfigsRequest {
            fingerprint,
            ..build_request(&files, &self.args.plugins.rollout, self.intent)
        };
        write_configs(results, &files, request, &flow).await
    }
}

fn print_unstarted(steps: &[Step<'_>]) {
    if !steps.is_empty() {
        let tasks: Vec<_> = steps.iter().map(Step::describe).collect();
        plain_note!(
            "▲ These steps start only if you run apply again: {}.",
            tasks.join("; ")
        );
    }
}
