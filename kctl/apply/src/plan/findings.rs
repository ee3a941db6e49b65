//! Turns the verdicts of a new release's schema into the problems and warnings of a plan.
//!
//! A release starts with the configurations that Kong has now, and gets those of the user's files
//! afterwards. So it must accept both. The linter can only imitate some of Kong's rules; a verdict
//! that needed such a rule is not certain, and gives only a warning.

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::CommandOutcome;
use kctl_client::output::Printer;
use kctl_lint::{Objection, ValueVerdict};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ConfigComparison, ConfigProblem, ConfigsRequest, InheritedConfig};
use serde_json::Value;

use super::new_schema::{NewSchema, build_body, find_value};
use crate::plan::schemas::Schemas;
use crate::plugin_diff::{DroppedValue, Install};

/// A configuration that Kong has now, with the verdict of its plugin's new schema.
pub(super) struct ConfigInKong<'a> {
    /// Its field `requested` says whether the files replace or delete it.
    pub config: &'a InheritedConfig,
    /// The JSON that the schema has validated.
    pub body: Value,
    pub verdict: ValueVerdict,
}

/// The plugins whose new releases reject values that the files replace anyway.
pub(super) fn list_plugins_with_outdated_values(configs: &[ConfigInKong<'_>]) -> BTreeSet<String> {
    let mut plugins = BTreeSet::new();
    for ConfigInKong {
        config, verdict, ..
    } in configs
    {
        if config.requested && verdict.is_certain && !verdict.objections.is_empty() {
            plugins.insert(config.plugin.clone());
        }
    }
    plugins
}

/// The configurations that are still as they are now when the new release starts.
pub(super) fn select_configs_at_start<'a>(
    configs: &'a [ConfigInKong<'a>],
    install: &Install,
) -> Vec<&'a ConfigInKong<'a>> {
    let mut at_start = Vec::new();
    for judged in configs {
        // With `values_first`, the files' configurations are written before the install.
        let is_replaced_first = install.values_first && judged.config.requested;
        if judged.config.plugin == install.plugin && !is_replaced_first {
            at_start.push(judged);
        }
    }
    at_start
}

