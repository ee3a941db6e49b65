//! Finds out all that `kctl apply` would do, and all that would stop it, without changing anything.
//!
//! 1. [`releases`] tries the installs and removals on the leader, and describes them.
//! 2. The linter reads the schemas of the new releases. An agent compares the files with Kong as if
//!    it had these schemas already. Its answer is the [`forecast`].
//! 3. [`values`] runs the new schemas' validators, which Kong cannot do yet.
//!
//! If the linter cannot read a schema, that plugin's configurations are *deferred*: they are
//! compared only after the install.

mod comparison;
mod findings;
mod new_schema;
pub mod rehearsal;
pub mod releases;
mod schemas;

use std::collections::BTreeSet;

use kctl_client::options::{AcceptArg, value_name};
use kctl_client::output::adapt_suggestions;
use kctl_client::{CommandContext, Outcome};
use kctl_install::options::InstallOptions;
use kctl_kong_config::prune::list_deleted_ids;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ConfigChange, ConfigComparison, ForecastRequest, InheritedConfig};

use crate::change::compare;
use crate::files::Files;
use crate::plugin_diff::Install;
use crate::plugins::PluginChanges;
use crate::report::DiffOutput;
pub(crate) use comparison::check_without_schemas;
use comparison::{compare_with_new_schemas, select_comparable};
use findings::Findings;
use releases::Timing;
use schemas::Schemas;

#[derive(Debug)]
pub struct Plan {
    pub report: DiffOutput,
    /// The changes of `report`, without its masking of values from environment variables.
    pub changes: Vec<ConfigChange>,
    /// The plugins whose configurations are deferred.
    pub uncompared: BTreeSet<String>,
    /// Configurations to write before the installs instead of after them, because the new releases
    /// reject the values that Kong has now.
    pub before_installs: Option<Files>,
    /// kctl may not write this group's configurations.
    pub is_read_only: bool,
    /// What a [`rehearsal`] compares. It has the deferred configurations too, because they may fit
    /// the schemas that Kong has now.
    request: ForecastRequest,
}

/// Makes the plan. `timing` says whether it is applied now, or later, after decK has created the
/// routes, services and consumers of the files.
///
/// A new release may lack a field that has a value in Kong. The permission to drop that value is
/// recorded in `plugin_changes.options`, for the install.
pub async fn make(
    ctx: &CommandContext,
    files: &Files,
    plugin_changes: &mut PluginChanges,
    timing: Timing,
) -> Outcome<Plan> {
    let mut warnings = plugin_changes.warnings.clone();
    let mut installs = releases::plan_installs(ctx, plugin_changes, timing, &mut warnings).await?;
    let removals = releases::plan_removals(ctx, plugin_changes, timing, &mut warnings).await?;
    let mut schemas = Schemas::read(
        ctx,
        &plugin_changes.installs,
        &installs,
        &plugin_changes.options,
    )
    .await?;

    // An older cluster cannot make a forecast. Then all plugins with a new schema are deferred.
    let mut forecast = compare_with_new_schemas(ctx, files, &mut schemas, timing).await?;
    let compared_files = select_comparable(files, &schemas);
    let uncompared_files = files.filter_by_plugin(|plugin| schemas.is_unknown(plugin));
    check_without_schemas(ctx, &uncompared_files, timing).await?;

    let mut comparison = forecast.comparison.take().unwrap_or_default();
    let policy = plugin_changes
        .options
        .request
        .policy
        .clone()
        .unwrap_or_default();
    // The step that writes the values would refuse them only after the installs.
    if let Some(harm) = &comparison.harm
        && timing == Timing::Now
        && !policy.accept.contains(&value_name(Some(AcceptArg::Harm)))
    {
        let code = Code::RETURNS_TO_HARM;
        let message = files.env_values.mask_text(&harm.message);
        return Err(Fault::new(code.clone(), message).hint(code.todo()).into());
    }
    let uncompared = list_configured_plugins(&uncompared_files);
    trim_comparison(&mut comparison, &uncompared, &plugin_changes.options);

    // These plugins have secrets that their schemas do not mark.
    schemas.mask_all_values_of(&forecast.with_secret_fields);
    let value_check = ValueCheck {
        ctx,
        schemas: &schemas,
        files,
        compared_files: &compared_files,
        configs_in_kong: &forecast.inherited,
    };
    let before_installs = value_check
        .run(
            &mut installs,
            &mut plugin_changes.options,
            &mut comparison,
            &mut warnings,
        )
        .await?;

    if forecast.read_only && !comparison.changes.is_empty() {
        warnings.push("apply cannot write these configurations, because the group has neither a database nor --own-config".to_owned());
    }

    let unmasked_changes = comparison.changes.clone();
    let objects_for_deck_to_create = forecast.awaited;
    let mut report = DiffOutput {
        installs,
        removals,
        after_installs: uncompared_files.request.configs.len(),
        from_deck: objects_for_deck_to_create,
        ..DiffOutput::new(comparison, Some(&compared_files))
    };
    add_masked_warnings(&mut report, &warnings);
    report.mask_plan();
    Ok(Plan {
        report,
        changes: unmasked_changes,
        uncompared,
        before_installs,
        is_read_only: forecast.read_only,
        request: comparison::build_request(files, &schemas, timing),
    })
}

