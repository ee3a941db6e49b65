//! A strict zip reader.
//!
//! The list of entries at the end counts, and every local header must match it. Entries are counted and summed before
//! the first one is unpacked, and must not overlap. All of them are unpacked, to find wrong checksums everywhere.

use std::io::{self, Read, Seek, SeekFrom};

use flate2::Crc;
use flate2::bufread::DeflateDecoder;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::archive::{corrupt, fill, too_large, truncated, unreadable};
use super::error::{refused, shown};
use super::limits::MAX_ENTRIES;
use super::tree::Tree;

const END: usize = 22;
const CENTRAL: usize = 46;
const LOCAL: usize = 30;
/// The end record with the longest comment it can have.
const MAX_END: u64 = END as u64 + 0xffff;
/// Bytes of the list that each entry may have: a path, attributes and time stamps.
const LIST_BYTES_EACH: usize = 512;
/// Longest target of a link, in bytes; no path is longer.
const MAX_TARGET: u64 = 4096;

struct Entry {
    name: Vec<u8>,
    /// Unix type and permissions; 0 when the archive was not made on Unix.
    mode: u32,
    flags: u16,
    method: u16,
    crc: u32,
    packed: u64,
    size: u64,
    offset: u64,
}

pub(super) fn read<R: io::BufRead + Seek>(
    input: &mut R,
    tree: &mut Tree,
    unpacked: &mut u64,
) -> Result<(), Fault> {
    let failed = |e: io::Error| unreadable(&e, "");
    let length = input.seek(SeekFrom::End(0)).map_err(failed)?;
    let (list_at, entries) = list(input, length)?;
    let total = entries
        .iter()
        .try_fold(0u64, |sum, e| sum.checked_add(e.size))
        .unwrap_or(u64::MAX);
    *unpacked = unpacked.checked_sub(total).ok_or_else(too_large)?;

    // Sorted by position: an entry that begins before the end of the one before overlaps it.
    let mut entries = entries;
    entries.sort_by_key(|e| e.offset);
    let mut free = 0;
    for entry in entries {
        let name = shown(&String::from_utf8_lossy(&entry.name));
        if entry.offset < free {
            return Err(corrupt(format!("{name} overlaps another entry")));
        }
        input.seek(SeekFrom::Start(entry.offset)).map_err(failed)?;
        let data = entry.offset + local(input, &entry, &name)?;
        free = data
            .checked_add(entry.packed)
            .filter(|end| *end <= list_at)
            .ok_or_else(|| corrupt(format!("{name} overlaps the list of entries")))?;
        unpack(input, &entry, &name, tree)?;
    }
    Ok(())
}

fn u16_at(b: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([b[at], b[at + 1]])
}

fn u32_at(b: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([b[at], b[at + 1], b[at + 2], b[at + 3]])
}

fn exactly(input: &mut dyn Read, buffer: &mut [u8], what: &str) -> Result<(), Fault> {
    match fill(input, buffer).map_err(|e| unreadable(&e, ""))? {
        n if n == buffer.len() => Ok(()),
        _ => Err(truncated(what)),
    }
}

/// Reads the list of entries; returns its position and the entries.
fn list<R: Read + Seek>(input: &mut R, length: u64) -> Result<(u64, Vec<Entry>), Fault> {
    let failed = |e: io::Error| unreadable(&e, "");
    let tail_at = length.saturating_sub(MAX_END);
    input.seek(SeekFrom::Start(tail_at)).map_err(failed)?;
    let mut tail = Vec::new();
    input.take(MAX_END).read_to_end(&mut tail).map_err(failed)?;

    let fits = |at: usize| tail.len() - at == END + usize::from(u16_at(&tail, at + 20));
    let marks: Vec<usize> = (0..(tail.len() + 1).saturating_sub(END))
        .filter(|at| tail[*at..].starts_with(b"PK\x05\x06"))
        .collect();
    let Some(&at) = marks.iter().rev().find(|at| fits(**at)) else {
        return Err(match marks.is_empty() {
            true => truncated("its content (the list of entries at the end is missing)"),
            false => corrupt("there is data after the end of the archive"),
        });
    };

    let end = &tail[at..];
    let count = usize::from(u16_at(end, 10));
    let size = u32_at(end, 12);
    let start = u32_at(end, 16);
    if u16_at(end, 4) != 0 || u16_at(end, 6) != 0 || usize::from(u16_at(end, 8)) != count {
        return Err(corrupt("the archive is one part of a split archive"));
    }
    if count == 0xffff || count > MAX_ENTRIES || size as usize > MAX_ENTRIES * LIST_BYTES_EACH {
        return Err(refused(
            Code::TOO_MANY_ENTRIES,
            format!("more than {MAX_ENTRIES} entries"),
        ));
    }
    if u64::from(start) + u64::from(size) != tail_at + at as u64 {
        return Err(corrupt("the list of entries is not where the archive says"));
    }

    input
        .seek(SeekFrom::Start(u64::from(start)))
        .map_err(failed)?;
    let mut list = vec![0; size as usize];
    exactly(input, &mut list, "the list of entries")?;
    let mut rest = list.as_slice();
    let mut entries = Vec::new();
    for _ in 0..count {
        let (entry, used) = central(rest)?;
        entries.push(entry);
        rest = &rest[used..];
    }
    if rest.is_empty() {
        Ok((u64::from(start), entries))
    } else {
        Err(corrupt("the list of entries is longer than declared"))
    }
}

