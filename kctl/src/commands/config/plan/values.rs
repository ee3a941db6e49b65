//! Checks values against the schemas of releases that Kong does not have yet.
//!
//! A release meets two sets of values. It is loaded with those that Kong has now, which it
//! *inherits*, and gets those of the files afterwards. It must accept both.
//!
//! An inherited configuration is *requested* if the files replace or delete it. Its *dropped* values
//! have no field in the new release. A plugin is *deferred* if only Kong can load its
//! schema; its values are then checked after the install. The linter imitates some of Kong's rules,
//! and an objection is *certain* only if no imitation had a part in it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::{Secrets, contains_mask, is_masked};
use kctl_lint::{Objection, SchemaReading, UnknownSchema, ValueVerdict};
use kctl_package::{KnownKong, LoadedPackage};
use kctl_shared::attention::join_names;
use kctl_shared::codes::Code;
use kctl_shared::proto::v1::{
    ComingSchema, ConfigComparison, ConfigProblem, ConfigsRequest, InheritedConfig,
};
use serde_json::{Value, json};

use crate::command_context::CommandContext;
use crate::commands::config::plugin_diff::{DroppedValue, Install};
use crate::commands::config::plugins::PluginChanges;
use crate::commands::plugin::install::InstallOptions;
use crate::commands::plugin::install::check::find_kongs_to_lint_for;
use crate::fail::Outcome;

/// The schemas that the installs change, by plugin. Kong's own validator covers all others.
#[derive(Default)]
pub struct Schemas {
    known: BTreeMap<String, NewSchema>,
    /// Why each of the others is unknown.
    deferred: BTreeMap<String, String>,
}

struct NewSchema {
    loaded: LoadedPackage,
    kong: KnownKong,
    json: Value,
    /// What to mask in the messages of its validators.
    secrets: Secrets,
    /// The fields whose rules only Kong has.
    simulated: Vec<String>,
}

#[derive(Default)]
pub struct Findings {
    problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
    /// The plugins whose releases reject values that the request replaces.
    pub with_outdated_values: BTreeSet<String>,
}

impl Schemas {
    pub async fn read(
        ctx: &CommandContext,
        changes: &PluginChanges,
        installs: &[Install],
    ) -> Outcome<Self> {
        let mut schemas = Self::default();
        if installs.is_empty() {
            return Ok(schemas);
        }
        let InstallOptions { lint, request, .. } = &changes.options;
        let kong: KnownKong = match lint.kong {
            Some(kong) => kong.into(),
            // The group's oldest Kong. The list is never empty.
            None => find_kongs_to_lint_for(ctx, &request.group).await?.remove(0),
        };

        for (plugin, install) in changes.installs.iter().zip(installs) {
            let loaded = LoadedPackage::from(plugin.package.clone());
            let reading = if lint.no_lint {
                SchemaReading::Unknown(UnknownSchema::new("--no-lint skips it".to_owned()))
            } else {
                kctl_lint::read_schema(&loaded, &kong)?
            };
            let name = install.plugin.clone();
            let schema_files = match &reading {
                SchemaReading::Known(read) => &read.files,
                SchemaReading::Unknown(unknown) => &unknown.files,
            };
            let keeps_schema =
                plugin.package.runtime().is_lua() && changes_none_of(install, schema_files);
            if keeps_schema {
                continue;
            }
            match reading {
                SchemaReading::Known(read) => {
                    let schema = NewSchema {
                        loaded,
                        kong: kong.clone(),
                        secrets: Secrets::new(Schema::parse(&read.schema).ok().as_ref()),
                        json: read.schema,
                        simulated: read.simulated,
                    };
                    schemas.known.insert(name, schema);
                }
                SchemaReading::Unknown(UnknownSchema { reason, .. }) => {
                    schemas
                        .deferred
                        .insert(name, format!("its schema is unknown: {reason}"));
                }
            }
        }
        Ok(schemas)
    }

    pub fn defer_all(&mut self, why: &str) {
        let known = std::mem::take(&mut self.known);
        self.deferred
            .extend(known.into_keys().map(|plugin| (plugin, why.to_owned())));
    }

    pub fn mask_all_values_of(&mut self, plugins: &[String]) {
        for plugin in plugins {
            if let Some(schema) = self.known.get_mut(plugin) {
                schema.secrets = Secrets::all();
            }
        }
    }

