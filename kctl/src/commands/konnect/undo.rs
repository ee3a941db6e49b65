//! Turns an undo into goals for Konnect.
//!
//! A repeated undo would take the first one back. So if the last change is an undo that still
//! runs, or whose schema has not reached Konnect, the command only finishes that one.

use std::collections::BTreeMap;

use kctl_client::client::ChangeApi;
use kctl_client::options::FlowArgs;
use kctl_client::query::fetch_operation;
use kctl_client::release::download;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::konnect::list_installed;
use kctl_konnect::execute::CommandWork;
use kctl_konnect::plan::{KonnectGoal, KonnectPlan, ReleaseChecks, download_running};
use kctl_konnect::release::schema_text;
use kctl_konnect::session::KonnectSession;
use kctl_protocol::change::{ChangeKind, ChangeOutcome, ChangeStepKind};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::{
    ChangeDetails, ChangeView, ListChangesRequest, OperationAccepted, UndoChangeRequest,
};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::cli::UndoArgs;
use crate::commands::change::undo::show_and_finish;

/// What is left to do for `kctl undo`.
pub enum UndoPlan<'a> {
    Start(Box<KonnectPlan<'a>>),
    /// The command has finished an earlier undo.
    Finished,
}

/// `dry_run` asks the leader for the operations, with the command's request id.
pub(crate) async fn around_plugin_undo(
    ctx: &CommandContext,
    group: &str,
    args: &UndoArgs,
    dry_run: impl Future<Output = Result<Vec<OperationAccepted>, Fault>>,
    work: CommandWork<'_>,
) -> CommandOutcome {
    let Some(session) = KonnectSession::open(ctx, group, &args.flow).await? else {
        return work.await;
    };
    let names = args.names();
    let changes = list_changes(&session).await?;
    if let Some(last) = changes
        .iter()
        .find(|change| list_plugins(change).contains(&args.name))
        && names.iter().all(|name| list_plugins(last).contains(name))
        && is_unfinished_undo(&session, last).await?
        && returns_to(ctx, last, args.to).await?
    {
        return finish(session, last).await;
    }

    let operations = match dry_run.await {
        // The real request is a retry, or aborts a harmful operation, or gets the same error.
        Err(fault) if matches!(fault.code, Code::REQUEST_ID_REUSED | Code::PLUGIN_BUSY) => {
            Vec::new()
        }
        operations => operations?,
    };
    let goals = list_installed(&names);
    let plan = plan_operations(session, goals, operations, args.force_config).await?;
    plan.run_around(work).await
}

/// Also names the change in `request`, so that a newer one cannot take its place.
pub(crate) async fn plan_change_undo<'a>(
    ctx: &'a CommandContext,
    request: &mut UndoChangeRequest,
    flow: &'a FlowArgs,
) -> CommandOutcome<UndoPlan<'a>> {
    let Some(session) = KonnectSession::open(ctx, &request.group, flow).await? else {
        return Ok(UndoPlan::Start(Box::default()));
    };
    let changes = list_changes(&session).await?;
    let is_for_newest = request.id == 0;
    if let Some(last) = changes
        .iter()
        .find(|change| is_for_newest || change.undoes == request.id)
        && request
            .plugins
            .iter()
            .all(|name| list_plugins(last).contains(name))
        && is_unfinished_undo(&session, last).await?
    {
        finish(session, last).await?;
        return Ok(UndoPlan::Finished);
    }

    request.configs_gone = true;
    let dry_run = UndoChangeRequest {
        dry_run: true,
        ..request.clone()
    };
    let details = match ctx.client.unary(ChangeApi::undo, dry_run.clone()).await {
        Err(fault) if fault.code == Code::DATA_PLANE_BEHIND => {
            let undone = changes
                .iter()
                .find(|change| is_for_newest || change.id == request.id);
            wait_until_installs_are_removable(&session, undone.ok_or(fault)?, request).await?;
            ctx.client.unary(ChangeApi::undo, dry_run).await?
        }
        details => details?,
    };
    let undo = details.change.clone().unwrap_or_default();
    request.id = undo.undoes;
    let operations = list_planned(details);
    let mut goals = list_installed(&list_plugins(&undo));
    // The request confirms every removal, also one that the dry run had to leave out because its
    // plugin is busy. So each needs its scan.
    for step in undo
        .steps
        .iter()
        .filter(|step| step.kind == ChangeStepKind::Remove)
    {
        goals.extend(
            step.plugins
                .iter()
                .map(|plugin| (plugin.clone(), KonnectGoal::Absent)),
        );
    }
    let plan = plan_operations(session, goals, operations, request.force_config).await?;
    Ok(UndoPlan::Start(Box::new(plan)))
}

