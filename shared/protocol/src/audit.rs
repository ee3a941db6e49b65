//! The records of the audit log, chained by hashes: each record carries the hash of the one before.
//! Changing, removing or inserting a record would change every later hash.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::codes::Code;
use crate::digest::Digest;
use crate::fault::Fault;
use crate::proto::v1;
use crate::time::Timestamp;

/// Metadata key with which a client identifies itself, `user@host`.
pub const CLIENT_METADATA_KEY: &str = "kctl-client";
/// Size of the buffer that is hashed, in bytes; enough for most records.
const HASH_BUFFER_BYTES: usize = 512;
/// Stands for the hash before the first record.
pub const GENESIS: Digest = Digest([0; 32]);

/// One change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// From 1, without gaps.
    pub seq: u64,
    /// The index of the Raft log entry that made the change.
    pub index: u64,
    /// Tells apart the commands that share this entry.
    pub offset: u32,
    pub at: Timestamp,
    /// The client as it identifies itself, `control-plane`, or `node/ID`.
    pub who: String,
    /// What was done, e.g. `install`, `operation.pause`, `member.admit`.
    pub verb: Cow<'static, str>,
    pub subject: AuditSubject,
    pub reason: String,
    pub request_id: String,
    /// The result. Shared, because it may name every node and is repeated for every operation.
    pub detail: Arc<str>,
    /// Hash of the record before it.
    pub previous: Digest,
    pub hash: Digest,
}

/// What a change was about; fields that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditSubject {
    pub group: String,
    pub plugin: String,
    pub node: String,
    pub operation: String,
    pub member: String,
}

/// The record at which a chain is broken, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {seq}: {why}")]
pub struct ChainBreak {
    pub seq: u64,
    pub why: String,
}

impl AuditEntry {
    /// Computes the hash over all fields except the hash itself.
    pub fn compute_hash(&self) -> Digest {
        let subject = &self.subject;
        let names = (
            &subject.group,
            &subject.plugin,
            &subject.node,
            &subject.operation,
            &subject.member,
        );
        let position = (self.seq, self.index, self.offset, self.at);
        let texts = (
            &self.who,
            &self.verb,
            &self.reason,
            &self.request_id,
            &self.detail,
        );
        // No maps and no floats: the encoding is deterministic and cannot fail.
        let mut body = Vec::with_capacity(HASH_BUFFER_BYTES);
        let _written = serde_json::to_writer(&mut body, &(position, texts, names, self.previous));
        Digest(Sha256::digest(body).into())
    }
}

/// Checks the chain and returns the hash of its last record.
///
/// # Errors
/// The first record that was changed, or next to which a record is missing.
pub fn verify(records: &[AuditEntry]) -> Result<Option<Digest>, ChainBreak> {
    let mut previous_record: Option<&AuditEntry> = None;
    for record in records {
        check_record(record, previous_record).map_err(|why| ChainBreak {
            seq: record.seq,
            why,
        })?;
        previous_record = Some(record);
    }
    Ok(previous_record.map(|record| record.hash))
}

/// Checks a record's own hash, and its link to the record before it in the list.
fn check_record(record: &AuditEntry, previous: Option<&AuditEntry>) -> Result<(), String> {
    if record.compute_hash() != record.hash {
        return Err("it was changed: its content does not match its hash".into());
    }
    let Some(previous) = previous else {
        // The list may begin in the middle of the chain. Then its first link cannot be checked.
        if record.seq == 1 && record.previous != GENESIS {
            return Err("it is the first record but refers to an earlier one".into());
        }
        return Ok(());
    };
    if record.seq != previous.seq + 1 {
        return Err(format!(
            "it comes after record {}: records are missing or out of order",
            previous.seq
        ));
    }
    if record.previous != previous.hash {
        return Err(format!(
            "its link does not match the hash of record {}",
            previous.seq
        ));
    }
    Ok(())
}

impl v1::AuditRecord {
    /// Most records of an operation have no group of their own, but their change has one.
    pub fn find_group(&self) -> &str {
        self.change
            .as_ref()
            .map_or(&self.group, |change| &change.group)
    }

    /// The detail for people. Where the stored one has the internal number of a revision of
    /// configurations, this says what the history says, if anything.
    pub fn describe(&self) -> String {
        match self.verb.as_str() {
            "config.set" | "config.watched" | "config.accept" => {
                let what = self.change.as_ref().map(|change| change.what.join("; "));
                what.unwrap_or_default()
            }
            _ => self.detail.clone(),
        }
    }
}

