//! What a person should know before an operation changes anything.

use std::collections::BTreeSet;

use kctl_shared::attention::names;
use kctl_shared::level::Level;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{KongRole, KongState, Runtime};

use super::ViewSources;
use crate::rollout::clones;
use crate::rollout::fleet::Liveness;
use crate::state::operation::{Operation, OperationKind};

impl ViewSources<'_> {
    /// A sentence about the nodes that the operation will wait for, one for each clone, and one for each check that
    /// cannot be made.
    pub fn warnings(&self, operation: &Operation) -> Vec<String> {
        let mut nodes = operation.nodes();
        nodes.retain(|node| {
            !operation.phase.has_ended() && !operation.interventions.excused.contains_key(node)
        });
        let is_silent = |node: &&NodeId| {
            matches!(
                self.fleet.liveness(node, self.now),
                Liveness::Suspect | Liveness::Lost
            )
        };
        let silent: Vec<_> = nodes.iter().filter(is_silent).map(NodeId::as_str).collect();

        let id = if self.state.operations.contains_key(&operation.id) {
            &operation.id
        } else {
            &OperationId::new("ID")
        };
        let then = match operation.kind {
            OperationKind::Remove => "without a time limit".into(),
            _ => format!(
                "for {} s, then counts that as a failure",
                operation.policy.node_deadline_ms / 1000
            ),
        };
        let lost = silent.first().map(|first| {
            format!(
                "{}: the agent does not report (NODE_LOST). The {} waits {then}. To go on without the node once it has \
                 started: kctl operation excuse {id} --node {first} -m REASON",
                names(&silent),
                operation.kind.as_str()
            )
        });

        let cloned = nodes
            .iter()
            .filter(|node| self.fleet.is_cloned(node, self.now));
        let cloned = cloned.map(|node| {
            format!(
                "{}. Stop one of them: kctl explain {}",
                clones::message(node),
                clones::CODE
            )
        });
        let is_unchecked =
            operation.kind != OperationKind::Remove && self.state.feature_level < Level::THREE;
        let unchecked = is_unchecked.then(|| {
            "a member runs an older kctl, so the release is not checked on traffic (FEATURE_LEVEL). Finish the upgrade: kctl status"
                .to_owned()
        });
        let configs = self.unchecked_configs(operation, &nodes);
        let release = self.state.releases.get(&operation.release);
        let skipping =
            release.and_then(|release| self.skipping_nodes(operation, release.runtime()));
        let takeover = self.replaced_servers(operation, &nodes);
        lost.into_iter()
            .chain(cloned)
            .chain(unchecked)
            .chain(configs)
            .chain(skipping)
            .chain(takeover)
            .chain(self.unrestored_configs(operation))
            .collect()
    }

    /// Without a database, people take their own configurations out before a removal, so kctl has no copy of them.
    fn unrestored_configs(&self, operation: &Operation) -> Option<String> {
        let undoes_removal = operation.undo_to.is_some() && operation.previous.is_none();
        let has_database = self
            .state
            .nodes_of(&operation.group)
            .any(|(_, node)| !node.facts.datastore.is_empty());
        (undoes_removal && !has_database && !self.state.configures_files(&operation.group)).then(|| {
format!("kctl does not write the configuration of these nodes, so it restores only the code of {}; add the plugin's configurations again", operation.plugin)
})
    }

    /// A server that Kong started is a child of its first worker, so kctl cannot keep it for the other old workers.
    fn replaced_servers(&self, operation: &Operation, nodes: &BTreeSet<NodeId>) -> Option<String> {
        let plugin = &operation.plugin;
        let has_server = |node: &&NodeId| {
            self.fleet.status(node).is_some_and(|status| {
                status.kong.role != KongRole::ControlPlane
                    && status
                        .found
                        .iter()
                        .any(|found| found.plugin == *plugin && found.external)
            })
        };
        let nodes: Vec<_> = nodes
            .iter()
            .filter(has_server)
            .map(NodeId::as_str)
            .collect();

        (operation.kind != OperationKind::Remove && !nodes.is_empty()).then(|| {
            format!(
                "{}: if Kong started the present server of {plugin}, that server ends with the first old worker, as in every reload. \
                 Requests in other old workers then fail, or pass without the plugin before Kong 3.8",
                names(&nodes)
            )
        })
    }

    /// The warning about nodes whose Kong would serve requests without the plugin while its server is down.
    pub fn skipping_nodes(&self, operation: &Operation, runtime: Runtime) -> Option<String> {
        let skips = |node: &&NodeId| {
            self.fleet.reports.get(*node).is_some_and(|report| {
                report.status.kong.role != KongRole::ControlPlane
                    && runtime.is_skipped_when_down(report.kong_version())
            })
        };
        let nodes = operation.nodes();
        let nodes: Vec<_> = nodes.iter().filter(skips).map(NodeId::as_str).collect();

        (operation.kind != OperationKind::Remove && !nodes.is_empty()).then(|| {
            format!(
                "{}: if the server of {} crashes, Kong before 3.8 lets requests through without the plugin until the server is back",
                names(&nodes),
                operation.plugin
            )
        })
    }

    /// Agents read the configurations in a database through the Admin API of a running Kong.
    fn unchecked_configs(&self, operation: &Operation, nodes: &BTreeSet<NodeId>) -> Option<String> {
        let facts = nodes
            .iter()
            .filter_map(|id| Some((id, &self.state.nodes.get(id)?.facts)));
        let mut on_database = facts
            .filter(|(_, facts)| !facts.datastore.is_empty())
            .peekable();
        let is_down = |id| {
            self.fleet
                .status(id)
                .is_some_and(|status| status.kong.state == KongState::Down)
        };

        let is_due = operation.kind == OperationKind::Upgrade
            && !operation.force_config
            && on_database.peek().is_some();
        (is_due && on_database.all(|(id, facts)| !facts.has_admin_api || is_down(id))).then(|| {
            format!(
                "no node has a running Admin API, so the configurations of {} are not checked against the new schema (NO_ADMIN_API)",
                operation.plugin
            )
        })
    }
}
