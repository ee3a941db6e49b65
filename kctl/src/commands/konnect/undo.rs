//! Keeps Konnect's plugin schemas in step with `kctl undo`. A dry run tells which releases the
//! undo restores or removes. That gives each plugin a [`KonnectGoal`], from which [`KonnectPlan`]
//! orders the uploads around the undo.
//!
//! A repeated undo would take the first one back. So if the last change is an undo that still runs,
//! or whose schema has not reached Konnect, the command only finishes that one.

use std::collections::BTreeMap;

use kctl_client::client::ChangeApi;
use kctl_client::options::FlowArgs;
use kctl_client::release::download;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::konnect::list_installed;
use kctl_konnect::plan::{KonnectGoal, KonnectPlan, ReleaseChecks, download_running};
use kctl_konnect::release::schema_text;
use kctl_konnect::session::KonnectSession;
use kctl_protocol::change::{ChangeKind, ChangeOutcome, ChangeStepKind};
use kctl_protocol::codes::Code;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::{
    ChangeDetails, ChangeView, ListChangesRequest, OperationAccepted, ReleaseChangeView,
    UndoChangeRequest,
};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::commands::change::undo::show_and_finish;

/// What is left to do for `kctl undo`.
pub enum UndoPlan<'a> {
    Start(Box<KonnectPlan<'a>>),
    /// The command has finished an earlier undo.
    Finished,
}

/// Plans Konnect's steps for `kctl undo`. Also writes the id of the change to undo into `request`,
/// so that a newer change cannot take its place.
pub(crate) async fn plan_change_undo<'a>(
    ctx: &'a CommandContext,
    request: &mut UndoChangeRequest,
    flow: &'a FlowArgs,
) -> CommandOutcome<UndoPlan<'a>> {
    let Some(session) = KonnectSession::open(ctx, &request.group, flow).await? else {
        return Ok(UndoPlan::Start(Box::default()));
    };
    let changes = list_changes(&session).await?;
    let selected = &request.plugins;
    let newest = changes
        .iter()
        .find(|change| selected.is_empty() || selected.iter().any(|name| change.touches(name)));
    // An earlier run of this command has made the newest change, or the undo of the named one.
    let earlier_run = match (request.id, request.to) {
        (0, 0) => newest,
        (0, target) => newest.filter(|change| change.returns_to == target),
        (id, _) => changes.iter().find(|change| change.undoes == id),
    };
    if let Some(last) = earlier_run
        && selected
            .iter()
            .all(|name| list_plugins(last).contains(name))
        && is_unfinished_undo(&session, last).await?
    {
        finish(session, last).await?;
        return Ok(UndoPlan::Finished);
    }

    // Undoing a first install removes the plugin. The leader cannot see Konnect, so this command
    // vouches that no configurations are left there. The goal `Absent` below checks that.
    request.configs_gone = true;
    let dry_run = UndoChangeRequest {
        dry_run: true,
        ..request.clone()
    };
    let details = match ctx.client.unary(ChangeApi::undo, dry_run.clone()).await {
        // A data plane still has a deleted configuration in its cache. Wait, and try again.
        Err(fault) if fault.code == Code::DATA_PLANE_BEHIND => {
            let undone = changes
                .iter()
                .filter(|change| match (request.id, request.to) {
                    (0, 0) => newest.is_some_and(|newest| newest.id == change.id),
                    (0, target) => change.id > target,
                    (id, _) => change.id == id,
                });
            for change in undone {
                wait_until_installs_are_removable(&session, change, request).await?;
            }
            ctx.client.unary(ChangeApi::undo, dry_run).await?
        }
        details => details?,
    };
    let undo = details.change.clone().unwrap_or_default();
    request.id = undo.undoes;
    let operations = list_planned(details);
    let mut goals = list_installed(&list_plugins(&undo));
    // `operations` lacks the removal of a busy plugin, but `configs_gone` vouches for it too. So
    // take the removals from the steps.
    for step in &undo.steps {
        if step.kind == ChangeStepKind::Remove {
            for plugin in &step.plugins {
                goals.insert(plugin.clone(), KonnectGoal::Absent);
            }
        }
    }
    let plan = plan_operations(session, goals, operations, request.force_config).await?;
    Ok(UndoPlan::Start(Box::new(plan)))
}

