//! Watches the plugin servers of the running Kong.

use std::time::Duration;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessTree, plugin_servers};
use kctl_protocol::spec::Failure;
use tokio::time::Instant;

use crate::Kong;

/// Time between two checks. A server may log every connection.
pub(super) const INTERVAL: Duration = Duration::from_secs(3);

impl Kong {
    /// One failure for each server that is down. While servers may still be starting, the last
    /// result stands.
    pub(super) async fn server_outages(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Vec<Failure> {
        let mut last = self.runtime.server_outages().await;
        let is_due = last.checked_at.is_none_or(|at| at.elapsed() >= INTERVAL);
        if is_due && plugin_servers::start_time_left(tree).is_zero() {
            let directory = self.node.working_dir();
            let find =
                || plugin_servers::find_outages(prepared, tree, self.node.prefix(), &directory);
            let mut outages = find().await;
            // A server's last words may quote a value that the agent has yet to read.
            if outages.len() > last.failures.len() && self.read_secrets().await.is_some() {
                outages = find().await;
            }
            last.checked_at = Some(Instant::now());
            last.failures = outages.into_iter().map(|outage| outage.failure).collect();
        }
        last.failures.clone()
    }
}
