//! The report of a change that has succeeded or is paused, and the words for its outcome.
//!
//! A change consists of operations, which install or remove plugins, and of revisions, which write
//! plugin configurations.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Mark, Report, ReportDetail, ReportLine, group_by_key, merge_lines, traffic};
use crate::attention::join_names;
use crate::change::{Action, ChangeOutcome, ChangeStepState};
use crate::codes::Code;
use crate::operation::{NodeResult, OperationKind, StepKind, StepPhase};
use crate::proto::v1::{
    AttentionView, ChangeView, ConfigChange, ConfigRevisionView, OperationView, RehearsalView,
};
use crate::{plural, rehearsal_text};

/// What a change has done.
#[derive(Debug, Default)]
pub struct Achievement {
    /// Replaces the list of what was done, as in `Undid change 12`.
    pub title: Option<String>,
    pub operations: Vec<OperationView>,
    pub revisions: Vec<ConfigRevisionView>,
    /// What the revisions have written.
    pub configs: Vec<ConfigChange>,
    /// The rehearsal of the whole change. Each operation may have one of its own too.
    pub rehearsal: Option<RehearsalView>,
    /// What the user has to know or do, each with the name of its plugin.
    pub remarks: Vec<(ReportLine, String)>,
    pub duration: Option<Duration>,
    /// The command that undoes the change.
    pub undo: Option<String>,
}

impl Achievement {
    pub fn to_report(&self, detail: ReportDetail) -> Report {
        let mark = if self.is_full_success() {
            Mark::Success
        } else {
            Mark::Warning
        };

        let mut text = self.title.clone().unwrap_or_else(|| self.describe_work());
        if let Some(duration) = self.duration {
            text += &format!(" in {}s", duration.as_secs_f64().ceil());
        }
        let of_operations = self.operations.iter().map(|view| &view.traffic_notes);
        let of_revisions = self.revisions.iter().map(|view| &view.traffic_notes);
        let traffic_notes: Vec<_> = of_operations.chain(of_revisions).flatten().collect();
        if let Some(seen) = traffic::summarize(&traffic_notes) {
            text += &format!("; {seen}");
        }
        text += &self.repeat_rehearsal_warnings();

        Report {
            lines: self.list_lines(detail),
            next: Vec::from_iter(self.undo.iter().map(|undo| format!("undo: {undo}"))),
            ..Report::of_result(mark, text)
        }
    }

    /// Whether it reached every node, Kong accepted every configuration, and no revision made the
    /// responses to clients worse.
    fn is_full_success(&self) -> bool {
        let mut operations = self.operations.iter();
        let mut revisions = self.revisions.iter();
        operations.all(|view| !view.partial && view.refused.is_empty())
            && revisions.all(|view| !view.worse && view.refused.is_empty())
    }

    /// The remarks, and what was and was not checked. Each line names its subjects, unless it holds
    /// for all. Each operation is one subject, and all revisions together are another.
    pub fn list_lines(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let mut lines = self.remarks.clone();
        for view in &self.operations {
            for line in list_checks(view, detail) {
                lines.push((line, view.plugins.join(" ")));
            }
        }
        for view in &self.revisions {
            for line in traffic::list_lines(&view.checked, view.traffic_notes.as_ref(), detail) {
                lines.push((line, "configurations".to_owned()));
            }
        }
        let subject_count = self.operations.len() + usize::from(!self.revisions.is_empty());
        merge_lines(lines, subject_count)
    }

    /// Ends the result with `, but the rehearsal warns of …`, because readers stop at a ✔.
    fn repeat_rehearsal_warnings(&self) -> String {
        // Use either the change's rehearsal or those of its operations: both may find one error.
        let warnings = rehearsal_text::qualify_success(&self.rehearsal);
        if !warnings.is_empty() {
            return warnings;
        }
        rehearsal_text::qualify_success(self.operations.iter().flat_map(|view| &view.rehearsal))
    }

