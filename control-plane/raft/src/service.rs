//! The gRPC service that receives the messages of other members; [`crate::network`] sends them.
//!
//! A message reaches Raft only if it passes three checks:
//!
//! - Its sender has this member's format, or [`wire::decode`] fails.
//! - It comes from the same cluster. Its epoch tells a restored cluster from its original.
//! - Neither member has lost its data. Each Raft store on disk has a random id, and the [`Roster`]
//!   remembers that of each member. A member that returns with a new id has forgotten its votes.

use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft as pb;
use kctl_protocol::proto::raft::raft_service_server::RaftService;
use kctl_protocol::runtime::spawn_blocking;
use kctl_state::state::ClusterState;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::append::{self, ResponseStream};
use crate::clock::Clock;
use crate::machine::{EpochReader, NO_EPOCH, StateMachine};
use crate::network::MessageKind;
use crate::read::ReadBarrier;
use crate::roster::Roster;
use crate::types::{Snapshot, TypeConfig};
use crate::wire::{self, decode, encode};

/// Largest snapshot that a member accepts, because it is held in memory.
const MAX_SNAPSHOT: usize = 512 * 1024 * 1024;

#[derive(Clone)]
pub struct RaftRpc {
    pub(super) raft: Raft<TypeConfig, StateMachine>,
    pub(super) reads: ReadBarrier,
    pub(super) epoch: EpochReader,
    pub(super) clock: Clock,
    pub(super) roster: Arc<Roster>,
    /// Notified when a stream of entries breaks.
    pub(super) stream_ended: Arc<Notify>,
    /// Cancelled when the member shuts down. Otherwise a stream of entries would keep its stores
    /// open until the leader sends something.
    pub(super) shutdown: CancellationToken,
}

impl RaftRpc {
    /// Checks a message for Raft, and holds it back until this member may take part.
    pub(super) async fn admit(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        self.check_epoch(envelope)?;
        self.check_own_store(envelope)?;
        if let Some(sender) = &envelope.sender {
            self.roster.check_sender(sender)?;
        }

        let active = self
            .shutdown
            .run_until_cancelled(self.roster.wait_until_active())
            .await;
        active
            .ok_or_else(|| unavailable("this member is shutting down"))?
            .map_err(|fault| fault.to_status(None))
    }

    /// Stops this member if the sender expects another store id: this member has lost its data.
    fn check_own_store(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        // A sender that has not joined yet passes `check_epoch`, although its roster may come from
        // another cluster. So a member that has joined ignores the id that this sender expects.
        if envelope.epoch == NO_EPOCH && self.epoch.get() != NO_EPOCH {
            return Ok(());
        }
        // The message may be meant for another member that had this address before.
        match &envelope.receiver {
            Some(receiver) if receiver.member == self.roster.member => {
                Ok(self.roster.verify_own_store_or_end(receiver.store)?)
            }
            _ => Ok(()),
        }
    }

    /// Learns the sender's roster and answers with this member's.
    fn exchange_rosters(&self, envelope: &pb::Envelope) -> Result<Response<pb::Envelope>, Status> {
        self.check_epoch(envelope)?;
        self.check_own_store(envelope)?;
        self.roster.learn(decode_payload(envelope)?)?;
        encode_response(MessageKind::Roster, &self.roster.known())
    }

    fn decode_vote_request(
        &self,
        envelope: &pb::Envelope,
    ) -> Result<VoteRequest<TypeConfig>, Status> {
        let request: wire::VoteRequest = decode_payload(envelope)?;
        // For a transfer of leadership, openraft asks which leader hands over. The message does not
        // say, so this member assumes its own leader.
        let own_vote = self.raft.metrics().borrow_watched().vote;
        Ok(request.into_openraft(own_vote))
    }

    /// Rejects messages from another cluster. A cluster that was restored from a backup may have
    /// the same addresses as the original one.
    fn check_epoch(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        let sender_epoch = envelope.epoch;
        let own_epoch = self.epoch.get();
        if sender_epoch == NO_EPOCH || own_epoch == NO_EPOCH || sender_epoch == own_epoch {
            return Ok(());
        }
        let message = format!(
            "the sender's cluster has epoch {sender_epoch}, this cluster has epoch {own_epoch}"
        );
        Err(Fault::new(Code::CLUSTER_MISMATCH, message)
            .hint("stop the members of the cluster that was replaced")
            .to_status(None))
    }
}

impl std::fmt::Debug for RaftRpc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftRpc")
    }
}

fn decode_payload<T: DeserializeOwned>(envelope: &pb::Envelope) -> Result<T, Status> {
    decode(&envelope.payload)
        .map_err(|e| Status::invalid_argument(format!("{}: {e}", envelope.kind)))
}

