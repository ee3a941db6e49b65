//! Reads an untrusted zip or rock with a plugin's sources into a [`Tree`].
//!
//! It goes by the [`list`] of entries at the end, and every local header must match that list. It
//! checks their number and total size before it unpacks the first, and rejects entries that
//! overlap. It unpacks all entries, to verify every checksum.
//!
//! ```text
//! local header, data | local header, data | … | list of entries (central directory) | end record
//! ```

mod list;

use std::io::{self, Read, Seek, SeekFrom};

use flate2::Crc;
use flate2::bufread::DeflateDecoder;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use self::list::{EntryList, read_entry_list};
use super::archive::{SET_ID_BITS, fill};
use super::error::{corrupt, packing_error, quote_name, read_error, too_large, truncated};
use super::tree::Tree;

/// The length of a local header, without its name and extra field.
const LOCAL_HEADER_LEN: usize = 30;
/// Longest target of a link, in bytes; no path is longer.
const MAX_TARGET: u64 = 4096;

const FLAG_ENCRYPTED: u16 = 1;
/// Sizes and checksum follow the data.
const FLAG_STREAMED: u16 = 8;
const METHOD_STORED: u16 = 0;
const METHOD_DEFLATE: u16 = 8;
/// In place of a size or offset: the real value is in a zip64 record.
const ZIP64_MARKER: u64 = u32::MAX as u64;

// The file type in a Unix mode.
const TYPE_MASK: u32 = 0o170_000;
const TYPE_UNSET: u32 = 0;
const TYPE_DIRECTORY: u32 = 0o040_000;
const TYPE_FILE: u32 = 0o100_000;
const TYPE_SYMLINK: u32 = 0o120_000;

/// One record of the list of entries.
struct Entry {
    name: Vec<u8>,
    /// Unix type and permissions; 0 when the archive was not made on Unix.
    mode: u32,
    flags: u16,
    method: u16,
    crc: u32,
    /// Bytes of its data in the archive.
    compressed: u64,
    /// Bytes after unpacking.
    size: u64,
    /// The position of its local header.
    offset: u64,
}

impl Entry {
    fn is_directory(&self) -> bool {
        self.name.ends_with(b"/")
    }
}

/// Reads all entries into the tree, and subtracts their sizes from `unpack_budget`.
pub(super) fn read<R: io::BufRead + Seek>(
    input: &mut R,
    tree: &mut Tree,
    unpack_budget: &mut u64,
) -> Result<(), Fault> {
    let EntryList {
        offset: list_at,
        mut entries,
    } = read_entry_list(input)?;
    let total = entries
        .iter()
        .try_fold(0u64, |sum, e| sum.checked_add(e.size))
        .unwrap_or(u64::MAX);
    *unpack_budget = unpack_budget.checked_sub(total).ok_or_else(too_large)?;

    // Sorted by position: an entry that begins before the end of the one before overlaps it.
    entries.sort_by_key(|e| e.offset);
    let mut previous_end = 0;
    for entry in entries {
        let name = quote_name(&String::from_utf8_lossy(&entry.name));
        if entry.offset < previous_end {
            return Err(corrupt(format!("{name} overlaps another entry")));
        }
        input
            .seek(SeekFrom::Start(entry.offset))
            .map_err(to_fault)?;
        let data_offset = entry.offset + read_and_check_local_header(input, &entry, &name)?;
        previous_end = data_offset
            .checked_add(entry.compressed)
            .filter(|end| *end <= list_at)
            .ok_or_else(|| corrupt(format!("{name} overlaps the list of entries")))?;
        unpack(input, &entry, &name, tree)?;
    }
    Ok(())
}