fn list_configured_plugins(files: &Files) -> BTreeSet<String> {
    let configs = &files.request.configs;
    configs.iter().map(|config| config.plugin.clone()).collect()
}

/// Removes the changes and warnings that do not apply to this plan.
fn trim_comparison(
    comparison: &mut ConfigComparison,
    uncompared: &BTreeSet<String>,
    options: &InstallOptions,
) {
    // The compared request lacked the deferred configurations. So with `--prune`, the comparison
    // wrongly lists them as deletions.
    comparison
        .changes
        .retain(|change| !uncompared.contains(&change.plugin));
    let policy = options.request.policy.as_ref();
    if policy.is_some_and(|policy| policy.no_traffic_check) {
        comparison.traffic_warnings.clear();
        comparison.log_note.clear();
    }
}

fn add_masked_warnings(report: &mut DiffOutput, warnings: &[String]) {
    for warning in warnings {
        let warning = adapt_suggestions(&report.masked_values.mask_text(warning));
        if !report.warnings.contains(&warning) {
            report.warnings.push(warning);
        }
    }
}

/// Checks that the new releases accept both the values in Kong and those in the files.
struct ValueCheck<'a> {
    ctx: &'a CommandContext,
    schemas: &'a Schemas,
    files: &'a Files,
    /// `files` without the deferred configurations.
    compared_files: &'a Files,
    configs_in_kong: &'a [InheritedConfig],
}

impl ValueCheck<'_> {
    /// Adds its findings to `comparison` and `warnings`. Returns [`Plan::before_installs`].
    async fn run(
        &self,
        installs: &mut [Install],
        options: &mut InstallOptions,
        comparison: &mut ConfigComparison,
        warnings: &mut Vec<String>,
    ) -> Outcome<Option<Files>> {
        let mut findings = self.validate(installs, options)?;

        // A release may reject a value in Kong that the files replace anyway. Then plan to write
        // the new value before the install, and validate again for that order.
        let plugins = &findings.with_outdated_values;
        let before_installs =
            select_configs_before_installs(self.ctx, self.files, plugins, &comparison.changes)
                .await?;
        if before_installs.is_some() {
            for install in installs.iter_mut() {
                install.values_first = plugins.contains(&install.plugin);
            }
            findings = self.validate(installs, options)?;
        }

        findings.add_problems_to(comparison);
        warnings.extend(findings.warnings);
        Ok(before_installs)
    }

    fn validate(
        &self,
        installs: &mut [Install],
        options: &mut InstallOptions,
    ) -> Outcome<Findings> {
        let request = &self.compared_files.request;
        self.schemas
            .validate(self.ctx, request, self.configs_in_kong, installs, options)
    }
}

/// Selects the configurations of `plugins`, to write them before the installs. Returns `None` if
/// there are no such plugins, or if the releases that run now would reject the new values.
async fn select_configs_before_installs(
    ctx: &CommandContext,
    files: &Files,
    plugins: &BTreeSet<String>,
    changes: &[ConfigChange],
) -> Outcome<Option<Files>> {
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
