//! The contents of a directory or archive: the names of all entries, and the content of files that may be the plugin's.
//!
//! Readers report each entry once, in their own order. The tree rejects what no honest archive has (two entries with
//! one name, files below a file or a link) and limits how much it keeps. Content beyond the budget is read, counted and
//! dropped, which is an error only if the file turns out to be the plugin's.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::error::{refused, shown};
use super::limits::{MAX_ENTRIES, MAX_FILE_BYTES, MAX_INNER, MAX_TOTAL_BYTES};
use super::{archive, go, path};

const BUFFER: usize = 64 * 1024;

#[derive(Debug)]
pub(super) enum Node {
    Directory,
    Link,
    File(Body),
}

#[derive(Debug)]
pub(super) enum Body {
    Kept(Vec<u8>),
    /// May be the plugin's, but exceeds a limit; with its size, as far as it was read.
    Dropped(u64),
    /// Cannot be the plugin's.
    Foreign,
}

#[derive(Debug)]
pub(super) struct Tree {
    pub nodes: BTreeMap<String, Node>,
    /// Directories that are links to others, whose files may also be in the tree under their real names.
    pub linked: BTreeSet<String>,
    entries: usize,
    /// Bytes that may still be kept of files below `kong/plugins`, of other Lua, of archives inside, and of Lua in
    /// directories of tests.
    left: [u64; 4],
    /// It keeps the files of a plugin in Go instead.
    is_for_executables: bool,
}

/// The budget in `left` that a file's content counts against; `None` for content that is not kept.
fn budget(path: &str) -> Option<usize> {
    // The outermost directory of an archive may be called anything, `test` too.
    let inner = path.split_once('/').map_or("", |(_, inner)| inner);
    if path::hidden(path) {
        None
    } else if path::is_in_ignored_dir(inner)
        && path::canonical(path).is_none_or(|c| path::is_in_ignored_dir(c.above))
    {
        // A rockspec may list it as a module.
        path.ends_with(".lua").then_some(3)
    } else if path::canonical(path).is_some() {
        Some(0)
    } else if path.ends_with(".lua")
        || path.ends_with(".rockspec")
        || path::native(path)
        || path::declaration(path)
    {
        Some(1)
    } else if path::archive(path) && path::parts(path).count() <= 2 {
        Some(2)
    } else {
        None
    }
}

impl Tree {
    pub fn new() -> Self {
        let left = [MAX_TOTAL_BYTES, MAX_TOTAL_BYTES, MAX_INNER, MAX_FILE_BYTES];
        Self {
            nodes: BTreeMap::new(),
            linked: BTreeSet::new(),
            entries: 0,
            left,
            is_for_executables: false,
        }
    }

    pub fn for_executables() -> Self {
        Self {
            is_for_executables: true,
            ..Self::new()
        }
    }

    pub fn is_built_rock(&self) -> bool {
        self.nodes.contains_key("rock_manifest")
    }

    /// Whether to read the content of a file in a directory. In an archive, everything is read to verify it.
    pub fn wants(path: &str) -> bool {
        matches!(budget(path), Some(0 | 1 | 3))
    }

    pub fn directory(&mut self, raw: &[u8]) -> Result<(), Fault> {
        let path = self.admit(raw)?;
        if path.is_empty() {
            return Ok(());
        }
        self.put(path, Node::Directory)
    }

    /// Adds a symbolic link. A link that leads out is always rejected, any other only if the plugin needs it.
    pub fn link(&mut self, raw: &[u8], target: &[u8]) -> Result<(), Fault> {
        let path = self.admit(raw)?;
        if path::leads_out(&path, target) {
            return Err(link_out(&path, &String::from_utf8_lossy(target)));
        }
        if path::canonical(&path).is_some_and(|c| !path::is_in_ignored_dir(c.above))
            && !path::hidden(&path)
        {
            return Err(link_inside(&path));
        }
        self.put(path, Node::Link)
    }

