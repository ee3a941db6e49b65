//! Rehearses a removal for its preview: which routes open, and which other plugins throw. The
//! result never stops the removal.

use kctl_apply::environment::EnvValues;
use kctl_apply::rehearsal::{ChangeToRehearse, report_not_rehearsed};
use kctl_client::CommandContext;
use kctl_protocol::proto::v1::{ConfigsRequest, RehearsalView, RemovePreview};
use kctl_protocol::rehearsal_text::describe_rehearsed_change;
use kctl_protocol::report::{ReportDetail, ReportLine};
use serde_json::{Value, json};

use crate::cli::RemovalArgs;

/// Empty with `--no-traffic-check`, and for unconfigured plugins that no other plugin needs.
pub struct RemovalEffect(Option<RehearsalView>);

impl RemovalEffect {
    /// Rehearses the gateway with every plugin of the `previews` removed.
    pub async fn rehearse(
        ctx: &CommandContext,
        args: &RemovalArgs,
        previews: &[RemovePreview],
    ) -> Self {
        if args.rollout.watch.no_traffic_check {
            return Self(None);
        }
        if previews.iter().any(|preview| preview.unknown.is_some()) {
            return Self(Some(report_not_rehearsed(
                "kctl cannot read the configurations",
            )));
        }
        let Some(first) = previews.first() else {
            return Self(None);
        };

        let mut change = ChangeToRehearse {
            removals: previews
                .iter()
                .map(|preview| preview.plugin.clone())
                .collect(),
            ..ChangeToRehearse::default()
        };
        change.request.configs = Some(ConfigsRequest {
            group: first.group.clone(),
            ..ConfigsRequest::default()
        });
        change.accept_findings();
        let mut comparison = change.rehearse(ctx).await;
        EnvValues::without_files().mask(&mut comparison);
        let is_in_use = previews.iter().any(|preview| preview.references > 0);
        Self(
            comparison
                .rehearsal
                .filter(|rehearsal| is_in_use || !rehearsal.differences.is_empty()),
        )
    }

    pub fn list_findings(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let describe = |rehearsal| describe_rehearsed_change(rehearsal, &[], detail);
        self.0.iter().flat_map(describe).collect()
    }

    pub fn add_to(&self, output: &mut Value) {
        if let Some(rehearsal) = &self.0 {
            output["rehearsal"] = json!(rehearsal);
        }
    }
}
