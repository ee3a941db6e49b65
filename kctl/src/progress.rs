//! Follows operations and shows their progress on standard error: as [`bars`] on a terminal, else
//! as plain [`lines`] or JSON. [`verdict`] explains an operation that did not succeed.
//!
//! Before an upgrade, a node sends the same requests through the former and the new release. The
//! results of that *rehearsal*, its *findings*, are printed along with the progress.

mod bars;
mod batch;
mod dropped;
mod lines;
mod traffic;
pub mod verdict;
mod waits;
mod watch;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::try_join_all;
use indicatif::MultiProgress;
use kctl_shared::codes::Code;
use kctl_shared::operation::{NodeResult, Phase};
use kctl_shared::plural;
use kctl_shared::proto::v1::{
    GetOperationRequest, OperationAccepted, OperationView, StepView, WaitingOn,
};
use kctl_shared::rehearsal_text::{self, Finding};

use crate::cli::ProgressStyle;
use crate::client::{Client, OperationApi};
use crate::fail::{CliError, Outcome};
use crate::output::{adapt_suggestions, is_many, note, warn};
use bars::Bars;
use batch::BatchLines;
use lines::Lines;
pub use traffic::render_traffic_table;
pub use waits::{WaitThrottle, is_ordinary};
pub use watch::LimitHint;
use watch::is_part_of_watch;

/// How often to check whether a wait has become long enough to print, while no update arrives.
const TICK: Duration = Duration::from_millis(500);

/// Whether this process has printed the findings of a rehearsal, so that [`verdict`] need not
/// repeat them.
static HAS_SHOWN_FINDINGS: AtomicBool = AtomicBool::new(false);

/// The operation is paused after the step that `--step` named.
pub fn has_stopped(view: &OperationView) -> bool {
    view.phase == Phase::Paused && view.waiting_on.iter().any(|w| w.reason == Code::STEP_DONE)
}

/// The operation has ended, or is paused after the requested step.
pub fn is_done(view: &OperationView) -> bool {
    view.has_ended() || has_stopped(view)
}

/// Prints what a command is changing without having asked. Standard output is for its result.
pub fn show_plan(style: ProgressStyle, plan: &str) {
    if matches!(style, ProgressStyle::Auto | ProgressStyle::Plain) {
        eprint!("{plan}");
    }
}

/// Prints the leader's warnings about a change, each once. With `--progress json`, programs read
/// standard error, so each is a line of JSON.
pub fn show_warnings<'a>(style: ProgressStyle, warnings: impl IntoIterator<Item = &'a String>) {
    // A command may get the same warning before it asks for confirmation, and after each change.
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut shown = SHOWN.lock().unwrap_or_else(PoisonError::into_inner);
    for warning in warnings {
        let is_new = shown.insert(adapt_suggestions(warning));
        if !is_new {
            continue;
        }
        if matches!(style, ProgressStyle::Json) {
            eprintln!(
                "{}",
                serde_json::json!({"warning": adapt_suggestions(warning)})
            );
        } else {
            warn([warning]);
        }
    }
}

