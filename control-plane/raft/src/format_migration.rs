//! Ends the migration of a member's store: replaces the entries of former formats with a snapshot.
//! [`kctl_state::state::format_migration`] describes the whole.

use futures_util::future::BoxFuture;
use kctl_protocol::fault::Fault;
use kctl_state::state::ClusterState;

use crate::log::LogStore;
use crate::{Consensus, internal_fault};

impl Consensus {
    /// Waits until this member leads, and has applied every entry of the former format. Returns
    /// whether the state needs its migration then. Cancel-safe.
    ///
    /// # Errors
    /// `NOT_LEADER` if no quorum confirmed this member.
    pub async fn is_migration_due(&self) -> Result<bool, Fault> {
        drop(self.watch_leadership().wait_for(|l| l.is_leader).await);
        self.reads.wait_for_read_index().await?;
        Ok(self.with_state(ClusterState::needs_migration))
    }

    /// Waits for the migration, and then purges the log up to it. A member that was killed in
    /// between finds the same entries at its next start.
    pub(super) fn purge_former_entries(&self, log: LogStore) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            self.wait_until(ClusterState::has_current_data).await;
            if !log.has_migrated_entries() {
                return Ok(());
            }
            let applied = self.applied_index();
            self.write_snapshot().await?;
            let purge = self.raft.trigger().purge_log(applied).await;
            purge.map_err(|error| internal_fault("cannot purge the log", error))
        })
    }
}
