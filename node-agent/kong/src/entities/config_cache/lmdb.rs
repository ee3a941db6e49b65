//! Reads an LMDB file of a 64-bit machine without taking part in its locks, so that Kong never
//! notices.
//!
//! The file is an array of pages. The first two are meta pages, which describe the last two
//! transactions. Each names the root of a B+ tree that lists the named databases, and each of those
//! is a B+ tree too. Branch pages point to other pages, and leaf pages hold the values.
//!
//! LMDB does not overwrite the pages of its newest transaction. So what was read is consistent if
//! the [`CacheVersion`] is still the same afterwards. Every function returns `None` for a file that is
//! not as expected.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use kctl_host::guarded;

const MAGIC: u32 = 0xBEEF_C0DE;
const FORMAT: u32 = 1;
const PAGE_HEADER: usize = 16;
const NODE_HEADER: usize = 8;
/// Bytes of a meta page after its header.
const META_SIZE: usize = 136;
const ROOT_DEPTH: usize = 0;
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

/// Byte offsets of the fields that are read.
mod offset {
    // In the header of a page.
    pub const PAGE_FLAGS: usize = 10;
    pub const END_OF_NODE_POINTERS: usize = 12;
    // In a meta page, after its header.
    pub const MAGIC: usize = 0;
    pub const FORMAT: usize = 4;
    pub const PAGE_SIZE: usize = 24;
    pub const MAIN_DATABASE: usize = 72;
    pub const TRANSACTION: usize = 128;
    // In the record of a database.
    pub const ROOT_PAGE: usize = 40;
    // In the header of a node.
    pub const NODE_SIZE: usize = 0;
    pub const NODE_FLAGS: usize = 4;
    pub const KEY_LENGTH: usize = 6;
}

/// Identifies the content: the file's inode and its newest transaction.
pub type CacheVersion = (u64, u64);

#[derive(Debug)]
pub struct Snapshot {
    file: File,
    page_size: usize,
    /// The root page of the main database, which lists the named ones.
    root: u64,
    pub version: CacheVersion,
}

/// An entry of a page.
struct Node<'a> {
    key: &'a [u8],
    /// In a leaf, the size of the value. In a branch, the low 32 bits of the child's page number.
    size: u32,
    flags: u16,
    /// The rest of the page.
    rest: &'a [u8],
}

impl<'a> Node<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let key_length = u16_at(bytes, offset::KEY_LENGTH)?;
        let (key, rest) = bytes
            .get(NODE_HEADER..)?
            .split_at_checked(key_length.into())?;
        Some(Self {
            key,
            size: u32_at(bytes, offset::NODE_SIZE)?,
            flags: u16_at(bytes, offset::NODE_FLAGS)?,
            rest,
        })
    }

    /// In a branch, the flags hold the upper 16 bits of the child's 48-bit page number.
    fn child_page(&self) -> u64 {
        u64::from(self.size) | u64::from(self.flags) << 32
    }
}

/// Ordered by transaction, so the greater one is newer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MetaPage {
    transaction: u64,
    root: u64,
    page_size: u32,
}

impl MetaPage {
    fn read(file: &File, position: u64) -> Option<Self> {
        let bytes = read_at(file, position + PAGE_HEADER as u64, META_SIZE)?;
        if u32_at(&bytes, offset::MAGIC)? != MAGIC || u32_at(&bytes, offset::FORMAT)? != FORMAT {
            return None;
        }
        Some(Self {
            transaction: u64_at(&bytes, offset::TRANSACTION)?,
            root: u64_at(&bytes, offset::MAIN_DATABASE + offset::ROOT_PAGE)?,
            page_size: u32_at(&bytes, offset::PAGE_SIZE)?,
        })
    }
}

impl Snapshot {
    pub fn open(path: &Path) -> Option<Self> {
        let file = guarded::open(path).ok()?;
        let first = MetaPage::read(&file, 0)?;
        let page_size = first.page_size;
        let second = MetaPage::read(&file, page_size.into())?;
        let newest = first.max(second);

        let version = (file.metadata().ok()?.ino(), newest.transaction);
        Some(Self {
            file,
            page_size: page_size as usize,
            root: newest.root,
            version,
        })
    }