    /// Adds a file. Reads all of `content` and returns its length.
    pub fn file(&mut self, raw: &[u8], size: u64, content: &mut dyn Read) -> Result<u64, Fault> {
        let path = self.admit(raw)?;
        if self.is_for_executables {
            return self.executable(path, content);
        }
        let budget = budget(&path);
        let most = budget.map_or(0, |b| {
            let one = if b == 2 { MAX_INNER } else { MAX_FILE_BYTES };
            self.left[b].min(one)
        });

        let mut kept = Vec::new();
        let mut keep = budget.is_some() && size <= most;
        if keep {
            kept.reserve_exact(usize::try_from(size).unwrap_or(0));
        }

        let mut buffer = vec![0; BUFFER];
        let mut read = 0;
        loop {
            let n = content
                .read(&mut buffer)
                .map_err(|e| archive::unreadable(&e, &path))?;
            if n == 0 {
                break;
            }
            read += n as u64;
            keep &= read <= most;
            if keep {
                kept.extend_from_slice(&buffer[..n]);
            } else {
                kept = Vec::new();
            }
        }

        let body = match budget {
            None => Body::Foreign,
            Some(_) if !keep => Body::Dropped(read.max(size)),
            Some(b) => {
                self.left[b] -= read;
                Body::Kept(kept)
            }
        };
        self.put(path, Node::File(body))?;
        Ok(read)
    }

    /// Only the limit of the whole archive bounds what this keeps.
    fn executable(&mut self, path: String, content: &mut dyn Read) -> Result<u64, Fault> {
        let mut read = || -> io::Result<(u64, Body)> {
            let mut bytes = Vec::new();
            content.take(go::HEAD as u64).read_to_end(&mut bytes)?;
            if !go::is_kept(&path, &bytes) {
                return Ok((
                    bytes.len() as u64 + io::copy(content, &mut io::sink())?,
                    Body::Foreign,
                ));
            }
            content.read_to_end(&mut bytes)?;
            Ok((bytes.len() as u64, Body::Kept(bytes)))
        };

        let (size, body) = read().map_err(|e| archive::unreadable(&e, &path))?;
        self.put(path, Node::File(body)).map(|()| size)
    }

    /// Adds a file that was not read, because it is too large or its content does not matter.
    pub fn unread(&mut self, raw: &[u8], body: Body) -> Result<(), Fault> {
        let path = self.admit(raw)?;
        self.put(path, Node::File(body))
    }

    fn admit(&mut self, raw: &[u8]) -> Result<String, Fault> {
        self.entries += 1;
        Self::room(self.entries)?;
        path::clean(raw)
    }

    fn room(entries: usize) -> Result<(), Fault> {
        if entries <= MAX_ENTRIES {
            return Ok(());
        }
        Err(refused(
            Code::TOO_MANY_ENTRIES,
            format!("more than {MAX_ENTRIES} entries"),
        ))
    }

    fn put(&mut self, path: String, node: Node) -> Result<(), Fault> {
        if path.is_empty() {
            return Err(refused(
                Code::PATH_INVALID,
                "a file or link has an empty name",
            ));
        }
        self.put_directories_above(&path)?;
        Self::room(self.nodes.len() + 1)?;
        match (self.nodes.get(&path), &node) {
            (None, _) => drop(self.nodes.insert(path, node)),
            (Some(Node::Directory), Node::Directory) => {}
            _ => return Err(twice(&path)),
        }
        Ok(())
    }

    fn put_directories_above(&mut self, path: &str) -> Result<(), Fault> {
        for (at, _) in path.match_indices('/') {
            let above = &path[..at];
            match self.nodes.get(above) {
                Some(Node::Directory) => {}
                Some(Node::Link) => {
                    let message = format!("{} is below the link {}", shown(path), shown(above));
                    return Err(refused(Code::LINK_NOT_ALLOWED, message));
                }
                Some(Node::File(_)) => return Err(twice(above)),
                None => {
                    // Counted too: otherwise deep names would multiply the entries.
                    Self::room(self.nodes.len() + 1)?;
                    self.nodes.insert(above.to_owned(), Node::Directory);
                }
            }
        }
        Ok(())
    }
}

pub(super) fn twice(path: &str) -> Fault {
    refused(
        Code::DUPLICATE_PATH,
        format!("{} occurs twice", shown(path)),
    )
}

pub(super) fn link_out(path: &str, target: &str) -> Fault {
    let message = format!(
        "{} is a link to {}, outside of the plugin's sources",
        shown(path),
        shown(target)
    );
    refused(Code::LINK_NOT_ALLOWED, message)
}

pub(super) fn link_inside(path: &str) -> Fault {
    refused(
        Code::LINK_NOT_ALLOWED,
        format!("{} is a link, which a plugin must not contain", shown(path)),
    )
}
