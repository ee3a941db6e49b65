//! Remembers which proof was checked in full, and for which Kong process.

use crate::gateway::{Gateway, KongObservation, WantedPlugins};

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

    pub(super) async fn check(
        &mut self,
        gateway: &dyn Gateway,
        proven: &WantedPlugins,
        kong: &KongObservation,
    ) -> bool {
        if proven.listed.is_empty() {
            return true;
        }
        let Some(loaded) = &kong.loaded else { return false };
        if proven.listed.keys().any(|p| !loaded.contains_key(p.as_str())) {
            self.checked = None;
            return false;
        }
        // A `kong reload` by others may have prepared another Lua path, even if Kong then rejected it.
        if kong.armed_plugins.is_some() && kong.armed_generation != proven.generation {
            self.checked = None;
        }
        let key = (kong.facts.master_pid, proven.clone());
        if self.checked.as_ref() == Some(&key) {
            return true;
        }
        match gateway.proven(proven).await {
            Ok(()) => {
                self.checked = Some(key);
                true
            }
            Err(failure) => {
                tracing::debug!(%failure, "the earlier proof no longer holds");
                false
            }
        }
    }
}
