//! Remembers which proof was checked in full, and for which Kong process.

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use crate::gateway::{KongObservation, Runtime, WantedPlugins};

/// The last full check. For the same Kong process and proof, comparing the loaded plugins is enough.
#[derive(Default)]
pub(super) struct ProofCache {
    checked: Option<(u32, WantedPlugins)>,
}

impl ProofCache {
    /// Records a proof that an enactment has just made. A restarted Kong is another process.
    pub(super) fn just_proven(&mut self, before: &KongObservation, proven: WantedPlugins) {
        self.checked = Some((before.facts.master_pid, proven));
    }

    /// Checks that the proof still holds.
    pub(super) async fn check(
        &mut self,
        gateway: &dyn Runtime,
        proven: &WantedPlugins,
        kong: &KongObservation,
    ) -> Result<(), Failure> {
        if proven.listed.is_empty() {
            return Ok(());
        }
        let key = (kong.facts.master_pid, proven.clone());
        // A reload of the same releases would not make the workers answer, and would hold up the change that does.
        if kong.is_unresponsive
            && kong.prepared_link_dir == proven.link_dir
            && self.checked.as_ref() == Some(&key)
        {
            return Ok(());
        }
        let Some(loaded) = &kong.loaded else {
            let unknown = || {
                Failure::new(
                    Code::PROOF_LOST,
                    "it is unknown which plugins Kong has loaded",
                )
            };
            return Err(kong.trouble.clone().unwrap_or_else(unknown));
        };
        if let Some(plugin) = proven
            .listed
            .keys()
            .find(|p| !loaded.contains_key(p.as_str()))
        {
            self.checked = None;
            return Err(Failure::new(
                Code::PROOF_LOST,
                format!("the running Kong has not loaded {plugin}"),
            ));
        }

        // A `kong reload` by others may have prepared another Lua path, even if Kong then rejected it.
        if kong.prepared_plugins.is_some() && kong.prepared_link_dir != proven.link_dir {
            self.checked = None;
        }
        if kong.has_unusable_server || self.checked.as_ref() != Some(&key) {
            let proof = gateway.proven(proven).await;
            proof.inspect_err(
                |failure| tracing::debug!(%failure, "the earlier proof no longer holds"),
            )?;
            self.checked = Some(key);
        }
        Ok(())
    }
}
