//! Shows the progress of operations, as bars on a terminal and as plain lines elsewhere, and their result.

mod dropped;
mod lines;
mod waits;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use self::lines::Lines;
pub use self::waits::{Waits, is_ordinary};
use futures_util::future::try_join_all;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle as BarStyle};
use kctl_shared::attention::names;
use kctl_shared::codes::Code;
use kctl_shared::evidence::{self, COLUMNS};
use kctl_shared::operation::{NodeResult, Phase, StepKind, StepPhase};
use kctl_shared::operation_log::title;
use kctl_shared::proto::v1::{GetOperationRequest, OperationView, StepView, WaitingOn};
use kctl_shared::spec::StepWord;

use crate::cli::ProgressStyle;
use crate::client::{Client, OperationApi};
use crate::fail::{CliError, Outcome};
use crate::output::render_table;

/// Widest bar on a terminal.
const BAR: u64 = 18;
/// How often a wait is checked for having lasted, while the operation does not change.
const TICK: Duration = Duration::from_millis(500);

/// The operation is paused after the step that `--step` named.
pub fn has_stopped(view: &OperationView) -> bool {
    view.phase == Phase::Paused && view.waiting_on.iter().any(|w| w.reason == Code::STEP_DONE)
}

/// The operation has ended, or is paused after the requested step.
pub fn is_done(view: &OperationView) -> bool {
    view.has_ended() || has_stopped(view)
}

