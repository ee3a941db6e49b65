//! Follows operations and shows their progress on standard error: in the status line of a terminal,
//! and as [`lines`] that stay for findings, long waits and pauses.
//! [`verdict`] explains an operation that did not succeed.

pub mod description;
mod dropped;
pub mod interrupt;
mod lines;
pub mod outcome;
pub mod steps;
mod traffic;
pub mod verdict;
mod waits;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use kctl_protocol::codes::Code;
use kctl_protocol::operation::Phase;
use kctl_protocol::proto::v1::{GetOperationRequest, OperationAccepted, OperationView};
use kctl_protocol::report::Report;
use kctl_protocol::report::change::describe_pause;

use crate::client::OperationApi;
use crate::options::ProgressStyle;
use crate::output::{adapt_suggestions, print_to_stderr, render, show_detail, terminal, warn};
use crate::{CliError, Client, CommandOutcome, note};
use lines::ProgressLines;
pub use lines::describe_progress;
pub use traffic::render_traffic_table;
pub use waits::{WaitThrottle, is_routine_wait};

/// How often to check whether a wait has become long enough to print, while no update arrives.
const TICK: Duration = Duration::from_millis(500);

/// The warnings and findings that this command has printed. It may get the same one before it asks
/// for confirmation, and from each step.
static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
/// When the command began, or got its last answer from the user.
static STARTED_AT: Mutex<Option<Instant>> = Mutex::new(None);

pub fn restart_clock() {
    *STARTED_AT.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
}

/// How long the user has waited.
pub fn read_clock() -> Option<Duration> {
    let start = STARTED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    start.map(|start| start.elapsed())
}

/// Records the text as shown. Returns whether it is new.
fn mark_shown(text: &str) -> bool {
    let mut shown = SHOWN.lock().unwrap_or_else(PoisonError::into_inner);
    shown.insert(adapt_suggestions(text))
}

/// Prints a plan or findings, without the lines that the user has seen.
pub fn show_new_lines(mut report: Report) {
    let mut shown = SHOWN.lock().unwrap_or_else(PoisonError::into_inner);
    report
        .lines
        .retain(|line| !shown.contains(&line.to_string()));
    shown.extend(report.lines.iter().map(ToString::to_string));
    print_to_stderr(&render(&report));
}

/// The operation is paused after the step that `--step` named.
pub fn is_paused_as_requested(view: &OperationView) -> bool {
    view.phase == Phase::Paused && view.waiting_on.iter().any(|w| w.reason == Code::STEP_DONE)
}

/// The operation has ended, or is paused after the requested step.
pub fn is_done(view: &OperationView) -> bool {
    view.has_ended() || is_paused_as_requested(view)
}

/// Prints the plan of a command that asks for no confirmation, on standard error.
pub fn show_plan(style: ProgressStyle, plan: impl Into<Report>) {
    if matches!(style, ProgressStyle::Auto | ProgressStyle::Plain) {
        show_new_lines(plan.into());
    }
}

/// Prints the leader's warnings about a change, each once. With `--progress json`, programs read
/// standard error, so each is a line of JSON.
pub fn show_warnings<'a>(style: ProgressStyle, warnings: impl IntoIterator<Item = &'a String>) {
    for warning in warnings.into_iter().filter(|warning| mark_shown(warning)) {
        if style == ProgressStyle::Json {
            eprintln!(
                "{}",
                serde_json::json!({"warning": adapt_suggestions(warning)})
            );
        } else {
            warn([warning]);
        }
    }
}

/// Prints the leader's note on what the nodes' access logs cannot show. It is the same for every
/// change, so people get it only with `-v`.
pub fn show_log_note(style: ProgressStyle, text: &str) {
    if text.is_empty() || !mark_shown(text) {
        return;
    }
    if style == ProgressStyle::Json {
        eprintln!("{}", serde_json::json!({"note": adapt_suggestions(text)}));
    } else {
        show_detail(&format!("note: {}", adapt_suggestions(text)));
    }
}

/// Prints the warnings and the note that came with the leader's answers.
pub fn show_remarks(style: ProgressStyle, answers: &[OperationAccepted]) {
    for answer in answers {
        show_warnings(style, &answer.warnings);
        show_log_note(style, &answer.log_note);
    }
}

/// Follows the operation until `until` returns true, across changes of the leader.
///
/// # Errors
/// `Unfinished` after `timeout`, `Interrupted` after Ctrl-C (the operation goes on), or a fault.
pub async fn follow(
    client: &Client,
    operation: &OperationView,
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> CommandOutcome<OperationView> {
    let mut views = follow_all(
        client,
        std::slice::from_ref(operation),
        style,
        timeout,
        until,
    )
    .await?;
    views.pop().ok_or(CliError::Unfinished)
}

/// Like [`follow`], for the operations of a batch. Returns them in the same order.
pub async fn follow_all(
    client: &Client,
    operations: &[OperationView],
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> CommandOutcome<Vec<OperationView>> {
    let Some(first) = operations.first() else {
        return Ok(Vec::new());
    };
    let watch_again = first.label().suggest_watch();
    let lines = RefCell::new(ProgressLines::new(operations, style, timeout));
    let watches = operations
        .iter()
        .map(|view| watch(client, &view.id, &lines, until));

    // A watch has no state, so dropping it midway loses nothing.
    let (error, farewell) = tokio::select! {
        views = try_join_all(watches) => {
            terminal::erase_status();
            let views = views.map_err(|error| error.while_following(&watch_again))?;
            // Warn of configured values that an upgrade has dropped. That is plain text, so it must
            // not go between the lines of `--progress json`.
            if style != ProgressStyle::Json {
                dropped::show(client, &views).await;
            }
            return Ok(views);
        }
        () = tokio::time::sleep(timeout.unwrap_or(Duration::MAX)) => {
            (CliError::Unfinished, "still in progress; watch it again")
        }
        // With --local, the operation runs inside this process and cannot continue without it. The
        // embedded daemons handle Ctrl-C in that case.
        _ = tokio::signal::ctrl_c(), if !client.is_local => {
            (CliError::Interrupted, "\nno longer watching; the change continues")
        }
    };
    match lines.borrow().list_views().find_map(describe_pause) {
        Some(pause) => note!("\nno longer watching; {}", pause.next.join("; ")),
        None => note!("{farewell}: {watch_again}"),
    }
    Err(error)
}

/// Shows the updates of one operation until `until` returns true.
async fn watch(
    client: &Client,
    id: &str,
    lines: &RefCell<ProgressLines>,
    until: fn(&OperationView) -> bool,
) -> CommandOutcome<OperationView> {
    loop {
        let request = GetOperationRequest { id: id.to_owned() };
        let mut stream = client.unary(OperationApi::watch, request).await?;
        loop {
            let Ok(message) = tokio::time::timeout(TICK, stream.message()).await else {
                lines.borrow_mut().show_waits();
                continue;
            };
            let Ok(Some(mut view)) = message else {
                // The stream has ended or broken, so open a new one at the current leader.
                break;
            };
            // `note!` adapts commands for `--local` too, but JSON bypasses it.
            for wait in &mut view.waiting_on {
                wait.message = adapt_suggestions(&wait.message);
            }
            lines.borrow_mut().update(&view);
            if until(&view) {
                return Ok(view);
            }
            // With --local, only one command runs at a time, so none could resume the operation.
            if client.is_local && view.phase == Phase::Paused {
                if describe_pause(&view).is_none() {
                    note!("paused; to see why: {}", view.label().suggest("status"));
                }
                return Err(CliError::Unfinished);
            }
        }
    }
}
