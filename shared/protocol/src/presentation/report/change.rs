//! The report of a change that has succeeded or is paused, and the words for its outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Mark, Report, ReportDetail, ReportLine, group_by_key, merge_lines, traffic};
use crate::attention::join_names;
use crate::change::Action;
use crate::change::{ChangeOutcome, ChangeStepState};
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
    /// Of the whole change.
    pub rehearsal: Option<RehearsalView>,
    /// What the user has to know or do, each with the name of its plugin.
    pub remarks: Vec<(ReportLine, String)>,
    pub duration: Option<Duration>,
    pub undo: Option<String>,
}

impl Achievement {
    pub fn to_report(&self, detail: ReportDetail) -> Report {
        let is_whole = self
            .operations
            .iter()
            .all(|view| !view.partial && view.refused.is_empty())
            && self
                .revisions
                .iter()
                .all(|view| !view.worse && view.refused.is_empty());
        let mark = if is_whole {
            Mark::Success
        } else {
            Mark::Warning
        };

        let mut text = self.title.clone().unwrap_or_else(|| self.list_deeds());
        if let Some(duration) = self.duration {
            text += &format!(" in {}s", duration.as_secs_f64().ceil());
        }
        let of_operations = self.operations.iter().map(|view| &view.traffic_notes);
        let of_revisions = self.revisions.iter().map(|view| &view.traffic_notes);
        let watches: Vec<_> = of_operations.chain(of_revisions).flatten().collect();
        if let Some(seen) = traffic::summarize(&watches) {
            text += &format!("; {seen}");
        }
        text += &self.qualify();

        Report {
            lines: self.list_lines(detail),
            next: Vec::from_iter(self.undo.iter().map(|undo| format!("undo: {undo}"))),
            ..Report::of_result(mark, text)
        }
    }

    /// The remarks, and what was and was not checked.
    pub fn list_lines(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let mut lines = self.remarks.clone();
        for view in &self.operations {
            let mut own = traffic::list_lines(&view.checked, view.traffic_notes.as_ref(), detail);
            if !view.absent.is_empty() {
                let nodes = join_names(&view.absent);
                own.push(ReportLine::new(
                    Mark::Gap,
                    format!("not checked: {nodes} (gone, or still starting)"),
                ));
            }
            if detail == ReportDetail::Full {
                own.extend(
                    rehearsal_text::summarize(view).map(|text| ReportLine::new(Mark::Remark, text)),
                );
                own.push(ReportLine::new(Mark::Remark, format!("id {}", view.id)));
            }
            lines.extend(own.into_iter().map(|line| (line, view.plugins.join(" "))));
        }
        for view in &self.revisions {
            let own = traffic::list_lines(&view.checked, view.traffic_notes.as_ref(), detail);
            lines.extend(
                own.into_iter()
                    .map(|line| (line, "configurations".to_owned())),
            );
        }
        merge_lines(lines, self.operations.len() + self.revisions.len().min(1))
    }

    /// Names the warnings of harm of the rehearsals again, because readers stop at a ✔.
    fn qualify(&self) -> String {
        // A sum would count an error twice that both have found.
        match rehearsal_text::qualify_success(&self.rehearsal) {
            warnings if !warnings.is_empty() => warnings,
            _ => rehearsal_text::qualify_success(
                self.operations.iter().flat_map(|view| &view.rehearsal),
            ),
        }
    }

    /// Such as `Installed gate 1.0.0 on 2 nodes, created 1 configuration of gate`.
    fn list_deeds(&self) -> String {
        let releases = self.operations.iter().map(|view| {
            let (verb, release) = name_deed(view);
            ((verb, describe_reach(view)), release)
        });
        let mut deeds = Vec::new();
        for ((verb, nodes), releases) in group_by_key(releases) {
            deeds.push(format!("{verb} {} {nodes}", join_names(&releases)));
        }
        if !self.revisions.is_empty() {
            deeds.push(describe_configs(&self.configs));
        }
        let mut text = deeds.join(", ");
        if let Some(initial) = text.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        text
    }
}

