//! Reads the schemas of releases that Kong does not have yet, and checks values against them.
//!
//! A release must accept two sets of values. It is loaded with those that Kong has now, which it
//! *inherits*. It gets those of the files of `kctl apply` afterwards. An install with
//! `values_first` has the files' values written before it, because it would reject Kong's.
//!
//! A plugin is *deferred* if the linter cannot load its schema. Kong then checks its values after
//! the install.

use std::collections::BTreeMap;

use kctl_client::{CommandContext, Outcome};
use kctl_install::check::{CheckedPlugin, find_kongs_to_lint_for};
use kctl_install::options::InstallOptions;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::Secrets;
use kctl_lint::{SchemaReading, UnknownSchema};
use kctl_package::{KnownKong, LoadedPackage};
use kctl_protocol::proto::v1::{ComingSchema, ConfigsRequest, InheritedConfig};

use crate::plan::findings::Findings;
use crate::plan::new_schema::NewSchema;
use crate::plugin_diff::{DroppedValue, Install};

/// The schemas that the installs change, by plugin. Kong's own validator covers all others.
#[derive(Default)]
pub struct Schemas {
    known: BTreeMap<String, NewSchema>,
    /// For each deferred plugin, the reason why its schema is unknown.
    unknown: BTreeMap<String, String>,
}

impl Schemas {
    /// `installs` describes the `plugins`, in the same order.
    pub async fn read(
        ctx: &CommandContext,
        plugins: &[CheckedPlugin],
        installs: &[Install],
        options: &InstallOptions,
    ) -> Outcome<Self> {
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
            if !keeps_schema {
                schemas.insert(install.plugin.clone(), reading, loaded, &kong);
            }
        }
        Ok(schemas)
    }

    fn insert(
        &mut self,
        name: String,
        reading: SchemaReading,
        loaded: LoadedPackage,
        kong: &KnownKong,
    ) {
        match reading {
            SchemaReading::Known(read) => {
                let schema = NewSchema {
                    loaded,
                    kong: kong.clone(),
                    secrets: Secrets::new(Schema::parse(&read.schema).ok().as_ref()),
                    json: read.schema,
                    simulated: read.simulated,
                };
                self.known.insert(name, schema);
            }
            SchemaReading::Unknown(UnknownSchema { reason, .. }) => {
                self.unknown
                    .insert(name, format!("its schema is unknown: {reason}"));
            }
        }
    }

    pub fn forget_all(&mut self, why: &str) {
        let known = std::mem::take(&mut self.known);
        self.unknown
            .extend(known.into_keys().map(|plugin| (plugin, why.to_owned())));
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

    pub fn to_messages(&self) -> Vec<ComingSchema> {
        self.known
            .iter()
            .map(|(plugin, schema)| ComingSchema {
                plugin: plugin.clone(),
                schema: schema.json.to_string(),
            })
            .collect()
    }

    /// Checks both sets of values for each install. A release *drops* the inherited values that it
    /// has no field for: `installs` get their list, and `options` the permission to drop them.
    pub fn validate(
        &self,
        ctx: &CommandContext,
        request: &ConfigsRequest,
        inherited: &[InheritedConfig],
        installs: &mut [Install],
        options: &mut InstallOptions,
    ) -> Outcome<Findings> {
        let mut findings = Findings::default();
        self.warn_of_unknown(request, installs, &mut findings);
        for install in installs {
            let Some(schema) = self.known.get(&install.plugin) else {
                continue;
            };
            let inherited: Vec<_> = inherited
                .iter()
                .filter(|config| is_inherited_by(config, install))
                .collect();
            findings.check_files(schema, request, install)?;
            findings.check_kong(ctx, schema, &inherited, install, options)?;

            install.dropped = inherited.into_iter().flat_map(list_dropped).collect();
            if needs_permission_to_drop(install) {
                options.drop_values.insert(install.plugin.clone());
            }
        }
        Ok(findings)
    }

    fn warn_of_unknown(
        &self,
        request: &ConfigsRequest,
        installs: &[Install],
        findings: &mut Findings,
    ) {
        for (plugin, why) in &self.unknown {
            findings.warnings.push(format!(
                "the values of {plugin} are checked only after its install, because {why}"
            ));
            let is_upgrade = installs
                .iter()
                .any(|install| install.plugin == *plugin && has_former_version(install));
            if request.prune && is_upgrade {
                findings.warnings.push(format!(
                    "the configurations of {plugin} that --prune deletes are not listed"
                ));
            }
        }
    }
}

fn has_former_version(install: &Install) -> bool {
    !install.from.is_empty()
}

/// Whether the new release will be loaded with this configuration as Kong has it now.
fn is_inherited_by(config: &InheritedConfig, install: &Install) -> bool {
    if config.plugin != install.plugin {
        return false;
    }
    // `requested` means that the files replace or delete the configuration. With `values_first`,
    // kctl does that before the install.
    let is_replaced_before_install = config.requested && install.values_first;
    !is_replaced_before_install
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

/// Whether the install may lose values. [`Findings`] reports any loss that the user did not want.
fn needs_permission_to_drop(install: &Install) -> bool {
    // With `values_first`, `dropped` does not cover the configurations that the files replace.
    let may_drop_unlisted_values = install.values_first;
    !install.dropped.is_empty() || may_drop_unlisted_values
}

fn list_dropped(config: &InheritedConfig) -> impl Iterator<Item = DroppedValue> {
    config.dropped.iter().map(|field| DroppedValue {
        scope: config.scope.clone(),
        path: field.path.clone(),
        old: field.old.clone(),
    })
}
