//! Runs the steps in Konnect before and after a command changes the nodes.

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

/// What a command does without Konnect. It is boxed, because such futures are large.
pub type CommandWork<'a> = Pin<Box<dyn Future<Output = CommandOutcome> + 'a>>;

impl KonnectPlan<'_> {
    pub async fn run_around(&self, work: CommandWork<'_>) -> CommandOutcome {
        let session = match &self.session {
            Some(session) if !session.flow.dry_run => session,
            _ => return work.await,
        };
        let mut begun = Vec::new();
        for plugin in self
            .plugins
            .iter()
            .filter(|plugin| plugin.begins_in_konnect())
        {
            begun.push(plugin.plugin.as_str());
            until_ctrl_c(session.ctx, Box::pin(prepare(session, plugin)))
                .await
                .inspect_err(|_| name_way_back(session, &begun))?;
        }

        let outcome = work.await;
        if matches!(outcome, Err(CliError::Interrupted | CliError::Unfinished)) {
            session.warn("Konnect's schemas follow only if you repeat the command".to_owned());
            return outcome;
        }
        let mut completion = Ok(());
        for plugin in &self.plugins {
            let result =
                until_ctrl_c(session.ctx, Box::pin(complete(session, plugin, &outcome))).await;
            if matches!(result, Err(CliError::Interrupted)) {
                return result;
            }
            if let Err(CliError::Fault(fault)) = &result {
                let name = &plugin.plugin;
                let command = session.suggest_upload(name);
                session.warn(format!(
                    "Konnect may lack the schema of the running {name} ({}); to upload it: {command}",
                    fault.code
                ));
            }
            completion = completion.and(result);
        }
        outcome.and(completion)
    }
}

fn name_way_back(session: &KonnectSession<'_>, plugins: &[&str]) {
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
            (KonnectStep::CheckConfigurations, _) => session.ensure_unconfigured(plugin).await?,
            (KonnectStep::WaitForDataPlanes, _) => {
                session.wait_for_data_planes().await?;
                session.report("the data planes are current");
            }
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
    let settled = view.as_ref().filter(|view| view.operation.is_empty());
    let is_upload_planned = planned.steps.last() == Some(&KonnectStep::PutSchema);
    match (&planned.goal, settled) {
        (KonnectGoal::Release(package), Some(view))
            if view.digest == package.digest().to_string() =>
        {
            if is_upload_planned {
                upload_if_everywhere(session, view, package).await?;
            }
        }
        // A rejected command changes nothing.
        (KonnectGoal::Installed, Some(view))
            if matches!(outcome, Ok(()) | Err(CliError::OperationFailed)) =>
        {
            follow_release(session, view).await?;
        }
        // The nodes have kept the former release, so Konnect returns to it too.
        (_, Some(view)) if outcome.is_err() && planned.begins_in_konnect() => {
            follow_release(session, view).await?;
        }
        (goal, _) => {
            let may_need_upload =
                is_upload_planned || (matches!(goal, KonnectGoal::Installed) && view.is_some());
            if outcome.is_ok() && may_need_upload {
                warn_of_pending_upload(session, &planned.plugin);
            }
        }
    }
    Ok(())
}

async fn follow_release(session: &KonnectSession<'_>, view: &PluginView) -> CommandOutcome {
    let package = session.download(view).await?;
    if session.compare_schema(&package).await? == SchemaState::Same {
        return Ok(());
    }
    session.lint(&package, None)?;
    upload_if_everywhere(session, view, &package).await
}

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
    let Package {
        plugin, version, ..
    } = package;
    session
        .konnect()
        .await?
        .put_schema(plugin.as_str(), schema_text(package))
        .await?;
    session.report(&format!("uploaded the schema of {plugin} {version}"));
    Ok(())
}

async fn delete_schema(session: &KonnectSession<'_>, plugin: &str) -> CommandOutcome {
    if let Err(fault) = session.konnect().await?.delete_schema(plugin).await {
        // Konnect's refusal does not name a configuration that was created after the scan.
        session.ensure_unconfigured(plugin).await?;
        return Err(fault.into());
    }
    session.report(&format!("deleted the schema of {plugin}"));
    Ok(())
}

/// Konnect applies a new schema to a configuration only when that is written.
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