/// The values that the new release has no field for.
pub(super) fn list_dropped_values(configs: &[&ConfigInKong<'_>]) -> Vec<DroppedValue> {
    let mut values = Vec::new();
    for ConfigInKong { config, .. } in configs {
        values.extend(config.dropped.iter().map(|field| DroppedValue {
            scope: config.scope.clone(),
            path: field.path.clone(),
            old: field.old.clone(),
        }));
    }
    values
}

#[derive(Default)]
pub(super) struct Findings {
    /// A problem has the `index` of its configuration in the request, or none for one in Kong.
    problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
}

impl Findings {
    /// Warns of the plugins whose new schemas the linter cannot read.
    pub fn of_unknown_schemas(schemas: &Schemas, installs: &[Install], prunes: bool) -> Self {
        let mut findings = Self::default();
        for (plugin, why) in &schemas.unknown {
            findings.warnings.push(format!(
                "the values of {plugin} are checked only after its install, because {why}"
            ));
            let is_upgrade = installs
                .iter()
                .any(|install| install.plugin == *plugin && !install.from.is_empty());
            if prunes && is_upgrade {
                findings.warnings.push(format!(
                    "the configurations of {plugin} that --prune deletes are not listed"
                ));
            }
        }
        findings
    }

    /// Adds the problems to those that the comparison with Kong has found, except duplicates and
    /// those that cannot be judged yet.
    pub fn add_problems_to(&self, comparison: &mut ConfigComparison) {
        let is_request_valid = comparison.problems.is_empty();
        let invalid_indexes: BTreeSet<u32> = comparison
            .problems
            .iter()
            .filter_map(|problem| problem.index)
            .collect();
        for problem in &self.problems {
            let should_add = match problem.index {
                // The comparison's own problem for the same configuration has better advice.
                Some(index) => !invalid_indexes.contains(&index),
                // The configuration is in Kong. Only a valid request shows if it is replaced.
                None => is_request_valid,
            };
            if should_add {
                comparison.problems.push(problem.clone());
            }
        }
    }

    /// Checks the configurations that the request has for the plugin of `install`.
    pub fn check_files(
        &mut self,
        schema: &NewSchema,
        request: &ConfigsRequest,
        install: &Install,
    ) -> CommandOutcome {
        let Install {
            plugin,
            to: version,
            ..
        } = install;
        let configs: Vec<_> = (0..)
            .zip(&request.configs)
            .filter(|(_, config)| config.plugin == *plugin)
            .collect();
        let fields_with_imitated_rules = &schema.simulated;
        if !configs.is_empty() && !fields_with_imitated_rules.is_empty() {
            self.warnings.push(format!(
                "only Kong can check {} of {plugin} {version}, after the install",
                join_names(fields_with_imitated_rules)
            ));
        }

        let bodies: Vec<_> = configs
            .iter()
            .map(|(_, config)| build_body(&config.config, &config.protocols))
            .collect();
        let mut doubts = BTreeSet::new();
        for ((index, _), verdict) in configs.into_iter().zip(schema.judge(&bodies)?) {
            if verdict.is_certain {
                self.add_objections(index, &verdict.objections);
            } else {
                doubts.extend(describe_doubts(plugin, version, &verdict.objections));
            }
        }
        self.warnings.extend(doubts);
        Ok(())
    }

    /// Adds a problem for each objection to the request's configuration at `index`.
    fn add_objections(&mut self, index: u32, objections: &[Objection]) {
        for Objection { path, message } in objections {
            self.problems.push(ConfigProblem {
                code: Code::CONFIG_REJECTED.into(),
                message: message.clone(),
                index: Some(index),
                path: path.clone(),
                other: None,
            });
        }
    }

    /// Checks the plugin's configurations in Kong. Those that fail for the same reason share one
    /// message, which names their scopes, such as `route cart`.
    pub fn check_kong(
        &mut self,
        configs: &[&ConfigInKong<'_>],
        install: &Install,
        force_config: bool,
        printer: &Printer,
    ) {
        let mut scopes_by_reason: BTreeMap<Rejection, Vec<&str>> = BTreeMap::new();
        for judged in configs {
            for rejection in list_rejections(install, judged) {
                let scopes = scopes_by_reason.entry(rejection).or_default();
                scopes.push(&judged.config.scope);
            }
        }

        for (Rejection { reason, is_certain }, scopes) in scopes_by_reason {
            // People get a shortened list. Scripts need every scope, and have only this message.
            let scopes = if printer.is_table() {
                join_names(&scopes)
            } else {
                scopes.join(", ")
            };
            let verb = if is_certain { "rejects" } else { "may reject" };
            let message = format!(
                "{} {} starts with the values that Kong has now, and {verb} those of \
                 {scopes}: {reason}",
                install.plugin, install.to
            );
            if is_certain && !force_config {
                self.problems.push(ConfigProblem {
                    code: Code::CONFIG_BREAKS.into(),
                    message,
                    ..ConfigProblem::default()
                });
            } else {
                self.warnings.push(message);
            }
        }
    }
}

/// The warnings for a verdict that is not certain.
fn describe_doubts(plugin: &str, version: &str, objections: &[Objection]) -> Vec<String> {
    if objections.is_empty() {
        return vec![format!(
            "a validator of {plugin} {version} needs Kong, and runs only after the install"
        )];
    }
    objections
        .iter()
        .map(|Objection { path, message }| {
            format!("{plugin} {version} may reject {path} after the install: {message}")
        })
        .collect()
}

/// Why a release does not accept a configuration in Kong.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rejection {
    reason: String,
    is_certain: bool,
}

fn list_rejections(install: &Install, judged: &ConfigInKong<'_>) -> Vec<Rejection> {
    let ConfigInKong {
        config,
        body,
        verdict,
    } = judged;
    let mut rejections = Vec::new();
    for Objection { path, message } in &verdict.objections {
        // Kong shows only the fields of the running release, but may still store the values of an
        // older one. So a value that seems to be missing can come back with a downgrade.
        let may_be_hidden = install.is_downgrade() && may_lack_value(body, path);
        rejections.push(Rejection {
            reason: format!("{path}: {message}"),
            is_certain: verdict.is_certain && !may_be_hidden,
        });
    }

    // `dropped` has the values that the release has no field for. Losing them is fine only if the
    // request replaces this configuration, or if the user downgrades.
    let may_drop_values = config.requested || install.is_downgrade();
    if !may_drop_values {
        rejections.extend(config.dropped.iter().map(|field| Rejection {
            reason: format!("{}: unknown field", field.path),
            is_certain: true,
        }));
    }
    rejections
}

/// Whether an objection to `path` may be about a missing value.
fn may_lack_value(body: &Value, path: &str) -> bool {
    match find_value(body, path) {
        None | Some(Value::Null) => true,
        // A record may lack one of its fields.
        Some(value) => value.is_object(),
    }
}
