//! The view of a node: its state, its Kong, its plugins, and the conditions that need attention.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::format::Format;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Failure, FoundPlugin, PluginStatus, StepWord};
use kctl_rollout::clones;
use kctl_rollout::fleet::{AgentReport, LOST_MS, Liveness, RejectedAgent};
use kctl_rollout::migrations::is_teardown_deferred;
use kctl_state::desired::node_spec;

use crate::{Fixes, ViewSources, blind_spots, errors, maintenance, text_or_empty};

impl ViewSources<'_> {
    /// Registered nodes, and nodes whose agents are being rejected.
    pub fn node_ids(&self) -> BTreeSet<NodeId> {
        let rejected_nodes = self
            .fleet
            .refused
            .iter()
            .filter(|(_, agent)| self.is_still_connecting(agent))
            .map(|(id, _)| id);
        self.state
            .nodes
            .keys()
            .chain(rejected_nodes)
            .cloned()
            .collect()
    }

    /// Whether a rejected agent still tries to connect, which it does every few seconds.
    fn is_still_connecting(&self, refused: &RejectedAgent) -> bool {
        self.now.since(refused.last_attempt_at) < LOST_MS
    }

    pub fn node(&self, id: &NodeId) -> v1::NodeView {
        self.node_in_list(id, &mut Fixes::default())
    }

    /// Like [`Self::node`]. `fixes` caches the commands that are suggested for problems, so that
    /// all nodes of one list share them.
    pub fn node_in_list(&self, id: &NodeId, fixes: &mut Fixes) -> v1::NodeView {
        let liveness = self.fleet.liveness(id, self.now);
        let group = text_or_empty(self.state.nodes.get(id).map(|record| &record.group));
        let mut view = v1::NodeView {
            id: id.to_string(),
            group,
            state: NodeState::from(liveness).into(),
            ..Default::default()
        };

        // For a rejected agent, show only why it is rejected.
        if let Some(refused) = self.fleet.refused.get(id)
            && self.is_still_connecting(refused)
        {
            view.state = maintenance::rejected_state(refused.why).into();
            view.group = refused.group.to_string();
            view.conditions = vec![maintenance::rejected_condition(id, refused)];
            return view;
        }

        // Show the last sign of life only for a silent node. That of a live one changes all the
        // time.
        if !matches!(liveness, Liveness::Live | Liveness::Unknown) {
            view.last_seen = Some(self.show_time(self.fleet.last_seen(id)));
        }
        if let Some(node) = self.state.nodes.get(id) {
            view.ephemeral = node.ephemeral.is_some();
            view.format = node.facts.other_format.unwrap_or(Format::CURRENT).0;
            maintenance::add_hold_and_leaving(id, node, self, liveness, &mut view);
            view.conditions
                .extend(maintenance::leftover_conditions(self.state, id, self.fleet));
        }
        // Two copies of the node's agent run.
        if self.fleet.is_cloned(id, self.now) {
            view.conditions
                .push(Failure::new(clones::CODE, clones::message(id)).into());
        }

        if let Some(report) = self.fleet.reports.get(id) {
            self.add_report(id, report, liveness, fixes, &mut view);
        }
        view
    }

    /// Adds what the node's agent has reported.
    fn add_report(
        &self,
        id: &NodeId,
        report: &AgentReport,
        liveness: Liveness,
        fixes: &mut Fixes,
        view: &mut v1::NodeView,
    ) {
        let status = &report.status;
        view.agent_version = report.build.version.to_string();
        if let Some(certificate) = &report.certificate {
            view.certificate_expires_at = Some(certificate.validity.until.to_proto());
            view.conditions
                .extend(certificate.condition("its certificate", self.state.wall_time(self.now)));
        }

        view.kong_version = report.kong_version().into();
        view.kong_state = status.kong.state.into();
        view.ready = status.kong.ready;
        view.has_admin_api = status.kong.has_admin_api;
        view.observed_generation = status.observed_generation;
        view.old_workers = status.kong.old_workers;
        view.drained = status.drained;
        view.reloads = status.kong.reloads;
        // What the agent cannot see of Kong's requests.
        view.blind_spots = blind_spots::list_views(status);

        let conditions = status.conditions.iter().filter(|condition| {
            condition.code != Code::MIGRATIONS_UNFINISHED
                || !is_teardown_deferred(self.state, self.fleet, id, self.now)
        });
        view.conditions
            .extend(conditions.cloned().map(v1::Condition::from));
        for disk in &status.disks {
            view.disks.push(disk.to_view());
        }
        view.architecture.clone_from(&status.kong.architecture);
        view.found = self.unmanaged_plugins(id).map(found_plugin_view).collect();
        view.plugins = status
            .plugins
            .iter()
            .map(|(name, plugin)| node_plugin_view(name, plugin, liveness))
            .collect();
        if let Some(node) = self.state.nodes.get(id) {
            // Errors of the running releases, and signs that clients are served worse.
            errors::add_errors(*self, id, &node.group, status, fixes, view);
            errors::add_harm(*self, id, &node.group, fixes, view);
        }
    }

    /// Like [`Self::node`], with the fields that are too large for a list of all nodes.
    pub fn node_in_detail(&self, id: &NodeId, with_modules: bool) -> v1::NodeView {
        let mut view = self.node(id);
        if let Some(report) = self.fleet.reports.get(id) {
            // The rocks and modules that come with this Kong.
            if let Some(shipped) = &report.shipped {
                view.kong_rocks.clone_from(&shipped.rocks);
                if with_modules {
                    view.kong_modules.extend(shipped.modules.iter().cloned());
                }
            }
            view.plugins_setting.clone_from(&report.status.kong.plugins);
            view.plugins_origin
                .clone_from(&report.status.kong.plugins_origin);

            view.has_newest_spec = self.has_newest_spec(id, report);
        }
        view
    }

    /// Whether the agent has received the node's current desired state.
    fn has_newest_spec(&self, id: &NodeId, report: &AgentReport) -> bool {
        report.status.spec_hash == node_spec(self.state, id).hash()
    }

    /// The plugins on the node that the cluster does not manage. The agent reports such plugins as
    /// `found`, but its report may be older than an install.
    pub fn unmanaged_plugins(&self, id: &NodeId) -> impl Iterator<Item = &FoundPlugin> {
        let status = self.fleet.status(id);
        status
            .into_iter()
            .flat_map(|status| &status.found)
            .filter(move |found| self.is_unmanaged(id, &found.plugin))
    }

    fn is_unmanaged(&self, id: &NodeId, name: &PluginName) -> bool {
        !self.is_installed_by_cluster(id, name) || self.has_foreign_copy(id, name)
    }

    fn is_installed_by_cluster(&self, id: &NodeId, name: &PluginName) -> bool {
        self.state
            .nodes
            .get(id)
            .and_then(|node| self.state.plugin(&node.group, name))
            .is_some_and(|plugin| plugin.release.is_some() && plugin.target.includes(id))
    }

    /// Whether the agent says explicitly that the node's copy of the plugin is not kctl's.
    fn has_foreign_copy(&self, id: &NodeId, name: &PluginName) -> bool {
        self.fleet
            .status(id)
            .and_then(|status| status.plugins.get(name)?.failure.as_ref())
            .is_some_and(|failure| failure.code == Code::PLUGIN_NOT_OURS)
    }
}

