//! Reads an untrusted tar with a plugin's sources into a [`Tree`].
//!
//! Reads ustar, GNU and pax headers itself, block by block. Common readers load extended headers of
//! any size into memory, and silently resolve contradictions that must be an error here.

use std::io::Read;

use ::tar::{EntryType, Header};
use kctl_protocol::fault::Fault;

use kctl_protocol::codes::Code;

use super::archive::{SET_ID_BITS, fill};
use super::error::{corrupt, packing_error, quote_name, read_error, too_large, truncated};
use super::limits::MAX_UNPACKED;
use super::tree::Tree;

const BLOCK: usize = 512;
const END_MARK: [u8; BLOCK] = [0; BLOCK];
const CHECKSUM_FIELD: std::ops::Range<usize> = 148..156;
/// Bytes of one extended header: paths and attributes of one file, with room to spare.
const MAX_EXTENSION: u64 = 256 * 1024;

/// The path for a [`read_error`] that concerns no file of the archive.
const NO_ENTRY: &str = "";

/// Whether this is a tar header: its checksum is right.
pub(super) fn is_header(block: &[u8]) -> bool {
    if block.len() != BLOCK || block.iter().all(|b| *b == 0) {
        return false;
    }
    Header::from_byte_slice(block)
        .cksum()
        .is_ok_and(|stored| stored == compute_checksum(block))
}

/// Sums the bytes of a header. The checksum field itself counts as blanks.
fn compute_checksum(block: &[u8]) -> u32 {
    let before = &block[..CHECKSUM_FIELD.start];
    let blanks = CHECKSUM_FIELD.map(|_| &b' ');
    let after = &block[CHECKSUM_FIELD.end..];
    let bytes = before.iter().chain(blanks).chain(after);
    bytes.map(|byte| u32::from(*byte)).sum()
}

/// The fields that extended headers (pax or GNU) set for the next entry, such as a long path.
#[derive(Debug, Default)]
struct Overrides {
    path: Option<Vec<u8>>,
    target: Option<Vec<u8>>,
    size: Option<u64>,
    /// An extended header was read, so an entry must follow.
    is_pending: bool,
}

/// Reads to the end of the input: only padding may follow the archive.
pub(super) fn read(input: &mut dyn Read, tree: &mut Tree) -> Result<(), Fault> {
    let mut overrides = Overrides::default();
    loop {
        let block = read_header_block(input)?;
        if block == END_MARK {
            return if overrides.is_pending {
                Err(corrupt("an extended header belongs to no file"))
            } else {
                expect_only_zeros(input)
            };
        }

        if !is_header(&block) {
            return Err(corrupt("a header has a wrong checksum"));
        }
        let header = Header::from_byte_slice(&block);
        let size = header
            .entry_size()
            .map_err(|_| corrupt("a header has no valid size"))?;
        match header.entry_type() {
            EntryType::XGlobalHeader => check_global_header(&read_extended_header(input, size)?)?,
            EntryType::XHeader => {
                apply_pax_header(&read_extended_header(input, size)?, &mut overrides)?;
                overrides.is_pending = true;
            }
            EntryType::GNULongName => {
                let path = strip_trailing_nul(read_extended_header(input, size)?);
                set_once(&mut overrides.path, path)?;
                overrides.is_pending = true;
            }
            EntryType::GNULongLink => {
                let target = strip_trailing_nul(read_extended_header(input, size)?);
                set_once(&mut overrides.target, target)?;
                overrides.is_pending = true;
            }
            kind => {
                read_entry(input, header, kind, size, overrides, tree)?;
                overrides = Overrides::default();
            }
        }
    }
}

fn read_header_block(input: &mut dyn Read) -> Result<[u8; BLOCK], Fault> {
    let mut block = [0; BLOCK];
    match fill(input, &mut block).map_err(|e| read_error(&e, NO_ENTRY))? {
        BLOCK => Ok(block),
        0 => Err(truncated("its list of files (there is no end mark)")),
        _ => Err(truncated("a header")),
    }
}

