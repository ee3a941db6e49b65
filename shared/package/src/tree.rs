//! The in-memory copy of a directory or archive from which a plugin is packed: the names of all
//! entries, and the content of files that may be the plugin's.
//!
//! Readers report each entry once, in their own order. The tree rejects what no honest archive has
//! (two entries with one name, files below a file or a link) and limits how much it keeps. Content
//! beyond the budget is read, counted and dropped, which is an error only if the file turns out to
//! be the plugin's.
//!
//! For a plugin in Lua, each [`Category`] of files has its own budget. For a plugin in Go, the tree
//! has no budget, and drops only large files that cannot be part of a release.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{packing_error, quote_name, read_error};
use super::format::ExecutableFormat;
use super::limits::{MAX_ENTRIES, MAX_FILE_BYTES, MAX_INNER, MAX_TOTAL_BYTES};
use super::path;
use super::skipped::{SkippedEntries, SkippedEntry};

/// The path and content of each file.
pub(super) type Files = Vec<(String, Vec<u8>)>;
/// Pairs of the path at which a file is installed, and its path in the tree. An example is
/// `("handler.lua", "src/handler.lua")`.
pub(super) type Listing = Vec<(String, String)>;
const BUFFER: usize = 64 * 1024;

#[derive(Debug)]
pub(super) enum Node {
    Directory,
    Link,
    File(Body),
}

/// The content of a file, or why it was not kept.
#[derive(Debug)]
pub(super) enum Body {
    Kept(Vec<u8>),
    /// May be the plugin's, but exceeds a limit; with its size, as far as it was read.
    OverLimit(u64),
    /// Cannot be the plugin's.
    Irrelevant,
}

#[derive(Debug)]
pub(super) struct Tree {
    /// By normalized path from the root.
    pub nodes: BTreeMap<String, Node>,
    /// Directories that are links to others, whose files may also be in the tree under their real
    /// names.
    pub linked_dirs: BTreeSet<String>,
    /// The entries of a directory that could not be read, such as sockets. In an archive, such an
    /// entry is an error at once.
    pub skipped: SkippedEntries,
    /// How many entries the reader has reported. Unlike `nodes`, this counts repeated directories.
    entry_count: usize,
    /// The bytes that may still be kept, indexed by [`Category`].
    bytes_left: [u64; Category::ALL.len()],
    /// Whether it keeps the files of a plugin in Go, instead of those of a [`Category`].
    is_for_executables: bool,
}

/// The kinds of files whose content is kept. Each has its own budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Category {
    /// Any file below `kong/plugins`.
    Plugin,
    /// Lua, rockspecs, libraries and kctl.toml elsewhere.
    OtherCode,
    /// An archive inside the archive, such as the sources in a source rock.
    InnerArchive,
    /// Lua in tests and vendored trees. A rockspec may list it as a module.
    TestOrVendoredLua,
}

impl Category {
    const ALL: [Self; 4] = [
        Self::Plugin,
        Self::OtherCode,
        Self::InnerArchive,
        Self::TestOrVendoredLua,
    ];

    /// `None` for a file whose content is not kept.
    fn of(path: &str) -> Option<Self> {
        if path::is_hidden(path) {
            return None;
        }
        if is_test_or_vendored(path) {
            return path.ends_with(".lua").then_some(Self::TestOrVendoredLua);
        }
        if path::split_plugin_path(path).is_some() {
            return Some(Self::Plugin);
        }
        if is_code_or_metadata(path) {
            return Some(Self::OtherCode);
        }
        is_archive_near_top(path).then_some(Self::InnerArchive)
    }

    fn max_total_bytes(self) -> u64 {
        match self {
            Self::Plugin | Self::OtherCode => MAX_TOTAL_BYTES,
            Self::InnerArchive => MAX_INNER,
            // Few of these are ever packed, so all together get only the size of one file.
            Self::TestOrVendoredLua => MAX_FILE_BYTES,
        }
    }

    fn max_file_bytes(self) -> u64 {
        if self == Self::InnerArchive {
            MAX_INNER
        } else {
            MAX_FILE_BYTES
        }
    }
}

pub(super) fn is_code_or_metadata(path: &str) -> bool {
    path.ends_with(".lua")
        || path.ends_with(".rockspec")
        || path::is_native_library(path)
        || path::is_declaration(path)
}

/// Whether this is an archive at the top of the tree, or in one wrapping directory.
fn is_archive_near_top(path: &str) -> bool {
    path::is_archive(path) && path::parts(path).count() <= 2
}

/// Whether the path is below a directory of tests or vendored code. `repo/test/a.lua` is, but
/// `test/a.lua` and `repo/kong/plugins/test/a.lua` are not.
fn is_test_or_vendored(path: &str) -> bool {
    // The outermost directory of an archive may be called anything, `test` too.
    let inner = path.split_once('/').map_or("", |(_, inner)| inner);
    path::is_in_ignored_dir(inner) && !is_in_real_plugin(path)
}

