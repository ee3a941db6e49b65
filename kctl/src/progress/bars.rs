//! Draws the progress of an operation on a terminal: one bar for each step that has begun.

use std::collections::BTreeMap;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle as BarStyle};
use kctl_shared::attention::join_names;
use kctl_shared::codes::Code;
use kctl_shared::operation::{NodeResult, StepPhase};
use kctl_shared::operation_log::step_title;
use kctl_shared::proto::v1::{OperationView, StepView};
use kctl_shared::spec::StepWord;

use super::{count_verified_nodes, describe_wait, render_traffic_table};
use crate::output::{MAX_WIDTH, fold, fold_to};

/// The title, the bar, the count of verified nodes and of all nodes, and a message.
const STEP_TEMPLATE: &str = "{prefix:12} {bar:18} {pos}/{len}  {msg}";
const NOTES_TEMPLATE: &str = "{msg}";
/// indicatif wants a length for a new bar. A step's bar then gets its number of nodes instead.
const INITIAL_LENGTH: u64 = 18;

/// The most characters that the title, the bar and the count of nodes take.
const MESSAGE_COLUMN: usize = 50;
/// The room that a message keeps even after a long label.
const MIN_MESSAGE_WIDTH: usize = 50;

pub struct Bars {
    /// Shared by all operations of the command.
    display: MultiProgress,
    by_step: BTreeMap<usize, ProgressBar>,
    /// A bar that has only text: the reasons to wait, and the traffic figures.
    notes: Option<ProgressBar>,
}

impl Bars {
    pub fn new(display: &MultiProgress) -> Self {
        Self {
            display: display.clone(),
            by_step: BTreeMap::new(),
            notes: None,
        }
    }

    /// Every line begins with `label`.
    pub fn update(&mut self, view: &OperationView, label: &str) {
        for (index, step) in view.steps.iter().enumerate() {
            if step.phase != StepPhase::Pending {
                self.update_step(index, step, label);
            }
        }

        let mut lines = describe_waits(view);
        lines.extend(render_traffic_table(view).lines().map(str::to_owned));
        let lines: Vec<_> = lines.iter().map(|line| format!("{label}{line}")).collect();
        let notes = self
            .notes
            .get_or_insert_with(|| self.display.add(new_bar(NOTES_TEMPLATE)));
        notes.set_message(fold(&lines.join("\n")));
    }

    fn update_step(&mut self, index: usize, step: &StepView, label: &str) {
        let bar = self.by_step.entry(index).or_insert_with(|| {
            let bar = new_bar(STEP_TEMPLATE);
            self.display
                .add(bar.with_prefix(format!("{label}{}", step_title(step))))
        });
        bar.set_length(step.nodes.len().max(1) as u64);
        bar.set_position(count_verified_nodes(step) as u64);
        let room = MAX_WIDTH
            .saturating_sub(MESSAGE_COLUMN + label.len())
            .max(MIN_MESSAGE_WIDTH);
        bar.set_message(fold_to(&describe_step(step), room));
        if step.finished_at.is_some() && !bar.is_finished() {
            // Unlike `finish`, this does not fill the bar of a step that failed.
            bar.abandon();
        }
    }

    /// Lets `print` write lines that stay above the bars.
    pub fn print_above(&self, print: impl FnOnce()) {
        self.display.suspend(print);
    }

    pub fn finish(&self) {
        self.by_step.values().for_each(ProgressBar::abandon);
        if let Some(notes) = &self.notes {
            notes.finish_and_clear();
        }
    }
}

fn new_bar(template: &str) -> ProgressBar {
    let style = BarStyle::with_template(template).unwrap_or_else(|_| BarStyle::default_bar());
    ProgressBar::new(INITIAL_LENGTH).with_style(style)
}

fn describe_step(step: &StepView) -> String {
    if !step.summary.is_empty() {
        return step.summary.clone();
    }
    let busy = step
        .nodes
        .iter()
        .filter(|n| n.status != NodeResult::Verified && n.status != StepWord::Pending);
    let words: Vec<_> = busy.map(|n| format!("{} {}", n.node, n.status)).collect();
    join_names(&words)
}

/// Why the operation waits. `IN_PROGRESS` is left out, because the steps show it.
fn describe_waits(view: &OperationView) -> Vec<String> {
    // `describe_wait` can count other nodes with the same wait. Here each has its own line.
    let other_nodes = 0;
    view.waiting_on
        .iter()
        .filter(|w| w.reason != Code::IN_PROGRESS)
        .map(|wait| describe_wait(wait, other_nodes))
        .collect()
}
