//! Finds out all that `kctl apply` would do, and all that would stop it, without changing anything.
//!
//! 1. [`releases`] tries the installs and removals on the leader, and describes them.
//! 2. The linter reads the schemas that change. An agent compares the files with Kong as if it had
//!    these schemas already. Its answer is the *forecast*.
//! 3. [`values`] runs the new schemas' validators, which Kong cannot do yet.
//!
//! If a schema stays unknown, its configurations are *deferred*: compared only after the install.
//!
//! Routes, services and consumers in the files are created by decK, Kong's own tool. A problem
//! `awaits_deck` if it goes away once decK has run. With [`Timing::Later`], decK runs first.

pub mod coverage;
pub mod releases;
mod values;

use std::collections::BTreeSet;

use kctl_kong_config::compare::Action;
use kctl_kong_config::scope::DeclaredObject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::{
    ComingObject, ConfigChange, ConfigForecast, ConfigsRequest, ForecastRequest,
};

use super::change::compare;
use super::files::Files;
use super::plugins::PluginChanges;
use super::report::DiffOutput;
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::adapt_suggestions;
use releases::Timing;
use values::Schemas;

pub struct Plan {
    pub report: DiffOutput,
    /// As in `report`, but with the values of variables.
    pub changes: Vec<ConfigChange>,
    /// The plugins whose configurations are deferred.
    pub deferred: BTreeSet<String>,
    /// What to write before the installs, because their releases reject Kong's present values.
    pub first_values: Option<Files>,
    /// kctl may not write this group's configurations.
    pub is_read_only: bool,
}

/// Makes the plan. Also records in `changes` which releases may drop values.
pub async fn make(
    ctx: &CommandContext,
    files: &Files,
    changes: &mut PluginChanges,
    timing: Timing,
) -> Outcome<Plan> {
    let mut warnings = changes.warnings.clone();
    let mut installs = releases::plan_installs(ctx, changes, timing, &mut warnings).await?;
    let removals = releases::plan_removals(ctx, changes, timing, &mut warnings).await?;
    let mut schemas = Schemas::read(ctx, changes, &installs).await?;

    let mut forecast = forecast_or_defer_all(ctx, files, &mut schemas, timing).await?;
    let compared_files = without_deferred(files, &schemas);
    let deferred_files = files.filter_by_plugin(|plugin| schemas.is_deferred(plugin));
    check_without_schemas(ctx, &deferred_files, timing).await?;

    let mut comparison = forecast.comparison.take().unwrap_or_default();
    // The comparison lacked the deferred configurations, so a prune would delete them. Drop all
    // changes of their plugins.
    let deferred: BTreeSet<_> = deferred_files
        .request
        .configs
        .iter()
        .map(|config| config.plugin.clone())
        .collect();
    comparison
        .changes
        .retain(|change| !deferred.contains(&change.plugin));
    let policy = changes.options.request.policy.as_ref();
    if policy.is_some_and(|policy| policy.no_traffic_check) {
        comparison.traffic_warnings.clear();
    }

    schemas.mask_all_values_of(&forecast.with_secret_fields);
    let mut validate = |installs: &mut [_]| {
        schemas.validate(
            ctx,
            &compared_files.request,
            &forecast.inherited,
            installs,
            &mut changes.options,
        )
    };
    let mut findings = validate(&mut installs)?;
    // If a release rejects values that the files replace, try it with the new values written first.
    let first_values = select_first_values(
        ctx,
        files,
        &findings.with_outdated_values,
        &comparison.changes,
    )
    .await?;
    if first_values.is_some() {
        for install in &mut installs {
            install.values_first = findings.with_outdated_values.contains(&install.plugin);
        }
        findings = validate(&mut installs)?;
    }
    findings.add_problems_to(&mut comparison);
    warnings.extend(findings.warnings);

    if forecast.read_only && !comparison.changes.is_empty() {
        warnings.push("apply cannot write these configurations, because the group has neither a database nor --own-config".to_owned());
    }

    let config_changes = comparison.changes.clone();
    let mut report = DiffOutput {
        installs,
        removals,
        after_installs: deferred_files.request.configs.len(),
        from_deck: forecast.awaited,
        ..DiffOutput::new(comparison, Some(&compared_files))
    };
    add_masked_warnings(&mut report, &warnings);
    report.mask_plan();
    Ok(Plan {
        report,
        changes: config_changes,
        deferred,
        first_values,
        is_read_only: forecast.read_only,
    })
}

