//! Tries a list of plugins in a scratch Kong, with a temporary link directory, and records the outcome.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Grant, KongState, NodeSpec, Placement, Purpose};

use super::{Agent, may_pass};
use crate::action::names;
use crate::gateway::scratch::preflight;
use crate::gateway::{ConfigCheck, ConfigChecks, Preflight, WantedPlugins};
use crate::packages::Links;
use crate::reconcile::{NodeObservation, purpose};

impl Agent {
    pub(super) async fn preflight(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        mut wanted: WantedPlugins,
        how: Preflight,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        let tried = async {
            wanted.link_dir = self.link(&wanted, Links::Tried)?;
            let checked = spec
                .map(|spec| checked(plugins, &wanted, spec))
                .unwrap_or_default();
            match plugins.keys().next() {
                Some(plugin) if observed.kong.facts.state == KongState::Down => {
                    self.gateway.preflight_start(&wanted, how, plugin).await
                }
                _ => self.gateway.preflight(&wanted, how, &checked).await,
            }
        };
        let tried = match tried.await {
            // The release has run before, and the reload has its own checks and its proof.
            Err(failure)
                if purpose(plugins, spec) == Purpose::Rescue
                    && preflight::is_inconclusive(&failure.code) =>
            {
                tracing::warn!(%failure, "going back without a preflight");
                Ok(())
            }
            verdict => verdict,
        };
        discard(&wanted);

        match tried {
            // Not durable: after a power loss the preflight runs again.
            Ok(()) => self.ledger.remember(|r| {
                // A rollback must not wait for a preflight of the release that runs now.
                for (plugin, grant) in plugins.iter().filter(|_| observed.proof_holds) {
                    let running = observed.proven.listed.get(plugin);
                    let enabled = spec.and_then(|spec| spec.plugins.get(plugin)?.enabled.as_ref());
                    if running.is_some() && running == enabled {
                        r.attempts
                            .pass(plugin, *grant, running.cloned(), Preflight::Parse);
                    }
                }
                r.attempts.pass_all(plugins, &wanted, how);
            }),
            Err(failure) if may_pass(&failure) => self.hold(plugins, &failure),
            Err(failure) => {
                let mut failed = false;
                self.ledger.update("ledger.failed", |r| {
                    failed = r.attempts.reject(plugins, &failure)
                });
                let outcome = if failed {
                    "failed"
                } else {
                    "failed together, now trying them apart"
                };
                tracing::warn!(plugins = names(plugins), %failure, "{outcome}");
            }
        }
    }

    /// Checks that Kong loads without the files. The earlier preflight without the plugin could still find its modules
    /// if their tree is on the Lua path anyway, so this one hides them.
    pub(super) async fn nobody_requires(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        let mut wanted = observed.proven.clone();
        wanted.unlisted.insert(plugin.clone());
        let number = self.ledger.reserve_link_dir_number();
        wanted.link_dir = Some(
            self.packages
                .link_without(number, &wanted, plugin, placement)?,
        );
        let tried = self
            .gateway
            .preflight(&wanted, Preflight::Parse, &ConfigChecks::new())
            .await;
        discard(&wanted);
        tried.map_err(|failure| {
            if preflight::is_inconclusive(&failure.code) {
                return failure;
            }
            let message = format!(
                "this node's Kong cannot load without the files of {plugin}: {}",
                failure.message
            );
            Failure::new(Code::STILL_REQUIRED, message)
        })
    }
}

/// Those of `plugins` whose configurations in Kong have to fit their release in `wanted`.
fn checked(
    plugins: &BTreeMap<PluginName, Grant>,
    wanted: &WantedPlugins,
    spec: &NodeSpec,
) -> ConfigChecks {
    let is_checked = |plugin: &&PluginName| {
        let asked = spec
            .plugins
            .get(*plugin)
            .filter(|p| !p.force_config)
            .and_then(|p| p.preflight.as_ref());
        asked.is_some() && asked == wanted.listed.get(*plugin)
    };
    let check = |plugin: &PluginName| ConfigCheck {
        secrets: spec
            .secrets
            .get(plugin.as_str())
            .cloned()
            .unwrap_or_default(),
        goes_back: spec.purpose(plugin).goes_back(),
    };
    plugins
        .keys()
        .filter(is_checked)
        .map(|plugin| (plugin.clone(), check(plugin)))
        .collect()
}

/// Deletes the temporary link directory of `wanted`.
fn discard(wanted: &WantedPlugins) {
    if let Some(Err(error)) = wanted.link_dir.as_ref().map(std::fs::remove_dir_all) {
        tracing::warn!(%error, "could not delete a temporary generation");
    }
}