/// The verb and its object.
fn name_deed(view: &OperationView) -> (&'static str, String) {
    let plugin = view.plugins.join(" ");
    let OperationView {
        version,
        previous_version,
        ..
    } = view;
    if view.kind == OperationKind::Remove {
        ("removed", plugin)
    } else if view.undo_to != 0 {
        ("restored", format!("{plugin} {version}"))
    } else if previous_version.is_empty() || previous_version == version {
        ("installed", format!("{plugin} {version}"))
    } else if view.verb() != view.kind {
        (
            "downgraded",
            format!("{plugin} {previous_version} → {version}"),
        )
    } else {
        (
            "upgraded",
            format!("{plugin} {previous_version} → {version}"),
        )
    }
}

/// Such as `on 2 nodes` or `from 1/2 nodes`. A retried wave counts once.
fn describe_reach(view: &OperationView) -> String {
    let (preposition, kind) = if view.kind == OperationKind::Remove {
        ("from", StepKind::Purge)
    } else {
        ("on", StepKind::Enable)
    };
    let entries = view.steps.iter().flat_map(|step| &step.nodes);
    let mut all: BTreeSet<_> = entries.map(|entry| &entry.node).collect();
    all.retain(|node| !view.departed.contains(node));
    let reached = list_verified_nodes(view, kind)
        .iter()
        .filter(|node| all.contains(*node))
        .count();
    // An old operation no longer lists the nodes on which nothing went wrong.
    let done_steps = view
        .steps_of(kind)
        .filter(|step| step.phase == StepPhase::Done);
    let forgotten: usize = done_steps.map(|step| step.forgotten as usize).sum();

    let nodes = plural::count(all.len() + forgotten, "node");
    if reached == all.len() {
        format!("{preposition} {nodes}")
    } else {
        format!("{preposition} {}/{nodes}", reached + forgotten)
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
        // The answer to a retry has none.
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

/// How an operation that waits for approval can go on. `None` for any other.
pub fn describe_pause(view: &OperationView) -> Option<Report> {
    let plugins = view.plugins.join(" ");
    let nodes = Vec::from_iter(list_verified_nodes(view, StepKind::Enable));
    let (state, verb) =
        view.waiting_on
            .iter()
            .find_map(|wait| match Code::parse(&wait.reason) {
                Code::CANARY_PAUSED | Code::WAVE_PAUSED if nodes.is_empty() => {
                    Some(("after a wave".to_owned(), "promote"))
                }
                Code::CANARY_PAUSED | Code::WAVE_PAUSED => {
                    Some((format!("after {}", join_names(&nodes)), "promote"))
                }
                Code::STEP_DONE => Some((
                    format!("after {}", view.policy.as_ref()?.stop_after),
                    "resume",
                )),
                _ => None,
            })?;
    let id = &view.id;
    Some(Report {
        next: vec![
            format!("continue: kctl operation {verb} {id}"),
            format!("undo: kctl operation abort {id}"),
        ],
        ..Report::of_result(
            Mark::Paused,
            format!("Paused {state}: {} {plugins} {}", view.verb(), view.version),
        )
    })
}

/// Whether the fix of the problem is to undo this change, or a part of it.
pub fn is_blamed(change: &ChangeView, problem: &AttentionView) -> bool {
    problem
        .undo
        .as_ref()
        .is_some_and(|undo| undo.id == change.id && undo.group == change.group)
}

/// A change that succeeded loses its check mark while a problem suggests its undo.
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
    if change.undoes != 0 {
        return format!("undo of change {}", change.undoes);
    }
    let mut lines = change.lines();
    match (lines.next(), lines.count()) {
        (None, _) => "nothing to do".to_owned(),
        (Some(first), 0) => first.clone(),
        (Some(first), more) => format!("{first}, {more} more"),
    }
}
