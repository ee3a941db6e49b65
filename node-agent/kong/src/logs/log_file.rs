//! Follows a log file across rotations, like `tail -F`, and finds the file behind the name of a
//! log in Kong's settings.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kctl_host::guarded::{self, GuardedPath};
use rustix::fs::fstatvfs;
use serde::{Deserialize, Serialize};

use crate::process::ProcessTree;
use crate::process::supervised::{self, Stream};

/// Some file systems reject writes while they still report this much free space.
const UNUSABLE_BYTES: u64 = 64 << 10;

/// The device and the inode of a file.
pub type FileId = (u64, u64);

/// A position in a log file that stays valid when the agent restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogMark {
    pub path: PathBuf,
    pub device: u64,
    pub inode: u64,
    pub offset: u64,
}

#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    current: Option<Cursor>,
    /// The file before the last rotation. nginx writes to it until it is told to reopen its logs.
    rotated: Option<Cursor>,
}

impl LogFile {
    /// Starts `max_unread` bytes before the end.
    pub fn near_end(path: &Path, max_unread: u64) -> Self {
        let mut log = Self {
            path: path.to_owned(),
            current: Cursor::open(path),
            rotated: None,
        };
        log.skip(max_unread);
        log
    }

    /// Starts at a remembered position, or at the beginning if the log was rotated since.
    pub fn at(mark: &LogMark) -> Self {
        let mut current = Cursor::open(&mark.path);
        if let Some(cursor) = current
            .as_mut()
            .filter(|cursor| cursor.id == (mark.device, mark.inode))
        {
            cursor.offset = mark.offset;
        }
        Self {
            path: mark.path.clone(),
            current,
            rotated: None,
        }
    }

    /// The current position. Without an open file, its numbers are zero, so that [`Self::at`]
    /// starts at the beginning.
    pub fn mark(&self) -> LogMark {
        let ((device, inode), offset) = self
            .current
            .as_ref()
            .map(|cursor| (cursor.id, cursor.offset))
            .unwrap_or_default();
        LogMark {
            path: self.path.clone(),
            device,
            inode,
            offset,
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Device and inode of the files that are being followed.
    pub fn ids(&self) -> impl Iterator<Item = FileId> {
        self.current
            .iter()
            .chain(&self.rotated)
            .map(|cursor| cursor.id)
    }

    /// Whether the output of nginx's `master` reaches this log, as far as the agent can tell.
    pub fn is_written_by(&self, master: i32) -> bool {
        // In a container, kctl itself copies Kong's standard streams into this file.
        if supervised::is_copy(&self.path) {
            return true;
        }
        let open: BTreeSet<_> = list_descriptors(master)
            .filter_map(|descriptor| file_id(&descriptor))
            .collect();
        // Without the right to see the master's files, trust the settings.
        let are_files_hidden = open.is_empty();
        self.ids().any(|id| are_files_hidden || open.contains(&id))
    }

    /// Whether `master` still writes to a former file of this log, which was deleted or replaced.
    /// Call it only if [`Self::is_written_by`] is false, to tell this cause from wrong settings and
    /// from a file that the agent may not read.
    pub fn is_lost_to(&self, master: i32) -> bool {
        let directory = self.path.parent().and_then(|dir| dir.canonicalize().ok());
        let Some((directory, name)) = directory.zip(self.path.file_name()) else {
            return false;
        };
        let path = directory.join(name);
        let has_opened_log = self.current.is_some();
        // A deleted file adds " (deleted)" to the path, and a rotated one its suffix.
        let path_bytes = path.as_os_str().as_bytes();
        list_descriptors(master)
            .filter_map(|descriptor| fs::read_link(descriptor).ok())
            .filter(|target| target.as_os_str().as_bytes().starts_with(path_bytes))
            // An equal path means another file only if the agent could open the log and compare it.
            // Otherwise it may be the right file, which the agent may not read.
            .any(|target| target != path || has_opened_log)
    }

    pub fn is_disk_full(&self) -> bool {
        let Some(Ok(disk)) = self.current.as_ref().map(|log| fstatvfs(&log.file)) else {
            return false;
        };
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        // A file system that is tiny, or reports no size, has little free space without being full.
        let is_mostly_used = disk.f_bavail < disk.f_blocks / 2;
        free_bytes < UNUSABLE_BYTES && is_mostly_used
    }

    /// The next whole lines, at most `limit` bytes of each file.
    pub fn read(&mut self, limit: u64) -> Vec<u8> {
        let mut text = Vec::new();
        self.read_into(limit, &mut text);
        text
    }

    /// As [`Self::read`], but appends to `text`.
    pub fn read_into(&mut self, limit: u64, text: &mut Vec<u8>) {
        self.refresh_cursors()
            .for_each(|cursor| cursor.read(limit, text));
    }

    /// Skips all but the last `max_unread` bytes of each file; returns the number of skipped bytes.
    pub fn skip(&mut self, max_unread: u64) -> u64 {
        let mut total = 0;
        for cursor in self.refresh_cursors() {
            let skipped = cursor.refresh_unread_bytes().saturating_sub(max_unread);
            cursor.offset += skipped;
            total += skipped;
        }
        total
    }

    /// Detects a rotation, and returns the files to read, oldest first.
    fn refresh_cursors(&mut self) -> impl Iterator<Item = &mut Cursor> {
        // Close the rotated file once it is deleted and read to its end, to free its disk space.
        self.rotated
            .take_if(|old| old.refresh_unread_bytes() == 0 && old.is_deleted());

        if let Some(new) = self.open_if_replaced() {
            self.rotated = self.current.replace(new);
        }
        self.rotated.iter_mut().chain(&mut self.current)
    }

    /// Opens the file at the log's path, unless it is the one that is open already.
    fn open_if_replaced(&self) -> Option<Cursor> {
        let current_id = self.current.as_ref().map(|cursor| cursor.id);
        if file_id(&self.path) == current_id {
            return None;
        }
        // Compare again, because the path may have changed since the check above.
        Cursor::open(&self.path).filter(|new| Some(new.id) != current_id)
    }
}

/// The file of the log that a setting names; `None` if Kong's master may not read it.
pub fn locate(prefix: &Path, name: &str) -> Option<PathBuf> {
    let path = supervised::readable_log_path(prefix.join(name));
    // In a container, kctl copies Kong's standard streams into files of its own.
    if supervised::is_copy(&path) {
        return Some(path);
    }
    let Some(tree) = ProcessTree::of(prefix) else {
        // Kong is down, so there is no master whose rights could be checked.
        return Some(path);
    };
    let is_master_root = tree.rights.user == 0;
    if is_master_root {
        Some(resolve_link_of_other_user(path))
    } else if tree.rights.is_denied(&path) {
        None
    } else {
        Some(path)
    }
}

/// The target of `path` if it leads through a symbolic link of another user, and otherwise `path`.
///
/// For example, the user `kong` links `logs/error.log` to a file that only root may read.
/// [`guarded::open`] refuses such a link. But a master that runs as root follows it and logs there,
/// so the agent has to open the target directly.
fn resolve_link_of_other_user(path: PathBuf) -> PathBuf {
    match GuardedPath::resolve(&path) {
        Ok(place) if place.has_foreign_link() => place.real_path(),
        _ => path,
    }
}

/// As [`locate`], for the Kong with this `master`. If the master may not read the log, the path is
/// empty, so a [`LogFile`] opens nothing and yields no lines.
///
/// Opening `/dev/stdout` would give the agent its own stream. Kong's is read from the copy that
/// `kctl node-agent run` writes, or else through `/proc`.
pub fn locate_for(master: i32, prefix: &Path, name: &str) -> PathBuf {
    let (stream, descriptor) = match name {
        "/dev/stdout" | "/dev/fd/1" | "/proc/self/fd/1" => (Stream::Output, 1),
        "/dev/stderr" | "/dev/fd/2" | "/proc/self/fd/2" | "stderr" => (Stream::Error, 2),
        _ => return locate(prefix, name).unwrap_or_default(),
    };
    stream
        .copy_path()
        .unwrap_or_else(|| format!("/proc/{master}/fd/{descriptor}").into())
}

fn list_descriptors(process: i32) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(format!("/proc/{process}/fd")).into_iter();
    entries.flatten().flatten().map(|entry| entry.path())
}

/// Identifies the file at `path`. Follows links.
pub fn file_id(path: &Path) -> Option<FileId> {
    fs::metadata(path)
        .ok()
        .map(|metadata| (metadata.dev(), metadata.ino()))
}

/// An open file, with the position up to which it was read.
#[derive(Debug)]
struct Cursor {
    file: File,
    id: FileId,
    offset: u64,
}

impl Cursor {
    fn open(path: &Path) -> Option<Self> {
        let file = guarded::open(path).ok()?;
        let metadata = file.metadata().ok()?;
        Some(Self {
            file,
            id: (metadata.dev(), metadata.ino()),
            offset: 0,
        })
    }

