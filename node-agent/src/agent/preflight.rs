//! Tests a list of plugins in a temporary Kong before the running Kong gets it: the preflight.
//!
//! It may include rehearsals, which send the same requests through the former and the new release.
//! The outcome goes into the [`Attempts`] in the agent's state file (the ledger), from which the
//! agent chooses its next action.
//!
//! Throughout, `wanted` is the whole list to test. `plugins` are those that change, each with its
//! grant, the leader's permission for the change.

use kctl_kong::scratch::preflight;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, KongState, NodeSpec, Placement, PreflightCheck, Purpose};
use kctl_reconcile::action::{Grants, join_names};
use kctl_reconcile::attempts::Attempts;
use kctl_reconcile::gateway::{ConfigCheck, ConfigChecks, Preflight};
use kctl_reconcile::reconcile::rehearsals::{self, PreflightRehearsals};
use kctl_reconcile::reconcile::{NodeObservation, purpose};
use kctl_reconcile::wanted::WantedPlugins;

use super::{Agent, is_transient};
use crate::packages::LinkTargets;

/// Names the write of a failure to the ledger, for the tests that inject faults.
const FAILURE_WRITE: &str = "ledger.failed";

/// How a preflight has ended, unless it failed.
pub(super) enum PreflightEnd {
    /// The change may go on. The value tells users how thoroughly it was tested.
    Passed(PreflightCheck),
    /// A newer spec has cancelled a rehearsal.
    Cancelled,
}

impl Agent {
    /// Tests `wanted`, which changes `plugins`, and records the outcome. `how` says whether
    /// `kong config parse` may be enough ([`Preflight::Parse`]), or a temporary Kong must start.
    pub(super) async fn preflight(
        &mut self,
        plugins: &Grants,
        mut wanted: WantedPlugins,
        how: Preflight,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        let mut rehearsals = rehearsals::select(plugins, &wanted, spec, observed);
        let mut outcome = self
            .link_and_test(plugins, &mut wanted, how, &mut rehearsals, spec, observed)
            .await;

        // A rollback of a harmful change goes on even if the test has reached no verdict.
        if let Err(failure) = &outcome
            && may_skip_preflight(purpose(plugins, spec), failure)
        {
            tracing::warn!(%failure, "going back without a preflight");
            outcome = Ok(PreflightEnd::Passed(PreflightCheck::Skipped));
        }
        delete_link_dir(&wanted);

        match outcome {
            // The preflight stays due if the spec still asks for it.
            Ok(PreflightEnd::Cancelled) => {}
            // Not durable: after a power loss the preflight runs again.
            Ok(PreflightEnd::Passed(check)) => self.ledger.update_in_memory(|record| {
                let attempts = &mut record.attempts;
                exempt_running_releases(attempts, plugins, spec, observed);
                attempts.record_passed_preflight(plugins, &wanted, how);
                attempts.record_check(plugins, &wanted, check);
                attempts.record_rehearsals(plugins, &rehearsals.reports);
            }),
            Err(failure) if is_transient(&failure) => self.retry_all_later(plugins, &failure),
            // The reports tell which plugin has failed, so the plugins need no separate tests.
            Err(failure) if failure.code == Code::REHEARSAL_FAILED => {
                self.ledger.update(FAILURE_WRITE, |record| {
                    record
                        .attempts
                        .record_failed_rehearsals(plugins, &rehearsals.reports);
                });
                tracing::warn!(plugins = join_names(plugins), %failure, "failed");
            }
            Err(failure) => self.record_failed_preflight(plugins, &failure),
        }
    }

    /// Records a failure. It may not be final if several plugins were tested together, because the
    /// faulty one is not known yet.
    fn record_failed_preflight(&mut self, plugins: &Grants, failure: &Failure) {
        let is_final = self.ledger.update(FAILURE_WRITE, |record| {
            record.attempts.record_failed_preflight(plugins, failure)
        });
        let outcome = if is_final {
            "failed"
        } else {
            "failed together, now trying them apart"
        };
        tracing::warn!(plugins = join_names(plugins), %failure, "{outcome}");
    }