fn expect_only_zeros(input: &mut dyn Read) -> Result<(), Fault> {
    let mut buffer = [0; 4096];
    loop {
        // Reading on also lets the decompressor check its checksum.
        let n = fill(input, &mut buffer).map_err(|e| read_error(&e, NO_ENTRY))?;
        if buffer[..n].iter().any(|b| *b != 0) {
            return Err(corrupt("there is data after the end of the archive"));
        }
        if n == 0 {
            return Ok(());
        }
    }
}

/// Checks one file, directory or link, and adds it to the tree.
fn read_entry(
    input: &mut dyn Read,
    header: &Header,
    kind: EntryType,
    size: u64,
    overrides: Overrides,
    tree: &mut Tree,
) -> Result<(), Fault> {
    let path = match overrides.path {
        Some(path) => path,
        None => read_name(header)?,
    };

    if overrides.size.is_some_and(|pax_size| pax_size != size) {
        return Err(corrupt(format!("{} has two sizes", quote_path(&path))));
    }
    // Old tars mark a directory only by a slash at the end of its name.
    let is_directory = kind.is_dir() || (kind.is_file() && path.ends_with(b"/"));
    check_mode(header, &path, is_directory)?;
    let must_be_empty = is_directory || kind == EntryType::Symlink;
    if must_be_empty && size != 0 {
        return Err(corrupt(format!(
            "{} has content, which its type cannot have",
            quote_path(&path)
        )));
    }

    match kind {
        _ if is_directory => tree.add_directory(&path),
        EntryType::Regular | EntryType::Continuous => read_file(input, &path, size, tree),
        EntryType::Symlink => {
            let target = match overrides.target {
                Some(target) => target,
                None => header
                    .link_name_bytes()
                    .map(|t| t.into_owned())
                    .unwrap_or_default(),
            };
            tree.add_link(&path, &target)
        }
        _ => Err(forbidden_type_error(kind, &path)),
    }
}

fn check_mode(header: &Header, path: &[u8], is_directory: bool) -> Result<(), Fault> {
    let mode = header
        .mode()
        .map_err(|_| corrupt(format!("{} has no valid mode", quote_path(path))))?;
    // Shared directories often carry set-group-id; only a file's bit would ever take effect.
    if mode & SET_ID_BITS != 0 && !is_directory {
        return Err(packing_error(
            Code::MODE_NOT_ALLOWED,
            format!("{} is set-user-id or set-group-id", quote_path(path)),
        ));
    }
    Ok(())
}

fn forbidden_type_error(kind: EntryType, path: &[u8]) -> Fault {
    let path = quote_path(path);
    let special_file =
        |what: &str| packing_error(Code::SPECIAL_FILE_NOT_ALLOWED, format!("{path} is {what}"));
    match kind {
        EntryType::Link => packing_error(
            Code::LINK_NOT_ALLOWED,
            format!("{path} is a hard link to another file"),
        ),
        EntryType::Char | EntryType::Block => special_file("a device"),
        EntryType::Fifo => special_file("a pipe"),
        EntryType::GNUSparse => special_file("a sparse file"),
        other => special_file(&format!(
            "of the unknown type {:?}",
            char::from(other.as_byte())
        )),
    }
}

fn quote_path(path: &[u8]) -> String {
    quote_name(&String::from_utf8_lossy(path))
}

/// Adds a file's content to the tree, and skips the padding up to the next block.
fn read_file(input: &mut dyn Read, path: &[u8], size: u64, tree: &mut Tree) -> Result<(), Fault> {
    let ends_early = || truncated(&quote_path(path));
    if size > MAX_UNPACKED {
        return Err(too_large());
    }
    let bytes_read = tree.add_file(path, size, &mut input.take(size))?;
    if bytes_read < size {
        return Err(ends_early());
    }

    let padding_len = super::ustar::padding(size);
    let padding_read =
        fill(input, &mut [0; BLOCK][..padding_len]).map_err(|e| read_error(&e, NO_ENTRY))?;
    if padding_read < padding_len {
        return Err(ends_early());
    }
    Ok(())
}

