//! Sends an agent what has changed for it: the desired state of its node (spec), and the routes
//! whose traffic it must count while a change is watched.

use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::nonce;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::NodeSpec;
use kctl_rollout::route_watches::{self, WatchVersion, WatchedChange, recent};
use kctl_state::desired::node_spec;

use super::handshake::ConnectedAgent;
use super::{AgentStream, SessionEnded};
use crate::api::probes;

/// The values that the agent got last, so that only changes are sent.
#[derive(Default)]
pub(super) struct LastSent {
    /// `None` at first, because the agent may still have watches from an earlier session.
    watches: Option<Vec<WatchVersion>>,
    spec: Option<SpecKey>,
    member_urls: Arc<[String]>,
    trusted_authorities: Arc<str>,
}

/// The parts of a spec that decide whether the agent must get it again.
#[derive(PartialEq, Eq)]
struct SpecKey {
    hash: String,
    /// The spec's generation, if it lets the node leave the cluster with its plugins. The hash does
    /// not cover that permission.
    released_at: Option<u64>,
}

impl AgentStream {
    /// Sends the agent the cluster's certificate authorities, if they changed.
    pub(super) async fn send_changed_trust(
        &self,
        authorities: &Arc<str>,
        last_sent: &mut LastSent,
    ) -> Result<(), SessionEnded> {
        if *authorities != last_sent.trusted_authorities {
            last_sent.trusted_authorities.clone_from(authorities);
            let trusted = authorities.to_string();
            self.send(ToAgent::Trust(pb::Trust { trusted })).await?;
        }
        Ok(())
    }

    /// Sends the agent the members, the routes to watch and its spec, each only if it changed.
    pub(super) async fn send_changes(
        &self,
        agent: &ConnectedAgent,
        urls: Arc<[String]>,
        last_sent: &mut LastSent,
    ) -> Result<(), SessionEnded> {
        if urls != last_sent.member_urls {
            self.send(ToAgent::Members(pb::Members {
                urls: urls.to_vec(),
            }))
            .await?;
            last_sent.member_urls = urls;
        }

        let node = &agent.handle.node;
        let Some(mut spec) = self.spec_if_present(node) else {
            return self.end_session_of_absent_node(agent).await;
        };

        // The agent must watch a change's routes before it makes the change. So the watches are
        // read after the spec, which makes them at least as new, and are sent before it.
        if let Some(watches) = self.take_changed_watches(node, last_sent) {
            self.send(ToAgent::WatchRoutes((&watches).into())).await?;
        }

        let key = SpecKey {
            hash: spec.hash(),
            released_at: spec.released.then_some(spec.generation),
        };
        if last_sent.spec.as_ref() != Some(&key) {
            if let Err(fault) = probes::unseal(&self.member.vault, &mut spec) {
                tracing::error!(%fault, %node, "cannot open the probes of an operation");
                return Err(SessionEnded);
            }
            self.send(ToAgent::Spec((&spec).into())).await?;
            last_sent.spec = Some(key);
        }
        Ok(())
    }

    /// Returns `None` if the node has left the cluster, or is ephemeral and presumed gone.
    fn spec_if_present(&self, node: &NodeId) -> Option<NodeSpec> {
        self.member.with_state(|state| {
            let is_present = state.nodes.get(node)?.silent_since().is_none();
            is_present.then(|| node_spec(state, node))
        })
    }

    /// The routes whose traffic the node has to count, unless this session has sent them already.
    /// Records them as sent.
    fn take_changed_watches(
        &self,
        node: &NodeId,
        last_sent: &mut LastSent,
    ) -> Option<RouteWatches> {
        let inventory = &self.member.inventory;
        self.member.with_state(|state| {
            let changes = inventory.with_fleet(|fleet| {
                // The leader still judges the routes of a change for ten minutes after it. A change
                // that is in both lists gets the fuller report of the second.
                let mut changes = recent::list_watches(state, fleet, node, self.member.now());
                changes.extend(route_watches::list_changes(state, fleet, node));
                changes
            });
            let versions = Some(changes.iter().map(WatchedChange::version).collect());
            if last_sent.watches == versions {
                return None;
            }
            last_sent.watches = versions;
            let watches = changes
                .iter()
                .map(|change| (change.key.clone(), change.build_selector()));
            Some(watches.collect())
        })
    }

    /// Ends the session, and tells the agent of a permanent node that it was decommissioned. An
    /// ephemeral node was only presumed gone: its agent reconnects and registers anew.
    async fn end_session_of_absent_node(&self, agent: &ConnectedAgent) -> Result<(), SessionEnded> {
        // The nonce is the random id of the agent's installation. Only that of an ephemeral node,
        // such as a pod, includes a group.
        let is_ephemeral = nonce::group(&agent.identity.nonce).is_some();
        if !is_ephemeral {
            let node = &agent.handle.node;
            let refused = pb::Refused {
                code: Code::NODE_DECOMMISSIONED.into(),
                message: format!("node {node} was decommissioned"),
            };
            self.send(ToAgent::Refused(refused)).await?;
        }
        Err(SessionEnded)
    }
}
