//! Keeps the newest snapshot of the state machine on disk.
//!
//! The disk has room for two bodies of snapshots, and a head record that names the valid one. A new
//! snapshot goes into the other place, so a crash always leaves a complete one.

use std::io;

use crate::disk::{Disk, DiskWrite, delete_large, join_large, put_large};
use crate::types::{SnapshotMeta, decode, encode};

const HEAD_KEY: &[u8] = b"head";
const BODY_PREFIX: &[u8] = b"snap/";

/// Names the valid one of the two snapshot slots, and describes its snapshot.
#[derive(serde::Serialize, serde::Deserialize)]
pub(super) struct SnapshotHead {
    slot: u8,
    bytes: u64,
    checksum: u32,
    pub meta: SnapshotMeta,
}

/// Replaces the stored snapshot, unless that is newer.
pub(super) fn save(disk: &dyn Disk, meta: &SnapshotMeta, body: &[u8]) -> io::Result<()> {
    let (slot, old_bytes) = match load_head(disk)? {
        Some(old_head) if old_head.meta.last_log_id > meta.last_log_id => return Ok(()),
        Some(old_head) => (other_slot(old_head.slot), old_head.bytes as usize),
        None => (0, 0),
    };
    let head = SnapshotHead {
        slot,
        bytes: body.len() as u64,
        checksum: crc32fast::hash(body),
        meta: meta.clone(),
    };

    // The new body is complete on disk before the head names it. The old one is deleted last.
    let mut changes = list_deletions(disk, slot)?;
    changes.extend(put_large(&slot_prefix(slot), body));
    disk.write(changes)?;
    disk.write(vec![DiskWrite::Put(HEAD_KEY.to_vec(), encode(&head)?)])?;
    disk.write(delete_large(&slot_prefix(other_slot(slot)), old_bytes))
}

/// Lists the writes that empty a slot. After a crash, it may have a part of a body.
fn list_deletions(disk: &dyn Disk, slot: u8) -> io::Result<Vec<DiskWrite>> {
    let records = disk.scan(&slot_prefix(slot))?;
    Ok(records
        .into_iter()
        .map(|(key, _)| DiskWrite::Delete(key))
        .collect())
}

/// The slots are 0 and 1.
fn other_slot(slot: u8) -> u8 {
    1 - slot
}

fn slot_prefix(slot: u8) -> Vec<u8> {
    [BODY_PREFIX, &[slot], b"/"].concat()
}

fn load_head(disk: &dyn Disk) -> io::Result<Option<SnapshotHead>> {
    disk.scan(HEAD_KEY)?
        .into_iter()
        .next()
        .map(|(_, value)| decode(&value))
        .transpose()
}

/// Reads the head and the body of the stored snapshot, if there is one.
pub(super) fn load(disk: &dyn Disk) -> io::Result<Option<(SnapshotHead, Vec<u8>)>> {
    let Some(head) = load_head(disk)? else {
        return Ok(None);
    };
    let body = join_large(disk.scan(&slot_prefix(head.slot))?);
    if body.len() as u64 != head.bytes || crc32fast::hash(&body) != head.checksum {
        return Err(io::Error::other("the snapshot does not match its checksum"));
    }
    Ok(Some((head, body)))
}
