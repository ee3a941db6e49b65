//! Waits for edits of a plugin's sources.
//!
//! It polls by path. Unlike inotify, that survives an editor that replaces a file, and it works in
//! a container whose sources are mounted from the host.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_client::{CliError, CommandOutcome};
use kctl_kong::installation::stamp;
use kctl_protocol::codes::Code;

const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Limits the wait for files to stop changing. A log file among the sources may never stop.
const MAX_SETTLING_POLLS: usize = 5;

pub struct Watcher {
    roots: Vec<PathBuf>,
    /// A hash of the files' metadata, from before the sources were last read.
    stamp: u64,
}

impl Watcher {
    pub fn new(sources: Vec<PathBuf>) -> CommandOutcome<Self> {
        if !sources.iter().any(|source| source.exists()) {
            return Err(CliError::usage(
                Code::SOURCE_UNREADABLE,
                "--watch needs a directory or a file on this machine",
                "check the path, or leave --watch out",
            ));
        }
        let roots = Vec::from_iter(sources.into_iter().map(root_of));
        let stamp = stamp(list_files(&roots));
        Ok(Self { roots, stamp })
    }

    /// Returns once files have changed, and have then stayed the same for a moment. An editor
    /// saves in several steps.
    pub async fn wait_for_edit(&mut self) {
        while !self.has_changed_after_pause().await {}
        for _ in 0..MAX_SETTLING_POLLS {
            if !self.has_changed_after_pause().await {
                return;
            }
        }
    }

    /// Whether any file has changed since the last call.
    async fn has_changed_after_pause(&mut self) -> bool {
        tokio::time::sleep(POLL_INTERVAL).await;
        let former = self.stamp;
        self.stamp = stamp(list_files(&self.roots));
        self.stamp != former
    }
}

/// The path to watch for a source. For a rockspec, that is its whole directory.
fn root_of(source: PathBuf) -> PathBuf {
    let is_rockspec = source
        .extension()
        .is_some_and(|ending| ending == "rockspec");
    match source.parent() {
        // The parent of a bare file name is empty, which `read_dir` rejects.
        Some(dir) if is_rockspec => Path::new(".").join(dir),
        _ => source,
    }
}

/// The files and directories below `roots`, without hidden ones such as `.git`.
fn list_files(roots: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = roots.to_vec();
    let mut directories = roots.to_vec();
    while let Some(dir) = directories.pop() {
        // A root may be a file, and a directory may just have been deleted.
        let Ok(entries) = fs::read_dir(dir) else {
            continue;
        };
        for entry in entries.flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            }
            files.push(entry.path());
        }
    }
    files.sort();
    files
}