/// Reads the path from the header itself. Rejects bytes after a NUL, because tar readers disagree
/// on whether they belong to the path.
fn read_name(header: &Header) -> Result<Vec<u8>, Fault> {
    let field = &header.as_old().name;
    let end = field.iter().position(|b| *b == 0).unwrap_or(field.len());
    if field[end..].iter().any(|b| *b != 0) {
        let name = quote_path(&field[..end]);
        return Err(packing_error(
            Code::PATH_ESCAPE,
            format!("{name} has a NUL byte in its name"),
        ));
    }
    Ok(header.path_bytes().into_owned())
}

fn read_extended_header(input: &mut dyn Read, size: u64) -> Result<Vec<u8>, Fault> {
    if size > MAX_EXTENSION {
        return Err(corrupt(format!(
            "an extended header has {size} bytes, but at most {MAX_EXTENSION} are allowed"
        )));
    }
    let mut bytes = vec![0; (size as usize).next_multiple_of(BLOCK)];
    if fill(input, &mut bytes).map_err(|e| read_error(&e, NO_ENTRY))? < bytes.len() {
        return Err(truncated("an extended header"));
    }
    bytes.truncate(size as usize);
    Ok(bytes)
}

/// GNU ends a long name with one NUL.
fn strip_trailing_nul(mut name: Vec<u8>) -> Vec<u8> {
    if name.last() == Some(&0) {
        name.pop();
    }
    name
}

fn set_once<T>(slot: &mut Option<T>, value: T) -> Result<(), Fault> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(corrupt(
            "two extended headers set the same field of one file",
        )),
    }
}

/// (key, value)
type Record<'a> = (&'a [u8], &'a [u8]);

/// Parses records such as `14 path=a.lua\n`. The number is the length of the whole record.
fn parse_pax_records(mut bytes: &[u8]) -> Result<Vec<Record<'_>>, Fault> {
    let bad = || corrupt("an extended header cannot be read");
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let space = bytes.iter().position(|b| *b == b' ').ok_or_else(bad)?;
        let length = std::str::from_utf8(&bytes[..space])
            .ok()
            .and_then(|n| n.parse().ok())
            .ok_or_else(bad)?;
        let record = bytes
            .get(space + 1..length)
            .and_then(|r| r.strip_suffix(b"\n"))
            .ok_or_else(bad)?;
        let equals = record.iter().position(|b| *b == b'=').ok_or_else(bad)?;
        records.push((&record[..equals], &record[equals + 1..]));
        bytes = &bytes[length..];
    }
    Ok(records)
}

fn reject_sparse(key: &[u8]) -> Result<(), Fault> {
    if key.starts_with(b"GNU.sparse.") {
        return Err(Fault::new(
            Code::SPECIAL_FILE_NOT_ALLOWED,
            "the archive contains a sparse file",
        )
        .hint("pack it again without --sparse"));
    }
    Ok(())
}

fn apply_pax_header(bytes: &[u8], overrides: &mut Overrides) -> Result<(), Fault> {
    for (key, value) in parse_pax_records(bytes)? {
        reject_sparse(key)?;
        match key {
            b"path" => set_once(&mut overrides.path, value.to_vec())?,
            b"linkpath" => set_once(&mut overrides.target, value.to_vec())?,
            b"size" => {
                let size = std::str::from_utf8(value).ok().and_then(|n| n.parse().ok());
                set_once(
                    &mut overrides.size,
                    size.ok_or_else(|| corrupt("an extended header has no valid size"))?,
                )?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// A header for all files that follow: `git archive` leaves its commit there. It may not rename or
/// resize them.
fn check_global_header(bytes: &[u8]) -> Result<(), Fault> {
    for (key, _) in parse_pax_records(bytes)? {
        reject_sparse(key)?;
        if matches!(key, b"path" | b"linkpath" | b"size") {
            return Err(corrupt("a global header gives all files one name or size"));
        }
    }
    Ok(())
}
