//! Words the warnings that a person should see before an operation changes anything. Each
//! `warn_of_` function returns one sentence, or `None` if its case does not apply.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{DUMP_FILE, KongRole, KongState, Runtime};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::clones;
use kctl_rollout::fleet::Liveness;
use kctl_state::state::changes::harm::{self, TakenBack};
use kctl_state::state::configs::is_outdated;
use kctl_state::state::model::Release;
use kctl_state::state::operation::{Operation, OperationKind};

use crate::ViewSources;

impl ViewSources<'_> {
    /// Collects all warnings about the operation.
    pub fn warnings(&self, operation: &Operation) -> Vec<String> {
        let nodes = list_awaited_nodes(operation);
        let mut warnings = Vec::from_iter(self.warn_of_silent_nodes(operation, &nodes));
        warnings.extend(nodes.iter().filter_map(|node| self.warn_of_clone(node)));
        warnings.extend(self.warn_of_unchecked_configs(operation, &nodes));
        if let Some(release) = self.state.releases.get(&operation.release) {
            warnings.extend(self.warn_of_skipped_plugin(operation, release.runtime()));
            warnings.extend(self.warn_of_stale_controller(operation, release));
        }
        warnings.extend(self.warn_of_replaced_servers(operation, &nodes));
        warnings.extend(self.warn_of_unrestored_configs(operation));
        warnings.extend(self.warn_of_dropped_configs(operation));
        warnings.extend(self.describe_former_harm(operation).map(|(text, _)| text));
        // A node is blind if its agent cannot see all that the check on traffic needs.
        warnings.extend(self.describe_blind_nodes(operation, &nodes).warnings);
        warnings
    }

    /// Names a minor gap in the access logs of the operation's nodes; empty without such a gap.
    pub fn describe_log_gap(&self, operation: &Operation) -> String {
        let nodes = list_awaited_nodes(operation);
        self.describe_blind_nodes(operation, &nodes).note
    }

    /// Warns of nodes whose agents have stopped reporting, briefly (`Suspect`) or for long.
    fn warn_of_silent_nodes(
        &self,
        operation: &Operation,
        nodes: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let silent_nodes: Vec<_> = nodes
            .iter()
            .filter(|node| {
                matches!(
                    self.fleet.liveness(node, self.now),
                    Liveness::Suspect | Liveness::Lost
                )
            })
            .map(NodeId::as_str)
            .collect();
        let first = silent_nodes.first()?;

        let how_long = match operation.kind {
            OperationKind::Remove => "without a time limit".into(),
            _ => format!(
                "for {} s, then counts that as a failure",
                operation.policy.node_deadline_ms / 1000
            ),
        };
        let excuse = self.state.label(operation).suggest_excuse(first);
        Some(format!(
            "{}: the agent does not report (NODE_LOST). The {} waits {how_long}. \
             To go on without the node once it has started: {excuse}",
            join_names(&silent_nodes),
            operation.kind.as_str()
        ))
    }

    /// Warns if two machines run under this node's id.
    fn warn_of_clone(&self, node: &NodeId) -> Option<String> {
        if !self.fleet.is_cloned(node, self.now) {
            return None;
        }
        Some(format!(
            "{}. Stop one of them: kctl explain {}",
            clones::message(node),
            clones::CODE
        ))
    }

    /// Warns if the undo of a removal cannot bring the plugin's configurations back.
    ///
    /// Without a database, people take their own configurations out before a removal, so kctl has
    /// no copy of them.
    fn warn_of_unrestored_configs(&self, operation: &Operation) -> Option<String> {
        let was_absent = operation.previous.is_none();
        let undoes_removal = operation.undo_to.is_some() && was_absent;
        // `datastore` identifies a node's database, and is empty without one.
        let has_database = self
            .state
            .nodes_of(&operation.group)
            .any(|(_, node)| !node.facts.datastore.is_empty());
        let can_restore = has_database || self.state.has_configs_in_files(&operation.group);
        if !undoes_removal || can_restore {
            return None;
        }
        Some(format!(
            "kctl does not write the configuration of these nodes, \
             so it restores only the code of {}; add the plugin's configurations again",
            operation.plugin
        ))
    }

    /// Warns if the operation installs a release that was taken back because it harmed clients.
    /// Also returns whether a person or kctl took it back.
    pub fn describe_former_harm(&self, operation: &Operation) -> Option<(String, TakenBack)> {
        let keeps_release = operation.previous == Some(operation.release);
        if operation.kind == OperationKind::Remove || keeps_release || operation.phase.has_ended() {
            return None;
        }
        let group = self.state.groups.get(&operation.group)?;
        let how = harm::find_for_release(self.state, group, &operation.plugin, operation.release)?;
        let text = format!("{} {} {how}", operation.plugin, operation.version);
        Some((text, how))
    }

    /// Warns if a removed plugin is installed anew. kctl has kept ("suspended") its configurations
    /// for an undo of the removal, and the install drops them.
    fn warn_of_dropped_configs(&self, operation: &Operation) -> Option<String> {
        if operation.kind != OperationKind::Install || operation.undo_to.is_some() {
            return None;
        }
        let plugin = &operation.plugin;
        let group = self.state.groups.get(&operation.group)?;
        let last = group.history.get(plugin)?.last()?;
        let newest = group.configs.newest()?;
        // They are outdated if an earlier install has dropped them already.
        let has_configs = newest.plugins.contains(plugin.as_str())
            && !is_outdated(group, plugin.as_str(), newest.at);
        if !last.is_removal() || !has_configs {
            return None;
        }
        let undo = match group.change_of_operation(&last.operation) {
            Some(removal) => SuggestedCommand::new("undo").arg(removal.number),
            None => SuggestedCommand::new("undo").arg("--plugin").arg(plugin),
        }
        .group(&operation.group);
        let way_out = if self.state.operations.contains_key(&operation.id) {
            let abort = self.state.label(operation).suggest_abort();
            format!("abort it before it ends, and undo the removal: {abort}; {undo}")
        } else {
            format!("undo the removal instead: {undo}")
        };
        Some(format!(
            "a new install drops the suspended configurations that {plugin} had before its \
             removal. To keep them, {way_out}"
        ))
    }

    /// Warns if kctl takes over a plugin in Go. A plugin server that Kong started is a child of its
    /// first worker, so kctl cannot keep it for the other old workers.
    fn warn_of_replaced_servers(
        &self,
        operation: &Operation,
        nodes: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let plugin = &operation.plugin;
        let nodes: Vec<_> = nodes
            .iter()
            .filter(|node| self.has_unmanaged_plugin_server(node, plugin))
            .map(NodeId::as_str)
            .collect();
        if operation.kind == OperationKind::Remove || nodes.is_empty() {
            return None;
        }
        Some(format!(
            "{}: if Kong started the present server of {plugin}, \
             that server ends with the first old worker, as in every reload. \
             Requests in other old workers then fail, or pass without the plugin before Kong 3.8",
            join_names(&nodes)
        ))
    }

    /// Whether the node serves requests with a server of `plugin` that kctl does not manage.
    fn has_unmanaged_plugin_server(&self, node: &NodeId, plugin: &PluginName) -> bool {
        let Some(status) = self.fleet.status(node) else {
            return false;
        };
        let serves_requests = status.kong.role != KongRole::ControlPlane;
        let unmanaged_plugins = &status.found;
        // An external plugin runs in a plugin server.
        serves_requests
            && unmanaged_plugins
                .iter()
                .any(|unmanaged| unmanaged.plugin == *plugin && unmanaged.external)
    }

    /// Warns of nodes whose Kong would serve requests without the plugin while its server is down.
    /// `runtime` tells whether the release has such a server (Go) or not (Lua).
    pub fn warn_of_skipped_plugin(
        &self,
        operation: &Operation,
        runtime: Runtime,
    ) -> Option<String> {
        let nodes = operation.nodes();
        let nodes: Vec<_> = nodes
            .iter()
            .filter(|node| self.is_skipped_when_down(node, runtime))
            .map(NodeId::as_str)
            .collect();
        if operation.kind == OperationKind::Remove || nodes.is_empty() {
            return None;
        }
        Some(format!(
            "{}: if the server of {} crashes, Kong before 3.8 lets requests through without the \
             plugin until the server is back",
            join_names(&nodes),
            operation.plugin
        ))
    }

    fn is_skipped_when_down(&self, node: &NodeId, runtime: Runtime) -> bool {
        self.fleet.reports.get(node).is_some_and(|report| {
            report.status.kong.role != KongRole::ControlPlane
                && runtime.is_skipped_when_down(report.kong_version())
        })
    }

    /// Warns if `release` changes the schema of a plugin that the ingress controller configures.
    /// The controller reads a schema once, and writes all its fields into every later post.
    pub fn warn_of_stale_controller(
        &self,
        operation: &Operation,
        release: &Release,
    ) -> Option<String> {
        let former = self.state.releases.get(operation.previous.as_ref()?)?;
        let plugin = &operation.plugin;
        // `posted.advice` has an entry for each plugin that the controller configures.
        let has_controller = list_awaited_nodes(operation)
            .iter()
            .filter_map(|node| self.fleet.status(node)?.kong.posted.as_ref())
            .any(|posted| posted.advice.contains_key(plugin.as_str()));
        if !has_controller || list_schema_files(former) == list_schema_files(release) {
            return None;
        }
        Some(format!(
            "the schema of {plugin} changes, so restart the ingress controller afterwards. \
             Until then it posts the former fields, and Kong rejects each post if one is gone"
        ))
    }

    /// Warns if no node can check the plugin's configurations against the new schema. Agents read
    /// them from a database through the Admin API of a running Kong.
    fn warn_of_unchecked_configs(
        &self,
        operation: &Operation,
        nodes: &BTreeSet<NodeId>,
    ) -> Option<String> {
        if operation.kind != OperationKind::Upgrade || operation.force_config {
            return None;
        }
        let database_nodes: Vec<_> = nodes
            .iter()
            .filter_map(|id| self.state.nodes.get_key_value(id))
            .filter(|(_, record)| !record.facts.datastore.is_empty())
            .collect();
        let can_check = database_nodes.iter().any(|(id, record)| {
            let kong_state = self.fleet.status(id).map(|status| status.kong.state);
            record.facts.has_admin_api && kong_state != Some(KongState::Down)
        });
        if database_nodes.is_empty() || can_check {
            return None;
        }
        Some(format!(
            "no node has a running Admin API, so the configurations of {} are not checked \
             against the new schema (NO_ADMIN_API)",
            operation.plugin
        ))
    }
}

/// The leader runs no Lua, so it knows the files of a schema only by their names.
fn list_schema_files(release: &Release) -> Vec<&FileEntry> {
    let defines_schema = |file: &&FileEntry| file.path.contains("schema") || file.path == DUMP_FILE;
    release.files.iter().filter(defines_schema).collect()
}

/// The nodes that the operation may still wait for. It goes on without those that were excused.
fn list_awaited_nodes(operation: &Operation) -> BTreeSet<NodeId> {
    if operation.phase.has_ended() {
        return BTreeSet::new();
    }
    let mut nodes = operation.nodes();
    nodes.retain(|node| !operation.interventions.excused.contains_key(node));
    nodes
}
