//! The receiving side of [`super::network`].

use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::raft::{self as pb, raft_service_server::RaftService};
use openraft::Raft;
use openraft::raft::AppendEntriesRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::append::{self, ResponseStream};
use super::machine::{EpochReader, StateMachine};
use super::network::MessageKind;
use super::read::ReadBarrier;
use super::roster::Roster;
use super::types::{FORMAT, Snapshot, SnapshotMeta, TypeConfig, Vote, check_level, decode, encode};
use crate::state::ClusterState;

/// Largest snapshot that a member accepts, because it is held in memory.
const MAX_SNAPSHOT: usize = 512 * 1024 * 1024;

#[derive(Clone)]
pub struct RaftRpc {
    pub(super) raft: Raft<TypeConfig, StateMachine>,
    pub(super) reads: ReadBarrier,
    pub(super) epoch: EpochReader,
    pub(super) roster: Arc<Roster>,
    /// Notified when a stream of entries breaks.
    pub(super) lost: Arc<Notify>,
    /// Cancelled when the member shuts down. Otherwise a stream of entries would keep its stores open until the leader
    /// sends something.
    pub(super) ended: CancellationToken,
}

impl RaftRpc {
    /// Checks a message for Raft, and holds it back until this member may take part.
    pub(super) async fn admit(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        self.same_cluster(envelope)?;
        self.same_store(envelope)?;
        if let Some(sender) = &envelope.sender {
            self.roster.check_sender(sender)?;
        }

        let active = self.ended.run_until_cancelled(self.roster.active()).await;
        active
            .ok_or_else(|| failed("this member is shutting down"))?
            .map_err(|fault| fault.to_status(None))
    }

    /// Rejects this member if the sender knows it by another store.
    fn same_store(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        // A sender without a cluster may have its roster from any cluster, and the address may have had another member.
        let is_credible = envelope.epoch != 0 || self.epoch.now() == 0;
        match &envelope.receiver {
            Some(receiver) if is_credible && receiver.member == self.roster.member => {
                Ok(self.roster.check_own(receiver.store)?)
            }
            _ => Ok(()),
        }
    }

    /// Learns the sender's roster and answers with this member's.
    fn exchange_rosters(&self, envelope: &pb::Envelope) -> Result<Response<pb::Envelope>, Status> {
        self.same_cluster(envelope)?;
        self.same_store(envelope)?;
        self.roster.learn(open(envelope)?)?;
        seal(MessageKind::Roster, &self.roster.known())
    }

    /// Rejects messages from another cluster. A cluster that was restored from a backup may have the same addresses as
    /// the original one.
    fn same_cluster(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        let theirs = envelope.epoch;
        let ours = self.epoch.now();
        if theirs == 0 || ours == 0 || theirs == ours {
            return Ok(());
        }
        let message =
            format!("the sender's cluster has epoch {theirs}, this cluster has epoch {ours}");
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

fn open<T: DeserializeOwned>(envelope: &pb::Envelope) -> Result<T, Status> {
    decode(&envelope.payload)
        .map_err(|e| Status::invalid_argument(format!("{}: {e}", envelope.kind)))
}

/// Decodes entries, unless they have a feature level that this build does not support.
pub(super) fn open_entries(
    envelope: &pb::Envelope,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let request: AppendEntriesRequest<TypeConfig> = open(envelope)?;
    request.entries.iter().try_for_each(check_level)?;
    Ok(request)
}

pub(super) fn seal<T: Serialize>(
    kind: MessageKind,
    answer: &T,
) -> Result<Response<pb::Envelope>, Status> {
    let payload = encode(answer).map_err(|e| Status::internal(e.to_string()))?;
    Ok(Response::new(pb::Envelope {
        kind: kind.into(),
        version: FORMAT.into(),
        payload,
        ..pb::Envelope::default()
    }))
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

#[tonic::async_trait]
impl RaftService for RaftRpc {
    async fn call(&self, r: Request<pb::Envelope>) -> Result<Response<pb::Envelope>, Status> {
        let r = r.into_inner();
        if r.kind == MessageKind::Roster {
            return self.exchange_rosters(&r);
        }

        self.admit(&r).await?;
        match MessageKind::parse(&r.kind) {
            Some(kind @ MessageKind::Append) => seal(
                kind,
                &self
                    .raft
                    .append_entries(open_entries(&r)?)
                    .await
                    .map_err(failed)?,
            ),
            Some(kind @ MessageKind::Vote) => {
                seal(kind, &self.raft.vote(open(&r)?).await.map_err(failed)?)
            }
            Some(kind @ MessageKind::PreVote) => {
                seal(kind, &self.raft.pre_vote(open(&r)?).await.map_err(failed)?)
            }
            Some(kind @ MessageKind::Transfer) => seal(
                kind,
                &self
                    .raft
                    .handle_transfer_leader(open(&r)?)
                    .await
                    .map_err(failed)?,
            ),
            Some(kind @ MessageKind::ReadIndex) => seal(kind, &self.reads.pass().await?),
            _ => Err(Status::unimplemented(format!(
                "this member does not know messages of kind {}",
                r.kind
            ))),
        }
    }

    type AppendStream = ResponseStream;

    async fn append(
        &self,
        r: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<ResponseStream>, Status> {
        Ok(Response::new(append::answers(self.clone(), r.into_inner())))
    }

    async fn snapshot(
        &self,
        r: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<pb::Envelope>, Status> {
        let mut stream = r.into_inner();
        let head = stream
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        self.admit(&head).await?;
        let (vote, meta): (Vote, SnapshotMeta) = open(&head)?;
        let mut body = Vec::new();
        while let Some(piece) = stream.message().await? {
            if body.len() + piece.payload.len() > MAX_SNAPSHOT {
                return Err(Status::resource_exhausted("the snapshot is too large"));
            }
            body.extend_from_slice(&piece.payload);
        }
        ClusterState::check_level(&body)?;
        let installed = self
            .raft
            .install_full_snapshot(
                vote,
                Snapshot {
                    meta,
                    snapshot: body,
                },
            )
            .await;
        seal(MessageKind::Snapshot, &installed.map_err(failed)?)
    }
}