    pub fn is_deferred(&self, plugin: &str) -> bool {
        self.deferred.contains_key(plugin)
    }

    pub fn to_messages(&self) -> Vec<ComingSchema> {
        self.known
            .iter()
            .map(|(plugin, schema)| ComingSchema {
                plugin: plugin.clone(),
                schema: schema.json.to_string(),
            })
            .collect()
    }

    /// Checks both sets of values for each install. Also lists the dropped values in `installs`,
    /// and permits in `options` those drops that the files ask for.
    pub fn validate(
        &self,
        ctx: &CommandContext,
        request: &ConfigsRequest,
        inherited: &[InheritedConfig],
        installs: &mut [Install],
        options: &mut InstallOptions,
    ) -> Outcome<Findings> {
        let mut findings = Findings::default();
        for (plugin, why) in &self.deferred {
            findings.warnings.push(format!(
                "the values of {plugin} are checked only after its install, because {why}"
            ));
            let is_upgrade = installs
                .iter()
                .any(|install| install.plugin == *plugin && !install.from.is_empty());
            if request.prune && is_upgrade {
                findings.warnings.push(format!(
                    "the configurations of {plugin} that --prune deletes are not listed"
                ));
            }
        }
        for install in installs {
            let Some(schema) = self.known.get(&install.plugin) else {
                continue;
            };
            // With `values_first`, the requested values are replaced before the release sees them.
            let inherited: Vec<_> = inherited
                .iter()
                .filter(|config| config.plugin == install.plugin)
                .filter(|config| !(install.values_first && config.requested))
                .collect();
            findings.check_requested(schema, request, install)?;
            findings.check_inherited(ctx, schema, &inherited, install, options)?;

            install.dropped = inherited
                .iter()
                .flat_map(|config| list_dropped(config))
                .collect();
            if !install.dropped.is_empty() || install.values_first {
                options.drop_values.insert(install.plugin.clone());
            }
        }
        Ok(findings)
    }
}

/// Whether the install is an upgrade that leaves these files as they are.
fn changes_none_of(install: &Install, files: &[String]) -> bool {
    // An empty list proves nothing: for example, a first install lists no changed files.
    let is_change_known = !files.is_empty() && !install.files.is_empty();
    is_change_known && install.files.iter().all(|file| !files.contains(&file.path))
}

fn list_dropped(config: &InheritedConfig) -> impl Iterator<Item = DroppedValue> {
    config.dropped.iter().map(|field| DroppedValue {
        scope: config.scope.clone(),
        path: field.path.clone(),
        old: field.old.clone(),
    })
}

/// A plugin entity with only what a plugin's schema validates.
fn build_body(config: &str, protocols: &[String]) -> Value {
    let mut body = json!({"config": serde_json::from_str(config).unwrap_or_else(|_| json!({}))});
    if !protocols.is_empty() {
        body["protocols"] = protocols.into();
    }
    body
}

fn find_value<'a>(body: &'a Value, path: &str) -> Option<&'a Value> {
    body.pointer(&format!("/{}", path.replace('.', "/")))
}

impl NewSchema {
    /// Returns a verdict for each body. Equal ones are validated once.
    fn judge(&self, bodies: &[Value]) -> Outcome<Vec<ValueVerdict>> {
        let texts: Vec<String> = bodies.iter().map(Value::to_string).collect();
        let distinct = Vec::from_iter(BTreeSet::from_iter(texts.clone()));
        let verdicts = kctl_lint::validate_values(&self.loaded, &self.kong, &distinct)?;
        let by_text: BTreeMap<_, _> = distinct.iter().zip(verdicts).collect();
        Ok(bodies
            .iter()
            .zip(&texts)
            .map(|(body, text)| {
                self.account_for_secrets(body, by_text.get(text).cloned().unwrap_or_default())
            })
            .collect())
    }

    fn account_for_secrets(&self, body: &Value, mut verdict: ValueVerdict) -> ValueVerdict {
        // A mask stands for a value that only Kong has.
        verdict
            .objections
            .retain(|objection| !find_value(body, &objection.path).is_some_and(is_masked));
        for objection in &mut verdict.objections {
            verdict.is_certain &= !find_value(body, &objection.path).is_some_and(contains_mask);
            objection.message = self.secrets.scrub(body, &objection.message);
        }
        verdict
    }
}

