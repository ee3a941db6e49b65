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
        for entry in GuardedPath::inside(&directory)
            .and_then(|place| place.entries())
            .unwrap_or_default()
        {
            if !is_stale(&entry).await {
                continue;
            }
            let socket = entry.real_path();
            match entry.check_writable().and_then(|()| entry.remove()) {
                Ok(()) => tracing::info!(socket = %socket.display(), "deleted a stale socket"),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        socket = %socket.display(),
                        "cannot delete a stale socket"
                    )
                }
            }
        }
    }
}

async fn is_stale(entry: &GuardedPath) -> bool {
    entry
        .metadata()
        .is_ok_and(|found| found.file_type().is_socket())
        && UnixStream::connect(entry.pinned())
            .await
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}
