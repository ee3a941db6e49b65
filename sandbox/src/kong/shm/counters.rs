//! The part of the dictionary `prometheus_metrics` that counts Kong's answers by status code. All
//! workers share the counters. They survive reloads and end with the master.
//!
//! The workers are processes, so the counters live in a fixed array of atomic cells in shared
//! memory. Each counter takes one slot of that array, which also holds its name.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

// The cells of a slot.
const STATE: usize = 0;
const VALUE: usize = 1;
const NAME_LENGTH: usize = 2;
const NAME_START: usize = 3;

const BYTES_PER_CELL: usize = 8;
const NAME_CELLS: usize = 40;
const CELLS_PER_SLOT: usize = NAME_START + NAME_CELLS;
const SLOTS: usize = 128;
pub const CELLS: usize = CELLS_PER_SLOT * SLOTS;

// The states of a slot.
const FREE: u64 = 0;
/// A worker has claimed the slot, and is still writing the name.
const CLAIMED: u64 = 1;
const NAMED: u64 = 2;

/// Adds one to a counter. Does nothing if the name is too long or no slot is free.
pub fn add(cells: &[AtomicU64], name: &str) {
    if name.len() > NAME_CELLS * BYTES_PER_CELL {
        return;
    }
    for slot in cells.as_chunks::<CELLS_PER_SLOT>().0 {
        if try_claim(slot, name) || name_of(slot).as_deref() == Some(name) {
            slot[VALUE].fetch_add(1, Ordering::SeqCst);
            return;
        }
    }
}

/// Gives the slot to the counter `name`, if it is free.
fn try_claim(slot: &[AtomicU64], name: &str) -> bool {
    let claim = slot[STATE].compare_exchange(FREE, CLAIMED, Ordering::SeqCst, Ordering::SeqCst);
    if claim.is_err() {
        return false;
    }

    let chunks = name.as_bytes().chunks(BYTES_PER_CELL);
    for (cell, bytes) in slot[NAME_START..].iter().zip(chunks) {
        let mut word = [0; BYTES_PER_CELL];
        word[..bytes.len()].copy_from_slice(bytes);
        cell.store(u64::from_le_bytes(word), Ordering::SeqCst);
    }
    slot[NAME_LENGTH].store(name.len() as u64, Ordering::SeqCst);
    slot[STATE].store(NAMED, Ordering::SeqCst);
    true
}

/// All counters. Sums slots with the same name: two workers may have started the same counter at
/// the same time.
pub fn all(cells: &[AtomicU64]) -> BTreeMap<String, u64> {
    let mut totals = BTreeMap::new();
    for slot in cells.as_chunks::<CELLS_PER_SLOT>().0 {
        if let Some(name) = name_of(slot) {
            *totals.entry(name).or_default() += slot[VALUE].load(Ordering::SeqCst);
        }
    }
    totals
}

fn name_of(slot: &[AtomicU64]) -> Option<String> {
    if slot[STATE].load(Ordering::SeqCst) != NAMED {
        return None;
    }
    let bytes = slot[NAME_START..]
        .iter()
        .flat_map(|cell| cell.load(Ordering::SeqCst).to_le_bytes());
    let length = usize::try_from(slot[NAME_LENGTH].load(Ordering::SeqCst)).ok()?;
    String::from_utf8(bytes.take(length).collect()).ok()
}
