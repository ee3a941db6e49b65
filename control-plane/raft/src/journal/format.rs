//! The bytes of the journal's records, and how a start finds the valid ones.
//!
//! ```text
//! record: body length (u32), CRC-32 (u32), pass (u64), record number (u32), body
//! body:   for each change: key length (u32), key, value length (u32), value
//! value:  empty for a deletion; otherwise the byte 1, then the bytes to store
//! ```
//!
//! Numbers are big-endian. A *pass* is one use of a half of the journal's file. Records are
//! numbered consecutively, also across passes.
//!
//! The first incomplete record normally ends the log: it was being written when the power was cut,
//! and was never acknowledged. But if a later record exists, the incomplete one had been synced, so
//! the journal is damaged. A later record is either in the same pass, or begins the next pass with
//! a gap in the numbers.

use std::io;
use std::ops::Range;

use crate::disk::DiskWrite;

const LENGTH_FIELD: Range<usize> = 0..4;
const CHECKSUM_FIELD: Range<usize> = 4..8;
const PASS_FIELD: Range<usize> = 8..16;
const NUMBER_FIELD: Range<usize> = 16..20;
pub(super) const HEADER_BYTES: usize = NUMBER_FIELD.end;
/// Records start at multiples of this, so that they can be searched for.
pub(super) const ALIGNMENT: usize = 64;
/// Begins every value that is put. Without it, an empty value would look like a deletion.
const PUT_MARKER: &[u8] = &[1];

/// A complete record with the right checksum.
struct Record<'a> {
    number: u32,
    body: &'a [u8],
}

/// Encodes a record, and leaves its header for [`fill_header`]. The pass is not known yet: a record
/// that is too large for the rest of the current half begins the next pass.
pub(super) fn encode(changes: &[DiskWrite]) -> Vec<u8> {
    let body_bytes: usize = changes.iter().map(encoded_size).sum();
    let mut record = Vec::with_capacity(HEADER_BYTES + body_bytes);
    record.resize(HEADER_BYTES, 0);
    for change in changes {
        match change {
            DiskWrite::Put(key, value) => {
                push_field(&mut record, &[key]);
                push_field(&mut record, &[PUT_MARKER, value]);
            }
            DiskWrite::Delete(key) => {
                push_field(&mut record, &[key]);
                push_field(&mut record, &[]);
            }
        }
    }
    record
}

fn encoded_size(change: &DiskWrite) -> usize {
    let two_lengths = 2 * size_of::<u32>();
    match change {
        DiskWrite::Put(key, value) => two_lengths + key.len() + PUT_MARKER.len() + value.len(),
        DiskWrite::Delete(key) => two_lengths + key.len(),
    }
}

/// Appends the total length of `parts`, then the parts.
fn push_field(record: &mut Vec<u8>, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    record.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    for part in parts {
        record.extend_from_slice(part);
    }
}

/// Completes a record from [`encode`].
pub(super) fn fill_header(record: &mut [u8], pass: u64, number: u32) {
    let (header, body) = record.split_at_mut(HEADER_BYTES);
    header[LENGTH_FIELD].copy_from_slice(&(body.len() as u32).to_be_bytes());
    header[CHECKSUM_FIELD].copy_from_slice(&checksum(pass, number, body).to_be_bytes());
    header[PASS_FIELD].copy_from_slice(&pass.to_be_bytes());
    header[NUMBER_FIELD].copy_from_slice(&number.to_be_bytes());
}

fn checksum(pass: u64, number: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&pass.to_be_bytes());
    hasher.update(&number.to_be_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Returns the changes of each record of `pass` and of the next pass, which is in the other half.
pub(super) fn read_passes(halves: [&[u8]; 2], pass: u64) -> io::Result<Vec<Vec<DiskWrite>>> {
    let next_pass = pass.wrapping_add(1);
    // The older half is the one that begins with a record of `pass`.
    let [front, back] = halves;
    let first_records = halves.map(|half| parse_record(half, pass));
    let (older_half, newer_half, first_record) = match first_records {
        [Some(record), None] => (front, back, record),
        [None, Some(record)] => (back, front, record),
        [Some(_), Some(_)] => return Err(damage("has the same pass in both halves")),
        [None, None] => {
            // Without a first record, there must be no later one either.
            for half in halves {
                if contains_record(half, pass) || contains_record(half, next_pass) {
                    return Err(damage("is damaged at its start"));
                }
            }
            return Ok(Vec::new());
        }
    };

    let mut next_number = first_record.number;
    let mut records = read_pass(older_half, pass, &mut next_number)?;
    // A gap in the numbers means that the older half has lost its last records.
    if parse_record(newer_half, next_pass).is_some_and(|first| first.number != next_number) {
        return Err(damage("is damaged between its halves"));
    }
    records.extend(read_pass(newer_half, next_pass, &mut next_number)?);
    Ok(records)
}

/// Returns the changes of each record of `pass`, and advances `next_number` past them.
fn read_pass(
    mut bytes: &[u8],
    pass: u64,
    next_number: &mut u32,
) -> io::Result<Vec<Vec<DiskWrite>>> {
    let mut records = Vec::new();
    while let Some(record) = parse_record(bytes, pass)
        && record.number == *next_number
    {
        let changes = decode_body(record.body)
            .ok_or_else(|| damage("has a record that cannot be decoded"))?;
        records.push(changes);
        let padded_size = (HEADER_BYTES + record.body.len()).next_multiple_of(ALIGNMENT);
        bytes = bytes.get(padded_size..).unwrap_or_default();
        *next_number = next_number.wrapping_add(1);
    }
    // Each record is written after the one before it was synced, so no record can follow an
    // incomplete one.
    if contains_record(bytes, pass) {
        return Err(damage("is damaged before its end"));
    }
    Ok(records)
}

/// Parses the record at the start of `bytes`, if it is complete and belongs to `pass`.
fn parse_record(bytes: &[u8], pass: u64) -> Option<Record<'_>> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    if header[PASS_FIELD] != pass.to_be_bytes() {
        return None;
    }
    let length = u32::from_be_bytes(header[LENGTH_FIELD].try_into().ok()?);
    let number = u32::from_be_bytes(header[NUMBER_FIELD].try_into().ok()?);
    let body = rest.get(..length as usize)?;
    let is_intact = header[CHECKSUM_FIELD] == checksum(pass, number, body).to_be_bytes();
    is_intact.then_some(Record { number, body })
}

/// Whether a complete record of `pass` starts anywhere in `bytes`.
fn contains_record(bytes: &[u8], pass: u64) -> bool {
    (0..bytes.len())
        .step_by(ALIGNMENT)
        .any(|offset| parse_record(&bytes[offset..], pass).is_some())
}

fn decode_body(mut body: &[u8]) -> Option<Vec<DiskWrite>> {
    let mut changes = Vec::new();
    while !body.is_empty() {
        let key = take_field(&mut body)?.to_vec();
        changes.push(match take_field(&mut body)?.split_first() {
            Some((_put_marker, value)) => DiskWrite::Put(key, value.to_vec()),
            None => DiskWrite::Delete(key),
        });
    }
    Some(changes)
}

/// Takes a length and that many bytes from the front of `body`.
fn take_field<'a>(body: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = body.split_first_chunk()?;
    let (field, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *body = rest;
    Some(field)
}

fn damage(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the journal {what}"))
}
