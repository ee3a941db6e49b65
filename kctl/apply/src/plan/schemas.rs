//! Reads the schemas of releases that Kong does not have yet.

use std::collections::BTreeMap;

use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::check::{CheckedPlugin, find_kongs_to_lint_for};
use kctl_install::options::InstallOptions;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::Secrets;
use kctl_lint::{SchemaReading, UnknownSchema};
use kctl_package::{KnownKong, LoadedPackage};
use kctl_protocol::proto::v1::{ComingSchema, InheritedConfig};

use crate::plan::findings::ConfigInKong;
use crate::plan::new_schema::{NewSchema, build_body};
use crate::plugin_diff::Install;

/// The schemas that the installs change, by plugin. Kong's own validator covers all others.
#[derive(Default)]
pub(super) struct Schemas {
    pub known: BTreeMap<String, NewSchema>,
    /// Why the schema is unknown. Kong checks the values of such a plugin after its install.
    pub unknown: BTreeMap<String, String>,
}

impl Schemas {
    /// `installs` describes the `plugins`, in the same order.
    pub async fn read(
        ctx: &CommandContext,
        plugins: &[CheckedPlugin],
        installs: &[Install],
        options: &InstallOptions,
    ) -> CommandOutcome<Self> {
        let mut schemas = Self::default();
        if installs.is_empty() {
            return Ok(schemas);
        }
        let InstallOptions { lint, request, .. } = options;
        let kong: KnownKong = match lint.kong {
            Some(kong) => kong.into(),
            // The group's oldest Kong. The list is never empty.
            None => find_kongs_to_lint_for(ctx, &request.group).await?.remove(0),
        };

        for (plugin, install) in plugins.iter().zip(installs) {
            let loaded = LoadedPackage::from(plugin.package.clone());
            let reading = if lint.no_lint {
                SchemaReading::Unknown(UnknownSchema::new("--no-lint skips it".to_owned()))
            } else {
                kctl_lint::read_schema(&loaded, &kong)?
            };
            // An unchanged schema is left to Kong's validator. Only for Lua do the changed files
            // tell whether it is unchanged.
            let keeps_schema =
                plugin.package.runtime().is_lua() && keeps_schema_files(install, &reading);
            if keeps_schema {
                continue;
            }
            let name = install.plugin.clone();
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
                    let why = format!("its schema is unknown: {reason}");
                    schemas.unknown.insert(name, why);
                }
            }
        }
        Ok(schemas)
    }

    /// Treats every field of these plugins as secret, so that no message quotes a value.
    pub fn mask_all_values_of(&mut self, plugins: &[String]) {
        for plugin in plugins {
            if let Some(schema) = self.known.get_mut(plugin) {
                schema.secrets = Secrets::all();
            }
        }
    }

    pub fn is_unknown(&self, plugin: &str) -> bool {
        self.unknown.contains_key(plugin)
    }

    /// Validates the configurations that Kong has now against their plugins' new schemas, if known.
    pub fn judge_configs_in_kong<'a>(
        &self,
        configs: &'a [InheritedConfig],
    ) -> CommandOutcome<Vec<ConfigInKong<'a>>> {
        let mut judged = Vec::new();
        for (plugin, schema) in &self.known {
            let own = Vec::from_iter(configs.iter().filter(|config| config.plugin == *plugin));
            let bodies = Vec::from_iter(own.iter().map(|config| build_body(&config.config, &[])));
            let verdicts = schema.judge(&bodies)?;
            for ((config, body), verdict) in own.into_iter().zip(bodies).zip(verdicts) {
                judged.push(ConfigInKong {
                    config,
                    body,
                    verdict,
                });
            }
        }
        Ok(judged)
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
}

/// Whether the install is an upgrade that changes none of the files that the schema loads.
fn keeps_schema_files(install: &Install, reading: &SchemaReading) -> bool {
    let schema_files = match reading {
        SchemaReading::Known(schema) => &schema.files,
        SchemaReading::Unknown(schema) => &schema.files,
    };
    let changed_files = &install.files;
    // An empty list proves nothing: for example, a first install lists no changed files.
    if schema_files.is_empty() || changed_files.is_empty() {
        return false;
    }
    changed_files
        .iter()
        .all(|file| !schema_files.contains(&file.path))
}
