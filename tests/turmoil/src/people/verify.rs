//! Checks that every node matches the results of the ended operations.

use std::collections::BTreeSet;

use kctl_protocol::digest::Digest;
use kctl_protocol::proto::v1::ListPluginsRequest;
use kctl_protocol::proto::v1::plugin_service_client::PluginServiceClient;

use super::{Person, Violation};
use crate::node::Node;
use crate::world::now_ms;

impl Person {
    /// Waits until every node, and the control plane's view of it, matches the results of the ended
    /// operations.
    pub(super) async fn wait_for_convergence(&mut self) -> Result<(), Violation> {
        let since = now_ms();
        loop {
            let listed = self.call(|channel| async {
                PluginServiceClient::new(channel)
                    .list(ListPluginsRequest {
                        group: "default".into(),
                    })
                    .await
            });
            let difference = match listed.await {
                Ok(list) => {
                    let plugin = list.plugins.iter().find(|p| p.name == self.plugin.as_str());
                    let digest = plugin.and_then(|p| p.digest.parse().ok());
                    self.find_difference(digest)
                }
                Err(fault) => Some(fault.to_string()),
            };
            match difference {
                None => return Ok(()),
                Some(difference) if self.is_overdue(since) => {
                    return Err(format!("convergence: {difference}"));
                }
                Some(_) => self.sleep_random(200..600).await,
            }
        }
    }

    /// Describes the first difference from the expected state. `reported` is the control plane's
    /// release.
    fn find_difference(&self, reported: Option<Digest>) -> Option<String> {
        let mut world = self.world();
        let installed = world.expectation(&self.plugin).installed;
        if reported != installed {
            return Some(format!(
                "{} is {reported:?} in the control plane's list, but operations left {installed:?}",
                self.plugin
            ));
        }
        let has_entities = world
            .entities
            .values()
            .any(|(plugin, _)| *plugin == self.plugin);
        if installed.is_none() && has_entities {
            return Some(format!(
                "{} was removed but still has entities",
                self.plugin
            ));
        }
        world
            .nodes
            .values()
            .find(|node| !self.has_converged(node, installed))
            .map(|node| {
                format!(
                    "{}: {} should be {installed:?}; stored {:?}, {node:?}",
                    node.name,
                    self.plugin,
                    node.stored_releases(&self.plugin)
                )
            })
    }

    /// Whether the node runs, lists and stores exactly `release`, or with `None` nothing of the
    /// plugin.
    fn has_converged(&self, node: &Node, release: Option<Digest>) -> bool {
        let loaded = node.kong.loaded.get(&self.plugin).copied().flatten();
        node.kong.is_up
            && loaded == release
            && node.kong.conf.listed.contains(&self.plugin) == release.is_some()
            && node.kong.conf == node.kong.prepared
            && node.stored_releases(&self.plugin) == BTreeSet::from_iter(release)
    }
}
