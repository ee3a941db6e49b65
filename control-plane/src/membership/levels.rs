//! Raises the cluster's feature level when all members support it, and holds back commands that
//! need more.
//!
//! A *feature level* numbers the commands and stored fields that a build understands, so that old
//! and new members can share a log during an upgrade.
//!
//! Each member reports the level of its build. The cluster's level is in the replicated state.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;
use kctl_raft::Consensus;
use kctl_state::state::Command;
use kctl_storage::artifacts::Artifacts;
use kctl_storage::member_report::MemberReports;

use super::{ensure_all_support, next_level};

/// Holds back commands that some member could not decode. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Levels {
    pub consensus: Consensus,
    /// The artifact store. It is used here only to ask the members for their reports.
    pub artifacts: Artifacts,
}

impl Levels {
    /// Returns once the leader may propose a command of the level `needed`. A new cluster gets its
    /// level before its first command.
    ///
    /// # Errors
    /// `FEATURE_LEVEL`, with the member that is in the way; `NO_QUORUM`.
    pub async fn require(&self, needed: FeatureLevel) -> Result<(), Fault> {
        let is_allowed = || {
            self.consensus
                .with_state(|state| !state.is_new() && state.level() >= needed)
        };
        if is_allowed() {
            return Ok(());
        }

        // The members may have been upgraded since they were last asked.
        let reports = self.artifacts.collect_reports().await;
        raise(&self.consensus, &reports).await?;
        if is_allowed() {
            return Ok(());
        }
        // Let the members' reports decide: an old or silent member causes the error. If all support
        // `needed` but one is below level 3, the command may go ahead without a raise, because that
        // member could not decode `RaiseFeatureLevel`.
        self.consensus
            .with_state(|state| ensure_all_support(state, &reports, needed))
    }
}

/// Raises the cluster to the highest level that all members support.
///
/// # Errors
/// `NO_QUORUM`.
pub(super) async fn raise(consensus: &Consensus, reports: &MemberReports) -> Result<(), Fault> {
    let reachable_level = || consensus.with_state(|state| next_level(state, reports));
    if reachable_level().is_none() || consensus.ensure_linearizable().await.is_err() {
        return Ok(());
    }
    // Decide again after that linearizable read: a leader that has not applied its whole log yet
    // may take the cluster for a new one, or miss a member.
    let Some(level) = reachable_level() else {
        return Ok(());
    };

    // Only a failure to commit is an error. If the state rejects the command, another task has
    // raised the level first.
    let result = consensus
        .propose(vec![Command::RaiseFeatureLevel { level }])
        .await;
    result.map_err(|error| {
        Fault::new(Code::NO_QUORUM, error.to_string()).hint("kctl cluster status")
    })?;
    tracing::info!(%level, "all members support a higher feature level");
    Ok(())
}
