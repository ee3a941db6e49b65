//! The plan file that `kctl diff --plan-out` writes and `kctl apply --plan` reads.
//!
//! It holds the request, the releases with their files, and the changes that were shown. So `apply`
//! needs no sources, and rejects the plan if it would now change anything else.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_client::{CommandOutcome, file};
use kctl_install::check::CheckedPlugin;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ConfigChange, ConfigsRequest, RockOrigin};
use serde::{Deserialize, Serialize};

use crate::environment::EnvValues;
use crate::files::MergedDeckFiles;
use crate::plan::ApplyPlan;
use crate::plugins::PluginChanges;
use crate::problem::{NEW_PLAN, outdated};

/// A plan that changes only configurations. It is valid while Kong has the same fingerprint.
const FINGERPRINT_FORMAT: u32 = 1;
/// A plan before which installs or decK may change Kong, and so its fingerprint. It is valid while
/// a new plan has no further changes.
const CHANGES_FORMAT: u32 = 2;

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedPlan {
    /// Version of the file's format.
    kctl_plan: u32,
    /// Identifies the state of Kong that was compared.
    pub fingerprint: String,
    pub request: ConfigsRequest,
    /// The values to mask. They are saved because the variables may not be set for `apply`.
    #[serde(default)]
    pub env_values: EnvValues,
    #[serde(default)]
    plugins: SavedPlugins,
    #[serde(default)]
    pub changes: Vec<ConfigChange>,
    /// The plugins that `changes` leaves out, because their schemas are known only after the
    /// install.
    #[serde(default, rename = "deferred")]
    pub uncompared: BTreeSet<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedPlugins {
    /// For each plugin that the user's files list or the plan removes: its digest when the plan was
    /// made, or `None` if it was not installed.
    installed: BTreeMap<String, Option<String>>,
    installs: Vec<SavedRelease>,
    removals: Vec<String>,
    force_config: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    force_migrations: bool,
    no_lint: bool,
    allow_shadow: BTreeSet<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedRelease {
    plugin: String,
    version: String,
    digest: String,
    signature: String,
    origin: Option<RockOrigin>,
    libraries: Vec<RockOrigin>,
    /// In Base64.
    artifact: String,
}

impl SavedRelease {
    fn new(CheckedPlugin { package, signature }: &CheckedPlugin) -> Self {
        Self {
            plugin: package.plugin.to_string(),
            version: package.version.clone(),
            digest: package.digest().to_string(),
            signature: signature.clone(),
            origin: package.origin.clone(),
            libraries: package.libraries.clone(),
            artifact: BASE64.encode(package.to_artifact()),
        }
    }

    fn unpack(&self) -> Result<CheckedPlugin, Fault> {
        // Invalid Base64 becomes an empty artifact, which fails the check below.
        let bytes = BASE64.decode(&self.artifact).unwrap_or_default();
        let package = Package::from_artifact(&bytes)
            .ok()
            .filter(|package| package.digest().to_string() == self.digest)
            .ok_or_else(|| {
                let message = format!(
                    "the files of {} in the plan do not have the digest {}",
                    self.plugin, self.digest
                );
                Fault::new(Code::CONFIG_PLAN_INVALID, message).hint(NEW_PLAN)
            })?;
        Ok(CheckedPlugin {
            package: Package {
                version: self.version.clone(),
                origin: self.origin.clone(),
                libraries: self.libraries.clone(),
                ..package
            },
            signature: self.signature.clone(),
        })
    }
}

impl SavedPlan {
    /// Whether `changes` says what was reviewed, instead of `fingerprint`.
    pub fn is_checked_by_changes(&self) -> bool {
        self.kctl_plan == CHANGES_FORMAT
    }

    pub fn removes_plugins(&self) -> bool {
        !self.plugins.removals.is_empty()
    }

    /// The digest that each listed plugin has after the installs.
    pub fn list_wanted_digests(&self) -> BTreeMap<String, String> {
        let saved = &self.plugins;
        let mut digests: BTreeMap<_, _> = saved
            .installed
            .iter()
            .filter(|(plugin, _)| !saved.removals.contains(plugin))
            .filter_map(|(plugin, digest)| Some((plugin.clone(), digest.clone()?)))
            .collect();
        for release in &saved.installs {
            digests.insert(release.plugin.clone(), release.digest.clone());
        }
        digests
    }

    /// Fills `plugin_changes` with the plan's remaining installs and removals.
    ///
    /// # Errors
    /// `CONFIG_PLAN_OUTDATED`, `CONFIG_PLAN_INVALID`.
    pub fn restore(&self, plugin_changes: &mut PluginChanges) -> Result<(), Fault> {
        let saved = &self.plugins;
        for (plugin, digest_when_planned) in &saved.installed {
            let digest_now = find_installed_digest(plugin_changes, plugin);
            let release = saved
                .installs
                .iter()
                .find(|release| release.plugin == *plugin);
            let is_removal = saved.removals.contains(plugin);
            // An earlier, interrupted `apply` of this plan may have installed or removed it.
            let is_done = match release {
                Some(release) => digest_now.as_ref() == Some(&release.digest),
                None => is_removal && digest_now.is_none(),
            };
            if is_done {
                continue;
            }
            if digest_now != *digest_when_planned {
                return Err(outdated(&format!("the release of {plugin}")));
            }
            if let Some(release) = release {
                plugin_changes.installs.push(release.unpack()?);
            }
            if is_removal {
                plugin_changes.removals.push(plugin.clone());
            }
        }
        plugin_changes.options.request.force_config = saved.force_config;
        plugin_changes.options.request.force_migrations = saved.force_migrations;
        plugin_changes.options.lint.no_lint = saved.no_lint;
        plugin_changes
            .options
            .allow_shadow
            .clone_from(&saved.allow_shadow);
        Ok(())
    }
}

fn find_installed_digest(plugin_changes: &PluginChanges, plugin: &str) -> Option<String> {
    Some(plugin_changes.find_current(plugin)?.digest.clone())
}

/// Only the user can read the file, because it has the secret values of the request.
pub fn save(
    path: &Path,
    files: &MergedDeckFiles,
    plugin_changes: &PluginChanges,
    plan: &ApplyPlan,
) -> CommandOutcome {
    // `from_deck` lists the routes, services and consumers that decK has to create first.
    let format = if files.lists_plugins || !plan.report.from_deck.is_empty() {
        CHANGES_FORMAT
    } else {
        FINGERPRINT_FORMAT
    };
    let names = plugin_changes.listed.iter().chain(&plugin_changes.removals);
    let saved = SavedPlan {
        kctl_plan: format,
        fingerprint: plan.report.fingerprint.clone(),
        changes: plan.changes.clone(),
        uncompared: plan.uncompared.clone(),
        request: files.request.clone(),
        env_values: files
            .env_values
            .select_for_plan(&files.request, &plan.changes),
        plugins: SavedPlugins {
            installed: names
                .map(|name| (name.clone(), find_installed_digest(plugin_changes, name)))
                .collect(),
            installs: plugin_changes
                .installs
                .iter()
                .map(SavedRelease::new)
                .collect(),
            removals: plugin_changes.removals.clone(),
            force_config: plugin_changes.options.request.force_config,
            force_migrations: plugin_changes.options.request.force_migrations,
            no_lint: plugin_changes.options.lint.no_lint,
            allow_shadow: plugin_changes.options.allow_shadow.clone(),
        },
    };
    let write_error = |error: std::io::Error| {
        Fault::new(
            Code::CONFIG_PLAN_INVALID,
            format!("cannot write {}: {error}", path.display()),
        )
        .hint("choose a new file in a directory that you can write to")
    };
    let text =
        serde_json::to_vec_pretty(&saved).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    Ok(file::create(path, 0o600, &text).map_err(write_error)?)
}

/// A plan has the old and the new values of decK files, and so may be larger than they are.
const MAX_PLAN_BYTES: u64 = 256 << 20;

/// # Errors
/// `CONFIG_PLAN_INVALID`.
pub fn load(path: &Path) -> Result<SavedPlan, Fault> {
    let invalid = |why: String| {
        Fault::at_path(Code::CONFIG_PLAN_INVALID, path, why)
            .hint("make a plan: kctl diff -f FILE --plan-out PLAN")
    };
    let text = kctl_net::file::read(path, MAX_PLAN_BYTES)
        .and_then(kctl_net::file::decode)
        .map_err(|e| invalid(e.to_string()))?;
    let plan: SavedPlan =
        serde_json::from_str(&text).map_err(|e| invalid(format!("not a plan of kctl: {e}")))?;
    if [FINGERPRINT_FORMAT, CHANGES_FORMAT].contains(&plan.kctl_plan) {
        Ok(plan)
    } else {
        Err(invalid("another version of kctl wrote it".into()))
    }
}