    /// Calls `visit` with the value of each key of `database` that begins with `prefix`.
    pub fn for_each_value(
        &self,
        database: &str,
        prefix: &str,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<()> {
        let root = self.find_root_page(database)?;
        self.walk(root, prefix.as_bytes(), ROOT_DEPTH, visit)
    }

    /// The root of the first database whose name begins with `database`. An exact match sorts
    /// first. Without any match, it is the root of an empty database.
    fn find_root_page(&self, database: &str) -> Option<u64> {
        let mut root_page: Option<u64> = None;
        self.walk(self.root, database.as_bytes(), ROOT_DEPTH, &mut |record| {
            if root_page.is_none() {
                root_page = u64_at(record, offset::ROOT_PAGE);
            }
        })?;
        Some(root_page.unwrap_or(NO_PAGE))
    }

    /// Visits the values below one page whose keys begin with `prefix`.
    fn walk(
        &self,
        page_number: u64,
        prefix: &[u8],
        depth: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<()> {
        if page_number == NO_PAGE {
            return Some(());
        }
        if depth >= MAX_DEPTH {
            return None;
        }
        let page = self.read_from_page(page_number, self.page_size)?;
        let nodes = parse_nodes(&page)?;

        match u16_at(&page, offset::PAGE_FLAGS)? & (BRANCH | LEAF) {
            LEAF => {
                for node in nodes.iter().filter(|node| node.key.starts_with(prefix)) {
                    visit(&self.read_value(node)?);
                }
            }
            BRANCH => {
                for node in children_with_prefix(&nodes, prefix)? {
                    self.walk(node.child_page(), prefix, depth + 1, visit)?;
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn read_value(&self, node: &Node<'_>) -> Option<Vec<u8>> {
        let size = node.size as usize;
        if node.flags & OVERFLOWS == 0 {
            return node.rest.get(..size).map(<[u8]>::to_vec);
        }
        let overflow_page = u64_at(node.rest, 0)?;
        let mut bytes = self.read_from_page(overflow_page, PAGE_HEADER + size)?;
        Some(bytes.split_off(PAGE_HEADER))
    }

    fn read_from_page(&self, page: u64, length: usize) -> Option<Vec<u8>> {
        read_at(&self.file, page.checked_mul(self.page_size as u64)?, length)
    }
}

/// The nodes of a branch page whose children can have keys with the prefix.
///
/// A node's key is the lower bound of its child, and the first node has none. With the keys
/// `[none, "b", "pa", "x"]`, the prefix `p` can occur below `"b"` and `"pa"`.
fn children_with_prefix<'a>(nodes: &'a [Node<'a>], prefix: &[u8]) -> Option<&'a [Node<'a>]> {
    let bounds = nodes.iter().skip(1).map(|node| node.key);
    // The number of bounds up to a key is the index of the child that holds the key.
    let first = bounds.clone().take_while(|key| *key <= prefix).count();
    let last = bounds
        .take_while(|key| *key <= prefix || key.starts_with(prefix))
        .count();
    nodes.get(first..=last)
}

/// After its header, a page has a 16-bit pointer to each of its nodes, in the order of their keys.
fn parse_nodes(page: &[u8]) -> Option<Vec<Node<'_>>> {
    let end = u16_at(page, offset::END_OF_NODE_POINTERS)?;
    page.get(PAGE_HEADER..end.into())?
        .chunks(size_of::<u16>())
        .map(|pointer| Node::parse(page.get(u16_at(pointer, 0)?.into()..)?))
        .collect()
}

fn read_at(file: &File, position: u64, length: usize) -> Option<Vec<u8>> {
    if length > MAX_VALUE {
        return None;
    }
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, position).ok()?;
    Some(bytes)
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}
