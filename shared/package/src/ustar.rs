//! Writes the plain ustar format of artifacts, in which the same files always give the same bytes.

use std::io::{self, Read, Write};

use ::tar::{EntryType, Header};

pub(super) const BLOCK: usize = 512;

/// A ustar header holds a path in two fields of these sizes.
const NAME_FIELD_LEN: usize = 100;

const PREFIX_FIELD_LEN: usize = 155;

/// (prefix, name) as a ustar header holds a path, or `None` if it cannot.
pub(super) fn split_ustar_path(path: &str) -> Option<(&str, &str)> {
    if path.len() <= NAME_FIELD_LEN {
        return Some(("", path));
    }
    // Split at the first `/` after which the name fits, which gives the shortest prefix.
    let (at, _) = path
        .match_indices('/')
        .find(|(at, _)| path.len() - at - 1 <= NAME_FIELD_LEN)?;
    (at <= PREFIX_FIELD_LEN).then(|| (&path[..at], &path[at + 1..]))
}

/// The only header that a file may have; `None` if the path is too long.
pub(super) fn canonical_header(path: &str, size: u64) -> Option<Header> {
    let (prefix, name) = split_ustar_path(path)?;
    let mut header = Header::new_ustar();
    let ustar = header.as_ustar_mut()?;
    ustar.name[..name.len()].copy_from_slice(name.as_bytes());
    ustar.prefix[..prefix.len()].copy_from_slice(prefix.as_bytes());
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(size);
    header.set_cksum();
    Some(header)
}

/// Writes an artifact. Each item of `files` is a path in the archive, a size and the content. The
/// caller has to sort them.
pub(super) fn write_files(
    files: impl Iterator<Item = io::Result<(String, u64, impl Read)>>,
    out: &mut impl Write,
) -> io::Result<()> {
    for file in files {
        let (path, size, content) = file?;
        out.write_all(
            canonical_header(&path, size)
                .ok_or(io::ErrorKind::InvalidFilename)?
                .as_bytes(),
        )?;
        io::copy(&mut content.take(size), out)?;
        out.write_all(&[0; BLOCK][..padding(size)])?;
    }
    // Two blocks of zeros end a tar archive.
    out.write_all(&[0; 2 * BLOCK])
}

/// The number of zeros after a file of this size.
pub(super) fn padding(size: u64) -> usize {
    (size.next_multiple_of(BLOCK as u64) - size) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_path_is_split_only_if_both_parts_fit() {
        let long = format!("{}/{}", "a".repeat(150), "b".repeat(100));
        assert_eq!(split_ustar_path(&long), Some((&long[..150], &long[151..])));
        for path in [
            format!("{}/{}", "a".repeat(160), "b"),
            format!("a/{}", "b".repeat(101)),
            "b".repeat(101),
        ] {
            assert_eq!(split_ustar_path(&path), None, "{path}");
        }
    }
}
