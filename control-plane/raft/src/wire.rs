//! Raft's messages as members send them to each other.
//!
//! A message begins with the sender's [`Format`], and a member decodes only those of its own. So
//! members of different formats are unreachable to each other.
//!
//! Releases of one format may differ in their openraft, whose message types change. So the wire has
//! types of its own, and **their field and variant names are the protocol**.
//!
//! Votes, log ids, entries and snapshot metadata remain openraft's types, because the disk has
//! them too. The same tests cover their bytes.

use std::io;

use kctl_protocol::format::Format;
use openraft::raft;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::types::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};

#[cfg(test)]
mod tests;

const FORMAT: u8 = Format::CURRENT.0 as u8;

/// This member's format, then MessagePack with field names.
pub(super) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![FORMAT];
    rmp_serde::encode::write_named(&mut bytes, message).map_err(io::Error::other)?;
    Ok(bytes)
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let body = bytes.strip_prefix(&[FORMAT]).ok_or_else(|| {
        io::Error::other("the members have different formats; upgrade the older member")
    })?;
    rmp_serde::from_slice(body).map_err(io::Error::other)
}

#[derive(Serialize, Deserialize)]
pub(super) struct AppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

impl From<raft::AppendEntriesRequest<TypeConfig>> for AppendRequest {
    fn from(request: raft::AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            prev_log_id: request.prev_log_id,
            entries: request.entries,
            leader_commit: request.leader_commit,
        }
    }
}

impl From<AppendRequest> for raft::AppendEntriesRequest<TypeConfig> {
    fn from(request: AppendRequest) -> Self {
        Self {
            vote: request.vote,
            prev_log_id: request.prev_log_id,
            entries: request.entries,
            leader_commit: request.leader_commit,
        }
    }
}

/// The last entry that the follower now shares with the leader, or why it rejected the request.
pub(super) type AppendResponse = Result<Option<LogId>, AppendError>;

#[derive(Serialize, Deserialize)]
pub(super) enum AppendError {
    /// The follower lacks the request's `prev_log_id`.
    Conflict(LogId),
    HigherVote(Vote),
}

impl From<raft::AppendError<TypeConfig>> for AppendError {
    fn from(error: raft::AppendError<TypeConfig>) -> Self {
        match error {
            // Without the hint, the leader finds the last common entry by binary search.
            raft::AppendError::Conflict { log_id, hint: _ } => Self::Conflict(log_id),
            raft::AppendError::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

impl From<AppendError> for raft::AppendError<TypeConfig> {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Conflict(log_id) => Self::Conflict { log_id, hint: None },
            AppendError::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

/// The answer to an [`AppendRequest`] that came as a single call instead of on a stream.
#[derive(Serialize, Deserialize)]
pub(super) enum UnaryAppendResponse {
    Success,
    Conflict,
    HigherVote(Vote),
}

impl From<raft::AppendResult<TypeConfig>> for UnaryAppendResponse {
    fn from(result: raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(raft::AppendError::Conflict { .. }) => Self::Conflict,
            Err(raft::AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Asks for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub(super) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The candidate takes over from the leader, so the voter ignores that leader's lease.
    #[serde(default)]
    leadership_transfer: bool,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteRequest {
    /// Converts the request for a voter whose current vote is `own_vote`.
    ///
    /// openraft wants to know which leader hands over, and the wire does not say. The voter assumes
    /// its own leader. At worst, a delayed request ends the lease of a newer leader early. That is
    /// safe, because kctl confirms each read with a quorum and never relies on a lease.
    pub(super) fn into_openraft(self, own_vote: Vote) -> raft::VoteRequest<TypeConfig> {
        raft::VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: self.leadership_transfer.then_some(own_vote),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteResponse {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

impl From<raft::VoteResponse<TypeConfig>> for VoteResponse {
    fn from(response: raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote,
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id,
        }
    }
}

impl From<VoteResponse> for raft::VoteResponse<TypeConfig> {
    fn from(response: VoteResponse) -> Self {
        Self {
            vote: response.vote,
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id,
        }
    }
}

/// Tells a voter that the leader hands over to `to_node_id`.
#[derive(Serialize, Deserialize)]
pub(super) struct TransferRequest {
    from_leader: Vote,
    to_node_id: u64,
    last_log_id: Option<LogId>,
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            from_leader: *request.from_leader(),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().copied(),
        }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(request: TransferRequest) -> Self {
        Self::new(request.from_leader, request.to_node_id, request.last_log_id)
    }
}

pub(super) type TransferResponse = Result<(), TransferError>;

/// Why the chosen successor cannot take over.
#[derive(Serialize, Deserialize)]
pub(super) enum TransferError {
    VoteChanged {
        expected: Vote,
        actual: Vote,
    },
    LogNotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
}

impl From<raft::TransferLeaderError<TypeConfig>> for TransferError {
    fn from(error: raft::TransferLeaderError<TypeConfig>) -> Self {
        match error {
            raft::TransferLeaderError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected, actual }
            }
            raft::TransferLeaderError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected, actual }
            }
        }
    }
}

impl From<TransferError> for raft::TransferLeaderError<TypeConfig> {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected, actual }
            }
            TransferError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected, actual }
            }
        }
    }
}

/// The first message of a snapshot: the leader's vote, and what the snapshot covers.
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotHead(pub Vote, pub SnapshotMeta);

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotResponse {
    pub vote: Vote,
}
