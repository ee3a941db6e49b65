//! Reads an untrusted zip or rock with a plugin's sources into a [`Tree`].
//!
//! The crate `zip` goes by the list of entries at the end, and checks that every local header
//! matches it. This module checks the number, total size and positions of the entries before it
//! unpacks the first. It unpacks all entries, to verify every checksum.
//!
//! `ZipArchive` would hold a list of any length in memory, and keep only one of two equal names. So
//! the reader is [`ZipIterable`].

use std::io::{self, Read, Seek, SeekFrom};

use ::zip::read::{ArchiveOffset, Config, ZipFileEntry};
use ::zip::result::ZipError;
use ::zip::unstable::read::ZipIterable;
use ::zip::{SUPPORTED_COMPRESSION_METHODS, System, ZipReadOptions};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::archive::{check_mode, quote_path};
use super::error::{corrupt, packing_error, quote_name, too_large, truncated};
use super::path::normalize;
use super::tree::Tree;

// The lengths of two records, without their names and comments.
const LOCAL_HEADER_LEN: u64 = 30;
const END_RECORD_LEN: usize = 22;
/// The end record with the longest comment it can have.
const MAX_END: u64 = END_RECORD_LEN as u64 + 0xffff;
/// Longest target of a link, in bytes; no path is longer.
const MAX_TARGET: u64 = 4096;

// The file type in a Unix mode.
const TYPE_MASK: u32 = 0o170_000;
const TYPE_UNSET: u32 = 0;
const TYPE_DIRECTORY: u32 = 0o040_000;
const TYPE_FILE: u32 = 0o100_000;
const TYPE_SYMLINK: u32 = 0o120_000;

/// Reads all entries into the tree, and subtracts their sizes from `unpack_budget`.
pub(super) fn read<R: Read + Seek>(
    input: &mut R,
    tree: &mut Tree,
    unpack_budget: &mut u64,
) -> Result<(), Fault> {
    check_end(&read_tail(input).map_err(to_fault)?)?;
    let config = Config {
        archive_offset: ArchiveOffset::Known(0),
    };
    let mut archive = ZipIterable::try_new(input, config).map_err(to_fault)?;
    Tree::check_entry_count(archive.len())?;

    let mut extents = Vec::new();
    for entry in archive.files().map_err(to_fault)? {
        let entry = entry.map_err(to_fault)?;
        // The crate fails as soon as an entry yields more than this size.
        let left = unpack_budget.checked_sub(entry.size());
        *unpack_budget = left.ok_or_else(too_large)?;
        let data_start = entry.header_start().saturating_add(LOCAL_HEADER_LEN);
        extents.push(entry.header_start()..data_start.saturating_add(entry.compressed_size()));
    }
    // Entries that share their data could make a small archive take hours to unpack.
    extents.sort_by_key(|extent| extent.start);
    if extents.array_windows().any(|[a, b]| a.end > b.start) {
        return Err(corrupt("two entries overlap"));
    }

    let entries = archive.files().map_err(to_fault)?;
    while let Some(entry) = entries.next() {
        add_entry(entry.map_err(to_fault)?, entries.reader_mut(), tree)?;
    }
    Ok(())
}

fn to_fault(error: impl Into<ZipError>) -> Fault {
    // The text may contain a name.
    let cause = quote_name(&error.into().to_string());
    corrupt(format!("the zip cannot be read: {cause}"))
}

fn read_tail(input: &mut (impl Read + Seek)) -> io::Result<Vec<u8>> {
    let len = input.seek(SeekFrom::End(0))?;
    input.seek(SeekFrom::Start(len.saturating_sub(MAX_END)))?;
    let mut tail = Vec::new();
    input.take(MAX_END).read_to_end(&mut tail)?;
    Ok(tail)
}

/// Checks that the end record and its comment end exactly with the file. The crate ignores appended
/// data, and has no error of its own for an incomplete download.
fn check_end(tail: &[u8]) -> Result<(), Fault> {
    let mut error = truncated("its content (the list of entries at the end is missing)");
    for (at, record) in tail.windows(END_RECORD_LEN).enumerate() {
        if let [b'P', b'K', 5, 6, .., low, high] = *record {
            let comment_len = usize::from(u16::from_le_bytes([low, high]));
            if at + END_RECORD_LEN + comment_len == tail.len() {
                return Ok(());
            }
            error = corrupt("there is data after the end of the archive");
        }
    }
    Err(error)
}

/// Checks one file, directory or link, and adds it to the tree.
fn add_entry<'a>(
    entry: ZipFileEntry<'a>,
    input: &'a mut (impl Read + Seek),
    tree: &mut Tree,
) -> Result<(), Fault> {
    let path = entry.name_raw().to_vec();
    // The crate rejects some bad paths too, but with a less helpful error.
    normalize(&path)?;
    let name = quote_path(&path);
    if entry.encrypted() {
        return Err(
            Fault::new(Code::ARCHIVE_ENCRYPTED, format!("{name} is encrypted"))
                .hint("pack it again without a password"),
        );
    }
    if !SUPPORTED_COMPRESSION_METHODS.contains(&entry.compression()) {
        return Err(
            corrupt(format!("{name} is compressed with an unknown method"))
                .hint("pack it again with the usual method, deflate"),
        );
    }
    // `unix_mode` would drop the set-id bits.
    let mode = match entry.system() {
        System::Unix => entry.external_attributes() >> 16,
        _ => TYPE_UNSET,
    };
    let is_directory = path.ends_with(b"/");
    check_mode(mode, &name, is_directory)?;

    let size = entry.size();
    let options = ZipReadOptions::new().enforce_header_consistency(true);
    let mut content = entry.with_reader(input, options).map_err(to_fault)?;
    let wrong_size = || corrupt(format!("{name} is shorter than the archive declares"));
    match (mode & TYPE_MASK, is_directory) {
        (TYPE_UNSET | TYPE_FILE | TYPE_DIRECTORY, true) if size == 0 => tree.add_directory(&path),
        (TYPE_UNSET | TYPE_FILE, false) => match tree.add_file(&path, size, &mut content) {
            Ok(len) if len != size => Err(wrong_size()),
            // The archive has its end, so only this entry's data can have stopped early.
            Err(fault) if fault.code == Code::ARCHIVE_TRUNCATED => Err(wrong_size()),
            result => result.map(drop),
        },
        (TYPE_SYMLINK, false) if size <= MAX_TARGET => {
            let mut target = Vec::new();
            content.read_to_end(&mut target).map_err(to_fault)?;
            tree.add_link(&path, &target)
        }
        (TYPE_UNSET | TYPE_FILE | TYPE_DIRECTORY | TYPE_SYMLINK, _) => Err(corrupt(format!(
            "the type of {name} contradicts its name or its size"
        ))),
        _ => Err(packing_error(
            Code::SPECIAL_FILE_NOT_ALLOWED,
            format!("{name} is neither a file nor a directory"),
        )),
    }
}
