//! The first step of `kctl node adopt`: an agent uploads a plugin that this cluster did not install.

use std::time::Duration;

use kctl_admission::adopt;
use kctl_inventory::AgentRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::proto::v1;

use crate::api::{Api, request};

/// Time limit for an agent to pack and send a plugin.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);

impl Api {
    /// Has the agent upload a plugin that was found on the node, unless the catalogue has it, and
    /// waits for the release.
    pub(super) async fn collect_plugin(
        &self,
        node: &str,
        plugin: &str,
    ) -> Result<v1::CollectResponse, Fault> {
        let node = request::parse_node(node)?;
        let plugin = request::parse_plugin(plugin)?;
        let (digest, response) = self
            .publisher
            .view(|sources| adopt::plan(sources, &node, &plugin))?;
        let version = self.obtain_release(&node, &plugin, digest).await?;
        Ok(v1::CollectResponse {
            version,
            ..response
        })
    }

    /// Asks the agent to upload the release unless it is registered, and returns its version.
    async fn obtain_release(
        &self,
        node: &NodeId,
        plugin: &PluginName,
        digest: Digest,
    ) -> Result<String, Fault> {
        if self.release_version(&digest).is_none() {
            let request = AgentRequest::Collect {
                plugin: plugin.clone(),
                digest,
            };
            self.ask_agent(node, request)?;
        }

        let version = tokio::time::timeout(COLLECT_TIMEOUT, self.wait_for_release(&digest)).await;
        version.ok().flatten().ok_or_else(|| {
            Fault::new(
                Code::COLLECT_FAILED,
                format!("the agent of {node} did not send {plugin} within {COLLECT_TIMEOUT:?}"),
            )
            .hint("see the agent's log, then try again")
        })
    }

    fn release_version(&self, digest: &Digest) -> Option<String> {
        self.consensus
            .with_state(|state| Some(state.releases.get(digest)?.version.clone()))
    }

    /// Returns the release's version once it is registered; `None` if this member stops first.
    async fn wait_for_release(&self, digest: &Digest) -> Option<String> {
        let mut applied = self.consensus.watch_applied();
        loop {
            // Mark before the check, so that a release that arrives in between still wakes the
            // loop.
            applied.mark_unchanged();
            if let Some(version) = self.release_version(digest) {
                return Some(version);
            }
            applied.changed().await.ok()?;
        }
    }
}
