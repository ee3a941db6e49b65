//! The first step of `kctl node adopt`, which puts a plugin under kctl's management.
//!
//! Agents report the *unmanaged copies* on their nodes: plugins that this cluster did not install.
//! The leader has one agent upload its copy as a release, and tells the client where else it is.

use std::time::Duration;

use kctl_inventory::AgentRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::FoundPlugin;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::maintenance::unknown_node;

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
        let group = self
            .consensus
            .with_state(|state| state.nodes.get(&node).map(|node| node.group.clone()));
        let group = group.ok_or_else(|| unknown_node(&node))?;
        let group_nodes: Vec<NodeId> = self
            .consensus
            .with_state(|state| state.nodes_of(&group).map(|(id, _)| id.clone()).collect());

        let (copy, digest) = self.find_adoptable_copy(&node, &plugin)?;

        // Adoption records one release, so all nodes that have the plugin need the same files.
        let mut nodes_with_plugin = Vec::new();
        for other in &group_nodes {
            let Some(other_copy) = self.find_unmanaged_copy(other, &plugin) else {
                continue;
            };
            if other_copy.digest != Some(digest) {
                return Err(copies_differ(&plugin, other, &node));
            }
            nodes_with_plugin.push(other.to_string());
        }

        let version = self.obtain_release(&node, &plugin, digest).await?;

        // The copy has an install method only if kctl placed it, for example with `--local`.
        let method = copy.placed.as_ref();
        Ok(v1::CollectResponse {
            digest: digest.to_string(),
            version,
            group: group.to_string(),
            everywhere: nodes_with_plugin.len() == group_nodes.len(),
            method: method.map_or("", Method::name).to_owned(),
            place: method.map_or("", Method::directory).to_owned(),
            make: method.is_some_and(Method::uses_make),
            set_nginx: copy.set_nginx,
            nodes: nodes_with_plugin,
        })
    }

    /// The node's unmanaged copy of the plugin and its digest, if it has files to adopt.
    fn find_adoptable_copy(
        &self,
        node: &NodeId,
        plugin: &PluginName,
    ) -> Result<(FoundPlugin, Digest), Fault> {
        let copy = self.find_unmanaged_copy(node, plugin).ok_or_else(|| {
            Fault::new(
                Code::NOTHING_TO_ADOPT,
                format!("{plugin} is not on node {node}, or was installed there by kctl"),
            )
            .hint(format!("kctl node get {node}"))
        })?;
        if copy.external {
            let message = format!(
                "{plugin} runs in a plugin server on node {node}, so it has no files to adopt"
            );
            return Err(Fault::new(Code::NOTHING_TO_ADOPT, message)
                .hint("if it is in Go: kctl plugin install ./EXECUTABLE --replace --all-nodes"));
        }
        if copy.dir.is_empty() && copy.digest.is_none() {
            let message = format!("{plugin} has no handler.lua on the Lua path of node {node}");
            return Err(
                Fault::new(Code::PATH_NOT_FOUND, message).hint("on that node: kctl doctor --local")
            );
        }
        let Some(digest) = copy.digest else {
            let message = format!(
                "kctl cannot read or pack the files of {plugin} in {} on node {node}",
                copy.dir
            );
            let lint = SuggestedCommand::new("plugin lint").arg(&copy.dir);
            return Err(
                Fault::new(Code::PATH_NOT_FOUND, message).hint(format!("on that node: {lint}"))
            );
        };
        Ok((copy, digest))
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

    /// The copy of the plugin that the node's agent found and this cluster did not install.
    fn find_unmanaged_copy(&self, node: &NodeId, plugin: &PluginName) -> Option<FoundPlugin> {
        self.inventory.with_fleet(|fleet| {
            let copies = &fleet.status(node)?.found;
            copies.iter().find(|copy| copy.plugin == *plugin).cloned()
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

fn copies_differ(plugin: &PluginName, other: &NodeId, node: &NodeId) -> Fault {
    let message = format!("{plugin} differs between the nodes {other} and {node}");
    let install = SuggestedCommand::new("plugin install")
        .arg(plugin)
        .arg("--replace")
        .all_nodes();
    Fault::new(Code::ADOPT_DIFFERS, message).hint(format!(
        "install one release on all nodes instead: {install}"
    ))
}