    /// Such as `Installed gate 1.0.0 on 2 nodes, created 1 configuration of gate`.
    fn describe_work(&self) -> String {
        // Operations with the same verb and the same count of nodes share a clause.
        let operations = self.operations.iter().map(|view| {
            let (verb, release) = name_verb_and_release(view);
            ((verb, describe_node_count(view)), release)
        });
        let mut clauses = Vec::new();
        for ((verb, nodes), releases) in group_by_key(operations) {
            clauses.push(format!("{verb} {} {nodes}", join_names(&releases)));
        }
        if !self.revisions.is_empty() {
            clauses.push(describe_configs(&self.configs));
        }
        let mut text = clauses.join(", ");
        if let Some(initial) = text.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        text
    }
}

/// What an operation has and has not checked. `view.checked` is its sentence about traffic.
fn list_checks(view: &OperationView, detail: ReportDetail) -> Vec<ReportLine> {
    let mut lines = traffic::list_lines(&view.checked, view.traffic_notes.as_ref(), detail);
    if !view.absent.is_empty() {
        let nodes = join_names(&view.absent);
        let text = format!("not checked: {nodes} (gone, or still starting)");
        lines.push(ReportLine::new(Mark::Gap, text));
    }
    if detail == ReportDetail::Full
        && let Some(summary) = rehearsal_text::summarize(view)
    {
        lines.push(ReportLine::new(Mark::Remark, summary));
    }
    lines
}

fn name_verb_and_release(view: &OperationView) -> (&'static str, String) {
    let plugin = view.plugins.join(" ");
    let version = &view.version;
    let previous = &view.previous_version;
    let is_undo = view.undo_to != 0;
    // The kind of a downgrade is `upgrade`; only its verb differs.
    let is_downgrade = view.verb() != view.kind;
    if view.kind == OperationKind::Remove {
        ("removed", plugin)
    } else if is_undo {
        ("restored", format!("{plugin} {version}"))
    } else if previous.is_empty() || previous == version {
        ("installed", format!("{plugin} {version}"))
    } else if is_downgrade {
        ("downgraded", format!("{plugin} {previous} → {version}"))
    } else {
        ("upgraded", format!("{plugin} {previous} → {version}"))
    }
}

/// Such as `on 2 nodes` or `from 1/2 nodes`. Leaves out the ephemeral nodes that have gone.
fn describe_node_count(view: &OperationView) -> String {
    let (preposition, last_step) = if view.kind == OperationKind::Remove {
        ("from", StepKind::Purge)
    } else {
        ("on", StepKind::Enable)
    };
    let entries = view.steps.iter().flat_map(|step| &step.nodes);
    let mut listed: BTreeSet<_> = entries.map(|entry| &entry.node).collect();
    listed.retain(|node| !view.departed.contains(node));
    let verified = list_verified_nodes(view, last_step);
    // An old operation keeps only a count, `forgotten`, of the nodes on which nothing went wrong.
    let done_steps = view
        .steps_of(last_step)
        .filter(|step| step.phase == StepPhase::Done);
    let unlisted: usize = done_steps.map(|step| step.forgotten as usize).sum();

    let total = listed.len() + unlisted;
    let succeeded = listed.intersection(&verified).count() + unlisted;
    let nodes = plural::count(total, "node");
    if succeeded == total {
        format!("{preposition} {nodes}")
    } else {
        format!("{preposition} {succeeded}/{nodes}")
    }
}

fn list_verified_nodes(view: &OperationView, kind: StepKind) -> BTreeSet<&String> {
    view.steps_of(kind)
        .flat_map(|step| step.nodes_with(NodeResult::Verified))
        .map(|entry| &entry.node)
        .collect()
}

fn describe_configs(configs: &[ConfigChange]) -> String {
    let actions: BTreeSet<_> = configs
        .iter()
        .map(|config| config.action.as_str())
        .collect();
    let verb = match Vec::from_iter(actions)[..] {
        // The leader's answer to a retried request does not list the configurations.
        [] => return "wrote the configurations".to_owned(),
        [action] if action == Action::Create.as_str() => "created",
        [action] if action == Action::Delete.as_str() => "deleted",
        _ => "changed",
    };
    let plugins: BTreeSet<_> = configs.iter().map(|config| &config.plugin).collect();
    format!(
        "{verb} {} of {}",
        plural::count(configs.len(), "configuration"),
        join_names(&Vec::from_iter(plugins))
    )
}