fn central(b: &[u8]) -> Result<(Entry, usize), Fault> {
    let bad = || corrupt("the list of entries cannot be read");
    if b.len() < CENTRAL || !b.starts_with(b"PK\x01\x02") {
        return Err(bad());
    }
    let name = usize::from(u16_at(b, 28));
    let extra = usize::from(u16_at(b, 30));
    let comment = usize::from(u16_at(b, 32));
    let used = CENTRAL + name + extra + comment;
    if b.len() < used {
        return Err(bad());
    }
    let entry = Entry {
        name: b[CENTRAL..CENTRAL + name].to_vec(),
        mode: if b[5] == 3 { u32_at(b, 38) >> 16 } else { 0 },
        flags: u16_at(b, 8),
        method: u16_at(b, 10),
        crc: u32_at(b, 16),
        packed: u32_at(b, 20).into(),
        size: u32_at(b, 24).into(),
        offset: u32_at(b, 42).into(),
    };
    if [entry.packed, entry.size, entry.offset].contains(&u32::MAX.into()) {
        return Err(refused(
            Code::ARCHIVE_TOO_LARGE,
            "the archive uses zip64, the format for more than 4 GiB",
        ));
    }
    Ok((entry, used))
}

/// Checks the header at the entry itself; returns its length.
fn local(input: &mut dyn Read, entry: &Entry, shown: &str) -> Result<u64, Fault> {
    let mut b = [0; LOCAL];
    exactly(input, &mut b, "a header")?;
    let differs = || corrupt(format!("the two headers of {shown} differ"));
    if !b.starts_with(b"PK\x03\x04")
        || (u16_at(&b, 6) ^ entry.flags) & 1 != 0
        || u16_at(&b, 8) != entry.method
    {
        return Err(differs());
    }
    // Streaming writers put sizes and checksum behind the data, and zeros here. All ones come from a writer that did
    // not know yet whether it would need zip64.
    let streamed = u16_at(&b, 6) & 8 != 0;
    for (at, value) in [
        (14, u64::from(entry.crc)),
        (18, entry.packed),
        (22, entry.size),
    ] {
        let said = u64::from(u32_at(&b, at));
        if said != value && !(streamed && said == 0) && !(at > 14 && said == u64::from(u32::MAX)) {
            return Err(differs());
        }
    }
    let name = usize::from(u16_at(&b, 26));
    let extra = u16_at(&b, 28);
    let mut bytes = vec![0; name + usize::from(extra)];
    exactly(input, &mut bytes, "a header")?;
    if bytes[..name] != entry.name {
        return Err(differs());
    }
    Ok((LOCAL + bytes.len()) as u64)
}

fn unpack<R: io::BufRead>(
    input: &mut R,
    entry: &Entry,
    shown: &str,
    tree: &mut Tree,
) -> Result<(), Fault> {
    if entry.flags & 1 != 0 {
        return Err(
            Fault::new(Code::ARCHIVE_ENCRYPTED, format!("{shown} is encrypted"))
                .hint("pack it again without a password"),
        );
    }

    const TYPE: u32 = 0o170_000;
    let kind = entry.mode & TYPE;
    let directory = entry.name.ends_with(b"/");
    if entry.mode & 0o6000 != 0 && !directory {
        return Err(refused(
            Code::MODE_NOT_ALLOWED,
            format!("{shown} is set-user-id or set-group-id"),
        ));
    }
    match kind {
        0o040_000 if directory => {}
        0 | 0o100_000 => {}
        0o120_000 if !directory && entry.size <= MAX_TARGET => {}
        0o040_000 | 0o120_000 => {
            return Err(corrupt(format!("{shown} has two contradicting types")));
        }
        _ => {
            let message = format!("{shown} is neither a file nor a directory");
            return Err(refused(Code::SPECIAL_FILE_NOT_ALLOWED, message));
        }
    }

    if directory {
        return match entry.size {
            0 => tree.directory(&entry.name),
            _ => Err(corrupt(format!(
                "{shown} has content, which a directory cannot have"
            ))),
        };
    }

    let mut packed = input.take(entry.packed);
    let (read, crc) = match entry.method {
        0 => content(&mut packed, entry, kind == 0o120_000, tree)?,
        8 => content(
            &mut DeflateDecoder::new(&mut packed),
            entry,
            kind == 0o120_000,
            tree,
        )?,
        other => {
            return Err(
                corrupt(format!("{shown} is compressed with method {other}"))
                    .hint("pack it again with the usual method, deflate"),
            );
        }
    };

    if packed.limit() != 0 && read == entry.size && crc == entry.crc {
        return Err(corrupt(format!(
            "{shown} has extra bytes after its content"
        )));
    }
    if read < entry.size || crc != entry.crc {
        return Err(corrupt(format!("{shown} has a wrong checksum or size")));
    }
    Ok(())
}

/// Reads one entry's content; more than the list promised is an error before it is kept.
fn content(
    input: &mut dyn Read,
    entry: &Entry,
    link: bool,
    tree: &mut Tree,
) -> Result<(u64, u32), Fault> {
    let mut checked = CrcReader {
        inner: input,
        left: entry.size,
        crc: Crc::new(),
    };
    let read = if link {
        let mut target = Vec::new();
        checked
            .read_to_end(&mut target)
            .map_err(|e| unreadable(&e, ""))?;
        tree.link(&entry.name, &target)?;
        target.len() as u64
    } else {
        tree.file(&entry.name, entry.size, &mut checked)?
    };
    Ok((read, checked.crc.sum()))
}

struct CrcReader<'a> {
    inner: &'a mut dyn Read,
    left: u64,
    crc: Crc,
}

impl Read for CrcReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = match self.inner.read(buffer) {
            // The decompressor's view of an entry that is cut short: the archive itself is whole.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the compressed data stops too early",
                ));
            }
            other => other?,
        };
        self.left = self.left.checked_sub(n as u64).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "there is more data than the archive declares",
            )
        })?;
        self.crc.update(&buffer[..n]);
        Ok(n)
    }
}
