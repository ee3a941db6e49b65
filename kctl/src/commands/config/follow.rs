//! Follows a change of plugin configurations until the nodes serve it, and prints the result.
//!
//! Each change makes a numbered revision of a group's configurations. Once Kong has it, the leader
//! watches the traffic, and undoes the revision if it harms clients.
//!
//! That check of the traffic is the revision's *watch*. In this file, `own_revision` is the one
//! that this command made. `newest` differs from it if an undo or another change has followed.

pub(super) mod result;

use std::time::Duration;

use kctl_shared::attention::join_names;
use kctl_shared::proto::v1::{
    ConfigHistoryRequest, ConfigRevisionView, ErrorView, GetChangeRequest, RehearsalView,
};
use kctl_shared::rehearsal_text::qualify_success;
use kctl_shared::suggestion::SuggestedCommand;
use tokio::time::Instant;

use super::denials;
use super::environment::EnvValues;
use super::inline_json::inline_json;
use super::report::DiffOutput;
use crate::cli::{FlowArgs, ProgressStyle};
use crate::client::{ChangeApi, ConfigApi};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::{note, plain_note};
use crate::progress::{LimitHint, WaitThrottle, show_warnings};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Within these limits, the pause is the time so far divided by this.
const POLL_DIVISOR: u32 = 60;

/// The revision number with which the leader says that nothing had to be changed.
pub const NO_NEW_REVISION: u32 = 0;

/// Waits until Kong has the revision and its watch is over, and prints the result.
pub(crate) async fn wait_and_print(
    ctx: &CommandContext,
    group: &str,
    revision: u32,
    mut report: DiffOutput,
    flow: &FlowArgs,
) -> Outcome {
    if revision == NO_NEW_REVISION {
        return report.print(ctx);
    }

    report.revision = Some(revision);
    // Warn of installed plugins that the user's files do not list.
    let warning = report.describe_unlisted();
    show_warnings(flow.progress, &warning);
    let name = format!("config/{revision}");
    if flow.detach {
        return ctx.printer.print_report(&inline_json(&report), &name, || {
            format!("revision {revision}\n")
        });
    }

    let revisions = tokio::select! {
        revisions = wait_for_newest_revision(ctx, group, revision, flow) => revisions?,
        // With --local, the embedded daemons handle Ctrl-C.
        _ = tokio::signal::ctrl_c(), if !ctx.client.is_local => {
            let history = SuggestedCommand::new("config history").group(group);
            note!("\nno longer watching; revision {revision} is written, and goes on: {history}");
            return Err(CliError::Interrupted);
        }
    };
    let newest = revisions.last().cloned().unwrap_or_default();
    let own_revision = revisions
        .into_iter()
        .find(|view| view.number == revision)
        .unwrap_or_default();
    let own_revision = mask_messages(own_revision, &report.masked_values);
    report.result = Some(own_revision.clone());

    if let Some(harm) = &own_revision.harm {
        // Programs still get the report. People get only the note below, so the report has no text.
        if !ctx.printer.is_table() {
            ctx.printer
                .print_report(&inline_json(&report), &name, String::new)?;
        }
        note!("{}", describe_harm(&own_revision, harm, &newest, group));
        return Err(CliError::OperationFailed);
    }

    // The last line of a change with several steps names its undo, and so does a warning of denials.
    let is_step_of_change = report.is_one_step && own_revision.change != 0;
    let undo = if is_step_of_change || own_revision.denials.is_some() {
        None
    } else {
        find_undo(ctx, group, &own_revision, &newest).await
    };
    ctx.printer.print_report(&inline_json(&report), &name, || {
        describe_result(
            revision,
            &own_revision,
            &newest,
            report.rehearsal.as_ref(),
            undo,
        )
    })?;
    if let Some(open) = &own_revision.denials {
        denials::warn(open);
    }
    ensure_none_rejected(&newest, &report.masked_values)
}

/// The command that takes the revision back. `None` if the leader would reject it.
async fn find_undo(
    ctx: &CommandContext,
    group: &str,
    own_revision: &ConfigRevisionView,
    newest: &ConfigRevisionView,
) -> Option<SuggestedCommand> {
    // A cluster with older members records no changes, and can only undo its newest revision.
    if own_revision.change == 0 {
        let is_undoable = own_revision.number == newest.number && own_revision.undo_to.is_none();
        return is_undoable.then(|| SuggestedCommand::new("config undo").group(group));
    }
    let request = GetChangeRequest {
        group: group.to_owned(),
        id: own_revision.change,
        brief: true,
        with_variable_values: false,
    };
    // An error here must not hide that Kong has the revision.
    let details = ctx.client.unary(ChangeApi::get, request).await.ok()?;
    details.change?.suggest_undo()
}