/// Prints the leader's note on the access logs, unless it is empty. It holds for all steps of a
/// command, so only the first is printed.
pub fn show_log_note(style: ProgressStyle, text: &str) {
    static WAS_SHOWN: AtomicBool = AtomicBool::new(false);
    if text.is_empty() || WAS_SHOWN.swap(true, Ordering::Relaxed) {
        return;
    }
    if matches!(style, ProgressStyle::Json) {
        eprintln!("{}", serde_json::json!({"note": adapt_suggestions(text)}));
    } else {
        note!("note: {text}");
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
pub(crate) async fn follow(
    client: &Client,
    id: &str,
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> Outcome<OperationView> {
    let no_label = String::new();
    let operations = [(no_label, id.to_owned())];
    let mut views = follow_all(client, &operations, style, timeout, until).await?;
    views.pop().ok_or(CliError::Unfinished)
}

/// Follows several operations at once, each given as (label of its lines, id). Returns them in the
/// same order.
///
/// # Errors
/// Those of [`follow`].
pub(crate) async fn follow_all(
    client: &Client,
    operations: &[(String, String)],
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> Outcome<Vec<OperationView>> {
    let bars = MultiProgress::new();
    let display = || ProgressMode::new(style, &bars, timeout);
    watch_all(client, operations, style, timeout, until, display).await
}

/// Like [`follow_all`], but if there are many operations, prints one combined progress for all.
/// That omits the results of the traffic checks, so the caller must print them.
pub(crate) async fn follow_batch(
    client: &Client,
    operations: &[(String, String)],
    style: ProgressStyle,
    timeout: Option<Duration>,
) -> Outcome<Vec<OperationView>> {
    if !is_many(operations.len()) || matches!(style, ProgressStyle::Json | ProgressStyle::None) {
        return follow_all(client, operations, style, timeout, is_done).await;
    }
    let lines = RefCell::new(BatchLines::new(operations.len(), timeout));
    let display = || ProgressMode::Batch(&lines);
    watch_all(client, operations, style, timeout, is_done, display).await
}

/// Watches the operations, each on its own `display()`, up to the moment that `until` holds for all
/// of them, the `timeout` passes, or Ctrl-C comes.
async fn watch_all<'a>(
    client: &Client,
    operations: &[(String, String)],
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
    display: impl Fn() -> ProgressMode<'a>,
) -> Outcome<Vec<OperationView>> {
    let width = operations
        .iter()
        .map(|(label, _)| label.len())
        .max()
        .unwrap_or(0);
    let pad_label = |label: &str| {
        if width == 0 {
            String::new()
        } else {
            format!("{label:width$}  ")
        }
    };
    let watches = operations
        .iter()
        .map(|(label, id)| watch(client, id, pad_label(label), display(), until));

    let deadline = tokio::time::sleep(timeout.unwrap_or(Duration::MAX));

    let what_continues = if operations.len() == 1 {
        "the operation continues"
    } else {
        "the operations continue"
    };

    // A watch has no state, so dropping it midway loses nothing.
    tokio::select! {
        views = try_join_all(watches) => {
            let views = views.map_err(|error| error.while_following(suggest_watch_commands(operations)))?;
            // Warn of configured values that an upgrade has dropped. The warning is plain text, so
            // it must not go between the lines of `--progress json`.
            if !matches!(style, ProgressStyle::Json) {
                dropped::show(client, &views).await;
            }
            Ok(views)
        }
        () = deadline => {
            note!("still in progress; watch it again: {}", suggest_watch_commands(operations));
            Err(CliError::Unfinished)
        }
        // With --local, the operation runs inside this process and cannot continue without it. The
        // embedded daemons handle Ctrl-C in that case.
        _ = tokio::signal::ctrl_c(), if !client.is_local => {
            let commands = suggest_watch_commands(operations);
            eprintln!("\nno longer watching; {what_continues}: {commands}");
            Err(CliError::Interrupted)
        }
    }
}

fn suggest_watch_commands(operations: &[(String, String)]) -> String {
    if is_many(operations.len()) {
        return "kctl operation list".to_owned();
    }
    let commands = operations
        .iter()
        .map(|(_, id)| format!("kctl operation status {id} -w"));
    commands.collect::<Vec<_>>().join("\n  ")
}

/// Shows the updates of one operation until `until` returns true.
async fn watch(
    client: &Client,
    id: &str,
    label: String,
    mut display: ProgressMode<'_>,
    until: fn(&OperationView) -> bool,
) -> Outcome<OperationView> {
    let mut shown_findings = Vec::new();
    let mut limit_hint = LimitHint::default();
    loop {
        let request = GetOperationRequest { id: id.to_owned() };
        let mut stream = client.unary(OperationApi::watch, request).await?;
        let mut last_view = None;
        loop {
            let Ok(message) = tokio::time::timeout(TICK, stream.message()).await else {
                if let Some(view) = &last_view {
                    display.show_long_waits(view, &label);
                    display.show_limit_hint(client, view, &mut limit_hint).await;
                }
                continue;
            };
            let Ok(Some(mut view)) = message else {
                // The stream has ended or broken, so open a new one at the current leader.
                break;
            };

            adapt_wait_messages(&mut view);
            display.update(&view, &label);
            display
                .show_limit_hint(client, &view, &mut limit_hint)
                .await;
            display.print_new_findings(&view, &label, &mut shown_findings);
            if until(&view) {
                display.finish();
                return Ok(view);
            }
            // With --local, only one command runs at a time, so none could resume the operation.
            if client.is_local && view.phase == Phase::Paused {
                display.finish();
                note!("paused; to see why: kctl operation status {id}");
                return Err(CliError::Unfinished);
            }
            last_view = Some(view);
        }
    }
}

/// Adapts the suggested commands for `--local`. `note!` does that too, but bars and JSON bypass it.
fn adapt_wait_messages(view: &mut OperationView) {
    for wait in &mut view.waiting_on {
        wait.message = adapt_suggestions(&wait.message);
    }
}

enum ProgressMode<'a> {
    Batch(&'a RefCell<BatchLines>),
    Bars(Bars),
    Lines(Lines),
    Json,
    Nothing,
}

impl ProgressMode<'_> {
    fn new(style: ProgressStyle, bars: &MultiProgress, timeout: Option<Duration>) -> Self {
        match style {
            ProgressStyle::Auto if io::stderr().is_terminal() => Self::Bars(Bars::new(bars)),
            ProgressStyle::Auto | ProgressStyle::Plain => Self::Lines(Lines::new(timeout)),
            ProgressStyle::Json => Self::Json,
            ProgressStyle::None => Self::Nothing,
        }
    }

    /// Every line begins with `label`.
    fn update(&mut self, view: &OperationView, label: &str) {
        match self {
            Self::Bars(bars) => bars.update(view, label),
            Self::Lines(lines) => {
                for line in lines.take_new_lines(view) {
                    note!("{label}{line}");
                }
            }
            Self::Batch(lines) => {
                for line in lines.borrow_mut().take_new_lines(view) {
                    note!("{line}");
                }
            }
            Self::Json => eprintln!("{}", serde_json::to_string(view).unwrap_or_default()),
            Self::Nothing => {}
        }
    }

    /// Plain lines mention a wait once it has lasted long enough, even without a new update.
    fn show_long_waits(&mut self, last_view: &OperationView, label: &str) {
        if matches!(self, Self::Lines(_) | Self::Batch(_)) {
            self.update(last_view, label);
        }
    }

    async fn show_limit_hint(&self, client: &Client, view: &OperationView, hint: &mut LimitHint) {
        let Some(text) = hint.take_if_due(client, &view.waiting_on).await else {
            return;
        };
        match self {
            Self::Bars(bars) => bars.print_above(|| eprintln!("{text}")),
            Self::Lines(_) | Self::Batch(_) => eprintln!("{text}"),
            Self::Json | Self::Nothing => {}
        }
    }

    fn print_new_findings(
        &self,
        view: &OperationView,
        label: &str,
        shown_findings: &mut Vec<Finding>,
    ) {
        // `--dry-run --rehearse` prints the findings later, as its result.
        if view.is_rehearsal_only() {
            return;
        }
        let findings = rehearsal_text::list_findings(view);
        if findings != *shown_findings {
            self.print_findings(&findings, label);
            *shown_findings = findings;
        }
    }

    /// Prints the findings of a rehearsal. They are results, so `--progress none` shows them too.
    fn print_findings(&self, findings: &[Finding], label: &str) {
        let print = || {
            HAS_SHOWN_FINDINGS.store(true, Ordering::Relaxed);
            for finding in findings {
                note!("{label}{:14} {finding}", "rehearsal");
            }
        };
        match self {
            Self::Bars(bars) => bars.print_above(print),
            Self::Lines(_) | Self::Nothing => print(),
            // `BatchLines` has already printed the findings.
            Self::Batch(_) => HAS_SHOWN_FINDINGS.store(true, Ordering::Relaxed),
            // The JSON of the operation has them.
            Self::Json => {}
        }
    }

    fn finish(&self) {
        if let Self::Bars(bars) = self {
            bars.finish();
        }
    }
}

fn count_verified_nodes(step: &StepView) -> usize {
    step.nodes_with(NodeResult::Verified).count()
}

/// `other_nodes` wait for the same reason.
fn describe_wait(wait: &WaitingOn, other_nodes: usize) -> String {
    let WaitingOn {
        node,
        reason,
        message,
        ..
    } = wait;
    if is_part_of_watch(wait) {
        return format!("… {message}");
    }
    let subject = if node.is_empty() {
        String::new()
    } else {
        format!("{node} ")
    };
    // An open websocket makes this wait endless, although nothing is broken.
    let advice = if *reason == Code::OLD_WORKERS {
        "\n  websockets and long requests keep workers alive: kctl explain OLD_WORKERS"
    } else {
        ""
    };
    let others = match other_nodes {
        0 => String::new(),
        more => format!(" (and {})", plural::count(more, "more node")),
    };
    format!("waiting on {subject}{reason} {message}{others}{advice}")
}
