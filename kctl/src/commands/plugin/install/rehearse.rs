//! `--dry-run --rehearse`: lets one node rehearse the upgrades, and prints what it found.
//!
//! An ordinary dry run comes first. It shows which plugins have a former release to compare with,
//! and only those are uploaded.

use kctl_shared::level::Level;
use kctl_shared::operation::Phase;
use kctl_shared::proto::v1::{OperationAccepted, OperationView};
use kctl_shared::rehearsal_text::{list_findings, summarize};
use serde_json::json;

use super::check::CheckedPlugin;
use super::{Accepted, InstallOptions, start, upload_as};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::{note, prefix_lines};
use crate::progress;

pub async fn run(
    ctx: &CommandContext,
    plugins: Vec<CheckedPlugin>,
    options: &InstallOptions,
) -> Outcome {
    ctx.client.require_level(Level::FIVE, "--rehearse").await?;
    let is_batch = plugins.len() > 1;
    let upgrades = select_upgrades(ctx, plugins, options).await?;
    let views = if upgrades.is_empty() {
        Vec::new()
    } else {
        rehearse(ctx, &upgrades, options).await?
    };

    // The shapes are those of a real install.
    let output = match views.first() {
        first if is_batch => json!({"batch": first.map(|view| &view.batch), "operations": views}),
        Some(view) => json!(view),
        None => json!({"started": false}),
    };
    let names: Vec<_> = upgrades
        .iter()
        .map(|plugin| format!("plugin/{}", plugin.package.plugin))
        .collect();
    for error in views.iter().filter_map(|view| view.error.as_ref()) {
        note!("✖ {} {}", error.code, error.message);
    }
    ctx.printer.print_value(&output, &names.join("\n"), || {
        views.iter().map(describe_result).collect()
    })?;
    if views.iter().all(|view| view.phase == Phase::Succeeded) {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// Keeps the plugins whose real install would be rehearsed, and says why the others would not.
async fn select_upgrades(
    ctx: &CommandContext,
    plugins: Vec<CheckedPlugin>,
    options: &InstallOptions,
) -> Outcome<Vec<CheckedPlugin>> {
    let mut plan_options = options.clone();
    plan_options.request.rehearse = false;
    // The user's id belongs to the rehearsal.
    plan_options.request.request_id = uuid::Uuid::now_v7().to_string();
    let plans = request_dry_run(ctx, &plugins, &plan_options).await?;

    let mut upgrades = Vec::new();
    for (plugin, plan) in plugins.into_iter().zip(plans) {
        let release = format!("{} {}", plugin.package.plugin, plugin.package.version);
        let Some(plan) = plan.operation else {
            note!("– {release} is already installed; there is nothing to compare.");
            continue;
        };
        if let Some(why_not) = summarize(&plan) {
            note!("– {release}: {why_not}");
        } else if plan.rehearsal.is_none() {
            note!(
                "– {release} is no upgrade, so there is nothing to compare; \
                 to run it alone: kctl plugin try PATH"
            );
        } else {
            upgrades.push(plugin);
        }
    }
    Ok(upgrades)
}

/// Starts the rehearsals, and follows them to their end.
async fn rehearse(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Outcome<Vec<OperationView>> {
    let provisional = true;
    upload_as(ctx, plugins, provisional).await?;
    let started = request_dry_run(ctx, plugins, options).await?;
    let labels_and_ids: Vec<_> = started
        .into_iter()
        .filter_map(|part| part.operation)
        .map(|view| (view.plugins.join(" "), view.id))
        .collect();
    let flow = &options.flow;
    progress::follow_all(
        &ctx.client,
        &labels_and_ids,
        flow.progress,
        flow.timeout,
        OperationView::has_ended,
    )
    .await
}

/// Returns the leader's answer for each plugin.
async fn request_dry_run(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Outcome<Vec<OperationAccepted>> {
    let dry_run = true;
    Ok(match start(ctx, plugins, options, dry_run).await? {
        Accepted::One(accepted) => vec![*accepted],
        Accepted::Batch(batch) => batch.operations,
    })
}

fn describe_result(view: &OperationView) -> String {
    let release = format!("{} {}", view.plugins.join(" "), view.version);
    let has_passed = view.phase == Phase::Succeeded;
    let verdict = if has_passed {
        format!("✔ {release} would be rolled out")
    } else {
        format!("✖ {release} would not be rolled out")
    };
    let summary = match summarize(view) {
        Some(summary) => format!(" {summary}"),
        None if has_passed => " It has no configuration to rehearse.".to_owned(),
        None => String::new(),
    };
    let findings = prefix_lines("  ", list_findings(view));
    format!("{findings}{verdict}; nothing was changed.{summary}\n")
}
