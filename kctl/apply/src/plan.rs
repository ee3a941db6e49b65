//! Finds out all that `kctl apply` would do, and all that would stop it, without changing anything.
//!
//! 1. [`releases`] tries the installs and removals on the leader, and describes them.
//! 2. The linter reads the [`schemas`] of the new releases.
//! 3. An agent compares the files with Kong as if it had these schemas already ([`comparison`]).
//! 4. The linter runs the new schemas' validators, which Kong cannot do yet ([`findings`]).

mod comparison;
mod findings;
mod new_schema;
pub mod rehearsal;
pub mod releases;
mod schemas;

use std::collections::BTreeSet;

use kctl_client::options::{AcceptArg, value_name};
use kctl_client::output::adapt_suggestions;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::options::InstallOptions;
use kctl_kong_config::prune::list_deleted_ids;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ConfigChange, ConfigComparison, ForecastRequest};

use crate::change::{compare, drop_traffic_warnings};
use crate::files::MergedDeckFiles;
use crate::plugins::PluginChanges;
use crate::report::DiffOutput;
pub(crate) use comparison::check_without_schemas;
use comparison::{compare_with_new_schemas, select_comparable};
use findings::{
    Findings, list_dropped_values, list_plugins_with_outdated_values, select_configs_at_start,
};
use releases::{ReleasePlan, Timing};
use schemas::Schemas;

const READ_ONLY_WARNING: &str = "apply cannot write these configurations, because the group has \
                                 neither a database nor --own-config";

#[derive(Debug)]
pub struct ApplyPlan {
    pub report: DiffOutput,
    /// The changes of `report`, without its masking of values from environment variables.
    pub changes: Vec<ConfigChange>,
    /// The plugins that `changes` leaves out, because the linter cannot read their new schemas.
    pub uncompared: BTreeSet<String>,
    /// Configurations to write before the installs instead of after them, because the new releases
    /// reject the values that Kong has now.
    pub before_installs: Option<MergedDeckFiles>,
    /// kctl may not write this group's configurations.
    pub is_read_only: bool,
    /// The request for the [`rehearsal`]. It includes the `uncompared` plugins, because their
    /// configurations may fit the schemas that Kong has now.
    request: ForecastRequest,
}

impl ApplyPlan {
    /// The plugins whose installs may drop configured values that the new schema has no field for.
    /// An unwanted loss is a problem of the plan, and stops it before any install.
    pub fn list_plugins_that_drop_values(&self) -> BTreeSet<String> {
        let installs = self.report.installs.iter();
        installs
            // With `values_first`, configurations are written before the install. `dropped` lacks
            // the values that those lose.
            .filter(|install| !install.dropped.is_empty() || install.values_first)
            .map(|install| install.plugin.clone())
            .collect()
    }
}