impl From<&AuditEntry> for v1::AuditRecord {
    fn from(record: &AuditEntry) -> Self {
        let subject = record.subject.clone();
        Self {
            seq: record.seq,
            index: record.index,
            offset: record.offset,
            created_at: Some(record.at.to_proto()),
            who: record.who.clone(),
            verb: record.verb.clone().into_owned(),
            group: subject.group,
            plugin: subject.plugin,
            node: subject.node,
            operation: subject.operation,
            member: subject.member,
            reason: record.reason.clone(),
            request_id: record.request_id.clone(),
            detail: record.detail.to_string(),
            previous: record.previous.to_string(),
            hash: record.hash.to_string(),
            // Only a member knows it, from its history.
            change: None,
        }
    }
}

impl TryFrom<v1::AuditRecord> for AuditEntry {
    type Error = Fault;

    fn try_from(record: v1::AuditRecord) -> Result<Self, Fault> {
        let invalid_hash = |error: crate::digest::DigestError| {
            Fault::new(
                Code::AUDIT_BROKEN,
                format!("record {}: {error}", record.seq),
            )
            .hint("kctl explain AUDIT_BROKEN")
        };
        // A missing or negative time becomes 0, and `verify` then finds that the hash is wrong.
        let time = record.created_at.unwrap_or_default();
        let seconds = u64::try_from(time.seconds).unwrap_or(0);
        let nanos = u64::try_from(time.nanos).unwrap_or(0);
        let ms = seconds
            .saturating_mul(1_000)
            .saturating_add(nanos / 1_000_000);
        Ok(Self {
            previous: record.previous.parse().map_err(invalid_hash)?,
            hash: record.hash.parse().map_err(invalid_hash)?,
            seq: record.seq,
            index: record.index,
            offset: record.offset,
            at: Timestamp(ms),
            who: record.who,
            verb: record.verb.into(),
            subject: AuditSubject {
                group: record.group,
                plugin: record.plugin,
                node: record.node,
                operation: record.operation,
                member: record.member,
            },
            reason: record.reason,
            request_id: record.request_id,
            detail: record.detail.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(length: u64) -> Vec<AuditEntry> {
        let mut previous = GENESIS;
        let next_record = |seq| {
            let mut record = AuditEntry {
                seq,
                index: seq * 3,
                offset: 0,
                at: Timestamp(1_700_000_000_000 + seq),
                who: "ada@desk".into(),
                verb: "install".into(),
                subject: AuditSubject {
                    plugin: "golden".into(),
                    ..AuditSubject::default()
                },
                reason: "CHG-1".into(),
                request_id: "r".into(),
                detail: "".into(),
                previous,
                hash: GENESIS,
            };
            record.hash = record.compute_hash();
            previous = record.hash;
            record
        };
        (1..=length).map(next_record).collect()
    }

    #[test]
    fn a_changed_missing_or_moved_record_is_named() {
        let good = chain(5);
        assert_eq!(verify(&good).unwrap(), Some(good[4].hash));
        assert!(
            verify(&good[2..]).is_ok(),
            "older ones may have been archived"
        );

        let mut changed = good.clone();
        changed[2].who = "eve@desk".into();
        assert_eq!(verify(&changed).unwrap_err().seq, 3);

        // With its own hash adjusted, the next record reveals the change.
        changed[2].hash = changed[2].compute_hash();
        assert_eq!(verify(&changed).unwrap_err().seq, 4);

        let missing = [&good[..2], &good[3..]].concat();
        assert_eq!(verify(&missing).unwrap_err().seq, 4);

        let moved = [&good[..1], &good[2..3], &good[1..2]].concat();
        assert_eq!(verify(&moved).unwrap_err().seq, 3);
    }

    #[test]
    fn records_survive_conversion_to_the_public_view() {
        for record in chain(3) {
            let json = serde_json::to_string(&v1::AuditRecord::from(&record)).unwrap();
            let read: v1::AuditRecord = serde_json::from_str(&json).unwrap();
            assert_eq!(AuditEntry::try_from(read).unwrap(), record);
        }
    }

    #[test]
    fn a_time_that_overflows_breaks_the_chain() {
        let mut view = v1::AuditRecord::from(&chain(1)[0]);
        // In milliseconds, this would wrap around to the original time.
        view.created_at.as_mut().unwrap().seconds += 1 << 61;
        assert!(verify(&[AuditEntry::try_from(view).unwrap()]).is_err());
    }
}