pub(super) fn decode_entries(
    envelope: &pb::Envelope,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    decode_payload::<wire::AppendRequest>(envelope).map(Into::into)
}

pub(super) fn encode_response<T: Serialize>(
    kind: MessageKind,
    answer: &T,
) -> Result<Response<pb::Envelope>, Status> {
    let payload = encode(answer).map_err(|e| Status::internal(e.to_string()))?;
    Ok(Response::new(pb::Envelope {
        kind: kind.into(),
        payload,
        ..pb::Envelope::default()
    }))
}

async fn receive_snapshot_body(stream: &mut Streaming<pb::Envelope>) -> Result<Vec<u8>, Status> {
    let mut body = Vec::new();
    while let Some(piece) = stream.message().await? {
        if body.len() + piece.payload.len() > MAX_SNAPSHOT {
            return Err(Status::resource_exhausted("the snapshot is too large"));
        }
        body.extend_from_slice(&piece.payload);
    }
    Ok(body)
}

/// Rejects a snapshot that Raft could not install, because that failure would end this member.
///
/// The body may be cut off: tonic reports a cancelled stream as a normal end, and the first message
/// does not announce a length. Decoding detects that, because a truncated state never decodes.
fn validate_snapshot(body: &[u8]) -> Result<(), Fault> {
    if let Err(error) = ClusterState::decoded(body) {
        let message = format!(
            "the snapshot of {} bytes is cut off or damaged: {error}",
            body.len()
        );
        tracing::warn!("{message}; waiting for the leader to send it again");
        return Err(Fault::new(Code::BAD_MESSAGE, message));
    }
    Ok(())
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl RaftService for RaftRpc {
    async fn call(&self, request: Request<pb::Envelope>) -> Result<Response<pb::Envelope>, Status> {
        let request = request.into_inner();
        // Rosters skip `admit`, because a new member is let in only after it has exchanged them.
        if request.kind == MessageKind::Roster {
            return self.exchange_rosters(&request);
        }

        self.admit(&request).await?;
        match MessageKind::parse(&request.kind) {
            // Heartbeats come as single calls.
            Some(kind @ MessageKind::Append) => {
                let result = self.raft.append_entries(decode_entries(&request)?).await;
                let response = wire::UnaryAppendResponse::from(result.map_err(unavailable)?);
                let is_from_leader = !matches!(response, wire::UnaryAppendResponse::HigherVote(_));
                self.clock.follow_message(request.clock_ms, is_from_leader);
                encode_response(kind, &response)
            }
            Some(kind @ (MessageKind::Vote | MessageKind::PreVote)) => {
                let candidacy = self.decode_vote_request(&request)?;
                let result = match kind {
                    MessageKind::Vote => self.raft.vote(candidacy).await,
                    _ => self.raft.pre_vote(candidacy).await,
                };
                let response = wire::VoteResponse::from(result.map_err(unavailable)?);
                // A candidate that has just started learns the time before it leads.
                let mut response = encode_response(kind, &response)?;
                response.get_mut().clock_ms = self.clock.to_wire();
                Ok(response)
            }
            Some(kind @ MessageKind::Transfer) => {
                let transfer: wire::TransferRequest = decode_payload(&request)?;
                let result = self.raft.handle_transfer_leader(transfer.into()).await;
                let response: wire::TransferResponse =
                    result.map_err(unavailable)?.map_err(Into::into);
                encode_response(kind, &response)
            }
            Some(kind @ MessageKind::ReadIndex) => {
                decode_payload::<()>(&request)?;
                encode_response(kind, &self.reads.wait_for_read_index().await?)
            }
            _ => Err(Status::unimplemented(format!(
                "this member does not know messages of kind {}",
                request.kind
            ))),
        }
    }

    type AppendStream = ResponseStream;

    async fn append(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<ResponseStream>, Status> {
        Ok(Response::new(append::receive(
            self.clone(),
            request.into_inner(),
        )))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<pb::Envelope>, Status> {
        let mut stream = request.into_inner();
        let head = stream
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        self.admit(&head).await?;
        let wire::SnapshotHead(vote, meta) = decode_payload(&head)?;

        let body = receive_snapshot_body(&mut stream).await?;
        let snapshot = spawn_blocking(move || validate_snapshot(&body).map(|()| body))
            .await
            .map_err(unavailable)??;
        let snapshot = Snapshot { meta, snapshot };
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let vote = installed.map_err(unavailable)?.vote;
        encode_response(MessageKind::Snapshot, &wire::SnapshotResponse { vote })
    }
}