    /// Gives `wanted` a temporary directory of links to its files, and tests it. The caller deletes
    /// the directory.
    async fn link_and_test(
        &mut self,
        plugins: &Grants,
        wanted: &mut WantedPlugins,
        how: Preflight,
        rehearsals: &mut PreflightRehearsals,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) -> Result<PreflightEnd, Failure> {
        wanted.link_dir = self.link(wanted, LinkTargets::Preflight)?;
        let checks = select_config_checks(plugins, wanted, spec);
        if !rehearsals.tasks.is_empty() {
            return self
                .rehearse(wanted, how, &checks, rehearsals, spec, observed)
                .await;
        }
        // While Kong is down, test its next start instead of a reload. The agent then tests one
        // plugin at a time, so `plugins` has only one entry.
        let outcome = match plugins.keys().next() {
            Some(plugin) if observed.kong.facts.state == KongState::Down => {
                self.gateway.preflight_start(wanted, how, plugin).await
            }
            _ => self.gateway.preflight(wanted, how, &checks).await,
        };
        outcome.map(PreflightEnd::Passed)
    }

    /// Checks that Kong still loads once a plugin's files are deleted from a shared LuaRocks tree.
    ///
    /// Other plugins may `require` modules from there. The preflight of the removal could not
    /// notice that, because the files were still on the Lua path. This one hides the files of
    /// `placement`, the installed release, and tests the plugins that Kong runs now.
    pub(super) async fn ensure_files_not_required(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        let mut wanted = observed.proven.clone();
        wanted.unlisted.insert(plugin.clone());
        let number = self.ledger.reserve_link_dir_number()?;
        wanted.link_dir = Some(
            self.packages
                .create_link_dir_hiding(number, &wanted, plugin, placement)?,
        );

        let outcome = self
            .gateway
            .preflight(&wanted, Preflight::Parse, &ConfigChecks::new())
            .await;
        delete_link_dir(&wanted);
        match outcome {
            Ok(_) => Ok(()),
            // The test itself could not run, which says nothing about the files.
            Err(failure) if preflight::is_inconclusive(&failure.code) => Err(failure),
            Err(failure) => {
                let message = format!(
                    "this node's Kong cannot load without the files of {plugin}: {}",
                    failure.message
                );
                Err(Failure::new(Code::STILL_REQUIRED, message))
            }
        }
    }
}

/// Whether the change goes on although its preflight has ended with `failure`.
///
/// A rescue rolls a harmful change back to a release that has run before. A preflight that reaches
/// no verdict must not delay it, and the reload has its own checks.
fn may_skip_preflight(purpose: Purpose, failure: &Failure) -> bool {
    purpose == Purpose::Rescue && preflight::is_inconclusive(&failure.code)
}

/// Records the releases that Kong runs now as having passed [`Preflight::Parse`], so that a
/// rollback to them needs no preflight. The running Kong shows that they load.
fn exempt_running_releases(
    attempts: &mut Attempts,
    plugins: &Grants,
    spec: &NodeSpec,
    observed: &NodeObservation,
) {
    // `proven` is the list that Kong was last seen to run. It says nothing once that has changed.
    if !observed.proof_holds {
        return;
    }
    for (plugin, grant) in plugins {
        let Some(running) = observed.proven.listed.get(plugin) else {
            continue;
        };
        // While a new release is only tested, the spec still enables the former one.
        let plugin_spec = spec.plugins.get(plugin);
        if plugin_spec.is_some_and(|spec| spec.enabled.as_ref() == Some(running)) {
            attempts.pass(plugin, *grant, Some(running.clone()), Preflight::Parse);
        }
    }
}

/// Selects the plugins whose existing configurations in Kong have to fit their release in `wanted`:
/// those for which the spec asks to test that release, unless the user gave `--force-config`.
fn select_config_checks(plugins: &Grants, wanted: &WantedPlugins, spec: &NodeSpec) -> ConfigChecks {
    let mut checks = ConfigChecks::new();
    for plugin in plugins.keys() {
        let Some(plugin_spec) = spec.plugins.get(plugin) else {
            continue;
        };
        let release_to_test = plugin_spec.preflight.as_ref();
        let is_under_test =
            release_to_test.is_some() && release_to_test == wanted.listed.get(plugin);
        if is_under_test && !plugin_spec.force_config {
            checks.insert(plugin.clone(), build_config_check(plugin, spec));
        }
    }
    checks
}

fn build_config_check(plugin: &PluginName, spec: &NodeSpec) -> ConfigCheck {
    let purpose = spec.purpose(plugin);
    ConfigCheck {
        purpose,
        // An earlier release may lack fields that are configured now. That must not block a
        // rollback.
        may_drop_values: purpose.goes_back() || spec.may_drop_values.contains(plugin),
    }
}

/// Deletes the temporary link directory of `wanted`.
fn delete_link_dir(wanted: &WantedPlugins) {
    if let Some(link_dir) = &wanted.link_dir
        && let Err(error) = std::fs::remove_dir_all(link_dir)
    {
        tracing::warn!(%error, "could not delete a temporary generation");
    }
}
