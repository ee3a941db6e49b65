//! Follows a change of plugin configurations until the nodes serve it, and prints the result.
//!
//! Each change makes a numbered revision of a group's configurations. Once Kong has it, the leader
//! watches the traffic, and undoes the revision if it harms clients.

pub mod result;

use std::time::Duration;

use kctl_client::options::{FlowArgs, ProgressStyle};
use kctl_client::output::{detail, render};
use kctl_client::progress::outcome::join_tasks;
use kctl_client::progress::{WaitThrottle, read_clock, show_warnings};
use kctl_client::query::fetch_config_history;
use kctl_client::{CliError, CommandContext, CommandOutcome, note, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ChangeView, ConfigRevisionView, ErrorView};
use kctl_protocol::report::change::Achievement;
use kctl_protocol::report::{Mark, Report, ReportLine};
use kctl_protocol::suggestion::SuggestedCommand;
use tokio::time::Instant;

use crate::inline_json::inline_json;
use crate::report::DiffOutput;
use result::RevisionResult;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Within these limits, the pause is the time so far divided by this. So a quick change is noticed
/// at once, and a long one costs few requests.
const POLL_DIVISOR: u32 = 60;

/// The revision number with which the leader says that nothing had to be changed.
pub const NO_NEW_REVISION: u32 = 0;

/// Waits until Kong has the revision and its watch is over, and prints the result.
pub async fn wait_and_print(
    ctx: &CommandContext,
    group: &str,
    revision: u32,
    mut report: DiffOutput,
    flow: &FlowArgs,
) -> CommandOutcome {
    if revision == NO_NEW_REVISION {
        return report.print(ctx);
    }

    report.revision = Some(revision);
    // Warn of installed plugins that the user's files do not list.
    let warning = report.describe_unlisted();
    show_warnings(flow.progress, &warning);
    if flow.detach {
        let revisions = fetch_config_history(&ctx.client, group).await?.revisions;
        let own_revision = revisions.iter().find(|view| view.number == revision);
        let id = own_revision.map_or(0, |view| view.change).to_string();
        return ctx
            .printer
            .print_value(&inline_json(&report), &id, || format!("{id}\n"));
    }

    let result = tokio::select! {
        result = RevisionResult::wait(ctx, group, revision, flow) => result?,
        // With --local, the embedded daemons handle Ctrl-C.
        _ = tokio::signal::ctrl_c(), if !ctx.client.is_local => {
            let history = SuggestedCommand::new("history").group(group);
            note!("\nno longer watching; the configurations are written, and the change continues: {history}");
            return Err(CliError::Interrupted);
        }
    };

    let view = result.to_view();
    let id = view.change.to_string();
    report.result = Some(view);

    let mut done = Achievement {
        configs: report.changes.clone(),
        rehearsal: report.rehearsal.clone(),
        duration: read_clock(),
        undo: result.find_undo(ctx).await.map(String::from),
        ..Achievement::default()
    };
    result.add_to(&mut done);
    // `add_to` leaves out a harmful revision. People then get only the error; scripts get both.
    ctx.printer
        .print_value(&inline_json(&report), &id, || match done.revisions[..] {
            [] => String::new(),
            _ => render(&done.to_report(detail())),
        })?;
    let outcome = result.ensure_succeeded();
    if !report.has_other_steps {
        result.print_way_back(ctx);
    }
    outcome
}

/// Prints each configuration that Kong has rejected, and fails if there is one.
fn ensure_none_rejected(revision: &ConfigRevisionView) -> CommandOutcome {
    for problem in &revision.refused {
        plain_note!("✖ Kong rejected {}\n    {}", problem.message, problem.code);
    }
    if revision.refused.is_empty() {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// Polls until Kong has the revision, and its watch and its way back are over.
async fn wait_for_revision(
    ctx: &CommandContext,
    group: &str,
    number: u32,
    flow: &FlowArgs,
) -> CommandOutcome<ConfigRevisionView> {
    let start = Instant::now();
    let deadline = flow.timeout.map(|timeout| start + timeout);
    let history = SuggestedCommand::new("history").group(group);
    let mut waits = WaitThrottle::new(flow.progress, flow.timeout);
    let mut last_message = String::new();
    loop {
        let revisions = fetch_config_history(&ctx.client, group)
            .await
            .map_err(|fault| CliError::from(fault).while_following(&history))?
            .revisions;
        let Some(revision) = revisions.into_iter().find(|view| view.number == number) else {
            let message = "so many changes have followed that kctl no longer keeps this one";
            return Err(Fault::new(Code::REVISION_NOT_FOUND, message)
                .hint(history)
                .into());
        };
        let is_over = revision.applied || revision.harm.is_some();
        if is_over && !revision.watching {
            return Ok(revision);
        }

        if let Some(wait) = &revision.waiting
            && !wait.message.is_empty()
        {
            waits.show(wait);
            if flow.progress == ProgressStyle::Json && wait.message != last_message {
                eprintln!("{}", serde_json::to_string(&revision).unwrap_or_default());
                last_message.clone_from(&wait.message);
            }
        }

        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            note!("still in progress; to see the state: {history}");
            return Err(CliError::Unfinished);
        }
        let pause = start.elapsed() / POLL_DIVISOR;
        tokio::time::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Says what became of the `change` of a harmful revision.
fn describe_harm(harm: &ErrorView, change: &ChangeView) -> Report {
    let subject = format!("change {}", change.id);
    let keep = format!(
        "to keep such a change, add {}",
        name_option_to_keep(&harm.code)
    );
    let details = SuggestedCommand::new("history").arg(change.id);
    let (mark, outcome, next) = match &change.undo_error {
        Some(why) => (
            Mark::Failure,
            format!("kctl could not roll {subject} back: {}", why.message),
            format!("details: {}", details.group(&change.group)),
        ),
        None if change.remains.is_empty() => (
            Mark::Undone,
            format!("Rolled back: the edits of {subject} are taken back."),
            keep,
        ),
        None => (
            Mark::Warning,
            format!(
                "Rolled {subject} back, except: {}.",
                join_tasks(&change.remains)
            ),
            keep,
        ),
    };
    Report {
        lines: Vec::new(),
        results: vec![
            ReportLine::of_problem(Mark::Failure, &harm.message, &harm.code),
            ReportLine::new(mark, outcome),
        ],
        next: vec![next],
    }
}

/// The option with which kctl keeps a revision that it has undone with this code.
fn name_option_to_keep(code: &str) -> &'static str {
    match Code::parse(code) {
        Code::ERRORS_ROSE => "--accept 5xx",
        Code::REJECTIONS_ROSE => "--accept 4xx",
        Code::DENIALS_VANISHED => "--accept open",
        Code::REQUESTS_SLOW => "--accept slower",
        _ => "--no-traffic-check",
    }
}
