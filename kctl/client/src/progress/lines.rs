//! Prints the progress of the operations of one command.
//!
//! A terminal shows it in its status line, which each update overwrites. Only a finding of the
//! rehearsal, an unusual or long wait, and a pause get a permanent line. With `-v` or
//! `--progress plain`, each step gets one too, once all operations have ended it. Equal lines of
//! several plugins are merged.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::operation::{NodeResult, Phase, StepPhase};
use kctl_protocol::operation_log::step_title;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{OperationView, StepView, WaitingOn};
use kctl_protocol::rehearsal_text::list_upgrade_findings;
use kctl_protocol::report::change::describe_pause;
use kctl_protocol::report::{Mark, ReportLine, merge_lines};
use kctl_state::state::operation::TRAFFIC_SEPARATOR;

use super::waits::{WaitThrottle, prints_every_step};
use super::{is_done, render_traffic_table, show_new_lines};
use crate::note;
use crate::options::ProgressStyle;
use crate::output::{
    adapt_suggestions, detail, group_by_key, prefix_lines, print_to_stderr, show_report, terminal,
};
use crate::progress::is_routine_wait;

pub(super) struct ProgressLines {
    style: ProgressStyle,
    operations: Vec<OperationProgress>,
    throttle: WaitThrottle,
    /// The pauses that were printed, each as the number of steps that had finished before it.
    shown_pauses: BTreeSet<usize>,
    /// Likewise, the pauses whose table of traffic was printed.
    shown_figures: BTreeSet<usize>,
}

struct OperationProgress {
    view: OperationView,
    /// The indexes of the ended steps that are handled, so that none is printed twice.
    ended_steps: BTreeSet<usize>,
}

impl ProgressLines {
    pub fn new(views: &[OperationView], style: ProgressStyle, timeout: Option<Duration>) -> Self {
        let track = |view: &OperationView| OperationProgress {
            view: view.clone(),
            ended_steps: BTreeSet::new(),
        };
        Self {
            style,
            operations: views.iter().map(track).collect(),
            throttle: WaitThrottle::new(style, timeout),
            shown_pauses: BTreeSet::new(),
            shown_figures: BTreeSet::new(),
        }
    }

    pub fn list_views(&self) -> impl Iterator<Item = &OperationView> {
        self.operations.iter().map(|operation| &operation.view)
    }

    pub fn update(&mut self, view: &OperationView) {
        if self.style == ProgressStyle::Json {
            return eprintln!("{}", serde_json::to_string(view).unwrap_or_default());
        }
        for operation in &mut self.operations {
            if operation.view.id == view.id {
                operation.view = view.clone();
            }
        }
        self.show_findings();
        self.show_ended_steps();
        self.show_waits();
    }

    /// Findings are results, so `--progress none` shows them too.
    fn show_findings(&self) {
        let mut findings = Vec::new();
        // `--dry-run --rehearse` prints the findings later, as its result.
        for view in self.list_views().filter(|view| !view.is_rehearsal_only()) {
            let Some(rehearsal) = &view.rehearsal else {
                continue;
            };
            // Wait for all rehearsals, so that equal findings can share a line.
            if !rehearsal.finished && !is_done(view) {
                return;
            }
            let own = list_upgrade_findings(rehearsal, detail());
            findings.extend(own.into_iter().map(|line| (line, view.plugins.join(" "))));
        }
        show_new_lines(merge_lines(findings, self.operations.len()).into());
    }

    fn show_ended_steps(&mut self) {
        let running = self.list_views().filter(|view| !is_done(view));
        let open_titles: BTreeSet<_> = running
            .flat_map(|view| &view.steps)
            .filter(|step| step.finished_at.is_none())
            .map(step_title)
            .collect();
        let mut ended = Vec::new();
        for OperationProgress { view, ended_steps } in &mut self.operations {
            for (index, step) in view.steps.iter().enumerate() {
                let title = step_title(step);
                if step.finished_at.is_some()
                    && !open_titles.contains(&title)
                    && ended_steps.insert(index)
                {
                    ended.push((describe_result(step), view.plugins.join(" ")));
                }
            }
        }
        if !ended.is_empty() {
            self.throttle.note_progress();
        }
        if prints_every_step(self.style) {
            show_report(&merge_lines(ended, self.operations.len()).into());
        }
    }

