//! Observes the node's Kong without changing it.

mod observe;
mod post_watch;
mod rejection_watch;
mod servers;
pub(crate) mod state;
mod upgrade;
mod upgrade_watch;
mod users_servers;

use async_trait::async_trait;
use kctl_kong::process::{ProcessTree, supervised};
use kctl_protocol::configs::SecretFields;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{KongObservation, Runtime};
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;

#[async_trait]
impl Runtime for Kong {
    async fn observe(&self) -> KongObservation {
        let observation = self.build_observation().await;
        supervised::wait_if_stopping(
            self.node.prefix(),
            observation.trouble.is_some() || !observation.facts.ready,
        )
        .await;
        observation
    }

    fn mark_secret(&self, fields: &SecretFields) {
        self.secrets.lock().marked.clone_from(fields);
    }

    fn old_workers(&self) -> u32 {
        let count = ProcessTree::of(self.node.prefix()).map_or(0, |tree| tree.draining().count());
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    async fn prove_running(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.node.detect_version().await?;
        self.node
            .unless_stopping(self.prove_current_state(wanted).await)
            .await
    }
}