/// The operations in the answer to a dry run; none if the leader takes it for a retry.
pub fn list_planned(details: ChangeDetails) -> Vec<OperationAccepted> {
    if details.change.is_some_and(|change| change.id != 0) {
        return Vec::new();
    }
    details
        .steps
        .into_iter()
        .flat_map(|step| step.operations)
        .collect()
}

async fn wait_until_installs_are_removable(
    session: &KonnectSession<'_>,
    undone: &ChangeView,
    request: &UndoChangeRequest,
) -> CommandOutcome {
    for release in undone.steps.iter().flat_map(|step| &step.releases) {
        let is_selected = request.plugins.is_empty() || request.plugins.contains(&release.plugin);
        if is_selected && release.from_digest.is_empty() {
            session.wait_until_removable(&release.plugin).await?;
        }
    }
    Ok(())
}

async fn plan_operations<'a>(
    session: KonnectSession<'a>,
    mut goals: BTreeMap<String, KonnectGoal>,
    operations: Vec<OperationAccepted>,
    force_config: bool,
) -> CommandOutcome<KonnectPlan<'a>> {
    // An abort has no planned operation, so its plugin keeps the given goal.
    for view in operations.into_iter().filter_map(|answer| answer.operation) {
        let plugin = view.plugins.join(" ");
        if view.kind == OperationKind::Remove {
            goals.insert(plugin, KonnectGoal::Absent);
            continue;
        }
        let wanted = download(&session.ctx.client, &view.digest, &view.version).await?;
        let running = download_running(&session, &plugin).await?;
        if running.as_ref().map(schema_text) == Some(schema_text(&wanted)) {
            goals.remove(&plugin);
        } else {
            goals.insert(plugin, KonnectGoal::Release(Box::new(wanted)));
        }
    }
    KonnectPlan::make(
        session,
        goals,
        ReleaseChecks {
            force_config,
            lint: None,
        },
    )
    .await
}

/// Newest first.
async fn list_changes(session: &KonnectSession<'_>) -> CommandOutcome<Vec<ChangeView>> {
    let client = &session.ctx.client;
    // Older members record no changes.
    if client.level().await? < FeatureLevel::SIX {
        return Ok(Vec::new());
    }
    let request = ListChangesRequest {
        group: session.group.clone(),
        ..ListChangesRequest::default()
    };
    Ok(client.unary(ChangeApi::list, request).await?.changes)
}

fn list_plugins(change: &ChangeView) -> Vec<String> {
    change
        .steps
        .iter()
        .flat_map(|step| step.plugins.clone())
        .collect()
}

/// Whether the undo restores the revision of `--to`, if that is given.
async fn returns_to(
    ctx: &CommandContext,
    undo: &ChangeView,
    to: Option<u32>,
) -> CommandOutcome<bool> {
    let release = undo.steps.iter().flat_map(|step| &step.releases).next();
    Ok(match (to, release) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(to), Some(release)) => fetch_operation(ctx, &release.operation).await?.undo_to == to,
    })
}

async fn is_unfinished_undo(
    session: &KonnectSession<'_>,
    change: &ChangeView,
) -> CommandOutcome<bool> {
    if change.kind != ChangeKind::Undo {
        return Ok(false);
    }
    if change.outcome != ChangeOutcome::Succeeded {
        return Ok(change.is_running());
    }
    let started_at = change.created_at.unwrap_or_default().seconds;
    for release in change.steps.iter().flat_map(|step| &step.releases) {
        let Some(view) = session.find_plugin(&release.plugin).await? else {
            continue;
        };
        if !session.targets_all_nodes(&view).await? {
            continue;
        }
        let running = session.download(&view).await?;
        if !running.runtime().is_lua() {
            continue;
        }
        if !release.from_digest.is_empty()
            && let Ok(former) = download(
                &session.ctx.client,
                &release.from_digest,
                &release.from_version,
            )
            .await
            && schema_text(&former) == schema_text(&running)
        {
            continue;
        }
        let Some(stored) = session.konnect().await?.find_schema(&view.name).await? else {
            return Ok(true);
        };
        // A schema from after the undo is the first step of the next change.
        let is_older = stored.updated_at.is_none_or(|time| time <= started_at);
        if is_older && !stored.equals(schema_text(&running)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn finish(session: KonnectSession<'_>, undo: &ChangeView) -> CommandOutcome {
    session.warn(format!(
        "change {} is an unfinished undo; this command only finishes it. To take it back: {}",
        undo.id,
        SuggestedCommand::new("undo")
            .arg(undo.id)
            .group(&session.group)
    ));
    let details = ChangeDetails {
        change: Some(undo.clone()),
        ..ChangeDetails::default()
    };
    let work = Box::pin(show_and_finish(session.ctx, details, session.flow));
    let goals = list_installed(&list_plugins(undo));
    let plan = KonnectPlan::make(session, goals, ReleaseChecks::default()).await?;
    plan.run_around(work).await
}