/// Prints each configuration that Kong has rejected, and fails if there is one.
fn ensure_none_rejected(newest: &ConfigRevisionView, masked_values: &EnvValues) -> Outcome {
    for problem in &newest.refused {
        plain_note!(
            "✖ Kong rejected {}\n    {}",
            masked_values.mask_text(&problem.message),
            problem.code
        );
    }
    if newest.refused.is_empty() {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// Polls until Kong has the newest revision and its watch is over. Returns all revisions.
///
/// It cannot wait for the command's own revision: a newer one includes it, so Kong may never get
/// it alone.
async fn wait_for_newest_revision(
    ctx: &CommandContext,
    group: &str,
    own_revision: u32,
    flow: &FlowArgs,
) -> Outcome<Vec<ConfigRevisionView>> {
    let start = Instant::now();
    let deadline = flow.timeout.map(|timeout| start + timeout);
    let history = SuggestedCommand::new("config history").group(group);
    let mut progress = WaitPrinter {
        style: flow.progress,
        throttle: WaitThrottle::without_bars(flow.timeout),
        limit_hint: LimitHint::default(),
        last_message: String::new(),
    };

    loop {
        let request = ConfigHistoryRequest {
            group: group.to_owned(),
        };
        let revisions = ctx
            .client
            .unary(ConfigApi::history, request)
            .await
            .map_err(|fault| CliError::from(fault).while_following(&history))?
            .revisions;
        let newest = revisions.last().cloned().unwrap_or_default();
        // The watch for denials goes on after a newer revision has come.
        let is_own_watched = revisions
            .iter()
            .any(|view| view.number == own_revision && view.watching);
        if newest.applied && !newest.watching && !is_own_watched {
            return Ok(revisions);
        }

        progress.print_wait_of(ctx, &newest).await;

        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            note!("still in progress; to see the state: {history}");
            return Err(CliError::Unfinished);
        }
        let pause = start.elapsed() / POLL_DIVISOR;
        tokio::time::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Prints what a revision waits for, without repeating it at every poll.
struct WaitPrinter {
    style: ProgressStyle,
    throttle: WaitThrottle,
    limit_hint: LimitHint,
    last_message: String,
}

impl WaitPrinter {
    async fn print_wait_of(&mut self, ctx: &CommandContext, revision: &ConfigRevisionView) {
        let Some(wait) = &revision.waiting else {
            return;
        };
        if wait.message.is_empty() {
            return;
        }
        // The throttle tells waits apart by stage, but this command has only one.
        let only_stage = "";
        match self.style {
            ProgressStyle::Json if wait.message != self.last_message => {
                eprintln!("{}", serde_json::to_string(revision).unwrap_or_default())
            }
            ProgressStyle::Auto | ProgressStyle::Plain => {
                if self.throttle.should_print_update(only_stage, wait) {
                    note!("… {}", wait.message);
                }
                let waits = revision.waiting.as_slice();
                if let Some(hint) = self.limit_hint.take_if_due(&ctx.client, waits).await {
                    eprintln!("{hint}");
                }
            }
            _ => {}
        }
        self.last_message.clone_from(&wait.message);
    }
}

/// Masks the values that the files took from environment variables. They may be secrets, and a
/// plugin may quote its configuration in an error.
fn mask_messages(mut revision: ConfigRevisionView, values: &EnvValues) -> ConfigRevisionView {
    for error in revision.harm.iter_mut().chain(&mut revision.undo_error) {
        error.message = values.mask_text(&error.message);
    }
    for problem in &mut revision.refused {
        problem.message = values.mask_text(&problem.message);
    }
    for line in &mut revision.what {
        *line = values.mask_text(line);
    }
    revision.checked = values.mask_text(&revision.checked);
    revision
}

/// Words the last line after a revision that was not found harmful. `newest` is the one that Kong
/// has now.
fn describe_result(
    revision: u32,
    own_revision: &ConfigRevisionView,
    newest: &ConfigRevisionView,
    rehearsal: Option<&RehearsalView>,
    undo: Option<SuggestedCommand>,
) -> String {
    // `worse` means that clients are served worse, but in a way that may be intended.
    let mark = if newest.refused.is_empty() && !own_revision.worse {
        "✔"
    } else {
        "▲"
    };
    let has_watch_result = !own_revision.checked.is_empty();
    let was_superseded = newest.number != revision;
    let traffic = if has_watch_result {
        own_revision.checked.as_str()
    } else if was_superseded {
        "not checked (a newer revision came during the watch)"
    } else {
        "not checked (a member runs an older kctl)"
    };
    let undo = undo
        .map(|command| format!("   undo: {command}"))
        .unwrap_or_default();
    format!(
        "{mark} Kong has revision {revision}: {}{}.{undo}\n  Traffic: {traffic}.\n",
        own_revision.summary,
        qualify_success(rehearsal)
    )
}

/// Says whether a harmful revision was undone. `newest` is the revision that Kong has now.
fn describe_harm(
    own_revision: &ConfigRevisionView,
    harm: &ErrorView,
    newest: &ConfigRevisionView,
    group: &str,
) -> String {
    let number = own_revision.number;
    let undo = match own_revision.change {
        0 => SuggestedCommand::new("config undo").group(group),
        change => SuggestedCommand::new("undo").arg(change).group(group),
    };
    let history = SuggestedCommand::new("config history").group(group);
    let restores_previous_revision = newest.undo_to == Some(number - 1);
    let was_undone = restores_previous_revision && newest.refused.is_empty();
    let outcome = match &own_revision.undo_error {
        Some(why) => format!(
            "✖ Revision {number} does harm, and kctl could not undo it: {}; try: {undo}",
            why.message
        ),
        None if was_undone && newest.kept.is_empty() => {
            format!("↺ Undone: the edits of revision {number} are taken back.")
        }
        None if was_undone => format!(
            "▲ Revision {number} is undone, except what was changed without kctl since: {}.",
            join_names(&newest.kept)
        ),
        None => format!(
            "✖ Revision {number} did harm. Kong has revision {} now; check it: {history}",
            newest.number
        ),
    };
    format!(
        "{outcome}\n✖ {}\n    {}   to keep such a change, add {}",
        harm.message,
        harm.code,
        denials::name_option_to_keep(&harm.code)
    )
}
