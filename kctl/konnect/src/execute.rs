//! Runs the planned steps in Konnect before and after a command changes the nodes.
//!
//! Konnect stores a schema for each custom plugin. It must match the release on the nodes, because
//! a data plane rejects its whole configuration for one unknown field.

use std::pin::Pin;

use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::{CliError, CommandOutcome};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::PluginView;

use crate::order::{KonnectStep, SchemaState};
use crate::plan::{KonnectGoal, KonnectPlan, PluginSteps, describe_misfits};
use crate::release::{find_misfits, schema_text};
use crate::session::KonnectSession;

/// The command's own work: changing the nodes. It is boxed, because such futures are large.
pub type CommandWork<'a> = Pin<Box<dyn Future<Output = CommandOutcome> + 'a>>;

impl KonnectPlan<'_> {
    /// Runs the steps that come before the nodes change, then `work`, then the final uploads.
    /// Without Konnect, and in a dry run, only `work` runs.
    pub async fn run_around(&self, work: CommandWork<'_>) -> CommandOutcome {
        let session = match &self.session {
            Some(session) if !session.flow.dry_run => session,
            _ => return work.await,
        };

        let mut begun = Vec::new();
        for planned in self.plugins.iter().filter(|p| p.begins_in_konnect()) {
            begun.push(planned.plugin.as_str());
            until_ctrl_c(session.ctx, Box::pin(prepare(session, planned)))
                .await
                .inspect_err(|_| warn_of_changed_schemas(session, &begun))?;
        }

        let outcome = work.await;
        // The operation goes on without this command, so the nodes' final release is unknown.
        if matches!(outcome, Err(CliError::Interrupted | CliError::Unfinished)) {
            session.warn("Konnect's schemas follow only if you repeat the command".to_owned());
            return outcome;
        }

        // A failure for one plugin does not stop the others. The command returns the first error.
        let mut completion = Ok(());
        for planned in &self.plugins {
            let result =
                until_ctrl_c(session.ctx, Box::pin(complete(session, planned, &outcome))).await;
            match &result {
                Err(CliError::Interrupted) => return result,
                Err(CliError::Fault(fault)) => warn_of_failure(session, &planned.plugin, fault),
                _ => {}
            }
            completion = completion.and(result);
        }
        outcome.and(completion)
    }
}

fn warn_of_failure(session: &KonnectSession<'_>, plugin: &str, fault: &Fault) {
    let command = session.suggest_upload(plugin);
    session.warn(format!(
        "Konnect may lack the schema of the running {plugin} ({}); to upload it: {command}",
        fault.code
    ));
}

fn warn_of_changed_schemas(session: &KonnectSession<'_>, plugins: &[&str]) {
    for plugin in plugins {
        session.warn(format!(
            "Konnect's schema of {plugin} may have changed already; to give up and restore it: {}",
            session.suggest_upload(plugin)
        ));
    }
}

/// Runs the steps before [`KonnectStep::ChangeNodes`].
async fn prepare(session: &KonnectSession<'_>, planned: &PluginSteps) -> CommandOutcome {
    let plugin = &planned.plugin;
    for step in &planned.steps {
        match (step, &planned.goal) {
            (KonnectStep::PutSchema, KonnectGoal::Release(package)) => {
                upload(session, package).await?
            }
            (KonnectStep::DeleteSchema, _) => delete_schema(session, plugin).await?,
            (KonnectStep::CheckConfigurations, KonnectGoal::Release(package)) => {
                ensure_fit(session, package).await?
            }
            // The only other goal with this step is a removal.
            (KonnectStep::CheckConfigurations, _) => session.ensure_unconfigured(plugin).await?,
            (KonnectStep::WaitForDataPlanes, _) => {
                session.wait_for_data_planes().await?;
                session.report("the data planes are current");
            }
            // Without a release in the goal, `complete` uploads the one that the nodes end up with.
            (KonnectStep::ChangeNodes | KonnectStep::PutSchema, _) => break,
        }
    }
    Ok(())
}

