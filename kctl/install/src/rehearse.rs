//! `--dry-run --rehearse`: lets one node rehearse the upgrades, and prints what it found. The node
//! sends the same requests through the former and the new release, each in a temporary Kong, and
//! compares the answers.
//!
//! An ordinary dry run comes first. It shows which plugins have a former release to compare with,
//! and only those are uploaded.

use kctl_client::output::{prefix_lines, warn};
use kctl_client::request::new_request_id;
use kctl_client::{CliError, CommandContext, CommandOutcome, note, progress};
use kctl_protocol::codes::Code;
use kctl_protocol::operation::Phase;
use kctl_protocol::proto::v1::{DifferenceView, OperationView, RehearsalView};
use kctl_protocol::rehearsal::Severity;
use kctl_protocol::rehearsal_text::{
    advise_on_failures, describe_warnings, is_among, list_findings, qualify_success, summarize,
};
use kctl_protocol::report::{Mark, ReportDetail, ReportLine};
use serde::Serialize;
use serde_json::{Value, json};

use crate::check::CheckedPlugin;
use crate::install::{request_dry_run, upload_provisionally};
use crate::operation::warn_of_node_conditions;
use crate::options::InstallOptions;
use crate::reproduce::{suggest_comparison, suggest_trial};

/// The result of the ordinary dry run.
#[derive(Default)]
struct Selection {
    /// The plugins whose real install would be rehearsed.
    upgrades: Vec<CheckedPlugin>,
    skipped: Vec<Skipped>,
    warnings: Vec<String>,
}

/// A plugin that is not rehearsed. `-o json` prints these fields under their names.
#[derive(Serialize)]
struct Skipped {
    plugin: String,
    version: String,
    message: String,
    /// Whether the real install would change the plugin.
    changes: bool,
    rehearsal: Option<RehearsalView>,
}

impl Skipped {
    fn describe(&self) -> ReportLine {
        ReportLine::new(
            Mark::Gap,
            format!("{} {}: {}", self.plugin, self.version, self.message),
        )
    }
}

/// The result of the whole command, because a batch is rolled out completely or not at all.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    Passed,
    Failed,
    /// It ended for a reason that says nothing about the releases.
    Interrupted,
}

impl Verdict {
    fn of(views: &[OperationView]) -> Self {
        if views.iter().all(|view| view.phase == Phase::Succeeded) {
            Self::Passed
        } else if list_causes(views).all(|(code, _)| is_interruption(&code)) {
            Self::Interrupted
        } else {
            Self::Failed
        }
    }
}

fn is_interruption(code: &Code) -> bool {
    [
        Code::ABORTED,
        Code::RESTORED,
        Code::NO_NODES,
        Code::NODE_LOST,
        Code::NODE_DEADLINE,
        Code::PROGRESS_DEADLINE,
        Code::DATABASE_UNREACHABLE,
        Code::KONG_DOWN,
    ]
    .contains(code)
}

/// The code and message of each error, except `BATCH_WENT_BACK`. That code only says that another
/// plugin of the batch has failed.
fn list_causes(views: &[OperationView]) -> impl Iterator<Item = (Code, &str)> {
    views
        .iter()
        .flat_map(|view| &view.error)
        .map(|error| (Code::parse(&error.code), error.message.as_str()))
        .filter(|(code, _)| *code != Code::BATCH_WENT_BACK)
}

