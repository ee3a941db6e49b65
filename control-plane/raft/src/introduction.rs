//! Introduces this member to the others. They exchange the [`crate::roster`], which maps each
//! member to the random id of its store on disk.
//!
//! A founder of a new cluster that has an empty store either starts for the first time or has lost
//! its store. It asks the other founders which of the two it is, and takes part in Raft only after
//! a majority has recorded its store.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use crate::machine::StateMachine;
use crate::network::Network;
use crate::roster::StoreIds;
use crate::types::{MemberAddress, TypeConfig};

/// How long a new founder waits for all others before a majority is enough. If this member
/// has lost a store, the slowest founder may be the only one that knows of it.
const WAIT_FOR_ALL: Duration = Duration::from_secs(3);
/// Pause between a new founder's attempts.
const RETRY: Duration = Duration::from_millis(100);
/// How often a member looks for members that lack a part of its roster.
const SPREAD_EVERY: Duration = Duration::from_secs(1);

type Members = BTreeMap<u64, MemberAddress>;

pub(super) struct Introduction {
    pub raft: Raft<TypeConfig, StateMachine>,
    pub network: Network,
}

impl Introduction {
    /// Writes the first entry of a cluster with these founders, and lets this member take part.
    /// With no founders, it only does the latter. It first adds this member's store to the roster,
    /// unless the caller has done so.
    ///
    /// # Errors
    /// `STORE_WRITE_FAILED`, `INTERNAL`.
    pub(super) async fn take_part(&self, founders: &Members) -> Result<(), Fault> {
        self.network.roster.add_own_store()?;
        if !founders.is_empty() {
            // Every founder proposes the same first entry, so their order does not matter.
            let mut members = founders.clone();
            for address in members.values_mut() {
                address.founding = true;
            }
            self.raft
                .initialize(members)
                .await
                .map_err(|error| crate::internal_fault("raft", error))?;
        }
        self.network.roster.activate();
        Ok(())
    }

    /// Founds the cluster if this member does not take part yet, then spreads the roster. Runs
    /// until the member ends.
    pub(super) async fn run(self, founders: Members) {
        let roster = &self.network.roster;
        if roster.is_pending() {
            // A message from the cluster may reject this member before any founder answers it.
            tokio::select! {
                biased;
                _ = roster.wait_until_ended() => return,
                founded = self.establish_cluster(&founders) => {
                    if let Err(fault) = founded {
                        return roster.end(fault);
                    }
                }
            }
        }
        self.spread_roster().await;
    }

    /// Like [`Self::take_part`], once the other founders have accepted this member's store.
    ///
    /// # Errors
    /// `MEMBER_ID_REUSED`, and those of [`Self::take_part`].
    async fn establish_cluster(&self, founders: &Members) -> Result<(), Fault> {
        // First only ask whether a founder knows an earlier store of this member. The roster does
        // not name the new store yet, so no founder records a store that another one rejects.
        self.ask_majority(founders, WAIT_FOR_ALL).await?;

        // Then have a majority record the new store.
        self.network.roster.add_own_store()?;
        let no_wait_for_all = Duration::ZERO;
        self.ask_majority(founders, no_wait_for_all).await?;
        self.take_part(founders).await
    }

    /// Exchanges rosters until all founders answer. Once `wait_for_all` has passed, a majority that
    /// includes this founder is enough.
    async fn ask_majority(&self, founders: &Members, wait_for_all: Duration) -> Result<(), Fault> {
        let started_at = Instant::now();
        let mut has_warned = false;
        loop {
            let silent = self.ask_other_founders(founders).await?;
            let has_majority_answered = silent.len() * 2 < founders.len();
            let is_majority_enough = started_at.elapsed() >= wait_for_all;
            if silent.is_empty() || (has_majority_answered && is_majority_enough) {
                return Ok(());
            }
            if !has_warned && started_at.elapsed() >= WAIT_FOR_ALL {
                has_warned = true;
                let silent = silent.join("; ");
                tracing::warn!(
                    %silent,
                    "this member has an empty store, and waits until a majority of `members` \
                     answers"
                );
            }
            sleep(RETRY).await;
        }
    }

    /// Exchanges rosters once. Returns a line for each founder that did not answer, and fails if
    /// one of them rejects this member.
    async fn ask_other_founders(&self, founders: &Members) -> Result<Vec<String>, Fault> {
        let roster = &self.network.roster;
        let own_id = roster.member;
        let others = founders.iter().filter(|(id, _)| **id != own_id);
        let answers =
            others.map(|(id, address)| async move { (*id, self.exchange(*id, address).await) });

        let mut silent = Vec::new();
        for (id, answer) in join_all(answers).await {
            match answer {
                Ok(stores) => {
                    if let Some(expected_store) = stores.get(&own_id) {
                        roster.verify_own_store_or_end(*expected_store)?;
                    }
                }
                // This member was removed from an encrypted cluster.
                Err(fault) if fault.code == Code::CERTIFICATE_REVOKED => {
                    return Err(roster.reject());
                }
                Err(fault) => silent.push(format!("member {id}: {}", fault.message)),
            }
        }
        Ok(silent)
    }

    /// Sends the roster to each member until that one has all of it. Never returns.
    async fn spread_roster(&self) {
        let mut sent_lengths = BTreeMap::new();
        // Of these updates, only the list of members matters here.
        let mut updates = self.network.machine.watch_agent_updates();
        loop {
            let members = updates.borrow_and_update().members.clone();
            self.send_roster_where_outdated(&mut sent_lengths).await;

            // Wake early for a new member, so that its store is known before it votes.
            let members_changed = updates.wait_for(|update| update.members != members);
            drop(timeout(SPREAD_EVERY, members_changed).await);
        }
    }

    /// `sent_lengths` has the length of the last roster that each member received. The roster only
    /// grows, so a member is up to date if that is the present length.
    async fn send_roster_where_outdated(&self, sent_lengths: &mut BTreeMap<u64, usize>) {
        let length = self.network.roster.known().len();
        let mut outdated = self.other_members();
        outdated.retain(|id, _| sent_lengths.get(id) != Some(&length));

        let answers = outdated
            .iter()
            .map(|(id, address)| async move { (*id, self.exchange(*id, address).await) });
        for (id, answer) in join_all(answers).await {
            // A member that fails to answer stays out of date, so the next call tries it again.
            if answer.is_ok() {
                sent_lengths.insert(id, length);
            }
        }
    }

    fn other_members(&self) -> Members {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics
            .membership_config
            .membership()
            .nodes()
            .filter(|(id, _)| **id != metrics.id);
        others.map(|(id, address)| (*id, address.clone())).collect()
    }

    /// Sends this member's roster, and learns and returns the other one's.
    async fn exchange(&self, member: u64, address: &MemberAddress) -> Result<StoreIds, Fault> {
        let roster = &self.network.roster;
        let stores = self
            .network
            .peer(member, address)
            .exchange_rosters(&roster.known())
            .await?;
        roster.learn(stores.clone())?;
        Ok(stores)
    }
}
