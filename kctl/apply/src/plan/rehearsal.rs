//! Rehearses the whole effect of a command with several steps: new code with new values, and
//! without the removed plugins. Each step is rehearsed too, but a refusal there comes after the
//! earlier steps have changed the gateway.

use kctl_client::options::{PreflightArg, value_name};
use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::check::CheckedPlugin;
use kctl_install::options::InstallOptions;
use kctl_protocol::proto::v1::ConfigComparison;

use super::ApplyPlan;
use super::releases::Timing;
use super::schemas::Schemas;
use crate::files::MergedDeckFiles;
use crate::plan::comparison;
use crate::plugin_diff::Install;
use crate::plugins::PluginChanges;
use crate::rehearsal::{ChangeToRehearse, skip};

impl ApplyPlan {
    /// Whether it changes configurations other than by removing their plugins.
    fn edits_configs(&self, plugins: &PluginChanges) -> bool {
        let mut reconfigured = self.changes.iter().map(|config| &config.plugin);
        // `uncompared` plugins have unknown schemas, so assume that their configurations change.
        !self.uncompared.is_empty() || reconfigured.any(|name| !plugins.removals.contains(name))
    }

    /// Rehearses the plan if it writes or deletes a configuration. Otherwise the leader's rehearsal
    /// of each upgrade already shows the whole effect.
    pub async fn rehearse(
        &self,
        ctx: &CommandContext,
        plugins: &PluginChanges,
    ) -> ConfigComparison {
        let edits_configs = self.edits_configs(plugins);
        let mut removals = self.report.removals.iter();
        // The number of a removed plugin's configurations is `None` if it is unknown.
        let may_delete_configs = removals.any(|removal| removal.configurations != Some(0));
        if !edits_configs && !may_delete_configs {
            return ConfigComparison::default();
        }
        let change = ChangeToRehearse {
            request: self.request.clone(),
            releases: plugins.installs.clone(),
            removals: plugins.removals.clone(),
            accept: plugins.options.policy().accept,
        };
        rehearse_if_allowed(ctx, change, &self.report.installs, &plugins.options).await
    }
}

/// The releases that `kctl plugin install --config` changes. That command makes no [`ApplyPlan`].
pub(crate) struct ChangedReleases {
    /// The code of the releases that the group does not have yet.
    releases: Vec<CheckedPlugin>,
    /// For each of `releases`, how it compares with the group's present release.
    installs: Vec<Install>,
}

impl ChangedReleases {
    pub async fn find(
        ctx: &CommandContext,
        plugins: &[CheckedPlugin],
        options: &InstallOptions,
    ) -> CommandOutcome<Self> {
        let installed = group_plugins(ctx, group_name(&options.request.group)).await?;
        let mut releases = Vec::new();
        let mut installs = Vec::new();
        for plugin in plugins {
            let package = &plugin.package;
            let current = installed
                .iter()
                .find(|view| view.name == package.plugin.as_str());
            if current.is_some_and(|view| view.digest == package.digest().to_string()) {
                continue;
            }
            releases.push(plugin.clone());
            installs.push(Install::of(package, current));
        }
        Ok(Self { releases, installs })
    }

    pub async fn rehearse(
        self,
        ctx: &CommandContext,
        files: &MergedDeckFiles,
        options: &InstallOptions,
    ) -> CommandOutcome<ConfigComparison> {
        let Self { releases, installs } = self;
        if options.flow.dry_run && !options.request.rehearse && !releases.is_empty() {
            return Ok(skip_new_code(options, "--dry-run --rehearse"));
        }
        let schemas = Schemas::read(ctx, &releases, &installs, options).await?;
        let change = ChangeToRehearse {
            request: comparison::build_request(files, &schemas, Timing::Now),
            releases,
            removals: Vec::new(),
            accept: options.policy().accept,
        };
        Ok(rehearse_if_allowed(ctx, change, &installs, options).await)
    }
}

/// Reports that a dry run skips the rehearsal of new releases: it uploads no code, which may be
/// unreviewed. `alternative` is the command or option that does rehearse them.
pub(crate) fn skip_new_code(options: &InstallOptions, alternative: &str) -> ConfigComparison {
    if options.policy().no_traffic_check {
        return ConfigComparison::default();
    }
    skip(&format!(
        "--dry-run runs no new code on a node; `{alternative}` does"
    ))
}

/// Skips the rehearsal, or lets it only warn, in the same cases as the leader does for an upgrade.
async fn rehearse_if_allowed(
    ctx: &CommandContext,
    mut change: ChangeToRehearse,
    installs: &[Install],
    options: &InstallOptions,
) -> ConfigComparison {
    let policy = options.policy();
    if policy.no_traffic_check {
        return ConfigComparison::default();
    }
    if !installs.is_empty() && policy.preflight == value_name(Some(PreflightArg::Parse)) {
        return skip("--preflight parse starts no scratch Kong for a release");
    }
    // A former release brings its former faults back, and they must not hold up a revert.
    if installs.iter().any(Install::is_downgrade) {
        change.accept_findings();
    }
    change.rehearse(ctx).await
}
