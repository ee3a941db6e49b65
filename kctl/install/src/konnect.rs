//! Turns installs and removals into goals for Konnect.

use kctl_client::client::PluginApi;
use kctl_client::options::FlowArgs;
use kctl_client::progress::{has_stopped, verdict};
use kctl_client::request::new_request_id;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_konnect::execute::CommandWork;
use kctl_konnect::plan::{KonnectGoal, KonnectGoals, KonnectPlan, ReleaseChecks};
use kctl_konnect::session::KonnectSession;
use kctl_konnect::settings::applies_to;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::{OperationAccepted, OperationView, RemoveRequest};

use crate::check::CheckedPlugin;
use crate::install;
use crate::operation::follow_operations;
use crate::options::InstallOptions;

pub async fn around_install(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    work: CommandWork<'_>,
) -> CommandOutcome {
    let Some(session) = KonnectSession::open(ctx, &options.request.group, &options.flow).await?
    else {
        return work.await;
    };
    let goals = list_releases(plugins);
    let running = find_started(&session, &goals).await?;
    let plan = KonnectPlan::make(session, goals, read_checks(options)).await?;
    if !running.is_empty() {
        return plan
            .run_around(Box::pin(join_installs(ctx, running, &options.flow, work)))
            .await;
    }
    if plan.begins_in_konnect() {
        install::request_dry_run(ctx, plugins, options).await?;
    }
    plan.run_around(work).await
}

/// `work` still runs afterwards: it may name more nodes, or write a lock file.
async fn join_installs(
    ctx: &CommandContext,
    running: Vec<OperationAccepted>,
    flow: &FlowArgs,
    work: CommandWork<'_>,
) -> CommandOutcome {
    if flow.detach || flow.dry_run {
        return install::follow_started(ctx, running, flow).await;
    }
    let ended = follow_operations(ctx, &running, flow).await?;
    verdict::ensure_all_succeeded(&ctx.client, &ended)?;
    work.await
}

/// For a command that chooses no release, but may have to finish an interrupted one.
pub async fn around_installed(
    ctx: &CommandContext,
    group: &str,
    plugins: impl IntoIterator<Item = &String>,
    flow: &FlowArgs,
    work: CommandWork<'_>,
) -> CommandOutcome {
    let Some(session) = KonnectSession::open(ctx, group, flow).await? else {
        return work.await;
    };
    let plan =
        KonnectPlan::make(session, list_installed(plugins), ReleaseChecks::default()).await?;
    plan.run_around(work).await
}

/// Also returns the operations of an interrupted run of the same command.
pub async fn plan_removals<'a>(
    ctx: &'a CommandContext,
    group: &str,
    requests: &[RemoveRequest],
    flow: &'a FlowArgs,
) -> CommandOutcome<(KonnectPlan<'a>, Vec<OperationAccepted>)> {
    let Some(session) = KonnectSession::open(ctx, group, flow).await? else {
        return Ok(Default::default());
    };
    let goals = requests
        .iter()
        .map(|request| (request.plugin.clone(), KonnectGoal::Absent))
        .collect();
    let running = find_started(&session, &goals).await?;
    let plan = KonnectPlan::make(session, goals, ReleaseChecks::default()).await?;
    if running.is_empty() && plan.begins_in_konnect() {
        for request in requests {
            let dry_run = RemoveRequest {
                request_id: new_request_id(),
                dry_run: true,
                ..request.clone()
            };
            ctx.client.unary(PluginApi::remove, dry_run).await?;
        }
    }
    Ok((plan, running))
}

/// Corrects what the leader says about the control plane, because it does not know the settings.
pub fn adapt_answer(answer: &mut OperationAccepted) {
    let Some(view) = &answer.operation else {
        return;
    };
    if !applies_to(&view.group) {
        return;
    }
    if view.kind == OperationKind::Install {
        answer.note = "Configure it once Konnect has its schema.".to_owned();
    } else if view.kind == OperationKind::Upgrade {
        answer.note.clear();
    } else if let Some(preview) = &mut answer.preview {
        // The command would have stopped if the plugin had configurations.
        preview.unknown = None;
    }
}

pub fn read_checks(options: &InstallOptions) -> ReleaseChecks<'_> {
    ReleaseChecks {
        force_config: options.request.force_config,
        lint: Some(&options.lint),
    }
}

pub fn list_releases(plugins: &[CheckedPlugin]) -> KonnectGoals {
    let packages = plugins
        .iter()
        .map(|plugin| Box::new(plugin.package.clone()));
    packages
        .map(|package| (package.plugin.to_string(), KonnectGoal::Release(package)))
        .collect()
}

pub fn list_installed<'a>(plugins: impl IntoIterator<Item = &'a String>) -> KonnectGoals {
    plugins
        .into_iter()
        .map(|plugin| (plugin.clone(), KonnectGoal::Installed))
        .collect()
}

/// The running operations that lead to the goals. Empty if any goal needs a new operation.
async fn find_started(
    session: &KonnectSession<'_>,
    goals: &KonnectGoals,
) -> CommandOutcome<Vec<OperationAccepted>> {
    let mut running = Vec::new();
    for (plugin, goal) in goals {
        let wanted_digest = match goal {
            KonnectGoal::Release(package) => Some(package.digest().to_string()),
            KonnectGoal::Installed | KonnectGoal::Absent => None,
        };
        let coming_digest = match session.find_operation(plugin).await? {
            Some(view) if has_stopped(&view) => return Ok(Vec::new()),
            Some(view) => {
                let digest = (view.kind != OperationKind::Remove).then(|| view.digest.clone());
                running.push(to_answer(view));
                digest
            }
            None => session.find_plugin(plugin).await?.map(|view| view.digest),
        };
        if coming_digest != wanted_digest {
            return Ok(Vec::new());
        }
    }
    if !running.is_empty() {
        session.warn("joining the running operation, which keeps its own options".to_owned());
    }
    Ok(running)
}

fn to_answer(view: OperationView) -> OperationAccepted {
    OperationAccepted {
        operation: Some(view),
        ..OperationAccepted::default()
    }
}
