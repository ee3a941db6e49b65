//! Checks Konnect's rules for custom plugins. Konnect gets only the text of `schema.lua`.
//!
//! The errors are from Kong's manual. The limits on size and name are only warnings: they are from
//! Koko, the public ancestor of Konnect's back end.

use kctl_package::lua::Scan;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;

use super::inspect::inspect;
use super::job::RawFinding;
use super::report::{LintReport, apply_policies};
use super::rules::RuleOverride;

const SCHEMA: &str = "schema.lua";
/// The `file` of a finding that is about the whole plugin.
const NO_FILE: &str = "";
const TYPEDEFS: &str = "kong.db.schema.typedefs";
const MAX_SCHEMA_CHARS: usize = 8192;
/// The plugin's directory in [`isolate_schema`]. A schema that derives its name from its path gets
/// this name, and so fails the check: Konnect does not know the path either.
const UNRELATED_NAME: &str = "name-from-the-path";

impl LintReport {
    /// Adds the findings of Konnect's rules. `policies` are the user's changes of severities.
    ///
    /// # Errors
    /// Those of starting a process.
    pub fn with_konnect_rules(
        mut self,
        loaded: &LoadedPackage,
        policies: &[RuleOverride],
    ) -> std::io::Result<Self> {
        let package = &loaded.package;
        let mut found = check_sources(package);
        found.extend(check_name(package)?);
        // Name each file by its path in the user's sources.
        for finding in &mut found {
            let key = format!("kong/plugins/{}/{}", package.plugin, finding.file);
            if let Some((_, users_path)) = loaded.origins.iter().find(|(path, _)| *path == key) {
                finding.file.clone_from(users_path);
            }
        }
        let mut all = self.take_findings();
        all.extend(apply_policies(found, &[], policies));
        Ok(self.with_findings(all))
    }
}

fn check_sources(package: &Package) -> Vec<RawFinding> {
    let mut found = Vec::new();
    for (file, feature) in [
        ("api.lua", "endpoints of the Admin API"),
        ("daos.lua", "tables"),
        ("migrations.lua", "migrations"),
        ("migrations/init.lua", "migrations"),
    ] {
        if package.file(file).is_some() {
            let message = format!("Konnect supports no custom {feature}");
            found.push(RawFinding::new(Code::KONNECT_UNSUPPORTED, file, message));
        }
    }
    if package.plugin.as_str().contains('_') {
        let message = "Konnect may reject a name with `_`".to_owned();
        found.push(RawFinding::new(Code::KONNECT_DOUBTFUL, NO_FILE, message));
    }
    match package.file(SCHEMA).map(std::str::from_utf8) {
        Some(Ok(text)) => found.extend(check_schema_text(text)),
        _ if !package.runtime().is_lua() => {
            let message = "for a plugin in Go, write a schema.lua with the same fields, and \
                           upload it to Konnect yourself once all nodes run the release"
                .to_owned();
            found.push(RawFinding::new(Code::KONNECT_DOUBTFUL, NO_FILE, message));
        }
        _ => {
            let message = "Konnect needs a schema.lua in UTF-8".to_owned();
            found.push(RawFinding::new(
                Code::KONNECT_SCHEMA_UNUSABLE,
                NO_FILE,
                message,
            ));
        }
    }
    found
}

fn check_schema_text(text: &str) -> Vec<RawFinding> {
    let mut found = Vec::new();
    for require in &Scan::of(text.as_bytes()).requires {
        let (rule, message) = match require.module.as_deref() {
            Some(TYPEDEFS) => (
                Code::KONNECT_TYPEDEFS,
                "Konnect's manual forbids `require`, but its own example uses typedefs".to_owned(),
            ),
            module => (
                Code::KONNECT_UNSUPPORTED,
                format!(
                    "a schema in Konnect cannot require {}",
                    module.unwrap_or("modules")
                ),
            ),
        };
        found.push(RawFinding::of_require(rule, SCHEMA, require, message));
    }
    if text.chars().count() > MAX_SCHEMA_CHARS {
        let message = format!("Konnect may reject more than {MAX_SCHEMA_CHARS} characters");
        found.push(RawFinding::new(Code::KONNECT_DOUBTFUL, SCHEMA, message));
    }
    found
}

/// Konnect names the plugin after its schema, so a wrong name could replace another plugin's.
fn check_name(package: &Package) -> std::io::Result<Option<RawFinding>> {
    let Some(isolated) = isolate_schema(package) else {
        return Ok(None);
    };
    let plugin = package.plugin.as_str();
    let (rule, message) = match inspect(&isolated.into())?.schema {
        Ok(schema) if schema.name.as_deref() == Some(plugin) => return Ok(None),
        Ok(_) => (
            Code::KONNECT_SCHEMA_UNUSABLE,
            format!(
                "Konnect takes the plugin's name from this text alone, which lacks `name = \"{plugin}\"`"
            ),
        ),
        Err(_) => (
            Code::KONNECT_DOUBTFUL,
            "the linter cannot load this file on its own, as Konnect has to".to_owned(),
        ),
    };
    Ok(Some(RawFinding::new(rule, SCHEMA, message)))
}

/// A package with only the schema, as Konnect sees it, and an empty handler. `None` if there is no
/// schema.lua, which `check_sources` reports.
fn isolate_schema(package: &Package) -> Option<Package> {
    let files = [
        ("handler.lua".to_owned(), b"return {}".to_vec()),
        (SCHEMA.to_owned(), package.file(SCHEMA)?.to_vec()),
    ];
    Package::new(PluginName::parse(UNRELATED_NAME).ok()?, files.into()).ok()
}