    /// Also called without an update, because a wait gets its line only once it is long.
    pub fn show_waits(&mut self) {
        if !matches!(self.style, ProgressStyle::Auto | ProgressStyle::Plain) {
            return;
        }
        let running: Vec<_> = self
            .operations
            .iter()
            .map(|known| &known.view)
            .filter(|view| !is_done(view))
            .collect();
        let Some(first) = running.first() else {
            return;
        };
        // The operations of a command advance together, so the first one stands for all.
        let steps = first.steps.iter();
        let finished_steps = steps.filter(|step| step.finished_at.is_some()).count();
        let stage = finished_steps.to_string();

        let waits = running
            .iter()
            .filter(|view| describe_pause(view).is_none())
            .flat_map(|view| &view.waiting_on);
        // `BATCH_BEHIND` only points to another operation, which has the real reason.
        let due = waits.filter(|wait| {
            wait.reason != Code::BATCH_BEHIND && self.throttle.should_print_update(&stage, wait)
        });
        for (_, alike) in group_by_key(due.map(|wait| (&wait.reason, wait))) {
            note!("{}", describe_wait(alike[0], alike.len() - 1));
        }

        if first.phase == Phase::Paused {
            self.show_pause(&(*first).clone(), finished_steps);
        } else if self.style == ProgressStyle::Auto {
            terminal::show_status(&adapt_suggestions(&describe_progress(first)));
        }
    }

    fn show_pause(&mut self, view: &OperationView, finished_steps: usize) {
        terminal::erase_status();
        // The user needs the figures to decide whether to continue.
        let traffic = view.new_traffic.as_ref();
        let has_traffic = traffic.is_some_and(|traffic| traffic.requests > 0);
        if has_traffic && self.shown_figures.insert(finished_steps) {
            print_to_stderr(&prefix_lines("  ", render_traffic_table(view).lines()));
            // Print the pause again below the table, so that its suggested commands come last.
            self.shown_pauses.remove(&finished_steps);
        }
        // The reason of a pause may arrive after its phase.
        if let Some(pause) = describe_pause(view)
            && self.shown_pauses.insert(finished_steps)
        {
            show_report(&pause);
        }
    }
}

/// Such as `enable wave 1, 0/1 node: waiting for a few requests`.
pub fn describe_progress(view: &OperationView) -> String {
    let Some(step) = view.steps.iter().find(|step| step.finished_at.is_none()) else {
        return "finishing".to_owned();
    };
    let mut text = step_title(step);
    if !step.nodes.is_empty() {
        let verified = step.nodes_with(NodeResult::Verified).count();
        text += &format!(", {verified}/{}", plural::count(step.nodes.len(), "node"));
    }
    match view.waiting_on.first() {
        Some(wait) => format!("{text}: {}", wait.message),
        None => text,
    }
}

fn describe_result(step: &StepView) -> ReportLine {
    let title = step_title(step);
    if step.phase != StepPhase::Done {
        return ReportLine::new(Mark::Gap, format!("{title}: not completed"));
    }
    // Cut the step's traffic off its summary: the command's final report sums it up for all waves.
    let traffic = format!("{TRAFFIC_SEPARATOR}{}", step.checked);
    let summary = step.summary.trim_suffix(&traffic);
    ReportLine::new(Mark::Success, format!("{title}: {summary}"))
}

/// `others` wait for the same reason.
fn describe_wait(wait: &WaitingOn, others: usize) -> String {
    let WaitingOn {
        node,
        reason,
        message,
        ..
    } = wait;
    // An open websocket makes this wait endless, although nothing is broken.
    let advice = match Code::parse(reason) {
        Code::OLD_WORKERS => {
            "\n  websockets and long requests keep workers alive: kctl explain OLD_WORKERS"
        }
        code if is_routine_wait(&code) => return format!("… {message}"),
        _ => "",
    };
    let others = match others {
        0 => String::new(),
        more => format!(" (and {})", plural::count(more, "more node")),
    };
    let subject = format!("{node} {reason}");
    format!(
        "waiting on {} {message}{others}{advice}",
        subject.trim_start()
    )
}
