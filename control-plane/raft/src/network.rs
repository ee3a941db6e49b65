//! Sends Raft's messages to other members. Each is a [`crate::wire`] type, encoded into the payload
//! of a gRPC envelope. The envelope also names the sender's cluster (`epoch`), and the ids of
//! both members' Raft stores. The [`Roster`] records these ids, to detect a member that has
//! returned with another store, and so has forgotten its votes and entries.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use kctl_net::liveness::max_transfer_time;
use kctl_net::network::{Dialer, Timeouts};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft as pb;
use kctl_protocol::proto::raft::raft_service_client::RaftServiceClient;
use kctl_protocol::word_enum;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;

use crate::append::{self, AppendResult};
use crate::machine::StateMachine;
use crate::read::ReadIndex;
use crate::roster::{Roster, StoreIds};
use crate::types::{MemberAddress, Snapshot, TypeConfig, Vote};
use crate::wire::{self, decode, encode};

/// Bytes in each message of a snapshot.
const SNAPSHOT_PIECE_BYTES: usize = 256 * 1024;
/// Largest message with entries. openraft limits their number by its `max_payload_entries`.
pub(super) const MAX_MESSAGE: usize = 64 * 1024 * 1024;
/// Timeouts between members: after a partition heals, a dead connection is detected and replaced
/// after about two seconds.
pub const PEER_TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(1),
    keepalive: Duration::from_secs(1),
};
/// A snapshot that breaks off starts from its first byte, so its connection outlasts a short stall.
const SNAPSHOT_TIMEOUTS: Timeouts = Timeouts {
    keepalive: Duration::from_secs(5),
    ..PEER_TIMEOUTS
};

/// Pause before the next attempt to reach a peer.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Time limit for a heartbeat, an exchange of rosters, and a read index.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

word_enum! {
    /// What an envelope contains.
    pub(super) enum MessageKind {
        Append = "append",
        Vote = "vote",
        PreVote = "pre-vote",
        Transfer = "transfer",
        /// The answer to a snapshot, which is sent as a `Head` and then `Piece`s.
        Snapshot = "snapshot",
        Head = "head",
        Piece = "piece",
        /// Members exchange their rosters.
        Roster = "roster",
        /// Asks the leader how far a member must apply the log to have all acknowledged writes.
        ReadIndex = "read-index",
    }
}

#[derive(Clone)]
pub(super) struct Network {
    pub dialer: Dialer,
    pub machine: StateMachine,
    pub roster: Arc<Roster>,
}

impl Network {
    pub(super) fn peer(&self, member: u64, address: &MemberAddress) -> Peer {
        self.dial(member, address, PEER_TIMEOUTS)
    }

    fn dial(&self, member: u64, address: &MemberAddress, timeouts: Timeouts) -> Peer {
        let client = self.dialer.channel(&address.raft, timeouts).map(|c| {
            RaftServiceClient::new(c)
                .max_decoding_message_size(MAX_MESSAGE)
                .max_encoding_message_size(MAX_MESSAGE)
        });
        Peer {
            member,
            client,
            append_transport: AppendTransport::Stream,
            machine: self.machine.clone(),
            roster: self.roster.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &MemberAddress) -> Peer {
        self.peer(target, node)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &MemberAddress) -> Peer {
        self.dial(target, node, SNAPSHOT_TIMEOUTS)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &MemberAddress) -> Peer {
        Peer {
            append_transport: AppendTransport::SingleCalls,
            ..self.peer(target, node)
        }
    }
}

/// How Raft's `AppendEntries` requests travel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AppendTransport {
    /// For log entries, see [`crate::append`].
    Stream,
    /// For heartbeats, which every linearizable read waits for. A stream for each would take more
    /// messages, and its end would make the follower check whether the leader still runs.
    SingleCalls,
}

/// The connection to one other member.
pub(super) struct Peer {
    member: u64,
    /// An error if the member's address may not be dialled. Every call then fails with it.
    client: Result<RaftServiceClient<Channel>, Fault>,
    append_transport: AppendTransport,
    machine: StateMachine,
    roster: Arc<Roster>,
}

fn peer_unreachable(what: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(what.to_string())))
}

impl Peer {
    fn client(&self) -> Result<RaftServiceClient<Channel>, RPCError<TypeConfig>> {
        self.client.clone().map_err(peer_unreachable)
    }

    fn envelope(&self, kind: MessageKind, payload: Vec<u8>) -> pb::Envelope {
        pb::Envelope {
            kind: kind.into(),
            payload,
            epoch: self.machine.epoch(),
            sender: self.roster.store_of(self.roster.member),
            receiver: self.roster.store_of(self.member),
            clock_ms: self.machine.clock.to_wire(),
        }
    }

    fn split_snapshot(&self, head: Vec<u8>, data: &[u8]) -> Vec<pb::Envelope> {
        let mut envelopes = vec![self.envelope(MessageKind::Head, head)];
        for piece in data.chunks(SNAPSHOT_PIECE_BYTES) {
            envelopes.push(self.envelope(MessageKind::Piece, piece.to_vec()));
        }
        envelopes
    }

    /// Sends a roster and returns the peer's.
    pub(super) async fn exchange_rosters(&self, stores: &StoreIds) -> Result<StoreIds, Fault> {
        self.ask(MessageKind::Roster, stores).await
    }

