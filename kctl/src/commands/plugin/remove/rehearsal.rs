//! Rehearses a removal before the user confirms it: a temporary Kong answers the same requests with
//! and without the plugins. That shows which routes lose their protection, and which other plugins
//! throw errors. The result never stops the removal.

use kctl_apply::environment::EnvValues;
use kctl_apply::rehearsal::{ChangeToRehearse, report_not_rehearsed};
use kctl_client::CommandContext;
use kctl_protocol::proto::v1::{ConfigsRequest, RehearsalView, RemovePreview};
use kctl_protocol::rehearsal_text::describe_rehearsed_change;
use kctl_protocol::report::{ReportDetail, ReportLine};
use serde_json::{Value, json};

use crate::cli::RemovalArgs;

pub struct RemovalEffect {
    /// `None` if there is nothing to show, as with `--no-traffic-check`.
    rehearsal: Option<RehearsalView>,
}

impl RemovalEffect {
    /// Rehearses the gateway with every plugin of the `previews` removed.
    pub async fn rehearse(
        ctx: &CommandContext,
        args: &RemovalArgs,
        previews: &[RemovePreview],
    ) -> Self {
        if args.rollout.watch.no_traffic_check {
            return Self { rehearsal: None };
        }
        // `unknown` has the error that kept the leader from listing the plugin's configurations.
        if previews.iter().any(|preview| preview.unknown.is_some()) {
            let rehearsal = Some(report_not_rehearsed("kctl cannot read the configurations"));
            return Self { rehearsal };
        }
        let Some(first) = previews.first() else {
            return Self { rehearsal: None };
        };

        let mut change = ChangeToRehearse {
            removals: previews
                .iter()
                .map(|preview| preview.plugin.clone())
                .collect(),
            ..ChangeToRehearse::default()
        };
        // This request writes no configuration. It only names the group, which all previews share.
        change.request.configs = Some(ConfigsRequest {
            group: first.group.clone(),
            ..ConfigsRequest::default()
        });
        // Differences are expected, so they count as warnings and not as failures.
        change.accept_findings();
        let mut comparison = change.rehearse(ctx).await;
        // The values of `DECK_` variables may be secrets.
        EnvValues::without_files().mask(&mut comparison);
        // "No differences" is worth showing only for a plugin that has configurations.
        let is_configured = previews.iter().any(|preview| preview.references > 0);
        let rehearsal = comparison
            .rehearsal
            .filter(|rehearsal| is_configured || !rehearsal.differences.is_empty());
        Self { rehearsal }
    }

    pub fn list_findings(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let describe = |rehearsal| describe_rehearsed_change(rehearsal, &[], detail);
        self.rehearsal.iter().flat_map(describe).collect()
    }

    pub fn add_to(&self, output: &mut Value) {
        if let Some(rehearsal) = &self.rehearsal {
            output["rehearsal"] = json!(rehearsal);
        }
    }
}