/// `timing` says whether the plan is applied at once, or later, after decK has run.
pub async fn make(
    ctx: &CommandContext,
    files: &MergedDeckFiles,
    plugins: &PluginChanges,
    timing: Timing,
) -> CommandOutcome<ApplyPlan> {
    let options = &plugins.options;
    let ReleasePlan {
        mut installs,
        removals,
        mut warnings,
    } = ReleasePlan::make(ctx, plugins, timing).await?;

    let mut schemas = Schemas::read(ctx, &plugins.installs, &installs, options).await?;
    let forecast = compare_with_new_schemas(ctx, files, &schemas, timing).await?;
    schemas.mask_all_values_of(&forecast.with_secret_fields);
    let compared_files = select_comparable(files, &schemas);
    let uncompared_files = files.filter_by_plugin(|plugin| schemas.is_unknown(plugin));
    check_without_schemas(ctx, &uncompared_files, timing).await?;

    let uncompared = uncompared_files.list_configured_plugins();
    let mut comparison = forecast.comparison.unwrap_or_default();
    // The agent did not get the uncompared configurations, so `--prune` lists them as deletions.
    comparison
        .changes
        .retain(|change| !uncompared.contains(&change.plugin));
    if options.policy().no_traffic_check {
        drop_traffic_warnings(&mut comparison);
    }
    if timing == Timing::Now {
        ensure_no_return_to_harm(&comparison, options)?;
    }

    // A release starts with the values that Kong has now. If it rejects one that the files replace
    // anyway, the new value can be written before the install.
    let configs_in_kong = schemas.judge_configs_in_kong(&forecast.inherited)?;
    let outdated = list_plugins_with_outdated_values(&configs_in_kong);
    let before_installs =
        select_configs_before_installs(ctx, files, &outdated, &comparison.changes).await?;

    // Each new schema must accept the files' values, and those that Kong has when it starts.
    let mut findings = Findings::of_unknown_schemas(&schemas, &installs, files.request.prune);
    for install in &mut installs {
        let Some(schema) = schemas.known.get(&install.plugin) else {
            continue;
        };
        install.values_first = before_installs.is_some() && outdated.contains(&install.plugin);
        let at_start = select_configs_at_start(&configs_in_kong, install);
        install.dropped = list_dropped_values(&at_start);
        findings.check_files(schema, &compared_files.request, install)?;
        findings.check_kong(
            &at_start,
            install,
            options.request.force_config,
            &ctx.printer,
        );
    }
    findings.add_problems_to(&mut comparison);
    warnings.extend(findings.warnings);
    if forecast.read_only && !comparison.changes.is_empty() {
        warnings.push(READ_ONLY_WARNING.to_owned());
    }

    let changes = comparison.changes.clone();
    let mut report = DiffOutput {
        installs,
        removals,
        after_installs: uncompared_files.request.configs.len(),
        // The routes, services and consumers that decK has to create first.
        from_deck: forecast.awaited,
        ..DiffOutput::new(comparison, Some(&compared_files))
    };
    for warning in warnings {
        report.add_warning(adapt_suggestions(&report.masked_values.mask_text(&warning)));
    }
    report.mask_plan();
    Ok(ApplyPlan {
        report,
        changes,
        uncompared,
        before_installs,
        is_read_only: forecast.read_only,
        request: comparison::build_request(files, &schemas, timing),
    })
}

/// Fails if the files bring back values that were undone for harming clients, unless the user gave
/// `--accept harm`. The leader would reject them too, but only after the installs.
fn ensure_no_return_to_harm(
    comparison: &ConfigComparison,
    options: &InstallOptions,
) -> Result<(), Fault> {
    let accepted = options.policy().accept;
    match &comparison.harm {
        Some(harm) if !accepted.contains(&value_name(Some(AcceptArg::Harm))) => {
            let code = Code::RETURNS_TO_HARM;
            Err(Fault::new(code.clone(), &harm.message).hint(code.todo()))
        }
        _ => Ok(()),
    }
}

/// Selects the configurations of `plugins`, to write them before the installs. Returns `None` if
/// there are no such plugins, or if the releases that run now would reject the new values.
async fn select_configs_before_installs(
    ctx: &CommandContext,
    files: &MergedDeckFiles,
    plugins: &BTreeSet<String>,
    changes: &[ConfigChange],
) -> CommandOutcome<Option<MergedDeckFiles>> {
    if plugins.is_empty() {
        return Ok(None);
    }
    let mut first = files.filter_by_plugin(|plugin| plugins.contains(plugin));
    // A prune would delete the other plugins' configurations too, so name the deletions instead.
    first.request.prune = false;
    first.request.delete = list_deleted_ids(changes, |plugin| plugins.contains(plugin));

    let report = DiffOutput::new(compare(ctx, &first.request).await?, Some(&first));
    // A missing route or service that decK will create says nothing about the values.
    let is_accepted = report.problems.iter().all(|problem| problem.awaits_deck);
    Ok(is_accepted.then_some(first))
}
