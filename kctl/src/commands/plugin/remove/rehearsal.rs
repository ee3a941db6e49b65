//! Rehearses a removal before it begins: a temporary Kong answers the same requests with
//! and without the plugins. That shows which routes lose their protection, and which other plugins
//! throw errors. A removal asks only for the former.

use kctl_apply::change::confirm_effects;
use kctl_apply::environment::EnvValues;
use kctl_apply::rehearsal::{ChangeToRehearse, report_not_rehearsed};
use kctl_client::options::{AcceptArg, name_accepted};
use kctl_client::output::show_report;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ConfigsRequest, RehearsalView, RemovePreview};
use kctl_protocol::rehearsal::Severity;
use kctl_protocol::rehearsal_text::{
    advise_on_change, describe_rehearsed_change, list_confirmed_effects,
};
use kctl_protocol::report::{Mark, Report, ReportDetail, ReportLine};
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
            accept: name_accepted(&[&args.rollout.accept[..], &[AcceptArg::Open]].concat()),
            ..ChangeToRehearse::default()
        };
        // This request writes no configuration. It only names the group, which all previews share.
        change.request.configs = Some(ConfigsRequest {
            group: first.group.clone(),
            ..ConfigsRequest::default()
        });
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

    /// Asks the user to type `names`. Returns the values of `--accept` for the confirmed effects.
    pub fn confirm(&self, names: &str) -> CommandOutcome<Vec<String>> {
        let rehearsal = self.rehearsal.as_ref();
        if rehearsal.is_some_and(|own| list_confirmed_effects(own).is_none()) {
            self.ensure_passed()?;
        }
        confirm_effects(rehearsal, names)
    }

    pub fn ensure_passed(&self) -> CommandOutcome {
        let mut differences = self.rehearsal.iter().flat_map(|own| &own.differences);
        let Some(failure) = differences.find(|found| found.severity == Severity::Failure) else {
            return Ok(());
        };
        let message = format!("nothing was removed, because of {}", failure.message);
        show_report(&Report {
            lines: Vec::new(),
            results: vec![ReportLine::of_problem(
                Mark::Failure,
                &message,
                Code::REHEARSAL_FAILED,
            )],
            next: vec![advise_on_change(&self.rehearsal)],
        });
        Err(CliError::OperationFailed)
    }

    pub fn add_to(&self, output: &mut Value) {
        if let Some(rehearsal) = &self.rehearsal {
            output["rehearsal"] = json!(rehearsal);
        }
    }
}
