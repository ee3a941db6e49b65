//! Runs `nginx -t` on the prepared files, which finds a certificate or an include that has broken
//! since the last reload.
//!
//! Nodes reload one after the other, but run their preflights together. So a test during the
//! preflight shortens a rollout, if the reload follows soon enough to rely on it.
#![allow(clippy::disallowed_methods, reason = "it measures the age of a test")]

use std::time::{Duration, SystemTime};

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessId, ProcessTree};
use tokio::time::Instant;

use super::ConfRenderer;
use crate::node::KongNode;

const VALID_FOR: Duration = Duration::from_secs(10);

/// A successful `nginx -t`. It counts only while `master` and `prepared_at` stay the same.
#[derive(Debug)]
pub(super) struct PassedTest {
    started_at: Instant,
    master: ProcessId,
    /// When `kong prepare` wrote the tested files.
    prepared_at: SystemTime,
}

impl ConfRenderer {
    /// Runs the test for the next call of [`Self::nginx_accepts`].
    pub(crate) async fn test_nginx_ahead(&self, prepared: &KongEnv) {
        let Some(tree) = ProcessTree::of(self.node.prefix()) else {
            return;
        };
        let test = PassedTest {
            started_at: Instant::now(),
            master: tree.master,
            prepared_at: prepared.modified,
        };
        let has_passed = test_nginx(&self.node, &tree).await;
        *self.passed_nginx_test.lock() = has_passed.then_some(test);
    }

    pub(crate) async fn nginx_accepts(&self, prepared: &KongEnv, tree: &ProcessTree) -> bool {
        let last_test = self.passed_nginx_test.lock().take();
        let has_just_passed = last_test.is_some_and(|test| {
            test.started_at.elapsed() < VALID_FOR
                && test.master == tree.master
                && test.prepared_at == prepared.modified
        });
        has_just_passed || test_nginx(&self.node, tree).await
    }
}

async fn test_nginx(node: &KongNode, tree: &ProcessTree) -> bool {
    let Ok(cli) = node.cli(Some(tree)) else {
        return false;
    };
    cli.nginx_accepts(tree, node.prefix(), node.limits.command)
        .await
}
