//! Turns the verdicts of a new release's schema into the problems and warnings of a plan.
//!
//! A release is loaded with the configurations that Kong has now, which it *inherits*. It gets
//! those of the request (the user's files) afterwards, so it must accept both.
//!
//! The linter can only imitate some of Kong's rules. A verdict is *certain* if it needed no such
//! rule. A certain objection is a problem, which stops the plan. Any other is a warning.

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::{CommandContext, Outcome};
use kctl_install::options::InstallOptions;
use kctl_lint::{Objection, ValueVerdict};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ConfigComparison, ConfigProblem, ConfigsRequest, InheritedConfig};
use serde_json::Value;

use super::new_schema::{NewSchema, build_body, find_value};
use crate::plugin_diff::Install;

#[derive(Default)]
pub struct Findings {
    /// A problem has the `index` of its configuration in the request, or none for an inherited one.
    problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
    /// The plugins whose releases reject inherited values that the request replaces anyway.
    pub with_outdated_values: BTreeSet<String>,
}

impl Findings {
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
                // The configuration is inherited. Only a valid request shows if it is replaced.
                None => is_request_valid,
            };
            if should_add {
                comparison.problems.push(problem.clone());
            }
        }
    }

    /// Checks the configurations that the request has for the plugin of `install`.
    pub(super) fn check_files(
        &mut self,
        schema: &NewSchema,
        request: &ConfigsRequest,
        install: &Install,
    ) -> Outcome {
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
    pub(super) fn check_kong(
        &mut self,
        ctx: &CommandContext,
        schema: &NewSchema,
        inherited: &[&InheritedConfig],
        install: &Install,
        options: &InstallOptions,
    ) -> Outcome {
        let no_protocols = &[];
        let bodies: Vec<_> = inherited
            .iter()
            .map(|config| build_body(&config.config, no_protocols))
            .collect();
        let mut scopes_by_reason: BTreeMap<Rejection, Vec<&str>> = BTreeMap::new();
        for ((config, body), verdict) in inherited.iter().zip(&bodies).zip(schema.judge(&bodies)?) {
            let is_surely_rejected = verdict.is_certain && !verdict.objections.is_empty();
            let is_replaced_by_request = config.requested;
            if is_surely_rejected && is_replaced_by_request {
                self.with_outdated_values.insert(install.plugin.clone());
            }
            for rejection in list_rejections(install, config, body, &verdict) {
                scopes_by_reason
                    .entry(rejection)
                    .or_default()
                    .push(&config.scope);
            }
        }

        for (rejection, scopes) in scopes_by_reason {
            // People get a shortened list. Scripts need every scope, and have only this message.
            let scopes = if ctx.printer.is_table() {
                join_names(&scopes)
            } else {
                scopes.join(", ")
            };
            self.add_rejection(rejection, &scopes, install, options);
        }
        Ok(())
    }

    fn add_rejection(
        &mut self,
        rejection: Rejection,
        scopes: &str,
        install: &Install,
        options: &InstallOptions,
    ) {
        let Rejection { reason, is_certain } = rejection;
        let verb = if is_certain { "rejects" } else { "may reject" };
        let message = format!(
            "{} {} starts with the values that Kong has now, and {verb} those of \
             {scopes}: {reason}",
            install.plugin, install.to
        );
        if is_certain && !options.request.force_config {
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

/// Why a release does not accept an inherited configuration.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rejection {
    reason: String,
    is_certain: bool,
}

fn list_rejections(
    install: &Install,
    config: &InheritedConfig,
    body: &Value,
    verdict: &ValueVerdict,
) -> Vec<Rejection> {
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