/// Gives Konnect the schema of the release that the nodes have ended up with.
async fn complete(
    session: &KonnectSession<'_>,
    planned: &PluginSteps,
    outcome: &CommandOutcome,
) -> CommandOutcome {
    let view = session.find_plugin(&planned.plugin).await?;
    // Only an upload that is the last step is left; `prepare` has made any earlier one.
    let is_upload_planned = planned.steps.last() == Some(&KonnectStep::PutSchema);
    let wants_any_release = matches!(planned.goal, KonnectGoal::Installed);

    // The nodes' release is final only if no operation is changing the plugin.
    if let Some(view) = &view
        && view.operation.is_empty()
    {
        if let KonnectGoal::Release(package) = &planned.goal
            && view.digest == package.digest().to_string()
        {
            if is_upload_planned {
                upload_if_everywhere(session, view, package).await?;
            }
            return Ok(());
        }

        // Any other error means that the command was rejected, and the nodes are unchanged.
        let has_run = matches!(outcome, Ok(()) | Err(CliError::OperationFailed));
        // `prepare` has changed Konnect, but the nodes have kept the former release.
        let must_restore = outcome.is_err() && planned.begins_in_konnect();
        if (wants_any_release && has_run) || must_restore {
            return upload_running_schema(session, view).await;
        }
    }

    // The command may have succeeded before its operation has ended, as with `--detach`.
    let may_need_upload = is_upload_planned || (wants_any_release && view.is_some());
    if outcome.is_ok() && may_need_upload {
        warn_of_pending_upload(session, &planned.plugin);
    }
    Ok(())
}

/// Uploads the schema of the release that the group runs, unless Konnect has it already.
async fn upload_running_schema(session: &KonnectSession<'_>, view: &PluginView) -> CommandOutcome {
    let package = session.download(view).await?;
    if session.compare_schema(&package).await? == SchemaState::Same {
        return Ok(());
    }
    session.lint(&package, None)?;
    upload_if_everywhere(session, view, &package).await
}

/// Uploads only if every node runs the release. An install on some nodes is the user's choice, and
/// only gets a warning. A node that has missed the release is an error.
async fn upload_if_everywhere(
    session: &KonnectSession<'_>,
    view: &PluginView,
    package: &Package,
) -> CommandOutcome {
    if !session.targets_all_nodes(view).await? {
        warn_of_pending_upload(session, &view.name);
        return Ok(());
    }
    if view.nodes_enabled < view.nodes_total {
        session.warn(format!(
            "{} runs on {} of {} nodes; repair or decommission the others: kctl node list",
            view.name, view.nodes_enabled, view.nodes_total
        ));
        warn_of_pending_upload(session, &view.name);
        return Err(CliError::OperationFailed);
    }
    upload(session, package).await
}

fn warn_of_pending_upload(session: &KonnectSession<'_>, plugin: &str) {
    session.warn(format!(
        "the schema of {plugin} is not uploaded to Konnect, because not all nodes run the release \
         yet. Later, run: {}",
        session.suggest_upload(plugin)
    ));
}

async fn upload(session: &KonnectSession<'_>, package: &Package) -> CommandOutcome {
    let plugin = package.plugin.as_str();
    let version = &package.version;
    let konnect = session.konnect().await?;
    konnect.put_schema(plugin, schema_text(package)).await?;
    session.report(&format!("uploaded the schema of {plugin} {version}"));
    Ok(())
}

async fn delete_schema(session: &KonnectSession<'_>, plugin: &str) -> CommandOutcome {
    if let Err(fault) = session.konnect().await?.delete_schema(plugin).await {
        // The cause may be a new configuration. Konnect's error would not name it; this one does.
        session.ensure_unconfigured(plugin).await?;
        return Err(fault.into());
    }
    session.report(&format!("deleted the schema of {plugin}"));
    Ok(())
}

/// Fails if a stored configuration has fields that the release lacks. The upload does not remove
/// them: Konnect applies a new schema to a configuration only when the user writes that again.
async fn ensure_fit(session: &KonnectSession<'_>, package: &Package) -> CommandOutcome {
    let plugin = package.plugin.as_str();
    let configurations = session.konnect().await?.list_configurations(plugin).await?;
    let misfits = find_misfits(&configurations, None, package)?;
    if misfits.is_empty() {
        return Ok(());
    }
    let objection = describe_misfits(session, package, misfits);
    let message = format!("Konnect has the schema, but the nodes are unchanged: {objection}");
    let hint = "write them again without these fields, and repeat the command";
    Err(Fault::new(Code::KONNECT_CONFIGS_OUTDATED, message)
        .hint(hint)
        .into())
}
