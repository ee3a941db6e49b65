//! Deletes releases: on request, and by the setting `keep_releases`.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use kctl_admission::prune::{self, Pruning};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_storage::artifacts::Artifacts;

use crate::api::LocalMember;

const RETENTION_INTERVAL: Duration = Duration::from_secs(10);

/// Returns once the reachable members have deleted the files.
pub(super) async fn prune_releases(
    member: &LocalMember,
    artifacts: &Artifacts,
    request: &v1::PruneRequest,
) -> Result<v1::PruneResponse, Fault> {
    let Pruning {
        commands,
        digests,
        mut response,
    } = member.view(|sources| prune::plan(sources, request))?;
    member
        .propose_or_dry_run(commands, request.dry_run, |_| ())
        .await?;
    if !request.dry_run && !digests.is_empty() {
        response.pending_members = artifacts.sweep_all_members(&digests).await;
    }
    Ok(response)
}

/// Runs until it is dropped; idle while this member does not lead.
pub(crate) async fn enforce_retention(member: Arc<LocalMember>, keep: NonZeroUsize) {
    loop {
        tokio::time::sleep(RETENTION_INTERVAL).await;
        if !member.consensus.is_leader() {
            continue;
        }
        let pruning = member.view(|sources| prune::plan_retention(sources, keep.get()));
        for command in pruning.commands {
            if let Err(fault) = member.propose_as_control_plane(command).await {
                tracing::warn!(%fault, "cannot prune releases; retrying");
            }
        }
    }
}
