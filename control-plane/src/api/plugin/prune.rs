//! Deletes releases: on request, and by the setting `keep_releases`.

use std::num::NonZeroUsize;
use std::time::Duration;

use kctl_admission::prune::{self, Pruning};
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::proto::v1;

use crate::api::Api;

const RETENTION_INTERVAL: Duration = Duration::from_secs(10);

impl Api {
    /// Returns once the reachable members have deleted the files.
    pub(in crate::api) async fn prune_releases(
        &self,
        request: &v1::PruneRequest,
    ) -> Result<v1::PruneResponse, Fault> {
        let Pruning {
            commands,
            digests,
            mut response,
        } = self
            .publisher
            .view(|sources| prune::plan(sources, request))?;
        self.propose_or_dry_run(commands, request.dry_run, |_| ())
            .await?;
        if !request.dry_run && !digests.is_empty() {
            response.pending_members = self.artifacts.sweep_all_members(&digests).await;
        }
        Ok(response)
    }

    /// Runs until it is dropped; idle while this member does not lead.
    pub async fn enforce_retention(self, keep: NonZeroUsize) {
        loop {
            tokio::time::sleep(RETENTION_INTERVAL).await;
            let level = self.consensus.with_state(|state| state.level());
            if !self.publisher.is_leader() || level < Level::FIVE {
                continue;
            }
            let pruning = self
                .publisher
                .view(|sources| prune::plan_retention(sources, keep.get()));
            for command in pruning.commands {
                if let Err(fault) = self.propose_as_control_plane(command).await {
                    tracing::warn!(%fault, "cannot prune releases; retrying");
                }
            }
        }
    }
}
