//! Follows each step of an `apply` once it has started, and prints the results.

use std::time::Duration;

use kctl_client::options::FlowArgs;
use kctl_client::output::{adapt_suggestions, detail, print_folded, render, show_report};
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::progress::outcome::print_remainder;
use kctl_client::progress::{read_clock, show_warnings, verdict};
use kctl_client::query::{fetch_change, fetch_config_history, fetch_operation};
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::operation::follow_operations;
use kctl_install::{install, removal, summary};
use kctl_protocol::change::ChangeKind;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::{
    ChangeView, ConfigChange, OperationAccepted, OperationView, RehearsalView,
};
use kctl_protocol::report::change::Achievement;
use serde_json::json;

use crate::follow::result::RevisionResult;
use crate::follow::wait_and_print;
use crate::inline_json::inline_json;
use crate::report::DiffOutput;

/// How long a command that has failed or was interrupted waits for the latest state of its change.
const LAST_LOOK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Each step prints what its own command would print.
    EachStep,
    /// For scripts: one document of data, such as JSON, at the end. It has the plan and results.
    OneDocument,
    /// For people: one result for all steps, at the end.
    OneReport,
}

impl Layout {
    /// Chooses `OneReport` for people, and else `EachStep`. With `--detach`, the command does not
    /// wait for the end, so it cannot print a final report.
    pub fn choose(ctx: &CommandContext, flow: &FlowArgs) -> Self {
        if ctx.printer.is_table() && !flow.detach {
            Self::OneReport
        } else {
            Self::EachStep
        }
    }
}

pub(super) struct Results<'a> {
    pub ctx: &'a CommandContext,
    pub layout: Layout,
    pub group: String,
    /// The plan. The results of the steps are merged into it.
    pub report: Option<DiffOutput>,
    /// The change of several steps that the leader runs for this command.
    pub change: Option<ChangeView>,
    operations: Vec<OperationView>,
    /// The configurations that the steps have changed. The plan lacks those of a plugin whose
    /// schema was unknown before its install.
    written: Vec<ConfigChange>,
    /// The operations and revisions that have succeeded, for [`Layout::OneReport`].
    done: Achievement,
}

impl<'a> Results<'a> {
    pub fn new(ctx: &'a CommandContext, layout: Layout) -> Self {
        Self {
            ctx,
            layout,
            group: String::new(),
            report: None,
            change: None,
            operations: Vec::new(),
            written: Vec::new(),
            done: Achievement::default(),
        }
    }

    /// Shows a plan, or the result of a step that wrote nothing. Fails if it has problems.
    pub fn show(&mut self, report: DiffOutput) -> CommandOutcome {
        match self.layout {
            // This is one of several steps and has no problem, so the final report is enough.
            Layout::OneReport if report.has_other_steps && report.problems.is_empty() => Ok(()),
            Layout::OneReport | Layout::EachStep => report.print(self.ctx),
            Layout::OneDocument => {
                let outcome = report.ensure_no_problem();
                self.merge(report);
                outcome
            }
        }
    }

    /// The rehearsal of the whole change.
    fn find_rehearsal(&self) -> Option<&RehearsalView> {
        self.report.as_ref()?.rehearsal.as_ref()
    }

    /// Adds the problems, warnings, rehearsal and revision of one step to the plan.
    fn merge(&mut self, step: DiffOutput) {
        let Some(report) = &mut self.report else {
            self.report = Some(step);
            return;
        };
        report.problems.extend(step.problems);
        if step.rehearsal.is_some() {
            report.rehearsal = step.rehearsal;
        }
        for warning in step.warnings {
            report.add_warning(warning);
        }
        if step.revision.is_some() {
            report.revision = step.revision;
            // The old result belongs to the replaced revision.
            report.result = None;
        }
    }

    /// Follows the step that writes configurations. `report.revision` is the number of that write.
    /// Without one, nothing was written, and this only shows `report`.
    pub async fn follow_configs(
        &mut self,
        mut report: DiffOutput,
        flow: &FlowArgs,
    ) -> CommandOutcome {
        let ctx = self.ctx;
        let Some(revision) = report.revision else {
            return self.show(report);
        };
        // A step that the leader runs comes without its rehearsal, so use that of the plan.
        if report.rehearsal.is_none() {
            report.rehearsal = self.find_rehearsal().cloned();
        }
        let is_only_step =
            !report.has_other_steps && self.change.is_none() && self.operations.is_empty();
        // A single step needs no combined report, so it prints its own result.
        if self.layout == Layout::EachStep || (self.layout == Layout::OneReport && is_only_step) {
            let printing = wait_and_print(ctx, &self.group, revision, report, flow);
            return until_ctrl_c(ctx, printing).await;
        }
        show_warnings(flow.progress, &report.describe_unlisted());
        self.written.extend_from_slice(&report.changes);
        self.merge(report);
        if flow.detach {
            return Ok(());
        }
        until_ctrl_c(ctx, self.record_revision(revision, flow)).await
    }

    /// Waits for the end of the revision, and keeps its result for [`Self::finish`] to print.
    async fn record_revision(&mut self, revision: u32, flow: &FlowArgs) -> CommandOutcome {
        let report = self.report.get_or_insert_default();
        let result = RevisionResult::wait(self.ctx, &self.group, revision, flow).await?;
        report.result = Some(result.to_view());
        result.add_to(&mut self.done);
        result.ensure_succeeded()
    }