pub async fn run(
    ctx: &CommandContext,
    plugins: Vec<CheckedPlugin>,
    options: &InstallOptions,
) -> CommandOutcome {
    let plugin_count = plugins.len();
    let Selection {
        upgrades,
        skipped,
        warnings,
    } = select_upgrades(ctx, plugins, options).await?;
    warn(&warnings);
    print_skipped(&skipped, &upgrades);
    let views = if upgrades.is_empty() {
        Vec::new()
    } else {
        rehearse(ctx, &upgrades, options, &warnings).await?
    };

    let output = build_output(&views, &skipped, plugin_count);
    let names: Vec<_> = upgrades
        .iter()
        .map(|plugin| format!("plugin/{}", plugin.package.plugin))
        .collect();
    let verdict = Verdict::of(&views);
    ctx.printer.print_value(&output, &names.join("\n"), || {
        views
            .iter()
            .map(|view| describe_result(view, &view.rehearsal.clone().unwrap_or_default(), verdict))
            .collect()
    })?;
    for line in describe_errors(&views) {
        note!("{line}");
    }
    if verdict == Verdict::Passed {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

fn print_skipped(skipped: &[Skipped], upgrades: &[CheckedPlugin]) {
    for skip in skipped {
        let Skipped {
            plugin,
            version,
            changes,
            ..
        } = skip;
        note!("{}", skip.describe());
        if *changes && !upgrades.is_empty() {
            note!(
                "▲ The others are rehearsed without {plugin} {version}, \
                 so the real install may have another result."
            );
        }
    }
}

/// The result for `-o json`. Except for `skipped`, it has the shape of a real install's result.
fn build_output(views: &[OperationView], skipped: &[Skipped], plugin_count: usize) -> Value {
    if plugin_count > 1 {
        let batch = views.first().map(|view| &view.batch);
        return json!({"batch": batch, "operations": views, "skipped": skipped});
    }
    match views.first() {
        Some(view) => json!(view),
        None => json!({"started": false, "skipped": skipped}),
    }
}

/// Collects the results of several rehearsals, for a command that prints them later with its plan.
#[derive(Debug, Default, Serialize)]
pub struct RehearsalResults {
    /// Their ids.
    pub operations: Vec<String>,
    /// What they found, as text for `-o json`. The text of a plan uses the last three fields.
    pub lines: Vec<String>,
    pub has_failed: bool,
    /// Their findings that may harm clients but stop no upgrade, for the plan's headline.
    pub warning: Option<String>,
    /// Their reports, with only the differences that `lines` has.
    #[serde(skip)]
    pub results: Vec<RehearsalView>,
    /// The plugin of each result.
    #[serde(skip)]
    pub plugins: Vec<String>,
    /// What was skipped, and the errors.
    #[serde(skip)]
    pub remarks: Vec<ReportLine>,
}

impl RehearsalResults {
    /// Rehearses one batch of plugins, and adds the result. `already_shown` has the differences
    /// from the plan's rehearsal of the whole change. They are left out, unless they stop an
    /// upgrade.
    pub async fn add(
        &mut self,
        ctx: &CommandContext,
        plugins: Vec<CheckedPlugin>,
        options: &InstallOptions,
        already_shown: &[DifferenceView],
    ) -> CommandOutcome {
        let Selection {
            upgrades,
            skipped,
            warnings,
        } = select_upgrades(ctx, plugins, options).await?;
        self.lines
            .extend(skipped.iter().map(|skip| skip.describe().to_string()));
        self.remarks.extend(skipped.iter().map(Skipped::describe));
        if upgrades.is_empty() {
            return Ok(());
        }

        let views = rehearse(ctx, &upgrades, options, &warnings).await?;
        let verdict = Verdict::of(&views);
        for view in &views {
            let result = omit_shown(&view.rehearsal.clone().unwrap_or_default(), already_shown);
            let text = describe_result(view, &result, verdict);
            self.lines.extend(text.lines().map(str::to_owned));
            self.operations.push(view.id.clone());
            self.results.push(result);
            self.plugins.push(view.plugins.join(" "));
        }
        self.lines.extend(describe_errors(&views));
        self.remarks.extend(list_errors(&views));
        self.has_failed |= verdict != Verdict::Passed;
        self.warning = describe_warnings(&self.results);
        Ok(())
    }
}

fn omit_shown(rehearsal: &RehearsalView, already_shown: &[DifferenceView]) -> RehearsalView {
    let mut rest = rehearsal.clone();
    rest.differences.retain(|difference| {
        difference.severity == Severity::Failure || !is_among(difference, already_shown)
    });
    rest
}

async fn select_upgrades(
    ctx: &CommandContext,
    plugins: Vec<CheckedPlugin>,
    options: &InstallOptions,
) -> CommandOutcome<Selection> {
    let mut plan_options = options.clone();
    plan_options.request.rehearse = false;
    // The leader recognises retries by the request id, so leave the user's id for the rehearsal.
    plan_options.request.request_id = new_request_id();
    let plans = request_dry_run(ctx, &plugins, &plan_options).await?;

    let mut selection = Selection::default();
    for (plugin, plan) in plugins.into_iter().zip(plans) {
        selection.warnings.extend(plan.warnings);
        match explain_skip(plan.operation.as_ref()) {
            None => selection.upgrades.push(plugin),
            Some(message) => selection.skipped.push(Skipped {
                plugin: plugin.package.plugin.to_string(),
                version: plugin.package.version.clone(),
                message,
                changes: plan.operation.is_some(),
                rehearsal: plan.operation.and_then(|plan| plan.rehearsal),
            }),
        }
    }
    selection.warnings.sort();
    selection.warnings.dedup();
    Ok(selection)
}

/// Why the planned install would not be rehearsed; `None` if it would be.
fn explain_skip(plan: Option<&OperationView>) -> Option<String> {
    let skip_because = |reason: &str| Some(format!("Not rehearsed, because {reason}"));
    let Some(plan) = plan else {
        return skip_because("it is already installed.");
    };
    if plan.rehearsal.is_none() {
        return match suggest_trial(plan) {
            Some(trial) => skip_because(&format!("it is no upgrade. To run it alone: {trial}")),
            None => skip_because("it is no upgrade."),
        };
    }
    // Nothing has run yet. So the summary is `None` for a rehearsal that is due, and reads "Not
    // rehearsed, because …" for one that the leader would skip.
    summarize(plan)
}

/// Starts the rehearsals, and follows them to their end.
async fn rehearse(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    shown_warnings: &[String],
) -> CommandOutcome<Vec<OperationView>> {
    upload_provisionally(ctx, plugins).await?;
    // With `rehearse` set in the request, a dry run starts operations that only rehearse.
    let started = request_dry_run(ctx, plugins, options).await?;
    let warnings = started.iter().flat_map(|answer| &answer.warnings);
    warn(warnings.filter(|warning| !shown_warnings.contains(warning)));
    let operations: Vec<_> = started
        .into_iter()
        .filter_map(|answer| answer.operation)
        .collect();
    let flow = &options.flow;
    let views = progress::follow_all(
        &ctx.client,
        &operations,
        flow.progress,
        flow.timeout,
        OperationView::has_ended,
    )
    .await?;
    warn_of_node_conditions(ctx, &views).await;
    Ok(views)
}

fn describe_result(view: &OperationView, shown: &RehearsalView, verdict: Verdict) -> String {
    let release = format!("{} {}", view.plugins.join(" "), view.version);
    let result = match verdict {
        Verdict::Passed => format!(
            "✔ {release} would be rolled out{}",
            qualify_success(&view.rehearsal)
        ),
        Verdict::Failed => format!("✖ {release} would not be rolled out"),
        Verdict::Interrupted => format!("✖ {release} could not be rehearsed"),
    };
    let summary = match summarize(view) {
        Some(summary) => format!(" {summary}"),
        None if verdict == Verdict::Passed => " It has no configuration to rehearse.".to_owned(),
        None => String::new(),
    };
    let findings = prefix_lines("  ", list_findings(shown, ReportDetail::Full));
    format!("{findings}{result}; nothing was changed.{summary}\n")
}

/// A line for each error, with its code and the next command.
fn list_errors(views: &[OperationView]) -> Vec<ReportLine> {
    let mut lines: Vec<_> = list_causes(views)
        .map(|(code, message)| match code {
            // The message would repeat the first finding.
            Code::REHEARSAL_FAILED => format!(
                "{code} the lines with ✖ would stop the upgrade. {}",
                advise_on_failures(views)
            ),
            _ => format!("{code} {message}; for help: kctl explain {code}"),
        })
        .map(|text| ReportLine::new(Mark::Failure, text))
        .collect();
    lines.dedup();
    lines
}

/// The errors, followed by the commands that reproduce a failed rehearsal on this machine.
fn describe_errors(views: &[OperationView]) -> Vec<String> {
    let errors = list_errors(views).into_iter().map(|line| line.to_string());
    let advice = views.iter().filter_map(suggest_comparison);
    errors
        .chain(advice.map(|advice| format!("  {advice}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_with(code: Code) -> OperationView {
        let mut view = OperationView::default();
        view.error.get_or_insert_default().code = code.into();
        view
    }

    #[test]
    fn only_the_cause_decides_the_verdict_of_a_batch() {
        for (cause, verdict) in [
            (Code::REHEARSAL_FAILED, Verdict::Failed),
            (Code::ABORTED, Verdict::Interrupted),
            (Code::NODE_DEADLINE, Verdict::Interrupted),
        ] {
            let views = [Code::BATCH_WENT_BACK, cause].map(failed_with);
            assert_eq!(Verdict::of(&views), verdict);
            assert_eq!(describe_errors(&views).len(), 1);
        }
    }
}