/// Whether the path is in a `kong/plugins/NAME` outside of tests and vendored code. The plugin
/// itself and its subdirectories may have any name, even `test`.
fn is_in_real_plugin(path: &str) -> bool {
    path::split_plugin_path(path).is_some_and(|place| !path::is_in_ignored_dir(place.base_dir))
}

impl Tree {
    pub fn new() -> Self {
        Self {
            nodes: BTreeMap::new(),
            linked_dirs: BTreeSet::new(),
            skipped: SkippedEntries::default(),
            entry_count: 0,
            bytes_left: Category::ALL.map(Category::max_total_bytes),
            is_for_executables: false,
        }
    }

    pub fn for_executables() -> Self {
        Self {
            is_for_executables: true,
            ..Self::new()
        }
    }

    /// The tree path and content of each listed file whose content was kept.
    pub fn list_contents<'a>(
        &'a self,
        listing: &'a Listing,
    ) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        listing
            .iter()
            .filter_map(|(_, path)| match self.nodes.get(path)? {
                Node::File(Body::Kept(bytes)) => Some((path.as_str(), bytes.as_slice())),
                _ => None,
            })
    }

    /// LuaRocks writes a `rock_manifest` only into a rock whose files are at their installed paths.
    pub fn is_built_rock(&self) -> bool {
        self.nodes.contains_key("rock_manifest")
    }

    /// Whether the reader of a directory has to open this file. Readers of archives do not ask,
    /// because they read every file to verify the archive. An inner archive counts only inside
    /// another archive, so a directory's reader skips it.
    pub fn should_read(path: &str) -> bool {
        Category::of(path).is_some_and(|category| category != Category::InnerArchive)
    }

    pub fn add_directory(&mut self, raw_path: &[u8]) -> Result<(), Fault> {
        let path = self.count_and_normalize(raw_path)?;
        let is_root = path.is_empty();
        if is_root {
            return Ok(());
        }
        self.insert(path, Node::Directory)
    }

    /// Adds a symbolic link. Rejects one that leads out of the tree, or that would be packed with a
    /// plugin. Hidden files are never packed.
    pub fn add_link(&mut self, raw_path: &[u8], target: &[u8]) -> Result<(), Fault> {
        let path = self.count_and_normalize(raw_path)?;
        if path::leads_out(&path, target) {
            return Err(escaping_link_error(&path, &String::from_utf8_lossy(target)));
        }
        if is_in_real_plugin(&path) && !path::is_hidden(&path) {
            return Err(link_in_plugin_error(&path));
        }
        self.insert(path, Node::Link)
    }

    /// Adds a file. Reads all of `content` and returns its length; `size` is only what the source
    /// claims.
    pub fn add_file(
        &mut self,
        raw_path: &[u8],
        size: u64,
        content: &mut dyn Read,
    ) -> Result<u64, Fault> {
        let path = self.count_and_normalize(raw_path)?;
        if self.is_for_executables {
            // Only the limit of the whole archive bounds what this keeps.
            let (size, body) = read_go_file(&path, content).map_err(|e| read_error(&e, &path))?;
            self.insert(path, Node::File(body))?;
            return Ok(size);
        }
        let category = Category::of(&path);
        let max_bytes = category.map_or(0, |category| {
            self.bytes_left[category as usize].min(category.max_file_bytes())
        });

        let LimitedRead { bytes_read, kept } =
            read_and_keep_up_to(content, size, max_bytes).map_err(|e| read_error(&e, &path))?;
        let body = match (category, kept) {
            (None, _) => Body::Irrelevant,
            (Some(_), None) => Body::OverLimit(bytes_read.max(size)),
            (Some(category), Some(bytes)) => {
                self.bytes_left[category as usize] -= bytes_read;
                Body::Kept(bytes)
            }
        };
        self.insert(path, Node::File(body))?;
        Ok(bytes_read)
    }

    /// Adds a file that was not read, because it is too large or its content does not matter.
    pub fn add_unread_file(&mut self, raw_path: &[u8], body: Body) -> Result<(), Fault> {
        let path = self.count_and_normalize(raw_path)?;
        self.insert(path, Node::File(body))
    }

    pub fn add_skipped(&mut self, path: String, entry: SkippedEntry) -> Result<(), Fault> {
        self.entry_count += 1;
        Self::check_entry_count(self.entry_count)?;
        self.skipped.add(path, entry);
        Ok(())
    }

    fn count_and_normalize(&mut self, raw_path: &[u8]) -> Result<String, Fault> {
        self.entry_count += 1;
        Self::check_entry_count(self.entry_count)?;
        path::normalize(raw_path)
    }

    pub fn check_entry_count(entry_count: usize) -> Result<(), Fault> {
        if entry_count <= MAX_ENTRIES {
            return Ok(());
        }
        Err(packing_error(
            Code::TOO_MANY_ENTRIES,
            format!("more than {MAX_ENTRIES} entries"),
        ))
    }

    fn insert(&mut self, path: String, node: Node) -> Result<(), Fault> {
        if path.is_empty() {
            return Err(packing_error(
                Code::PATH_INVALID,
                "a file or link has an empty name",
            ));
        }
        self.insert_parents(&path)?;
        Self::check_entry_count(self.nodes.len() + 1)?;
        match (self.nodes.get(&path), &node) {
            (None, _) => {
                self.nodes.insert(path, node);
            }
            // `insert_parents` may have added the directory before its own entry came.
            (Some(Node::Directory), Node::Directory) => {}
            _ => return Err(duplicate_path_error(&path)),
        }
        Ok(())
    }

    /// Adds the directories above `path`, which an archive need not list.
    fn insert_parents(&mut self, path: &str) -> Result<(), Fault> {
        for (at, _) in path.match_indices('/') {
            let parent = &path[..at];
            match self.nodes.get(parent) {
                Some(Node::Directory) => {}
                Some(Node::Link) => {
                    let message = format!(
                        "{} is below the link {}",
                        quote_name(path),
                        quote_name(parent)
                    );
                    return Err(packing_error(Code::LINK_NOT_ALLOWED, message));
                }
                Some(Node::File(_)) => return Err(duplicate_path_error(parent)),
                None => {
                    // Counted too: otherwise deep names would multiply the entries.
                    Self::check_entry_count(self.nodes.len() + 1)?;
                    self.nodes.insert(parent.to_owned(), Node::Directory);
                }
            }
        }
        Ok(())
    }
}

