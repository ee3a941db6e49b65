//! Follows the change that an earlier run of the same `apply` has started.

use kctl_client::CommandOutcome;
use kctl_client::options::FlowArgs;
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::progress::show_warnings;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::proto::v1::ChangeView;

use super::by_leader;
use super::results::Results;
use crate::change::compare;
use crate::files::MergedDeckFiles;
use crate::plugin_diff::{Install, Removal};
use crate::report::DiffOutput;

/// Needs no confirmation, because it changes nothing.
pub(super) async fn run(
    results: &mut Results<'_>,
    change: ChangeView,
    files: &MergedDeckFiles,
    flow: &FlowArgs,
) -> CommandOutcome {
    let joining = format!(
        "joining change {}, which applies the same files; it keeps its own options",
        change.id
    );
    results.report = Some(DiffOutput::new(Default::default(), Some(files)));
    results.change = Some(change);
    warn(results, joining, flow);

    let ctx = results.ctx;
    let outcome = until_ctrl_c(ctx, Box::pin(follow_and_compare(results, files, flow))).await;
    if let (Some(report), Some(change)) = (&mut results.report, &results.change) {
        add_started_steps(report, change);
    }
    outcome
}

async fn follow_and_compare(
    results: &mut Results<'_>,
    files: &MergedDeckFiles,
    flow: &FlowArgs,
) -> CommandOutcome {
    by_leader::follow(results, files, flow).await?;
    if flow.detach || files.has_only_plugins() {
        return Ok(());
    }
    // The change may have written its configurations long before this command.
    let warning = match compare(results.ctx, &files.request).await {
        Ok(comparison) if comparison.changes.is_empty() => return Ok(()),
        Ok(_) => "the configurations in Kong have changed since; run apply again".to_owned(),
        Err(fault) => format!(
            "cannot check that Kong still has the configurations: {}",
            fault.message
        ),
    };
    warn(results, warning, flow);
    Ok(())
}

fn warn(results: &mut Results<'_>, warning: String, flow: &FlowArgs) {
    show_warnings(flow.progress, [&warning]);
    results
        .report
        .get_or_insert_default()
        .warnings
        .push(warning);
}

/// This command has made no plan, so the change has to say what it installs and removes.
fn add_started_steps(report: &mut DiffOutput, change: &ChangeView) {
    for step in &change.steps {
        // Only a step that has written configurations has a revision number. Report the first.
        if step.revision != 0 {
            report.revision.get_or_insert(step.revision);
        }
        for release in &step.releases {
            if step.kind == ChangeStepKind::Remove {
                report.removals.push(Removal {
                    plugin: release.plugin.clone(),
                    version: release.from_version.clone(),
                    configurations: None,
                });
            } else {
                report.installs.push(Install {
                    plugin: release.plugin.clone(),
                    from: release.from_version.clone(),
                    to: release.to_version.clone(),
                    digest: release.to_digest.clone(),
                    ..Install::default()
                });
            }
        }
    }
}
