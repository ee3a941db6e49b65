//! Puts the files of a list of plugins where Kong can load them, right before the agent changes
//! Kong.
//!
//! Kong loads the releases through a link directory, which has symbolic links to their files. Some
//! releases are first installed into a LuaRocks tree that kctl shares with others.
//!
//! `wanted` is the list after the change. `proven`, in the agent's state file (the ledger), is the
//! last list that Kong was seen to run, and the target of a rollback.

use std::path::PathBuf;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_reconcile::gateway::EnactError;
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::wanted::WantedPlugins;

use super::{Agent, is_transient};
use crate::packages::LinkTargets;

impl Agent {
    /// Puts the files of `wanted` where Kong can load them. Returns it with its link directory.
    ///
    /// # Errors
    /// `Waiting` if the agent should retry, `Refused` if the change has failed for good.
    pub(super) async fn place_files(
        &mut self,
        mut wanted: WantedPlugins,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) -> Result<WantedPlugins, EnactError> {
        self.verify_releases(&wanted, spec, observed)
            .map_err(EnactError::Refused)?;
        match self.install_into_shared_trees(&wanted).await {
            Ok(()) => {}
            Err(failure) if is_transient(&failure) => return Err(EnactError::Waiting(failure)),
            Err(failure) => return Err(EnactError::Refused(failure)),
        }

        // An interrupted attempt may have left the right link directory in kong.conf. Reuse it.
        wanted.link_dir = match self.find_reusable_link_dir(&wanted, observed) {
            Some(link_dir) => Some(link_dir),
            // Link to the installed files, also in shared trees.
            None => self
                .link(&wanted, LinkTargets::Placed)
                .map_err(EnactError::Waiting)?,
        };
        Ok(wanted)
    }

    /// Checks the signatures and the files once more, right before they get onto Kong's Lua path.
    fn verify_releases(
        &self,
        wanted: &WantedPlugins,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        for (name, release) in &wanted.listed {
            // A release that Kong already runs needs no new check of its signature.
            let is_running = observed.proven.listed.get(name) == Some(release);
            if !is_running {
                spec.signed.check(&self.signers, name, &release.digest)?;
            }
            if !self.packages.verify(name, &release.placement()) {
                let message = format!(
                    "the files of {name} {} changed after they were placed",
                    release.version
                );
                return Err(Failure::new(Code::FILES_CHANGED, message));
            }
        }
        Ok(())
    }

    /// Installs the releases of `wanted` into their shared LuaRocks trees.
    ///
    /// A tree holds one release of a plugin, so an upgrade overwrites the files that a rollback
    /// needs. The proven list therefore first gets links to the agent's own copies, the staged
    /// files.
    async fn install_into_shared_trees(&mut self, wanted: &WantedPlugins) -> Result<(), Failure> {
        let before = self.ledger.record().proven.clone();
        if self.packages.replaces_loaded_files(wanted, &before) {
            let link_dir_of_copies = self.link(&before, LinkTargets::Staged)?;
            // The string names this write for tests that inject faults.
            self.ledger.try_update("ledger.kept", |record| {
                record.proven.link_dir = link_dir_of_copies
            })?;
        }
        let outcome = self.packages.deploy(wanted).await;
        if outcome.is_err() {
            self.restore_shared_trees(&before).await;
        }
        outcome
    }

    /// Installs the releases from `before` the change into the shared trees again.
    pub(super) async fn restore_shared_trees(&self, before: &WantedPlugins) {
        if let Err(failure) = self.packages.deploy(before).await {
            tracing::warn!(
                %failure,
                "could not put the previous release back into a shared tree yet"
            );
        }
    }

    /// An existing link directory that links exactly what is wanted.
    fn find_reusable_link_dir(
        &self,
        wanted: &WantedPlugins,
        observed: &NodeObservation,
    ) -> Option<PathBuf> {
        // Kong may have loaded a tainted plugin while its files were damaged. The existing
        // directories led to those files, so it needs a new one.
        let mut plugins = wanted.listed.keys();
        if plugins.any(|plugin| observed.tainted.contains(plugin)) {
            return None;
        }
        // Also try the directory that Kong still runs, in case a user removed it from kong.conf.
        let candidates = [&observed.kong.conf_link_dir, &observed.proven.link_dir];
        candidates
            .into_iter()
            .flatten()
            .find(|link_dir| self.packages.links_exactly(link_dir, wanted))
            .cloned()
    }

    /// Creates a new link directory for `wanted`. Returns `None` if no release needs a link.
    pub(super) fn link(
        &mut self,
        wanted: &WantedPlugins,
        links: LinkTargets,
    ) -> Result<Option<PathBuf>, Failure> {
        self.packages
            .create_link_dir(self.ledger.reserve_link_dir_number()?, wanted, links)
    }
}