/// The operations in the answer to a dry run. None for a retry, where the leader answers with the
/// existing change; a planned one has the id 0.
fn list_planned(details: ChangeDetails) -> Vec<OperationAccepted> {
    if details.change.is_some_and(|change| change.id != 0) {
        return Vec::new();
    }
    details
        .steps
        .into_iter()
        .flat_map(|step| step.operations)
        .collect()
}

/// Waits for each plugin that `undone` has installed for the first time, and that the undo removes.
async fn wait_until_installs_are_removable(
    session: &KonnectSession<'_>,
    undone: &ChangeView,
    request: &UndoChangeRequest,
) -> CommandOutcome {
    for release in undone.steps.iter().flat_map(|step| &step.releases) {
        let is_selected = request.plugins.is_empty() || request.plugins.contains(&release.plugin);
        let is_first_install = release.from_digest.is_empty();
        if is_selected && is_first_install {
            session.wait_until_removable(&release.plugin).await?;
        }
    }
    Ok(())
}

/// Replaces the default `goals` with those that the undo's `operations` imply, and plans the steps.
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
            // The schema stays, so the undo needs no call to Konnect.
            goals.remove(&plugin);
        } else {
            goals.insert(plugin, KonnectGoal::Release(Box::new(wanted)));
        }
    }
    let checks = ReleaseChecks {
        force_config,
        lint: None,
    };
    KonnectPlan::make(session, goals, checks).await
}

/// Newest first.
async fn list_changes(session: &KonnectSession<'_>) -> CommandOutcome<Vec<ChangeView>> {
    let client = &session.ctx.client;
    let request = ListChangesRequest {
        group: session.group.clone(),
        ..ListChangesRequest::default()
    };
    Ok(client.unary(ChangeApi::list, request).await?.changes)
}

fn list_plugins(change: &ChangeView) -> Vec<String> {
    let steps = change.steps.iter();
    steps.flat_map(|step| step.plugins.clone()).collect()
}

/// Whether `change` is an undo that still runs, or that has succeeded without its upload.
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
        if lacks_upload(session, release, started_at).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether Konnect still lacks the schema that an undo has restored on the nodes. `started_at` is
/// the undo's start, in seconds since 1970.
async fn lacks_upload(
    session: &KonnectSession<'_>,
    release: &ReleaseChangeView,
    started_at: i64,
) -> CommandOutcome<bool> {
    // kctl uploads only the schema of a plugin in Lua that is installed on all nodes.
    let Some(view) = session.find_plugin(&release.plugin).await? else {
        return Ok(false);
    };
    if !session.targets_all_nodes(&view).await? {
        return Ok(false);
    }
    let running = session.download(&view).await?;
    if !running.runtime().is_lua() {
        return Ok(false);
    }

    // An undo between two releases with the same schema has nothing to upload.
    let client = &session.ctx.client;
    if !release.from_digest.is_empty()
        && let Ok(former) = download(client, &release.from_digest, &release.from_version).await
        && schema_text(&former) == schema_text(&running)
    {
        return Ok(false);
    }

    let Some(stored) = session.konnect().await?.find_schema(&view.name).await? else {
        return Ok(true);
    };
    // A schema that was uploaded after the undo is the first step of a later change.
    let is_older = stored.updated_at.is_none_or(|time| time <= started_at);
    Ok(is_older && !stored.equals(schema_text(&running)))
}

/// Follows an earlier undo to its end, and then uploads the schemas that the nodes run.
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