/// Follows the operation until `until` returns true, across changes of the leader.
///
/// # Errors
/// `Unfinished` after `timeout`, `Interrupted` after Ctrl-C (the operation goes on), or a fault.
pub async fn follow(
    client: &Client,
    id: &str,
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> Outcome<OperationView> {
    let one = [(String::new(), id.to_owned())];
    let mut views = follow_all(client, &one, style, timeout, until).await?;
    views.pop().ok_or(CliError::Unfinished)
}

/// Follows several operations at once, each given as (label of its lines, id). Returns them in the same order.
///
/// # Errors
/// Those of [`follow`].
pub async fn follow_all(
    client: &Client,
    operations: &[(String, String)],
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> Outcome<Vec<OperationView>> {
    let bars = MultiProgress::new();
    let width = operations
        .iter()
        .map(|(label, _)| label.len())
        .max()
        .unwrap_or(0);
    let label = |label: &str| {
        if width == 0 {
            String::new()
        } else {
            format!("{label:width$}  ")
        }
    };
    let watches = operations.iter().map(|(plugin, id)| {
        watch(
            client,
            id,
            label(plugin),
            ProgressMode::new(style, &bars, timeout),
            until,
        )
    });

    let expired = tokio::time::sleep(timeout.unwrap_or(Duration::MAX));

    let again = || {
        let each = operations
            .iter()
            .map(|(_, id)| format!("kctl operation status {id} -w"));
        client.advice(each.collect::<Vec<_>>().join("\n  "))
    };
    let goes = if operations.len() == 1 {
        "the operation continues"
    } else {
        "the operations continue"
    };

    // A watch has no state, so dropping it midway loses nothing.
    tokio::select! {
        views = try_join_all(watches) => {
            let views = views?;
            // With `--progress json`, programs read standard error.
            if !matches!(style, ProgressStyle::Json) {
                dropped::show(client, &views).await;
            }
            Ok(views)
        }
        () = expired => {
            eprintln!("still in progress; watch it again: {}", again());
            Err(CliError::Unfinished)
        }
        // With --local, the operation would stop with this process. The daemons handle the signal then.
        _ = tokio::signal::ctrl_c(), if !client.is_local => {
            eprintln!("\nno longer watching; {goes}: {}", again());
            Err(CliError::Interrupted)
        }
    }
}

async fn watch(
    client: &Client,
    id: &str,
    label: String,
    mut shown: ProgressMode,
    until: fn(&OperationView) -> bool,
) -> Outcome<OperationView> {
    loop {
        let mut stream = client
            .unary(
                OperationApi::watch,
                GetOperationRequest { id: id.to_owned() },
            )
            .await?;
        // After a broken stream, watch again at the next leader.
        let mut last = None;
        loop {
            match tokio::time::timeout(TICK, stream.message()).await {
                Ok(Ok(Some(mut view))) => {
                    view.waiting_on
                        .iter_mut()
                        .for_each(|wait| wait.message = client.advice(&wait.message));
                    shown.update(&view, &label);
                    if until(&view) {
                        shown.finish();
                        return Ok(view);
                    }
                    // No second command can resume it while this one runs.
                    if client.is_local && view.phase == Phase::Paused {
                        shown.finish();
                        eprintln!(
                            "{}",
                            client
                                .advice(format!("paused; to see why: kctl operation status {id}"))
                        );
                        return Err(CliError::Unfinished);
                    }
                    last = Some(view);
                }
                Ok(_) => break,
                Err(_) => {
                    if let (ProgressMode::Lines(_), Some(view)) = (&shown, &last) {
                        shown.update(view, &label);
                    }
                }
            }
        }
    }
}

enum ProgressMode {
    Bars {
        all: MultiProgress,
        bars: BTreeMap<usize, ProgressBar>,
        waiting: Option<ProgressBar>,
    },
    Lines(Lines),
    Json,
    Nothing,
}

impl ProgressMode {
    fn new(style: ProgressStyle, bars: &MultiProgress, timeout: Option<Duration>) -> Self {
        match style {
            ProgressStyle::Auto if io::stderr().is_terminal() => Self::Bars {
                all: bars.clone(),
                bars: BTreeMap::new(),
                waiting: None,
            },
            ProgressStyle::Auto | ProgressStyle::Plain => Self::Lines(Lines::new(timeout)),
            ProgressStyle::Json => Self::Json,
            ProgressStyle::None => Self::Nothing,
        }
    }

    /// Every line begins with `label`.
    fn update(&mut self, view: &OperationView, label: &str) {
        match self {
            Self::Bars { all, bars, waiting } => {
                for (index, step) in view
                    .steps
                    .iter()
                    .enumerate()
                    .filter(|(_, s)| s.phase != StepPhase::Pending)
                {
                    let bar = bars.entry(index).or_insert_with(|| {
                        let bar = new_bar(BAR, "{prefix:12} {bar:18} {pos}/{len}  {msg}");
                        all.add(bar.with_prefix(format!("{label}{}", title(step))))
                    });
                    bar.set_length(step.nodes.len().max(1) as u64);
                    bar.set_position(done(step) as u64);
                    bar.set_message(detail(step));
                    if step.finished_at.is_some() && !bar.is_finished() {
                        bar.abandon();
                    }
                }

                let line = waiting.get_or_insert_with(|| all.add(new_bar(1, "{msg}")));
                let lines = waits(view).into_iter().chain(
                    evidence(view)
                        .lines()
                        .map(str::to_owned)
                        .collect::<Vec<_>>(),
                );
                line.set_message(
                    lines
                        .map(|line| format!("{label}{line}"))
                        .collect::<Vec<_>>()
                        .join("\n"),
                );
            }
            Self::Lines(lines) => lines
                .next(view)
                .iter()
                .for_each(|line| eprintln!("{label}{line}")),
            Self::Json => eprintln!("{}", serde_json::to_string(view).unwrap_or_default()),
            Self::Nothing => {}
        }
    }

    fn finish(&self) {
        if let Self::Bars { bars, waiting, .. } = self {
            bars.values().for_each(ProgressBar::abandon);
            if let Some(line) = waiting {
                line.finish_and_clear();
            }
        }
    }
}

fn new_bar(length: u64, template: &str) -> ProgressBar {
    let style = BarStyle::with_template(template).unwrap_or_else(|_| BarStyle::default_bar());
    ProgressBar::new(length).with_style(style)
}

fn done(step: &StepView) -> usize {
    step.nodes_with(NodeResult::Verified).count()
}

fn detail(step: &StepView) -> String {
    if !step.summary.is_empty() {
        return step.summary.clone();
    }
    let busy = step
        .nodes
        .iter()
        .filter(|n| n.status != NodeResult::Verified && n.status != StepWord::Pending);
    let words: Vec<_> = busy
        .take(4)
        .map(|n| format!("{} {}", n.node, n.status))
        .collect();
    words.join(", ")
}

/// Why the operation waits. `IN_PROGRESS` is left out, because the steps show it.
fn waits(view: &OperationView) -> Vec<String> {
    view.waiting_on
        .iter()
        .filter(|w| w.reason != Code::IN_PROGRESS)
        .map(waiting_line)
        .collect()
}

fn waiting_line(
    WaitingOn {
        node,
        reason,
        message,
        ..
    }: &WaitingOn,
) -> String {
    let on = if node.is_empty() {
        String::new()
    } else {
        format!("{node} ")
    };
    format!("waiting on {on}{reason} {message}")
}

/// What clients get from the former release and from the new one, as a table. Empty until a node runs the new one.
pub fn evidence(view: &OperationView) -> String {
    let sides = evidence::sides(view)
        .into_iter()
        .map(|side| std::iter::once(side.title).chain(side.figures).collect());
    let head = std::iter::once("release")
        .chain(COLUMNS)
        .map(|title| title.to_uppercase().replace("XX", "xx"))
        .collect();
    let table: Vec<Vec<String>> = std::iter::once(head).chain(sides).collect();
    if table.len() > 1 {
        render_table(&table)
    } else {
        String::new()
    }
}

/// Prints the [`verdict`] of every operation; fails if one of them failed.
pub fn verdicts(client: &Client, views: &[OperationView]) -> Outcome {
    let each: Vec<Outcome> = views.iter().map(|view| verdict(client, view)).collect();
    if each.iter().all(Result::is_ok) {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// Fails if the operation did, after printing the details to standard error.
pub fn verdict(client: &Client, view: &OperationView) -> Outcome {
    if (view.phase == Phase::Succeeded && !view.partial) || has_stopped(view) {
        return Ok(());
    }

    if let Some(line) = evidence::rolled_back(view) {
        eprintln!("↺ {line}");
    }

    // The last step of a node counts.
    let nodes = view
        .steps
        .iter()
        .filter(|step| step.name != StepKind::Unstage)
        .flat_map(|step| &step.nodes);
    let mut deferred: BTreeMap<_, _> = nodes.map(|n| (&n.node, n)).collect();
    deferred.retain(|_, n| n.code == Code::AWAITS_START);
    for (node, step) in &deferred {
        eprintln!("▲ {node}: {}", step.message);
    }
    for excuse in &view.excused {
        eprintln!("~ excused {}: {}", excuse.node, excuse.reason);
    }

    for step in &view.steps {
        for node in step.nodes_with(NodeResult::Failed) {
            eprintln!("✖ {}: {} failed", title(step), node.node);
            eprintln!("    {}", client.advice(&node.message));
            eprintln!("    {}", node.code);
        }
    }
    if let Some(error) = &view.error {
        eprintln!(
            "✖ {} {} {}: {} {}",
            view.kind,
            view.plugins.join(" "),
            view.phase.to_lowercase(),
            error.code,
            client.advice(&error.message)
        );
    }

    for refused in &view.refused {
        match (refused.what.as_str(), refused.id.as_str()) {
            (_, "") => eprintln!(
                "✖ clients may not get the configurations of {}",
                view.plugins.join(" ")
            ),
            ("", id) => eprintln!("✖ configuration {id} could not be restored"),
            (what, id) => eprintln!("✖ {what} {id} could not be restored"),
        }
        let said = if refused.code == Code::ENTITY_REFUSED {
            "Kong said: "
        } else {
            ""
        };
        eprintln!("    {said}{}", refused.message);
    }

    let restored = view.steps_of(StepKind::Restore);
    let restored: usize = restored.map(|s| s.nodes.len() + s.forgotten as usize).sum();
    if view.partial && !view.refused.is_empty() {
        eprintln!("▲ partial: everything was restored except the configuration named above.");
    } else if !deferred.is_empty() {
        eprintln!(
            "▲ not proven on the nodes named above: start Kong there, then: {}",
            client.advice("kctl status")
        );
    } else if view.partial {
        eprintln!(
            "▲ partial: the excused nodes catch up when they can; until then they differ from the others."
        );
    } else if view.phase == Phase::Compensated {
        let attached = view
            .steps_of(StepKind::Attach)
            .next()
            .map(|s| s.summary.as_str());
        let nodes = if restored == 0 {
            "no node had dropped the plugin"
        } else {
            "all nodes have the plugin again"
        };
        let others = if view.refused.is_empty() {
            "no configuration was lost"
        } else {
            "see above for its configurations"
        };
        eprintln!("↺ aborted: {nodes}; {}.", attached.unwrap_or(others));
    }

    let unstaged = view.steps_of(StepKind::Unstage).flat_map(|s| &s.nodes);
    let late: Vec<_> = unstaged
        .filter(|n| n.status == NodeResult::Excused)
        .map(|n| &n.node)
        .collect();
    if !late.is_empty() {
        let who = if client.is_local {
            "a later command"
        } else {
            "the agent"
        };
        eprintln!(
            "  staged files may remain on {}; {who} deletes them as soon as it can",
            names(&late)
        );
    }
    eprintln!(
        "  details: {} {}",
        client.advice("kctl operation status"),
        view.id
    );
    Err(CliError::OperationFailed)
}
