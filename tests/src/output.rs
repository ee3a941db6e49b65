//! Checks on the text that kctl prints or writes.

use crate::{Cluster, until};

/// Like `assert!(text.contains(part))`, but a failure shows the text.
#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

/// Waits until `kctl status` prints `part`, and returns all that it printed.
#[track_caller]
pub fn wait_for_status(cluster: &Cluster, part: &str) -> String {
    until(&format!("the status to show {part:?}"), || {
        let status = cluster.kctl(&["status"]).stdout;
        status.contains(part).then_some(status)
    })
}
