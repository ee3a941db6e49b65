//! Starts a member's part of the consensus: its stores, then openraft, then the background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kctl_net::network::Dialer;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft::raft_service_server::RaftServiceServer;
use openraft::Raft;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::catch_up::CatchUp;
use crate::failover::Failover;
use crate::introduction::Introduction;
use crate::log::LogStore;
use crate::machine::StateMachine;
use crate::read::ReadBarrier;
use crate::roster::Roster;
use crate::types::TypeConfig;
use crate::{
    Consensus, ConsensusConfig, Disks, LOG_DIR, MemberAddress, RaftRpc, STATE_DIR, claim_store,
    internal_fault, leadership, network, propose,
};

impl Consensus {
    /// Opens the member's store and joins its cluster. With an empty store, the member starts the
    /// cluster that its configuration describes, or waits to join a running one. The caller must
    /// serve the returned service on the member's raft address, and end the member when
    /// [`Self::wait_until_rejected`] returns.
    ///
    /// # Errors
    /// `STORE_CORRUPT`, `STORE_IN_USE`, `MEMBER_ID_MISMATCH`, `MEMBER_ID_REUSED`, `MEMBER_REMOVED`,
    /// `FORMAT_MISMATCH`.
    pub fn open(
        config: ConsensusConfig,
        disks: &dyn Disks,
        dialer: Dialer,
    ) -> BoxFuture<'_, Result<(Self, RaftServiceServer<RaftRpc>), Fault>> {
        Box::pin(Self::start(config, disks, dialer))
    }

    async fn start(
        config: ConsensusConfig,
        disks: &dyn Disks,
        dialer: Dialer,
    ) -> Result<(Self, RaftServiceServer<RaftRpc>), Fault> {
        let log_dir = config.data_dir.join(LOG_DIR);
        let state_dir = config.data_dir.join(STATE_DIR);
        let log_disk = disks.open_log(&log_dir)?;
        let state_disk = disks.open(&state_dir)?;
        claim_store(&*state_disk, &state_dir, config.id)?;

        // Open the snapshot first. If a newer kctl has written the store, the snapshot fails with
        // `FORMAT_MISMATCH`, while the log would only look damaged.
        let machine = StateMachine::open(&state_dir, state_disk.clone())?;
        let log = LogStore::open(&log_dir, log_disk)?;
        log.check_vote_covers(&log_dir, machine.last_applied())?;
        log.check_snapshot_covers_purged(&state_dir, machine.last_applied())?;

        let raft_config = config.to_openraft()?;
        machine.ensure_not_removed()?;
        let roster = Arc::new(Roster::open(
            &state_dir,
            &state_disk,
            config.id,
            log.is_empty(),
        )?);

        let last_index_at_start = log.last_index();

        // Start openraft. Incoming messages wait until the roster lets this member take part.
        let network = network::Network {
            dialer: dialer.clone(),
            machine: machine.clone(),
            roster: roster.clone(),
        };
        let raft = Raft::new(
            config.id,
            Arc::new(raft_config),
            network.clone(),
            log.clone(),
            machine.clone(),
        )
        .await
        .map_err(|error| internal_fault("raft", error))?;

        let founders = find_founders(&raft, config.members).await?;
        let introduction = Introduction {
            raft: raft.clone(),
            network: network.clone(),
        };
        // Without other founders, this member takes part in Raft at once. Otherwise it must first
        // exchange rosters with them. `introduction.run` does that in the background, because they
        // cannot reach this member before this function returns.
        if founders.len() <= 1 {
            introduction.take_part(&founders).await?;
        }

        // Start the background tasks.
        let (_, longest_election_ms) = config.election_ms;
        let leadership =
            leadership::watch(raft.clone(), Duration::from_millis(longest_election_ms));
        let proposals = propose::start(raft.clone(), machine.clock.clone());
        let reads = ReadBarrier::for_leader(raft.clone(), &machine);
        let catch_up = CatchUp::start(raft.clone(), network, reads.clone());
        let shutdown = CancellationToken::new();
        // When the leader's stream of entries breaks, the service has `failover` check the leader.
        let stream_ended = Arc::new(Notify::new());
        let failover = Failover {
            raft: raft.clone(),
            dialer,
            stream_ended: stream_ended.clone(),
        };
        spawn_until(&shutdown, failover.run());
        spawn_until(&shutdown, introduction.run(founders));
        spawn_until(
            &shutdown,
            log.clone()
                .flush_commit_index_when_idle(machine.watch_applied()),
        );

        let service = RaftServiceServer::new(RaftRpc {
            raft: raft.clone(),
            reads: reads.clone(),
            epoch: machine.epoch_reader(),
            clock: machine.clock.clone(),
            roster: roster.clone(),
            stream_ended,
            shutdown: shutdown.clone(),
        })
        .max_decoding_message_size(network::MAX_MESSAGE)
        .max_encoding_message_size(network::MAX_MESSAGE);
        let consensus = Self {
            id: config.id,
            raft,
            machine,
            proposals,
            reads,
            catch_up,
            roster,
            leadership,
            last_index_at_start,
            shutdown,
        };
        spawn_until(&consensus.shutdown, {
            let consensus = consensus.clone();
            async move {
                if let Err(fault) = consensus.purge_former_entries(log).await {
                    tracing::warn!(%fault, "the log keeps the entries of a former format");
                }
            }
        });
        Ok((consensus, service))
    }
}

/// The configured members found a cluster only at the first start. Later there are no founders,
/// because the log has the membership.
async fn find_founders(
    raft: &Raft<TypeConfig, StateMachine>,
    configured_members: BTreeMap<u64, MemberAddress>,
) -> Result<BTreeMap<u64, MemberAddress>, Fault> {
    match raft.is_initialized().await {
        Ok(true) => Ok(BTreeMap::new()),
        Ok(false) => Ok(configured_members),
        Err(error) => Err(internal_fault("raft", error)),
    }
}

/// Runs `task` in the background until it ends or `shutdown` is cancelled.
fn spawn_until(shutdown: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(task));
}
