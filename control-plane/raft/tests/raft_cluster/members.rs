//! Changes of membership and leadership, on the in-process Raft cluster of the parent module.
//!
//! `cluster.write(n)` registers a node with the number `n`, so counting a member's nodes shows
//! which writes it has.
//!
//! A member that lost its store has forgotten its votes, so it must not return under its old id.
//! Members remember each other's stores, and reject a known id that comes with a new store.

use kctl_protocol::codes::Code;
use kctl_raft::seed;
use kctl_state::state::members::MemberState;
use kctl_state::state::restore_from_backup;

use super::*;

impl Cluster {
    /// Starts a member that waits to join; returns its address.
    async fn start_waiting(&mut self, id: u64) -> MemberAddress {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let raft = format!("http://{}", listener.local_addr().unwrap());
        let address = MemberAddress {
            raft,
            // Never dialled; it only has to be unique.
            grpc: format!("http://127.0.0.1:{id}"),
            ..MemberAddress::default()
        };
        self.members.insert(id, address.clone());
        self.run_as(id, listener, BTreeMap::new()).await;
        assert!(self.running[&id].consensus.is_waiting_to_join());
        address
    }

    /// Proposes until a leader commits the command. A rejection is returned as its code.
    async fn commit(&self, command: Command) -> Result<(), String> {
        until("a decision", || async {
            let leader = self.leader().await;
            let outcome = self.running[&leader]
                .consensus
                .propose(vec![command.clone()])
                .await
                .ok()?
                .pop()?;
            Some(
                outcome
                    .map(drop)
                    .map_err(|rejection| rejection.code.to_string()),
            )
        })
        .await
    }

    async fn admit(&self, id: u64, address: MemberAddress) -> Result<(), String> {
        self.commit(Command::AdmitMember {
            id,
            address,
            reason: String::new(),
        })
        .await
    }

    async fn dismiss(&self, id: u64) -> Result<(), String> {
        self.commit(Command::DismissMember {
            id,
            reason: String::new(),
        })
        .await
    }

    /// Adds member `id` and makes it a voter, like the leader's membership controller.
    async fn join(&self, id: u64, address: MemberAddress) {
        self.admit(id, address.clone()).await.unwrap();
        until("the joiner to be a learner", || async {
            let leader = self.leader().await;
            self.running[&leader]
                .consensus
                .add_learner(id, address.clone())
                .await
                .ok()
        })
        .await;
        until("the joiner to have the log", || async {
            let leader = &self.running[&self.leader().await].consensus;
            let matched = leader.members().get(&id)?.matched?;
            (matched + 10 >= leader.applied_index()).then_some(())
        })
        .await;
        until("the joiner to vote", || async {
            self.running[&self.leader().await]
                .consensus
                .promote(id)
                .await
                .ok()
        })
        .await;
    }

    /// Stops the member and deletes its store.
    async fn wipe(&mut self, id: u64) {
        self.stop(id).await;
        until("the store to be deleted", || async {
            std::fs::remove_dir_all(self.path(id)).ok()
        })
        .await;
    }

    /// Waits until the member is rejected, and checks that it took no entry.
    async fn assert_rejected(&self, id: u64) {
        let member = &self.running[&id].consensus;
        let fault = tokio::time::timeout(crate::wait::deadline(), member.wait_until_rejected())
            .await
            .unwrap();
        assert_eq!(fault.code, Code::MEMBER_ID_REUSED);
        assert!(
            fault.hint.contains(&format!("kctl cluster remove {id}")),
            "{fault}"
        );
        assert_eq!(count_nodes(member), 0);
    }

    async fn wait_for_node_count(&self, nodes: usize) {
        let have_all_nodes = || {
            self.running
                .values()
                .all(|member| count_nodes(&member.consensus) == nodes)
        };
        until("every member to catch up", || async {
            have_all_nodes().then_some(())
        })
        .await;
    }

    /// Dismisses a member and removes it from Raft's configuration. A leader hands over first.
    async fn take_out(&self, id: u64) {
        self.dismiss(id).await.unwrap();
        until("the member to be out", || async {
            let leader = self.leader().await;
            let consensus = &self.running[&leader].consensus;
            if leader == id {
                let to = (*consensus.members().keys().find(|other| **other != id)?).to_owned();
                consensus.transfer_leadership(to).await.ok()?;
                return None;
            }
            consensus.remove_member(id).await.ok()
        })
        .await;
    }
}

