//! The result of a write of plugin configurations, for commands that print it with their own
//! output.
//!
//! Each write makes a numbered revision. The leader then watches the traffic, and undoes a revision
//! that does `harm`.

use kctl_client::options::FlowArgs;
use kctl_client::output::show_report;
use kctl_client::progress::outcome::print_remainder;
use kctl_client::query::fetch_change;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::summary;
use kctl_protocol::proto::v1::{ChangeView, ConfigRevisionView};
use kctl_protocol::report::change::Achievement;
use kctl_protocol::suggestion::SuggestedCommand;

use super::{describe_harm, ensure_none_rejected, wait_for_revision};

#[derive(Debug)]
pub struct RevisionResult {
    group: String,
    revision: ConfigRevisionView,
    /// Its change, if the revision has failed.
    failed_change: Option<ChangeView>,
}

impl RevisionResult {
    /// Waits until Kong has the revision, and its watch and its way back are over.
    pub async fn wait(
        ctx: &CommandContext,
        group: &str,
        number: u32,
        flow: &FlowArgs,
    ) -> CommandOutcome<Self> {
        let revision = wait_for_revision(ctx, group, number, flow).await?;
        let failed_change = if revision.harm.is_some() || !revision.refused.is_empty() {
            Some(fetch_change(&ctx.client, group, revision.change).await?)
        } else {
            None
        };
        Ok(Self {
            group: group.to_owned(),
            revision,
            failed_change,
        })
    }

    pub fn to_view(&self) -> ConfigRevisionView {
        self.revision.clone()
    }

    /// Adds the revision to the command's successes, unless it did harm or was taken back.
    pub fn add_to(&self, done: &mut Achievement) {
        let mut changes = self.failed_change.iter();
        if self.revision.harm.is_none() && changes.all(|change| change.way_back.is_empty()) {
            done.revisions.push(self.to_view());
        }
    }

    /// Says what became of a revision that was taken back because Kong rejected a part of it.
    pub(crate) fn print_way_back(&self, ctx: &CommandContext) {
        if let Some(change) = &self.failed_change
            && self.revision.harm.is_none()
            && !change.way_back.is_empty()
        {
            print_remainder(ctx, change);
        }
    }

    /// The undo command to show to people. `None` if the leader would reject it.
    pub(crate) async fn find_undo(&self, ctx: &CommandContext) -> Option<SuggestedCommand> {
        if !ctx.printer.is_table() {
            return None;
        }
        summary::find_undo(ctx, &self.group, self.revision.change).await
    }

    /// Fails if the revision did harm or Kong rejected a part of it, after printing the details.
    pub fn ensure_succeeded(&self) -> CommandOutcome {
        if let Some((harm, change)) = self.revision.harm.as_ref().zip(self.failed_change.as_ref()) {
            show_report(&describe_harm(harm, change));
            return Err(CliError::OperationFailed);
        }
        ensure_none_rejected(&self.revision)
    }
}
