//! Tests and changes the list of plugins that a node's Kong loads.
//!
//! 1. A preflight tests the list in a temporary Kong. A rehearsal also sends requests through it,
//!    to compare the new releases with the former ones.
//! 2. The gateway edits kong.conf, runs `kong prepare`, and sends Kong's master a HUP.
//! 3. It checks that Kong's workers run the wanted releases. That is the proof.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use kctl_kong_config::compare::EntityChange;
use kctl_kong_config::exchange::{AskedEffects, KongSnapshot, RehearsalRequest};
use kctl_kong_config::schema::Schema;
use kctl_protocol::name::PluginName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::rehearsal::{RehearsalReport, RehearsalTask};
use kctl_protocol::spec::{Failure, PreflightCheck, Purpose, StepWord};
use tokio_util::sync::CancellationToken;

use crate::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};

/// What the spec says about a change, besides its plugins.
#[derive(Clone, Debug, Default)]
pub struct Intent {
    pub purpose: Purpose,
    /// The plugins that change, each with its operation.
    pub operations: BTreeMap<PluginName, OperationId>,
}

/// Why [`PluginListChanges::enact`] could not make the running Kong load the wanted plugins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnactError {
    /// The running Kong did not change (no HUP was sent) and the files are as before. The agent
    /// tries again only if the leader asks anew.
    Refused(Failure),
    /// A HUP was sent but the result could not be proven. The former configuration was restored and
    /// proven. The agent tries again only if the leader asks anew.
    RolledBack(Failure),
    /// A HUP was sent but the result could not be proven, and the rollback has not succeeded yet.
    /// [`PluginListChanges::roll_back`] retries it.
    RollbackPending(Failure),
    /// Nothing was changed, because something else must change first (Kong down, database
    /// unreachable, an entity in the way). Retry later.
    Waiting(Failure),
}

/// How thorough a preflight is asked to be, least thorough first. The test that really ran is a
/// [`PreflightCheck`]. It may differ, for example if the node lacks memory for a temporary Kong.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Preflight {
    /// Runs `kong config parse`. Starts a temporary Kong too if that fails or is not enough: for
    /// example, if the node has a stream listener, or its Kong lacks the command.
    #[default]
    Parse,
    /// Always starts a temporary Kong too.
    Boot,
}

/// The plugins whose configurations a preflight checks.
pub type ConfigChecks = BTreeMap<PluginName, ConfigCheck>;

#[derive(Clone, Debug, Default)]
pub struct ConfigCheck {
    /// If all plugins go back to a former release, the preflight may pass although their
    /// configurations cannot be read.
    pub purpose: Purpose,
    /// The preflight accepts the loss of any configured value for which the new release has no
    /// field. Otherwise it accepts that only for values that are the running release's defaults.
    pub may_drop_values: bool,
}

/// The upgrades that a preflight rehearses.
#[derive(Clone, Copy, Debug)]
pub struct RehearsedUpgrades<'a> {
    /// The list with the former releases.
    pub before: &'a WantedPlugins,
    pub tasks: &'a BTreeMap<PluginName, RehearsalTask>,
    /// Ends the rehearsal at once, without reports.
    pub cancel: &'a CancellationToken,
}

pub type RehearsalReports = BTreeMap<PluginName, RehearsalReport>;

/// A change of the gateway that is rehearsed outside an operation: of configurations, of plugins,
/// or of both.
#[derive(Debug)]
pub struct ChangeRehearsal {
    pub request: RehearsalRequest,
    /// Kong's present configurations.
    pub kong: KongSnapshot,
    /// The changes to them that affect requests.
    pub configs: Vec<EntityChange>,
    pub asked: AskedEffects,
    /// The schemas of the releases that the change installs, by plugin, as far as they are known.
    pub coming_schemas: BTreeMap<String, Schema>,
}

