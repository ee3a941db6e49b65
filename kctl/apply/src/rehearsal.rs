//! Asks the leader to rehearse a change of the gateway before any part of it is made.
//!
//! One node sends the same requests through today's gateway and the changed one, in temporary
//! Kongs. A rehearsal that cannot run never fails a command: its report gives the reason.

use kctl_client::CommandContext;
use kctl_client::client::ConfigApi;
use kctl_client::options::{AcceptArg, value_name};
use kctl_client::output::terminal;
use kctl_install::check::CheckedPlugin;
use kctl_install::install;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ComingRelease, ConfigComparison, ForecastRequest, RehearsalView, RehearseConfigsRequest,
};
use kctl_protocol::rehearsal::RehearsalReport;

pub(crate) const NEEDS_OPERATOR: &str = "that needs the role operator";

#[derive(Debug, Default)]
pub struct ChangeToRehearse {
    /// The group and the configurations, with the schemas and routes that Kong still lacks.
    pub request: ForecastRequest,
    pub releases: Vec<CheckedPlugin>,
    pub removals: Vec<String>,
    /// The values of `--accept`.
    pub accept: Vec<String>,
}

impl ChangeToRehearse {
    /// Turns the failures of its rehearsal into warnings.
    pub fn accept_findings(&mut self) {
        self.accept = vec![value_name(Some(AcceptArg::Rehearsal))];
    }

    /// The only problem that the result can have is `REHEARSAL_FAILED`.
    pub async fn rehearse(self, ctx: &CommandContext) -> ConfigComparison {
        let comparison = match announce_long_wait(self.send(ctx)).await {
            Ok(comparison) => comparison,
            Err(fault) if fault.code == Code::ROLE_TOO_LOW => return skip(NEEDS_OPERATOR),
            Err(fault) => return skip(&fault.message),
        };
        // The plan and the steps report other problems, with their files and lines.
        let mut problems = comparison.problems.iter();
        match problems.find(|problem| problem.code != Code::REHEARSAL_FAILED) {
            Some(problem) => skip(&format!(
                "Kong would reject the configurations now ({})",
                problem.code
            )),
            None => comparison,
        }
    }

    async fn send(self, ctx: &CommandContext) -> Result<ConfigComparison, Fault> {
        install::upload_provisionally(ctx, &self.releases).await?;
        let releases = self.releases.iter().map(|release| ComingRelease {
            plugin: release.package.plugin.to_string(),
            digest: release.package.digest().to_string(),
        });
        let request = RehearseConfigsRequest {
            change: Some(self.request),
            removed_plugins: self.removals,
            releases: releases.collect(),
            accept: self.accept,
        };
        ctx.client.unary(ConfigApi::rehearse, request).await
    }
}

/// The result of a rehearsal that cannot run. `reason` continues "because".
pub(crate) fn skip(reason: &str) -> ConfigComparison {
    ConfigComparison {
        rehearsal: Some(report_not_rehearsed(reason)),
        ..ConfigComparison::default()
    }
}

pub fn report_not_rehearsed(reason: &str) -> RehearsalView {
    // Only the leader knows how many configurations it would have rehearsed.
    let uncounted_configs = 0;
    RehearsalView::from(&RehearsalReport::not_rehearsed(uncounted_configs, reason))
}

/// Runs a call that may rehearse. That takes seconds, and up to a minute with a plugin that hangs.
pub(crate) async fn announce_long_wait<T>(call: impl Future<Output = T>) -> T {
    terminal::show_status("a node checks the change");
    Box::pin(call).await
}