    /// Follows the installs or the removals of one step.
    pub async fn follow_operations(
        &mut self,
        mut answers: Vec<OperationAccepted>,
        flow: &FlowArgs,
    ) -> CommandOutcome {
        answers.retain(|answer| answer.operation.is_some());
        if self.layout == Layout::EachStep {
            return self.follow_and_print(answers, flow).await;
        }
        // Record the operations now, because the document needs them even after Ctrl-C. Their final
        // states replace these below.
        let earlier_count = self.operations.len();
        self.operations
            .extend(answers.iter().filter_map(|answer| answer.operation.clone()));
        if flow.detach {
            return Ok(());
        }
        let ended = follow_operations(self.ctx, &answers, flow).await?;
        self.operations.truncate(earlier_count);
        self.operations.extend_from_slice(&ended);
        summary::add_operations(&mut self.done, &ended, &answers);
        verdict::ensure_all_succeeded(&self.ctx.client, &ended)
    }

    async fn follow_and_print(
        &self,
        answers: Vec<OperationAccepted>,
        flow: &FlowArgs,
    ) -> CommandOutcome {
        let Some(first) = answers.first().and_then(|answer| answer.operation.as_ref()) else {
            return Ok(());
        };
        if first.kind != OperationKind::Remove {
            return install::follow_started(self.ctx, answers, flow).await;
        }
        removal::follow_started(self.ctx, answers, flow).await
    }

    /// Ends the command: says what became of the change, and prints the document.
    pub async fn finish(mut self, outcome: CommandOutcome) -> CommandOutcome {
        let limit = if outcome.is_ok() {
            Duration::MAX
        } else {
            LAST_LOOK_TIMEOUT
        };
        // If the refresh fails or times out, the output has the last known state.
        let _unanswered = tokio::time::timeout(limit, self.refresh()).await;
        if outcome.is_err() {
            if self.layout == Layout::OneReport {
                // The steps that have succeeded may have warnings.
                show_report(&self.done.list_lines(detail()).into());
            }
            if let Some(change) = &self.change {
                print_remainder(self.ctx, change);
            }
        }
        match self.layout {
            Layout::OneReport if outcome.is_ok() => self.print_success()?,
            Layout::OneReport | Layout::EachStep => {}
            Layout::OneDocument => self.print_document(&outcome)?,
        }
        outcome
    }

    /// Updates what the command has not followed to its end.
    async fn refresh(&mut self) -> CommandOutcome {
        let id = match &self.change {
            Some(change) => change.is_running().then_some(change.id),
            None if self.layout == Layout::OneDocument => self.find_change_of_revision().await?,
            None => None,
        };
        if let Some(id) = id {
            self.change = Some(fetch_change(&self.ctx.client, &self.group, id).await?);
        }
        for operation in &mut self.operations {
            if !operation.has_ended() {
                *operation = fetch_operation(self.ctx, &operation.id).await?;
            }
        }
        Ok(())
    }

    /// The id of the change that the report's revision belongs to. `None` without a revision, and
    /// if the leader no longer keeps the change.
    async fn find_change_of_revision(&self) -> CommandOutcome<Option<u32>> {
        let Some(number) = self.report.as_ref().and_then(|report| report.revision) else {
            return Ok(None);
        };
        let history = fetch_config_history(&self.ctx.client, &self.group).await?;
        let revision = history.revisions.iter().find(|view| view.number == number);
        Ok(revision.map(|view| view.change).filter(|id| *id != 0))
    }

    fn print_success(self) -> CommandOutcome {
        let rehearsal = self.find_rehearsal().cloned();
        let mut done = Achievement {
            rehearsal,
            configs: self.written,
            duration: read_clock(),
            undo: self
                .change
                .as_ref()
                .and_then(ChangeView::suggest_undo)
                .map(String::from),
            ..self.done
        };
        let finished_count = done.operations.len() + done.revisions.len();
        match (self.change, finished_count) {
            // The only step has printed its own result.
            (None, 0) => return Ok(()),
            (Some(_), 0) => return print_folded("✔ Nothing to do.\n"),
            // The plan has named every operation and revision, so the title need not repeat them.
            (Some(change), 2..) if change.kind == ChangeKind::Apply => {
                done.title = Some("Applied".to_owned())
            }
            _ => {}
        }
        print_folded(&adapt_suggestions(&render(&done.to_report(detail()))))
    }

    fn print_document(self, outcome: &CommandOutcome) -> CommandOutcome {
        // `LintErrors` means that a check has printed a document with the problems already.
        if self.report.is_none() && matches!(outcome, Err(CliError::LintErrors)) {
            return Ok(());
        }
        let mut report = self.report.unwrap_or_default();
        if let Err(CliError::Fault(fault) | CliError::Usage(fault)) = outcome {
            report.problems.push(fault.clone().into());
        }
        if outcome.is_ok() && !self.written.is_empty() {
            report.changes = self.written;
            // `written` is complete, so no configuration is left to compare after the installs.
            report.after_installs = 0;
        }
        let mut document = inline_json(&report);
        document["operations"] = json!(self.operations);
        document["change"] = json!(self.change);
        self.ctx
            .printer
            .print_data(&document, "config", String::new)
    }
}