fn member_state(consensus: &Consensus, id: u64) -> Option<MemberState> {
    consensus.with_state(|s| s.members.get(&id).map(|m| m.standing))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_catches_up_by_snapshot_and_replaces_another() {
    let mut cluster = Cluster::start(3, FREQUENT_SNAPSHOTS).await;
    // More entries than the log keeps behind a snapshot, so the first ones are purged.
    for n in 0..1_500_u64 {
        cluster.write(n % 7).await;
    }

    // Member 4 joins, and can get the seven nodes only from a snapshot.
    let address = cluster.start_waiting(4).await;
    cluster.join(4, address).await;
    let new_member = cluster.running[&4].consensus.clone();
    until("the state to be there", || async {
        (count_nodes(&new_member) == 7).then_some(())
    })
    .await;

    // The leader leaves, and the other three go on.
    let old_leader = cluster.leader().await;
    cluster.take_out(old_leader).await;
    assert_ne!(cluster.leader().await, old_leader, "leadership moved first");
    cluster.stop(old_leader).await;
    cluster.write(8).await;
    let leader = cluster.running[&cluster.leader().await].consensus.clone();
    assert_eq!(
        leader
            .members()
            .keys()
            .filter(|id| **id != old_leader)
            .count(),
        3
    );
    until("all to agree", || async {
        let states: Vec<_> = cluster
            .running
            .values()
            .map(|member| member.consensus.with_state(Clone::clone))
            .collect();
        let first = states.first()?;
        states.iter().all(|state| state == first).then_some(())
    })
    .await;
    assert_eq!(member_state(&new_member, 4), Some(MemberState::Voter));
    assert_eq!(
        member_state(&new_member, old_leader),
        Some(MemberState::Removed)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_ids_are_never_reused_and_the_last_voter_cannot_be_removed() {
    let mut cluster = Cluster::start(1, NO_SNAPSHOTS).await;
    let address = cluster.start_waiting(2).await;

    // Member 1 is the only voter, and there is no member 9.
    assert_eq!(
        cluster.admit(1, address.clone()).await.unwrap_err(),
        "MEMBER_ID_REUSED"
    );
    assert_eq!(cluster.dismiss(1).await.unwrap_err(), "LAST_MEMBER");
    assert_eq!(cluster.dismiss(9).await.unwrap_err(), "MEMBER_NOT_FOUND");

    // Admitting member 2 again is harmless, but no other member may take its address.
    cluster.join(2, address.clone()).await;
    cluster.admit(2, address.clone()).await.unwrap();
    assert_eq!(
        cluster.admit(3, address.clone()).await.unwrap_err(),
        "MEMBER_ADDRESS_IN_USE"
    );

    // After its removal, its id is used up. Dismissing it again is harmless.
    cluster.take_out(2).await;
    assert_eq!(
        cluster.admit(2, address.clone()).await.unwrap_err(),
        "MEMBER_ID_REUSED"
    );
    cluster.dismiss(2).await.unwrap();

    // A member that was dismissed before it joined does not block its address.
    let elsewhere = MemberAddress {
        raft: "http://127.0.0.1:1".into(),
        grpc: "http://127.0.0.1:2".into(),
        ..MemberAddress::default()
    };
    cluster.admit(7, elsewhere.clone()).await.unwrap();
    cluster.dismiss(7).await.unwrap();
    cluster.admit(8, elsewhere).await.unwrap();

    // The removed id is still known after a restart.
    cluster.stop(1).await;
    cluster.restart(1).await;
    assert_eq!(
        cluster.admit(2, address).await.unwrap_err(),
        "MEMBER_ID_REUSED"
    );

    // A member that has learned of its removal does not start again.
    let removed = cluster.running[&2].consensus.clone();
    assert_eq!(removed.mark_removed().code, Code::MEMBER_REMOVED);
    cluster.stop(2).await;
    drop(removed);
    let config = ConsensusConfig::new(2, cluster.path(2), BTreeMap::new());
    assert_eq!(expect_open_to_fail(config).await, Code::MEMBER_REMOVED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_may_start_late_but_not_again_with_an_empty_store() {
    // Founders 1 and 2 start the cluster without founder 3.
    let (mut cluster, _) = Cluster::prepare(3, NO_SNAPSHOTS).await;
    cluster.restart(1).await;
    cluster.restart(2).await;
    cluster.write(0).await;
    cluster.wait_for_node_count(1).await;

    // Founder 2 loses its store. Founder 3 starts late and restores the majority. It never meets
    // founder 2, so it learns only through member 1 that founder 2 had a store.
    cluster.wipe(2).await;
    cluster.restart(3).await;
    cluster.write(1).await;
    cluster.wait_for_node_count(2).await;

    // Founder 2 starts alone with its empty store, and waits for the other founders.
    cluster.stop(1).await;
    cluster.stop(3).await;
    cluster.restart(2).await;
    assert!(
        !cluster.running[&2].consensus.is_waiting_to_join(),
        "no other cluster may take it"
    );

    // Founder 3 returns, and rejects founder 2 instead of forming a majority with it. Term 0 shows
    // that founder 2 took part in no election.
    cluster.restart(3).await;
    cluster.assert_rejected(2).await;
    assert_eq!(cluster.running[&2].consensus.term(), 0);
    cluster.restart(1).await;
    cluster.write(2).await;

    // Two founders with empty stores are a majority, but start no cluster of their own.
    cluster.wipe(2).await;
    cluster.wipe(3).await;
    for id in [2, 3] {
        cluster.restart(id).await;
    }
    for id in [2, 3] {
        cluster.assert_rejected(id).await;
    }

    // Founder 2 remembers its rejection: it does not start even while member 1 is down.
    cluster.stop(1).await;
    cluster.stop(2).await;
    let config = ConsensusConfig::new(2, cluster.path(2), cluster.members.clone());
    assert_eq!(expect_open_to_fail(config).await, Code::MEMBER_ID_REUSED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_a_cluster_that_grew_cannot_return_with_an_empty_store() {
    let mut cluster = Cluster::start(1, NO_SNAPSHOTS).await;
    let founders = cluster.members.clone();
    for id in 2..=5 {
        let address = cluster.start_waiting(id).await;
        cluster.join(id, address).await;
    }
    cluster.write(0).await;
    cluster.wait_for_node_count(1).await;

    // Wipe the founder, and then a member that joined. Their configurations name no other member,
    // so they cannot ask before they start. They must still be rejected.
    for (id, founders) in [(1, founders), (5, BTreeMap::new())] {
        cluster.wipe(id).await;
        let listener = cluster.listen(id).await;
        cluster.run_as(id, listener, founders).await;
        cluster.assert_rejected(id).await;
        cluster.stop(id).await;
        cluster.write(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred() {
    let cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    cluster.write(0).await;

    // Pass the leadership around the ring, and write under each new leader.
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let to = leader % 3 + 1;
        until("the other to lead", || async {
            let consensus = &cluster.running[&leader].consensus;
            if consensus.watch_leadership().borrow().is_leader {
                consensus.transfer_leadership(to).await.unwrap();
            }
            cluster.running[&to]
                .consensus
                .watch_leadership()
                .borrow()
                .is_leader
                .then_some(())
        })
        .await;
        cluster.write(1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_continues_after_its_index_and_ignores_other_epochs() {
    let mut cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    for n in 0..5 {
        cluster.write(n).await;
    }

    // The leader's state serves as the backup. The restored log starts far after its index.
    let restored_epoch = 9;
    let captured = cluster.running[&cluster.leader().await].consensus.capture();
    let mut state = captured.state.clone();
    let at = kctl_state::state::LogStamp {
        index: captured.index + 1_000,
        offset: 0,
        proposed_at: state.clock,
    };

    // Restore the stopped member as a cluster of its own, at its old address, while the others
    // still send to it.
    cluster.wipe(1).await;
    let restored_members = BTreeMap::from([(1, cluster.members[&1].clone())]);
    restore_from_backup(
        &mut state,
        at,
        restored_epoch,
        &restored_members,
        captured.index,
    );
    seed(&cluster.path(1), 1, &restored_members, at.index, &state).unwrap();
    cluster.restart(1).await;
    let restored_member = cluster.running[&1].consensus.clone();
    until("it to lead itself", || async {
        restored_member
            .watch_leadership()
            .borrow()
            .is_leader
            .then_some(())
    })
    .await;
    let outcome = restored_member.propose(vec![register(77)]).await.unwrap();
    assert!(outcome[0].is_ok());
    assert!(restored_member.applied_index() > at.index);
    assert_eq!(restored_member.epoch(), restored_epoch);

    // The others still have a majority, and neither cluster accepts anything from the other.
    for id in [2, 3] {
        cluster.running[&id]
            .consensus
            .watch_leadership()
            .wait_for(|l| l.leader.is_some_and(|l| l != 1))
            .await
            .unwrap();
    }
    let others = [2, 3].map(|id| cluster.running[&id].consensus.clone());
    let other = others
        .iter()
        .find(|c| c.watch_leadership().borrow().is_leader);
    if let Some(other) = other {
        other.propose(vec![register(88)]).await.unwrap();
    }
    // Node 77 was written to the restored cluster, and node 88 to the original one.
    assert!(restored_member.with_state(|state| state.nodes.contains_key(&node(77))));
    assert!(!restored_member.with_state(|state| state.nodes.contains_key(&node(88))));
    for other in &others {
        assert!(!other.with_state(|state| state.nodes.contains_key(&node(77))));
        assert_eq!(other.with_state(|state| state.epoch), 1);
    }
}
