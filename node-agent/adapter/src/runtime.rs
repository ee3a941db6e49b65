//! Implements [`Runtime`], through which the agent observes the node's Kong without changing it.

pub(crate) mod observe;
mod post_watch;
mod rejection_watch;

pub(crate) mod upgrade;
pub(crate) mod upgrade_watch;

use async_trait::async_trait;
use kctl_kong::process::{ProcessTree, supervised};
use kctl_protocol::configs::SecretFields;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{KongObservation, Runtime};
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;
use crate::changes::prove::current_state::prove_current_state;

#[async_trait]
impl Runtime for Kong {
    async fn observe(&self) -> KongObservation {
        let observation = self.observer.observe(&self.listings, &self.posted).await;
        let has_problem = observation.trouble.is_some() || !observation.facts.ready;
        // Block while Kong's container shuts down, or the leader would blame a release for that.
        supervised::wait_if_stopping(self.node.prefix(), has_problem).await;
        observation
    }

    fn mark_secret(&self, fields: &SecretFields) {
        self.secrets.marked.lock().clone_from(fields);
    }

    fn old_workers(&self) -> u32 {
        let count = ProcessTree::of(self.node.prefix()).map_or(0, |tree| tree.draining().count());
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    async fn prove_running(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.node.detect_version().await?;
        self.node
            .unless_stopping(prove_current_state(&self.node, wanted).await)
            .await
    }
}
