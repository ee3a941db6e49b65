//! Checks on every turn of the agent's loop that Kong still runs `proven`, the plugins that it was
//! last seen to run.
//!
//! The full check, the proof, finds out which files Kong has loaded, and costs more than a turn
//! should. So it is repeated only if Kong's master or the list of plugins has changed, or if the
//! observation gives a reason for doubt.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{KongObservation, Runtime};
use kctl_reconcile::wanted::WantedPlugins;

#[derive(Default)]
pub(super) struct ProofCache {
    last_proof: Option<Proof>,
}

/// A full check that has passed.
#[derive(PartialEq)]
struct Proof {
    master_pid: u32,
    plugins: WantedPlugins,
}

impl ProofCache {
    /// Records the proof with which a change has just ended. `before` is from before the change:
    /// if that restarted Kong, the pid no longer matches, and the next check is a full one.
    pub(super) fn record_proof(&mut self, before: &KongObservation, plugins: WantedPlugins) {
        self.last_proof = Some(Proof {
            master_pid: before.facts.master_pid,
            plugins,
        });
    }

    /// Checks that Kong still runs `proven`. Runs the full check if necessary, and caches a pass.
    pub(super) async fn check(
        &mut self,
        gateway: &dyn Runtime,
        proven: &WantedPlugins,
        kong: &KongObservation,
    ) -> Result<(), Failure> {
        if proven.listed.is_empty() {
            return Ok(());
        }
        let needed_proof = Proof {
            master_pid: kong.facts.master_pid,
            plugins: proven.clone(),
        };

        // Each list has its own directory of links on the Lua path. The prepared one is in the
        // configuration that `kong prepare` wrote last, and that the next reload loads.
        let is_proven_list_prepared = kong.prepared_link_dir == proven.link_dir;

        // Keep the last proof while Kong's workers hang. Losing it would make the agent reload the
        // same releases, which cures nothing and delays a change to other releases.
        let has_proof = self.last_proof.as_ref() == Some(&needed_proof);
        if kong.is_unresponsive && is_proven_list_prepared && has_proof {
            return Ok(());
        }

        self.ensure_all_loaded(proven, kong)?;

        // A `kong reload` by others may have prepared another Lua path, even if Kong then rejected
        // it. Only a full check shows which files Kong runs now.
        let has_prepared_configuration = kong.prepared_plugins.is_some();
        if has_prepared_configuration && !is_proven_list_prepared {
            self.last_proof = None;
        }
        // The server of a plugin in Go can become unusable while master and list stay the same.
        if kong.has_unusable_server || self.last_proof.as_ref() != Some(&needed_proof) {
            let proof = gateway.prove_running(proven).await;
            proof.inspect_err(
                |failure| tracing::debug!(%failure, "the earlier proof no longer holds"),
            )?;
            self.last_proof = Some(needed_proof);
        }
        Ok(())
    }

    /// The cheap check: Kong has loaded a plugin of each name. A missing one voids the last proof.
    fn ensure_all_loaded(
        &mut self,
        proven: &WantedPlugins,
        kong: &KongObservation,
    ) -> Result<(), Failure> {
        let Some(loaded) = &kong.loaded else {
            return Err(kong.trouble.clone().unwrap_or_else(|| {
                Failure::new(
                    Code::PROOF_LOST,
                    "it is unknown which plugins Kong has loaded",
                )
            }));
        };
        if let Some(plugin) = proven
            .listed
            .keys()
            .find(|plugin| !loaded.contains_key(plugin.as_str()))
        {
            self.last_proof = None;
            return Err(Failure::new(
                Code::PROOF_LOST,
                format!("the running Kong has not loaded {plugin}"),
            ));
        }
        Ok(())
    }
}
