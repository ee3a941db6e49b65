//! Rehearses a change that a user previews: sends the same requests through two temporary Kongs,
//! with and without the change. If the change installs or removes plugins, this module first builds
//! their files in a temporary directory, the [`Preview`].
//!
//! A rehearsal blocks none of the agent's other work. If it cannot run, its report says why, and
//! the user still gets the rest of the preview.

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_kong_config::exchange::RehearsalRequest;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{ChangeRehearsal, PluginListChanges};
use kctl_reconcile::wanted::ProvenPlugins;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::artifact_source::ArtifactSource;
use crate::packages::{Packages, Preview};

/// A rehearsal checks that memory is free for its two Kongs. Two that start together would both
/// count on the same memory.
const CONCURRENT_REHEARSALS: usize = 1;

/// Users see each message after the words "not rehearsed, because".
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the node's plugins were changing, or are not verified")]
    UnprovenPlugins,
    #[error("the node cannot prepare the plugins' files: {}", .0.message)]
    Files(#[from] Failure),
    #[error("the node needed more than {} s", RehearsalRequest::TIME_LIMIT.as_secs())]
    TimeLimit,
    #[error("the node lost its connection to the leader")]
    SessionEnded,
}

#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct ConfigRehearser {
    gateway: Arc<dyn PluginListChanges>,
    artifacts: Arc<dyn ArtifactSource>,
    packages: Packages,
    /// The node's own public keys. If it has any, one of them must have signed each release.
    signers: BTreeSet<String>,
    permits: Semaphore,
}

impl ConfigRehearser {
    pub fn new(
        gateway: Arc<dyn PluginListChanges>,
        artifacts: Arc<dyn ArtifactSource>,
        packages: Packages,
        signers: BTreeSet<String>,
    ) -> Self {
        Self {
            gateway,
            artifacts,
            packages,
            signers,
            permits: Semaphore::new(CONCURRENT_REHEARSALS),
        }
    }

    pub(super) async fn run(
        &self,
        change: &ChangeRehearsal,
        session_end: &CancellationToken,
    ) -> RehearsalReport {
        // Neither configurations nor plugins change, so there is nothing to compare.
        if change.configs.is_empty() && !change.request.changes_code() {
            return RehearsalReport::default();
        }
        // Dropping a rehearsal ends its Kongs and deletes its files.
        let result = tokio::select! {
            result = Box::pin(self.run_in_turn(change)) => result,
            () = sleep(RehearsalRequest::TIME_LIMIT) => Err(Obstacle::TimeLimit),
            () = session_end.cancelled() => Err(Obstacle::SessionEnded),
        };
        result.unwrap_or_else(|obstacle| change.report_obstacle(obstacle.to_string()))
    }

    /// Waits until no other rehearsal runs, and then runs this one.
    async fn run_in_turn(&self, change: &ChangeRehearsal) -> Result<RehearsalReport, Obstacle> {
        let _permit = self.permits.acquire().await;
        // The plugins that Kong was last seen to run are the state before the change.
        let proven = self
            .gateway
            .proven_plugins()
            .ok_or(Obstacle::UnprovenPlugins)?;
        let preview = self.create_preview(&change.request, &proven).await?;
        // Kong loads a list of plugins through a directory of links to their files.
        let plugins_after = preview.as_ref().map(Preview::link).transpose()?;
        let report = self
            .gateway
            .rehearse_change(change, &proven, plugins_after.as_ref())
            .await;

        // The agent's loop does not wait for a rehearsal. If it has deleted the files that the
        // Kongs were using, their errors say nothing about the change.
        let link_dir = proven.plugins.link_dir.as_ref();
        if link_dir.is_some_and(|link_dir| !link_dir.exists()) {
            return Err(Obstacle::UnprovenPlugins);
        }
        Ok(report)
    }

    /// `None` if only configurations change.
    async fn create_preview<'a>(
        &'a self,
        request: &RehearsalRequest,
        proven: &'a ProvenPlugins,
    ) -> Result<Option<Preview<'a>>, Failure> {
        if !request.changes_code() {
            return Ok(None);
        }
        let mut preview = Preview::create(&self.packages, proven)?;
        let staging_dir = self.packages.staging_dir();
        for coming in &request.releases {
            let digest = &coming.release.digest;
            coming.signed.check(&self.signers, &coming.plugin, digest)?;
            let artifact = self.artifacts.fetch(digest, &staging_dir).await?;
            preview
                .install(&coming.plugin, &coming.release, artifact)
                .await?;
        }
        for plugin in &request.removed {
            preview.remove(plugin)?;
        }
        Ok(Some(preview))
    }
}