    fn is_deleted(&self) -> bool {
        self.file
            .metadata()
            .is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Returns how many bytes are left to read. Rewinds first if the file was truncated.
    fn refresh_unread_bytes(&mut self) -> u64 {
        let length = self
            .file
            .metadata()
            .map_or(self.offset, |metadata| metadata.len());
        if length < self.offset {
            self.offset = 0;
        }
        length - self.offset
    }

    /// Appends the whole lines among the next `limit` bytes to `text`.
    fn read(&mut self, limit: u64, text: &mut Vec<u8>) {
        let begin = text.len();
        let unread = self.refresh_unread_bytes();
        if unread == 0 || self.file.seek(SeekFrom::Start(self.offset)).is_err() {
            return;
        }
        text.reserve(usize::try_from(unread.min(limit)).unwrap_or(0));
        let reached_limit = (&self.file)
            .take(limit)
            .read_to_end(text)
            .is_ok_and(|count| count as u64 == limit);

        // Leave an unfinished line for the next call. If one line fills the whole limit, skip these
        // bytes, or the cursor would never advance.
        let complete_bytes = text[begin..]
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |at| at + 1);
        text.truncate(begin + complete_bytes);
        self.offset += if complete_bytes == 0 && reached_limit {
            limit
        } else {
            complete_bytes as u64
        };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_rotated_file_is_read_while_nginx_still_writes_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("error.log");
        let mut writer = File::create(&path).unwrap();
        let mut log = LogFile::near_end(&path, 0);
        fs::rename(&path, dir.path().join("error.log.1")).unwrap();
        fs::write(&path, "").unwrap();
        assert_eq!(log.read(100), b"");

        writer.write_all(b"late\nhal").unwrap();
        fs::write(&path, "new\n").unwrap();
        assert_eq!(log.read(100), b"late\nnew\n");
        writer.write_all(b"f\n").unwrap();
        assert_eq!(log.read(100), b"half\n");
    }

    #[test]
    fn a_line_beyond_the_limit_does_not_stop_the_reading() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut log = LogFile::near_end(file.path(), 0);
        fs::write(file.path(), "0123456789\nnext\n").unwrap();
        assert_eq!(log.read(10), b"");
        assert_eq!(log.read(10), b"\nnext\n");
    }
}
