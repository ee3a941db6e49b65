//! Reads the list of entries (the central directory) of an untrusted zip.
//!
//! ```text
//! … data | entry | entry | … | end record, comment
//! ```
//!
//! The end record says where the list is. The numeric offsets in this file are those of the fields
//! in an entry or in the end record.

use std::io::{Read, Seek, SeekFrom};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::{Entry, ZIP64_MARKER, read_exactly, to_fault, u16_at, u32_at};
use crate::error::{corrupt, packing_error, truncated};
use crate::limits::MAX_ENTRIES;

// The lengths of the records, without their names and comments.
const END_RECORD_LEN: usize = 22;
const LIST_ENTRY_LEN: usize = 46;
/// The end record with the longest comment it can have.
const MAX_END: u64 = END_RECORD_LEN as u64 + 0xffff;
/// Allows each entry 512 bytes for its path, attributes and time stamps.
const MAX_LIST_BYTES: usize = MAX_ENTRIES * 512;
const MADE_ON_UNIX: u8 = 3;

pub(super) struct EntryList {
    /// Where the list begins in the archive.
    pub offset: u64,
    pub entries: Vec<Entry>,
}

struct EndRecord {
    entry_count: usize,
    list_offset: u64,
    list_len: usize,
}

pub(super) fn read_entry_list<R: Read + Seek>(input: &mut R) -> Result<EntryList, Fault> {
    let end = read_end_record(input)?;
    input
        .seek(SeekFrom::Start(end.list_offset))
        .map_err(to_fault)?;
    let mut list = vec![0; end.list_len];
    read_exactly(input, &mut list, "the list of entries")?;
    Ok(EntryList {
        offset: end.list_offset,
        entries: parse_entries(&list, end.entry_count)?,
    })
}

fn read_end_record<R: Read + Seek>(input: &mut R) -> Result<EndRecord, Fault> {
    let archive_len = input.seek(SeekFrom::End(0)).map_err(to_fault)?;
    let tail_at = archive_len.saturating_sub(MAX_END);
    input.seek(SeekFrom::Start(tail_at)).map_err(to_fault)?;
    let mut tail = Vec::new();
    input
        .take(MAX_END)
        .read_to_end(&mut tail)
        .map_err(to_fault)?;

    let offset_in_tail = find_end_record(&tail)?;
    let end = parse_end_record(&tail[offset_in_tail..])?;
    let record_start = tail_at + offset_in_tail as u64;
    let list_end = end.list_offset + end.list_len as u64;
    if list_end != record_start {
        return Err(corrupt("the list of entries is not where the archive says"));
    }
    Ok(end)
}

/// The offset of the end record: the last one whose comment ends exactly with the file.
fn find_end_record(tail: &[u8]) -> Result<usize, Fault> {
    // A signature without a fitting comment tells appended data from a missing end.
    let mut has_signature = false;
    for (at, record) in tail.windows(END_RECORD_LEN).enumerate().rev() {
        if record.starts_with(b"PK\x05\x06") {
            has_signature = true;
            let comment_len = usize::from(u16_at(record, 20));
            if at + END_RECORD_LEN + comment_len == tail.len() {
                return Ok(at);
            }
        }
    }
    if has_signature {
        Err(corrupt("there is data after the end of the archive"))
    } else {
        Err(truncated(
            "its content (the list of entries at the end is missing)",
        ))
    }
}

fn parse_end_record(bytes: &[u8]) -> Result<EndRecord, Fault> {
    let this_disk = u16_at(bytes, 4);
    let list_disk = u16_at(bytes, 6);
    let count_on_this_disk = usize::from(u16_at(bytes, 8));
    let entry_count = usize::from(u16_at(bytes, 10));
    let list_len = u32_at(bytes, 12) as usize;
    let list_offset = u64::from(u32_at(bytes, 16));

    if this_disk != 0 || list_disk != 0 || count_on_this_disk != entry_count {
        return Err(corrupt("the archive is one part of a split archive"));
    }
    let is_zip64 = entry_count == 0xffff;
    if is_zip64 || entry_count > MAX_ENTRIES || list_len > MAX_LIST_BYTES {
        return Err(packing_error(
            Code::TOO_MANY_ENTRIES,
            format!("more than {MAX_ENTRIES} entries"),
        ));
    }
    Ok(EndRecord {
        entry_count,
        list_offset,
        list_len,
    })
}

fn parse_entries(mut rest: &[u8], count: usize) -> Result<Vec<Entry>, Fault> {
    let mut entries = Vec::new();
    for _ in 0..count {
        let (entry, entry_len) = parse_list_entry(rest)?;
        entries.push(entry);
        rest = &rest[entry_len..];
    }
    if !rest.is_empty() {
        return Err(corrupt("the list of entries is longer than declared"));
    }
    Ok(entries)
}

/// Parses the first entry of the list; also returns its length.
fn parse_list_entry(bytes: &[u8]) -> Result<(Entry, usize), Fault> {
    let bad = || corrupt("the list of entries cannot be read");
    if bytes.len() < LIST_ENTRY_LEN || !bytes.starts_with(b"PK\x01\x02") {
        return Err(bad());
    }
    let name_len = usize::from(u16_at(bytes, 28));
    let extra_len = usize::from(u16_at(bytes, 30));
    let comment_len = usize::from(u16_at(bytes, 32));
    let entry_len = LIST_ENTRY_LEN + name_len + extra_len + comment_len;
    if bytes.len() < entry_len {
        return Err(bad());
    }

    // On Unix, the upper half of the attributes is the file's mode.
    let made_on = bytes[5];
    let attributes = u32_at(bytes, 38);
    let entry = Entry {
        name: bytes[LIST_ENTRY_LEN..LIST_ENTRY_LEN + name_len].to_vec(),
        mode: if made_on == MADE_ON_UNIX {
            attributes >> 16
        } else {
            0
        },
        flags: u16_at(bytes, 8),
        method: u16_at(bytes, 10),
        crc: u32_at(bytes, 16),
        compressed: u32_at(bytes, 20).into(),
        size: u32_at(bytes, 24).into(),
        offset: u32_at(bytes, 42).into(),
    };
    if [entry.compressed, entry.size, entry.offset].contains(&ZIP64_MARKER) {
        return Err(packing_error(
            Code::ARCHIVE_TOO_LARGE,
            "the archive uses zip64, the format for more than 4 GiB",
        ));
    }
    Ok((entry, entry_len))
}