/// Says where an operation has paused for approval, and how to go on. `None` if it has not.
pub fn describe_pause(view: &OperationView) -> Option<Report> {
    let mut waits = view.waiting_on.iter();
    let (finished, verb) = waits.find_map(|wait| name_pause(view, &wait.reason))?;
    let label = view.label();
    let version = &view.version;
    let plugins = view.plugins.join(" ");
    let kind = view.verb();
    let text = format!("Paused after {finished}: {kind} {plugins} {version}");
    Some(Report {
        next: vec![
            format!("continue: {}", label.suggest(verb)),
            format!("undo: {}", label.suggest_abort()),
        ],
        ..Report::of_result(Mark::Paused, text)
    })
}

/// If `reason` is a pause for approval: what the operation has finished, and the subcommand that
/// continues it.
fn name_pause(view: &OperationView, reason: &str) -> Option<(String, &'static str)> {
    let nodes = Vec::from_iter(list_verified_nodes(view, StepKind::Enable));
    match Code::parse(reason) {
        Code::CANARY_PAUSED | Code::WAVE_PAUSED if nodes.is_empty() => {
            Some(("a wave".to_owned(), "promote"))
        }
        Code::CANARY_PAUSED | Code::WAVE_PAUSED => Some((join_names(&nodes), "promote")),
        Code::STEP_DONE => Some((view.policy.as_ref()?.stop_after.clone(), "resume")),
        _ => None,
    }
}

/// Whether the fix of the problem is to undo this change, or a part of it.
pub fn is_blamed(change: &ChangeView, problem: &AttentionView) -> bool {
    problem
        .undo
        .as_ref()
        .is_some_and(|undo| undo.id == change.id && undo.group == change.group)
}

/// The symbol and the word for a change's outcome. A change that succeeded is "suspected" while the
/// fix of a problem is to undo it.
pub fn name_outcome<'a>(change: &'a ChangeView, problems: &[AttentionView]) -> (Mark, &'a str) {
    let blame = problems.iter().find(|problem| is_blamed(change, problem));
    let is_aborted = change
        .error
        .as_ref()
        .is_some_and(|error| error.code == Code::ABORTED);
    let mark = match (ChangeOutcome::parse(&change.outcome), blame) {
        (Some(ChangeOutcome::Succeeded), Some(problem)) => return (problem.mark(), "suspected"),
        (Some(ChangeOutcome::Succeeded), None) => Mark::Success,
        (Some(ChangeOutcome::Running), _) => Mark::Running,
        (Some(ChangeOutcome::Partial), _) => Mark::Warning,
        (Some(ChangeOutcome::Failed), _) if is_aborted => return (Mark::Undone, "aborted"),
        (Some(ChangeOutcome::Failed), _) => Mark::Failure,
        (Some(ChangeOutcome::Undone), _) => Mark::Undone,
        (None, _) => Mark::Remark,
    };
    (mark, &change.outcome)
}

pub fn mark_step(state: &str) -> Mark {
    match ChangeStepState::parse(state) {
        Some(ChangeStepState::Pending) => Mark::Pending,
        Some(ChangeStepState::Running) => Mark::Running,
        Some(ChangeStepState::Succeeded) => Mark::Success,
        Some(ChangeStepState::Partial) => Mark::Warning,
        Some(ChangeStepState::Failed) => Mark::Failure,
        Some(ChangeStepState::Skipped) => Mark::Gap,
        None => Mark::Remark,
    }
}

/// The change in one row, such as `gate 1.0.0 → 1.1.0, 2 more`.
pub fn summarize(change: &ChangeView) -> String {
    if let Some(undo) = change.describe_undo() {
        return undo;
    }
    let mut lines = change.lines();
    match (lines.next(), lines.count()) {
        (None, _) => "nothing to do".to_owned(),
        (Some(first), 0) => first.clone(),
        (Some(first), more) => format!("{first}, {more} more"),
    }
}
