//! Raises the cluster's feature level when all members support it, and holds back commands that
//! need more.
//!
//! A *feature level* numbers the commands and stored fields that a build understands, so that old
//! and new members can share a log during an upgrade.
//!
//! Members name their level in their reports to the leader. The cluster's level is also the first
//! byte of a snapshot, and a file in the data directory. Agents get specs cut to their own level.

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
        // The stored level stays too low while a member is old or silent; this names that member.
        // It can also succeed: `raise` never stores a level below 3, which all may still support.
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
    // Decide again after a linearizable read: a leader that has not applied its whole log yet may
    // take the cluster for a new one, or miss a member.
    if reachable_level().is_none() || consensus.ensure_linearizable().await.is_err() {
        return Ok(());
    }
    let Some(level) = reachable_level() else {
        return Ok(());
    };

    // A rejection means that another task raised it first.
    let result = consensus
        .propose(vec![Command::RaiseFeatureLevel { level }])
        .await;
    result.map_err(|error| {
        Fault::new(Code::NO_QUORUM, error.to_string()).hint("kctl cluster status")
    })?;
    tracing::info!(%level, "all members support a higher feature level");
    Ok(())
}
