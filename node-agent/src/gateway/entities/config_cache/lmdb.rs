//! Reads an LMDB file of a 64-bit machine without taking part in its locks, so that Kong never notices.
//!
//! LMDB does not overwrite the pages of its newest transaction. So what was read is consistent if the [`Version`] is still the
//! same afterwards. Every function returns `None` for a file that is not as expected.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use crate::guarded;

const MAGIC: u32 = 0xBEEF_C0DE;
const FORMAT: u32 = 1;
const PAGE_HEADER: usize = 16;
const NODE_HEADER: usize = 8;
/// Where the record of a database names its root page.
const ROOT: usize = 40;
/// The root of an empty database.
const NO_PAGE: u64 = u64::MAX;

/// Flags of a page.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
/// Flag of a node whose value is in pages of its own.
const OVERFLOWS: u16 = 1;

/// Limits for a file that changes while it is read.
const MAX_DEPTH: usize = 8;
const MAX_VALUE: usize = 64 << 20;

/// Identifies the content: the file's inode and its newest transaction.
pub type Version = (u64, u64);

#[derive(Debug)]
pub struct Snapshot {
    file: File,
    page_size: usize,
    /// Of the database that lists the named ones.
    root: u64,
    pub version: Version,
}

/// An entry of a page.
struct Node<'a> {
    key: &'a [u8],
    /// In a leaf, the size of the value. In a branch, the low half of the child's number.
    size: u32,
    flags: u16,
    /// The rest of the page.
    rest: &'a [u8],
}

impl Snapshot {
    pub fn open(path: &Path) -> Option<Self> {
        let file = guarded::open(path).ok()?;
        // The first two pages describe the last two transactions.
        let meta = |offset: u64| {
            let meta = read(&file, offset + PAGE_HEADER as u64, 136)?;
            let is_known = u32::from_ne_bytes(at(&meta, 0)?) == MAGIC
                && u32::from_ne_bytes(at(&meta, 4)?) == FORMAT;
            let page_size = u32::from_ne_bytes(at(&meta, 24)?);
            is_known.then_some((
                u64::from_ne_bytes(at(&meta, 128)?),
                u64::from_ne_bytes(at(&meta, 72 + ROOT)?),
                page_size,
            ))
        };
        let first @ (_, _, page_size) = meta(0)?;
        let (transaction, root, _) = first.max(meta(page_size.into())?);

        let version = (file.metadata().ok()?.ino(), transaction);
        Some(Self {
            file,
            page_size: page_size as usize,
            root,
            version,
        })
    }

    /// Calls `take` with the value of each key of `database` that begins with `prefix`.
    pub fn each_value(
        &self,
        database: &str,
        prefix: &str,
        take: &mut dyn FnMut(&[u8]),
    ) -> Option<()> {
        let mut root = None;
        self.walk(self.root, database.as_bytes(), 0, &mut |record| {
            root = root.or(at(record, ROOT))
        })?;
        self.walk(
            root.map_or(NO_PAGE, u64::from_ne_bytes),
            prefix.as_bytes(),
            0,
            take,
        )
    }

    fn walk(
        &self,
        number: u64,
        prefix: &[u8],
        depth: usize,
        take: &mut dyn FnMut(&[u8]),
    ) -> Option<()> {
        if number == NO_PAGE {
            return Some(());
        }
        let page = self
            .read(number, self.page_size)
            .filter(|_| depth < MAX_DEPTH)?;
        let nodes = nodes(&page)?;

        match u16::from_ne_bytes(at(&page, 10)?) & (BRANCH | LEAF) {
            LEAF => nodes
                .iter()
                .filter(|node| node.key.starts_with(prefix))
                .try_for_each(|node| {
                    take(&self.value(node)?);
                    Some(())
                }),
            BRANCH => {
                // A child has the keys from its own up to that of the next one. The first child's key does not count.
                let keys = || nodes.iter().skip(1).map(|node| node.key);
                let first = keys().take_while(|key| *key <= prefix).count();
                let last = keys()
                    .take_while(|key| *key <= prefix || key.starts_with(prefix))
                    .count();
                nodes.get(first..=last)?.iter().try_for_each(|node| {
                    self.walk(
                        u64::from(node.size) | u64::from(node.flags) << 32,
                        prefix,
                        depth + 1,
                        take,
                    )
                })
            }
            _ => None,
        }
    }

    fn value(&self, node: &Node<'_>) -> Option<Vec<u8>> {
        let size = node.size as usize;
        if node.flags & OVERFLOWS == 0 {
            return node.rest.get(..size).map(<[u8]>::to_vec);
        }
        Some(
            self.read(u64::from_ne_bytes(at(node.rest, 0)?), PAGE_HEADER + size)?
                .split_off(PAGE_HEADER),
        )
    }

    fn read(&self, page: u64, length: usize) -> Option<Vec<u8>> {
        read(&self.file, page.checked_mul(self.page_size as u64)?, length)
    }
}

fn nodes(page: &[u8]) -> Option<Vec<Node<'_>>> {
    let offsets = page.get(PAGE_HEADER..u16::from_ne_bytes(at(page, 12)?).into())?;
    let node = |offset: &[u8]| {
        let node = page.get(u16::from_ne_bytes(at(offset, 0)?).into()..)?;
        let (key, rest) = node
            .get(NODE_HEADER..)?
            .split_at_checked(u16::from_ne_bytes(at(node, 6)?).into())?;
        Some(Node {
            key,
            size: u32::from_ne_bytes(at(node, 0)?),
            flags: u16::from_ne_bytes(at(node, 4)?),
            rest,
        })
    };
    offsets.chunks(2).map(node).collect()
}

fn read(file: &File, offset: u64, length: usize) -> Option<Vec<u8>> {
    let mut bytes = (length <= MAX_VALUE).then(|| vec![0; length])?;
    file.read_exact_at(&mut bytes, offset).ok()?;
    Some(bytes)
}

fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
