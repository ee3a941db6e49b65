//! Reads a zip, tar or tar.gz with a plugin's sources into a [`Tree`]. The first bytes tell the
//! kind.

use std::io::{self, BufReader, Read, Seek, SeekFrom};

use flate2::bufread::MultiGzDecoder;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{packing_error, quote_name, read_error};
use super::tree::Tree;
use super::ustar::BLOCK;
use super::{tar, zip};

/// The path for a read error that concerns the archive itself, and none of its entries.
pub(super) const NO_ENTRY: &str = "";
/// The set-user-id and set-group-id bits of a Unix mode.
pub(super) const SET_ID_BITS: u32 = 0o6000;

/// Reads all of an archive into the tree. `unpack_budget` is how many bytes it may still unpack to,
/// and is counted down.
///
/// # Errors
/// `NOT_AN_ARCHIVE`, `ARCHIVE_TRUNCATED`, `ARCHIVE_CORRUPT`, `ARCHIVE_TOO_LARGE`,
/// `ARCHIVE_ENCRYPTED`, `SPECIAL_FILE_NOT_ALLOWED`, `MODE_NOT_ALLOWED`, and those of the tree.
pub(super) fn read<R: Read + Seek>(
    mut input: R,
    tree: &mut Tree,
    unpack_budget: &mut u64,
) -> Result<(), Fault> {
    let mut head = [0; BLOCK];
    let len = fill(&mut input, &mut head).map_err(|e| read_error(&e, NO_ENTRY))?;
    input
        .seek(SeekFrom::Start(0))
        .map_err(|e| read_error(&e, NO_ENTRY))?;
    let head = &head[..len];
    match head {
        // A zip with entries, or an empty one.
        [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => {
            zip::read(&mut BufReader::new(input), tree, unpack_budget)
        }
        [0x1f, 0x8b, ..] => read_gzipped_tar(input, tree, unpack_budget),
        _ if len == BLOCK && tar::is_header(head) => tar::read(
            &mut BoundedReader {
                inner: BufReader::new(input),
                bytes_left: unpack_budget,
            },
            tree,
        ),
        _ => Err(not_an_archive(head)),
    }
}

fn read_gzipped_tar(
    input: impl Read,
    tree: &mut Tree,
    unpack_budget: &mut u64,
) -> Result<(), Fault> {
    let mut bounded = BoundedReader {
        inner: MultiGzDecoder::new(BufReader::new(input)),
        bytes_left: unpack_budget,
    };
    let mut first_block = [0; BLOCK];
    let len = fill(&mut bounded, &mut first_block).map_err(|e| read_error(&e, NO_ENTRY))?;
    let is_empty_tar = first_block == [0; BLOCK];
    let is_tar = len == BLOCK && (tar::is_header(&first_block) || is_empty_tar);
    if !is_tar {
        return Err(packing_error(
            Code::NOT_AN_ARCHIVE,
            "the compressed content is not a tar",
        ));
    }
    tar::read(&mut first_block.chain(bounded), tree)
}

/// Checks by its first bytes that a file is an archive that [`read`] knows.
///
/// # Errors
/// `NOT_AN_ARCHIVE`.
pub fn check_archive(bytes: &[u8]) -> Result<(), Fault> {
    let is_tar = bytes.get(..BLOCK).is_some_and(tar::is_header);
    let is_known = is_tar || bytes.starts_with(b"PK") || bytes.starts_with(b"\x1f\x8b");
    if is_known {
        Ok(())
    } else {
        Err(not_an_archive(bytes))
    }
}

fn not_an_archive(head: &[u8]) -> Fault {
    let known: &[(&[u8], &str)] = &[
        (b"BZh", "bzip2"),
        (b"\xfd7zXZ\0", "xz"),
        (b"\x28\xb5\x2f\xfd", "zstd"),
        (b"7z\xbc\xaf\x27\x1c", "7z"),
        (b"Rar!", "rar"),
    ];
    match known.iter().find(|(magic, _)| head.starts_with(magic)) {
        Some((_, name)) => Fault::new(
            Code::NOT_AN_ARCHIVE,
            format!("{name} archives are not supported"),
        )
        .hint("pack it again as .tar.gz or .zip"),
        None if head.is_empty() => packing_error(Code::NOT_AN_ARCHIVE, "the file is empty"),
        None => packing_error(Code::NOT_AN_ARCHIVE, "the file is neither a zip nor a tar"),
    }
}

pub(super) fn quote_path(path: &[u8]) -> String {
    quote_name(&String::from_utf8_lossy(path))
}

/// Rejects a file that is set-user-id or set-group-id. `name` is quoted for messages.
pub(super) fn check_mode(mode: u32, name: &str, is_directory: bool) -> Result<(), Fault> {
    // Shared directories often carry set-group-id; only a file's bit would ever take effect.
    if mode & SET_ID_BITS != 0 && !is_directory {
        let message = format!("{name} is set-user-id or set-group-id");
        return Err(packing_error(Code::MODE_NOT_ALLOWED, message));
    }
    Ok(())
}

/// Reads until the buffer is full or the input ends.
pub(super) fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(len) => filled += len,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

/// Yields at most `bytes_left` bytes; one more is an error of kind `FileTooLarge`.
#[derive(Debug)]
pub(super) struct BoundedReader<'a, R> {
    pub inner: R,
    pub bytes_left: &'a mut u64,
}

impl<R: Read> Read for BoundedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if *self.bytes_left == 0 {
            // Input that ends exactly at the limit is fine.
            return match self.inner.read(&mut [0])? {
                0 => Ok(0),
                _ => Err(io::ErrorKind::FileTooLarge.into()),
            };
        }
        let max_len = usize::try_from(*self.bytes_left)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let len = self.inner.read(&mut buffer[..max_len])?;
        *self.bytes_left -= len as u64;
        Ok(len)
    }
}
