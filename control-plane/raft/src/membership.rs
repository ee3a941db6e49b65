//! Changes the consensus configuration, one change at a time. The caller decides which
//! change is due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use openraft::ChangeMembers;

use crate::{Consensus, MemberAddress};

/// Time limit for a change. A change that exceeds it may still be committed later.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

impl Consensus {
    /// Adds a member as a learner: it receives the log but does not vote.
    ///
    /// # Errors
    /// `MEMBERSHIP_CHANGE` if the change was not committed: not the leader, no quorum, or another
    /// change in progress.
    pub async fn add_learner(&self, id: u64, address: MemberAddress) -> Result<(), Fault> {
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, address)])))
            .await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// As [`Self::add_learner`].
    pub async fn promote(&self, id: u64) -> Result<(), Fault> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])))
            .await
    }

    /// Removes a voter or learner from the configuration.
    ///
    /// # Errors
    /// As [`Self::add_learner`].
    pub async fn remove_member(&self, id: u64) -> Result<(), Fault> {
        let ids = BTreeSet::from([id]);
        let voter = self.members().get(&id).is_some_and(|m| m.voter);
        let change = if voter {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change(change).await
    }

    fn change(
        &self,
        change: ChangeMembers<u64, MemberAddress>,
    ) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            // With `retain`, openraft would keep a removed voter as a learner.
            let retain = !matches!(
                change,
                ChangeMembers::RemoveVoters(_) | ChangeMembers::RemoveNodes(_)
            );
            let failed =
                |why: String| Fault::new(Code::MEMBERSHIP_CHANGE, why).hint("kctl cluster members");
            match tokio::time::timeout(CHANGE_TIMEOUT, self.raft.change_membership(change, retain))
                .await
            {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(e)) => Err(failed(e.to_string())),
                Err(_) => Err(failed("no quorum confirmed the change in time".into())),
            }
        })
    }

    /// Asks the voters to make `to` the leader. [`Self::watch_leadership`] shows whether they did.
    ///
    /// # Errors
    /// `INTERNAL` if consensus has ended on this member.
    pub fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let sent = self.raft.trigger().transfer_leader(to).await;
            sent.map_err(|e| Fault::new(Code::INTERNAL, format!("consensus has ended: {e}")))
        })
    }

    /// Whether this member is still waiting to join a cluster.
    pub fn is_waiting_to_join(&self) -> bool {
        // A founder of a new cluster knows no members either, while it waits for the others.
        self.members().is_empty() && !self.roster.is_pending()
    }

    /// Returns once this member may not take part, with the fault with which it must end:
    /// `MEMBER_ID_REUSED` if it has lost the store that the other members know. Cancel-safe.
    pub async fn wait_until_rejected(&self) -> Fault {
        self.roster.wait_until_ended().await
    }

    pub fn epoch(&self) -> u64 {
        self.machine.epoch()
    }

    /// Records permanently that this member was removed. Returns the fault with which it must end.
    pub fn mark_removed(&self) -> Fault {
        self.machine.mark_removed()
    }
}
