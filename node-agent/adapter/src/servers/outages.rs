//! Finds the plugin servers (processes of plugins in Go) of the running Kong that are down.

use std::time::Duration;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessTree, plugin_servers};
use kctl_protocol::spec::Failure;
use tokio::time::Instant;

use crate::node::KongNode;
use crate::secrets::SecretReader;

/// Time between two checks. Each connects to the servers, which may log every connection.
pub(crate) const INTERVAL: Duration = Duration::from_secs(3);

/// The last check for servers that are down.
#[derive(Debug, Default)]
pub(super) struct ServerOutages {
    checked_at: Option<Instant>,
    failures: Vec<Failure>,
}

impl ServerOutages {
    /// One failure for each server that is down. While servers may still be starting, the last
    /// result stands.
    pub(crate) async fn check(
        &mut self,
        node: &KongNode,
        secrets: &SecretReader,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Vec<Failure> {
        let is_due = self.checked_at.is_none_or(|at| at.elapsed() >= INTERVAL);
        if is_due && plugin_servers::start_time_left(tree).is_zero() {
            let directory = node.working_dir();
            let find = || plugin_servers::find_outages(prepared, tree, node.prefix(), &directory);
            let mut outages = find().await;
            // A new outage quotes the server's last output, which may contain a secret. So read
            // Kong's secrets, and build the messages again with those masked.
            if outages.len() > self.failures.len() && secrets.read().await.is_some() {
                outages = find().await;
            }
            self.checked_at = Some(Instant::now());
            self.failures = outages.into_iter().map(|outage| outage.failure).collect();
        }
        self.failures.clone()
    }
}
