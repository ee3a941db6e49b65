//! Keeps Konnect in step with installs and removals, for a group whose control plane is Konnect.
//!
//! Konnect holds a copy of each plugin's schema. A goal says which release that copy must match in
//! the end. A [`KonnectPlan`] changes the copies before and after `work`, the command's own change
//! of the nodes. For any other group there is no [`KonnectSession`], and only `work` runs.

use kctl_client::client::PluginApi;
use kctl_client::options::FlowArgs;
use kctl_client::progress::{is_paused_as_requested, verdict};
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
    // Change nothing in Konnect for an install that the leader would reject.
    if plan.begins_in_konnect() {
        install::request_dry_run(ctx, plugins, options).await?;
    }
    plan.run_around(work).await
}

/// Follows the installs that an interrupted run of the command has started. `work` still runs
/// afterwards: it may name more nodes, or write a lock file.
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

/// Makes Konnect match the releases that the group runs after `work`. An interrupted install may
/// have left an old schema there.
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

/// Plans the deletion of the schemas. Also returns the removals that an interrupted run of the same
/// command has started.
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
    // Change nothing in Konnect for a removal that the leader would reject.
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

/// Corrects the leader's advice about Kong's control plane. Only the command line knows that this
/// is Konnect, and that kctl updates it.
pub fn adapt_for_konnect(answer: &mut OperationAccepted) {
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
        // The leader cannot see the configurations of a plugin to remove. kctl has asked Konnect,
        // and would have stopped if there were any.
        preview.unknown = None;
    }
}

pub fn read_checks(options: &InstallOptions) -> ReleaseChecks<'_> {
    ReleaseChecks {
        force_config: options.request.force_config,
        lint: Some(&options.lint),
    }
}

/// The goals for plugins that get these new releases.
pub fn list_releases(plugins: &[CheckedPlugin]) -> KonnectGoals {
    let packages = plugins
        .iter()
        .map(|plugin| Box::new(plugin.package.clone()));
    packages
        .map(|package| (package.plugin.to_string(), KonnectGoal::Release(package)))
        .collect()
}

/// The goals for plugins whose releases the command does not choose.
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
        // The plugin's release once its operation, if any, has ended; `None` if it is absent then.
        let coming_digest = match session.find_operation(plugin).await? {
            // It is paused after the step of `--step`, and will not reach the goal by itself.
            Some(view) if is_paused_as_requested(&view) => return Ok(Vec::new()),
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