    /// Asks the leader for its read index.
    pub(super) async fn read_index(&self) -> ReadIndex {
        self.ask(MessageKind::ReadIndex, &()).await
    }

    /// Sends one of kctl's own messages, which openraft knows nothing of.
    async fn ask<A: DeserializeOwned>(
        &self,
        kind: MessageKind,
        question: &impl Serialize,
    ) -> Result<A, Fault> {
        let unreadable = |e: std::io::Error| Fault::new(Code::BAD_MESSAGE, format!("{kind}: {e}"));
        let mut client = self.client.clone()?;
        let envelope = self.envelope(kind, encode(question).map_err(unreadable)?);
        match tokio::time::timeout(ASK_TIMEOUT, client.call(envelope)).await {
            Ok(Ok(answer)) => decode(&answer.into_inner().payload).map_err(unreadable),
            Ok(Err(status)) => {
                let (fault, _leader_url) = Fault::from_status(&status);
                Err(fault)
            }
            Err(_) => Err(Fault::new(Code::UNREACHABLE, "no answer in time")),
        }
    }

    /// Sends one of Raft's messages and waits up to `ttl` for the answer.
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        kind: MessageKind,
        request: &Q,
        ttl: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let network_error = |e: std::io::Error| RPCError::Network(NetworkError::new(&e));
        let mut client = self.client()?;
        let envelope = self.envelope(kind, encode(request).map_err(network_error)?);
        match tokio::time::timeout(ttl, client.call(envelope)).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                let is_from_leader = false;
                let clock = &self.machine.clock;
                clock.follow_message(answer.clock_ms, is_from_leader);
                decode(&answer.payload).map_err(network_error)
            }
            Ok(Err(status)) => Err(peer_unreachable(status)),
            Err(_) => Err(peer_unreachable(format!(
                "no answer to {kind} within {} ms",
                ttl.as_millis()
            ))),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    /// Sends a heartbeat. `Err` means no answer, and `Ok(Err(_))` that the peer rejects it.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult, RPCError<TypeConfig>> {
        let prev_log_id = rpc.prev_log_id;
        let last_log_id = rpc.last_log_id();
        let request = wire::AppendRequest::from(rpc);
        // `_option` allows only one heartbeat interval. Wait longer, because openraft can still use
        // a late answer.
        match self.call(MessageKind::Append, &request, ASK_TIMEOUT).await {
            Ok(wire::UnaryAppendResponse::Success) => Ok(Ok(last_log_id)),
            Ok(wire::UnaryAppendResponse::HigherVote(vote)) => {
                Ok(Err(AppendError::HigherVote(vote)))
            }
            Ok(wire::UnaryAppendResponse::Conflict) => {
                let log_id = prev_log_id.ok_or_else(|| {
                    peer_unreachable("the peer reports a conflict before the first entry")
                })?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Err(error) => {
                // Each linearizable read causes a heartbeat. Without a pause, each would dial a
                // peer that is down.
                tokio::time::sleep(RECONNECT_PAUSE).await;
                Err(error)
            }
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.append_transport == AppendTransport::SingleCalls {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let client = self.client()?;
            let template = self.envelope(MessageKind::Append, Vec::new());
            match append::send(client, template, input, option.hard_ttl()).await {
                Err(status) => {
                    // openraft's backoff takes effect only when `input` is polled. Without a
                    // connection nothing polls it, so pause here before openraft retries.
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                    Err(peer_unreachable(status))
                }
                Ok(answers) => Ok(answers
                    .map(|answer| answer.map_err(peer_unreachable))
                    .boxed()),
            }
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = wire::VoteRequest::from(rpc);
        let response: wire::VoteResponse = self
            .call(MessageKind::Vote, &request, option.hard_ttl())
            .await?;
        Ok(response.into())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = wire::VoteRequest::from(rpc);
        let response: wire::VoteResponse = self
            .call(MessageKind::PreVote, &request, option.hard_ttl())
            .await?;
        Ok(response.into())
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = wire::TransferRequest::from(rpc);
        let response: wire::TransferResponse = self
            .call(MessageKind::Transfer, &request, option.hard_ttl())
            .await?;
        Ok(response.map_err(Into::into))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let network_error = |e: std::io::Error| StreamingError::from(NetworkError::new(&e));
        let unreachable_error =
            |e: String| StreamingError::from(Unreachable::new(&AnyError::error(e)));
        let mut client = self
            .client
            .clone()
            .map_err(|fault| unreachable_error(fault.to_string()))?;

        let head = encode(&wire::SnapshotHead(vote, snapshot.meta)).map_err(network_error)?;
        let envelopes = self.split_snapshot(head, &snapshot.snapshot);

        let upload = tokio::time::timeout(
            option.hard_ttl() + max_transfer_time(snapshot.snapshot.len() as u64),
            client.snapshot(tokio_stream::iter(envelopes)),
        );
        // Dropping the call cancels the stream. The peer rejects the fragment, see `service`.
        let outcome = tokio::select! {
            closed = cancel => return Err(closed.into()),
            outcome = upload => outcome,
        };
        let answer = outcome
            .map_err(|_| unreachable_error("the peer did not confirm the snapshot in time".into()))?
            .map_err(|status| unreachable_error(status.to_string()))?;
        let response: wire::SnapshotResponse =
            decode(&answer.into_inner().payload).map_err(network_error)?;
        Ok(SnapshotResponse::new(response.vote))
    }
}