/// Describes a failed read without naming an entry.
fn to_fault(error: io::Error) -> Fault {
    let no_entry = "";
    read_error(&error, no_entry)
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn read_exactly(input: &mut dyn Read, buffer: &mut [u8], what: &str) -> Result<(), Fault> {
    match fill(input, buffer).map_err(to_fault)? {
        n if n == buffer.len() => Ok(()),
        _ => Err(truncated(what)),
    }
}

/// Reads the header before an entry's data, and checks that it agrees with the list. Returns the
/// header's length.
fn read_and_check_local_header(
    input: &mut dyn Read,
    entry: &Entry,
    name: &str,
) -> Result<u64, Fault> {
    let mut bytes = [0; LOCAL_HEADER_LEN];
    read_exactly(input, &mut bytes, "a header")?;
    let mismatch = || corrupt(format!("the two headers of {name} differ"));
    if !agrees_with_list(&bytes, entry) {
        return Err(mismatch());
    }

    let name_len = usize::from(u16_at(&bytes, 26));
    let extra_len = usize::from(u16_at(&bytes, 28));
    let mut name_and_extra = vec![0; name_len + extra_len];
    read_exactly(input, &mut name_and_extra, "a header")?;
    if name_and_extra[..name_len] != entry.name {
        return Err(mismatch());
    }
    Ok((LOCAL_HEADER_LEN + name_and_extra.len()) as u64)
}

fn agrees_with_list(header: &[u8], entry: &Entry) -> bool {
    if !header.starts_with(b"PK\x03\x04") {
        return false;
    }
    let flags = u16_at(header, 6);
    let method = u16_at(header, 8);
    let crc = u32_at(header, 14);
    let compressed = u64::from(u32_at(header, 18));
    let size = u64::from(u32_at(header, 22));

    let encryption_differs = (flags & FLAG_ENCRYPTED) != (entry.flags & FLAG_ENCRYPTED);
    if encryption_differs || method != entry.method {
        return false;
    }

    // Streaming writers put sizes and checksum behind the data, and zeros here. The zip64 marker
    // comes from a writer that did not know yet whether it would need zip64.
    let is_streamed = flags & FLAG_STREAMED != 0;
    let is_placeholder = |size: u64| (is_streamed && size == 0) || size == ZIP64_MARKER;
    let crc_agrees = crc == entry.crc || (is_streamed && crc == 0);
    let compressed_agrees = compressed == entry.compressed || is_placeholder(compressed);
    let size_agrees = size == entry.size || is_placeholder(size);
    crc_agrees && compressed_agrees && size_agrees
}

/// Rejects encrypted entries, set-id files, devices and the like. `name` is quoted for messages.
fn check_entry_type(entry: &Entry, name: &str) -> Result<(), Fault> {
    if entry.flags & FLAG_ENCRYPTED != 0 {
        return Err(
            Fault::new(Code::ARCHIVE_ENCRYPTED, format!("{name} is encrypted"))
                .hint("pack it again without a password"),
        );
    }

    let is_directory = entry.is_directory();
    if entry.mode & SET_ID_BITS != 0 && !is_directory {
        return Err(packing_error(
            Code::MODE_NOT_ALLOWED,
            format!("{name} is set-user-id or set-group-id"),
        ));
    }
    match entry.mode & TYPE_MASK {
        TYPE_DIRECTORY if is_directory => {}
        TYPE_UNSET | TYPE_FILE => {}
        TYPE_SYMLINK if !is_directory && entry.size <= MAX_TARGET => {}
        // The mode disagrees with the name's final slash, or the content is too long for a link.
        TYPE_DIRECTORY | TYPE_SYMLINK => {
            return Err(corrupt(format!("{name} has two contradicting types")));
        }
        _ => {
            let message = format!("{name} is neither a file nor a directory");
            return Err(packing_error(Code::SPECIAL_FILE_NOT_ALLOWED, message));
        }
    }
    Ok(())
}

/// Checks an entry and adds it to the tree. `input` is at the entry's data.
fn unpack<R: io::BufRead>(
    input: &mut R,
    entry: &Entry,
    name: &str,
    tree: &mut Tree,
) -> Result<(), Fault> {
    check_entry_type(entry, name)?;
    if entry.is_directory() {
        return match entry.size {
            0 => tree.add_directory(&entry.name),
            _ => Err(corrupt(format!(
                "{name} has content, which a directory cannot have"
            ))),
        };
    }

    let mut compressed = input.take(entry.compressed);
    let (unpacked_size, crc) = match entry.method {
        METHOD_STORED => read_content(&mut compressed, entry, tree)?,
        METHOD_DEFLATE => read_content(&mut DeflateDecoder::new(&mut compressed), entry, tree)?,
        other => {
            return Err(corrupt(format!("{name} is compressed with method {other}"))
                .hint("pack it again with the usual method, deflate"));
        }
    };

    // `read_content` has already rejected content that is too long.
    if unpacked_size < entry.size || crc != entry.crc {
        return Err(corrupt(format!("{name} has a wrong checksum or size")));
    }
    let has_unread_bytes = compressed.limit() != 0;
    if has_unread_bytes {
        return Err(corrupt(format!("{name} has extra bytes after its content")));
    }
    Ok(())
}

/// Adds one entry to the tree, and returns its length and checksum. More data than the list
/// declares is an error before it is kept.
fn read_content(input: &mut dyn Read, entry: &Entry, tree: &mut Tree) -> Result<(u64, u32), Fault> {
    let mut reader = CrcReader {
        inner: input,
        left: entry.size,
        crc: Crc::new(),
    };
    let read = if entry.mode & TYPE_MASK == TYPE_SYMLINK {
        let mut target = Vec::new();
        reader.read_to_end(&mut target).map_err(to_fault)?;
        tree.add_link(&entry.name, &target)?;
        target.len() as u64
    } else {
        tree.add_file(&entry.name, entry.size, &mut reader)?
    };
    Ok((read, reader.crc.sum()))
}

/// Computes the checksum of what is read, and fails after more than `left` bytes.
struct CrcReader<'a> {
    inner: &'a mut dyn Read,
    left: u64,
    crc: Crc,
}

impl Read for CrcReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = match self.inner.read(buffer) {
            // Only this entry's compressed data ends early. `UnexpectedEof` would be reported as a
            // truncated archive.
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
