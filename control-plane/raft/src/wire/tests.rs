//! Compares every message with the bytes that kctl 0.3.0 sends for the same values.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::time::Timestamp;
use kctl_state::state::Command;
use openraft::{EntryPayload, Membership};
use serde::de::DeserializeOwned;

use super::*;
use crate::types::{CommandBatch, Commands, MemberAddress, StoredMembership, decode, encode};

/// One message a line: its name, and its bytes in hexadecimal.
const RELEASED_MESSAGES: &str = include_str!("../../../../tests/released/raft-messages.txt");

/// Checks that `message` has the released bytes, and returns what these bytes decode to.
#[track_caller]
fn assert_released_bytes<T: Serialize + DeserializeOwned>(name: &str, message: T) -> T {
    let by_name: BTreeMap<_, _> = RELEASED_MESSAGES
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    let released = by_name[name];
    assert_eq!(hex::encode(encode(&message).unwrap()), released, "{name}");
    decode(&hex::decode(released).unwrap()).unwrap()
}

fn leader_vote() -> Vote {
    Vote::new_committed(5, 1)
}

fn candidate_vote() -> Vote {
    Vote::new(6, 2)
}

fn log_id(index: u64) -> LogId {
    LogId::new(leader_vote().leader_id, index)
}

fn membership() -> Membership<u64, MemberAddress> {
    let address = MemberAddress {
        raft: "http://a:7".into(),
        ..MemberAddress::default()
    };
    Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, address)])).unwrap()
}

#[test]
fn an_append_request_with_every_kind_of_entry_keeps_its_bytes() {
    let commands = Commands {
        proposed_at: Timestamp(7),
        commands: vec![Command::DismissMember {
            id: 3,
            reason: "old".into(),
        }],
        by: vec!["ada".into()],
    };
    let sent = raft::AppendEntriesRequest::<TypeConfig> {
        vote: leader_vote(),
        prev_log_id: Some(log_id(10)),
        entries: vec![
            Entry {
                log_id: log_id(11),
                payload: EntryPayload::Blank,
            },
            Entry {
                log_id: log_id(12),
                payload: EntryPayload::Normal(CommandBatch::new(commands).unwrap()),
            },
            Entry {
                log_id: log_id(13),
                payload: EntryPayload::Membership(membership()),
            },
        ],
        leader_commit: Some(log_id(9)),
    };

    let decoded = assert_released_bytes("append-request", AppendRequest::from(sent.clone()));

    let received = raft::AppendEntriesRequest::from(decoded);
    assert_eq!(received.vote, sent.vote);
    assert_eq!(received.prev_log_id, sent.prev_log_id);
    assert_eq!(received.entries, sent.entries);
    assert_eq!(received.leader_commit, sent.leader_commit);
}

#[test]
fn append_responses_keep_their_bytes_on_streams_and_in_calls() {
    let conflict = raft::AppendError::Conflict {
        log_id: log_id(10),
        hint: None,
    };
    let higher_vote = raft::AppendError::HigherVote(candidate_vote());
    for (name, sent) in [
        ("append-accepted", Ok(Some(log_id(13)))),
        ("append-conflict", Err(conflict)),
        ("append-higher-vote", Err(higher_vote)),
    ] {
        let decoded = assert_released_bytes(name, sent.clone().map_err(AppendError::from));
        assert_eq!(decoded.map_err(Into::into), sent);

        assert_released_bytes(&format!("unary-{name}"), UnaryAppendResponse::from(sent));
    }
}

#[test]
fn a_vote_request_keeps_its_bytes_and_says_whether_the_leader_hands_over() {
    for (name, leadership_transfer_from) in [
        ("vote-request", None),
        ("vote-request-in-transfer", Some(leader_vote())),
    ] {
        let sent = raft::VoteRequest {
            vote: candidate_vote(),
            last_log_id: Some(log_id(13)),
            leadership_transfer_from,
        };
        let decoded = assert_released_bytes(name, VoteRequest::from(sent.clone()));
        assert_eq!(decoded.into_openraft(leader_vote()), sent);
    }
}

#[test]
fn a_vote_response_keeps_its_bytes() {
    let sent = raft::VoteResponse {
        vote: candidate_vote(),
        vote_granted: true,
        last_log_id: Some(log_id(12)),
    };
    let decoded = assert_released_bytes("vote-response", VoteResponse::from(sent.clone()));
    assert_eq!(raft::VoteResponse::from(decoded), sent);
}

#[test]
fn a_transfer_request_keeps_its_bytes() {
    let sent = raft::TransferLeaderRequest::new(leader_vote(), 2, Some(log_id(13)));
    let decoded = assert_released_bytes("transfer-request", TransferRequest::from(sent.clone()));
    assert_eq!(raft::TransferLeaderRequest::from(decoded), sent);
}

#[test]
fn transfer_responses_keep_their_bytes() {
    let vote_changed = raft::TransferLeaderError::VoteChanged {
        expected: leader_vote(),
        actual: candidate_vote(),
    };
    let not_flushed = raft::TransferLeaderError::LogNotFlushed {
        expected: Some(log_id(13)),
        actual: None,
    };
    for (name, sent) in [
        ("transfer-accepted", Ok(())),
        ("transfer-vote-changed", Err(vote_changed)),
        ("transfer-log-not-flushed", Err(not_flushed)),
    ] {
        let decoded = assert_released_bytes(name, sent.clone().map_err(TransferError::from));
        assert_eq!(decoded.map_err(Into::into), sent);
    }
}

#[test]
fn the_messages_of_a_snapshot_keep_their_bytes() {
    let vote = leader_vote();
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(14)),
        last_membership: StoredMembership::new(Some(log_id(13)), membership()),
    };
    let SnapshotHead(_, decoded_meta) =
        assert_released_bytes("snapshot-head", SnapshotHead(vote, meta.clone()));
    assert_eq!(decoded_meta, meta);

    assert_released_bytes("snapshot-response", SnapshotResponse { vote });
}