impl Findings {
    /// Leaves out the entries for which the comparison has a problem already, with better advice.
    pub fn add_problems_to(&self, comparison: &mut ConfigComparison) {
        let faulty: BTreeSet<_> = comparison
            .problems
            .iter()
            .map(|problem| problem.index)
            .collect();
        for problem in &self.problems {
            let is_superseded = match problem.index {
                Some(_) => faulty.contains(&problem.index),
                // It is about inherited values. A faulty entry is matched with nothing in Kong, so
                // it is unknown which of those the files replace.
                None => !faulty.is_empty(),
            };
            if !is_superseded {
                comparison.problems.push(problem.clone());
            }
        }
    }

    fn check_requested(
        &mut self,
        schema: &NewSchema,
        request: &ConfigsRequest,
        install: &Install,
    ) -> Outcome {
        let Install { plugin, to, .. } = install;
        let configs: Vec<_> = (0..)
            .zip(&request.configs)
            .filter(|(_, config)| config.plugin == *plugin)
            .collect();
        if !configs.is_empty() && !schema.simulated.is_empty() {
            self.warnings.push(format!(
                "only Kong can check {} of {plugin} {to}, after the install",
                join_names(&schema.simulated)
            ));
        }

        let bodies: Vec<_> = configs
            .iter()
            .map(|(_, config)| build_body(&config.config, &config.protocols))
            .collect();
        let mut doubts = BTreeSet::new();
        for ((index, _), verdict) in configs.into_iter().zip(schema.judge(&bodies)?) {
            if !verdict.is_certain && verdict.objections.is_empty() {
                doubts.insert(format!(
                    "a validator of {plugin} {to} needs Kong, and runs only after the install"
                ));
            }
            for Objection { path, message } in &verdict.objections {
                if verdict.is_certain {
                    self.problems.push(ConfigProblem {
                        code: Code::CONFIG_REJECTED.into(),
                        message: message.clone(),
                        index: Some(index),
                        path: path.clone(),
                        other: None,
                    });
                } else {
                    doubts.insert(format!(
                        "{plugin} {to} may reject {path} after the install: {message}"
                    ));
                }
            }
        }
        self.warnings.extend(doubts);
        Ok(())
    }

    fn check_inherited(
        &mut self,
        ctx: &CommandContext,
        schema: &NewSchema,
        inherited: &[&InheritedConfig],
        install: &Install,
        options: &InstallOptions,
    ) -> Outcome {
        let bodies: Vec<_> = inherited
            .iter()
            .map(|config| build_body(&config.config, &[]))
            .collect();
        let mut scopes_by_reason: BTreeMap<Rejection, Vec<&str>> = BTreeMap::new();
        for ((config, body), verdict) in inherited.iter().zip(&bodies).zip(schema.judge(&bodies)?) {
            let is_surely_rejected = verdict.is_certain && !verdict.objections.is_empty();
            if is_surely_rejected && config.requested {
                self.with_outdated_values.insert(install.plugin.clone());
            }
            for rejection in list_rejections(install, config, body, &verdict) {
                scopes_by_reason
                    .entry(rejection)
                    .or_default()
                    .push(&config.scope);
            }
        }

        for (Rejection { reason, is_certain }, scopes) in scopes_by_reason {
            // No field of the JSON lists the scopes, so its message has them all.
            let scopes = if ctx.printer.is_table() {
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
        Ok(())
    }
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
        // Kong may have kept a former release's value, which it does not show now.
        let may_lack_value =
            find_value(body, path).is_none_or(|value| value.is_null() || value.is_object());
        let may_be_hidden = install.is_downgrade() && may_lack_value;
        rejections.push(Rejection {
            reason: format!("{path}: {message}"),
            is_certain: verdict.is_certain && !may_be_hidden,
        });
    }

    // Values may vanish only if the user asks for it, through the files or by going back.
    let may_drop_values = config.requested || install.is_downgrade();
    if !may_drop_values {
        rejections.extend(config.dropped.iter().map(|field| Rejection {
            reason: format!("{}: unknown field", field.path),
            is_certain: true,
        }));
    }
    rejections
}