struct LimitedRead {
    bytes_read: u64,
    /// The content, or `None` if it exceeds the limit.
    kept: Option<Vec<u8>>,
}

/// Reads all of `content`, but holds at most `max_bytes` in memory. The source may lie about
/// `claimed_size`, so the limit is checked again while reading.
fn read_and_keep_up_to(
    content: &mut dyn Read,
    claimed_size: u64,
    max_bytes: u64,
) -> io::Result<LimitedRead> {
    let mut kept: Option<Vec<u8>> = if claimed_size <= max_bytes {
        Some(Vec::with_capacity(
            usize::try_from(claimed_size).unwrap_or(0),
        ))
    } else {
        None
    };

    let mut buffer = vec![0; BUFFER];
    let mut bytes_read = 0;
    loop {
        let len = content.read(&mut buffer)?;
        if len == 0 {
            return Ok(LimitedRead { bytes_read, kept });
        }
        bytes_read += len as u64;
        if bytes_read > max_bytes {
            kept = None;
        }
        if let Some(bytes) = &mut kept {
            bytes.extend_from_slice(&buffer[..len]);
        }
    }
}

/// Reads all of `content`, and returns its length. Keeps every small file, because the plugin may
/// need it as data. Keeps a large file only if it is compiled, or one of kctl's own files.
fn read_go_file(path: &str, content: &mut dyn Read) -> io::Result<(u64, Body)> {
    let mut bytes = Vec::new();
    content.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    let is_large = bytes.len() as u64 > MAX_FILE_BYTES;
    if is_large && !is_compiled_or_kctl_file(path, &bytes) {
        let size = bytes.len() as u64 + io::copy(content, &mut io::sink())?;
        return Ok((size, Body::OverLimit(size)));
    }
    content.read_to_end(&mut bytes)?;
    Ok((bytes.len() as u64, Body::Kept(bytes)))
}

pub(super) fn duplicate_path_error(path: &str) -> Fault {
    packing_error(
        Code::DUPLICATE_PATH,
        format!("{} occurs twice", quote_name(path)),
    )
}

pub(super) fn escaping_link_error(path: &str, target: &str) -> Fault {
    let message = format!(
        "{} is a link to {}, outside of the plugin's sources",
        quote_name(path),
        quote_name(target)
    );
    packing_error(Code::LINK_NOT_ALLOWED, message)
}

pub(super) fn link_in_plugin_error(path: &str) -> Fault {
    packing_error(
        Code::LINK_NOT_ALLOWED,
        format!(
            "{} is a link, which a plugin must not contain",
            quote_name(path)
        ),
    )
}

/// Whether the file is compiled, or one of kctl's own files such as kctl.toml. `head` has its first
/// bytes.
pub fn is_compiled_or_kctl_file(path: &str, head: &[u8]) -> bool {
    !path::is_hidden(path) && (ExecutableFormat::of(head).is_some() || path::is_kctl_file(path))
}

/// Lists the modules of a built rock: the compiled ones below `lib`, and all files below `lua`.
pub(super) fn list_built_rock(tree: &Tree) -> Listing {
    let mut listing = list_files_below(tree, "lib/");
    listing.retain(|(module, _)| path::is_native_library(module));
    listing.extend(list_files_below(tree, "lua/"));
    listing
}

pub(super) fn list_files_below(tree: &Tree, prefix: &str) -> Listing {
    tree.nodes
        .iter()
        .filter(|(_, node)| matches!(node, Node::File(_)))
        .filter_map(|(path, _)| Some((path.strip_prefix(prefix)?.to_owned(), path.clone())))
        .collect()
}
