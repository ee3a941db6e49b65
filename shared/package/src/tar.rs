//! Reads an untrusted tar with a plugin's sources into a [`Tree`].
//!
//! The crate `tar` parses it. This module limits what that crate may read, and rejects entries that
//! a plugin must not have.

use std::cell::Cell;
use std::io::{self, Read};

use ::tar::{Archive, Entry, EntryType, Header};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::archive::{NO_ENTRY, check_mode, quote_path};
use super::error::{corrupt, packing_error, quote_name, read_error, too_large};
use super::limits::MAX_UNPACKED;
use super::tree::Tree;
use super::ustar::BLOCK;

/// Bytes of all headers of one entry: its paths and attributes, with room to spare.
const MAX_HEADERS: u64 = 256 * 1024;

/// Whether this is a tar header: its checksum is right.
pub(super) fn is_header(block: &[u8]) -> bool {
    if block.len() != BLOCK {
        return false;
    }
    let stored = Header::from_byte_slice(block);
    let mut computed = stored.clone();
    computed.set_cksum();
    stored.cksum().ok() == computed.cksum().ok()
}

/// Reads to the end of the input: only padding may follow the archive.
pub(super) fn read(input: &mut dyn Read, tree: &mut Tree) -> Result<(), Fault> {
    let allowance = Cell::new(MAX_HEADERS);
    let mut archive = Archive::new(GuardedInput {
        input,
        allowance: &allowance,
    });
    for entry in archive.entries().map_err(to_fault)? {
        let mut entry = entry.map_err(to_fault)?;
        check_pax_records(&mut entry)?;
        // `git archive` leaves its commit in a global header.
        if entry.header().entry_type() == EntryType::XGlobalHeader {
            allowance.set(MAX_HEADERS);
            continue;
        }
        if entry.size() > MAX_UNPACKED {
            return Err(too_large());
        }
        allowance.set(entry.size() + MAX_HEADERS);
        add_entry(&mut entry, tree)?;
    }
    expect_only_zeros(input)
}

/// The input of the crate `tar`. That crate would load an extended header of any size into memory,
/// and would accept an archive without its end mark.
struct GuardedInput<'a> {
    input: &'a mut dyn Read,
    /// The bytes left for the current entry's content and the next entry's headers.
    allowance: &'a Cell<u64>,
}

impl Read for GuardedInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(buffer)?;
        if len == 0 && !buffer.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let left = self.allowance.get().checked_sub(len as u64);
        let too_large =
            || io::Error::other(format!("an entry's headers exceed {MAX_HEADERS} bytes"));
        self.allowance.set(left.ok_or_else(too_large)?);
        Ok(len)
    }
}

fn to_fault(error: io::Error) -> Fault {
    // The crate `tar` gives all its own errors this kind. Their text may contain a name.
    if error.kind() == io::ErrorKind::Other {
        let cause = quote_name(&error.to_string());
        return corrupt(format!("a header cannot be read: {cause}"));
    }
    read_error(&error, NO_ENTRY)
}

fn expect_only_zeros(input: &mut dyn Read) -> Result<(), Fault> {
    let mut buffer = [0; 4096];
    loop {
        // Reading on also lets the decompressor check its checksum.
        let len = input.read(&mut buffer).map_err(to_fault)?;
        if buffer[..len].iter().any(|b| *b != 0) {
            return Err(corrupt("there is data after the end of the archive"));
        }
        if len == 0 {
            return Ok(());
        }
    }
}

/// Rejects sparse files, and records on whose meaning tar readers disagree.
fn check_pax_records(entry: &mut Entry<impl Read>) -> Result<(), Fault> {
    let is_global = entry.header().entry_type() == EntryType::XGlobalHeader;
    let size = entry.header().entry_size().map_err(to_fault)?;
    let records = Vec::from_iter(
        entry
            .pax_extensions()
            .map_err(to_fault)?
            .into_iter()
            .flatten(),
    );
    // Some errors are normal: the crate cannot parse an extended attribute with a line break.
    if !records.is_empty() && records.iter().all(Result::is_err) {
        return Err(corrupt("an extended header cannot be read"));
    }
    for record in records.into_iter().flatten() {
        match record.key().unwrap_or_default() {
            "path" | "linkpath" | "size" if is_global => {
                return Err(corrupt("a global header gives all files one name or size"));
            }
            "size" if record.value().unwrap_or_default().parse() != Ok(size) => {
                return Err(corrupt("the two headers of a file give different sizes"));
            }
            key if key.starts_with("GNU.sparse.") => {
                let message = "the archive contains a sparse file";
                return Err(Fault::new(Code::SPECIAL_FILE_NOT_ALLOWED, message)
                    .hint("pack it again without --sparse"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks one file, directory or link, and adds it to the tree.
fn add_entry(entry: &mut Entry<impl Read>, tree: &mut Tree) -> Result<(), Fault> {
    let path = entry.path_bytes().into_owned();
    let name = quote_path(&path);
    let header = entry.header();
    // Tar readers disagree on whether bytes after a NUL belong to the path.
    let mut from_nul = header.as_old().name.iter().skip_while(|b| **b != 0);
    if header.path_bytes() == path && from_nul.any(|b| *b != 0) {
        let message = format!("{name} has a NUL byte in its name");
        return Err(packing_error(Code::PATH_ESCAPE, message));
    }

    let kind = header.entry_type();
    // Old tars mark a directory only by a slash at the end of its name.
    let is_directory = kind.is_dir() || (kind.is_file() && path.ends_with(b"/"));
    check_mode(header.mode().map_err(to_fault)?, &name, is_directory)?;
    if (is_directory || kind.is_symlink()) && entry.size() != 0 {
        let message = format!("{name} has content, which its type cannot have");
        return Err(corrupt(message));
    }

    let forbid = |code, what: &str| Err(packing_error(code, format!("{name} is {what}")));
    match kind {
        _ if is_directory => tree.add_directory(&path),
        EntryType::Regular | EntryType::Continuous => {
            tree.add_file(&path, entry.size(), entry).map(drop)
        }
        EntryType::Symlink => tree.add_link(&path, &entry.link_name_bytes().unwrap_or_default()),
        EntryType::Link => forbid(Code::LINK_NOT_ALLOWED, "a hard link to another file"),
        EntryType::GNUSparse => forbid(Code::SPECIAL_FILE_NOT_ALLOWED, "a sparse file"),
        _ => forbid(
            Code::SPECIAL_FILE_NOT_ALLOWED,
            "neither a file nor a directory",
        ),
    }
}