impl ChangeRehearsal {
    /// The report if this rehearsal cannot run, with the number of configurations left untested.
    /// `reason` continues "not rehearsed, because".
    pub fn report_obstacle(&self, reason: impl Into<String>) -> RehearsalReport {
        let installed_or_removed = &self.request.list_coming_plugins() | &self.request.removed;
        let names: BTreeSet<&str> = installed_or_removed
            .iter()
            .map(PluginName::as_str)
            .collect();
        // Count all configurations of those plugins, and the edited ones of other plugins.
        let rows = self.kong.rows.iter();
        let untested_ids: BTreeSet<&String> = rows
            .filter(|row| names.contains(row.plugin.as_str()))
            .map(|row| &row.id)
            .chain(self.configs.iter().map(|change| &change.id))
            .collect();
        let count = u32::try_from(untested_ids.len()).unwrap_or(u32::MAX);
        RehearsalReport::not_rehearsed(count, reason)
    }
}

/// Callback that receives the current step.
pub type ProgressCallback<'a> = &'a (dyn Fn(StepWord) + Send + Sync);

/// Changes Kong's list of plugins.
#[async_trait]
pub trait PluginListChanges: Send + Sync {
    /// Test-loads the plugin list of `wanted` in a scratch prefix, and checks the configurations
    /// that `plugins` have in Kong against the schemas of their new releases. The running Kong does
    /// not change. Returns the check that ran.
    ///
    /// # Errors
    /// The code names the cause (`PREFLIGHT_FAILED`, `MISSING_DEPENDENCY`, `NODE_ALREADY_BROKEN`,
    /// `CONFIG_BREAKS`, `EFFECTIVE_CONFIG_DIFFERS`, …), the message quotes Kong.
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure>;

    /// Like [`Self::preflight`], and also sends the same requests through the former and the new
    /// releases. Only the preflight can fail; the reports have the rehearsal's verdicts.
    async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
        rehearsal: RehearsedUpgrades<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure>;

    /// The plugins that the workers were last proven to run. `None` if Kong's configuration now
    /// names other plugin files.
    fn proven_plugins(&self) -> Option<ProvenPlugins>;

    /// Sends the same requests through the gateway before and after `change`. The side before runs
    /// the `proven` plugins. The side after runs `previewed`, if the change has other plugins.
    /// This may run beside any other method, and its future may be dropped.
    async fn rehearse_change(
        &self,
        change: &ChangeRehearsal,
        proven: &ProvenPlugins,
        previewed: Option<&PreviewedPlugins>,
    ) -> RehearsalReport;

    /// Like [`Self::preflight`], for a change of `plugin` while Kong is down. Other plugins may be
    /// broken too. So if the present list also fails, it is enough that `plugin` loads beside
    /// Kong's bundled plugins.
    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugin: &PluginName,
    ) -> Result<PreflightCheck, Failure>;

    /// While Kong is down: tests a change of `plugin`, and makes Kong's next start load `wanted`.
    ///
    /// # Errors
    /// `KONG_RUNNING`, and those of the preflight and of migrations. kong.conf is unchanged after
    /// each.
    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure>;

    /// Makes the running Kong match `wanted` and proves it: edit conf, prepare, reload, prove.
    /// Steps that are already done are skipped, so a retry after a crash sends at most one more
    /// HUP. If the proof fails, it rolls back to `before`, the last proven state.
    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: ProgressCallback<'_>,
    ) -> Result<(), EnactError>;

    /// Keeps each plugin server, the process of a Go plugin, running while workers may use it.
    /// Removes unused servers. Cheap enough to call before every observation.
    async fn maintain_servers(&self);

    /// Makes an [`Self::enact`] that waits for its proof roll back at once.
    fn give_up_proof(&self);

    /// Rolls back to `before` (see [`EnactError::RollbackPending`]): adds and removes names in the
    /// current file, then prepares, reloads and proves.
    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: ProgressCallback<'_>,
    ) -> Result<(), Failure>;

    /// Finishes the plugins' database migrations that this node began. Call it once no node of the
    /// database runs a former release.
    ///
    /// # Errors
    /// `MIGRATIONS_FAILED`, `MIGRATIONS_NOT_OURS`.
    async fn finish_migrations(&self) -> Result<(), Failure>;
}
