//! Deletes the sockets that a killed Kong has left in its prefix.
//!
//! nginx does not start while they exist. `kong start` deletes them, but Kong's systemd unit starts
//! nginx directly.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use kctl_host::guarded::GuardedPath;
use tokio::net::UnixStream;

use super::ProcessTree;

pub async fn remove_all(prefix: &Path) {
    if ProcessTree::of(prefix).is_some() {
        return;
    }
    // Kong 3.8 moved them into a directory of their own.
    for directory in [prefix.to_owned(), prefix.join("sockets")] {
        let entries = GuardedPath::inside(&directory).and_then(|place| place.entries());
        for entry in entries.unwrap_or_default() {
            if is_stale(&entry).await {
                remove(&entry);
            }
        }
    }
}

fn remove(socket: &GuardedPath) {
    let path = socket.real_path();
    match socket.check_writable().and_then(|()| socket.remove()) {
        Ok(()) => tracing::info!(socket = %path.display(), "deleted a stale socket"),
        Err(error) => {
            tracing::warn!(%error, socket = %path.display(), "cannot delete a stale socket")
        }
    }
}

/// Whether `entry` is a socket on which nothing listens.
async fn is_stale(entry: &GuardedPath) -> bool {
    entry
        .metadata()
        .is_ok_and(|found| found.file_type().is_socket())
        && UnixStream::connect(entry.pinned())
            .await
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}
