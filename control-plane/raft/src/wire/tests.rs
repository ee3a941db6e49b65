//! Compares every message with recorded bytes. If they differ, the build needs a new format.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{EntryPayload, Membership};

use super::*;
use crate::types::{MemberAddress, StoredMembership};

/// One message a line: its name, and its bytes in hexadecimal.
const RELEASED_MESSAGES: &str = include_str!("../../../../tests/released/raft-messages.txt");

/// The recorded message, which begins with the format of its time.
fn read_recorded(name: &str) -> Vec<u8> {
    let mut lines = RELEASED_MESSAGES
        .lines()
        .filter_map(|line| line.split_once(' '));
    let (_, bytes) = lines.find(|(recorded, _)| *recorded == name).unwrap();
    hex::decode(bytes).unwrap()
}

fn read_as_current(name: &str) -> Vec<u8> {
    [&[FORMAT], &read_recorded(name)[1..]].concat()
}

/// Checks that `message` has the released bytes, and returns what these bytes decode to.
#[track_caller]
fn assert_released_bytes<T: Serialize + DeserializeOwned>(name: &str, message: T) -> T {
    let released = read_as_current(name);
    assert_eq!(encode(&message).unwrap(), released, "{name}");
    decode(&released).unwrap()
}

#[test]
fn members_of_different_formats_cannot_decode_each_others_messages() {
    assert!(decode::<VoteRequest>(&read_recorded("vote-request")).is_err());
    // Releases up to format 7 decode a message like a record on their disk.
    let current = read_as_current("vote-request");
    assert!(kctl_state::record::decode::<VoteRequest>(&current).is_err());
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
    // Its commands are opaque bytes here.
    let recorded: AppendRequest = decode(&read_as_current("append-request")).unwrap();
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
                payload: recorded.entries[1].payload.clone(),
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