fn add_masked_warnings(report: &mut DiffOutput, warnings: &[String]) {
    for warning in warnings {
        let warning = adapt_suggestions(&report.masked_values.mask_text(warning));
        if !report.warnings.contains(&warning) {
            report.warnings.push(warning);
        }
    }
}

/// The part of the request about `plugins`, if their running releases accept it.
async fn select_first_values(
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
    let is_accepted = report.problems.iter().all(|problem| problem.awaits_deck);
    Ok(is_accepted.then_some(first))
}

pub fn list_deleted_ids(
    changes: &[ConfigChange],
    includes_plugin: impl Fn(&String) -> bool,
) -> Vec<String> {
    changes
        .iter()
        .filter(|change| change.action == Action::Delete && includes_plugin(&change.plugin))
        .map(|change| change.id.clone())
        .collect()
}

fn without_deferred(files: &Files, schemas: &Schemas) -> Files {
    files.filter_by_plugin(|plugin| !schemas.is_deferred(plugin))
}

/// An older cluster makes no forecasts. It can compare only the plugins whose schemas stay.
async fn forecast_or_defer_all(
    ctx: &CommandContext,
    files: &Files,
    schemas: &mut Schemas,
    timing: Timing,
) -> Result<ConfigForecast, Fault> {
    match request_forecast(ctx, files, schemas, timing).await {
        Err(fault) if fault.code == Code::FEATURE_LEVEL => {
            schemas.defer_all(&fault.message);
            let request = without_deferred(files, schemas).request;
            Ok(ConfigForecast {
                comparison: Some(compare(ctx, &request).await?),
                ..ConfigForecast::default()
            })
        }
        outcome => outcome,
    }
}

async fn request_forecast(
    ctx: &CommandContext,
    files: &Files,
    schemas: &Schemas,
    timing: Timing,
) -> Result<ConfigForecast, Fault> {
    ctx.client
        .require_level(Level::FIVE, "comparing with coming releases")
        .await?;
    let files = without_deferred(files, schemas);
    let request = ForecastRequest {
        configs: Some(files.request.clone()),
        schemas: schemas.to_messages(),
        objects: match timing {
            Timing::Later => files.objects.iter().cloned().map(to_message).collect(),
            Timing::Now => Vec::new(),
        },
    };
    ctx.client.unary(ConfigApi::forecast, request).await
}

fn to_message(object: DeclaredObject) -> ComingObject {
    ComingObject {
        kind: object.kind.as_str().to_owned(),
        name: object.name.unwrap_or_default(),
        id: object.id.unwrap_or_default(),
        custom_id: object.custom_id.unwrap_or_default(),
    }
}

/// Checks configurations of plugins that are not installed yet, as far as that is possible without
/// their schemas.
pub async fn check_without_schemas(ctx: &CommandContext, files: &Files, timing: Timing) -> Outcome {
    const CHECKABLE_WITHOUT_SCHEMA: [Code; 5] = [
        Code::CONFIG_REFERENCE_UNKNOWN,
        Code::CONFIG_REFERENCE_AMBIGUOUS,
        Code::CONFIG_ID_INVALID,
        Code::CONFIG_INSTANCE_NAME_INVALID,
        Code::CONFIG_TAG_INVALID,
    ];
    if files.request.configs.is_empty() {
        return Ok(());
    }
    // These files may be only a part of the request, so what they lack is not to be deleted.
    let request = ConfigsRequest {
        prune: false,
        ..files.request.clone()
    };
    let mut report = DiffOutput::new(compare(ctx, &request).await?, Some(files));
    report
        .problems
        .retain(|problem| CHECKABLE_WITHOUT_SCHEMA.contains(&problem.code));
    if timing == Timing::Later {
        report.problems.retain(|problem| !problem.awaits_deck);
    }
    if report.problems.is_empty() {
        Ok(())
    } else {
        // This returns an error, because the report has problems.
        report.print(ctx)
    }
}
