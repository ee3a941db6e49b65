//! The result of a write of plugin configurations, for commands that print it with their own
//! output.
//!
//! Each write makes a numbered revision. The leader then watches the traffic, and undoes a revision
//! that does `harm`. If requests that used to succeed get 4xx (`denials`), it may only warn.

use kctl_client::options::FlowArgs;
use kctl_client::output::show_report;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::summary;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ConfigRevisionView, DenialsView};
use kctl_protocol::report::change::Achievement;
use kctl_protocol::report::{Mark, Report, ReportLine};
use kctl_protocol::suggestion::SuggestedCommand;

use super::{describe_harm, ensure_none_rejected, wait_for_newest_revision};

#[derive(Debug)]
pub struct RevisionResult {
    group: String,
    /// The revision that this command made.
    own_revision: ConfigRevisionView,
    /// The revision that Kong has now. It is a later one after an undo or another write.
    newest: ConfigRevisionView,
}

impl RevisionResult {
    /// Waits until Kong has the revision and its watch is over.
    pub async fn wait(
        ctx: &CommandContext,
        group: &str,
        revision: u32,
        flow: &FlowArgs,
    ) -> CommandOutcome<Self> {
        let revisions = wait_for_newest_revision(ctx, group, revision, flow).await?;
        let own_revision = revisions.iter().find(|view| view.number == revision);

        Ok(Self {
            group: group.to_owned(),
            own_revision: own_revision.cloned().unwrap_or_default(),
            newest: revisions.last().cloned().unwrap_or_default(),
        })
    }

    pub fn to_view(&self) -> ConfigRevisionView {
        self.own_revision.clone()
    }

    /// Adds the revision to the command's successes, unless it did harm.
    pub fn add_to(&self, done: &mut Achievement) {
        let mut view = self.to_view();
        if view.checked.is_empty() && self.newest.number != view.number {
            view.checked = "not checked (a newer change came during the watch)".to_owned();
        }
        // The agent may have skipped this revision and written a newer one that includes its edits.
        // So take the configurations that Kong rejected from the newest revision.
        view.refused.clone_from(&self.newest.refused);
        done.revisions.extend(view.harm.is_none().then_some(view));
    }

    /// The undo command to show to people. `None` if the leader would reject it, or if
    /// [`warn_of_denials`] prints it anyway.
    pub(crate) async fn find_undo(&self, ctx: &CommandContext) -> Option<SuggestedCommand> {
        let own = &self.own_revision;
        if own.denials.is_some() || !ctx.printer.is_table() {
            return None;
        }
        summary::find_undo(ctx, &self.group, own.change).await
    }

    /// Fails if the revision did harm or Kong rejected a part of it, after printing the details.
    pub fn ensure_succeeded(&self) -> CommandOutcome {
        let own_revision = self.to_view();
        if let Some(harm) = &own_revision.harm {
            show_report(&describe_harm(
                &own_revision,
                harm,
                &self.newest,
                &self.group,
            ));
            return Err(CliError::OperationFailed);
        }
        if let Some(denials) = &own_revision.denials {
            warn_of_denials(denials);
        }
        ensure_none_rejected(&self.newest)
    }
}

/// Prints the denials, and both ways to end the problem.
fn warn_of_denials(denials: &DenialsView) {
    show_report(&Report {
        lines: Vec::new(),
        results: vec![ReportLine::of_problem(
            Mark::Failure,
            &denials.message,
            Code::CONFIG_DENIES,
        )],
        next: vec![
            format!("if that is intended: {}", denials.suggest_accept()),
            format!("undo: {}", denials.suggest_undo()),
        ],
    });
}