fn found_plugin_view(plugin: &FoundPlugin) -> v1::FoundPluginView {
    v1::FoundPluginView {
        name: plugin.plugin.to_string(),
        version: plugin.version.clone(),
        digest: text_or_empty(plugin.digest),
        dir: plugin.dir.clone(),
        loaded: plugin.loaded,
        external: plugin.external,
        server: plugin.server.clone().map(|server| v1::FoundServerView {
            priority: server.priority,
            args: server.args,
            has_all_args: server.has_all_args,
            warnings: server.warnings,
        }),
        method: text_or_empty(plugin.placed.as_ref().map(|method| method.name())),
    }
}

fn node_plugin_view(
    name: &PluginName,
    status: &PluginStatus,
    liveness: Liveness,
) -> v1::NodePluginView {
    // Show the release that Kong runs, else one whose files are on the node.
    let release = status.loaded.as_ref().or(status.staged.iter().next_back());
    let state = if matches!(liveness, Liveness::Lost | Liveness::Suspect) {
        StepWord::Unreachable
    } else {
        status.word
    };
    let problem = status.failure.as_ref().or(status.waiting.as_ref());

    let mut view = v1::NodePluginView {
        name: name.to_string(),
        stage: status.stage.into(),
        state: state.into(),
        ..Default::default()
    };
    if let Some(release) = release {
        view.version = release.version.clone();
        view.digest = release.digest.to_string();
        view.method = release.method.name().to_owned();
        view.place = release.method.directory().to_owned();
    }
    if let Some(problem) = problem {
        view.code = problem.code.to_string();
        view.message = problem.message.clone();
        view.facts = problem.facts_view().map(Box::new);
    }
    view
}
