//! Runs `nginx -t` on the prepared files, which finds a certificate or an include that has broken
//! since the last reload.
//!
//! Nodes reload one after the other, but run their preflights together. So a test during the
//! preflight shortens a rollout, if the reload follows soon enough to rely on it.

use std::time::Duration;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::ProcessTree;
use tokio::time::Instant;

use super::state::PassedTest;
use crate::Kong;

const VALID_FOR: Duration = Duration::from_secs(10);

impl Kong {
    /// Runs the test for the next call of [`Self::nginx_accepts`].
    pub(super) async fn test_nginx_ahead(&self, prepared: &KongEnv) {
        let Some(tree) = ProcessTree::of(self.node.prefix()) else {
            return;
        };
        let test = PassedTest {
            started_at: Instant::now(),
            master: tree.master,
            prepared_at: prepared.modified,
        };
        let has_passed = self.test_nginx(&tree).await;
        self.changes.record_nginx_test(has_passed.then_some(test));
    }

    pub(super) async fn nginx_accepts(&self, prepared: &KongEnv, tree: &ProcessTree) -> bool {
        let has_just_passed = self.changes.take_passed_nginx_test().is_some_and(|test| {
            test.started_at.elapsed() < VALID_FOR
                && test.master == tree.master
                && test.prepared_at == prepared.modified
        });
        has_just_passed || self.test_nginx(tree).await
    }

    async fn test_nginx(&self, tree: &ProcessTree) -> bool {
        let Ok(cli) = self.node.cli(Some(tree)) else {
            return false;
        };
        cli.nginx_accepts(tree, self.node.prefix(), self.node.limits.command)
            .await
    }
}
